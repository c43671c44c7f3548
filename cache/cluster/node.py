"""`Node`: a member of a cluster. It opens the store and the port, and runs the services of `services.py`."""

from __future__ import annotations

import asyncio
from abc import ABC
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import asdict
from enum import StrEnum, auto
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, Self, cast, overload

from cache.backends.host import Host
from cache.backends.maps import run_setup, statement_of
from cache.cluster.admission.requests import JoinRequest
from cache.cluster.client.member import RemoteMember
from cache.cluster.cluster_events import ClusterEvents
from cache.cluster.config import ClusterConfig
from cache.cluster.config.checks import port_choices
from cache.cluster.consistent.consistent import Consistent
from cache.cluster.discovery.finder import Finder
from cache.cluster.discovery.siblings import Siblings
from cache.cluster.environment import Environment, member_name, store_of
from cache.cluster.feed import COUNT_MAX
from cache.cluster.host_node import HostNode
from cache.cluster.hosting.worker import Worker
from cache.cluster.ids import Address, MemberId, new_member_id, parse_address, reachable
from cache.cluster.inspection import NodeStats
from cache.cluster.leaving import DrainReceipt, leave
from cache.cluster.loop_guard import LoopGuard
from cache.cluster.maps import DistributedMap
from cache.cluster.membership.members import Member
from cache.cluster.near.settings import NearCache
from cache.cluster.placement.messages import Wish
from cache.cluster.placement.table import Table
from cache.cluster.replication.healing import MergeReport
from cache.cluster.replication.shelves import shelf_of
from cache.cluster.services import NodeContext, Services, build_endpoint
from cache.cluster.system import system_environment
from cache.cluster.work_link import WorkLink
from cache.errors import ClosedError, ConfigError
from cache.features.processors import Processors
from cache.features.topics.plain import Topic, TopicCounts, TopicPattern
from cache.features.topics.reliable import CAPACITY, CAPACITY_BYTES, ReliableTopic, topic_of
from cache.runtime.asyncio_cleanup import anyio_shield, cancel_and_wait
from cache.runtime.forks import watch
from cache.runtime.logs import GuardedLogger
from cache.runtime.metrics import Metrics
from cache.runtime.scope import Scope
from cache.store.folder import Place
from cache.upgrades.dumps import find_member_dumps
from cache.values.durations import DEFAULT
from cache.values.entries import Processor
from cache.values.keys import Ttl
from cache.values.serializers import Serializer

if TYPE_CHECKING:
    from cache.cluster.admission.approvals import Approvals
    from cache.cluster.monitoring.observer import Observer

logger = GuardedLogger(__name__)

DRAIN_REPLY_DELAY: Final = 0.25
"""Seconds for the result of a remote drain to reach its caller before the node closes."""


class _State(StrEnum):
    NEW = auto()
    STARTING = auto()
    SERVING = auto()
    CLOSED = auto()
    FORKED = auto()
    """This process is a child of the one that runs the node."""


class Node(ABC):  # noqa: B024  # `HostNode` is registered as a subclass.
    """An embedded cluster member. Use as `async with Node(config) as node:`.

    Entering waits until the node can serve; `start` lists its errors. Leaving calls `close`.

    Args:
        config: the node's settings; `ClusterConfig.local()` by default.
        environment: the source of time, randomness and network; the real ones by default.
        place: the store of a host, which its workers read, too. By default the node has its own.
        dumps: what that host's workers of release 0.1 have left. By default the node looks in its folder.

    Raises:
        StorageError: `config` has a `data_dir` and no `name`, and the name cannot be read from there.
    """

    def __new__(cls, config: ClusterConfig | None = None, **options: object) -> Self:
        """Return a `HostNode` or a `WorkerNode` instead for siblings, whose entries stay on their host."""
        if config and isinstance(config.discovery, Siblings) and not any(options.values()):
            return cast("Self", (Host if config.is_one_host else Worker)(config).node)
        return super().__new__(cls)

    def __init__(
        self,
        config: ClusterConfig | None = None,
        *,
        environment: Environment | None = None,
        place: Place | None = None,
        dumps: list[Path] | None = None,
    ) -> None:
        self.config = config if config is not None else ClusterConfig.local()
        self._place, self._dumps = place, dumps
        self._metrics = Metrics()
        self._finder = Finder(self.config, self._metrics)
        self._processors = Processors()
        self._environment = environment = environment or system_environment(
            tls=self.config.tls,
            metrics=self._metrics,
            resolver=self._finder.resolver,
            ports=port_choices(self.config.port_range),
        )
        self._finder.has_dns = environment.has_dns
        self._name = member_name(self.config, environment)
        self._id = new_member_id(self._name, environment.seed("generation"))
        self._address: Address = self.config.bind
        self._scope = Scope(self._name)
        self._metrics.gauge("node.tasks", lambda: self._scope.task_count)
        self._state = _State.NEW
        self._resources = AsyncExitStack()
        """Undoes the steps of the start, from the last to the first."""
        self._starting: dict[asyncio.Task[None], None] = {}
        self._built: Services | None = None
        self._on_built: list[Callable[[Services], None]] = []
        self._closed = asyncio.Event()
        self._leaving = asyncio.Lock()
        self._receipt: DrainReceipt | None = None
        self._closing: asyncio.Task[None] | None = None

    # -- identity ----------------------------------------------------------------------------

    @property
    def name(self) -> str:
        """Name of this member."""
        return self._name

    @property
    def id(self) -> MemberId:
        """Id of this instance of the member. It changes with every restart."""
        return self._id

    @property
    def address(self) -> Address:
        """The address at which other members reach this node; usable as a peer once started."""
        return self._address

    @property
    def resp_address(self) -> Address | None:
        """The address for Redis clients, or None if there is none."""
        return self._built.ports.resp_address if self._built else None

    @property
    def http_address(self) -> Address | None:
        """The address of the HTTP port, or None if there is none."""
        return self._built.ports.http_address if self._built else None

    def __repr__(self) -> str:
        return f"<Node {self._name} at {self._address} {self._state}>"

    # -- start and stop ----------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def start(self) -> None:
        """Bind the address, join the cluster and wait until the node can serve.

        After a full stop, it waits up to 30 s for the members that may have later writes. It waits without a
        timeout on a side of a split that may not serve, and with `admit="ask"` for its approval.

        Raises:
            JoinRefusedError: a peer rejected this node; both sides log the reason.
            UnavailableError: members are running, but none accepted this node within `join_timeout`.
                Or none could connect to it within `join_timeout` plus `leave_timeout`.
            OSError: the address cannot be bound.
            ConfigError: a file of `config.tls`, `config.discovery` or `config.setup` cannot be used, or
                `config.dump_dir` is not writable. The message names the field.
            StorageError: `config.data_dir` is another member's or a copy of it, in use, damaged, or
                cannot be written.
            ClosedError: the node was started before, or `close` or `abort` interrupted this call.
        """
        if self._state is not _State.NEW:
            raise ClosedError(f"node {self._name} was started before; create a new one")
        self._state = _State.STARTING
        self._guard = LoopGuard(self._name)
        watch(self, Node._forked)
        task = asyncio.create_task(self._start(), name=f"{self._name}.start")
        self._starting[task] = None
        task.add_done_callback(self._starting.pop)
        try:
            await asyncio.wait([task])
            if task.cancelled():
                raise ClosedError(f"node {self._name} was closed during its start")
            task.result()
        except BaseException:
            await self.close()
            raise
        logger.info("node.serving name=%s address=%s", self._name, self._address)

    async def _start(self) -> None:
        undo, environment = self._resources, self._environment
        if self.config.setup is not None:
            run_setup(self.config.setup, self)
        if (storage := store_of(self.config, environment, self._name)) is not None:
            undo.push_async_callback(storage.close)
            await storage.open()
        undo.push_async_callback(self._finder.withdraw)
        config = self.config = await self._finder.enter(self.config)
        shelf = undo.enter_context(shelf_of(config, environment, self._place))
        transport = environment.transport(config.bind)
        undo.push_async_callback(transport.close)
        rpc = build_endpoint(config, environment, transport, self._id, self._metrics, self._scope)
        undo.push_async_callback(rpc.close)
        undo.push_async_callback(self._scope.close)
        rpc.guard = self._guard
        rpc.set_starting(is_starting=True)
        bound = await transport.listen(self._on_packet, rpc.accept)
        rpc.address = self._address = reachable(bound, config.advertise)
        self._finder.resolver.prefers_ipv6 = ":" in parse_address(bound)[0]
        await shelf.open(statement_of(config, environment.clock.wall()))
        services = self._built = Services(
            NodeContext(
                config=config,
                environment=environment,
                metrics=self._metrics,
                scope=self._scope,
                guard=self._guard,
                finder=self._finder,
                shelf=shelf,
                dumps=self._find_dumps() if config.data and environment.has_folders else [],
                storage=storage,
                member=self._id,
                address=self._address,
                transport=transport,
                rpc=rpc,
                processors=self._processors,
                inspect=self.inspect,
                observer=self.observer,
                drain=self._drain_remotely,
            )
        )
        undo.push_async_callback(services.stop)
        rpc.set_starting(is_starting=False)
        for listener in self._on_built:
            listener(services)
        await self._finder.listening(self._address)
        await services.start()
        self._state = _State.SERVING

    def _find_dumps(self) -> list[Path]:
        if self._dumps is not None:
            return self._dumps
        kept = self.config.dump_dir or self.config.data_dir
        return find_member_dumps(kept, self.config.cluster_name) if kept else []

    def _on_packet(self, source: Address, payload: bytes) -> None:
        if self._built is not None:
            self._built.membership.receive_packet(source, payload)

    async def drain(self) -> DrainReceipt:
        """Move all replicas to other members, leave the cluster and close.

        It takes at most slightly longer than `config.leave_timeout`, and operations continue meanwhile.
        A second call returns the same result. Cancelling the call stops the node like `abort`.

        Raises:
            ClosedError: the node is not running.
        """
        return await self._leave_and_stop("drain")

    async def close(self) -> None:
        """Leave the cluster and stop; idempotent.

        A member whose store outlives it, as with `data_dir`, keeps its partitions for a return within 30 s.
        Any other drains.
        """
        with anyio_shield():
            is_seated = (
                self._built is not None and self._built.placement.standing.effective is not None
            )
            if self._state is _State.SERVING or (self._state is _State.STARTING and is_seated):
                is_returning = self._services.context.shelf.is_kept and (
                    self._place or self.config.data_dir
                )
                self._state = _State.SERVING
                with suppress(ClosedError):  # A concurrent call stopped the node.
                    await self._leave_and_stop("resign" if is_returning else "drain")
            else:
                await self.abort()
            if self._state is _State.CLOSED:  # Another task may still be stopping the node.
                await self._closed.wait()

    async def _leave_and_stop(self, wish: Wish) -> DrainReceipt:
        if self._receipt is None:
            self._require_serving()
            self._guard.check()
        try:
            return await self._leave(wish)
        finally:
            if not self._leaving.locked():  # Otherwise another call is still leaving.
                await self.abort()

    async def _leave(self, wish: Wish) -> DrainReceipt:
        async with self._leaving:
            if self._receipt is None:
                self._require_serving()
                self._receipt = await leave(self._services, wish)
                logger.info("node.left name=%s receipt=%s", self._name, self._receipt)
            return self._receipt

    async def _drain_remotely(self) -> dict[str, Any]:  # Any: MessagePack values
        async def close_soon() -> None:
            await asyncio.sleep(DRAIN_REPLY_DELAY)
            await self.abort()

        receipt = await self._leave("drain")
        self._closing = self._closing or asyncio.create_task(close_soon())
        return asdict(receipt)

    async def abort(self) -> None:
        """Stop immediately, without moving data or sending a leave message; idempotent."""
        if self._state in (_State.CLOSED, _State.FORKED):
            return
        if self._state is not _State.NEW:
            self._guard.check()
        self._state = _State.CLOSED
        # The steps run from the last to the first, each even if another fails or is cancelled.
        async with AsyncExitStack() as steps:
            steps.callback(logger.info, "node.closed name=%s", self._name)
            steps.callback(self._closed.set)
            steps.push_async_callback(self._resources.aclose)
            if self._closing is not None and self._closing is not asyncio.current_task():
                self._closing.cancel()
            await cancel_and_wait(self._starting)

    def _forked(self) -> None:
        """Reject all further use in a forked child. The transport releases its sockets by itself."""
        if self._state is not _State.CLOSED:
            self._state = _State.FORKED
            self._guard.forked()
            if self._built is not None:
                self._built.membership.close()

    async def wait_closed(self) -> None:
        """Return when the node has closed, for whatever reason (for example a remote drain)."""
        await self._closed.wait()

    # -- use ---------------------------------------------------------------------------------

    def map(
        self,
        name: str,
        *,
        ttl: Ttl = DEFAULT,
        serializer: Serializer | None = None,
        near_cache: NearCache | None = None,
    ) -> DistributedMap[Any]:
        """Return a handle of the cluster's map with that name. The options apply to this handle only.

        Args:
            name: the name of the map, the same on every member.
            ttl: the default time to live of writes. Rows that `get` loads from a store use `MapPolicy.ttl`.
            serializer: converts values to bytes; MessagePack by default, see `SignedPickle`.
            near_cache: caches entries that other members own, see `NearCache`. The handles of one map on
                this node share the near cache, if they have this option.

        Raises:
            ClosedError: the node is not running.
            ConfigError: the name is empty or over 128 characters, or `near_cache` cannot be used.
        """
        # Any: the caller annotates the value type, `users: DistributedMap[User] = node.map("users")`.
        self._require_serving()
        return DistributedMap(
            self._services.maps, name, ttl=ttl, serializer=serializer, near_cache=near_cache
        )

    @property
    def consistent(self) -> Consistent:
        """The structures that stay consistent through failures, by Raft or a shared log, see `Consistent`.

        Raises:
            ClosedError: the node is not running.
        """
        self._require_serving()
        return self._services.consistent

    @property
    def work_link(self) -> WorkLink:
        """The services that `cache.durable.App(node)` uses. They are not part of the API.

        Raises:
            ClosedError: the node is not running.
        """
        self._require_serving()
        return self._services.work_link

    @overload
    def topic(self, name: str, *, reliable: Literal[False] = False) -> Topic: ...
    @overload
    def topic(
        self,
        name: str,
        *,
        reliable: Literal[True],
        capacity: int = CAPACITY,
        capacity_bytes: int = CAPACITY_BYTES,
    ) -> ReliableTopic: ...
    def topic(
        self,
        name: str,
        *,
        reliable: bool = False,
        capacity: int = CAPACITY,
        capacity_bytes: int = CAPACITY_BYTES,
    ) -> Topic | ReliableTopic:
        """Return the cluster's topic with that name. Reliable and plain topics have separate names.

        Args:
            name: 1 to 256 characters, the same on every member.
            reliable: store messages on `replica_count` members, so that readers can resume (`ReliableTopic`).
                Otherwise current subscribers receive each message at most once (`Topic`).
            capacity: how many messages a reliable topic keeps. It applies from this handle's next publish.
            capacity_bytes: how many bytes of values a reliable topic keeps.

        Raises:
            ClosedError: the node is not running.
            ConfigError: the name or a capacity is invalid.
        """
        self._require_serving()
        return topic_of(
            self._services.backend,
            name,
            reliable=reliable,
            capacity=capacity,
            capacity_bytes=capacity_bytes,
        )

    def topics(self, pattern: str = "*") -> TopicPattern:
        """Return the topics that match a pattern with `*`, `?`, `[a-z]`, `[^a-z]` and backslash escapes."""
        self._require_serving()
        return TopicPattern(self._services.backend, pattern)

    def topic_counts(self) -> TopicCounts:
        """Return the subscriber counts of the cluster's topics and patterns, as known to this member."""
        self._require_serving()
        return self._services.backend.known_counts.get()

    def events(self, *, queue_max: int = COUNT_MAX) -> ClusterEvents:
        """Return an async iterator over the cluster events that this member sees from now on.

        Args:
            queue_max: the limit of unread events. Beyond it, the oldest are replaced by `EventsMissed`.
        """
        self._require_serving()
        return self._services.events.open(queue_max)

    def register_processor(self, name: str, function: Processor) -> None:
        """Let `execute` in this process run `function`, also for clients that lack it.

        Args:
            name: the name that callers pass to `execute`.
            function: receives a `MutableEntry` and the arguments of `execute`. It runs again if the key
                changes meanwhile, so it must have no other effect.

        Raises:
            ConfigError: the name is invalid or belongs to another function, or the function is async.
        """
        self._processors.register(name, function)

    def members(self) -> list[Member]:
        """Return the live members, oldest first, this one included."""
        self._require_serving()
        return self._services.membership.members()

    async def pending(self) -> list[JoinRequest]:
        """Return the requests to join that wait for a decision, oldest first. See docs/security.md.

        Raises:
            ConfigError: `admit` is not "ask".
            NoQuorumError: the Raft group does not exist yet, or has no majority.
        """
        return await self._approvals().pending()

    async def approve(self, name: str) -> bool:
        """Let the waiting node `name` join, now and after its restarts. Return False if none waits.

        It raises the errors of `pending`. After an `IndeterminateError`, call it again: a decision that is
        repeated within a minute returns True.
        """
        return await self._approvals().decide(name, "approved")

    async def reject(self, name: str) -> bool:
        """Reject the waiting node `name`, which may try again after a minute. Otherwise like `approve`."""
        return await self._approvals().decide(name, "rejected")

    def _approvals(self) -> Approvals:
        self._require_serving()
        if self._services.gate is None:
            raise ConfigError('admit="all": nodes join without approval; set admit="ask" on all')
        return self._services.gate.approvals

    def partition_table(self) -> Table:
        """Return the partition table that this member uses."""
        self._require_serving()
        return self._services.placement.table

    def stats(self) -> NodeStats:
        """Return a snapshot of this node."""
        self._require_serving()
        return self._services.inspection.stats()

    def merge_reports(self) -> list[MergeReport]:
        """Return the latest 16 reports of merges after splits in this member's partitions, oldest first."""
        self._require_serving()
        return list(self._services.replication.healer.reports)

    def observer(self) -> Observer:
        """Return an object that describes the whole cluster, with the data of the dashboard."""
        from cache.cluster.monitoring.observer import REQUEST_TIMEOUT, Observer  # noqa: PLC0415  rarely used

        async def query(member: Address, what: str) -> Any:  # Any: MessagePack values
            if member == self._address:
                return self.inspect(what)
            return await RemoteMember(self._services.context.rpc, member, REQUEST_TIMEOUT).inspect(
                what
            )

        return Observer(query, lambda: [self._address])

    def with_services(self, listener: Callable[[Services], None]) -> None:
        """Pass the services to `listener`: now, or as soon as `start` has built them.

        `telemetry.instrument` uses them. They are not part of the API.
        """
        if self._built is None:
            self._on_built.append(listener)
        else:
            listener(self._built)

    def inspect(self, what: str) -> Any:  # Any: MessagePack values
        """Return a diagnostic report on this node.

        `what` is one of "status", "members", "table", "stats", "digests", "lost" (partitions), "merges",
        "consensus", "consensus:states" (digests), "consensus:members" (voters), "copies:<map>:<hex key>",
        "keys:<map>". `observer` combines further ones.
        """
        self._require_serving()
        return self._services.monitoring.report(what)

    @property
    def _services(self) -> Services:
        assert self._built is not None, "the node has not been started"
        return self._built

    def _require_serving(self) -> None:
        if self._state is _State.FORKED:
            self._guard.check()
        if self._state is _State.STARTING:
            raise ClosedError(
                f"node {self._name} is starting; wait until it serves, and see its log if that takes long"
            )
        if self._state is not _State.SERVING:
            raise ClosedError(f"node {self._name} is {self._state}; start it (or create a new one)")


Node.register(HostNode)
