"""Django's backend in async code. `tests/others` runs Django's own suite."""

from __future__ import annotations

import asyncio

from asgiref.sync import ThreadSensitiveContext

from cache import SyncCache
from cache.integrations.django import Cache
from tests.unit.test_sync import URLS


def test_async_views_may_block_and_lose_no_increment() -> None:
    async def view() -> None:
        backend = Cache(URLS["cluster"], {})
        backend.add("n", 0)
        await backend.aincr("n")

    async def serve() -> None:
        async with ThreadSensitiveContext():
            await asyncio.gather(*(view() for _ in range(20)))

    with SyncCache.shared(URLS["cluster"]):
        asyncio.run(serve())

        assert 20 == Cache(URLS["cluster"], {}).get("n")


def test_a_timeout_may_be_text_as_in_the_redis_backend() -> None:
    """Settings often come from the environment."""
    with SyncCache.shared("local://") as shared:
        backend = Cache("local://", {})
        backend.set("k", 1, "60")

        assert 0 < (shared.ttl(backend.make_key("k")) or 0) <= 60
        assert backend.touch("k", "0")
        assert not backend.has_key("k")
