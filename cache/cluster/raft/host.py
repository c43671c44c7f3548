"""Hosts the Raft replicas of one node: delivers their messages and maintains their groups.

A node creates a missing group or learns of the existing one. A leader maintains the voters. A removed replica
stops. A member replies to a message for a lost log with `ReplicaGone`, so that the leader can replace that
log at once. This is only a hint, because every change still needs a majority.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable
from random import Random
from typing import TYPE_CHECKING, Final

from xxhash import xxh3_64_intdigest

from cache.cluster.config.consistent import ConsistentConfig
from cache.cluster.ids import MemberId, replica_member
from cache.cluster.membership.members import Member
from cache.cluster.membership.messages import StreamPing
from cache.cluster.membership.service import MembershipService
from cache.cluster.net.messages import Reply as WireReply
from cache.cluster.net.rpc import Peer, RpcEndpoint
from cache.cluster.raft.calls import QueryMachine
from cache.cluster.raft.changes import everyone, is_voter
from cache.cluster.raft.copies import DatabaseCopies
from cache.cluster.raft.directory import MemberDirectory, replica_store
from cache.cluster.raft.files import ReplicaFiles
from cache.cluster.raft.founder import Founder
from cache.cluster.raft.founding import NO_GROUP, Birth, OfferVerdict, group_count, group_names
from cache.cluster.raft.hosted_group import HostContext, HostedGroup
from cache.cluster.raft.maintainer import VoterMaintainer
from cache.cluster.raft.messages import (
    AnyMessage,
    CallDatabase,
    CallGroup,
    Chunk,
    CopyDatabase,
    DatabasePiece,
    Enlisted,
    EnlistReplica,
    FindGroup,
    GroupId,
    GroupView,
    Heartbeat,
    KnowGroup,
    LeaderElected,
    OfferGroup,
    OfferReply,
    QueryGroup,
    RaftEnvelope,
    ReplicaGone,
    ReplicaId,
    ReserveMember,
    decode_message,
    encode,
)
from cache.cluster.raft.outputs import Persisted
from cache.cluster.raft.status import bootstrap
from cache.errors import ClosedError, CorruptStorageError, RemoteProtocolError, StorageMismatchError
from cache.runtime.clock import Clock
from cache.runtime.logs import GuardedLogger
from cache.runtime.metrics import Metrics
from cache.runtime.scope import Scope
from cache.runtime.waiters import wait_for_event

if TYPE_CHECKING:
    from cache.cluster.raft.stored import StoredLogs

logger = GuardedLogger(__name__)

STRAY_AFTER: Final = 2.0
"""Time without a leader until a replica checks whether it was removed, in units of `election_timeout_max`."""

NAMESAKES_MAX: Final = 256
"""Number of stores of same-named members that a member remembers; the oldest are discarded."""

EMPTY_STORE: Final = "an empty data_dir (siblings without one: remove <name>.consistent)"
"""The remedy for a store that a member cannot use."""


def group_of(name: str, groups: list[GroupId]) -> GroupId:
    """Return the group that holds the object `name`."""
    return groups[xxh3_64_intdigest(name.encode()) % len(groups)]


class RaftHost:
    """Connects the groups of one node to its network, membership and storage."""

    def __init__(
        self,
        *,
        config: ConsistentConfig,
        membership: MembershipService,
        rpc: RpcEndpoint,
        clock: Clock,
        rng: Random,
        metrics: Metrics,
        scope: Scope,
        make_machine: Callable[[], QueryMachine],
        make_files: Callable[[GroupId, ReplicaId], ReplicaFiles],
        serve: Callable[[HostedGroup, CallDatabase], Awaitable[bytes]],
        logs: StoredLogs | None = None,
    ) -> None:
        self.config = config
        self.directory = MemberDirectory(config, membership, rpc)
        self._membership = membership
        self._rpc = rpc
        self._clock = clock
        self._rng = rng
        self._scope = scope
        self._closed = False
        self._last: tuple[AnyMessage | None, bytes] = None, b""
        self._logs = logs  # None keeps them in memory.
        self.has_disk = logs is not None
        foundings = metrics.counter("raft.foundings")
        self.founder = Founder(config, self.directory, clock, rng, self._accept, foundings)
        context = HostContext(
            member_name=self.directory.my_name,
            has_disk=self.has_disk,
            store=lambda: membership.local().store,
            config=config,
            clock=clock,
            rng=rng,
            scope=scope,
            make_machine=make_machine,
            send=self._send,
            wake=self._wake,
            on_elected=self._notify_elected,
            make_files=make_files,
            serve=serve,
        )
        self._copies = DatabaseCopies(self.directory, rpc, config, rng, scope)
        self.groups = {name: HostedGroup(name, context) for name in group_names(config.groups)}
        self._keepers = {
            name: VoterMaintainer(group, config, self.directory, clock, has_disk=self.has_disk)
            for name, group in self.groups.items()
        }
        self._wakes = {name: asyncio.Event() for name in self.groups}
        self._namesakes: dict[MemberId, None] = {}
        """Other live members with this member's name."""
        self._other_stores: deque[str] = deque(maxlen=NAMESAKES_MAX)
        """Stores of the namesakes that responded, and so are not earlier instances of this member."""
        self._gone_envelopes = metrics.counter("raft.gone_told")
        self._unreachable = metrics.counter("raft.unreachable")
        metrics.gauge(
            "raft.replicas", lambda: sum(h.status() is not None for h in self.groups.values())
        )
        metrics.gauge("raft.leads", lambda: sum(group.leads for group in self.groups.values()))

    async def load(self) -> None:
        """Resume the logs that an earlier process of this member stored.

        A damaged log is discarded, because its votes and acknowledgements are unknown. This member then
        rejoins the group as a new replica.

        Raises:
            CorruptStorageError: a log is damaged, and may be the only one of its group.
            StorageMismatchError: the store was used with another number of groups.
            StorageError: the store cannot be read at all, or a newer version of this library wrote it.
        """
        if self._logs is None:
            return
        if (latest := await self._logs.latest_group()) and latest not in self.groups:
            raise StorageMismatchError(
                f"this member's Raft logs were written with groups={group_count(latest)}, and their state is"
                f" not carried over to groups={self.config.groups}: counters and ids would restart. Undo the"
                f" change, or stop all members and give each {EMPTY_STORE}"
            )
        for group in self.groups.values():
            try:
                kept = await self._logs.load(group.name)
            except CorruptStorageError as error:
                may_be_sole_voter = 1 in (self.config.expected_size, self.config.voters)
                sole_voter = await self._logs.sole_voter(group.name)
                if may_be_sole_voter or replica_member(sole_voter) == self.directory.my_name:
                    raise CorruptStorageError(
                        f"{error}. It may be the only log of group {group.name}, so it is kept. To start"
                        f" without it, give this member {EMPTY_STORE}",
                        error.record,
                    ) from error
                logger.error("raft.log_damaged group=%s error=%s", group.name, error)
                await self._logs.keep_uuid(group.name)
                await self._logs.discard(group.name)
                kept = None
            if kept is None:  # Members without a log must not create a second group.
                group.witness.learn(await self._logs.former_uuid(group.name))
            else:
                group.resume(kept, self._logs)
                self._membership.resume_store(replica_store(group.me))
        for group in self.groups.values():
            if group.replica is None and self._membership.local().resumed_store:
                group.renew_id()

    def listen(self) -> None:
        """Start handling the requests of other members."""
        register = self._rpc.register
        register(FindGroup, self._on_find)
        register(KnowGroup, self._on_know)
        register(ReserveMember, self._on_reserve)
        register(EnlistReplica, self._on_enlist)
        register(OfferGroup, self._on_offer)
        register(CallGroup, self._on_call)
        register(QueryGroup, self._on_query)
        register(CallDatabase, self._on_call_database)
        register(CopyDatabase, self._on_copy)
        self._rpc.register_one_way(RaftEnvelope, self._on_envelope)
        self._rpc.register_one_way(ReplicaGone, self._on_gone)
        self._rpc.register_one_way(LeaderElected, self._on_elected)

    def start(self) -> None:
        """Start maintaining the groups. Call it after the join, or this member might create duplicates."""
        self._membership.subscribe(self._wake_all)
        self._membership.subscribe(self._find_namesakes)
        self._find_namesakes()
        for name in self.groups:
            self._scope.spawn(self._look_after(name), name=f"raft.{name}")

    def close(self) -> None:
        """Stop all replicas."""
        self._closed = True
        self._copies.close()
        for group in self.groups.values():
            group.close()

    # -- requests --------------------------------------------------------------------------------

    def group(self, name: str) -> HostedGroup:
        """Return the group `name`.

        Raises:
            RemoteProtocolError: the name is unknown, because `ConsistentConfig.groups` differs.
        """
        group = self.groups.get(GroupId(name))
        if group is None:
            raise RemoteProtocolError(
                f"no group {name!r} here; ConsistentConfig.groups has to be the same on every member"
            )
        return group

    @property
    def may_take_part(self) -> bool:
        """Whether this member may take new replicas: it may vote and is not leaving."""
        local = self._membership.local()
        return local.votes and not local.leaving and not self._closed

    def _on_find(self, message: FindGroup, peer: Peer) -> GroupView:
        group = self.group(message.group)
        if message.is_wanted:
            group.want()
        return group.view()

    async def _on_know(self, message: KnowGroup, peer: Peer) -> GroupView:
        _require_member(peer)
        group = self._running_group(message.group)
        async with group.changing:
            is_without_log = group.learn_uuid(message.uuid) and group.replica is None
            if is_without_log and message.has_disk and self._logs is not None:
                await self._logs.remember(group.name, message.uuid)
            return group.view()

    def _on_reserve(self, message: ReserveMember, peer: Peer) -> Enlisted:
        _require_member(peer)
        group = self.group(message.group)
        if message.seconds == 0:
            group.witness.release(message.uuid)
            return Enlisted("")
        now = self._clock.monotonic()
        granted = self.may_take_part and group.witness.reserve(message.uuid, now, message.seconds)
        return Enlisted(group.me if granted else "")

    async def _on_enlist(self, message: EnlistReplica, peer: Peer) -> Enlisted:
        _require_member(peer)
        group = self._running_group(message.group)
        async with group.changing:
            if not self.may_take_part:
                return Enlisted("")
            if not group.learn_uuid(message.uuid):  # Only a leader enlists, so the group exists.
                return Enlisted("")
            if group.replica is None:
                await self._begin(group, Persisted())
            return Enlisted("" if group.status() is None else group.me)

    async def _on_offer(self, message: OfferGroup, peer: Peer) -> OfferReply:
        _require_member(peer)
        group = self._running_group(message.group)
        voters = tuple(map(ReplicaId, message.voters))
        if message.replica not in voters:
            raise RemoteProtocolError(f"{message.replica} is not a voter of the offered group")
        return OfferReply(await self._accept(group, message.uuid, message.replica, voters))

    async def _accept(
        self, group: HostedGroup, uuid: bytes, replica: str, voters: tuple[ReplicaId, ...]
    ) -> OfferVerdict:
        """Handle the offer to be an initial voter. The first entry is durable before it is accepted."""
        async with group.changing:
            reply = group.consider_offer(uuid, replica)
            if reply is OfferVerdict.ACCEPTED and group.replica is None:
                await self._begin(group, bootstrap(voters), Birth(voters))
            return reply

    async def _begin(
        self, group: HostedGroup, persisted: Persisted, birth: Birth | None = None
    ) -> None:
        """Store a new log and start its replica. The caller holds `group.changing`."""
        if self._logs is not None:
            log_id = group.me.rpartition("/")[2]
            uuid = group.witness.known
            await self._logs.create(group.name, persisted, uuid=uuid, log_id=log_id)
        group.begin(persisted, self._logs, birth)
        self._wake(group.name)

    async def _end(self, group: HostedGroup, reason: str) -> None:
        """Stop the replica and remove its log. The caller holds `group.changing`."""
        replica, is_born = group.replica, not group.is_unborn
        group.end(reason)
        if replica is not None:
            await replica.wait_written()
        if self._logs is not None:
            if is_born:
                await self._logs.keep_uuid(group.name)
            await self._logs.discard(group.name)
        group.files.remove()

    async def discard(self, group: HostedGroup) -> None:
        """Discard `group` permanently. The caller holds `group.changing`."""
        await self._end(group, "an operator gave it up")
        if self._logs is not None:
            await self._logs.remove_uuid(group.name)
        group.discard()
        self._wake(group.name)

    def _on_call(self, message: CallGroup, peer: Peer) -> Awaitable[WireReply]:
        return self._running_group(message.group).call(message)

    def _on_query(self, message: QueryGroup, peer: Peer) -> Awaitable[WireReply]:
        return self._running_group(message.group).query(message)

    def _on_call_database(self, message: CallDatabase, peer: Peer) -> Awaitable[WireReply]:
        return self._running_group(message.group).call_database(message)

    def _on_copy(self, message: CopyDatabase, peer: Peer) -> Awaitable[DatabasePiece]:
        _require_member(peer)
        return self._copies.serve(self._running_group(message.group), message, peer.key)

    def _running_group(self, name: str) -> HostedGroup:
        """Return the group `name`; raise `ClosedError` if the replicas were stopped."""
        if self._closed:
            raise ClosedError("this member is closing")
        return self.group(name)

    # -- messages between replicas ---------------------------------------------------------------

    def _send(self, uuid: bytes, to: ReplicaId, message: AnyMessage) -> None:
        address = self.directory.address_of(to)
        if address is None or self._closed:
            self._unreachable.add()
            return
        if self._last[0] is not message:  # Followers at the same index share one encoding.
            self._last = message, encode(message)
        self._rpc.notify(address, RaftEnvelope(uuid, to, self._last[1]))

    def _on_envelope(self, envelope: RaftEnvelope, peer: Peer) -> None:
        if peer.member is None or self._closed:
            return
        group = next((one for one in self.groups.values() if one.me == envelope.target), None)
        if group is None or group.witness.known not in (NO_GROUP, envelope.uuid):
            self._notify_gone(envelope, peer)
            return
        replica = group.replica
        if replica is None:
            self._scope.spawn(self._begin_as(group, envelope), name="raft.begin")
            return
        if replica.halted is not None:
            self._notify_gone(envelope, peer)
            return
        message = decode_message(envelope.body)
        if not self.directory.speaks_for(peer.member, message.sender):
            return
        group.mark_present(message.sender)  # A namesake may have reported it as gone.
        if isinstance(message, Heartbeat) and message.commit > replica.last_index:
            replica.close()
            self._scope.spawn(self._end_rolled_back(group), name="raft.end")
        elif isinstance(message, Chunk):
            self._copies.receive(group, message)
        else:
            replica.receive(message)

    async def _end_rolled_back(self, group: HostedGroup) -> None:
        """Discard a log that lacks entries it acknowledged, as a heartbeat's commit index has shown."""
        logger.error(
            "raft.log_rolled_back group=%s replica=%s: the log lacks entries that it acknowledged, as an"
            " old copy of a data_dir does. This member joins the group again with a new log",
            *(group.name, group.me),
        )
        async with group.changing:
            await self._end(group, "it lacks entries that it acknowledged")

    async def _begin_as(self, group: HostedGroup, envelope: RaftEnvelope) -> None:
        """Start an empty replica for an initial voter that missed its offer.

        1. A founder offers the group to three members.
        2. Two accept. The offer to the third is lost.
        3. The group elects a leader, so the offers stop.
        4. One of the two dies, and the group needs the third.

        The third has acknowledged nothing, so it may vote like any lagging replica.
        """
        async with group.changing:
            if group.replica is not None or self._closed:
                return
            if group.consider_offer(envelope.uuid, envelope.target) is OfferVerdict.ACCEPTED:
                await self._begin(group, Persisted())

    def _notify_gone(self, envelope: RaftEnvelope, peer: Peer) -> None:
        """Report the addressed log as gone, provided that it has this member's name."""
        if replica_member(envelope.target) == self.directory.my_name and peer.address is not None:
            self._gone_envelopes.add()
            is_foreign = replica_store(envelope.target) in self._other_stores
            self._rpc.notify(
                peer.address, ReplicaGone(envelope.uuid, "", envelope.target, is_foreign)
            )

    def _on_gone(self, envelope: ReplicaGone, peer: Peer) -> None:
        """Record a lost log. Only the log's own member may report it."""
        replica = ReplicaId(envelope.replica)
        if peer.member is None or not self.directory.speaks_for(peer.member, replica):
            return
        if envelope.is_foreign:
            self.directory.disown(peer.member, replica)
            self._wake_all()
            return
        for group in self.groups.values():
            status = group.status()
            if status is None or group.witness.known != envelope.uuid or replica in group.gone:
                continue
            if replica in everyone(status.members):
                group.mark_gone(replica)
                logger.info("raft.gone group=%s replica=%s", group.name, replica)
                self._wake(group.name)

    def _notify_elected(self, group: HostedGroup) -> None:
        """Notify the members without a replica, whose calls may wait at a previous leader that hangs."""
        status = group.status()
        if status is None:
            return
        notice = LeaderElected(group.witness.known, group.name, group.me, group.leader_term)
        holders = {self.directory.address_of(ReplicaId(one)) for one in everyone(status.members)}
        for member in self.directory.live().values():
            if member.id != self.directory.me and member.address not in holders:
                self._rpc.notify(member.address, notice)

    def _on_elected(self, notice: LeaderElected, peer: Peer) -> None:
        """Record a new leader of a known group. Only the leader's own member may report it."""
        group = self.groups.get(GroupId(notice.group))
        if group is None or group.witness.known != notice.uuid or peer.member is None:
            return
        if self.directory.speaks_for(peer.member, notice.leader):
            group.note_leader(ReplicaId(notice.leader), notice.term)

    # -- members of the same name ----------------------------------------------------------------

    def _find_namesakes(self) -> None:
        found = [
            one
            for one in self.directory.named(self.directory.my_name)
            if one.id != self.directory.me
        ]
        known, self._namesakes = self._namesakes, {one.id: None for one in found}
        for other in found:
            if other.id not in known:
                self._scope.spawn_if_open(self._meet(other), name="raft.namesake")

    async def _meet(self, other: Member) -> None:
        """Find out whether the same-named member `other` is running, or is an earlier instance of this one.

        Clones stop their replicas permanently, because in a later split each would vote on its own side.
        """
        while await self.directory.request(other, StreamPing(target=other.id)) is None:
            await asyncio.sleep(self.directory.timeout)
            if other.id not in self._namesakes:
                return
        if not other.is_clone_of(self._membership.local()):
            self._other_stores.append(other.store)
            return
        logger.error(
            "raft.cloned member=%s other=%s: both run with the same Raft logs, so neither votes any more."
            " Restart both, and give one of them an empty data_dir",
            *(other.name, other.address),
        )
        for group in self.groups.values():
            group.close()

    # -- maintenance -----------------------------------------------------------------------------

    def _wake(self, name: GroupId) -> None:
        self._wakes[name].set()

    def _wake_all(self) -> None:
        for name in self.groups:
            self._wake(name)

    async def _look_after(self, name: GroupId) -> None:
        group, wake = self.groups[name], self._wakes[name]
        while True:
            wake.clear()
            try:
                pause = await self._step(group)
            except Exception:
                logger.exception("raft.step_failed group=%s", name)
                pause = self.directory.timeout
            await wait_for_event(wake, None if pause == math.inf else pause)

    async def _step(self, group: HostedGroup) -> float:
        """Run one maintenance step for `group`; return the seconds until the next one."""
        soon = self.config.raft.election_timeout_min * (1 + self._rng.random())
        status = group.status()
        if group.replica is None:
            return await self._without_replica(group, soon)
        if status is None:
            return math.inf  # A halted replica reports itself as gone.
        keeper = self._keepers[group.name]
        if group.leads:
            beat = self.config.raft.heartbeat_interval
            return math.inf if await keeper.step() else beat * (1 + self._rng.random())
        keeper.reset()
        stray_after = STRAY_AFTER * self.config.raft.election_timeout_max
        if group.leaderless_since is None:
            if is_voter(status.members, group.me):
                return math.inf
            await self._end_if_removed(group)
            # A replica that knows of its removal stays only until another member confirms it.
            return self.config.replace_after if group.me in status.members.learners else stray_after
        if group.is_unborn:
            await self.founder.offer_again(group)
            await self._give_up_if_hopeless(group)
        since = group.leaderless_since
        if since is not None and self._clock.monotonic() - since >= stray_after:
            await self._end_if_removed(group)
        return soon

    async def _without_replica(self, group: HostedGroup, soon: float) -> float:
        if group.witness.known != NO_GROUP or not group.is_wanted:
            return math.inf
        if self.founder.note_obstacle(group) or not self.may_take_part:
            return math.inf
        await self.founder.found(group)
        return soon

    async def _give_up_if_hopeless(self, group: HostedGroup) -> None:
        async with group.changing:
            if group.birth is not None and group.birth.is_hopeless and group.is_unborn:
                await self._end(group, "too many initial voters rejected its group")
                group.witness.give_up()

    async def _end_if_removed(self, group: HostedGroup) -> None:
        """Remove the local replica if the leader's configuration no longer contains it.

        Only a leader has every committed change. A follower may lag, and a member without a running replica
        lists no voters. The commit index does not expose either of them, because a restart resets it here.
        """
        before = group.status()
        if before is None:
            return
        request = FindGroup(group.name)
        replicas = (*everyone(before.members), group.leader or group.me)
        members = [one for one in map(self.directory.member_of, replicas) if one is not None]
        if not before.members.voters:  # A leader enlisted this replica, and never added it.
            members = list(self.directory.live().values())
        responses = await self.directory.request_all(members, request, GroupView)
        status = group.status()
        for one, view in responses.items():
            if not group.learn(view) or status is None:
                continue
            leader = self.directory.member_of(view.leader)
            leads = leader is not None and leader.id == one and view.leader in view.voters
            later = view.term >= status.term and view.commit >= status.commit
            if leads and later and group.me not in (*view.voters, *view.learners):
                async with group.changing:
                    await self._end(group, "it was removed from the group")
                return

    # -- leaving ---------------------------------------------------------------------------------

    def voting(self, *, with_state: bool = False) -> list[str]:
        """Return the groups in which this node votes; `with_state`: only those with state in memory.

        Groups that cannot move the vote are left out: they are lost, or have disks and no spare member.
        """
        return [
            group.name
            for group in self.groups.values()
            if (status := group.status()) is not None
            and is_voter(status.members, group.me)
            and not group.is_lost
            and self._keepers[group.name].can_hand_over(status.members)
            and (not with_state or (self._logs is None and group.has_state))
        ]


def _require_member(peer: Peer) -> None:
    if peer.member is None:
        raise RemoteProtocolError("only members take part in groups")
