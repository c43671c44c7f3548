"""`NamespacedCache`: a view of another cache that prepends a prefix to every key."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar, Unpack, cast, overload

from cache.api import Cache, SetOptions, at_most, key_filter
from cache.errors import ConfigError
from cache.features.loads.flights import Factory
from cache.values.durations import DEFAULT, Default, Wait, parse_ttl
from cache.values.entries import CacheEntry, CacheStats, V
from cache.values.keys import K, Key, Ttl, check_keys, check_plain_key, has_prefix

if TYPE_CHECKING:
    from cache.features.collections.handles import Site
    from cache.features.events import EntryEvents
    from cache.features.locks import Lock
    from cache.features.topics.plain import TopicCounts, TopicPattern
    from cache.values.entries import Processor

D = TypeVar("D")

# Any: in this module, the arguments and results that `Cache` describes.


class NamespacedCache(Cache[V]):
    """A view of another cache that prepends `prefix:` to every key.

    `scan`, `items`, `find`, `events`, `size` and `clear` cover only keys with the prefix. Tags, topics,
    indexes, processors and `stats` are those of the whole cache. Closing a view does nothing.

    The other cache sees text and bytes keys as "users:ann". An integer key becomes text: the prefix, NUL and
    its digits. A text key of exactly that form is the same key.
    """

    def __init__(self, cache: Cache[V], prefix: str, *, ttl: Ttl = DEFAULT) -> None:
        if not prefix:
            raise ConfigError("prefix: a namespace needs a name; use the cache itself")
        if not isinstance(ttl, Default):
            ttl = parse_ttl(ttl)
        self._cache = cache
        self._prefix = prefix + ":"
        self._prefix_bytes = self._prefix.encode()
        self._ttl: float | Default | None = ttl

    def __repr__(self) -> str:
        return f"<namespace {self._prefix!r} of {self._cache!r}>"

    def _outer(self, key: Key) -> Key:
        key = check_plain_key(key)
        if isinstance(key, str):
            return self._prefix + key
        if isinstance(key, bytes):
            return self._prefix_bytes + key
        return f"{self._prefix}\x00{key}"

    def _locate(self, key: Key) -> tuple[Cache[V], Key]:
        return self._cache._locate(self._outer(key))

    def _inner(self, key: Key) -> Key:
        if isinstance(key, bytes):
            return key[len(self._prefix_bytes) :]
        assert isinstance(key, str), "a number begins with no prefix"
        name = key[len(self._prefix) :]
        digits = name[1:].removeprefix("-")
        is_number = name.startswith("\x00") and digits.isascii() and digits.isdigit()
        return int(name[1:]) if is_number else name

    async def _peek(self, key: Key, default: object) -> object:
        return await self._cache._peek(self._outer(key), default)

    async def _peek_again(self, key: Key, default: object) -> object:
        return await self._cache._peek_again(self._outer(key), default)

    async def _peek_entry(self, key: Key) -> CacheEntry[V] | None:
        return await self._cache._peek_entry(self._outer(key))

    async def _drop_cached(self, key: Key) -> None:
        await self._cache._drop_cached(self._outer(key))

    async def _invalidate_cached(self, key: Key) -> bool:
        return await self._cache._invalidate_cached(self._outer(key))

    async def _reserve(self, key: Key, tags: tuple[str, ...]) -> object:
        return await self._cache._reserve(self._outer(key), tags)

    async def _store_reserved(
        self, key: Key, reservation: Any, value: V, ttl: Ttl, tags: tuple[str, ...]
    ) -> bool:
        outer, own = self._outer(key), self._or_own(ttl)
        return await self._cache._store_reserved(outer, reservation, value, own, tags)

    async def _site(self, key: Key, ttl: Ttl) -> Site:
        return await self._cache._site(self._outer(key), self._or_own(ttl))

    def _or_own(self, ttl: Ttl) -> Ttl:
        return self._ttl if isinstance(ttl, Default) else ttl

    def _with_own_ttl(self, options: Any) -> Any:
        """Return the options of a write with the view's time to live, unless they state a lifetime."""
        if not options.get("keep_ttl") and options.get("expire_at") is None:
            options["ttl"] = self._or_own(options.get("ttl", DEFAULT))
        return options

    @overload
    async def get(self, key: Key) -> V | None: ...
    @overload
    async def get(self, key: Key, default: D) -> V | D: ...
    async def get(self, key: Key, default: object = None) -> object:
        """Return the value of `key`, or `default`."""
        return await self._cache.get(self._outer(key), default)

    async def get_entry(self, key: Key) -> CacheEntry[V] | None:
        """Return the value of `key` with the seconds it has left."""
        return await self._cache.get_entry(self._outer(key))

    async def exists(self, key: Key) -> bool:
        """Return whether `key` is present."""
        return await self._cache.exists(self._outer(key))

    async def ttl(self, key: Key) -> float | None:
        """Return the seconds `key` has left."""
        return await self._cache.ttl(self._outer(key))

    async def set(self, key: Key, value: V, **options: Unpack[SetOptions]) -> bool:
        """Store `value`."""
        return await self._cache.set(self._outer(key), value, **self._with_own_ttl(options))

    async def compare_and_set(self, key: Key, expected: V, value: V, **options: Any) -> bool:
        """Store `value` only if the key holds `expected`."""
        options = self._with_own_ttl(options)
        return await self._cache.compare_and_set(self._outer(key), expected, value, **options)

    async def get_and_set(self, key: Key, value: V, **options: Any) -> V | None:
        """Store `value` and return the previous value."""
        return await self._cache.get_and_set(self._outer(key), value, **self._with_own_ttl(options))

    async def add(
        self, key: Key, value: V, *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> bool:
        """Store `value` only if `key` is absent."""
        return await self._cache.add(self._outer(key), value, ttl=self._or_own(ttl), tags=tags)

    async def replace(
        self, key: Key, value: V, *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> bool:
        """Store `value` only if `key` is present."""
        return await self._cache.replace(self._outer(key), value, ttl=self._or_own(ttl), tags=tags)

    async def delete(self, key: Key) -> bool:
        """Remove `key`."""
        return await self._cache.delete(self._outer(key))

    @overload
    async def pop(self, key: Key) -> V | None: ...
    @overload
    async def pop(self, key: Key, default: D) -> V | D: ...
    async def pop(self, key: Key, default: object = None) -> object:
        """Remove `key` and return its value, or `default`."""
        return await self._cache.pop(self._outer(key), default)

    async def touch(self, key: Key, ttl: Ttl = DEFAULT) -> bool:
        """Give `key` a new time to live."""
        return await self._cache.touch(self._outer(key), self._or_own(ttl))

    async def persist(self, key: Key) -> bool:
        """Remove the time to live of `key`."""
        return await self._cache.persist(self._outer(key))

    async def incr(self, key: Key, delta: Any = 1, *, initial: Any = 0, ttl: Ttl = DEFAULT) -> Any:
        """Add `delta` to a number and return the sum."""
        own = self._or_own(ttl)
        return await self._cache.incr(self._outer(key), delta, initial=initial, ttl=own)

    async def get_or_set(
        self,
        key: Key,
        factory: Factory[V],
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        min_ttl: float = 0.0,
    ) -> V:
        """Return the value of `key`. If it is absent, call `factory` and store the result."""
        outer, own = self._outer(key), self._or_own(ttl)
        return await self._cache.get_or_set(outer, factory, ttl=own, tags=tags, min_ttl=min_ttl)

    async def invalidate_tags(self, *tags: str) -> int:
        """Remove every key of the whole cache that has one of `tags`."""
        return await self._cache.invalidate_tags(*tags)

    async def get_many(self, keys: Iterable[K]) -> dict[K, V]:
        """Return the values of those `keys` that are present."""
        outer = {self._outer(key): key for key in check_keys(keys)}
        found: dict[Any, V] = await self._cache.get_many(outer)  # Any: K does not fit K here
        return {outer[key]: value for key, value in found.items()}

    async def set_many(
        self, items: Mapping[K, V], *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> None:
        """Store all `items`."""
        outer = {self._outer(key): value for key, value in items.items()}
        await self._cache.set_many(outer, ttl=self._or_own(ttl), tags=tags)

    async def delete_many(self, keys: Iterable[K]) -> int:
        """Remove `keys`; return how many were present."""
        return await self._cache.delete_many([self._outer(key) for key in check_keys(keys)])

    async def scan(self, prefix: str = "", *, match: str | None = None) -> AsyncIterator[Key]:
        """Yield the keys of this namespace that begin with `prefix`."""
        is_wanted = key_filter(prefix, match)  # A prefix that begins with NUL also finds integers.
        async for key in self._cache.scan(self._prefix + prefix):
            if is_wanted(inner := self._inner(key)):
                yield inner

    async def items(
        self, prefix: str = "", *, match: str | None = None
    ) -> AsyncIterator[tuple[Key, V]]:
        """Yield the keys of `scan`, each with its value."""
        is_wanted = key_filter(prefix, match)
        async for key, value in self._cache.items(self._prefix + prefix):
            if is_wanted(inner := self._inner(key)):
                yield inner, value

    async def size(self) -> int:
        """Return the number of keys of this namespace; takes a scan."""
        return sum([1 async for _ in self.scan()])

    async def clear(self, *, delete_rows: bool = False) -> int:
        """Remove every key of this namespace; visits all keys of the cache."""
        count = await self.delete_many([key async for key in self.scan()]) if delete_rows else 0
        return count + await self._clear_prefix("")

    async def _clear_prefix(self, prefix: str) -> int:
        return await self._cache._clear_prefix(self._prefix + prefix)

    def find(self, *, limit: int | None = None, **conditions: Any) -> AsyncIterator[tuple[Key, V]]:
        """Yield the entries of this namespace that meet all conditions."""
        own = (
            (self._inner(key), value)
            async for key, value in self._cache.find(**conditions)
            if has_prefix(key, self._prefix)
        )
        return at_most(limit, own)

    def events(
        self, *, key: Key | None = None, prefix: str | None = None, **options: Any
    ) -> EntryEvents:
        """Return a stream of changes to the entries of this namespace."""
        from cache.features.events import RenamedEvents  # noqa: PLC0415  # Imported on first use.

        if key is None:
            prefix = self._prefix + (prefix or "")
        else:
            key = self._outer(key)
        events = self._cache.events(key=key, prefix=prefix, **options)
        return cast("EntryEvents", RenamedEvents(events, self._inner))  # It has the same methods.

    def lock(self, key: Key, *, lease: Wait = 10.0, wait: Wait = 5.0, renew: bool = True) -> Lock:
        """Return the lock of `key`."""
        return self._cache.lock(self._outer(key), lease=lease, wait=wait, renew=renew)

    async def execute(self, key: Key, function: str, *arguments: Any) -> Any:
        """Run an entry processor. It sees the key and the default time to live of the whole cache."""
        return await self._cache.execute(self._outer(key), function, *arguments)

    def register_processor(self, name: str, function: Processor) -> None:
        """Register a processor for the whole cache."""
        self._cache.register_processor(name, function)

    async def add_index(self, path: str, *, name: str | None = None) -> None:
        """Index a field in the whole cache."""
        await self._cache.add_index(path, name=name)

    async def remove_index(self, name: str) -> bool:
        """Remove an index of the whole cache."""
        return await self._cache.remove_index(name)

    async def indexes(self) -> Mapping[str, str]:
        """Return the indexes of the whole cache."""
        return await self._cache.indexes()

    def topic(self, name: str, **options: Any) -> Any:
        """Return a topic of the whole cache."""
        return self._cache.topic(name, **options)

    def topics(self, pattern: str = "*") -> TopicPattern:
        """Return the topics of the whole cache that match a pattern."""
        return self._cache.topics(pattern)

    def topic_counts(self) -> TopicCounts:
        """Return the numbers of subscribers in the whole cache."""
        return self._cache.topic_counts()

    def stats(self) -> CacheStats:
        """Return the counts of the whole cache."""
        return self._cache.stats()

    async def close(self) -> None:
        """Do nothing, because a view does not own its cache."""
