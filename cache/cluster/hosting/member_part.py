"""`MemberPart`: a member in this process. It opens the store and the port, and runs `services.py`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import asdict
from enum import StrEnum, auto
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from cache.backends.maps import Maps, run_setup, statement_of
from cache.cluster.client.remote_member import RemoteMember
from cache.cluster.config import ClusterConfig
from cache.cluster.config.checks import port_choices
from cache.cluster.events import ClusterEvents
from cache.cluster.hosting.disk import member_name, storage_of
from cache.cluster.hosting.leaving import DrainReceipt, leave, require_quorum_without
from cache.cluster.hosting.services import NodeContext, Services, build_endpoint
from cache.cluster.hosting.work_link import WorkLink
from cache.cluster.ids import Address, MemberId, new_member_id, parse_address, reachable
from cache.cluster.membership.discovery.finder import Finder
from cache.cluster.membership.join_requests import JoinRequest
from cache.cluster.membership.members import Member
from cache.cluster.monitoring.inspection import NodeStats
from cache.cluster.net.environment import Environment
from cache.cluster.net.system import system_environment
from cache.cluster.placement.messages import Wish
from cache.cluster.placement.table import Table
from cache.cluster.replication.healing import MergeReport
from cache.cluster.replication.store_choice import member_store_of
from cache.consistent.consistent import Consistent
from cache.errors import ClosedError, ConfigError
from cache.features.registry import Processors
from cache.runtime.asyncio_cleanup import anyio_shield, cancel_and_wait
from cache.runtime.forks import watch
from cache.runtime.logs import GuardedLogger
from cache.runtime.loop_guard import LoopGuard
from cache.runtime.metrics import Metrics
from cache.runtime.scope import Scope
from cache.store.folder import Place
from cache.upgrades.first_start import dumps_of_member, import_alone

if TYPE_CHECKING:
    from cache.cluster.hosting.approvals import Approvals
    from cache.cluster.monitoring.observer import Observer

# ruff: noqa: D102  (`Node` documents the methods)

logger = GuardedLogger("cache.cluster.node")

DRAIN_REPLY_DELAY: Final = 0.25
"""Seconds for the result of a remote drain to reach its caller before the node closes."""


class _State(StrEnum):
    NEW = auto()
    STARTING = auto()
    SERVING = auto()
    CLOSED = auto()
    FORKED = auto()
    """This process is a child of the one that runs the node."""


class MemberPart:
    """A member of a cluster, from its start to its end.

    Args:
        config: the member's settings.
        environment: the source of time, randomness and network; the real ones by default.
        place: the store of a host, which its workers read, too. By default the member has its own.
    """

    def __init__(
        self,
        config: ClusterConfig,
        environment: Environment | None = None,
        *,
        place: Place | None = None,
    ) -> None:
        self.config = config
        self._place = place
        self._metrics = Metrics()
        self._finder = Finder(self.config, self._metrics)
        self.processors = Processors()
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
        return self._name

    @property
    def id(self) -> MemberId:
        return self._id

    @property
    def address(self) -> Address:
        return self._address

    @property
    def resp_address(self) -> Address | None:
        return self._built.ports.resp_address if self._built else None

    @property
    def http_address(self) -> Address | None:
        return self._built.ports.http_address if self._built else None

    def __repr__(self) -> str:
        return f"{self._name} at {self._address} {self._state}"

    # -- start and stop ----------------------------------------------------------------------

    async def start(self, node: object) -> None:
        """Start. `config.setup` gets `node`."""
        if self._state is not _State.NEW:
            raise ClosedError(f"node {self._name} was started before; create a new one")
        self._state = _State.STARTING
        self._guard = LoopGuard(self._name)
        watch(self, MemberPart._forked)
        task = asyncio.create_task(self._start(node), name=f"{self._name}.start")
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

    async def _start(self, node: object) -> None:
        undo, environment = self._resources, self._environment
        dumps = dumps_of_member(self.config) if self.config.data and environment.has_folders else []
        if self.config.setup is not None:
            run_setup(self.config.setup, node)
        if (storage := storage_of(self.config, environment, self._name)) is not None:
            undo.push_async_callback(storage.close)
            await storage.open()
        undo.push_async_callback(self._finder.withdraw)
        config = self.config = await self._finder.enter(self.config)
        member_store = undo.enter_context(member_store_of(config, environment, self._place))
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
        await member_store.open(statement_of(config, environment.clock.wall()))
        services = self._built = Services(
            NodeContext(
                config=config,
                environment=environment,
                metrics=self._metrics,
                scope=self._scope,
                guard=self._guard,
                finder=self._finder,
                member_store=member_store,
                storage=storage,
                member=self._id,
                address=self._address,
                transport=transport,
                rpc=rpc,
                processors=self.processors,
                inspect=self.inspect,
                observer=self.observer,
                drain=self._drain_remotely,
            )
        )
        undo.push_async_callback(services.stop)
        if not dumps:
            services.open_for_callers()
        for listener in self._on_built:
            listener(services)
        await self._finder.listening(self._address)
        await services.start(
            partial(import_alone, services.backend, config, dumps) if dumps else None
        )
        self._state = _State.SERVING

    def _on_packet(self, source: Address, payload: bytes) -> None:
        if self._built is not None:
            self._built.membership.receive_packet(source, payload)

    async def drain(self) -> DrainReceipt:
        self._require_quorum_without()
        return await self._leave_and_stop("drain")

    def _require_quorum_without(self) -> None:
        if self._state is _State.SERVING and not self._leaving.locked() and self._receipt is None:
            require_quorum_without(self.services)

    async def forget(self, address: str, *, keep_entries: bool) -> None:
        self._require_serving()
        await self.services.forgetting.forget(address, keep_entries=keep_entries)

    async def close(self) -> None:
        with anyio_shield():
            is_seated = (
                self._built is not None and self._built.placement.lease_state.effective is not None
            )
            if self._state is _State.SERVING or (self._state is _State.STARTING and is_seated):
                is_returning = self.services.context.member_store.is_kept and (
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
                self._receipt = await leave(self.services, wish)
                logger.info("node.left name=%s receipt=%s", self._name, self._receipt)
            return self._receipt

    async def _drain_remotely(self) -> dict[str, Any]:  # Any: MessagePack values
        async def close_soon() -> None:
            await asyncio.sleep(DRAIN_REPLY_DELAY)
            await self.abort()

        self._require_quorum_without()
        receipt = await self._leave("drain")
        self._closing = self._closing or asyncio.create_task(close_soon())
        return asdict(receipt)

    async def abort(self) -> None:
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
        await self._closed.wait()

    # -- use ---------------------------------------------------------------------------------

    @property
    def maps(self) -> Maps:
        self._require_serving()
        return self.services.maps

    @property
    def consistent(self) -> Consistent:
        self._require_serving()
        return self.services.consistent

    @property
    def work_link(self) -> WorkLink:
        self._require_serving()
        return self.services.work_link

    def events(self, queue_max: int) -> ClusterEvents:
        self._require_serving()
        return self.services.events.open(queue_max)

    def members(self) -> list[Member]:
        self._require_serving()
        return self.services.membership.members()

    async def pending(self) -> list[JoinRequest]:
        return await self._approvals().pending()

    async def approve(self, name: str) -> bool:
        return await self._approvals().decide(name, "approved")

    async def reject(self, name: str) -> bool:
        return await self._approvals().decide(name, "rejected")

    def _approvals(self) -> Approvals:
        self._require_serving()
        if self.services.gate is None:
            raise ConfigError('admit="all": nodes join without approval; set admit="ask" on all')
        return self.services.gate.approvals

    def partition_table(self) -> Table:
        self._require_serving()
        return self.services.placement.table

    def stats(self) -> NodeStats:
        self._require_serving()
        return self.services.inspection.stats()

    def merge_reports(self) -> list[MergeReport]:
        self._require_serving()
        return list(self.services.replication.healer.reports)

    def observer(self) -> Observer:
        from cache.cluster.monitoring.observer import REQUEST_TIMEOUT, Observer  # noqa: PLC0415  rarely used

        async def query(member: Address, what: str) -> Any:  # Any: MessagePack values
            if member == self._address:
                return self.inspect(what)
            return await RemoteMember(self.services.context.rpc, member, REQUEST_TIMEOUT).inspect(
                what
            )

        return Observer(query, lambda: [self._address])

    def with_services(self, listener: Callable[[Services], None]) -> None:
        """Pass the services to `listener`: now, or as soon as `start` has built them."""
        if self._built is None:
            self._on_built.append(listener)
        else:
            listener(self._built)

    def inspect(self, what: str) -> Any:  # Any: MessagePack values
        self._require_serving()
        return self.services.monitoring.report(what)

    @property
    def services(self) -> Services:
        """The services, once `start` has built them."""
        assert self._built is not None, "the node has not been started"
        return self._built

    def _require_serving(self) -> None:
        if self._state is _State.FORKED:
            self._guard.check()
        if self._state is _State.STARTING:
            refusal = self._built and self._built.placement.lease_state.refusal
            remedy = refusal or "wait until it serves, and see its log if that takes long"
            raise ClosedError(f"node {self._name} is starting; {remedy}")
        if self._state is not _State.SERVING:
            raise ClosedError(f"node {self._name} is {self._state}; start it (or create a new one)")
