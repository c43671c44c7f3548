"""`Node`: the methods of every node. A *part* from `hosting/` is behind it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, Self, overload

from cache.api import Cache
from cache.cluster.config import ClusterConfig
from cache.cluster.config.siblings import Siblings
from cache.features.views import View
from cache.runtime.bounded_queue import COUNT_MAX
from cache.values.durations import DEFAULT

if TYPE_CHECKING:
    from cache.cluster.client.near_settings import NearCache
    from cache.cluster.events import ClusterEvents
    from cache.cluster.hosting.host_part import HostPart
    from cache.cluster.hosting.leaving import DrainReceipt
    from cache.cluster.hosting.member_link import MemberLink
    from cache.cluster.hosting.member_part import MemberPart
    from cache.cluster.hosting.work_link import WorkLink
    from cache.cluster.hosting.worker_part import WorkerPart
    from cache.cluster.ids import Address, MemberId
    from cache.cluster.membership.join_requests import JoinRequest
    from cache.cluster.membership.members import Member
    from cache.cluster.monitoring.inspection import NodeStats
    from cache.cluster.monitoring.observer import Observer
    from cache.cluster.net.environment import Environment
    from cache.cluster.placement.table import Table
    from cache.cluster.replication.healing import MergeReport
    from cache.consistent.consistent import Consistent
    from cache.features.topics.plain import Topic, TopicCounts, TopicPattern
    from cache.features.topics.reliable import ReliableTopic
    from cache.values.entries import Processor
    from cache.values.keys import Ttl
    from cache.values.serializers import Serializer

# ruff: noqa: PLC0415  (one host needs none of a member's modules, whose imports are slow)


class Node:
    """A process's place in a cluster. Use as `async with Node(config) as node:`, or as `shop.node`.

    It is a member that runs in this process, on one event loop. For siblings it stands for their host
    instead, and works from any thread: without `peers` the host is the only member, and with `peers` its
    member runs in a process of its own. Closing such a node ends only this process's use of the host.

    Entering waits until the node can serve; `start` lists its errors. Leaving calls `close`.

    Args:
        config: the node's settings; `ClusterConfig.local()` by default.
        environment: the source of time, randomness and network; the real ones by default.
        part: what the node stands for, in place of both. It is not part of the API.

    Raises:
        ConfigError: the settings of siblings need more hosts than they have.
        StorageError: `config` has a `data_dir` and no `name`, and the name cannot be read from there.
    """

    def __init__(
        self,
        config: ClusterConfig | None = None,
        *,
        environment: Environment | None = None,
        part: MemberPart | HostPart | WorkerPart | None = None,
    ) -> None:
        self._part = part or self._new_part(config or ClusterConfig.local(), environment)

    def _new_part(
        self, config: ClusterConfig, environment: Environment | None
    ) -> MemberPart | HostPart | WorkerPart:
        if environment is not None or not isinstance(config.discovery, Siblings):
            from cache.cluster.hosting.member_part import MemberPart

            return MemberPart(config, environment)
        if config.is_one_host:
            from cache.cluster.hosting.host import Host
            from cache.cluster.hosting.host_part import HostPart

            return HostPart(Host(config, lambda _: self))
        from cache.cluster.hosting.worker import HostWorker
        from cache.cluster.hosting.worker_part import WorkerPart

        return WorkerPart(HostWorker(config, lambda _: self))

    def __repr__(self) -> str:
        return f"<Node {self._part!r}>"

    # -- identity ----------------------------------------------------------------------------

    @property
    def config(self) -> ClusterConfig:
        """The node's settings."""
        return self._part.config

    @property
    def name(self) -> str:
        """Name of this member. On one host it is the `name` in the settings, or else the host's name."""
        return self._part.name

    @property
    def id(self) -> MemberId:
        """Id of this instance of the member. It changes with every restart, on one host with its store."""
        return self._part.id

    @property
    def address(self) -> Address:
        """The address at which other members reach this node; usable as a peer once started.

        On one host it is the text "local", because no member or client can connect.
        """
        return self._part.address

    @property
    def resp_address(self) -> Address | None:
        """The address for Redis clients. None if there is none, or on one host another process has it."""
        return self._part.resp_address

    @property
    def http_address(self) -> Address | None:
        """The address of the HTTP port. None if there is none, or on one host another process has it."""
        return self._part.http_address

    # -- start and stop ----------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def start(self) -> None:
        """Bind the address, join the cluster and wait until the node can serve.

        Without a quorum it returns after `join_timeout`, and calls raise `NoQuorumError` until there is one.
        With `admit="ask"` it waits for its approval. The node of siblings also starts at its first call.

        Raises:
            JoinRefusedError: a peer rejected this node; both sides log the reason.
            UnavailableError: members are running, but none accepted this node within `join_timeout`.
                Or none could connect to it within `join_timeout` plus `leave_timeout`.
            OSError: the address cannot be bound.
            ConfigError: a file of `config.tls`, `config.discovery` or `config.setup` cannot be used, or
                `config.dump_dir` is not writable. The message names the field.
            StorageError: `config.data_dir` is another member's or a copy of it, in use, damaged, or
                cannot be written.
            ClosedError: the member was started before, or `close` or `abort` interrupted this call.
        """
        await self._part.start(self)

    async def drain(self) -> DrainReceipt:
        """Move all replicas to other members, leave the cluster and close.

        It takes at most slightly longer than `config.leave_timeout`, and operations continue meanwhile.
        A second call returns the same result. Cancelling the call stops the node like `abort`.
        The node of siblings only closes, because its entries stay on the host.

        Raises:
            ClosedError: the node is not running.
            NoQuorumError: the other members would lose their quorum. The node goes on.
        """
        return await self._part.drain()

    async def forget(self, address: str, *, keep_entries: bool = False) -> None:
        """Give up the member at `address`, which is gone for good, so that the others need its vote no more.

        Args:
            address: as a `NoQuorumError` or `cache ready` names it.
            keep_entries: promise that it has not served since it fell silent. Otherwise a side that had no
                quorum begins empty, because it may have missed writes.

        Raises:
            RejectedError: that member responds.
            ConfigError: no voter and no peer has that address.
            ClosedError: the node is not running.
        """
        await self._part.forget(address, keep_entries=keep_entries)

    async def close(self) -> None:
        """Flush queued writes, leave the cluster and stop; idempotent.

        A member whose store outlives it, as with `data_dir`, keeps its partitions for a return within 30 s.
        Any other drains.
        """
        await self._part.close()

    async def abort(self) -> None:
        """Stop immediately, without flushing writes, moving data or sending a leave message; idempotent."""
        await self._part.abort()

    async def wait_closed(self) -> None:
        """Return when the node has closed, for whatever reason (for example a remote drain)."""
        await self._part.wait_closed()

    # -- use ---------------------------------------------------------------------------------

    def map(
        self,
        name: str,
        *,
        ttl: Ttl = DEFAULT,
        serializer: Serializer | None = None,
        near_cache: NearCache | None = None,
    ) -> Cache[Any]:
        """Return a handle of the cluster's map with that name. The options apply to this handle only.

        Args:
            name: the name of the map, the same on every member.
            ttl: the default time to live of writes. Rows that `get` loads from a store use `MapPolicy.ttl`.
            serializer: converts values to bytes; MessagePack by default, see `SignedPickle`.
            near_cache: on several hosts, its `max_bytes` raises this process's memory for copies of entries.

        Raises:
            ClosedError: the node is not running.
            ConfigError: the name is empty, over 128 characters or nearly one in `config.stores`, or
                `near_cache` cannot be used.
        """
        # Any: the caller annotates the value type, `users: Cache[User] = node.map("users")`.
        handle = self._part.maps.open(name, serializer=serializer, near_cache=near_cache)
        return Cache(View(handle, ttl))

    @property
    def consistent(self) -> Consistent:
        """The structures that stay consistent through failures, by Raft or a shared log, see `Consistent`.

        Their handles belong to one event loop: that of the member, or for siblings the running one.

        Raises:
            ClosedError: the node is not running.
            WrongLoopError: no event loop has used those of siblings, and none runs in this thread.
        """
        return self._part.consistent

    @property
    def work_link(self) -> WorkLink | MemberLink:
        """The link that `cache.durable.App(node)` uses on several hosts. It is not part of the API."""
        return self._part.work_link

    @overload
    def topic(self, name: str, *, reliable: Literal[False] = False) -> Topic: ...
    @overload
    def topic(
        self, name: str, *, reliable: Literal[True], capacity: int = ..., capacity_bytes: int = ...
    ) -> ReliableTopic: ...
    def topic(
        self,
        name: str,
        *,
        reliable: bool = False,
        capacity: int = 10_000,
        capacity_bytes: int = 64 << 20,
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
        from cache.features.topics.reliable import topic_of

        backend = self._part.maps.backend
        return topic_of(
            backend, name, reliable=reliable, capacity=capacity, capacity_bytes=capacity_bytes
        )

    def topics(self, pattern: str = "*") -> TopicPattern:
        """Return the topics that match a pattern with `*`, `?`, `[a-z]`, `[^a-z]` and backslash escapes."""
        from cache.features.topics.plain import TopicPattern

        return TopicPattern(self._part.maps.backend, pattern)

    def topic_counts(self) -> TopicCounts:
        """Return the subscriber counts of the cluster's topics and patterns, as known to this member."""
        return self._part.maps.handle("topics").topic_counts()  # All maps share the topics.

    def events(self, *, queue_max: int = COUNT_MAX) -> ClusterEvents:
        """Return an async iterator over the cluster events that this member sees from now on.

        A worker gets those of its host's member, about a tenth of a second later.

        Args:
            queue_max: the limit of unread events. Beyond it, the oldest are replaced by `EventsMissed`.
        """
        return self._part.events(queue_max)

    def register_processor(self, name: str, function: Processor) -> None:
        """Let `execute` in this process run `function`, also for clients that lack it.

        Args:
            name: the name that callers pass to `execute`.
            function: receives a `MutableEntry` and the arguments of `execute`. It runs again if the key
                changes meanwhile, so it must have no other effect.

        Raises:
            ConfigError: the name is invalid or belongs to another function, or the function is async.
        """
        self._part.processors.register(name, function)

    # -- the cluster -------------------------------------------------------------------------

    def members(self) -> list[Member]:
        """Return the live members, oldest first, this one included. The siblings of a host are one."""
        return self._part.members()

    async def pending(self) -> list[JoinRequest]:
        """Return the requests to join that wait for a decision, oldest first. See docs/security.md.

        Raises:
            ConfigError: `admit` is not "ask".
            NoQuorumError: the Raft group does not exist yet, or has no majority.
        """
        return await self._part.pending()

    async def approve(self, name: str) -> bool:
        """Let the waiting node `name` join, now and after its restarts. Return False if none waits.

        It raises the errors of `pending`. After an `IndeterminateError`, call it again: a decision that is
        repeated within a minute returns True.
        """
        return await self._part.approve(name)

    async def reject(self, name: str) -> bool:
        """Reject the waiting node `name`, which may try again after a minute. Otherwise like `approve`."""
        return await self._part.reject(name)

    def partition_table(self) -> Table:
        """Return the partition table that this member uses."""
        return self._part.partition_table()

    def stats(self) -> NodeStats:
        """Return a snapshot of this member."""
        return self._part.stats()

    def merge_reports(self) -> list[MergeReport]:
        """Return the latest 16 reports of merges after splits in this member's partitions, oldest first."""
        return self._part.merge_reports()

    def observer(self) -> Observer:
        """Return an object that describes the whole cluster, with the data of the dashboard."""
        return self._part.observer()

    def inspect(self, what: str) -> Any:  # Any: MessagePack values
        """Return a diagnostic report on this member. A worker blocks for a round trip, as for all reports.

        `what` is one of "status", "members", "table", "stats", "digests", "lost" (partitions), "merges",
        "consensus", "consensus:states" (digests), "consensus:members" (voters), "copies:<map>:<hex key>",
        "keys:<map>". `observer` combines the "host" of all members.

        Raises:
            ConfigError: only a cluster has that report, and this is one host.
        """
        return self._part.inspect(what)
