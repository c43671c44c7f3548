"""Constructs and connects the services of one node.

`build_services` needs the node's address. The other public functions make what a node needs before that.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple

from cache.clock import Clock
from cache.cluster.admission.messages import ReviewJoins
from cache.cluster.agreed_time import AgreedClock
from cache.cluster.client.gateway import Gateway
from cache.cluster.client.member import RemoteMember
from cache.cluster.cluster_events import ClusterEventSource
from cache.cluster.config import ClusterConfig
from cache.cluster.consensus import ConsensusService
from cache.cluster.consistent.caller import GroupCaller
from cache.cluster.consistent.consistent import Consistent
from cache.cluster.consistent.machine import ConsistentMachine
from cache.cluster.consistent.shared_group import SharedGroup
from cache.cluster.discovery.finder import Finder
from cache.cluster.discovery.hosts import majority_of
from cache.cluster.discovery.siblings import Siblings, host_label
from cache.cluster.dumps.folder import DumpFolder, dump_folders
from cache.cluster.dumps.loading import DumpLoader
from cache.cluster.dumps.service import Dumps
from cache.cluster.dumps.writing import DumpWriter
from cache.cluster.entry_events.owner import EventOwner
from cache.cluster.environment import Environment
from cache.cluster.ids import Address, MemberId
from cache.cluster.inspection import Inspection
from cache.cluster.leaving import Leaving
from cache.cluster.loads.owner import LoadService
from cache.cluster.locks.owner import LockService
from cache.cluster.loop_guard import LoopGuard
from cache.cluster.maps.caller import DistributedMap
from cache.cluster.maps.messages import ClearEntries, InvalidateTags
from cache.cluster.maps.open_maps import OpenMaps
from cache.cluster.maps.owner import MapOwner
from cache.cluster.maps.removals import Removals
from cache.cluster.membership.joining import JoinRules
from cache.cluster.membership.service import MembershipService
from cache.cluster.monitoring.history import History
from cache.cluster.monitoring.meter import Meter
from cache.cluster.monitoring.reports import Monitoring
from cache.cluster.near.caller import NearReader
from cache.cluster.near.owner import NearOwner
from cache.cluster.owner.builtin import BUILTIN
from cache.cluster.owner.changes import ChangeFeed
from cache.cluster.owner.processors import Processors
from cache.cluster.partitions.service import PartitionService
from cache.cluster.queries.owner import QueryService
from cache.cluster.raft.giving_up import GivingUp
from cache.cluster.raft.host import RaftHost
from cache.cluster.replication.commits import Commits
from cache.cluster.replication.handover import Handover
from cache.cluster.replication.holder import Holder
from cache.cluster.replication.operations import OperationIds
from cache.cluster.replication.repair import Repair
from cache.cluster.replication.sending import Sender
from cache.cluster.replication.service import ReplicationService
from cache.cluster.replication.upkeep import Upkeep
from cache.cluster.resp.atomic import RESP_PROCESSORS
from cache.cluster.resp.client import Shared
from cache.cluster.resp.server import RespServer
from cache.cluster.routing.router import Router
from cache.cluster.scope import Scope
from cache.cluster.shared_reads.caller import SharedReader
from cache.cluster.shared_reads.owner import SharedOwner
from cache.cluster.stores.behind import WriteBehind
from cache.cluster.stores.loading import Loading
from cache.cluster.stores.stores import Stores
from cache.cluster.stores.through import WriteThrough
from cache.cluster.timekeeping import Timekeeping
from cache.cluster.topics.owner import TopicOwner
from cache.cluster.topics.service import TopicService
from cache.cluster.transport.base import Transport
from cache.cluster.transport.rpc import RpcEndpoint
from cache.cluster.work_link import ShardCalls, WorkLink, WorkSource
from cache.metrics import Metrics

if TYPE_CHECKING:
    from cache.cluster.admission.gate import AdmissionGate
    from cache.cluster.monitoring.dashboard import Review
    from cache.cluster.monitoring.observer import Observer
    from cache.cluster.monitoring.port import HttpPort
    from cache.storage.base import Storage


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeContext:
    """The resources and callbacks that a node provides to its services."""

    config: ClusterConfig
    environment: Environment
    metrics: Metrics
    scope: Scope
    guard: LoopGuard
    finder: Finder
    join_rules: JoinRules
    storage: Storage | None
    """The store for consensus logs; None keeps them in memory."""
    member: MemberId
    worker: MemberId
    """The worker that runs this node if it is a host member, otherwise `member`."""
    dump_reader: Callable[[], MemberId | None]
    """Returns `StartProgress.worker`."""
    awaits_worker: Callable[[], bool]
    """Returns whether this node is a host member whose worker does not serve yet."""
    address: Address
    transport: Transport
    rpc: RpcEndpoint
    processors: Processors
    map_of: Callable[[str], DistributedMap[Any]]
    inspect: Callable[[str], Any]
    drain: Callable[[], Awaitable[dict[str, Any]]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Services:
    """The services of one node."""

    membership: MembershipService
    partitions: PartitionService
    timekeeping: Timekeeping
    replication: ReplicationService
    commits: Commits
    handover: Handover
    upkeep: Upkeep
    repair: Repair
    map_owner: MapOwner
    consensus: ConsensusService
    consistent: Consistent
    maps: OpenMaps
    router: Router
    shared_reader: SharedReader
    topics: TopicService
    events: ClusterEventSource
    dumps: Dumps
    leaving: Leaving
    inspection: Inspection
    monitoring: Monitoring
    work_link: WorkLink
    resp: RespServer | None
    """Set if `resp_bind` is configured."""
    gate: AdmissionGate | None = None
    """Set if `admit="ask"`."""


def build_processors(config: ClusterConfig) -> Processors:
    """Construct the registry of entry processors, with the built-in ones."""
    return Processors({**BUILTIN, **RESP_PROCESSORS}, value_limit=config.limits.value_bytes_max)


def build_endpoint(
    config: ClusterConfig,
    environment: Environment,
    transport: Transport,
    member: MemberId,
    metrics: Metrics,
    scope: Scope,
) -> RpcEndpoint:
    """Construct the endpoint that sends and serves a member's requests."""
    return RpcEndpoint(
        transport=transport,
        config=config,
        member=member,
        clock=environment.clock,
        rng=environment.seed("rpc"),
        metrics=metrics,
        scope=scope,
    )


def build_observer(
    address: Callable[[], Address], rpc: Callable[[], RpcEndpoint], inspect: Callable[[str], Any]
) -> Observer:
    """Construct an observer of the cluster. It needs the node's address and endpoint only when it is used."""
    from cache.cluster.monitoring.observer import REQUEST_TIMEOUT, Observer  # noqa: PLC0415  rarely used

    async def query(member: Address, what: str) -> Any:  # Any: MessagePack values
        if member == address():
            return inspect(what)
        return await RemoteMember(rpc(), member, REQUEST_TIMEOUT).inspect(what)

    return Observer(query, lambda: [address()])


def build_http_port(
    config: ClusterConfig,
    bind: Address,
    *,
    observer: Observer,
    review: Review,
    work: Callable[[], WorkSource | None],
    why_unready: Callable[[], str | None],
) -> HttpPort:
    """Construct the server of the probes, the metrics and the dashboard."""
    from cache.cluster.monitoring.dashboard import Dashboard  # noqa: PLC0415
    from cache.cluster.monitoring.port import HttpPort  # noqa: PLC0415  it loads aiohttp

    pages = Dashboard(config.cluster_name, observer, review, work)
    return HttpPort(
        token=config.http_token,
        why_unready=why_unready,
        metrics=lambda: observer.metrics(bind),
        reads=pages.reads,
        changes=pages.changes,
    )


def build_services(context: NodeContext) -> Services:
    """Construct the services of one node; none of them runs yet."""
    config, rpc, metrics, scope = context.config, context.rpc, context.metrics, context.scope
    clock = context.environment.clock
    membership = _membership(context)
    partitions = PartitionService(
        config=config, membership=membership, rpc=rpc, clock=clock, metrics=metrics, scope=scope
    )
    agreed = AgreedClock(clock)
    replicating = _replicating(context, partitions, agreed)
    replication, repair = replicating.service, replicating.repair
    timekeeping = _timekeeping(context, agreed, membership, replication)
    consensus = _consensus(context, membership, agreed)
    inspection = Inspection(
        config=config,
        worker=context.worker,
        awaits_worker=context.awaits_worker,
        membership=membership,
        partitions=partitions,
        replication=replication,
        repair=repair,
        consensus=consensus,
        metrics=metrics,
    )
    services = _build_upper_layers(
        context, membership, partitions, timekeeping, replicating, consensus, inspection
    )
    return _with_gate(context, services, agreed) if config.admit == "ask" else services


def _with_gate(context: NodeContext, services: Services, agreed: AgreedClock) -> Services:
    from cache.cluster.admission.approvals import REGISTER, Approvals  # noqa: PLC0415  rarely used
    from cache.cluster.admission.gate import AdmissionGate  # noqa: PLC0415  rarely used

    approvals = Approvals(
        services.consistent.register(REGISTER),
        membership=services.membership,
        clock=agreed,
        timeout=context.config.admit_timeout,
        publish=services.events.publish,
    )
    context.rpc.register(ReviewJoins, approvals.on_review)
    gate = services.membership.gate = AdmissionGate(
        approvals,
        config=context.config,
        group=services.consensus.host.group(services.consensus.group(REGISTER).name),
        membership=services.membership,
        finder=context.finder,
        rpc=context.rpc,
        storage=context.storage,
        clock=context.environment.clock,
        scope=context.scope,
    )
    return replace(services, gate=gate)


class _Replicating(NamedTuple):
    service: ReplicationService
    commits: Commits
    handover: Handover
    upkeep: Upkeep
    repair: Repair


def _membership(context: NodeContext) -> MembershipService:
    rpc = context.rpc
    membership = MembershipService(
        config=context.config,
        finder=context.finder,
        rules=context.join_rules,
        member=context.member,
        address=context.address,
        clock=context.environment.clock,
        rng=context.environment.seed("membership"),
        transport=context.transport,
        rpc=rpc,
        metrics=context.metrics,
        scope=context.scope,
    )
    rpc.on_refused, rpc.on_lost = membership.report_refused, membership.report_lost
    rpc.detours.members = membership.other_addresses
    return membership


def _replicating(context: NodeContext, partitions: PartitionService, clock: Clock) -> _Replicating:
    metrics, rng = context.metrics, context.environment.seed("repair")
    service = ReplicationService(
        config=context.config,
        member=context.member,
        partitions=partitions,
        rpc=context.rpc,
        clock=clock,
        metrics=metrics,
        scope=context.scope,
        guard=context.guard,
    )
    handover = Handover(service)
    commits = Commits(service, Sender(service, handover, metrics), metrics)
    holder = Holder(service, handover, metrics)
    repair = Repair(replication=service, commits=commits, rng=rng, metrics=metrics)
    return _Replicating(
        service, commits, handover, Upkeep(service, commits, holder, metrics), repair
    )


def _build_upper_layers(
    context: NodeContext,
    membership: MembershipService,
    partitions: PartitionService,
    timekeeping: Timekeeping,
    replicating: _Replicating,
    consensus: ConsensusService,
    inspection: Inspection,
) -> Services:
    clock, metrics, scope = context.environment.clock, context.metrics, context.scope
    replication, commits, handover, upkeep, repair = replicating
    agreed = replace(context.environment, clock=replication.clock)
    map_owner = _build_map_owner(context, membership, replicating)
    dumps = _dumps(context, membership, replication, repair, timekeeping, map_owner.through)
    upkeep.on_resume, upkeep.rescan_siblings = dumps.resume, context.finder.rescan
    partitions.set_fill_gauge(lambda: dumps.writer.footprint().fill(replication.config))
    memory, rng = context.environment.shared_memory, context.environment.seed("inboxes")
    shared_reader = SharedReader(replication, membership, memory, rng, metrics)
    router = _router(context, replication, map_owner, shared_reader)
    leaving = Leaving(
        membership, replication, repair, context.finder, map_owner, consensus, dumps, router.pacer
    )
    topics = TopicService(membership=membership, rpc=context.rpc, scope=scope, metrics=metrics)
    map_owner.register(TopicOwner(replication, commits, map_owner.changes, metrics).handlers)
    _serve_clients(context, partitions, replication)
    consistent = _consistent(consensus, clock, scope)
    maps = OpenMaps(router, NearReader(router, scope, metrics))
    history, meter = History(membership, replication, repair), Meter(replication, map_owner, maps)
    stores, pid = map_owner.stores, context.environment.pid()
    return Services(
        membership=membership,
        partitions=partitions,
        timekeeping=timekeeping,
        replication=replication,
        commits=commits,
        handover=handover,
        upkeep=upkeep,
        repair=repair,
        map_owner=map_owner,
        consensus=consensus,
        consistent=consistent,
        maps=maps,
        router=router,
        shared_reader=shared_reader,
        topics=topics,
        events=ClusterEventSource(membership, partitions, repair),
        dumps=dumps,
        leaving=leaving,
        inspection=inspection,
        monitoring=Monitoring(
            inspection, membership, replication, history, meter, metrics, stores=stores, pid=pid
        ),
        work_link=WorkLink(agreed, ShardCalls(context.rpc), membership, consistent, timekeeping),
        resp=None if context.config.resp_bind is None else _resp(context, inspection, topics),
    )


def _resp(context: NodeContext, inspection: Inspection, topics: TopicService) -> RespServer:
    shared = Shared(
        config=context.config,
        clock=context.environment.clock,
        metrics=context.metrics,
        map_of=context.map_of,
        stats=inspection.stats,
        topics=topics,
        backlog=context.rpc.backlog,
    )
    return RespServer(shared)


def _router(
    context: NodeContext, replication: ReplicationService, owner: MapOwner, shared: SharedReader
) -> Router:
    return Router(
        config=context.config,
        tables=replication.partitions,
        site=replication,
        dispatch=owner.dispatch,
        operations=OperationIds(context.environment.seed("operations")),
        clock=context.environment.clock,
        metrics=context.metrics,
        shared=shared if shared.is_on else None,
    )


def _build_map_owner(
    context: NodeContext, membership: MembershipService, replicating: _Replicating
) -> MapOwner:
    replication, commits, _, upkeep, repair = replicating
    metrics, rng = context.metrics, context.environment.seed("journal")
    loads = LoadService(replication, commits, metrics)
    upkeep.on_sweep(loads.sweep)
    upkeep.end_leases = loads.end_leases
    changes = ChangeFeed(replication)
    near = NearOwner(replication, changes, metrics, rng)
    events = EventOwner(replication, changes, metrics, rng)
    stores = Stores(replication, commits, loads.leases, metrics)
    through = WriteThrough(replication, stores, commits, loads.leases)
    upkeep.on_sweep(through.invalidate_expired)
    behind = WriteBehind(replication, commits, stores, rng, metrics)
    removals = Removals(replication, commits, stores, loads.leases, events, through)
    replication.on_taken_over = removals.finish_interrupted
    memory, salts = context.environment.shared_memory, context.environment.seed("cells")
    shared = SharedOwner(replication, membership, memory, salts, metrics)
    upkeep.on_valid = shared.extend
    return MapOwner(
        replication=replication,
        commits=commits,
        merger=repair.merger,
        processors=context.processors,
        leases=loads.leases,
        changes=changes,
        near=near,
        stores=stores,
        through=through,
        behind=behind,
        handlers={
            ClearEntries: removals.clear,
            InvalidateTags: removals.invalidate,
            **loads.handlers,
            **QueryService(replication, metrics).handlers,
            **LockService(replication, commits, metrics).handlers,
            **near.handlers,
            **events.handlers,
        },
        loading=Loading(replication, stores),
        shared=shared,
    )


def _dumps(
    context: NodeContext,
    membership: MembershipService,
    replication: ReplicationService,
    repair: Repair,
    timekeeping: Timekeeping,
    through: WriteThrough,
) -> Dumps:
    folder = DumpFolder(
        config=context.config,
        locate=lambda: dump_folders(context.config, context.environment, context.finder),
        boot=context.environment.clock_origin,
        clock=context.environment.clock,
        replication=replication,
        metrics=context.metrics,
    )
    loader = DumpLoader(folder, replication, repair)
    writer = DumpWriter(
        folder,
        membership,
        replication,
        context.metrics,
        announce=context.finder.announce_dump,
        timekeeping=timekeeping,
    )
    return Dumps(
        folder,
        loader,
        writer,
        membership,
        replication,
        repair,
        finder=context.finder,
        timekeeping=timekeeping,
        worker=context.dump_reader,
        invalidate_unfinished=through.invalidate_unfinished,
    )


def _timekeeping(
    context: NodeContext,
    clock: AgreedClock,
    membership: MembershipService,
    replication: ReplicationService,
) -> Timekeeping:
    return Timekeeping(
        member=context.member,
        clock=clock,
        hlc=replication.hlc,
        membership=membership,
        partitions=replication.partitions,
        rpc=context.rpc,
        metrics=context.metrics,
        scope=context.scope,
    )


def _serve_clients(
    context: NodeContext, partitions: PartitionService, replication: ReplicationService
) -> None:
    Gateway(
        config=context.config,
        partitions=partitions,
        site=replication,
        rpc=context.rpc,
        map_of=context.map_of,
        inspect=context.inspect,
        drain=context.drain,
    )


def _consensus(
    context: NodeContext, membership: MembershipService, clock: AgreedClock
) -> ConsensusService:
    """Construct the groups. They use the agreed time, because fencing tokens start from it."""
    config, rpc, scope = context.config, context.rpc, context.scope
    rng, logs = context.environment.seed("raft"), None
    if context.storage is not None:
        from cache.cluster.raft.stored import StoredLogs  # noqa: PLC0415  a node in memory needs none of it

        logs = StoredLogs(context.storage)
    host = RaftHost(
        config=config.consistent,
        membership=membership,
        rpc=rpc,
        clock=context.environment.clock,
        agreed=clock,
        rng=rng,
        metrics=context.metrics,
        scope=scope,
        make_machine=ConsistentMachine,
        logs=logs,
    )
    folder = None if config.peers else context.finder.log_folder
    lists_hosts = context.finder.log_folder and config.peers and majority_of(config.peers)

    def caller(name: str) -> GroupCaller | SharedGroup:
        if folder is None:
            return GroupCaller(
                name, host=host, rpc=rpc, config=config, clock=clock, rng=rng, scope=scope
            )
        ttl, boot = config.consistent.session_ttl, host_label()
        return SharedGroup(
            name,
            folder,
            ConsistentMachine(),
            ttl=ttl,
            timeout=config.operation_timeout,
            boot=boot,
            clock=clock,
            scope=scope,
            guard=rpc.guard,
        )

    return ConsensusService(
        host=host,
        giving_up=GivingUp(host, rpc, len(set(config.peers)) if lists_hosts else None),
        callers={name: caller(name) for name in host.groups},
        log_folder=context.finder.log_folder,
        log_link=config.discovery.log_link() if isinstance(config.discovery, Siblings) else None,
        peers=config.peers,
        host_member=context.finder.host_member,
        membership=membership,
    )


def _consistent(consensus: ConsensusService, clock: Clock, scope: Scope) -> Consistent:
    return Consistent(consensus.group, clock, scope, info=consensus.info, give_up=consensus.give_up)
