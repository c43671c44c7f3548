"""`ClusterCache`: a cluster map that starts a private node in this process, on first use.

While the cache is open, the map's bound methods replace its own, so forwarding costs nothing. They are
removed when the node stops, and the next call opens the cache again. That happens in a forked child, and when
`asyncio.run` ends without `close`.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from functools import wraps
from typing import Any, ClassVar, Final, Self, TypeVar, cast
from weakref import WeakSet

from cache.api import Cache, CacheStats, ConnectedCache
from cache.backends.host import HostCache
from cache.cluster.config import ClusterConfig
from cache.cluster.deferred import DeferredLock, DeferredStream, DeferredTopic
from cache.cluster.environment import Environment
from cache.cluster.hosting.settings import runs_apart
from cache.cluster.hosting.worker import WorkerCache
from cache.cluster.ids import PROCESS_TAG
from cache.cluster.loop_guard import LoopGuard
from cache.cluster.maps import DistributedMap
from cache.cluster.near.settings import NearCache
from cache.cluster.node import Node
from cache.errors import CacheError, ClosedError, NoQuorumError
from cache.features.processors import Processors
from cache.features.topics.plain import TopicCounts, check_topic
from cache.runtime.asyncio_cleanup import FutureWaiters, anyio_shield, mark_retrieved
from cache.runtime.forks import watch
from cache.runtime.logs import GuardedLogger
from cache.runtime.scope import Scope
from cache.values.durations import DEFAULT
from cache.values.encoder import ValueCodec
from cache.values.entries import Processor
from cache.values.keys import Key, Ttl
from cache.values.serializers import Serializer

logger = GuardedLogger(__name__)

V = TypeVar("V")
F = TypeVar("F", bound=Callable[..., object])

BOUND: Final = (
    *sorted(Cache.__abstractmethods__ - {"close", "stats"}),
    "add_index",
    "compare_and_set",
    "decr",
    "execute",
    "find",
    "get_and_set",
    "indexes",
    "items",
    "pipeline",
    "remove_index",
    "_drop_cached",
    "_invalidate_cached",
    "_peek",
    "_peek_again",
    "_peek_entry",
    "_reserve",
    "_store_reserved",
)
"""Methods that the map's bound methods replace while the cache is open."""

NOTHING: Final = CacheStats(
    hits=0, misses=0, sets=0, deletes=0, evictions=0, expired=0, entries=0, bytes=0
)


class _Instance:
    """One node of a cache, from its start until it stops or its event loop ends."""

    def __init__(self, name: str) -> None:
        self.loop = asyncio.get_running_loop()
        self.started_at = self.loop.time()
        self.guard = LoopGuard(name)
        self.scope = Scope(f"cache.{name}")
        self.node: Node | None = None
        self.ready: asyncio.Future[DistributedMap[Any]] = self.loop.create_future()  # Any: of V
        self.ready.add_done_callback(mark_retrieved)  # Every caller may have been cancelled.
        self.waiters = FutureWaiters(self.ready)


def _after_opening(method: F) -> F:
    """Return a method that opens the cache, and passes all arguments to the map's method of that name."""

    @wraps(method, updated=())  # The result must not be marked as abstract.
    async def call(self: ClusterCache[Any], /, *args: object, **kwargs: object) -> object:
        return await getattr(await self._open_for_call(), method.__name__)(*args, **kwargs)

    return cast(F, call)  # The map is a `Cache`, so its method has this signature.


def _iterating(method: F) -> F:
    """Like `_after_opening`, for a method that returns an async iterator."""

    @wraps(method, updated=())
    async def call(
        self: ClusterCache[Any], /, *args: object, **kwargs: object
    ) -> AsyncIterator[object]:
        async for item in getattr(await self._open_for_call(), method.__name__)(*args, **kwargs):
            yield item

    return cast(F, call)


class ClusterCache(ConnectedCache[V]):
    """A map of a cluster. `cache.open` returns it for a `cluster://` URL.

    Siblings, and processes with a fixed port, share the member of their host. They get a subclass that works
    from any thread, event loop or forked child.

    With port 0, the cache starts a private node at the first awaited call, and is bound to that event loop.
    Calls from another thread's loop raise `WrongLoopError`; see `cache.SyncCache`. The node closes when
    `asyncio.run` ends. The next loop starts a new one, and so does a forked child, which joins its parent.

    Args:
        config: the node's settings.
        name: the map's name, the same in all processes.
        ttl: default time to live.
        serializer: converts values to bytes, see `Node.map`.
        near_cache: settings for caching entries that other members own, see `NearCache`.
        environment: provides the clock, randomness and network of a private node; the real ones by default.
    """

    is_member = True

    copies_values = True
    """Whether each read returns a new object."""

    # The process has one registry, because backends open their caches from a URL alone.
    _members: ClassVar[WeakSet[ClusterCache[Any]]] = WeakSet()

    def __new__(cls, config: ClusterConfig, *args: Any, **options: Any) -> Self:
        """Return a `HostCache` or a `WorkerCache` instead if the processes of this host share a store."""
        # Any: as `__init__`.
        if options.pop("environment", None) is None:
            if config.is_one_host:
                return cast("Self", HostCache(config, *args, **options))
            if runs_apart(config):
                return cast("Self", WorkerCache(config, *args, **options))
        return super().__new__(cls)

    def __init__(
        self,
        config: ClusterConfig,
        name: str,
        *,
        ttl: Ttl = DEFAULT,
        serializer: Serializer | None = None,
        near_cache: NearCache | None = None,
        environment: Environment | None = None,
    ) -> None:
        self.config = config
        self._environment = environment
        self.name = name
        self._default_ttl = ttl
        self._serializer = serializer
        self._near_cache = near_cache
        self._processors = Processors()
        self._instance: _Instance | None = None
        self._open_map: DistributedMap[V] | None = None
        self._closed = False
        # A forked child keeps the inherited state, because asyncio would report its destroyed tasks.
        self._parents: list[_Instance] = []
        self._ended_loop_count = 0
        self._ended_loop: asyncio.AbstractEventLoop | None = None
        """The last loop that has closed its asynchronous generators. No instance may start on it."""
        self._watchers: dict[asyncio.AbstractEventLoop, AsyncGenerator[None]] = {}
        """The generators of `_end_with`. A loop refers to them only weakly."""
        watch(self, ClusterCache._in_child)

    def __repr__(self) -> str:
        state = "closed" if self._closed else "not open" if self._open_map is None else "open"
        return f"<ClusterCache {self.name!r} at {self._where()} {state}>"

    def _needs_types(self) -> bool:
        return self._serializer is None

    def _where(self) -> str:
        node = None if self._instance is None else self._instance.node
        return self.config.bind if node is None else node.address

    def _as_read(self, value: object) -> object:
        codec = ValueCodec(self._serializer, self.name)
        return codec.decode(codec.encode(value))

    # -- opening and closing ---------------------------------------------------------------------

    @property
    def node(self) -> Node:
        """The running node.

        Raises:
            ClosedError: the cache is not open.
        """
        if self._open_map is None or self._instance is None or self._instance.node is None:
            raise ClosedError(f"{self!r} is not open; open it, with `async with` or any call")
        return self._instance.node

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The cache's event loop, or None while the cache is not open."""
        return (
            None
            if self._instance is None or self._instance.loop.is_closed()
            else self._instance.loop
        )

    def _has_member_on(self, loop: asyncio.AbstractEventLoop) -> bool:
        return any(
            member.loop is loop
            and any(contact in member._contacts() for contact in self._contacts())
            for member in self._members
        )

    def _contacts(self) -> list[object]:
        """Return the discovery and the addresses by which this cache finds its cluster, or is found."""
        discovery = self.config.discovery
        own = [] if self._where().endswith(":0") else [self._where()]
        return [*self.config.peers, *own, *([] if discovery is None else [discovery])]

    async def open(self) -> DistributedMap[V]:
        """Start the node if necessary, and return the map. Concurrent callers share one start.

        Raises:
            ClosedError: the cache was closed, or an operator drained its node.
            WrongLoopError: the cache runs on another thread's loop.
            JoinRefusedError, OSError: see `Node.start`. The next call tries again.
            ConfigError: see `Node.map`.
        """
        return await self._begin().waiters.result()

    async def _open_for_call(self) -> DistributedMap[V]:
        """Open the cache. Unlike `open`, calls do not wait with a start that takes long."""
        instance, timeout = self._begin(), self.config.operation_timeout
        ends_at = instance.started_at + timeout + self.config.join_timeout
        if not instance.ready.done() and (left := ends_at - instance.loop.time()) > 0:
            await instance.waiters.wait(left)
        if not instance.ready.done():
            raise NoQuorumError(f"{self!r} is starting, and waits for other members; see its log")
        return instance.ready.result()

    def _begin(self) -> _Instance:
        """Return the current instance; start one if there is none."""
        if self._closed:
            raise ClosedError(f"{self!r}: enter it again with `async with`, or open a new cache")
        instance = self._instance
        if instance is not None and instance.loop.is_closed():
            self._end(instance)
            instance = None
        if instance is None:
            if self._ended_loop is asyncio.get_running_loop():
                raise ClosedError(f"{self!r}: its event loop is ending")
            instance = self._instance = _Instance(self.name)
            task = instance.scope.spawn(self._run_instance(instance), name="instance")
            # A task that is cancelled before its first step runs no `except` clause.
            task.add_done_callback(lambda _: self._give_up(instance) if task.cancelled() else None)
        else:
            instance.guard.check()
        return instance

    async def __aenter__(self) -> Self:
        try:
            return await super().__aenter__()
        except asyncio.CancelledError:
            await self.close()  # The start outlives its callers, and `__aexit__` will not run.
            raise

    def _reopen(self) -> None:
        if self.loop is None:
            self._closed, self._ended_loop = False, None

    async def _watch_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        """Arrange that no node outlives `loop`, which may be ending."""
        if loop not in self._watchers:
            self._watchers = {one: it for one, it in self._watchers.items() if not one.is_closed()}
            self._watchers[loop] = self._end_with(loop)
            await anext(self._watchers[loop])

    async def _end_with(self, loop: asyncio.AbstractEventLoop) -> AsyncGenerator[None]:
        """Stop the instance, and start no other, when `loop` closes its asynchronous generators.

        `asyncio.run` cancels all tasks only once, before that. It misses those that are started later, by the
        clean-up of a task or generator, or by a thread.
        """
        try:
            yield
        finally:
            self._ended_loop = loop
            if (instance := self._instance) is not None and instance.loop is loop:
                await instance.scope.close()
                self._give_up(instance)

    async def _run_instance(self, instance: _Instance) -> None:
        # `asyncio.run` may have cancelled all tasks already, and would then never cancel this one.
        if any(task.cancelling() for task in asyncio.all_tasks()):
            await self._watch_loop(instance.loop)
        try:
            node = instance.node = self._new_node()
            await node.start()
            opened = node.map(
                self.name,
                ttl=self._default_ttl,
                serializer=self._serializer,
                near_cache=self._near_cache,
            )
        except Exception as error:  # noqa: BLE001  # The callers of `open` get it.
            self._end(instance)
            instance.ready.set_exception(error)
            if instance.node is not None:
                await instance.node.close()
            return
        self._open_map = opened
        for name in BOUND:
            setattr(self, name, getattr(opened, name))
        instance.ready.set_result(opened)
        try:
            await node.wait_closed()
        except asyncio.CancelledError:  # `finally` would also run if a child discards the task.
            self._count_ended_loop()
            try:
                if not self._closed:
                    await self._watch_loop(instance.loop)
                # The loop is ending, so the application's `close` may come too late.
                await node.close()
            finally:
                self._end(instance)
            raise
        self._closed = True  # A node that an operator drained must not restart either.
        self._end(instance)

    def _new_node(self) -> Node:
        config = self.config
        if met := [one.node.address for one in self._parents if one.node is not None]:
            name = config.name and f"{config.name}-{os.getpid()}"  # The parent has the name itself.
            config = config.with_changes(peers=(*config.peers, *met), name=name)
        config = config.with_changes(tags={**config.tags, PROCESS_TAG: "application"})
        node = Node(config, environment=self._environment)
        for name, function in self._processors.functions.copy().items():
            node.register_processor(name, function)
        self._members.add(self)
        return node

    def _count_ended_loop(self) -> None:
        """Warn when a second loop ends without `close`. One such loop is usual in a script."""
        if self._closed:
            return
        self._ended_loop_count += 1
        if self._ended_loop_count == 2:
            logger.warning(
                "cache.loop_ended cache=%s: each event loop starts this cache again and stops it; "
                "use SyncCache in the async views of Flask, and of Django under WSGI",
                self.name,
            )

    def _end(self, instance: _Instance) -> None:
        """Detach a node that is stopping. The next call starts a new one."""
        if self._instance is not instance:
            return
        self._instance = self._open_map = None
        for name in BOUND:
            self.__dict__.pop(name, None)

    def _in_child(self) -> None:
        if self._instance is not None:
            self._parents.append(self._instance)
            self._end(self._instance)

    async def close(self) -> None:
        """Close the cache. A node drains first, within `config.leave_timeout`. Idempotent.

        Raises:
            WrongLoopError: the cache runs on another thread's loop.
        """
        instance = self._instance
        if instance is not None and not instance.loop.is_closed():
            instance.guard.check()
        self._closed = True
        if instance is None:
            return
        if not instance.loop.is_closed():
            with anyio_shield():
                if instance.node is not None:
                    await instance.node.close()
                await instance.scope.close()
        self._give_up(instance)

    def _give_up(self, instance: _Instance) -> None:
        """Detach a node that may not have started, and fail the callers that wait for it."""
        self._end(instance)
        if not instance.ready.done() and not instance.loop.is_closed():
            instance.ready.set_exception(ClosedError(f"{self!r}: closed while it started"))

    # -- operations before the map is open -----------------------------------------------------------

    _count_hit = _after_opening(Cache._count_hit)
    _drop_cached = _after_opening(Cache._drop_cached)
    _invalidate_cached = _after_opening(Cache._invalidate_cached)
    _peek = _after_opening(Cache._peek)
    _peek_again = _after_opening(Cache._peek_again)
    _peek_entry = _after_opening(Cache._peek_entry)
    _reserve = _after_opening(Cache._reserve)
    _store_reserved = _after_opening(Cache._store_reserved)
    _site = _after_opening(Cache._site)
    add = _after_opening(Cache.add)
    add_index = _after_opening(Cache.add_index)
    clear = _after_opening(Cache.clear)
    compare_and_set = _after_opening(Cache.compare_and_set)
    decr = _after_opening(Cache.decr)
    delete = _after_opening(Cache.delete)
    delete_many = _after_opening(Cache.delete_many)
    execute = _after_opening(Cache.execute)
    exists = _after_opening(Cache.exists)
    get = _after_opening(Cache.get)
    get_and_set = _after_opening(Cache.get_and_set)
    get_entry = _after_opening(Cache.get_entry)
    get_many = _after_opening(Cache.get_many)
    get_or_set = _after_opening(Cache.get_or_set)
    incr = _after_opening(Cache.incr)
    indexes = _after_opening(Cache.indexes)
    invalidate_tags = _after_opening(Cache.invalidate_tags)
    persist = _after_opening(Cache.persist)
    pop = _after_opening(Cache.pop)
    remove_index = _after_opening(Cache.remove_index)
    replace = _after_opening(Cache.replace)
    set = _after_opening(Cache.set)
    set_many = _after_opening(Cache.set_many)
    size = _after_opening(Cache.size)
    touch = _after_opening(Cache.touch)
    ttl = _after_opening(Cache.ttl)
    find = _iterating(Cache.find)
    items = _iterating(Cache.items)
    scan = _iterating(Cache.scan)

    # Any: below, the arguments and the handles that `Cache` describes.

    def lock(self, key: Key, **options: Any) -> Any:
        """Return the lock of `key`. Its first use opens the cache, and checks the options."""
        return DeferredLock(self._open_for_call, lambda opened: opened.lock(key, **options))

    def events(self, **options: Any) -> Any:
        """Return a stream of changes to entries. Entering it opens the cache, and checks the options."""

        async def make() -> object:
            return (await self._open_for_call()).events(**options)

        return DeferredStream(make)

    def register_processor(self, name: str, function: Processor) -> None:
        """Let `execute` run `function`."""
        self._processors.register(name, function)
        if self._instance is not None and self._instance.node is not None:
            self._instance.node.register_processor(name, function)

    async def _clear_prefix(self, prefix: str) -> int:
        return await (await self._open_for_call())._clear_prefix(prefix)

    async def _run_together(self, calls: Any) -> None:
        try:
            opened = await self._open_for_call()
        except CacheError:  # Each call of the pipeline gets its own error.
            for call in calls:
                await call
        else:
            await opened._run_together(calls)

    def stats(self) -> CacheStats:
        """Return this member's operation counts since the cache opened, and the size of its share."""
        if self._open_map is None:
            return NOTHING
        return self._open_map.stats()

    def topic(self, name: str, **options: Any) -> Any:  # Any: see `Cache.topic`
        """Return a topic of the cluster. Its first use opens the cache."""
        return self._deferred(check_topic(name), lambda node: node.topic(name, **options))

    def topics(self, pattern: str = "*") -> Any:  # Any: see `Cache.topics`
        """Return the cluster's topics that match a pattern. A subscription opens the cache."""
        return self._deferred(check_topic(pattern, "pattern"), lambda node: node.topics(pattern))

    def _deferred(self, name: str, take: Callable[[Node], object]) -> DeferredTopic:
        async def make() -> object:
            await self._open_for_call()
            return take(self.node)

        return DeferredTopic(name, make)

    def topic_counts(self) -> TopicCounts:
        """Return the numbers of subscribers that this member knows of; none before the cache is open."""
        return TopicCounts({}, {}) if self._open_map is None else self.node.topic_counts()


ClusterCache.register(HostCache)
ClusterCache.register(WorkerCache)
