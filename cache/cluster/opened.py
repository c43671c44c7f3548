"""`ClusterCache` and its base class: a cluster map that starts its own node on first use.

While the cache is open, the map's bound methods replace its own, so forwarding costs nothing. They are
removed when the node stops, and the next call opens the cache again. That happens in a forked child, and when
`asyncio.run` ends without `close`.
"""

from __future__ import annotations

import asyncio
import errno
import math
import os
from abc import abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import suppress
from functools import wraps
from typing import Any, ClassVar, Final, Generic, Protocol, Self, TypeVar, cast
from weakref import WeakKeyDictionary, WeakSet

import msgpack

from cache.asyncio_cleanup import FutureWaiters, anyio_shield, mark_retrieved, time_limit
from cache.backends.host import HostCache
from cache.background import loop_thread, register_async_member
from cache.cluster.client.messages import Inspect, Inspected
from cache.cluster.config import ClusterConfig
from cache.cluster.deferred import DeferredLock, DeferredStream, DeferredTopic
from cache.cluster.discovery.hosts import settings_of_entry_point, with_process_tag
from cache.cluster.discovery.siblings import Siblings
from cache.cluster.environment import Environment
from cache.cluster.ids import format_address, parse_address
from cache.cluster.loop_guard import LoopGuard
from cache.cluster.maps import DistributedMap
from cache.cluster.near.settings import NearCache
from cache.cluster.node import Node
from cache.cluster.scope import Scope
from cache.durations import DEFAULT
from cache.entries import Processor
from cache.errors import CacheError, ClosedError, NoQuorumError, UnavailableError
from cache.exits.async_members import async_members
from cache.exits.children import is_pool_child
from cache.exits.gunicorn import repeat_missed_sigterm
from cache.features.processors import Processors
from cache.features.topics.plain import TopicCounts, check_topic
from cache.forks import watch
from cache.interface import Cache, CacheStats, ConnectedCache
from cache.keys import Key, Ttl
from cache.logs import GuardedLogger
from cache.serializers import Serializer
from cache.values import ValueCodec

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
)
"""Methods that the map's bound methods replace while the cache is open."""

MEET_INTERVAL: Final = 0.05
"""Seconds between two checks for the member that has the configured port."""

FREE_PORT_INTERVAL: Final = 0.5
"""Seconds between two starts while `port_range` is full. In a reload, old workers soon free ports."""

NOTHING: Final = CacheStats(
    hits=0, misses=0, sets=0, deletes=0, evictions=0, expired=0, entries=0, bytes=0
)


class ClusterHandle(Protocol):
    """Access to a cluster: a node or a client."""

    def map(
        self,
        name: str,
        *,
        ttl: Ttl,
        serializer: Serializer | None,
        near_cache: NearCache | None,
    ) -> DistributedMap[Any]:  # Any: values of the map
        """Return a handle of a map."""
        ...

    async def close(self) -> None:
        """Shut down gracefully."""
        ...

    async def abort(self) -> None:
        """Stop at once."""
        ...

    async def wait_closed(self) -> None:
        """Wait until the node or client has closed."""
        ...


L = TypeVar("L", bound=ClusterHandle)


class _Instance(Generic[L]):
    """One node or client of a cache, from its start until it stops or its event loop ends."""

    def __init__(self, name: str) -> None:
        self.loop = asyncio.get_running_loop()
        self.started_at = self.loop.time()
        self.guard = LoopGuard(name)
        self.scope = Scope(f"cache.{name}")
        self.starting: L | None = None
        """The node that was started last. It may hold entries before it becomes `link`."""
        self.link: L | None = None
        self.ready: asyncio.Future[DistributedMap[Any]] = self.loop.create_future()  # Any: of V
        self.ready.add_done_callback(mark_retrieved)  # Every caller may have been cancelled.
        self.waiters = FutureWaiters(self.ready)


def _after_opening(method: F) -> F:
    """Return a method that opens the cache, and passes all arguments to the map's method of that name."""

    @wraps(method, updated=())  # The result must not be marked as abstract.
    async def call(self: OpenedCache[Any, Any], /, *args: object, **kwargs: object) -> object:
        return await getattr(await self._open_for_call(), method.__name__)(*args, **kwargs)

    return cast(F, call)  # The map is a `Cache`, so its method has this signature.


def _iterating(method: F) -> F:
    """Like `_after_opening`, for a method that returns an async iterator."""

    @wraps(method, updated=())
    async def call(
        self: OpenedCache[Any, Any], /, *args: object, **kwargs: object
    ) -> AsyncIterator[object]:
        async for item in getattr(await self._open_for_call(), method.__name__)(*args, **kwargs):
            yield item

    return cast(F, call)


class OpenedCache(ConnectedCache[V], Generic[V, L]):
    """A cluster map with its own node or client, opened by the first awaited call or by `async with`.

    The cache is bound to the event loop of that call. Calls from another thread's loop raise
    `WrongLoopError`; see `cache.SyncCache`. If `asyncio.run` ends without `close`, the node dumps its entries
    instead of migrating them. The next loop starts a new node, and so does a forked child. If you run a loop
    with `run_until_complete`, close the cache on that loop, or calls from the next one raise that error, too.

    Args:
        name: the map's name, the same in all processes.
        ttl: default time to live.
        serializer: converts values to bytes, see `Node.map`.
        near_cache: settings for caching entries that other members own, see `NearCache`.
    """

    config: ClusterConfig

    copies_values = True
    """Whether each read returns a new object."""

    # The process has one registry, because backends open their caches from a URL alone.
    _members: ClassVar[WeakKeyDictionary[asyncio.AbstractEventLoop, WeakSet[ClusterCache[Any]]]] = (
        WeakKeyDictionary()
    )

    def __init__(
        self,
        name: str,
        *,
        ttl: Ttl = DEFAULT,
        serializer: Serializer | None = None,
        near_cache: NearCache | None = None,
    ) -> None:
        self.name = name
        self._default_ttl = ttl
        self._serializer = serializer
        self._near_cache = near_cache
        self._processors = Processors()
        self._instance: _Instance[L] | None = None
        self._open_map: DistributedMap[V] | None = None
        self._closed = False
        # A forked child keeps the inherited state, because asyncio would report its destroyed tasks.
        self._parents: list[_Instance[L]] = []
        self._is_child = False
        self._ended_loop_count = 0
        self._ended_loop: asyncio.AbstractEventLoop | None = None
        """The last loop that has closed its asynchronous generators. No instance may start on it."""
        self._watchers: dict[asyncio.AbstractEventLoop, AsyncGenerator[None]] = {}
        """The generators of `_end_with`. A loop refers to them only weakly."""
        watch(self, OpenedCache._in_child)

    def __repr__(self) -> str:
        state = "closed" if self._closed else "not open" if self._open_map is None else "open"
        return f"<{type(self).__name__} {self.name!r} at {self._where()} {state}>"

    def _needs_types(self) -> bool:
        return self._serializer is None

    @abstractmethod
    def _where(self) -> str:
        """Return the address to show in `repr`."""

    @abstractmethod
    async def _start(self) -> L:
        """Start a node or client and return it."""

    def _as_read(self, value: object) -> object:
        codec = ValueCodec(self._serializer, self.name)
        return codec.decode(codec.encode(value))

    # -- opening and closing ---------------------------------------------------------------------

    def _link(self) -> L:
        """Return the running node or client.

        Raises:
            ClosedError: the cache is not open.
        """
        if self._open_map is None or self._instance is None or self._instance.link is None:
            raise ClosedError(f"{self!r} is not open; open it, with `async with` or any call")
        return self._instance.link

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
            for member in self._members.get(loop, ())
        )

    def _contacts(self) -> list[object]:
        """Return the discovery and the addresses by which this cache finds its cluster, or is found."""
        discovery = self.config.discovery
        return [*self.config.peers, *([] if discovery is None else [discovery])]

    async def open(self) -> DistributedMap[V]:
        """Start the node or client if necessary, and return the map. Concurrent callers share one start.

        Raises:
            ClosedError: the cache was closed, or an operator drained its node.
            WrongLoopError: the cache runs on another thread's loop.
            JoinRefusedError, OSError: see `Node.start`. The next call tries again.
            UnavailableError: see `ClusterClient.start`.
            ConfigError: see `Node.map`.
        """
        return await self._begin().waiters.result()

    async def _open_for_call(self) -> DistributedMap[V]:
        """Open the cache. Calls wait for the quorum only in the first `operation_timeout` of a start."""
        instance, timeout = self._begin(), self.config.operation_timeout
        if (left := instance.started_at + timeout - instance.loop.time()) > 0:
            await instance.waiters.wait(left)
        while not instance.ready.done():
            self._check_start(instance.starting)
            await instance.waiters.wait(timeout)
        return instance.ready.result()

    def _check_start(self, starting: L | None) -> None:
        """Raise a `RejectedError` if the start may wait without a timeout."""

    def _begin(self) -> _Instance[L]:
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
        """Arrange that no node or client outlives `loop`, which may be ending."""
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

    async def _run_instance(self, instance: _Instance[L]) -> None:
        # `asyncio.run` may have cancelled all tasks already, and would then never cancel this one.
        if any(task.cancelling() for task in asyncio.all_tasks()):
            await self._watch_loop(instance.loop)
        try:
            link = instance.link = await self._start()
            opened = link.map(
                self.name,
                ttl=self._default_ttl,
                serializer=self._serializer,
                near_cache=self._near_cache,
            )
        except Exception as error:  # noqa: BLE001  # The callers of `open` get it.
            self._end(instance)
            instance.ready.set_exception(error)
            if instance.link is not None:
                await instance.link.close()
            return
        self._open_map = opened
        for name in BOUND:
            setattr(self, name, getattr(opened, name))
        instance.ready.set_result(opened)
        try:
            await link.wait_closed()
        except asyncio.CancelledError:  # `finally` would also run if a child discards the task.
            self._count_ended_loop()
            try:
                if not self._closed:
                    await self._watch_loop(instance.loop)
                # The loop is ending, so the application's `close` may come too late.
                await link.close()
            finally:
                self._end(instance)
            raise
        self._closed = True  # A node that an operator drained must not restart either.
        self._end(instance)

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

    def _end(self, instance: _Instance[L]) -> None:
        """Detach a node or client that is stopping. The next call starts a new one."""
        if self._instance is not instance:
            return
        self._instance = self._open_map = None
        for name in BOUND:
            self.__dict__.pop(name, None)

    def _in_child(self) -> None:
        self._is_child = True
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
                if (link := instance.link or instance.starting) is not None:
                    await link.close()
                await instance.scope.close()
        self._give_up(instance)

    def _give_up(self, instance: _Instance[L]) -> None:
        """Detach a node or client that may not have started, and fail the callers that wait for it."""
        self._end(instance)
        if not instance.ready.done() and not instance.loop.is_closed():
            instance.ready.set_exception(ClosedError(f"{self!r}: closed while it started"))

    # -- from other threads ----------------------------------------------------------------------

    def read_here(self, key: Key, missing: object) -> object:
        """Return the value of an owned key or a near cache entry, or else `missing`.

        Any thread may call this. `MapAccess.read_here` explains why that is safe.
        """
        opened = self._open_map
        return missing if opened is None else opened.read_here(key, missing)

    # -- operations before the map is open -----------------------------------------------------------

    _drop_cached = _after_opening(Cache._drop_cached)
    _invalidate_cached = _after_opening(Cache._invalidate_cached)
    _peek = _after_opening(Cache._peek)
    _peek_again = _after_opening(Cache._peek_again)
    _peek_entry = _after_opening(Cache._peek_entry)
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
        """Let `execute` run `function`. It runs on the key's owner, so every member must register it."""
        self._processors.register(name, function)

    async def _clear_prefix(self, prefix: str) -> int:
        return await (await self._open_for_call())._clear_prefix(prefix)

    def stats(self) -> CacheStats:
        """Return this member's operation counts since the cache opened, and the size of its share."""
        if self._open_map is None:
            return NOTHING
        return self._open_map.stats()


class ClusterCache(OpenedCache[V, Node]):
    """A cluster map that starts and owns its node.

    See `OpenedCache` for when the node starts and stops. A forked child starts its own node, which joins the
    parent's.

    Several processes may have the same configured port, like the workers of a server. The first one listens
    there. The others listen on free ports and join through it, and one of them takes the port over when the
    first exits. They append their process id to the configured name, if there is one.

    Args:
        config: the node's settings.
        name, ttl, serializer, near_cache: see `OpenedCache`.
        environment: provides the clock, randomness and network; the real ones by default.
    """

    is_member = True

    def __new__(
        cls, config: ClusterConfig, *args: Any, **options: Any
    ) -> Self:  # Any: as `__init__`
        """Return a `HostCache` instead for siblings without `peers`."""
        if config.is_one_host and options.get("environment") is None:
            options.pop("environment", None)
            return cast("Self", HostCache(config, *args, **options))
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
        super().__init__(name, ttl=ttl, serializer=serializer, near_cache=near_cache)
        self.config = config
        self._environment = environment
        self._has_stores = bool(config.stores)
        async_members()  # Register the exit handler now, so that it runs after the application's later ones.

    def _where(self) -> str:
        link = None if self._instance is None else self._instance.link
        return self.config.bind if link is None else link.address

    def _contacts(self) -> list[object]:
        own = (self.config.bind, self._where())
        return [*super()._contacts(), *(address for address in own if not address.endswith(":0"))]

    @property
    def node(self) -> Node:
        """The running node.

        Raises:
            ClosedError: the cache is not open.
        """
        return self._link()

    def register_processor(self, name: str, function: Processor) -> None:
        """Let `execute` run `function`. It runs on the key's owner, so every member must register it."""
        super().register_processor(name, function)
        if self._instance is not None and self._instance.starting is not None:
            self._instance.starting.register_processor(name, function)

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

    async def _start(self) -> Node:
        if self._environment is None and is_pool_child():
            loop_thread().follow_parent()
        config = self._config_here()
        loop = asyncio.get_running_loop()
        self._members.setdefault(loop, WeakSet()).add(self)
        deadline = math.inf
        while True:
            try:
                return await self._start_in_range(config)
            except OSError as error:
                if (
                    error.errno != errno.EADDRINUSE
                    or error.filename != config.bind
                    or config.bind.endswith(":0")  # All of `port_range` is in use.
                    or loop.time() >= deadline
                ):
                    raise
                with suppress(UnavailableError):  # The process that has the port may be leaving.
                    return await self._start_beside(config, error)
            deadline = min(deadline, loop.time() + config.join_timeout)
            await asyncio.sleep(MEET_INTERVAL)

    async def _start_in_range(
        self, config: ClusterConfig, host_member: ClusterConfig | None = None
    ) -> Node:
        """Start a node. If `port_range` is full, wait up to `leave_timeout` for one of its ports."""
        loop, timeout, deadline = asyncio.get_running_loop(), config.leave_timeout, math.inf
        while True:
            node = Node(config, environment=self._environment, host_member=host_member)
            try:
                await self._start_node(node)
                return node
            except OSError as error:
                is_full = error.errno == errno.EADDRINUSE and str(error.filename).endswith(":0")
                if config.port_range is None or not is_full or loop.time() >= deadline:
                    raise
                if deadline == math.inf:
                    deadline = loop.time() + timeout
                    logger.warning("cache.awaits_port timeout=%g: %s", timeout, error.strerror)
            await asyncio.sleep(FREE_PORT_INTERVAL)

    def _check_start(self, starting: Node | None) -> None:
        if starting is not None and starting._built is not None:
            standing = starting._built.membership.standing()
            if not (standing.has_quorum or standing.awaits_approval):
                raise NoQuorumError(f"{self!r} is starting, and {standing.refusal}")

    async def _start_node(self, node: Node) -> None:
        if self._instance is not None:
            self._instance.starting = node
        for name, function in self._processors.functions.copy().items():
            node.register_processor(name, function)
        # This precedes the start, because others may migrate entries to the node during it.
        if self._environment is None and node.config.data and not loop_thread().is_current:
            node._on_release = register_async_member(self.close, node._dump_at_exit)
        await node.start()
        repeat_missed_sigterm()
        node._scope.spawn_if_open(_compare_settings(node), name="compare_settings")

    async def _start_beside(self, config: ClusterConfig, error: OSError) -> Node:
        """Start a node beside the process that has the configured port, and wait to take the port over.

        Raises:
            OSError: that process is not a member of this cluster.
        """
        node = await self._start_in_range(settings_beside(config), settings_of_entry_point(config))
        taken = node._address_of_port(config)
        try:
            async with time_limit(config.join_timeout):
                while all(member.address != taken for member in node.members()):  # noqa: ASYNC110
                    await asyncio.sleep(MEET_INTERVAL)
        except BaseException as reason:
            await node.close()  # Other members may have migrated entries to it.
            if isinstance(reason, TimeoutError):
                raise error from None
            raise
        _warn_without_dumps(config)
        return node

    def _config_here(self) -> ClusterConfig:
        """Return the settings for this process."""
        config = with_process_tag(self.config)
        if not self._is_child:
            return config
        met = [instance.link.address for instance in self._parents if instance.link is not None]
        if isinstance(config.discovery, Siblings):  # With siblings, `peers` lists hosts.
            met = []
        peers = tuple(dict.fromkeys((*config.peers, *met)))
        return config.with_changes(peers=peers, name=_own_name(config))


ClusterCache.register(HostCache)


def _warn_without_dumps(config: ClusterConfig) -> None:
    """Warn if data members that share a port have no folder for dumps, unless dumps are turned off."""
    has_folder = config.dump_dir or config.data_dir or isinstance(config.discovery, Siblings)
    if config.data and config.dump_lifetime is not None and not has_folder:
        logger.warning(
            "cache.no_dump_dir bind=%s: several workers share this address, and their entries are lost"
            " if all members stop at once, as in a reload; write cluster://siblings/NAME, with peers="
            " on several hosts, or set dump_dir, or dump_lifetime=none to accept the loss",
            config.bind,
        )


async def _compare_settings(node: Node) -> None:
    """Warn if the oldest other member has another memory limit or stores for other maps.

    Only a key's owner evicts it and calls its store, so both settings hold only if all members have them.
    """
    own, timeout = node.config.limits.memory_bytes_max, node.config.operation_timeout
    with suppress(CacheError):
        other = next((m for m in node.members() if m.holds_data and m.id != node.id), None)
        if other is None or not node.config.data:
            return
        reply = await node._rpc.call(other.address, Inspect("status"), timeout=timeout)
        assert isinstance(reply, Inspected)
        status = msgpack.unpackb(reply.result)
        if own != (theirs := status.get("memory_bytes_max", own)):
            logger.warning(
                "cache.memory_limit_differs member=%s limit=%s other=%s other_limit=%s: the lower limit does"
                " not hold; put the same limits.memory_bytes_max into every URL of this cluster",
                node.id,
                own,
                other.id,
                theirs,
            )
        stores = sorted(node.config.stores)
        if stores != (other_stores := status.get("stores", stores)):
            logger.warning(
                "cache.stores_differ member=%s stores=%s other=%s other_stores=%s: a member without a map's"
                " store neither reads nor writes the database; give every member the same stores",
                node.id,
                stores,
                other.id,
                other_stores,
            )


def _own_name(config: ClusterConfig) -> str | None:
    """Return the configured name with the process id, because the first process has the name itself."""
    own = f"-{os.getpid()}"
    return None if config.name is None else f"{config.name.removesuffix(own)}{own}"


def settings_beside(config: ClusterConfig) -> ClusterConfig:
    """Return settings for a node on a free port that joins through the configured address."""
    host, _ = parse_address(config.bind)
    taken = config.advertise or config.bind
    peers = tuple(dict.fromkeys((*config.peers, taken)))
    advertise = config.advertise and format_address(parse_address(config.advertise)[0], 0)
    return config.with_changes(
        bind=format_address(host, 0), advertise=advertise, peers=peers, name=_own_name(config)
    )
