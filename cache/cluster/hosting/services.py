"""Constructs and connects the services of one node."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from cache.cluster.client.forwarded import ForwardedCalls
from cache.cluster.client.gateway import Gateway
from cache.cluster.client.maps import ClusterMaps
from cache.cluster.client.member_backend import MemberBackend
from cache.cluster.config import ClusterConfig
from cache.cluster.events import ClusterEventSource
from cache.cluster.hosting.consensus import ConsensusService
from cache.cluster.hosting.ports import Ports
from cache.cluster.hosting.work_link import WorkLink
from cache.cluster.ids import VISITOR_TAG, Address, MemberId
from cache.cluster.membership.discovery.finder import Finder
from cache.cluster.membership.join_messages import ReviewJoins
from cache.cluster.membership.service import MembershipService
from cache.cluster.monitoring.census import take_census
from cache.cluster.monitoring.inspection import Inspection
from cache.cluster.monitoring.member_status import Monitoring
from cache.cluster.net.environment import Environment
from cache.cluster.net.rpc import RpcEndpoint
from cache.cluster.net.transport import Transport
from cache.cluster.placement.coordinator import Coordinator
from cache.cluster.placement.forgetting import Forgetting
from cache.cluster.placement.service import Placement
from cache.cluster.placement.table import Table
from cache.cluster.replication.member_store import MemberStore
from cache.cluster.replication.presence import CallerPresence
from cache.cluster.replication.service import Replication
from cache.cluster.replication.serving import CallServer
from cache.errors import CacheError
from cache.features.registry import Processors
from cache.features.stores.operations import PENDING, Adopt
from cache.runtime.asyncio_cleanup import time_limit
from cache.runtime.loop_guard import LoopGuard
from cache.runtime.metrics import Metrics
from cache.runtime.scope import Scope
from cache.upgrades.redis_databases import Gathering

if TYPE_CHECKING:
    from cache.cluster.hosting.admission import AdmissionGate
    from cache.cluster.monitoring.observer import Observer
    from cache.cluster.raft.storage.base import MemberStorage


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeContext:
    """The resources and callbacks that a node provides to its services."""

    config: ClusterConfig
    environment: Environment
    metrics: Metrics
    scope: Scope
    guard: LoopGuard
    finder: Finder
    member_store: MemberStore
    storage: MemberStorage | None
    """The store for consensus logs; None keeps them in memory."""
    member: MemberId
    address: Address
    transport: Transport
    rpc: RpcEndpoint
    processors: Processors
    inspect: Callable[[str], Any]
    observer: Callable[[], Observer]
    drain: Callable[[], Awaitable[dict[str, Any]]]


def build_endpoint(
    config: ClusterConfig,
    environment: Environment,
    transport: Transport,
    member: MemberId,
    metrics: Metrics,
    scope: Scope,
) -> RpcEndpoint:
    """Construct the endpoint of a member. The other services need the address at which it listens."""
    return RpcEndpoint(
        transport=transport,
        config=config,
        member=member,
        clock=environment.clock,
        rng=environment.seed("rpc"),
        metrics=metrics,
        scope=scope,
    )


class Services:
    """The services of one node, from the bottom up. None of them runs before `start`."""

    def __init__(self, context: NodeContext) -> None:
        self.context = context
        self._placing: dict[str, asyncio.Task[None]] = {}
        config, rpc, member_store = context.config, context.rpc, context.member_store
        clock, seed = context.environment.clock, context.environment.seed
        self.membership = membership = _membership(context)
        self.placement = placement = Placement(config, member_store, membership, rpc, clock)
        self.coordinator = Coordinator(config, placement, membership, rpc, clock, seed("tables"))
        presence = CallerPresence()
        self.replication = Replication(
            config,
            member_store,
            placement,
            presence.is_present,
            rpc,
            context.scope,
            context.metrics,
            seed("reads"),
        )
        self.server = CallServer(config, self.replication, placement, presence, rpc, clock)
        self.backend = MemberBackend(
            config, member_store, placement, self.server, rpc, context.guard, clock, seed("calls")
        )
        self.gathering = Gathering(self.backend, placement, self.replication)
        self.maps = ClusterMaps(self.backend, config, context.processors, self._filled_maps)
        ForwardedCalls(self.maps, rpc)
        self.replication.subscribe(lambda _: placement.check_entry())
        self.consensus = consensus = ConsensusService(
            config=config,
            environment=context.environment,
            membership=membership,
            rpc=rpc,
            storage=context.storage,
            metrics=context.metrics,
            scope=context.scope,
        )
        self.consistent = consensus.consistent
        self._add_views()
        rpc.on_refused, rpc.on_lost = self._on_refused, membership.report_lost
        rpc.detours.members = membership.other_addresses
        membership.subscribe(self._mark_dead)
        placement.subscribe(lambda *_: self._mark_dead())  # A suspect may be back in the table.

    def _add_views(self) -> None:
        """Construct the services through which operators, clients and jobs reach this member."""
        context, membership, placement = self.context, self.membership, self.placement
        config, rpc, clock = context.config, context.rpc, context.environment.clock
        self.forgetting = Forgetting(placement, membership, rpc)
        self.events = ClusterEventSource(membership, placement, self.replication.healer)
        self.inspection = Inspection(
            config=config,
            membership=membership,
            placement=placement,
            coordinator=self.coordinator,
            replication=self.replication,
            raft=self.consensus.host,
            clock=clock,
            metrics=context.metrics,
        )
        self.monitoring = Monitoring(
            environment=context.environment,
            metrics=context.metrics,
            scope=context.scope,
            membership=membership,
            placement=placement,
            replication=self.replication,
            server=self.server,
            backend=self.backend,
            inspection=self.inspection,
        )
        self.work_link = WorkLink(
            config, context.environment, self.consistent, self.consensus.attendance, context.scope
        )
        self.gate = self._gate() if config.admit == "ask" else None
        self.ports = Ports(
            maps=self.maps,
            store=context.member_store.store,
            clock=clock,
            metrics=context.metrics,
            backlog=rpc.backlog,
            inspection=self.inspection,
            monitoring=self.monitoring,
            observer=context.observer,
            work_link=self.work_link,
            gate=self.gate,
        )
        Gateway(
            rpc=rpc,
            map_of=self.maps.map,
            inspect=context.inspect,
            drain=context.drain,
            forget=self.forgetting.forget,
        )

    def _filled_maps(self) -> list[str]:
        run = self.replication.replicas.run
        return [name for name, one in take_census(run, run).maps.items() if one.totals.entries]

    def _mark_dead(self) -> None:
        self.context.rpc.set_dead(self.membership.dead_addresses(self.placement.table.present))

    def _on_refused(self, address: Address) -> None:
        self.placement.note_refusal(address)
        self.membership.report_refused(address)

    def _gate(self) -> AdmissionGate:
        from cache.cluster.hosting.admission import AdmissionGate  # noqa: PLC0415  rarely used
        from cache.cluster.hosting.approvals import REGISTER, Approvals  # noqa: PLC0415  rarely used

        context, consensus = self.context, self.consensus
        approvals = Approvals(
            self.consistent.register(REGISTER),
            membership=self.membership,
            clock=context.environment.clock,
            timeout=context.config.admit_timeout,
            publish=self.events.publish,
        )
        context.rpc.register(ReviewJoins, approvals.on_review)
        gate = self.membership.gate = AdmissionGate(
            approvals,
            config=context.config,
            group=consensus.host.group(consensus.group(REGISTER).name),
            membership=self.membership,
            finder=context.finder,
            rpc=context.rpc,
            storage=context.storage,
            clock=context.environment.clock,
            scope=context.scope,
            on_waiting=self.placement.ask_for_round,
        )
        return gate

    def open_for_callers(self) -> None:
        """Run the operations of other processes from now on. Until then, they repeat their requests."""
        for kind, handler in self.server.handlers.items():
            self.context.rpc.register(kind, handler)
        self.context.rpc.set_starting(is_starting=False)

    async def start(self, prepare: Callable[[], Awaitable[None]] | None = None) -> None:
        """Join the cluster, and return once this member serves, or has had no quorum for `join_timeout`.

        Args:
            prepare: awaited once it serves its own calls. `open_for_callers` then follows.
        """
        scope, has_table = self.context.scope, asyncio.Event()
        self.gathering.begin()
        await self.ports.open_http()
        await self.consensus.open()
        if self.gate is not None:
            await self.gate.open()
        await self.membership.join()
        self.consensus.start()
        await self.context.finder.announce()
        if self.gate is not None:
            self.gate.approvals.start(scope)
        self.placement.subscribe(lambda *_: has_table.set())
        self.placement.subscribe(lambda _, table: self._gather(table))
        self.placement.start(self.replication)
        self.keep_placing()
        scope.spawn(self._hand_on_strays(), name="strays")
        is_visitor = (
            VISITOR_TAG in self.context.config.tags
        )  # It may have come to examine an outage.
        if not is_visitor and await self._await_table(has_table):
            await self.gathering.wait()
        if prepare is not None:
            await prepare()
            self.open_for_callers()
        scope.spawn(self.backend.known_counts.run(), name="topic_counts")
        await self.maps.start()
        await self.ports.open_resp()

    def _gather(self, table: Table) -> None:
        task, scope = self._placing.get("gather"), self.context.scope
        if table.has_strays and (task is None or task.done()) and not scope.is_closed:
            self._placing["gather"] = scope.spawn(self.gathering.run(), name="gather")

    def keep_placing(self) -> None:
        """Start the tasks that a hand-over needs. An event loop that is ending has cancelled them."""
        for name, work in (("leases", self.placement.run), ("rounds", self.coordinator.run)):
            if (task := self._placing.get(name)) is None or task.cancelling():
                self._placing[name] = self.context.scope.spawn(work(), name=name)

    async def _await_table(self, has_table: asyncio.Event) -> bool:
        """Return False once a round has refused, and the others have had their time to start."""
        placement = self.placement
        while not has_table.is_set():
            is_refused = placement.lease_state.refused_at >= placement.starts_until
            if is_refused and not self.membership.awaits_approval:
                return False
            with suppress(TimeoutError):
                async with time_limit(placement.timing.tick):
                    await has_table.wait()
        return True

    async def _hand_on_strays(self) -> None:
        strays = self.replication.strays
        while True:
            await asyncio.sleep(self.placement.timing.lease)
            with suppress(CacheError):
                while strays:
                    at = self.backend.locate(strays[0].name.removeprefix(PENDING), strays[0].key)
                    await self.backend.run(Adopt(at, strays[0].value or b""))
                    del strays[0]

    async def stop(self) -> None:
        """Stop at once."""
        self.membership.close()
        self.consensus.stop()
        self.events.close()
        self.placement.stop()
        self.replication.close()
        await self.ports.close()
        await self.maps.close(flushes=False)
        await self.backend.close()


def _membership(context: NodeContext) -> MembershipService:
    return MembershipService(
        config=context.config,
        finder=context.finder,
        needs_callback=VISITOR_TAG not in context.config.tags,
        member=context.member,
        address=context.address,
        clock=context.environment.clock,
        rng=context.environment.seed("membership"),
        transport=context.transport,
        rpc=context.rpc,
        metrics=context.metrics,
        scope=context.scope,
    )
