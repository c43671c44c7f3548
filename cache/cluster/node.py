"""A cluster member inside the application's process. It starts and stops the services of `services.py`.

Order of start: store, network, consensus groups, membership, dumps, partition table, replicas.
Order of stop: migrate the data, leave the cluster, cancel the tasks, close the network and the store.
"""

from __future__ import annotations

import asyncio
import errno
import math
from abc import ABC
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import asdict
from enum import StrEnum, auto
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, Self, cast, overload

from cache.asyncio_cleanup import anyio_shield, cancel_and_wait
from cache.backends.host import Host, run_setup
from cache.background import loop_thread, register_async_member
from cache.cluster.admission.requests import JoinRequest
from cache.cluster.cluster_events import ClusterEvents
from cache.cluster.config import ClusterConfig
from cache.cluster.config.checks import port_choices
from cache.cluster.consistent.consistent import Consistent
from cache.cluster.consistent.earlier_log import record_host_folder
from cache.cluster.discovery.finder import Finder
from cache.cluster.discovery.hosts import folder_in_use, is_only_listed
from cache.cluster.discovery.siblings import Siblings
from cache.cluster.discovery.standbys import Standbys
from cache.cluster.dumps.folder import dump_folders, has_recent_dump, leaves_dumps_unread
from cache.cluster.environment import Environment, member_name, store_of
from cache.cluster.feed import COUNT_MAX
from cache.cluster.host_node import HostNode
from cache.cluster.ids import (
    PROCESS_TAG,
    VISITOR_TAG,
    Address,
    MemberId,
    format_address,
    new_member_id,
    parse_address,
    reachable,
    tagged_hostname,
)
from cache.cluster.inspection import NodeStats
from cache.cluster.leaving import DrainReceipt
from cache.cluster.loop_guard import LoopGuard
from cache.cluster.maps.caller import DistributedMap
from cache.cluster.membership.joining import JoinRules
from cache.cluster.membership.members import Member
from cache.cluster.near.settings import NearCache
from cache.cluster.owner.processors import Processor
from cache.cluster.partitions.table import Table
from cache.cluster.replication.holder import reject_entries
from cache.cluster.replication.merges import MergeReport
from cache.cluster.resp.port import GAUGE, SharedPort
from cache.cluster.scope import Scope
from cache.cluster.services import (
    NodeContext,
    Services,
    build_endpoint,
    build_http_port,
    build_observer,
    build_processors,
    build_services,
)
from cache.cluster.system import system_environment
from cache.cluster.takeover import Takeover, require_free
from cache.cluster.topics.caller import CAPACITY, CAPACITY_BYTES, ReliableTopic
from cache.cluster.topics.topic import Topic, TopicPattern
from cache.cluster.transport.base import Transport
from cache.cluster.work_link import WorkLink
from cache.durations import DEFAULT
from cache.errors import ClosedError, ConfigError
from cache.exits.gunicorn import attach_to_master
from cache.exits.hypercorn import defer_sigterm_under_hypercorn
from cache.exits.supervisor import send_heartbeats_during
from cache.exits.time_limits import leave_at_time_limit, stop_poller
from cache.exits.uvicorn import follow_uvicorn_stop
from cache.features.topics.plain import TopicCounts
from cache.file_locks import HAS_FILE_LOCKS
from cache.file_owners import make_folders
from cache.forks import watch
from cache.keys import Ttl
from cache.logs import GuardedLogger
from cache.metrics import Metrics
from cache.serializers import Serializer

if TYPE_CHECKING:
    from cache.cluster.admission.approvals import Approvals
    from cache.cluster.monitoring.observer import Observer
    from cache.cluster.monitoring.port import HttpPort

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

    Entering waits until the node can serve; `start` lists its errors. Leaving drains the node, which moves
    its data to the other members within `config.leave_timeout`.

    Args:
        config: the node's settings; `ClusterConfig.local()` by default.
        environment: the source of time, randomness and network; the real ones by default.
        host_member: settings of a second member, which one process of this host runs at a time. This node
            runs it as soon as its port is free.

    Raises:
        ConfigError: `admit="ask"` is set for one of several worker processes of a host.
        StorageError: `config` has a `data_dir` and no `name`, and the name cannot be read from there.
    """

    _http: HttpPort | None = None
    _http_port: Takeover[Address] | None = None
    _on_built: tuple[Callable[[Services], None], ...] = ()
    _on_release: Callable[[], None] | None = None
    _is_founder = False
    """Whether this node has formed the cluster."""
    _has_used_consistent = False

    def __new__(cls, config: ClusterConfig | None = None, **options: object) -> Self:
        """Return a `HostNode` instead for siblings without `peers`."""
        if config is not None and config.is_one_host and not any(options.values()):
            return cast("Self", Host(config).node)
        return super().__new__(cls)

    def __init__(
        self,
        config: ClusterConfig | None = None,
        *,
        environment: Environment | None = None,
        host_member: ClusterConfig | None = None,
    ) -> None:
        self.config = config if config is not None else ClusterConfig.local()
        self._metrics = Metrics()
        port = (host_member or self.config).bind
        self._has_fixed_port = environment is None and parse_address(port)[1] != 0
        self._standbys: Standbys | None = None
        with suppress(OSError):  # A read-only container has no temporary folder.
            self._standbys = Standbys(port) if self._has_fixed_port and HAS_FILE_LOCKS else None
        self._finder = Finder(self.config, self._metrics, self._standbys)
        self._processors = build_processors(self.config)
        self._given_environment = environment
        self._environment = environment = environment or system_environment(
            tls=self.config.tls,
            metrics=self._metrics,
            paths=self._finder.stream_paths,
            resolver=self._finder.resolver,
            ports=port_choices(self.config.port_range),
        )
        self._finder.has_dns = environment.has_dns
        self._has_siblings = self._finder.stream_paths is not None
        own = self.config
        if own.admit == "ask" and (self._has_siblings or host_member is not None):
            raise ConfigError(
                'admit="ask" is not for siblings, or workers that share a port: give each member its own'
                " port, or run `cache node --admit ask` and connect the workers with client://"
            )
        if self._has_siblings:  # They share the `data_dir` for their dumps and their log.
            own = own.with_changes(data_dir=None)
        self._name = member_name(own, environment)
        self._id = new_member_id(self._name, environment.seed("generation"))
        self._scope = Scope(self._name)
        self._metrics.gauge("node.tasks", lambda: self._scope.task_count)
        self._shutdown = Scope(f"{self._name}.shutdown")
        self._state = _State.NEW
        self._starting: dict[asyncio.Task[None], None] = {}
        """The task that starts the services, while it runs. It outlives a cancelled `start`."""
        self._transport: Transport | None = None
        self._built: Services | None = None
        """The services. They are built during `start`, once the address is known."""
        self._closed = asyncio.Event()
        self._draining = asyncio.Lock()
        """Guards the hand-over, so that concurrent drains share one drain result."""
        self._drain_result: DrainReceipt | None = None
        self._storage = store_of(own, environment, self._name)
        self._address: Address = self.config.bind
        self._resp_port: Takeover[Address] | None = None
        self._host_settings = host_member
        self._is_beside_port = host_member is not None
        """Whether the configured port is the host member's. This node then only joins a cluster."""
        self._worker: Node | None = None
        """The worker that runs this node, if this node is a host member."""
        self._host_member: Takeover[Node] | None = None
        self._host_seen_at = math.inf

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
        """The address for Redis clients; None if none is configured, or another worker has the port."""
        return None if self._resp_port is None else self._resp_port.held

    @property
    def http_address(self) -> Address | None:
        """The address of the HTTP port; None if none is configured, or another worker has the port."""
        return None if self._http_port is None else self._http_port.held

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

        If the cluster has lost members, this waits without a timeout until it has `member_quorum` again.
        It also waits without a timeout for a live coordinator that accepts no connection.
        With `admit="ask"`, a new member waits here for its approval.

        Cancelling this call acts like `close`: a node that already holds entries drains or dumps them.
        A second cancellation stops it like `abort`.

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
        self._follow_server()
        self._state = _State.STARTING
        self._guard = LoopGuard(self._name)
        watch(self, Node._forked)
        errors: list[Exception] = []
        task = self._scope.spawn(self._try_start(errors), name="start")
        send_heartbeats_during(task, self.config.tombstone_lifetime)  # No load takes longer.
        self._starting[task] = None
        task.add_done_callback(self._starting.pop)
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            # An event loop that ends cancels all tasks. `abort` then dumps only if the node does not serve.
            can_drain = self._state is _State.SERVING or not task.cancelling()
            await (self.close() if can_drain and self._holds_entries() else self.abort())
            raise
        if task.cancelled():
            await self.abort()
        if errors or self._state is not _State.SERVING:
            # The port for Redis clients opens last, when others may have migrated entries here.
            await self.close()
            raise (
                errors[0]
                if errors
                else ClosedError(f"node {self._name} was closed during its start")
            )
        logger.info("node.serving name=%s address=%s", self._name, self._address)

    def _follow_server(self) -> None:
        """Adapt this node's start and leave to the web server whose worker it runs in, if any."""
        defer_sigterm_under_hypercorn()
        attach_to_master()
        follow_uvicorn_stop()
        if not self.config.data or (poll_stop := stop_poller()) is None:
            return
        if self._on_release is None and not loop_thread().is_current:  # No cache closes this node.
            self._on_release = register_async_member(self.close, self._dump_at_exit)
        watching = leave_at_time_limit(poll_stop, loop_thread().exit_early, self._is_leaving)
        self._scope.spawn(watching, name="time_limits")

    def _is_leaving(self) -> bool:
        return self._draining.locked() or self._drain_result is not None

    async def _try_start(self, errors: list[Exception]) -> None:
        try:
            await self._start_services()
        except asyncio.CancelledError:
            # A hook that awaits a cancelled future raises this, too, although nobody cancels the start.
            if not any(task.cancelling() for task in self._starting):
                self._end_failed_start()
            raise
        except Exception as error:  # noqa: BLE001  # `start` raises it.
            errors.append(error)
            self._end_failed_start()

    def _end_failed_start(self) -> None:
        """Reject further entries, and dump the entries that have moved here unless they are on disk."""
        if self._state is not _State.STARTING or self._built is None:
            return
        # `abort` rejects entries, too, but more can arrive before `start` closes the node.
        reject_entries(self._services.replication)
        is_on_disk = self._has_only_loaded_entries() or self._services.dumps.has_given_up_start
        if self._holds_entries() and not is_on_disk:
            self._services.leaving.dump_unfinished_start(reason="the start failed")

    async def _start_services(self) -> None:
        if self.config.setup is not None:
            run_setup(self.config.setup, self)
        if self._storage is not None:
            await self._storage.open()
        self._http = self._build_http_port()  # Its import is slow, and siblings wait after `enter`.
        self.config = await self._finder.enter(self.config)
        transport = await self._listen()
        await self._open_host_member()
        services = self._build(transport)
        await self._open_http_port()
        await self._finder.listening(self._address)
        await services.consensus.open()
        if services.gate is not None:
            await services.gate.open()
        services.dumps.prepare()
        services.leaving.start()  # Before the join, because partitions can move here during it.
        self._is_founder = await services.dumps.join()
        services.consensus.start()
        self._scope.spawn(services.dumps.learn_history(), name="dumps")
        await self._finder.announce()
        await self._stand_by()
        await services.timekeeping.start()
        if services.gate is not None:
            services.gate.approvals.start(self._scope)
        if self._is_founder and await services.dumps.load():
            services.partitions.found()
        services.partitions.start()
        services.upkeep.start()
        services.repair.start()
        services.map_owner.start()
        services.shared_reader.start()
        services.router.start()
        # Visitors and host members use no map. A visitor may have come to examine the outage. A host member's
        # worker joins only after this start, and may be the member that the quorum lacks.
        is_exempt = VISITOR_TAG in self.config.tags or self._worker is not None
        await services.partitions.wait_ready(awaits_quorum=not is_exempt)
        await services.dumps.open()
        if self._state is _State.STARTING:
            self._state = _State.SERVING  # Redis clients may connect immediately.
            await self._open_resp_port()
            services.dumps.discard_copied()

    def _join_rules(self) -> JoinRules:
        """Return the conditions under which this node forms or joins a cluster."""
        worker = self._worker or self
        is_visitor = VISITOR_TAG in self.config.tags  # It holds no data, and has no vote.
        # A worker with a folder for dumps waits for its peers after the join.
        folders = dump_folders(worker.config, self._environment, worker._finder)
        may_miss_peers = self._has_fixed_port and not self._is_beside_port and not folders
        return JoinRules(
            may_form_cluster=not self._is_beside_port,
            awaits_contact_after_refusal=may_miss_peers and bool(worker.config.peers),
            needs_callback=not is_visitor,
            is_on_only_listed_host=is_only_listed(worker._finder.host_member),
            has_recent_dump=partial(
                has_recent_dump, worker.config, self._environment, worker._finder
            ),
        )

    async def _stand_by(self) -> None:
        """List this worker as a successor at the configured port, and meet the others that have joined.

        The port's holder may leave before it has introduced the joining workers to each other, and a new
        holder may miss this one. Each would then form a cluster.
        Each worker adds itself before it reads the list, so at least one of any two finds the other.
        """
        if self._is_beside_port and self._standbys is not None and (port := self._host_settings):
            self._standbys.add(self._address)
            membership = self._services.membership
            unknown = [one for one in self._standbys.find() if one not in membership.addresses()]
            await membership.meet([port.advertise or port.bind, *unknown])

    async def _listen(self) -> Transport:
        transport = self._environment.transport(self.config.bind)
        self._rpc = build_endpoint(
            self.config, self._environment, transport, self._id, self._metrics, self._scope
        )
        self._rpc.guard = self._guard
        self._rpc.set_starting(is_starting=True)
        self._transport = transport
        bound = await transport.listen(self._on_packet, self._rpc.accept)
        self._address = reachable(bound, self.config.advertise)
        self._rpc.address = self._address
        self._finder.resolver.prefers_ipv6 = ":" in parse_address(bound)[0]
        return transport

    async def _open_host_member(self) -> None:
        """Run the member that represents this host, if one is configured, or take it over later.

        It starts before this node joins, so that hosts that start together form a single cluster.
        """
        self._host_settings = self._finder.host_member or self._host_settings
        if self._host_settings is None:
            return
        self._host_member = Takeover("host_member", self._start_host_member, Node.wait_closed)
        await self._open_or_wait(self._host_member)

    async def _start_host_member(self) -> Node:
        """Start the member that represents this host.

        Raises:
            OSError: another process has its port.
            ConfigError: that process is not a member of this cluster.
        """
        config = self._host_settings
        assert config is not None, "or there is nothing to take over"
        try:
            require_free(config.bind)
        except OSError as error:
            if error.errno == errno.EADDRINUSE and self._is_host_missing(config):
                raise ConfigError(
                    f"a hung worker or another program has {config.bind}, where other hosts look for this"
                    " one; stop it, or choose another port for this host, on all hosts"
                ) from error
            raise
        # Once this node has joined, the host member can join through it without waiting for other hosts.
        joined = self._state is _State.SERVING
        peers = (self._address,) if joined else await self._finder.find_unexpanded()
        siblings, folder = self.config.discovery, self._finder.log_folder
        if isinstance(siblings, Siblings) and folder is not None:
            # The host has one log, even if this process has another `data_dir` than its users.
            folder = folder_in_use(folder, siblings.log_link())
            make_folders(folder)
            config = config.with_changes(data_dir=str(folder / str(config.name)))
        node = Node(config.with_changes(peers=peers), environment=self._given_environment)
        node._worker = self
        self._finder.resolver.share_with(node._finder.resolver)
        await node.start()
        if isinstance(siblings, Siblings) and folder is not None:
            record_host_folder(folder, siblings.log_link())
        if self._is_beside_port and self._is_leaving():
            node._services.membership.announce_leaving()
        return node

    def _awaits_worker(self) -> bool:
        """Return whether this is a host member whose worker does not serve yet, or is not in its view."""
        if (worker := self._worker) is None:
            return False
        is_in_view = any(one.id == worker.id for one in self._services.membership.members())
        if worker._state is _State.STARTING or not is_in_view:
            return True
        return worker._services.replication.awaits_dumps

    def _dump_reader(self) -> MemberId | None:
        """Return this member's id, or None if other hosts must wait for another process of this host."""
        is_unread = leaves_dumps_unread(self.config, self._environment, self._finder)
        return None if is_unread else self._id

    def _address_of_port(self, config: ClusterConfig) -> Address:
        """Return the address of the member at the shared port. `config.bind` may have a host name."""
        bound = format_address(parse_address(self._address)[0], parse_address(config.bind)[1])
        return reachable(bound, config.advertise)

    def _is_host_missing(self, config: ClusterConfig) -> bool:
        """Return whether the host member has not been in view for longer than a start takes."""
        now, address = self._environment.clock.monotonic(), self._address_of_port(config)
        if self._state is not _State.SERVING or any(
            one.address == address for one in self.members()
        ):
            self._host_seen_at = now
        return now - self._host_seen_at > config.join_timeout

    async def _open_or_wait(self, port: Takeover[Any]) -> None:  # Any: what it opens is not used
        """Open a port that only one process of this host can have, or take it over later."""
        await port.attempt()
        self._scope.spawn(port.keep(), name=port.name)

    def _on_packet(self, source: Address, payload: bytes) -> None:
        if self._built is not None:
            self._services.membership.receive_packet(source, payload)

    def _build(self, transport: Transport) -> Services:
        services = self._built = build_services(
            NodeContext(
                config=self.config,
                environment=self._environment,
                metrics=self._metrics,
                scope=self._scope,
                guard=self._guard,
                finder=self._finder,
                join_rules=self._join_rules(),
                storage=self._storage,
                member=self._id,
                worker=(self._worker or self).id,
                dump_reader=(self._worker or self)._dump_reader,
                awaits_worker=self._awaits_worker,
                address=self._address,
                transport=transport,
                rpc=self._rpc,
                processors=self._processors,
                map_of=self.map,
                inspect=self.inspect,
                drain=self._drain_remotely,
            )
        )
        self._rpc.set_starting(is_starting=False)
        services.membership.subscribe(self._on_members)
        if services.gate is not None:
            services.gate.on_waiting = self._on_members
        services.partitions.subscribe(lambda old, new: self._fail_calls_to_dead())
        self._on_members()
        for listener in self._on_built:
            listener(services)
        return services

    async def _open_resp_port(self) -> None:
        """Serve Redis clients if `resp_bind` is configured."""
        server, bind = self._services.resp, self.config.resp_bind
        if server is None or bind is None:
            return
        check_interval = self.config.join_timeout
        port = SharedPort(bind, server.start, self._members_of_host, self._rpc, check_interval)
        self._resp_port = Takeover("resp_port", port.open)
        self._metrics.gauge(GAUGE, lambda: parse_address(self.resp_address or "-:0")[1])
        if self._has_siblings or self._host_settings is not None:
            await self._open_or_wait(self._resp_port)
        else:
            await self._resp_port.open()

    def _build_http_port(self) -> HttpPort | None:
        if (bind := self.config.http_bind) is None:
            return None

        async def review(action: str, name: str) -> object:
            if action == "pending":
                return [asdict(one) for one in await self.pending()]
            return await (self.approve(name) if action == "approve" else self.reject(name))

        return build_http_port(
            self.config,
            bind,
            observer=self.observer(),
            review=review,
            work=lambda: self.work_link.board,
            why_unready=self._why_unready,
        )

    async def _open_http_port(self) -> None:
        """Serve HTTP if `http_bind` is configured. The probes respond while the node still joins."""
        if self._http is None or (bind := self.config.http_bind) is None:
            return
        self._services.monitoring.meter.start(math.inf)
        check_interval = self.config.join_timeout
        port = SharedPort(
            bind, self._http.start, self._members_of_host, self._rpc, check_interval, "http"
        )
        self._http_port = Takeover("http_port", port.open)
        self._metrics.gauge("http.port", lambda: parse_address(self.http_address or "-:0")[1])
        if self._has_siblings or self._host_settings or PROCESS_TAG in self.config.tags:
            await self._open_or_wait(self._http_port)
        else:
            await self._http_port.open()

    def _why_unready(self) -> str | None:
        """Return why this process should get no traffic, or None. Another member's death is no reason."""
        if self._state is not _State.SERVING:
            return f"not ready: the member is {self._state}"
        if refusal := self._services.membership.standing().refusal:
            return f"not ready: {refusal}"
        inspection = self._services.inspection
        if not inspection.has_met_others and (missing := inspection.missing_members()):
            wanted = self.config.min_members
            return f"not ready: {wanted - missing} of {wanted} members have joined (min_members)"
        # The workers of a host share the port, so one that leaves responds for those that stay.
        siblings = self._members_of_host() if self._has_siblings else []
        if self._is_leaving() and not any(one.holds_data and not one.leaving for one in siblings):
            return "not ready: the member is leaving"
        # A rollout stops the next pod when this one is ready. Only a pod's oldest worker waits.
        local = self._services.membership.local()
        pod = [one for one in siblings if tagged_hostname(one.tags) == tagged_hostname(local.tags)]
        is_first = not any(one.holds_data and one.seniority < local.seniority for one in pod)
        if is_first and not inspection.has_seen_no_transfer:
            return "not ready: partitions have been moving since this member joined"
        return None

    def _members_of_host(self) -> list[Member]:
        """Return the other members that run on this host."""
        local = self._services.membership.local()
        others = [member for member in self._services.membership.members() if member.id != local.id]
        return [member for member in others if member.host == local.host]

    def _on_members(self) -> None:
        """Fail the calls to members that are gone, and update the quorums."""
        self._fail_calls_to_dead()
        members = self._services.membership.members()
        if any(one.has_lower_quorum for one in members):
            self._services.replication.has_lower_quorum = True
        counts = [one.replica_count for one in members if one.holds_data]
        self._services.replication.set_replica_counts(counts)
        standing = self._services.membership.standing()
        self._services.replication.awaits_approval = standing.awaits_approval
        self._services.replication.set_quorum(reached=standing.refusal is None)

    def _fail_calls_to_dead(self) -> None:
        """Fail pending and future calls to members that are gone."""
        listed = self._services.partitions.table.addresses
        self._rpc.set_dead(self._services.membership.dead_addresses(listed))

    async def drain(self) -> DrainReceipt:
        """Migrate all replicas to other members, leave the cluster and close.

        Takes at most slightly longer than `config.leave_timeout`, plus up to 9 s if a store hangs.
        Operations continue during the migration.
        A second call returns the same result. Cancelling the call that migrates stops the node like `abort`.
        The node first writes its dump if no other member stays, or if all tasks of the loop are cancelled.

        Raises:
            ClosedError: the node is not running.
        """
        if self._drain_result is None:
            self._require_serving()
            self._guard.check()
        try:
            return await self._hand_over()
        finally:
            if not self._draining.locked():  # Otherwise another call is still migrating.
                await self.abort()

    async def close(self) -> None:
        """Drain, then stop; idempotent. See `drain` for cancellation.

        A running `start` is interrupted, unless the node already holds entries. That start finishes first,
        because the members that migrated them here may be gone. If no partition table lists the node after
        half of `config.leave_timeout`, it writes a dump instead of draining.
        """
        with anyio_shield():
            if self._state is _State.STARTING and self._starting and self._holds_entries():
                await self._finish_start()
            if self._state is _State.SERVING:
                with suppress(ClosedError):  # A concurrent call stopped the node.
                    await self.drain()
            else:
                await self.abort()
            if self._state is _State.CLOSED:  # Another task may still be stopping the node.
                await self._closed.wait()

    async def _finish_start(self) -> None:
        """Wait for the running start of a node that closes. A cancellation stops the node.

        The start's wait for a table has no timeout, so the node dumps its entries if none arrives.
        """
        self._guard.check()
        self._services.dumps.is_closing = True
        starting = list(self._starting)
        try:
            await asyncio.wait(starting, timeout=self.config.leave_timeout / 2)
            if self._id in self._services.partitions.table.addresses:
                await asyncio.wait(starting)
            elif self._state is _State.STARTING:
                self._services.leaving.dump_unfinished_start(reason="no table arrived")
        except asyncio.CancelledError:
            # At the end of the event loop, `abort` dumps only if the node does not serve yet.
            must_drain = self._state is _State.SERVING and not self._services.leaving.has_tasks
            await (self.close() if must_drain else self.abort())
            raise

    def _holds_entries(self) -> bool:
        """Return whether this starting node may have the only replica of an entry.

        A joining node can become an owner before its first table arrives.
        """
        if self._built is None:
            return False
        if self._has_only_loaded_entries() and not self._built.partitions.table.held_by(self._id):
            return False
        return any(replica.entry_count for replica in self._built.replication.replicas.values())

    def _has_only_loaded_entries(self) -> bool:
        """Return whether all entries of this starting node come from dumps, which stay on disk.

        A founder can have entries that are in no dump, because a running cluster may move partitions to it.
        """
        return self._is_founder and not self._services.replication.has_received_entries

    async def abort(self) -> None:
        """Stop immediately, without migrating data or sending a leave message; idempotent.

        If the end of the event loop has cancelled the start, the node first dumps what it has taken over.
        """
        if self._state in (_State.CLOSED, _State.FORKED):
            return
        if self._state is not _State.NEW:
            self._guard.check()
        is_starting, self._state = self._state is _State.STARTING, _State.CLOSED
        try:
            if self._built is not None and self._drain_result is None:
                reject_entries(self._services.replication)
            if is_starting and self._holds_entries() and not self._services.leaving.has_tasks:
                self._services.leaving.dump_unfinished_start()
            await cancel_and_wait(self._starting)
        finally:
            await self._release()

    async def _release(self) -> None:
        # The steps run from the last to the first. Each runs even if another fails or is cancelled.
        async with AsyncExitStack() as steps:
            steps.callback(logger.info, "node.closed name=%s", self._name)
            if self._on_release is not None:
                steps.callback(self._on_release)
            steps.push_async_callback(self._shutdown.close)
            steps.callback(self._closed.set)
            if self._storage is not None:
                steps.push_async_callback(self._storage.close)
            if self._transport is not None:
                steps.push_async_callback(self._transport.close)
                steps.push_async_callback(self._rpc.close)
            if self._built is not None:
                steps.callback(self._services.dumps.folder.unlock)
            steps.push_async_callback(self._abort_host_member)
            if self._http is not None:
                steps.push_async_callback(self._http.close)
            if self._built is not None:
                steps.callback(self._services.upkeep.stop)
            steps.push_async_callback(self._scope.close)
            steps.push_async_callback(self._finder.withdraw)
            if self._built is not None:
                steps.push_async_callback(self._stop_services)
                if self._services.resp is not None:
                    steps.push_async_callback(self._services.resp.close)

    async def _stop_services(self) -> None:
        self._services.shared_reader.close()
        self._services.map_owner.shared.close()
        self._services.membership.close()
        self._services.consensus.stop()
        self._services.maps.stop()
        self._services.topics.close()
        self._services.events.close()
        self._services.replication.retire()
        self._services.replication.set_quorum(reached=False)
        await self._services.maps.close()

    async def _abort_host_member(self) -> None:
        if self._host_member is not None and self._host_member.held is not None:
            # It sends no leave message, because another process is about to run the host member.
            await self._host_member.held.abort()

    def _dump_at_exit(self) -> None:
        """Keep the entries if the loop has ended first, as after a second `SystemExit` in `asyncio.run`."""
        has_taken_over = self._state is _State.STARTING and self._holds_entries()
        loop = self._guard.loop
        if not (has_taken_over or self._state is _State.SERVING) or not loop or loop.is_running():
            return
        if self._services.leaving.dump_without_loop() and not loop.is_closed():
            # A later exit handler may run the loop again. No backup or dump would get a write then.
            self._state = _State.CLOSED
            self._services.replication.retire()
            reject_entries(self._services.replication)
            loop.call_soon(lambda: self._shutdown.spawn(self._release(), name="release"))

    def _forked(self) -> None:
        """Reject all further use in a forked child, because the member stays with the parent.

        The transport releases its sockets by itself.
        """
        if self._state is _State.CLOSED:
            return
        self._state = _State.FORKED
        self._guard.forked()
        if self._built is not None:
            self._services.map_owner.shared.detach()  # First, because the rest would withdraw entries.
            self._services.shared_reader.close()
            self._services.membership.close()
            self._services.maps.near.close()
            # A child has no event loop on which to notify listeners.
            self._services.replication.on_serving = None
            self._services.replication.set_quorum(reached=False)

    async def wait_closed(self) -> None:
        """Return when the node has closed, for whatever reason (for example a remote drain)."""
        await self._closed.wait()

    async def _hand_over(self) -> DrainReceipt:
        async with self._draining:
            if self._drain_result is None:
                self._require_serving()
                if self._is_beside_port and self._host_member and self._host_member.held:
                    # The host member ends with this node.
                    self._host_member.held._services.membership.announce_leaving()
                leaving = self._services.leaving
                try:
                    self._drain_result = await leaving.hand_over()
                except (asyncio.CancelledError, SystemExit, KeyboardInterrupt) as error:
                    # If another member stays, a cancellation of this call alone acts like `abort`.
                    is_exit = not (isinstance(error, asyncio.CancelledError) and leaving.has_tasks)
                    if (is_exit or not leaving.has_successor()) and self._state is _State.SERVING:
                        leaving.dump_at_once()
                    raise
                logger.info("node.drained name=%s receipt=%s", self._name, self._drain_result)
                # After a dump, no owner may be left, so a wait would only delay the successors.
                can_reply = leaving.has_tasks and not self._drain_result.dumped
                if self._services.resp is not None and can_reply:
                    await self._services.resp.finish()
            return self._drain_result

    async def _drain_remotely(self) -> dict[str, Any]:  # Any: MessagePack values
        result = await self._hand_over()
        asyncio.get_running_loop().call_later(DRAIN_REPLY_DELAY, self._close_soon)
        return asdict(result)

    def _close_soon(self) -> None:
        if self._state is _State.SERVING:
            self._shutdown.spawn(self.abort(), name="abort")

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
        return self._services.maps.open(name, ttl=ttl, serializer=serializer, near_cache=near_cache)

    @property
    def consistent(self) -> Consistent:
        """The structures that stay consistent through failures, by Raft or a shared log, see `Consistent`.

        Raises:
            ClosedError: the node is not running.
        """
        self._require_serving()
        if not self._has_used_consistent:
            self._has_used_consistent = True
            self._warn_if_port_is_shared()
        return self._services.consistent

    def _warn_if_port_is_shared(self) -> None:
        """Warn that the consistent structures of workers with one fixed port do not survive a deploy."""
        is_shared = self._is_beside_port or (self._standbys is not None and self._standbys.find())
        if is_shared and not self._has_siblings:
            logger.warning(
                "consistent.shared_port bind=%s: several workers share this address, so a reload or the"
                " loss of one host can lose all consistent structures, and their counters and ids then"
                " restart; write cluster://siblings/NAME, with peers= on several hosts",
                (self._host_settings or self.config).bind,
            )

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
        services = self._services
        if not reliable:
            limit = self.config.limits.value_bytes_max
            return Topic(name, services.topics, value_limit=limit)
        return ReliableTopic(
            name,
            services.router,
            capacity=capacity,
            capacity_bytes=capacity_bytes,
        )

    def topics(self, pattern: str = "*") -> TopicPattern:
        """Return the topics that match a pattern with `*`, `?`, `[a-z]`, `[^a-z]` and backslash escapes."""
        self._require_serving()
        return TopicPattern(pattern, self._services.topics)

    def topic_counts(self) -> TopicCounts:
        """Return the subscriber counts of the cluster's topics and patterns, as known to this member."""
        self._require_serving()
        return self._services.topics.counts()

    def events(self, *, queue_max: int = COUNT_MAX) -> ClusterEvents:
        """Return an async iterator over the cluster events that this member sees from now on.

        Args:
            queue_max: the limit of unread events. Beyond it, the oldest are replaced by `EventsMissed`.
        """
        self._require_serving()
        return self._services.events.open(queue_max)

    def register_processor(self, name: str, function: Processor) -> None:
        """Let `DistributedMap.execute` run `function` on keys that this member owns.

        Register the same functions on every member before it starts, because any member may own a key.

        Args:
            name: the name that callers pass to `execute`.
            function: receives a `MutableEntry` and the arguments of `execute`. It runs in the node's event
                loop, so it must be fast, and must neither do I/O nor await.

        Raises:
            ConfigError: the name is invalid or belongs to another function, or the function is async.
        """
        self._processors.register(name, function)

    def members(self) -> list[Member]:
        """Return the live members, oldest first, this one included."""
        self._require_serving()
        return self._services.membership.members()

    async def pending(self) -> list[JoinRequest]:
        """Return the requests to join that wait for a decision, oldest first. See docs/approval.md.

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
        return self._services.partitions.table

    def stats(self) -> NodeStats:
        """Return a snapshot of this node."""
        self._require_serving()
        return self._services.inspection.stats()

    def merge_reports(self) -> list[MergeReport]:
        """Return the latest 16 reports of merges after splits in this member's partitions, oldest first."""
        self._require_serving()
        return self._services.repair.merges.reports()

    def observer(self) -> Observer:
        """Return an object that describes the whole cluster, with the data of the dashboard."""
        return build_observer(lambda: self._address, lambda: self._rpc, self.inspect)

    def with_services(self, listener: Callable[[Services], None]) -> None:
        """Pass the services to `listener`: now, or as soon as `start` has built them.

        `telemetry.instrument` uses them. They are not part of the API.
        """
        if self._built is None:
            self._on_built += (listener,)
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
