"""Lets HTTP requests succeed while the cache fails. It uses the decorator's timeout, skipping and probes."""

from __future__ import annotations

from functools import partial
from typing import Any  # Stored records mix types.

from cache.api import Cache
from cache.decorator.options import check_options
from cache.decorator.policy import FreshnessPolicy
from cache.decorator.tasks import BackgroundTasks, Work
from cache.decorator.waiting import within
from cache.errors import CacheError
from cache.features.entries.reads import cached


class HttpGuard:
    """Runs the cache operations of one `HttpCache`, and logs their errors instead of raising them."""

    def __init__(self, cache: Cache[Any]) -> None:
        self._cache = cache
        self._policy = FreshnessPolicy(check_options({}), "HttpCache")
        self._tasks = BackgroundTasks()

    async def attempt(self, key: str, work: Work) -> Any:
        """Return the result of `work`, or None if the cache fails, is slow or is being skipped."""
        if not self._policy.is_skipping:
            return await self._counted(work, self._policy.settings.timeout)
        if self._policy.is_probe_due():
            self._tasks.start(None, partial(self._probe, key))
        return None

    async def discard(self, key: str) -> None:
        """Remove `key`. A skipped cache gets the removal in the background, because the owner may respond."""
        # Only the cache's own timeout applies, because giving up would leave an old response.
        work = partial(self._counted, partial(self._cache.delete, key), None)
        if self._policy.is_skipping:
            self._tasks.start(key, work)
        else:
            await work()

    async def _probe(self, key: str) -> None:
        with self._policy.probing():
            await within(
                cached(self._cache._handle, self._cache._view.outer(key)),
                self._policy.settings.timeout,
            )

    async def _counted(self, work: Work, seconds: float | None) -> Any:
        try:
            result = await within(work(), seconds)
        except CacheError as error:
            self._policy.read_failed(error)
            return None
        self._policy.counts.hits += (
            1  # `FreshnessPolicy.read_failed` then restarts its count of failures.
        )
        return result
