"""`SyncCache`: how a blocking cache is opened and closed, and what it has beyond the methods of `Cache`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, MutableMapping
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Never, Self, TypeVar, Unpack, overload

from cache.api import Cache
from cache.backends.stand_ins import folder_of_tests
from cache.errors import ConfigError
from cache.features.drivers import drive
from cache.features.entries.reads import get_elsewhere
from cache.features.hints import hint_at
from cache.runtime.background import IS_INSPECTED
from cache.runtime.threads import running_loop
from cache.sync.derived import BlockingMethods
from cache.sync.engines import Engine, LoopEngine, called
from cache.sync.locks import SyncLock
from cache.sync.mapping import CacheMapping, Subscripts
from cache.urls import open_cache
from cache.values.durations import BLANKS, DEFAULT, Wait
from cache.values.entries import UNKNOWN, V
from cache.values.keys import Key, Ttl, check_tags

if TYPE_CHECKING:
    from cache.cluster.config import ClusterConfig
    from cache.decorator import BlockingDecorator, CachedOptions
    from cache.sync.consistent import SyncConsistent

T = TypeVar("T")

Blocking = Literal["raise", "allow"]


@hint_at
class SyncCache(BlockingMethods[V], Subscripts[V]):
    """A thread-safe cache with blocking versions of the methods of `Cache`.

    It also has `key in shop`, `shop[key]` and `del shop[key]`, and iterates over its keys.

    Calls run in the calling thread, except those to a node in this process. They run on the
    cache's event loop. That is either the application's loop, or a background loop that the whole process
    shares and that the first such call starts.

    Interrupting a call (Ctrl-C) cancels its operation. In a thread that runs an event loop, only calls that
    stay in the thread work. The others would block that loop, and raise `WrongLoopError`; see `blocking`.

    A forked child gets its own cache: a copy of a `local://` cache, or its own connections to a cluster.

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

    @overload
    @classmethod
    def open(
        cls,
        target: str | ClusterConfig,
        *,
        value_type: type[T],
        blocking: Blocking = ...,
        **options: Any,
    ) -> SyncCache[T]: ...
    @overload
    @classmethod
    def open(
        cls, target: str | ClusterConfig, *, blocking: Blocking = ..., **options: Any
    ) -> SyncCache[Any]: ...
    @classmethod
    def open(
        cls,
        target: Any,
        *,
        blocking: Blocking = "raise",
        **options: Any,  # Any: as `cache.open`
    ) -> SyncCache[Any]:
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
        if engine is None:
            may_block_loop = _is_allowed(blocking)
            engine = Engine(cache._opening)
            if not cache._handle.runs_in_any_thread:
                engine = LoopEngine(cache._opening, loop, may_block_loop=may_block_loop)
        BlockingMethods.__init__(self, cache, engine)
        self._view, self._run = self._driven._view, engine.run
        if engine.is_direct and type(self).get is SyncCache.get:
            self.get = _quick_get(cache)  # type: ignore[method-assign]
        if cache._handle.set_here is not None and type(self).set is SyncCache.set:
            self.set = _quick_set(cache, cache._handle.set_here)  # type: ignore[method-assign]

    @property
    def _entries(self) -> BlockingMethods[V]:  # type: ignore[override]  # It is only read.
        return self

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
        if not IS_INSPECTED.get():
            self._engine.start()

    def __enter__(self) -> Self:
        self._cache._reopen()
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the cache until `with` opens it again. Idempotent. Closing a namespace does nothing."""
        if self._cache._owns:
            self._engine.close()
            for key, handles in self._shared.copy().items():
                if self in handles:
                    self._shared.pop(key, None)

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
        make = partial(called, self._cache.lock, key, lease=lease, renew=renew)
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
        return self.consistent.lock(name, wait=wait)

    @property
    def consistent(self) -> SyncConsistent:
        """The consistent structures, with the methods of `node.consistent` and no `await`."""
        from cache.sync.consistent import SyncConsistent  # noqa: PLC0415  # Imported on first use.

        engine = self._engine
        # A session needs an event loop that keeps it alive.
        if engine.is_direct and engine.opening.has_node:
            engine = LoopEngine(engine.opening, None, may_block_loop=True)
        return SyncConsistent(engine)

    def cached(self, *misplaced: Never, **options: Unpack[CachedOptions]) -> BlockingDecorator:
        """Return a decorator that stores function results in this cache. See `cache.cached`."""
        from cache.decorator import cached  # noqa: PLC0415  # Imported on first use.

        return cached(self, *misplaced, **options)

    def namespace(self, prefix: str, *, ttl: Ttl = DEFAULT) -> SyncCache[V]:
        """Return a view of this cache whose keys begin with `prefix` and a colon; see `Cache.namespace`."""
        view: SyncCache[V] = SyncCache.__new__(SyncCache)
        view._serve(self._cache.namespace(prefix, ttl=ttl), engine=self._engine)
        return view

    def as_mapping(self) -> MutableMapping[Key, V]:
        """Return this cache as a mapping. Any key may be evicted at any time."""
        return CacheMapping(self)


def _quick_get(cache: Cache[Any]) -> Callable[..., Any]:  # Any: the values of the cache
    """Return a blocking `get` whose hits need no coroutine."""
    read_here, view = cache._read_here, cache._view
    if view.handle.get_here is not None and not view.prefix:
        return view.handle.get_here

    def get(key: Key, default: object = None, max_staleness: float | None = None) -> object:
        if max_staleness is not None:
            return drive(cache.get(key, default, max_staleness=max_staleness))
        value = read_here(key, default)
        return drive(get_elsewhere(view, key, default)) if value is UNKNOWN else value

    return get


def _quick_set(cache: Cache[Any], set_here: Callable[..., None]) -> Callable[..., bool]:
    """Return a blocking `set` that needs no coroutine for a plain write."""
    view = cache._view

    def set_(
        key: Key,
        value: object,
        *misplaced: Never,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        **others: Any,
    ) -> bool:
        if misplaced or others:
            return drive(cache.set(key, value, *misplaced, ttl=ttl, tags=tags, **others))
        seconds = view.ttl if ttl is DEFAULT else view.seconds(ttl)
        checked = check_tags(tags) if tags else ()
        set_here(view.outer(key) if view.prefix else key, value, seconds, checked)
        return True

    return set_


def _is_allowed(blocking: Blocking) -> bool:
    if blocking not in ("raise", "allow"):
        raise ConfigError(f"blocking={blocking!r}: must be 'raise' or 'allow'")
    return blocking == "allow"
