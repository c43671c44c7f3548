"""`SyncCache`: the blocking version of `Cache`, for threads, scripts and frameworks without an event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, MutableMapping
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import (
    TYPE_CHECKING,
    Any,
    ClassVar,
    Final,
    Generic,
    Literal,
    Never,
    Self,
    TypeVar,
    Unpack,
    cast,
    overload,
)

from cache.api import Cache, CacheEntry, CacheStats, ConnectedCache, SetOptions, V
from cache.backends.engines import DirectEngine, Engine, LoopEngine, Method, SyncFactory, engine_for
from cache.backends.local import LocalCache
from cache.backends.stand_ins import folder_of_tests
from cache.errors import CacheError, ConfigError, LockLostError, SessionLostError
from cache.features.loads.flights import Loaded
from cache.runtime.background import IS_INSPECTED
from cache.runtime.forks import watch
from cache.runtime.threads import running_loop
from cache.urls import open_cache
from cache.values.durations import BLANKS, DEFAULT, Wait
from cache.values.entries import ABSENT
from cache.values.keys import K, Key, Ttl, check_keys, check_tags

if TYPE_CHECKING:
    from cache.cluster.consistent.lock import ConsistentLock
    from cache.cluster.opened import ClusterCache
    from cache.decorator.cached import BlockingDecorator
    from cache.decorator.options import CachedOptions
    from cache.features.blocking import (
        SyncEvents,
        SyncPipeline,
        SyncReliableTopic,
        SyncTopic,
        SyncTopicPattern,
    )
    from cache.features.collections.blocking import SyncHash, SyncList, SyncSet, SyncSortedSet
    from cache.features.events import EventKind
    from cache.features.locks import Lock, LockToken
    from cache.features.topics.plain import TopicCounts
    from cache.values.entries import Processor

# ruff: noqa: PLC0415  (a feature is imported on its first use)

D = TypeVar("D")

Blocking = Literal["raise", "allow"]

SCAN_KEYS: Final = 256
"""Results taken from a scan or a query at a time."""


class SyncCache(Generic[V]):
    """A thread-safe cache with blocking versions of the methods of `Cache`.

    Calls run in the calling thread, except those to Redis and to a node in this process. They run on the
    cache's event loop. That is either the application's loop, or a background loop that the whole process
    shares and that the first such call starts.

    Interrupting a call (Ctrl-C) cancels its operation. In a thread that runs an event loop, only calls that
    stay in the thread work. The others would block that loop, and raise `WrongLoopError`; see `blocking`.

    A forked child gets its own cache: a copy of a `LocalCache`, or its own connections to a cluster.

    Args:
        cache: a cache or a URL, see `cache.open`.
        loop: the cache's event loop, in another thread. Defaults to the background loop, or to the
            running loop if there is one and `cache` is not a URL.
        blocking: "allow" lets a call block the event loop of the calling thread, unless the cache or another
            member of its cluster runs on it.
        options: options of `cache.open`, if `cache` is a URL.
    """

    # The process has one registry, because frameworks construct backends from a URL alone.
    _shared: ClassVar[dict[object, tuple[SyncCache, SyncCache]]] = {}
    _shared_options: ClassVar[list[dict[str, object]]] = [{}]
    """Numbers the sets of options, whose values need not be hashable."""

    def __init__(
        self,
        cache: Cache[V] | str,
        *,
        loop: asyncio.AbstractEventLoop | None = None,
        blocking: Blocking = "raise",
        **options: Any,  # Any: as `cache.open`
    ) -> None:
        if isinstance(cache, str):
            self._serve(open_cache(cache, **options), loop=loop, blocking=blocking)
            return
        if options:
            raise ConfigError(f"{next(iter(options))}: options go with a URL, not with a cache")
        self._serve(cache, loop=loop or running_loop(), blocking=blocking)

    @classmethod
    def open(
        cls,
        target: Any,
        *,
        blocking: Blocking = "raise",
        **options: Any,  # Any: as `cache.open`
    ) -> Self:
        """Open a cache like `cache.open` and return it as a `SyncCache` that uses the background loop."""
        opened = cls.__new__(cls)
        opened._serve(open_cache(target, **options), blocking=blocking)
        return opened

    @staticmethod
    def shared(
        url: str,
        *,
        blocking: Blocking = "raise",
        **options: Any,  # Any: as `cache.open`
    ) -> SyncCache[Any]:
        """Return this process's one cache for `url` and `options`. The first call opens it.

        The backends in `cache.integrations` use these caches. `close` closes the cache for all its users,
        and the next call opens a new one. Entering the closed cache again does not make it the shared one.
        """
        if options not in SyncCache._shared_options:
            SyncCache._shared_options.append(options)
        key = url.strip(BLANKS), SyncCache._shared_options.index(options), folder_of_tests()
        handles = SyncCache._shared.get(key)
        if handles is None:  # If two threads race, one discards its cache, which has not started.
            raising, allowing = SyncCache.open(url, **options), SyncCache.__new__(SyncCache)
            allowing._serve(raising.cache, blocking="allow")
            handles = SyncCache._shared.setdefault(key, (raising, allowing))
        return handles[_is_allowed(blocking)]

    def _serve(
        self,
        cache: Cache[V],
        *,
        engine: Engine | None = None,
        loop: asyncio.AbstractEventLoop | None = None,
        blocking: Blocking = "raise",
    ) -> None:
        self._cache = cache
        self._is_view = engine is not None
        self._engine = engine = engine or engine_for(
            cache, loop, may_block_loop=_is_allowed(blocking)
        )
        self._run = engine.run
        if type(self).get is SyncCache.get:
            self.get = engine.reader(cache)  # type: ignore[method-assign]  # the hot path
            self._peek_again = lambda key, default: engine.run(cache._peek_again, key, default)
            # `@cached` prefers these, see `Cache._peek`.
            self._peek = engine.reader(cache, loads=False)
            self._peek_entry = getattr(cache, "get_entry_nowait", None) or (
                lambda key: engine.run(cache._peek_entry, key)
            )
        if type(self).set is SyncCache.set and type(cache).set is LocalCache.set:
            self.set = cast("LocalCache[V]", cache).set_nowait  # type: ignore[method-assign]

    def __repr__(self) -> str:
        return f"<SyncCache of {self._cache!r}>"

    @property
    def cache(self) -> Cache[V]:
        """The async cache."""
        return self._cache

    def start(self) -> None:
        """Join the cluster now instead of at the first call; idempotent.

        Call it when a worker starts, because a host whose member has not started holds no replicas and has
        no vote.
        """
        root = self._cache._root()
        if isinstance(root, ConnectedCache) and not IS_INSPECTED.get():
            self._run(root.open)

    def __enter__(self) -> Self:
        self._cache._reopen()
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # -- one key, read -----------------------------------------------------------------------

    @overload
    def get(self, key: Key) -> V | None: ...
    @overload
    def get(self, key: Key, default: D) -> V | D: ...
    def get(self, key: Key, default: object = None) -> object:
        """Return the value of `key`, or `default`. A stored None is a value: see `exists`."""
        return self._engine.reader(self._cache)(key, default)

    def get_entry(self, key: Key) -> CacheEntry[V] | None:
        """Return the value of `key` with the seconds it has left, None if it is absent."""
        return self._run(self._cache.get_entry, key)

    def exists(self, key: Key) -> bool:
        """Return whether `key` is present (also when its value is None)."""
        return self._run(self._cache.exists, key)

    def ttl(self, key: Key) -> float | None:
        """Return the seconds `key` has left, `math.inf` if it does not expire, None if absent.

        JSON has no infinity: replace it before you send it.
        """
        return self._run(self._cache.ttl, key)

    # -- one key, write ----------------------------------------------------------------------

    def set(self, key: Key, value: V, **options: Unpack[SetOptions]) -> bool:
        """Store `value`, replacing the previous value, time to live and tags.

        The options are `ttl`, `tags`, `expire_at`, `keep_ttl`, `if_absent`, `if_present` and `if_version`;
        see `Cache.set`. Return whether the condition held, which is always True without one.
        """
        return self._run(self._cache.set, key, value, **options)

    def compare_and_set(
        self,
        key: Key,
        expected: V,
        value: V,
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        keep_ttl: bool = False,
    ) -> bool:
        """Store `value` only if the key holds `expected`, types included; return whether it did."""
        swap = self._cache.compare_and_set
        return self._run(swap, key, expected, value, ttl=ttl, tags=tags, keep_ttl=keep_ttl)

    def get_and_set(
        self,
        key: Key,
        value: V,
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        keep_ttl: bool = False,
    ) -> V | None:
        """Store `value` and return the previous value, or None if the key was absent."""
        return self._run(self._cache.get_and_set, key, value, ttl=ttl, tags=tags, keep_ttl=keep_ttl)

    def add(self, key: Key, value: V, *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()) -> bool:
        """Store `value` only if `key` is absent; return whether it was."""
        return self._run(self._cache.add, key, value, ttl=ttl, tags=tags)

    def replace(self, key: Key, value: V, *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()) -> bool:
        """Store `value` only if `key` is present; return whether it was."""
        return self._run(self._cache.replace, key, value, ttl=ttl, tags=tags)

    def delete(self, key: Key) -> bool:
        """Remove `key`; return whether it was present."""
        return self._run(self._cache.delete, key)

    def _drop_cached(self, key: Key) -> None:
        self._run(self._cache._drop_cached, key)

    def _invalidate_cached(self, key: Key) -> bool:
        return self._run(self._cache._invalidate_cached, key)

    def _reserve(self, key: Key, tags: tuple[str, ...]) -> object:
        return self._run(self._cache._reserve, key, check_tags(tags))

    def _store_reserved(
        self, key: Key, reservation: Any, value: V, ttl: Ttl, tags: tuple[str, ...]
    ) -> bool:
        return self._run(self._cache._store_reserved, key, reservation, value, ttl, tags)

    @overload
    def pop(self, key: Key) -> V | None: ...
    @overload
    def pop(self, key: Key, default: D) -> V | D: ...
    def pop(self, key: Key, default: object = None) -> object:
        """Remove `key` and return its value, or `default`."""
        return self._run(self._cache.pop, key, default)

    def touch(self, key: Key, ttl: Ttl = DEFAULT) -> bool:
        """Give `key` a new time to live; return whether it is present."""
        return self._run(self._cache.touch, key, ttl)

    def persist(self, key: Key) -> bool:
        """Remove the time to live of `key`; return whether it is present."""
        return self._run(self._cache.persist, key)

    @overload
    def incr(
        self, key: Key, delta: int = 1, *, initial: int | None = 0, ttl: Ttl = DEFAULT
    ) -> int: ...
    @overload
    def incr(
        self, key: Key, delta: float, *, initial: float | None = 0, ttl: Ttl = DEFAULT
    ) -> float: ...
    def incr(
        self, key: Key, delta: float = 1, *, initial: float | None = 0, ttl: Ttl = DEFAULT
    ) -> float:
        """Add `delta` to a number and return the sum. An absent key starts at `initial`. See `Cache.incr`.

        Raises:
            KeyError: the key is absent and `initial` is None. Nothing was stored.
            WrongTypeError: the key holds another type, or the sum does not fit in 64 bits.
        """
        return self._run(self._cache.incr, key, delta, initial=initial, ttl=ttl)

    @overload
    def decr(
        self, key: Key, delta: int = 1, *, initial: int | None = 0, ttl: Ttl = DEFAULT
    ) -> int: ...
    @overload
    def decr(
        self, key: Key, delta: float, *, initial: float | None = 0, ttl: Ttl = DEFAULT
    ) -> float: ...
    def decr(
        self, key: Key, delta: float = 1, *, initial: float | None = 0, ttl: Ttl = DEFAULT
    ) -> float:
        """Subtract `delta` from a number and return the result. See `incr`."""
        return self.incr(key, -delta, initial=initial, ttl=ttl)

    def get_or_set(
        self,
        key: Key,
        factory: SyncFactory,
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        min_ttl: float = 0.0,
    ) -> V:
        """Return the value of `key`. If it is absent, call `factory` and store the result.

        One calling thread in the whole cluster runs `factory`, and the others wait. An error reaches every
        waiting caller and is not stored. If the loading thread is interrupted, a waiting caller loads
        instead. If the key is written or one of its tags is invalidated during the load, the loaded value is
        not stored.

        Args:
            key: the key to look up.
            factory: a sync function that returns the value, or `Loaded` to control its storage. It may use
                this cache for other keys. Two factories that wait for each other's key raise `CacheError`.
            ttl: time to live of the loaded value.
            tags: tags of the loaded value, see `invalidate_tags`.
            min_ttl: a value with fewer seconds left counts as absent and is replaced.
        """
        tags = check_tags(tags) if tags else ()
        value: V = self._engine.load(self._cache, key, factory, ttl=ttl, tags=tags, min_ttl=min_ttl)
        return value

    def lock(
        self, key: Key, *, lease: Wait = 10.0, wait: Wait = 5.0, renew: bool = True
    ) -> SyncLock:
        """Return the lock of `key`. `with` holds it and yields its fencing token. See `Cache.lock`.

        With `renew`, the lease is renewed in the background. During a network failure both sides may have a
        holder: use this lock to save work, and `consistent_lock` where two holders would do harm.

        Raises:
            LockTimeoutError: the lock did not become free within `wait` seconds.
            LockLostError: on exit, if the lock was lost and the block raised nothing.
            ConfigError: the cache has no locks, or `lease` or `wait` is invalid.
        """
        make = partial(_called, self._cache.lock, key, lease=lease, renew=renew)
        return SyncLock(self._engine, lambda wait: make(wait=wait), wait)

    def consistent_lock(self, name: str, *, wait: Wait = 60.0) -> SyncLock:
        """Return the consistent lock `name`. `with` holds it and yields its fencing token.

        At most one process holds the lock, even during a network failure. Among siblings on one host, a
        single process is enough; otherwise a majority must be reachable. All namespaces of a cache share
        these locks. See `ConsistentLock` and its guarantees.

        Raises:
            LockTimeoutError: the lock did not become free within `wait` seconds.
            SessionLostError: on exit, if the lock was lost and the block raised nothing.
            NoQuorumError: too few hosts are reachable.
            ConfigError: the cache was not opened with `cluster://`.
        """
        engine = self._engine
        # A session needs an event loop that keeps it alive.
        if isinstance(engine, DirectEngine) and isinstance(engine.root, ConnectedCache):
            engine = LoopEngine(engine.root, None, may_block_loop=True)
        return SyncLock(engine, lambda wait: _consistent_lock_of(self._cache, name, wait), wait)

    # -- many keys ---------------------------------------------------------------------------

    def get_many(self, keys: Iterable[K]) -> dict[K, V]:
        """Return the values of those `keys` that are present."""
        return self._run(self._cache.get_many, list(check_keys(keys)))

    def set_many(
        self, items: Mapping[K, V], *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> None:
        """Store all `items`."""
        self._run(self._cache.set_many, items, ttl=ttl, tags=tags)

    def delete_many(self, keys: Iterable[K]) -> int:
        """Remove `keys`; return how many were present."""
        return self._run(self._cache.delete_many, list(check_keys(keys)))

    # -- the whole cache ---------------------------------------------------------------------

    def scan(self, prefix: str = "", *, match: str | None = None) -> Iterator[Key]:
        """Yield each key that begins with `prefix` once, in no particular order.

        Keys that are added or removed during the scan may be missed. All others are yielded. `match` is a
        pattern like those of Redis's `SCAN`.
        """
        return self._iterate([self._cache.scan(prefix, match=match)])

    def items(self, prefix: str = "", *, match: str | None = None) -> Iterator[tuple[Key, V]]:
        """Yield the keys of `scan`, each with its value."""
        return self._iterate([self._cache.items(prefix, match=match)])

    def _iterate(self, unfinished: list[AsyncIterator[D]]) -> Iterator[D]:
        try:
            while unfinished:
                yield from self._run(_take, unfinished)
        finally:
            for keys in unfinished:
                self._engine.close_scan(keys)

    def size(self) -> int:
        """Return the number of keys."""
        return self._run(self._cache.size)

    def clear(self, *, delete_rows: bool = False) -> int:
        """Remove every key that is present now; return how many. See `Cache.clear` for `delete_rows`."""
        return self._run(self._cache.clear, delete_rows=delete_rows)

    def invalidate_tags(self, *tags: str) -> int:
        """Remove every key that has one of `tags`; return how many."""
        return self._run(self._cache.invalidate_tags, *tags)

    def stats(self) -> CacheStats:
        """Return the operation counts since the cache was created, and its current size."""
        return self._engine.stats(self._cache)

    def close(self) -> None:
        """Close the cache until `with` opens it again. Idempotent. Closing a namespace does nothing."""
        if not self._is_view:
            self._engine.close()
            for key, handles in self._shared.copy().items():
                if self in handles:
                    self._shared.pop(key, None)

    # -- further features --------------------------------------------------------------------

    def register_processor(self, name: str, function: Processor) -> None:
        """Let `execute` run `function`. See `Cache.register_processor`."""
        self._cache.register_processor(name, function)

    def execute(self, key: Key, function: str, *arguments: Any) -> Any:  # Any: as `Cache.execute`
        """Run an entry processor atomically on a key, and return its result. See `Cache.execute`."""
        return self._run(self._cache.execute, key, function, *arguments)

    def pipeline(self) -> SyncPipeline[V]:
        """Return a `Pipeline`. Use `with users.pipeline() as batch:`, and read the results after it."""
        from cache.features.blocking import SyncPipeline

        return SyncPipeline(self._engine.run, self._cache)

    def add_index(self, path: str, *, name: str | None = None) -> None:
        """Index a field of the dictionaries in this cache for `find`. See `Cache.add_index`."""
        self._run(self._cache.add_index, path, name=name)

    def remove_index(self, name: str) -> bool:
        """Remove an index; return whether it existed."""
        return self._run(self._cache.remove_index, name)

    def indexes(self) -> Mapping[str, str]:
        """Return the path of each index, by name."""
        return self._run(self._cache.indexes)

    def find(self, *, limit: int | None = None, **conditions: Any) -> Iterator[tuple[Key, V]]:
        """Yield the key and value of each entry that meets all conditions. See `Cache.find`."""
        # Any: a value or a condition.
        return self._iterate([self._cache.find(limit=limit, **conditions)])

    def events(
        self,
        *,
        kinds: Iterable[EventKind] | None = None,
        key: Key | None = None,
        prefix: str | None = None,
        include_value: bool = False,
        after: str | None = None,
    ) -> SyncEvents:
        """Return a stream of changes to entries. Use `with users.events() as events`. See `Cache.events`."""
        from cache.features.blocking import SyncEvents

        make = partial(self._cache.events, kinds=kinds, key=key, prefix=prefix, after=after)
        return SyncEvents(self._engine.run, self._run(_called, make, include_value=include_value))

    @overload
    def topic(self, name: str, *, reliable: Literal[False] = False) -> SyncTopic: ...
    @overload
    def topic(
        self, name: str, *, reliable: Literal[True], capacity: int = ..., capacity_bytes: int = ...
    ) -> SyncReliableTopic: ...
    def topic(
        self, name: str, *, reliable: bool = False, **capacities: int
    ) -> SyncTopic | SyncReliableTopic:
        """Return a topic. A reliable one keeps messages, so that readers can resume. See `Cache.topic`."""
        from cache.features.blocking import SyncReliableTopic, SyncTopic

        if reliable:
            kept = self._cache.topic(name, reliable=True, **capacities)
            return SyncReliableTopic(self._engine.run, kept)
        return SyncTopic(self._engine.run, self._cache.topic(name))

    def topics(self, pattern: str = "*") -> SyncTopicPattern:
        """Return the topics that match a pattern with `*`, `?`, `[a-z]`, `[^a-z]` and backslash escapes."""
        from cache.features.blocking import SyncTopicPattern

        return SyncTopicPattern(self._engine.run, self._cache.topics(pattern))

    def topic_counts(self) -> TopicCounts:
        """Return the numbers of subscribers of all topics and patterns."""
        counts: TopicCounts = self._run(_called, self._cache.topic_counts)
        return counts

    def hash(self, key: Key, *, ttl: Ttl = DEFAULT, renew: bool = False) -> SyncHash:
        """Return the hash under `key`. See `Cache.hash` for the options."""
        from cache.features.collections.blocking import SyncHash

        return SyncHash(self._engine.run, self._cache.hash(key, ttl=ttl, renew=renew))

    def list(self, key: Key, *, ttl: Ttl = DEFAULT, renew: bool = False) -> SyncList:
        """Return the list under `key`. See `Cache.hash` for the options."""
        from cache.features.collections.blocking import SyncList

        return SyncList(self._engine.run, self._cache.list(key, ttl=ttl, renew=renew))

    def set_of(self, key: Key, *, ttl: Ttl = DEFAULT, renew: bool = False) -> SyncSet:
        """Return the set under `key`. See `Cache.hash` for the options."""
        from cache.features.collections.blocking import SyncSet

        return SyncSet(self._engine.run, self._cache.set_of(key, ttl=ttl, renew=renew))

    def sorted_set(self, key: Key, *, ttl: Ttl = DEFAULT, renew: bool = False) -> SyncSortedSet:
        """Return the sorted set under `key`. See `Cache.hash` for the options."""
        from cache.features.collections.blocking import SyncSortedSet

        return SyncSortedSet(self._engine.run, self._cache.sorted_set(key, ttl=ttl, renew=renew))

    def cached(self, *misplaced: Never, **options: Unpack[CachedOptions]) -> BlockingDecorator:
        """Return a decorator that stores function results in this cache. See `cache.cached`."""
        from cache.decorator import cached

        return cached(self, *misplaced, **options)

    def namespace(self, prefix: str, *, ttl: Ttl = DEFAULT) -> SyncCache[V]:
        """Return a view of this cache whose keys begin with `prefix` and a colon; see `Cache.namespace`."""
        view: SyncCache[V] = SyncCache.__new__(SyncCache)
        view._serve(self._cache.namespace(prefix, ttl=ttl), engine=self._engine)
        return view

    def as_mapping(self) -> MutableMapping[Key, V]:
        """Return this cache as a mapping. Any key may be evicted at any time."""
        return CacheMapping(self)


class SyncLock:
    """A lock from `SyncCache.lock` or `SyncCache.consistent_lock`. It is not reentrant.

    Threads may share it, and one thread may release what another acquired. A forked child does not hold its
    parent's lock.
    """

    def __init__(self, engine: Engine, make: Method[Lock | _ConsistentHold], wait: Wait) -> None:
        self._run = engine.run
        self._make = make
        self._wait = wait
        # Holds are kept by thread, so a thread that lost the lock cannot release its successor's hold.
        self._holds: dict[int, Lock | _ConsistentHold] = {}
        self._blocks: list[int] = []
        """The thread that began each open `with` block. The block ends only that thread's hold."""
        watch(self, SyncLock._forked)

    def acquire(self, *, wait: Wait | None = None) -> LockToken:
        """Wait for the lock, and return its fencing token. The lock is renewed until `release`.

        Raises:
            LockTimeoutError: the lock did not become free within `wait` seconds, by default the lock's own.
        """
        hold = self._run(self._make, self._wait if wait is None else wait)
        try:  # An interrupted wait may have got the lock.
            token = self._run(hold.__aenter__)
            self._holds[threading.get_ident()] = hold
        except BaseException as error:
            self._run(hold.__aexit__, type(error), error, error.__traceback__)
            raise
        return token

    def release(self) -> bool:
        """Release the lock; return False if it was lost or not held."""
        try:
            threads = (threading.get_ident(), *self._holds)
            return any(self._leave(thread, None, None, None) for thread in threads)
        except (LockLostError, SessionLostError):
            return False

    def locked(self) -> bool:
        """Return whether any caller in the cluster holds the lock."""
        return self._run(self._run(self._make, 0.0).locked)

    def __enter__(self) -> LockToken:
        token = self.acquire()
        self._blocks.append(threading.get_ident())
        return token

    def __exit__(self, *outcome: object) -> None:
        thread = threading.get_ident()
        if thread not in self._blocks:  # The block began in another thread.
            thread = next(iter(self._blocks), thread)
        with suppress(ValueError):
            self._blocks.remove(thread)
        self._leave(thread, *outcome)

    def _forked(self) -> None:
        self._holds.clear()

    def _leave(self, thread: int, *outcome: object) -> bool:
        if (hold := self._holds.pop(thread, None)) is None:
            return False
        try:
            self._run(hold.__aexit__, *outcome)
        except CacheError:
            raise
        except BaseException as error:  # An interruption may have discarded the release.
            self._run(hold.__aexit__, type(error), error, error.__traceback__)
            raise
        return True


def _is_allowed(blocking: Blocking) -> bool:
    if blocking not in ("raise", "allow"):
        raise ConfigError(f"blocking={blocking!r}: must be 'raise' or 'allow'")
    return blocking == "allow"


async def _called(function: Callable[..., D], *args: object, **kwargs: object) -> D:
    """Call a plain method of a cache where the engine runs its coroutines."""
    return function(*args, **kwargs)


class _ConsistentHold:
    """Holds a consistent lock. Entry and exit may run in different tasks."""

    def __init__(self, lock: ConsistentLock, wait: Wait) -> None:
        self._lock = lock
        self._wait = wait

    async def locked(self) -> bool:
        return await self._lock.locked()

    async def __aenter__(self) -> LockToken:
        return await self._lock.acquire(wait=self._wait)

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            await self._lock.release()
        except (SessionLostError, LockLostError):
            if error is None:
                raise
        except CacheError:
            pass  # It is released in the background as soon as the group can be reached.


async def _consistent_lock_of(cache: Cache[V], name: str, wait: Wait) -> _ConsistentHold:
    """Return a context manager for a consistent lock of the cache's node."""
    root = cache._root()
    if not (isinstance(root, ConnectedCache) and hasattr(type(root), "node")):
        raise ConfigError(
            f"consistent_lock({name!r}): {type(root).__name__} has no node; open the cache with a "
            "cluster:// URL, and add data=false if this process should hold no entries"
        )
    await root._open_for_call()
    return _ConsistentHold(cast("ClusterCache[V]", root).node.consistent.lock(name), wait)


async def _take(unfinished: list[AsyncIterator[D]]) -> list[D]:
    """Return the next results of the one scan in `unfinished`, and remove that scan after its last one.

    The loop thus frees a finished scan. In the caller's thread, that would run a weakref callback of the
    loop, in which Python ignores the exception of a signal handler.
    """
    taken: list[D] = []
    async for key in unfinished[0]:
        taken.append(key)
        if len(taken) == SCAN_KEYS:
            return taken
    unfinished.clear()
    return taken


class CacheMapping(MutableMapping[Key, V]):
    """A `SyncCache` as a mapping. Absent keys raise `KeyError`, and writes use the default time to live."""

    __slots__ = ("_cache",)

    def __init__(self, cache: SyncCache[V]) -> None:
        self._cache = cache

    def __repr__(self) -> str:
        return f"<mapping of {self._cache!r}>"

    def __getitem__(self, key: Key) -> V:
        value = self._cache.get(key, ABSENT)
        if value is ABSENT:
            raise KeyError(key)
        return cast(V, value)  # `ABSENT` was excluded above.

    def __setitem__(self, key: Key, value: V) -> None:
        self._cache.set(key, value)

    def __delitem__(self, key: Key) -> None:
        if not self._cache.delete(key):
            raise KeyError(key)

    def __contains__(self, key: object) -> bool:
        return isinstance(key, (str, bytes, int)) and self._cache.exists(key)

    def __iter__(self) -> Iterator[Key]:
        return self._cache.scan()

    def __len__(self) -> int:
        return self._cache.size()

    def pop(self, key: Key, default: Any = ABSENT) -> Any:  # Any: V, or what the caller gives
        """Remove `key` and return its value, or `default`.

        Raises:
            KeyError: it is absent, and there is no default.
        """
        value = self._cache.pop(key, default)
        if value is ABSENT:
            raise KeyError(key)
        return value

    def setdefault(self, key: Key, default: Any = None) -> Any:  # Any: V, as the mapping holds
        """Return the value of `key`. If it is absent, store `default` atomically and return that.

        `default` also replaces an unreadable value. Concurrent callers may then each get their own.
        """
        value = self._cache.get(key, ABSENT)
        if value is not ABSENT:
            return value
        if self._cache.add(key, default):
            return default
        # Another caller was faster, or the value is unreadable. A load replaces only the latter.
        value = self._cache.get_or_set(key, lambda: Loaded(default))
        return self._cache.get(key, value)  # A write during the load wins.

    def update(self, other: Any = (), /, **more: Any) -> None:  # Any: mapping or pairs, as dict
        """Store the items of a mapping or of an iterable of pairs, and the keyword arguments."""
        self._cache.set_many(dict(other, **more))

    def clear(self) -> None:
        """Remove every key that is present now."""
        self._cache.clear()
