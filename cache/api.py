"""`Cache`: the interface of every cache in this library, whether local or clustered.

Keys are `str`, `bytes` or `int`. A stored None is a value. `ttl` is seconds, a `timedelta`, text such as
"1h30m", None for no expiry, or `DEFAULT` for the cache's default. A cache may evict any key at any time.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from datetime import datetime
from functools import partial
from typing import (
    TYPE_CHECKING,
    Any,
    Generic,
    Literal,
    Never,
    Self,
    TypedDict,
    TypeVar,
    Unpack,
    overload,
)

from cache.errors import ConfigError
from cache.features.loads.flights import Factory
from cache.values.codec import encode_key
from cache.values.durations import DEFAULT, Wait
from cache.values.entries import CacheEntry, CacheStats, V
from cache.values.globs import check_pattern, key_matcher
from cache.values.keys import K, Key, Ttl, check_plain_key, has_prefix
from cache.values.sharing import private_copy

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

    from cache.decorator import AsyncDecorator, CachedOptions
    from cache.features.collections.handles import Hash, List, Set, Site, SortedSet
    from cache.features.events import EntryEvents, EventKind
    from cache.features.locks import Lock
    from cache.features.pipelines import Pipeline
    from cache.features.sliding_window import Verdict
    from cache.features.topics.plain import Topic, TopicCounts, TopicPattern
    from cache.features.topics.reliable import ReliableTopic
    from cache.values.entries import Processor

__all__ = ["Cache", "CacheEntry", "CacheStats", "V"]

D = TypeVar("D")


class Conditions(TypedDict, total=False):
    """The options of `Cache.set` that depend on the key's entry or on the time."""

    expire_at: float | datetime | None
    keep_ttl: bool
    if_absent: bool
    if_present: bool
    if_version: str | None


class SetOptions(Conditions, total=False):
    """All options of `Cache.set`."""

    ttl: Ttl
    tags: Iterable[str]


class Cache(ABC, Generic[V]):
    """A cache with keys of type `str | bytes | int`; `async with` closes it.

    Entering a closed cache opens it again. A closed handle from `Node.map` stays closed.
    """

    _definitions: dict[Key, object] | None = None
    """The decorated functions by the prefix of their default keys."""

    _runs_in_any_thread = False
    """Whether `drive` can run its coroutines."""

    async def __aenter__(self) -> Self:
        self._reopen()
        return self

    def _reopen(self) -> None:
        """Accept calls again if `close` has finished. Any thread may call this."""

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    # -- one key, read -----------------------------------------------------------------------

    @overload
    async def get(self, key: Key) -> V | None: ...
    @overload
    async def get(self, key: Key, default: D) -> V | D: ...
    @abstractmethod
    async def get(self, key: Key, default: object = None) -> object:
        """Return the value of `key`, or `default`. A stored None is a value: see `exists`."""

    @abstractmethod
    async def get_entry(self, key: Key) -> CacheEntry[V] | None:
        """Return the value of `key` with the seconds it has left, None if it is absent."""

    @abstractmethod
    async def exists(self, key: Key) -> bool:
        """Return whether `key` is present (also when its value is None)."""

    @abstractmethod
    async def ttl(self, key: Key) -> float | None:
        """Return the seconds `key` has left, `math.inf` if it does not expire, None if absent.

        JSON has no infinity: replace it before you send it.
        """

    # -- one key, write ----------------------------------------------------------------------

    @abstractmethod
    async def set(
        self,
        key: Key,
        value: V,
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        expire_at: float | datetime | None = None,
        keep_ttl: bool = False,
        if_absent: bool = False,
        if_present: bool = False,
        if_version: str | None = None,
    ) -> bool:
        """Store `value`, replacing the previous value, time to live and tags.

        Args:
            key: the key to write.
            value: the value to store.
            ttl: the time to live.
            tags: labels for `invalidate_tags`.
            expire_at: the expiry time, instead of `ttl`: a Unix timestamp or a `datetime` with a time zone.
                A time in the past removes the key.
            keep_ttl: keep the key's current time to live.
            if_absent: store only if the key is absent.
            if_present: store only if the key is present.
            if_version: store only if the entry still has this `version`, from `get_entry`.

        Returns:
            Whether the condition held; always True without one.

        Raises:
            CodecError: the value cannot be stored, or is too large. Nothing has changed.
            ConfigError: two options contradict each other.
        """

    @abstractmethod
    async def add(
        self, key: Key, value: V, *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> bool:
        """Store `value` only if `key` is absent; return whether it was."""

    @abstractmethod
    async def replace(
        self, key: Key, value: V, *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> bool:
        """Store `value` only if `key` is present; return whether it was."""

    @abstractmethod
    async def delete(self, key: Key) -> bool:
        """Remove `key`; return whether it was present."""

    @overload
    async def pop(self, key: Key) -> V | None: ...
    @overload
    async def pop(self, key: Key, default: D) -> V | D: ...
    @abstractmethod
    async def pop(self, key: Key, default: object = None) -> object:
        """Remove `key` and return its value, or `default`."""

    @abstractmethod
    async def touch(self, key: Key, ttl: Ttl = DEFAULT) -> bool:
        """Give `key` a new time to live; return whether it is present."""

    @abstractmethod
    async def persist(self, key: Key) -> bool:
        """Remove the time to live of `key`; return whether it is present."""

    @overload
    async def incr(
        self, key: Key, delta: int = 1, *, initial: int | None = 0, ttl: Ttl = DEFAULT
    ) -> int: ...
    @overload
    async def incr(
        self, key: Key, delta: float, *, initial: float | None = 0, ttl: Ttl = DEFAULT
    ) -> float: ...
    @abstractmethod
    async def incr(
        self, key: Key, delta: float = 1, *, initial: float | None = 0, ttl: Ttl = DEFAULT
    ) -> float:
        """Add `delta` to a number and return the sum. An absent key starts at `initial`.

        An `int` delta requires an integer and returns an `int`. A `float` delta accepts any number and
        returns a `float`. `ttl` applies only if this call creates the key.

        Raises:
            KeyError: the key is absent and `initial` is None. Nothing was stored.
            WrongTypeError: the key holds another type, or the sum does not fit in 64 bits.
        """

    @overload
    async def decr(
        self, key: Key, delta: int = 1, *, initial: int | None = 0, ttl: Ttl = DEFAULT
    ) -> int: ...
    @overload
    async def decr(
        self, key: Key, delta: float, *, initial: float | None = 0, ttl: Ttl = DEFAULT
    ) -> float: ...
    async def decr(
        self, key: Key, delta: float = 1, *, initial: float | None = 0, ttl: Ttl = DEFAULT
    ) -> float:
        """Subtract `delta` from a number and return the result. See `incr`."""
        return await self.incr(key, -delta, initial=initial, ttl=ttl)

    @abstractmethod
    async def get_or_set(
        self,
        key: Key,
        factory: Factory[V],
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        min_ttl: float = 0.0,
    ) -> V:
        """Return the value of `key`. If it is absent, call `factory` and store the result.

        Concurrent callers share one load, which runs in its own task. The load is cancelled only when all of
        its callers are. An error reaches every waiting caller and is not stored. If the key is written or
        one of its tags is invalidated during the load, the callers get the loaded value but it is not stored.
        If a load fails after the caller that began it was cancelled, another caller's factory runs. A load
        that needs its own key, even through other loads, raises `CacheError`.
        A factory can start after its caller was cancelled, so capture its values, as `partial` does.

        A cache that encodes values gives every caller the decoded value. It replaces a value that it cannot
        decode, and returns a value that it cannot store unchanged. `stats` counts both.

        Args:
            key: the key to look up.
            factory: a sync or async function that returns the value, or `Loaded` to control its storage.
            ttl: time to live of the loaded value.
            tags: tags of the loaded value, see `invalidate_tags`.
            min_ttl: a value with fewer seconds left counts as absent and is replaced. With `math.inf`, the
                result always comes from a load: one that begins after this call, which first waits for a
                running one. The call then raises if the cache fails to store that result. An absent key can
                stay absent without an error, if it is invalidated during the load or its lease expires.
        """

    # -- many keys ---------------------------------------------------------------------------

    @abstractmethod
    async def get_many(self, keys: Iterable[K]) -> dict[K, V]:
        """Return the values of those `keys` that are present."""

    @abstractmethod
    async def set_many(
        self, items: Mapping[K, V], *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> None:
        """Store all `items`."""

    @abstractmethod
    async def delete_many(self, keys: Iterable[K]) -> int:
        """Remove `keys`; return how many were present."""

    # -- the whole cache ---------------------------------------------------------------------

    @abstractmethod
    def scan(self, prefix: str = "", *, match: str | None = None) -> AsyncIterator[Key]:
        """Yield each key that begins with `prefix` once, in no particular order.

        Keys that are added or removed during the scan may be missed. All others are yielded.

        Args:
            prefix: the start of `str` and `bytes` keys. Integer keys match only the empty prefix.
            match: a pattern like those of Redis's `SCAN` (`*`, `?`, `[a-c]`, `[^a]`, backslash to escape).
                Integer keys are matched by their digits.
        """

    @abstractmethod
    async def size(self) -> int:
        """Return the number of keys."""

    @abstractmethod
    async def clear(self, *, delete_rows: bool = False) -> int:
        """Remove every key that is present now; return how many. Locks stay.

        Args:
            delete_rows: also delete these keys' rows from the map's database. By default the rows stay.
        """

    @abstractmethod
    async def invalidate_tags(self, *tags: str) -> int:
        """Remove every key that has one of `tags`; return how many.

        Running loads of values with such a tag are not stored. All namespaces of a cache share its tags.
        """

    @abstractmethod
    def stats(self) -> CacheStats:
        """Return the operation counts since the cache was created, and its current size."""

    @abstractmethod
    async def close(self) -> None:
        """Cancel loads and release the cache's resources. Idempotent.

        Later calls raise `ClosedError`, until `async with` opens the cache again.
        """

    # -- further features --------------------------------------------------------------------

    def _lacks(self, feature: str) -> ConfigError:
        return ConfigError(
            f"{type(self._root()).__name__} has no {feature}; use local:// or cluster://"
        )

    def _has_locks(self) -> bool:
        return type(self._root()).lock is not Cache.lock

    async def compare_and_set(
        self,
        key: Key,
        expected: V,
        value: V,
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        keep_ttl: bool = False,
    ) -> bool:
        """Store `value` only if the key holds `expected`; return whether it did.

        Values are compared as they are stored, types included: 1 is neither 1.0 nor True.
        """
        raise self._lacks("compare_and_set")

    async def get_and_set(
        self,
        key: Key,
        value: V,
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        keep_ttl: bool = False,
    ) -> V | None:
        """Store `value` and return the previous value, or None if the key was absent."""
        raise self._lacks("get_and_set")

    def register_processor(self, name: str, function: Processor) -> None:
        """Let `execute` run `function`, which receives a `MutableEntry` and the arguments of `execute`.

        It must be fast, and must neither do I/O nor await. It runs again if another caller changes the entry
        meanwhile. On several hosts, register the same functions on every member.

        Raises:
            ConfigError: the name is invalid or belongs to another function, or the function is async.
        """
        raise self._lacks("entry processors")

    async def execute(
        self, key: Key, function: str, *arguments: Any
    ) -> Any:  # Any: MessagePack values
        """Run an entry processor atomically on a key, and return its result. If it raises, nothing changes.

        Raises:
            UnknownProcessorError: the function is not registered.
            CodecError: the arguments or the result cannot be encoded.
        """
        raise self._lacks("entry processors")

    def pipeline(self) -> Pipeline[V]:
        """Return a `Pipeline`. Use `async with users.pipeline() as batch:`, and read the results after it."""
        from cache.features.pipelines import Pipeline  # noqa: PLC0415  # Imported on first use.

        return Pipeline(self)

    def lock(self, key: Key, *, lease: Wait = 10.0, wait: Wait = 5.0, renew: bool = True) -> Lock:
        """Return the lock of `key`. `async with` acquires it and gives its fencing token.

        The lock is independent of the key's entry. `lease` and `wait` also take a `timedelta` or "30s".

        Args:
            key: the key to lock.
            lease: seconds after which the lock of a stalled holder is released, 0.1 to 86,400.
            wait: seconds to wait for the lock; 0 to fail at once if it is held.
            renew: renew the lease while the body of `async with` runs.

        Raises:
            ConfigError: `lease` or `wait` is invalid.
        """
        raise self._lacks("locks")

    def items(self, prefix: str = "", *, match: str | None = None) -> AsyncIterator[tuple[Key, V]]:
        """Yield the keys of `scan`, each with its value."""
        raise self._lacks("items")

    async def add_index(self, path: str, *, name: str | None = None) -> None:
        """Index a field of the dictionaries in this cache for `find`. Adding it again changes nothing.

        Args:
            path: the field's name, with dots for nested dictionaries, as in "address.city".
            name: the keyword for `find`; by default the path with "_" for each dot.

        Raises:
            ConfigError: the path is invalid, the name belongs to another path, or there are 16 indexes.
        """
        raise self._lacks("indexes")

    async def remove_index(self, name: str) -> bool:
        """Remove an index; return whether it existed."""
        raise self._lacks("indexes")

    async def indexes(self) -> Mapping[str, str]:
        """Return the path of each index, by name."""
        raise self._lacks("indexes")

    def find(self, *, limit: int | None = None, **conditions: Any) -> AsyncIterator[tuple[Key, V]]:
        """Yield the key and value of each entry whose indexed fields meet all conditions.

        Types do not mix: 1 equals 1.0 but not True, and a range of numbers contains no text. A query sees
        every write that was acknowledged before it began, and yields each key once.

        Args:
            limit: the maximum number of entries.
            **conditions: for each index name, a value, or one of `Between`, `AtLeast`, `MoreThan`, `AtMost`
                and `LessThan`.

        Raises:
            ConfigError: a field has no index, or a value cannot be compared.
        """
        raise self._lacks("indexes")

    def events(
        self,
        *,
        kinds: Iterable[EventKind] | None = None,
        key: Key | None = None,
        prefix: str | None = None,
        include_value: bool = False,
        after: str | None = None,
    ) -> EntryEvents:
        """Return a stream of changes to entries. Use `async with users.events() as events`.

        Args:
            kinds: some of "created", "updated", "removed", "expired", "evicted", "invalidated"; None for all.
            key: report only this key.
            prefix: report only `str` and `bytes` keys with this prefix.
            include_value: include the values in the events.
            after: the `token` of an earlier stream to resume from; None to start now.

        Raises:
            ConfigError: a kind is unknown, both `key` and `prefix` are given, or `after` is not a token.
        """
        raise self._lacks("entry events")

    @overload
    def topic(self, name: str, *, reliable: Literal[False] = False) -> Topic: ...
    @overload
    def topic(
        self, name: str, *, reliable: Literal[True], capacity: int = ..., capacity_bytes: int = ...
    ) -> ReliableTopic: ...
    def topic(
        self,
        name: str,
        *,
        reliable: bool = False,
        capacity: int = 10_000,
        capacity_bytes: int = 64 << 20,
    ) -> Topic | ReliableTopic:
        """Return a topic. All maps and namespaces share them. Reliable and plain ones have separate names.

        Args:
            name: 1 to 256 characters.
            reliable: keep messages, so that readers can resume. Otherwise current subscribers receive each
                message at most once.
            capacity: how many messages a reliable topic keeps. It applies from this handle's next publish.
            capacity_bytes: how many bytes of values a reliable topic keeps.

        Raises:
            ConfigError: the name or a capacity is invalid.
        """
        raise self._lacks("topics")

    def topics(self, pattern: str = "*") -> TopicPattern:
        """Return the topics that match a pattern with `*`, `?`, `[a-z]`, `[^a-z]` and backslash escapes."""
        raise self._lacks("topics")

    def topic_counts(self) -> TopicCounts:
        """Return the numbers of subscribers of all topics and patterns."""
        raise self._lacks("topics")

    def hash(self, key: Key, *, ttl: Ttl = DEFAULT, renew: bool = False) -> Hash:
        """Return the hash under `key`. This makes no call; an absent key is an empty collection.

        Args:
            key: the key. The collection expires, is evicted and is deleted as a whole.
            ttl: the time to live that it gets with its first item.
            renew: restart `ttl` with each call that stores items.
        """
        from cache.features.collections.handles import Hash  # noqa: PLC0415

        return Hash(key, partial(self._site, key, ttl), renew=renew)

    def list(self, key: Key, *, ttl: Ttl = DEFAULT, renew: bool = False) -> List:
        """Return the list under `key`. See `hash` for the options."""
        from cache.features.collections.handles import List  # noqa: PLC0415

        return List(key, partial(self._site, key, ttl), renew=renew)

    def set_of(self, key: Key, *, ttl: Ttl = DEFAULT, renew: bool = False) -> Set:
        """Return the set under `key`. See `hash` for the options."""
        from cache.features.collections.handles import Set  # noqa: PLC0415

        return Set(key, partial(self._site, key, ttl), renew=renew)

    def sorted_set(self, key: Key, *, ttl: Ttl = DEFAULT, renew: bool = False) -> SortedSet:
        """Return the sorted set under `key`. See `hash` for the options."""
        from cache.features.collections.handles import SortedSet  # noqa: PLC0415

        return SortedSet(key, partial(self._site, key, ttl), renew=renew)

    async def _site(self, key: Key, ttl: Ttl) -> Site:
        """Return what the handle of a collection needs for one call."""
        raise self._lacks("collections")

    async def _count_hit(self, key: Key, *, limit: int, window: float, cost: int) -> Verdict:
        """Judge a hit of a rate limit, and record it atomically if it is allowed."""
        raise self._lacks("rate limits")

    # -- hooks of the decorator and of namespaces --------------------------------------------

    async def _peek(self, key: Key, default: object) -> object:
        """Like `get`, but leave the load from a store to a `get_or_set`, which has a `ttl` and tags.

        It waits for an unresponsive owner only as long as `get_or_set` does.
        """
        return await self.get(key, default)

    async def _peek_again(self, key: Key, default: object) -> object:
        """Like `_peek`, but count neither a hit nor a miss. A custom cache counts the read."""
        return await self._peek(key, default)

    async def _peek_entry(self, key: Key) -> CacheEntry[V] | None:
        """Like `get_entry`, but load nothing from a store."""
        return await self.get_entry(key)

    async def _drop_cached(self, key: Key) -> None:
        """Remove the cached value of `key`. Unlike `delete`, this keeps its row in a map's store.

        A load of `key` calls this while it runs. An override should keep that load's lease.
        """
        await self.delete(key)

    async def _invalidate_cached(self, key: Key) -> bool:
        """Remove the cached value of `key`, and keep its row in a map's store; return whether it was present.

        Unlike `_drop_cached`, this also discards the result of a running load.
        """
        return await self.delete(key)

    async def _reserve(self, key: Key, tags: tuple[str, ...]) -> object:
        """Take the right to store a value of `key` later. Nobody waits for it, and it needs no release.

        Returns an equal object until the key is written or one of `tags` is invalidated. The right may end
        sooner. Returns None if this cache has no such rights.
        """
        return None

    async def _store_reserved(
        self, key: Key, reservation: Any, value: V, ttl: Ttl, tags: tuple[str, ...]
    ) -> bool:
        """Store `value` if the result of `_reserve` still holds; return whether it did."""
        return False

    def _reading_here(self) -> Callable[..., Any] | None:
        """Return the root's `read_here` for the keys of this view, or None if it has none.

        `read_here(key, default)` returns what `get` would, or `UNKNOWN` if that takes a wait.
        """
        root: Any = self._root()
        read: Callable[..., Any] | None = root.read_here if root._runs_in_any_thread else None
        if read is None or root is self:
            return read
        return lambda key, default=None: read(self._locate(key)[1], default)

    def _copy_of(self, key: Key, value: object) -> object:
        """Return one caller's own copy of the value that a read of `key` has just returned."""
        root, key = self._locate(key)
        return private_copy(value) if root is self else root._copy_of(key, value)

    def _as_read(self, value: object) -> object:
        """Return `value` as a read would return it, without I/O. Raises `CodecError` like a write."""
        return value

    def _needs_types(self) -> bool:
        """Return whether the cache encodes values without a serializer, and so rejects unknown classes."""
        return False

    def _allows_local_keys(self) -> bool:
        """Return whether default keys may identify objects that exist only in this process."""
        return False

    def _shortest_lifetime(self, ttl: float) -> float:
        """Return the fewest seconds that `get_entry` may report for a value just stored with `ttl`."""
        return ttl

    def _locate(self, key: Key) -> tuple[Cache[V], Key]:
        """Return the cache behind any namespaces, and the key that it uses for `key`."""
        return self, check_plain_key(key)

    def _root(self) -> Cache[V]:
        """Return the cache behind any namespaces."""
        return self._locate("")[0]

    def _outdate_loads(self, prefix: str) -> None:
        """Prevent running loads of keys with `prefix` from being stored."""

    async def _clear_prefix(self, prefix: str) -> int:
        """Like `clear`, for the keys that begin with `prefix`. A namespace's `clear` calls this."""
        self._outdate_loads(prefix)
        return await self.delete_many([key async for key in self.scan(prefix)])

    def namespace(self, prefix: str, *, ttl: Ttl = DEFAULT) -> Cache[V]:
        """Return a view of this cache whose keys begin with `prefix` and a colon.

        Args:
            prefix: not empty; `namespace("a").namespace("b")` is `namespace("a:b")`.
            ttl: the view's own default.
        """
        from cache.features.namespaces import NamespacedCache  # noqa: PLC0415  # It imports this module.

        return NamespacedCache(self, prefix, ttl=ttl)

    def cached(self, *misplaced: Never, **options: Unpack[CachedOptions]) -> AsyncDecorator:
        """Return a decorator that stores function results in this cache. See `cache.cached`."""
        from cache.decorator import cached  # noqa: PLC0415  # Imported on first use.

        return cached(self, *misplaced, **options)


class ConnectedCache(Cache[V]):
    """A cache that opens its own connections, which belong to one event loop."""

    is_member: bool = False
    """Whether the cache runs a node. Its process holds entries, so it must shut down gracefully."""

    @property
    @abstractmethod
    def loop(self) -> AbstractEventLoop | None:
        """The cache's event loop, or None while the cache is not open."""

    @abstractmethod
    async def open(self) -> Cache[V] | None:
        """Connect if necessary. Return the cache that serves the calls, if it is another one."""

    async def _open_for_call(self) -> Cache[V] | None:
        """Act like `open`, but for a call, which must not wait without a timeout."""
        return await self.open()

    def _has_member_on(self, loop: AbstractEventLoop) -> bool:
        """Return whether `loop`, which runs in this thread, runs a member of this cache's cluster."""
        return False

    async def __aenter__(self) -> Self:
        self._reopen()
        await self.open()
        return self


def key_filter(prefix: str, match: str | None) -> Callable[[Key], bool]:
    """Return whether `scan(prefix, match=match)` yields a key. Raises `ConfigError` for a bad pattern."""
    if match is None:
        return lambda key: has_prefix(key, prefix)
    matches = key_matcher(check_pattern(match))
    return lambda key: has_prefix(key, prefix) and matches(encode_key(key))


async def at_most(limit: int | None, found: AsyncIterator[D]) -> AsyncIterator[D]:
    """Yield the first results of a query. Raises `ConfigError` if `limit` is negative."""
    if limit is not None and limit < 0:
        raise ConfigError(f"limit={limit}: must be 0 or more")
    count = 0
    async for item in found:  # Even with a limit of 0, the query checks its conditions.
        if limit != 0:
            yield item
        if limit is not None and (count := count + 1) >= limit:
            return
