"""`SharedMap`: a map with all its features."""

from __future__ import annotations

import math
from collections.abc import Iterable
from functools import partial
from typing import Any

from cache.api import V
from cache.errors import ConfigError
from cache.features.backend import Backend
from cache.features.collections.handles import Site
from cache.features.drivers import drive
from cache.features.entries.reads import read_entry
from cache.features.events import EntryEvents, EventKind, StoredEvents
from cache.features.limits import Hit
from cache.features.loads.handle import Loads
from cache.features.locks import Lock
from cache.features.processors import Processing, Processors
from cache.features.queries.handle import Queries
from cache.features.sliding_window import Verdict
from cache.features.topics.plain import CountListeners, TopicCounts, TopicPattern
from cache.features.topics.reliable import CAPACITY, CAPACITY_BYTES, topic_of
from cache.store.addresses import TOPICS
from cache.store.eviction import Count
from cache.store.operation import Operation, R
from cache.store.rows import Totals
from cache.values.codec import is_collection
from cache.values.durations import Wait
from cache.values.entries import CacheStats
from cache.values.keys import Key, Ttl


class SharedMap(Queries[V], Loads[V], Processing[V]):
    """A map that all processes of a backend share. Any thread and any event loop may use it.

    Every read sees all acknowledged writes, and the operations on one key are atomic. All calls may raise
    `RejectedError` (not applied), `IndeterminateError` (may have been applied) or `CodecError`.
    """

    def __init__(self, backend: Backend, name: str, processors: Processors, **options: Any) -> None:
        # Any: the options of `Handle`.
        super().__init__(backend, name, **options)
        self._processors = processors

    def __repr__(self) -> str:
        return f"<map {self.name!r} of {self._backend!r}>"

    def lock(self, key: Key, *, lease: Wait = 10.0, wait: Wait = 5.0, renew: bool = True) -> Lock:
        name = f"lock of {key!r} in map {self.name!r}"
        return Lock(self._backend, self._at(key), name, lease=lease, wait=wait, renew=renew)

    def events(
        self,
        *,
        kinds: Iterable[EventKind] | None = None,
        key: Key | None = None,
        prefix: str | None = None,
        include_value: bool = False,
        after: str | None = None,
    ) -> EntryEvents:
        return StoredEvents(
            self._backend,
            self.name,
            lambda encoded: None if is_collection(encoded) else self._decoded(encoded, None),
            kinds=kinds,
            key=key,
            prefix=prefix,
            include_value=include_value,
            after=after,
        )

    def topic(  # Any: see the overloads of `Cache.topic`
        self,
        name: str,
        *,
        reliable: bool = False,
        capacity: int = CAPACITY,
        capacity_bytes: int = CAPACITY_BYTES,
    ) -> Any:
        return topic_of(
            self._backend, name, reliable=reliable, capacity=capacity, capacity_bytes=capacity_bytes
        )

    def topics(self, pattern: str = "*") -> TopicPattern:
        return TopicPattern(self._backend, pattern)

    def topic_counts(self) -> TopicCounts:
        return drive(self._backend.run(CountListeners(self._backend.locate(TOPICS, b""))))

    async def _site(self, key: Key, ttl: Ttl) -> Site:
        if await self._find_database() is not None:
            raise ConfigError(
                f"map {self.name!r} has a database, which holds only values; keep collections in another map"
            )
        at, encode = self._at(key), partial(self._encode, key)
        return Site(at, self._seconds(ttl), self._run_at_site, self._backend, encode, self._decode)

    async def _run_at_site(self, operation: Operation[R]) -> R:
        result = await self._backend.run(operation)
        if not operation.writes and self._backend.rules(self.name).max_idle < math.inf:
            await read_entry(self._backend, operation.at)
        return result

    async def _count_hit(self, key: Key, *, limit: int, window: float, cost: int) -> Verdict:
        return await self._edit(Hit(self._at(key), limit, window, cost))

    def stats(self) -> CacheStats:
        """Return this handle's operation counts, and the size and the losses of the whole map."""
        totals = self._totals_now()
        return CacheStats(
            hits=self._hits,
            misses=self._misses,
            sets=self._sets,
            deletes=self._deletes,
            evictions=totals.evicted,
            expired=totals.expired,
            entries=totals.entries,
            bytes=totals.bytes,
            unreadable=self._unusable.unreadable,
            unstorable=self._unusable.unstorable,
        )

    def _totals_now(self) -> Totals:
        parts = drive(self._backend.run_parts([Count(at) for at in self._backend.parts(self.name)]))
        return Totals(*map(sum, zip(*(totals for _, totals in parts), strict=True)))

    async def destroy(self) -> None:
        """Remove every key and every index, and close this handle."""
        for name in await self.indexes():
            await self.remove_index(name)
        await self.clear()
        await self.close()

    async def close(self) -> None:
        """Do nothing, because the map's data stays, and its backend belongs to a node."""
