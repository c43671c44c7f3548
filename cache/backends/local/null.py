"""`NullCache` stores nothing. It switches caching off without changes to the calling code."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar, Unpack, overload

from cache.api import CacheEntry, CacheStats, Conditions, V
from cache.backends.local.base import InProcessCache
from cache.features.entries.numbers import add, check_numbers
from cache.features.loads.cached_factory import is_counted
from cache.features.loads.flights import Factory, Flight, Loaded
from cache.runtime.clock import SystemClock
from cache.values.durations import DEFAULT, Default, parse_ttl
from cache.values.keys import K, Key, Ttl, check_keys, check_plain_key, check_tags

if TYPE_CHECKING:
    from cache.features.collections.handles import Site
    from cache.features.events import EntryEvents
    from cache.store.operation import Operation

# ruff: noqa: PLC0415  (a cache that only gets and sets loads no feature, and no SQLite)
# Any: in this module, the arguments and results that `Cache` describes.

D = TypeVar("D")


class NullCache(InProcessCache[V]):
    """A cache in which every key is always absent.

    It counts and discards writes. It validates keys and times to live, so that code which works here works
    with other caches. Concurrent callers of `get_or_set` still share one load. Locks and topics work
    as in a `LocalCache`.
    """

    def __init__(self) -> None:
        super().__init__(SystemClock())
        self._misses = 0
        self._sets = 0

    def __repr__(self) -> str:
        return f"<NullCache {'closed' if self._closed else 'open'}>"

    def _check(self, key: Key, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()) -> None:
        self._check_open()
        check_plain_key(key)
        check_tags(tags)
        if not isinstance(ttl, Default):
            parse_ttl(ttl)

    @overload
    async def get(self, key: Key) -> V | None: ...
    @overload
    async def get(self, key: Key, default: D) -> V | D: ...
    async def get(self, key: Key, default: object = None) -> object:
        """Return `default`."""
        self._check(key)
        self._misses += 1
        return default

    async def get_entry(self, key: Key) -> CacheEntry[V] | None:
        """Return None."""
        self._check(key)
        self._misses += 1
        return None

    async def _peek_again(self, key: Key, default: object) -> object:
        self._check(key)
        return default

    async def exists(self, key: Key) -> bool:
        """Return False."""
        self._check(key)
        return False

    async def ttl(self, key: Key) -> float | None:
        """Return None."""
        self._check(key)
        return None

    async def set(
        self,
        key: Key,
        value: V,
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        **conditions: Unpack[Conditions],
    ) -> bool:
        """Discard `value`, and return whether the condition holds for an absent key."""
        if conditions.get("if_present") or conditions.get("if_version") is not None:
            return await self.replace(key, value, ttl=ttl, tags=tags)
        await self.set_many({key: value}, ttl=ttl, tags=tags)
        return True

    async def _site(self, key: Key, ttl: Ttl) -> Site:
        from cache.backends.local.cache import LocalCache

        async def run(operation: Operation[D]) -> D:
            self._check_open()
            return await scratch._run_at_site(operation)

        self._check(key, ttl)
        scratch: LocalCache[Any] = LocalCache()  # It ends with the call.
        scratch._private = self._private_store()
        return (await scratch._site(key, None))._replace(run=run)

    async def compare_and_set(self, key: Key, expected: V, value: V, **options: Any) -> bool:
        """Return False."""
        return await self.set(key, value, if_present=True, **options)

    async def get_and_set(self, key: Key, value: V, **options: Any) -> None:
        """Discard `value` and return None."""
        await self.set(key, value, **options)

    async def execute(self, key: Key, function: str, *arguments: Any) -> Any:
        """Run an entry processor on an absent key, and discard its change."""
        from cache.backends.local.entry import LocalEntry

        def expires_at(ttl: Ttl) -> float:
            return math.inf if isinstance(ttl, Default) else parse_ttl(ttl) or math.inf

        self._check(key)
        entry = LocalEntry(key, None, 0.0, expires_at, lambda value: value)
        return self._processors().named(function)(entry, *arguments)

    async def add(
        self, key: Key, value: V, *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> bool:
        """Discard `value` and return True, because the key was absent."""
        await self.set(key, value, ttl=ttl, tags=tags)
        return True

    async def replace(
        self, key: Key, value: V, *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> bool:
        """Return False."""
        self._check(key, ttl, tags)
        return False

    async def delete(self, key: Key) -> bool:
        """Return False."""
        return await self.delete_many([key]) > 0

    @overload
    async def pop(self, key: Key) -> V | None: ...
    @overload
    async def pop(self, key: Key, default: D) -> V | D: ...
    async def pop(self, key: Key, default: object = None) -> object:
        """Return `default`."""
        await self.delete_many([key])
        return default

    async def touch(self, key: Key, ttl: Ttl = DEFAULT) -> bool:
        """Return False."""
        self._check(key, ttl)
        return False

    async def persist(self, key: Key) -> bool:
        """Return False."""
        self._check(key)
        return False

    async def incr(self, key: Key, delta: Any = 1, *, initial: Any = 0, ttl: Ttl = DEFAULT) -> Any:
        """Return `initial + delta`."""
        self._check(key, ttl)
        if initial is None:
            raise KeyError(key)
        self._sets += 1
        delta, initial = check_numbers(delta, initial)
        return add(initial, delta, initial)

    async def get_or_set(
        self,
        key: Key,
        factory: Factory[V],
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        min_ttl: float = 0.0,
    ) -> V:
        """Return the result of `factory`. Concurrent callers share one load."""
        self._check(key, ttl, tags)
        self._misses += is_counted(factory)
        key, is_refresh = check_plain_key(key), min_ttl == math.inf
        return await self.flights.run(key, factory, self._discard, needs_new_load=is_refresh)

    def _discard(self, loaded: Loaded[V], flight: Flight[V]) -> None:
        self._sets += 1

    async def get_many(self, keys: Iterable[K]) -> dict[K, V]:
        """Return an empty dict."""
        for key in check_keys(keys):
            self._check(key)
            self._misses += 1
        return {}

    async def set_many(
        self, items: Mapping[K, V], *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> None:
        """Discard all `items`."""
        for key in items:
            self._check(key, ttl, tags)
            self.flights.outdate(check_plain_key(key))
            self._sets += 1

    async def delete_many(self, keys: Iterable[K]) -> int:
        """Return 0."""
        for key in check_keys(keys):
            self._check(key)
            self.flights.outdate(check_plain_key(key))
        return 0

    async def scan(self, prefix: str = "", *, match: str | None = None) -> AsyncIterator[Key]:
        """Yield nothing."""
        self._check(prefix)
        nothing: tuple[Key, ...] = ()
        for key in nothing:
            yield key

    async def items(
        self, prefix: str = "", *, match: str | None = None
    ) -> AsyncIterator[tuple[Key, V]]:
        """Yield nothing."""
        self._check(prefix)
        nothing: tuple[tuple[Key, V], ...] = ()
        for item in nothing:
            yield item

    def events(self, **options: Any) -> EntryEvents:
        """Return a stream without events."""
        from cache.backends.local.changes import ChangeLog, LocalEvents

        return LocalEvents(
            ChangeLog(), self._lock, self._check_open, lambda value: value, **options
        )

    async def size(self) -> int:
        """Return 0."""
        self._check("")
        return 0

    async def clear(self, *, delete_rows: bool = False) -> int:
        """Return 0."""
        self._check("")
        self.flights.outdate_all()
        return 0

    async def invalidate_tags(self, *tags: str) -> int:
        """Return 0."""
        self._check("", tags=tags)
        self.flights.invalidate(tags)
        return 0

    def _allows_local_keys(self) -> bool:
        return True

    def stats(self) -> CacheStats:
        """Return the counts of misses and discarded writes."""
        return CacheStats(
            hits=0,
            misses=self._misses,
            sets=self._sets,
            deletes=0,
            evictions=0,
            expired=0,
            entries=0,
            bytes=0,
        )
