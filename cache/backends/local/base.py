"""`InProcessCache`: the features of `LocalCache` beside its entries. Each is imported on its first use."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING, Any

from cache.api import Cache, V, at_most
from cache.errors import ClosedError
from cache.features.loads.flights import SingleFlight
from cache.runtime.clock import Clock
from cache.values.durations import Wait
from cache.values.keys import Key
from cache.values.unusable import Unusable

if TYPE_CHECKING:
    from cache.backends.local.backend import PrivateStore
    from cache.features.locks import Lock
    from cache.features.processors import Processors
    from cache.features.topics.plain import TopicCounts, TopicPattern
    from cache.values.entries import Processor

# ruff: noqa: PLC0415  (a cache that only gets and sets loads no feature, and no SQLite)
# Any: in this module, the arguments and results that `Cache` describes.


class InProcessCache(Cache[V]):
    """A cache whose entries are objects of this process. Its locks and topics are in a private store."""

    _runs_in_any_thread = True

    def __init__(self, clock: Clock) -> None:
        self.flights: SingleFlight[V] = SingleFlight()
        self.flights.survive_forks()
        self._lock = self.flights.lock
        self._clock = clock
        self._closed = False
        self._unusable = Unusable("local")
        self._private: PrivateStore | None = None
        self._indexes: dict[str, str] = {}
        self._registered: Processors | None = None

    def _check_open(self) -> None:
        if self._closed:
            raise ClosedError("this cache was closed")

    # -- locks and topics --------------------------------------------------------------------

    def _shared(self) -> Cache[Any]:
        return self._private_store().map

    def _private_store(self) -> PrivateStore:
        from cache.backends.local.backend import PrivateStore

        with self._lock:
            if self._private is None:
                self._private = PrivateStore(self._clock)
                if self._closed:
                    self._private.close()
            return self._private

    def lock(self, key: Key, *, lease: Wait = 10.0, wait: Wait = 5.0, renew: bool = True) -> Lock:
        """Return the lock of `key`, for the tasks and threads that share this cache."""
        return self._shared().lock(key, lease=lease, wait=wait, renew=renew)

    def topic(self, name: str, **options: Any) -> Any:
        """Return a topic of this cache. Its messages are encoded, so each reader gets a copy."""
        return self._shared().topic(name, **options)

    def topics(self, pattern: str = "*") -> TopicPattern:
        """Return the topics of this cache that match a pattern."""
        return self._shared().topics(pattern)

    def topic_counts(self) -> TopicCounts:
        """Return the numbers of subscribers of all topics and patterns."""
        return self._shared().topic_counts()

    # -- processors and queries --------------------------------------------------------------

    def _processors(self) -> Processors:
        from cache.features.processors import Processors

        with self._lock:
            self._registered = self._registered or Processors()
            return self._registered

    def register_processor(self, name: str, function: Processor) -> None:
        """Let `execute` run `function`."""
        self._processors().register(name, function)

    async def add_index(self, path: str, *, name: str | None = None) -> None:
        """Let `find` search a field."""
        from cache.features.queries.conditions import with_index

        with self._lock:
            self._check_open()
            self._indexes = with_index(self._indexes, path, name, "local")

    async def remove_index(self, name: str) -> bool:
        """Remove an index; return whether it existed."""
        with self._lock:
            self._check_open()
            return self._indexes.pop(name, None) is not None

    async def indexes(self) -> Mapping[str, str]:
        """Return the path of each index, by name."""
        self._check_open()
        return self._indexes.copy()

    def find(self, *, limit: int | None = None, **conditions: Any) -> AsyncIterator[tuple[Key, V]]:
        """Yield the entries that meet all conditions. It looks at every value, since any may change."""
        return at_most(limit, self._matching(conditions))

    async def _matching(self, conditions: Mapping[str, Any]) -> AsyncIterator[tuple[Key, V]]:
        from cache.features.queries.conditions import ranges_of

        ranges = ranges_of(conditions, await self.indexes(), "local")
        async for key, value in self.items():
            if all(one.holds(value) for one in ranges):
                yield key, value

    # -- closing -----------------------------------------------------------------------------

    def _outdate_loads(self, prefix: str) -> None:
        with self._lock:
            self.flights.outdate_all(prefix)

    def _reopen(self) -> None:
        with self._lock:
            if self.flights.is_closed:
                self.flights.outdate_all()  # A load may outlive its cancellation.
                self._closed = self.flights.is_closed = False
                if self._private is not None:
                    self._private.reopen()

    async def close(self) -> None:
        """Cancel loads, and discard entries, locks and topics. Idempotent."""
        with self._lock:
            self._closed = True
            self.flights.fail_threads()
            if self._private is not None:
                self._private.close()
        await self.flights.close()
