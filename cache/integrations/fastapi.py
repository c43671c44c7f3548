"""A rate limit as a FastAPI dependency."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any, cast  # The cache may hold other values, too.

from fastapi import HTTPException, Request
from fastapi.requests import HTTPConnection
from starlette.routing import Host, Mount

from cache.api import Cache
from cache.errors import CodecError
from cache.integrations.rate import Limiter
from cache.values.keys import Key, check_plain_key


def _address(request: Request) -> str:
    return request.client.host if request.client else ""


def _place(scope: MutableMapping[str, Any], counts: Limiter) -> tuple[object, ...]:
    """Identify the route, and the position of `counts` among its limiters with the same rate."""
    # Other rates have other keys anyway. If they counted, a deploy that adds one would restart these counts.
    turns = scope.setdefault("cache.limiters", {}).setdefault((counts._limit, counts._window), {})
    turn = turns.setdefault(counts, len(turns) + 1)
    route = scope["route"]
    # Recent versions of FastAPI keep the prefix of `include_router` out of the route's path.
    included = scope.get("fastapi", {}).get("effective_route_context")
    path, methods = getattr(included, "path", "") or route.path, getattr(route, "methods", ())
    # Middleware around a mounted application hides its mount, so the endpoint counts, too.
    return _mounts(scope), route.endpoint.__module__, route.name, path, sorted(methods), turn


def _mounts(scope: MutableMapping[str, Any]) -> str:
    """Return the patterns that lead to the running application. A caller could vary `root_path`."""
    found = [("", scope["router"].routes)]
    for place, routes in found:
        if routes is scope["app"].routes:
            return place
        for each in routes:
            if isinstance(each, Mount | Host) and all(each.routes is not old for _, old in found):
                pattern = each.path if isinstance(each, Mount) else each.host
                found.append((place + pattern, each.routes))
    return ""


def limiter(
    cache: Cache[Any],
    rate: str,
    *,
    key: Callable[[Request], Key | Awaitable[Key]] = _address,
    name: str | None = None,
) -> Callable[[HTTPConnection], Awaitable[None]]:
    """Return a dependency that responds with 429 and `Retry-After` to callers above a rate.

    Args:
        cache: a local or cluster cache. Its errors fail the request.
        rate: see `Limiter`.
        key: identifies the caller, by default by its IP address.
        name: routes with the same name and rate share their counts. By default, each route has its own.
    """
    counts = Limiter(cache, rate, name=name or "")

    async def check(request: HTTPConnection) -> None:
        caller = key(cast("Request", request))  # A `WebSocket` has the same address and headers.
        if isinstance(caller, Awaitable):
            caller = await caller
        if caller is None:
            raise CodecError(
                f"limiter({rate!r}): key= returned None; return a key for every request, as in "
                "request.headers.get('x-api-key') or request.client.host"
            )
        if name is None:
            caller = f"{_place(request.scope, counts)}{check_plain_key(caller)!r}"
        if not (verdict := await counts.hit(caller)):
            raise HTTPException(429, headers={"Retry-After": str(math.ceil(verdict.retry_after))})

    return check
