"""`Flusher`: stores a map's queued writes, and finishes the intents that their writers have left.

Every process with the map's store runs one. Each holds the writes that it takes, so they never share a key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Final

from cache.errors import CacheError
from cache.features.backend import Backend, run_each
from cache.features.stores.calls import StoreCalls, is_unknown
from cache.features.stores.config import StoreConfig, overrides
from cache.features.stores.operations import CountPending, FinishWrite, PendingWrite, Postpone, Take
from cache.runtime.asyncio_cleanup import time_limit
from cache.runtime.logs import GuardedLogger
from cache.store.addresses import At
from cache.values.codec import decode_key

logger = GuardedLogger(__name__)

LOOK_INTERVAL: Final = 0.25
"""The longest time between two looks for writes that are due."""


def batches(
    config: StoreConfig, writes: Mapping[At, PendingWrite]
) -> Iterator[dict[At, PendingWrite]]:
    """Group writes into calls. Without a batch method, a failure would leave a batch half done."""
    for method, deletes in (("store_many", False), ("delete_many", True)):
        group = {
            at: pending for at, pending in writes.items() if (pending.value is None) is deletes
        }
        if not overrides(config.store, method):
            yield from ({at: pending} for at, pending in group.items())
        elif group:
            yield group


class Flusher:
    """The flusher of one map in one process."""

    def __init__(self, backend: Backend, name: str, config: StoreConfig, calls: StoreCalls) -> None:
        self._backend = backend
        self._name = name
        self._config = config
        self._calls = calls
        self._hurried: asyncio.Event | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._failures = 0
        """Calls in a row that have found the database down."""

    def hurry(self) -> None:
        """Flush now, without the delay. Any thread may call this."""
        if self._loop is not None and self._hurried is not None and not self._hurried.is_set():
            with suppress(RuntimeError):  # The loop is closed.
                self._loop.call_soon_threadsafe(self._hurried.set)

    async def run(self) -> None:
        """Flush whenever a write is due, until cancelled or until another loop takes over."""
        hurried = self._hurried = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        while self._hurried is hurried:
            with suppress(CacheError):
                while hurried.is_set() or await self._has_due():
                    hurried.clear()
                    if not await self.flush():
                        break
            if self._failures:
                await asyncio.sleep(self._backoff(self._failures - 1))
            with suppress(TimeoutError):
                async with time_limit(min(self._config.delay / 4, LOOK_INTERVAL)):
                    await hurried.wait()

    async def counts(self) -> list[tuple[CountPending, tuple[int, bool]]]:
        """Return the number of pending writes in each part, and whether one of them is due."""
        return await self._backend.run_parts(
            [CountPending(at) for at in self._backend.parts(self._name)]
        )

    async def _has_due(self) -> bool:
        return any(is_due for _, (_, is_due) in await self.counts())

    async def flush(self, *, retries_early: bool = False) -> bool:
        """Store one batch, and return whether the database has taken any write."""
        writes: dict[At, PendingWrite] = {}
        backend, wanted = self._backend, self._config.batch_max >> self._failures or 1
        lease = 2 * (self._config.timeout + 1)
        parts = [counting.at for counting, (count, _) in await self.counts() if count]
        # A call must begin so early that it ends within the lease. Otherwise it could follow a later write.
        begins_until = backend.monotonic() + lease / 2
        for part in backend.random.sample(parts, len(parts)):
            takes = [Take(part, wanted - len(writes), lease, retries_early)] * (
                len(writes) < wanted
            )
            for _, taken in await backend.run_parts(takes):
                writes |= {backend.locate(self._name, key): one for key, one in taken.items()}
        left = list(batches(self._config, writes))
        has_stored, is_down = False, False
        try:
            while left and not is_down and backend.monotonic() < begins_until:
                batch = left.pop()
                try:
                    await self._calls.write(batch)
                except Exception as error:  # noqa: BLE001  # The store may raise anything.
                    is_down = isinstance(error, OSError) or is_unknown(error)
                    if len(batch) > 1 and not is_down:  # Halves isolate the row that it rejects.
                        items = list(batch.items())
                        left += [dict(items[len(items) // 2 :]), dict(items[: len(items) // 2])]
                        continue
                    self._failures += is_down
                    await self._postpone(batch, error)
                else:
                    has_stored, self._failures = True, 0
                    await run_each(
                        backend, [FinishWrite(at, one.version) for at, one in batch.items()]
                    )
                for at in batch:
                    del writes[at]
        finally:
            for at in writes:
                backend.send(FinishWrite(at, 0))
        return has_stored and not is_down

    async def _postpone(self, batch: Mapping[At, PendingWrite], error: Exception) -> None:
        for at, pending in batch.items():
            seconds = self._backoff(pending.failures) * self._backend.random.uniform(0.5, 1.0)
            if await self._backend.run(Postpone(at, pending.version, seconds)):
                logger.warning(
                    "store.given_up map=%s key=%r: the write was never acknowledged",
                    self._name,
                    decode_key(at[1]),
                )
        if not any(pending.failures for pending in batch.values()):
            # The error's text may quote a value.
            logger.warning(
                "store.set_aside map=%s keys=%d error=%s: these writes stay queued, and are tried again",
                *(self._name, len(batch), type(error).__name__),
            )

    def _backoff(self, failures: int) -> float:
        return float(min(self._config.delay * 2 ** min(failures, 30), self._config.backoff_max))
