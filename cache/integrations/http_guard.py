"""Lets HTTP requests succeed while the cache fails. It uses the decorator's timeout, skipping and probes."""

from __future__ import annotations

import logging
from functools import partial
from typing import Any  # Stored records mix types.

from cache.decorator.calls import AsyncCalls
from cache.decorator.decisions import Plan, Work
from cache.decorator.options import check_options
from cache.decorator.waiting import within
from cache.errors import CacheError
from cache.interface import Cache

logger = logging.getLogger(__name__)


class Guard(AsyncCalls):
    """Runs the cache operations of one `HttpCache`, and logs their errors instead of raising them."""

    def __init__(self, cache: Cache[Any]) -> None:
        # The plan's function is never called. It only names this guard in the log.
        plan = Plan(Guard.attempt, check_options({"key": str}), is_method=False, cache=cache)
        super().__init__(cache, plan, is_async=True)

    async def attempt(self, key: str, work: Work) -> Any:
        """Return the result of `work`, or None if the cache fails, is slow or is being skipped."""
        if self._policy.is_skipping:
            self._probe_if_due(key)
            return None
        return await self._counted(work, self._timeout)

    async def discard(self, key: str) -> None:
        """Remove `key`. A skipped cache gets the removal in the background, because the owner may respond."""
        # Only the cache's own timeout applies, because giving up would leave an old response.
        work = partial(self._counted, partial(self.cache.delete, key), None)
        if self._policy.is_skipping:
            self._probe_if_due(key)
            self._run_soon(key, work)
        else:
            await work()

    async def _counted(self, work: Work, seconds: float | None) -> Any:
        try:
            result = await within(work(), seconds)
        except CacheError as error:
            logger.warning("http_cache.failed error=%s", error)
            self._policy.read_failed(error)
            return None
        self.counts.hits += 1  # `Policy.read_failed` then restarts its count of failures.
        return result
