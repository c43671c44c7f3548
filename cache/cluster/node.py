"""One member of the cluster, inside the application's process: builds the services and starts and stops them.

Order of start: store, network, groups of consensus, membership, dumps, table, copies, then the node counts
as ready.
Order of stop: hand everything over, say goodbye, end tasks, close network and store. `services` constructs
the services.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import math
from dataclasses import asdict
from types import TracebackType
from typing import Any, Final, Self

from cache.cluster.config import ClusterConfig
from cache.cluster.config.checks import port_choices
from cache.cluster.consistent.consistent import Consistent
from cache.cluster.discovery.finder import Finder
from cache.cluster.discovery.standbys import Standbys
from cache.cluster.environment import Environment, member_name, store_of
from cache.cluster.ids import Address, MemberId, format_address, new_member_id, parse_address
from cache.cluster.inspection import NodeStats
from cache.cluster.leaving import DrainReceipt
from cache.cluster.loop_guard import LoopGuard
from cache.cluster.maps.map import DistributedMap
from cache.cluster.membership.members import Member
from cache.cluster.messaging import Messaging
from cache.cluster.near.settings import NearCache
from cache.cluster.owner.builtin import BUILTIN
from cache.cluster.owner.processors import Processor, Processors
from cache.cluster.partitions.table import Table
from cache.cluster.replication.merges import MergeReport
from cache.cluster.resp.client import Shared
from cache.cluster.resp.port import GAUGE, SharedPort
from cache.cluster.resp.processors import PROCESSORS
from cache.cluster.resp.server import RespServer
from cache.cluster.scope import Scope
from cache.cluster.services import NodeContext, build_services
from cache.cluster.setup import run_setup
from cache.cluster.system import system_environment
from cache.cluster.takeover import Takeover, require_free
from cache.cluster.transport.rpc import RpcEndpoint
from cache.durations import DEFAULT
from cache.errors import ClosedError, ConfigError
from cache.file_locks import HAS_FILE_LOCKS
from cache.forks import watch
from cache.keys import Ttl
from cache.metrics import Metrics
from cache.serializers import Serializer

logger = logging.getLogger(__name__)

FAREWELL_INTERVAL: Final = 0.25
"""Seconds for the receipt of a remote drain to reach its caller before the node closes."""


class Node(Messaging):
    """An embedded cluster member. Use as `async with Node(config) as node:`.

    Entering returns only when the node can serve, or raises: `JoinRefusedError` when a peer refuses it,
    `OSError` when the address cannot be bound, `ConfigError` when a TLS file is bad. With a `data_dir` and no
    `name`, making one reads its name there, and raises `StorageError` when it cannot. Leaving drains: the
    data moves to the other members first, within `config.leave_timeout`.

    Args:
        config: its settings; `ClusterConfig.local()` by default.
        environment: where clock, randomness and network come from; the real world by default.
        host_member: settings of a second member, which one process of this host runs at a time. This node
            runs it as soon as its port is free.
    """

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
        is_shared = environment is None and HAS_FILE_LOCKS and parse_address(port)[1] != 0
        self._standbys = Standbys(port) if is_shared else None
        self._finder = Finder(self.config, self._metrics, self._standbys)
        value_limit = self.config.limits.value_bytes_max
        self._processors = Processors({**BUILTIN, **PROCESSORS}, value_limit=value_limit)
        self._given_environment = environment
        if environment is None:
            environment = system_environment(
                tls=self.config.tls,
                metrics=self._metrics,
                paths=self._finder.stream_paths,
                ports=port_choices(self.config.port_range),
            )
        self._environment = environment
        self._has_siblings = self._finder.stream_paths is not None
        own = self.config
        if self._has_siblings:  # The folder is the host's, see `Presence.host_folder`.
            own = own.with_changes(data_dir=None)
        self._name = member_name(own, environment)
        self._id = new_member_id(self._name, environment.seed("generation"))
        self._scope = Scope(self._name)
        self._metrics.gauge("node.tasks", lambda: self._scope.task_count)
        self._farewell = Scope(f"{self._name}.farewell")
        self._state = "new"
        self._closed = asyncio.Event()
        self._draining: asyncio.Future[DrainReceipt] | None = None
        self._storage = store_of(own, environment, self._name)
        self._address: Address = self.config.bind
        self._resp: RespServer | None = None
        self._resp_port: Takeover[Address] | None = None
        self._host_settings = host_member
        self._is_beside_port = host_member is not None
        """Such a node never begins a cluster, because every worker would begin one of its own."""
        self._host_member: Takeover[Node] | None = None
        self._host_seen_at = math.inf

    # -- identity ----------------------------------------------------------------------------

    @property
    def name(self) -> str:
        """Name of this member."""
        return self._name

    @property
    def id(self) -> MemberId:
        """Id of this life of the member."""
        return self._id

    @property
    def address(self) -> Address:
        """Where other members reach this node; usable as a peer once started."""
        return self._address

    @property
    def resp_address(self) -> Address | None:
        """Where Redis clients reach this node; None if nothing is configured, or a sibling has the port."""
        return None if self._resp_port is None else self._resp_port.held

    def __repr__(self) -> str:
        return f"<Node {self._name} at {self._address} {self._state}>"

    # -- life --------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.close()

    async def start(self) -> None:
        """Bind, join and get ready to serve.

        Raises:
            JoinRefusedError: a peer refused this node; both sides log the reason.
            UnavailableError: members run, but none let this node in within `join_timeout`.
            OSError: the address cannot be bound.
            ConfigError: a file of `config.tls` cannot be read or used; names the field. Or
                `config.discovery` or `config.setup` cannot be used, or no dump can be written to
                `config.dump_dir`.
            StorageError: `config.data_dir` is another member's or a copy of it, in use, damaged, or
                cannot be written.
        """
        if self._state != "new":
            raise ClosedError(f"node {self._name} was started before; make a new one")
        self._state = "starting"
        self._home = LoopGuard(self._name)
        watch(self, Node._forked)
        try:
            if self.config.setup is not None:
                run_setup(self.config.setup, self)
            if self._storage is not None:
                await self._storage.open()
            self.config = await self._finder.enter(self.config)
            await self._listen()
            await self._stand_for_host()
            self._build()
            await self._finder.listening(self._address)
            await self._consensus.open()
            self._dumps.prepare()
            self._membership.may_begin = not self._is_beside_port
            # Whoever loads dumps may stand still for a moment, and serves what is in them.
            patience = self.config.leave_timeout if self._dumps.others_load() else 0.0
            has_begun = await self._membership.join(self.config.join_timeout + patience)
            self._consensus.start()
            await self._finder.announce()
            if self._is_beside_port and self._standbys is not None:
                self._standbys.add(self._address)
            await self._timekeeping.start()
            if has_begun and await self._dumps.load():
                self._partitions.found()
            self._partitions.start()
            self._services.upkeep.start()
            self._repair.start()
            self._structures.start()
            await self._partitions.wait_ready()
            await self._dumps.open()
            await self._open_front_door()
            self._dumps.discard_copied()
        except BaseException:
            await self.abort()
            raise
        self._state = "serving"
        logger.info("node.serving name=%s address=%s", self._name, self._address)

    async def _listen(self) -> None:
        environment = self._environment
        self._transport = environment.transport(self.config.bind)
        self._rpc = RpcEndpoint(
            transport=self._transport,
            config=self.config,
            member=self._id,
            clock=environment.clock,
            rng=environment.seed("rpc"),
            metrics=self._metrics,
            scope=self._scope,
        )
        self._rpc.home = self._home
        bound = await self._transport.listen(self._on_packet, self._rpc.accept)
        self._address = _reachable(bound, self.config.advertise)
        self._rpc.address = self._address

    async def _stand_for_host(self) -> None:
        """Run the member that stands for this host, if there is to be one, or take it over later.

        It comes first, so that hosts that start together are one cluster from the beginning.
        """
        self._host_settings = self._finder.host_member or self._host_settings
        if self._host_settings is None:
            return
        self._host_member = Takeover("host_member", self._start_host_member, Node.wait_closed)
        await self._open_or_wait(self._host_member)

    async def _start_host_member(self) -> Node:
        """Start that member.

        Raises:
            OSError: another process has its port.
            ConfigError: that process is no member of this cluster.
        """
        config = self._host_settings
        assert config is not None, "or there is nothing to take over"
        try:
            require_free(config.bind)
        except OSError as error:
            if error.errno == errno.EADDRINUSE and self._is_host_missing(config):
                raise ConfigError(
                    f"another program has {config.bind}, where other hosts look for this one; end it, or"
                    " choose another port for this host, on all hosts"
                ) from error
            raise
        # Once this node has joined, other hosts need not be asked, nor waited for.
        joined = self._state == "serving"
        peers = (self._address,) if joined else await self._finder.find()
        node = Node(config.with_changes(peers=peers), environment=self._given_environment)
        await node.start()
        if self._is_beside_port and self._draining is not None:
            node._membership.announce_leaving()
        return node

    def _is_host_missing(self, config: ClusterConfig) -> bool:
        """Return whether the host's own member has not been in view for longer than a start takes."""
        now, address = (
            self._environment.clock.monotonic(),
            _reachable(config.bind, config.advertise),
        )
        if self._state != "serving" or any(one.address == address for one in self.members()):
            self._host_seen_at = now
        return now - self._host_seen_at > config.join_timeout

    async def _open_or_wait(self, port: Takeover[Any]) -> None:  # Any: what it opens is not used
        """Open a port that only one process of this host can have, or take it over later."""
        await port.attempt()
        self._scope.spawn(port.keep(), name=port.name)

    def _on_packet(self, source: Address, payload: bytes) -> None:
        if hasattr(self, "_membership"):
            self._membership.receive_packet(source, payload)

    def _build(self) -> None:
        services = self._services = build_services(
            NodeContext(
                config=self.config,
                environment=self._environment,
                metrics=self._metrics,
                scope=self._scope,
                home=self._home,
                finder=self._finder,
                storage=self._storage,
                member=self._id,
                address=self._address,
                transport=self._transport,
                rpc=self._rpc,
                processors=self._processors,
                map_of=self.map,
                inspect=self.inspect,
                drain=self._drain_remotely,
            )
        )
        self._membership = services.membership
        self._partitions = services.partitions
        self._timekeeping = services.timekeeping
        self._replication = services.replication
        self._repair = services.repair
        self._structures = services.structures
        self._consensus = services.consensus
        self._consistent = services.consistent
        self._maps = services.maps
        self._messaging = services.messaging
        self._dumps = services.dumps
        self._leaving = services.leaving
        self._inspection = services.inspection
        self._rpc.on_refused = self._membership.report_refused
        self._rpc.on_lost = self._membership.report_lost
        self._membership.subscribe(self._on_members)
        self._partitions.subscribe(lambda old, new: self._give_up_the_dead())
        self._on_members()

    async def _open_front_door(self) -> None:
        """Serve Redis clients, where that is asked for."""
        if self.config.resp_bind is None:
            return
        self._state = "serving"  # Clients are let in at once.
        shared = Shared(
            config=self.config,
            clock=self._environment.clock,
            metrics=self._metrics,
            map_of=self.map,
            stats=self.stats,
            topics=self._messaging.topics,
        )
        self._resp = RespServer(shared)
        bind, patience = self.config.resp_bind, self.config.join_timeout
        port = SharedPort(bind, self._resp.start, self._members_of_host, self._rpc, patience)
        self._resp_port = Takeover("resp_port", port.open)
        self._metrics.gauge(GAUGE, lambda: parse_address(self.resp_address or "-:0")[1])
        if self._has_siblings or self._host_settings is not None:
            await self._open_or_wait(self._resp_port)
        else:
            await self._resp_port.open()

    def _members_of_host(self) -> list[Member]:
        """Return the other members that run on this host."""
        local = self._membership.local()
        others = [member for member in self._membership.members() if member.id != local.id]
        return [member for member in others if member.host == local.host]

    def _on_members(self) -> None:
        """Follow membership: give up calls to members that are gone, and watch the member quorum."""
        self._give_up_the_dead()
        count = len(self._membership.members())
        self._replication.set_quorum(reached=count >= self.config.member_quorum)

    def _give_up_the_dead(self) -> None:
        """Wake whoever waits for a member that is gone, and let nobody wait for it again."""
        listed = self._partitions.table.addresses
        self._rpc.set_dead(self._membership.dead_addresses(listed))

    async def drain(self) -> DrainReceipt:
        """Hand every copy over to other members, leave the cluster and close.

        Returns within `config.leave_timeout` and a little; operations go on meanwhile. Calling it again
        gives the same receipt.

        Raises:
            ClosedError: the node is not running.
        """
        receipt = await self._hand_over()
        await self.abort()
        return receipt

    async def close(self) -> None:
        """Drain, then stop; idempotent."""
        if self._state == "serving":
            await self.drain()
        else:
            await self.abort()

    async def abort(self) -> None:
        """Stop at once, without handing anything over or saying goodbye; idempotent."""
        if self._state in ("closed", "forked"):
            return
        if hasattr(self, "_home"):
            self._home.check()
        self._state = "closed"
        if self._resp is not None:
            await self._resp.close()
        if hasattr(self, "_maps"):
            self._membership.close()
            self._consensus.stop()
            self._maps.stop()
            self._messaging.close()
            self._replication.retire()
            self._replication.set_quorum(reached=False)
            await self._maps.close()
        await self._finder.withdraw()
        await self._scope.close()
        if self._host_member is not None and self._host_member.held is not None:
            # Without a goodbye: the host stays a member, which another process runs in a moment.
            await self._host_member.held.abort()
        if hasattr(self, "_dumps"):
            self._dumps.close()
        if hasattr(self, "_rpc"):
            await self._rpc.close()
            await self._transport.close()
        if self._storage is not None:
            await self._storage.close()
        self._closed.set()
        await self._farewell.close()
        logger.info("node.closed name=%s", self._name)

    def _forked(self) -> None:
        """Refuse everything: this process is a child, and the member is its parent.

        The transport has let go of its sockets by itself.
        """
        if self._state == "closed":
            return
        self._state = "forked"
        self._home.forked()
        if hasattr(self, "_maps"):
            self._membership.close()
            self._maps.near.close()
            # Nobody follows a child, nor has it a loop to tell.
            self._replication.on_serving = None
            self._replication.set_quorum(reached=False)

    async def wait_closed(self) -> None:
        """Return when the node has closed, for whatever reason (for example a remote drain)."""
        await self._closed.wait()

    async def _hand_over(self) -> DrainReceipt:
        if self._draining is not None:
            return await asyncio.shield(self._draining)
        self._require_serving()
        self._home.check()
        draining = self._draining = asyncio.get_running_loop().create_future()
        if self._is_beside_port and self._host_member and self._host_member.held:
            self._host_member.held._membership.announce_leaving()  # It ends with this node.
        try:
            receipt = await self._leaving.hand_over()
            draining.set_result(receipt)
        finally:
            if not draining.done():
                draining.cancel()
        logger.info("node.drained name=%s receipt=%s", self._name, receipt)
        return receipt

    async def _drain_remotely(self) -> dict[str, Any]:  # Any: MessagePack values
        receipt = await self._hand_over()
        asyncio.get_running_loop().call_later(FAREWELL_INTERVAL, self._close_soon)
        return asdict(receipt)

    def _close_soon(self) -> None:
        if self._state == "serving":
            self._farewell.spawn(self.abort(), name="abort")

    # -- use ---------------------------------------------------------------------------------

    def map(
        self,
        name: str,
        *,
        ttl: Ttl = DEFAULT,
        serializer: Serializer | None = None,
        near_cache: NearCache | None = None,
    ) -> DistributedMap[Any]:
        """Return the cluster's map of that name; the options are those of this handle.

        Args:
            name: the same on every member.
            ttl: default for writes.
            serializer: how values become bytes; MessagePack by default, see `SignedPickle`.
            near_cache: keep copies of entries that other members own, see `NearCache`; handles of one
                map on this node share them.

        Raises:
            ClosedError: the node is not running.
            ConfigError: the name is empty or over 128 characters, or `near_cache` cannot be had.
        """
        # Any: the caller annotates the value type, `users: DistributedMap[User] = node.map("users")`.
        self._require_serving()
        return self._maps.open(name, ttl=ttl, serializer=serializer, near_cache=near_cache)

    @property
    def consistent(self) -> Consistent:
        """Structures that stay consistent whatever fails, see `Consistent`.

        Raises:
            ClosedError: the node is not running.
        """
        self._require_serving()
        return self._consistent

    def register_processor(self, name: str, function: Processor) -> None:
        """Let `DistributedMap.execute` run `function` on keys that this member owns.

        Register the same functions on every member, before it starts: any of them may come to own a key.

        Args:
            name: by which `execute` calls it.
            function: called with a `MutableEntry` and the arguments of `execute`, in the node's event loop:
                quick, without input or output, and it must not await.

        Raises:
            ConfigError: a bad name, one that another function has, or an async function.
        """
        self._processors.register(name, function)

    def members(self) -> list[Member]:
        """Return the live members, oldest first, this one included."""
        self._require_serving()
        return self._membership.members()

    def partition_table(self) -> Table:
        """Return the partition table this member goes by."""
        self._require_serving()
        return self._partitions.table

    def stats(self) -> NodeStats:
        """Return a snapshot of this node."""
        self._require_serving()
        return self._inspection.stats()

    def merge_reports(self) -> list[MergeReport]:
        """Return what this member, as owner, merged after splits; the latest 16, oldest first."""
        self._require_serving()
        return self._repair.merges.reports()

    def inspect(self, what: str) -> Any:  # Any: MessagePack values
        """Answer a question about this node.

        `what` is one of "status", "members", "table", "stats", "digests", "lost" (partitions), "merges",
        "consensus", "consensus:states" (digests), "consensus:members" (voters), "copies:<map>:<hex key>",
        "keys:<map>".
        """
        self._require_serving()
        return self._inspection.answer(what)

    def _require_serving(self) -> None:
        if self._state == "forked":
            self._home.check()
        if self._state != "serving":
            raise ClosedError(f"node {self._name} is {self._state}; start it (or make a new one)")


def _reachable(bound: Address, advertised: Address | None) -> Address:
    """Return where others reach a bound address.

    Raises:
        ConfigError: it is a wildcard, which nobody can connect to.
    """
    host, port = parse_address(bound)
    if advertised is not None:
        named, known = parse_address(advertised)
        return format_address(named, known or port)
    if host in ("0.0.0.0", "::"):  # noqa: S104  (compared, not bound)
        raise ConfigError(f"bind={bound!r}: set advertise, others cannot reach a wildcard address")
    return bound
