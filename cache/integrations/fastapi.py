"""A rate limit as a FastAPI dependency."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import Any  # The cache may hold other values, too.

from fastapi import HTTPException, Request

from cache.integrations.rate import Limiter
from cache.interface import Cache
from cache.keys import Key, check_plain_key


def _address(request: Request) -> str:
    return request.client.host if request.client else ""


def limiter(
    cache: Cache[Any],
    rate: str,
    *,
    key: Callable[[Request], Key] = _address,
    name: str | None = None,
) -> Callable[[Request], Awaitable[None]]:
    """Return a dependency that responds with 429 and `Retry-After` to callers above a rate.

    Args:
        cache: a local or cluster cache. Its errors fail the request.
        rate: see `Limiter`.
        key: identifies the caller, by default by its IP address.
        name: routes with the same name and rate share their counts. By default, each route has its own.
    """
    counts = Limiter(cache, rate, name=name or "")

    async def check(request: Request) -> None:
        caller = key(request)
        if name is None:
            # Routers and mounted applications may repeat a path, so the endpoint counts, too.
            route = request.scope["route"]
            place = (route.endpoint.__module__, route.name, route.path, sorted(route.methods))
            caller = f"{place}{check_plain_key(caller)!r}"
        if not (verdict := await counts.hit(caller)):
            raise HTTPException(429, headers={"Retry-After": str(math.ceil(verdict.retry_after))})

    return check
