"""One group on one node: the known leader, the local replica if there is one, and the waiting queries."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING, Final

from cache.cluster.config.consistent import ConsistentConfig
from cache.cluster.net import messages as wire
from cache.cluster.raft.calls import CALLABLE, OUTCOMES, CallOutcome, QueryMachine
from cache.cluster.raft.directory import replica_id
from cache.cluster.raft.files import ReplicaFiles
from cache.cluster.raft.founding import NO_GROUP, Birth, OfferVerdict, Witness, index_offset
from cache.cluster.raft.messages import (
    AnyMessage,
    CallDatabase,
    CallGroup,
    EntryKind,
    GroupId,
    GroupReply,
    GroupView,
    QueryGroup,
    ReplicaId,
    decode_members,
)
from cache.cluster.raft.outputs import Persist, Persisted, Role, RoleChanged
from cache.cluster.raft.service import LogStorage, ReplicaRunner
from cache.cluster.raft.sessions import AppliedState
from cache.cluster.raft.status import ReplicaStatus
from cache.errors import (
    ClosedError,
    IndeterminateError,
    NotLeaderError,
    OverloadedError,
    RemoteProtocolError,
)
from cache.runtime.clock import Clock
from cache.runtime.logs import GuardedLogger
from cache.runtime.scope import Scope
from cache.runtime.waiters import TopicWaiters

if TYPE_CHECKING:
    from cache.cluster.raft.stored import StoredLog

logger = GuardedLogger(__name__)

HELD_MAX: Final = 10_000
"""Limit of long polls at one leader. Further ones are rejected."""

FOREIGN_MAX: Final = 8
"""Number of other groups of the same name that are remembered for diagnosis."""

LOG_ID_BITS: Final = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class HostContext:
    """The services that all groups of a node share."""

    member_name: str
    has_disk: bool
    store: Callable[[], str]
    """Returns `Member.store` of this member."""
    config: ConsistentConfig
    clock: Clock
    rng: Random
    scope: Scope
    make_machine: Callable[[], QueryMachine]
    send: Callable[[bytes, ReplicaId, AnyMessage], None]
    """Sends a message within the group with the given uuid, best effort."""
    wake: Callable[[GroupId], None]
    """Wakes a group's maintenance task."""
    on_elected: Callable[[HostedGroup], None]
    """Called when the local replica of a group has become its leader."""
    make_files: Callable[[GroupId, ReplicaId], ReplicaFiles] = lambda *_: ReplicaFiles()
    """Returns the unopened databases of a log."""
    serve: Callable[[HostedGroup, CallDatabase], Awaitable[bytes]] | None = None
    """Returns the response to a request for a database, which the local replica leads."""


@dataclass(frozen=True, slots=True)
class _Flushing:
    """A `LogStorage` that flushes the databases before a snapshot replaces their entries."""

    storage: LogStorage
    files: ReplicaFiles

    async def write(self, group: GroupId, persist: Persist) -> None:
        await self.storage.write(group, persist)

    async def write_ahead(self, group: GroupId, index: int, data: bytes) -> None:
        await self.files.flush()
        await self.storage.write_ahead(group, index, data)


class HostedGroup:
    """Tracks one group on this node, runs its local replica, and serves calls while that replica leads."""

    def __init__(self, name: GroupId, context: HostContext) -> None:
        self._context = context
        self.name = name
        self.me = self.new_log()
        """Id of the local replica, or of the next one if there is none."""
        self.witness = Witness()
        self.replica: ReplicaRunner | None = None
        self.birth: Birth | None = None
        """The first voters, while the group may be unborn."""
        self.leader: ReplicaId | None = None
        """The latest known leader, in `leader_term`."""
        self.leader_term = 0
        self.gone: dict[ReplicaId, None] = {}
        """Members of the group whose log does not exist any more."""
        self.foreign: dict[bytes, None] = {}
        """Other groups of the same name."""
        self.is_wanted = context.config.found_at_start
        """Whether to create the group if it does not exist."""
        self.waits_for = ""
        """The reason why the group does not exist yet."""
        self.changing = asyncio.Lock()
        """Guards the stored log while a replica is created or removed."""
        self.leaderless_since: float | None = None
        self.on_given_up: Callable[[], object] = lambda: None
        """Ends this node's session, before a new group can grant its locks again."""
        self.machine: QueryMachine | None = None
        self.files = ReplicaFiles()
        """The databases of the local replica."""
        self._state: AppliedState | None = None
        self._awaiting_leader = TopicWaiters()
        self._remote_calls: dict[asyncio.Future[wire.Reply], ReplicaId | None] = {}
        """Pending remote calls, each with the leader that it was sent to; None for a search."""
        self._held = TopicWaiters()
        self._held_count = 0

    def renew_id(self) -> None:
        """Choose another id for the next log, which names this member's current store."""
        self.me = self.new_log()

    def new_log(self) -> ReplicaId:
        """Return a new unique replica id."""
        number = self._context.rng.getrandbits(LOG_ID_BITS)
        return replica_id(self._context.member_name, f"{self._context.store()}{number:016x}")

    # -- the replica -----------------------------------------------------------------------------

    def begin(
        self, persisted: Persisted, storage: LogStorage | None, birth: Birth | None = None
    ) -> None:
        """Start the local replica from `persisted`. Pass `birth` if the group may be unborn."""
        context = self._context
        self.machine = context.make_machine()
        self.birth = birth
        self.leaderless_since = context.clock.monotonic()
        uuid = self.witness.known
        self._state = AppliedState(self.machine, index_offset=index_offset(uuid))
        self.files = context.make_files(self.name, self.me)
        self.replica = ReplicaRunner(
            self.name,
            self.me,
            config=context.config.raft,
            persisted=persisted,
            storage=storage and _Flushing(storage, self.files),
            state=self._state,
            send=lambda to, message: context.send(uuid, to, message),
            on_role=self._role_changed,
            on_applied=self._applied,
            clock=context.clock,
            rng=context.rng,
            scope=context.scope,
        )
        self.replica.start()
        logger.info("raft.replica group=%s replica=%s uuid=%s", self.name, self.me, uuid.hex())

    def resume(self, kept: StoredLog, storage: LogStorage) -> None:
        """Start the local replica from the log that an earlier process of this member stored."""
        self.me = replica_id(self._context.member_name, kept.log_id)
        self.witness.known = kept.uuid
        self.begin(kept.persisted, storage, _birth_of(kept.persisted))

    def end(self, reason: str) -> None:
        """Stop and discard the local replica. The next one gets a new id."""
        logger.info("raft.replica_ended group=%s replica=%s: %s", self.name, self.me, reason)
        self.close()
        self.replica = self.machine = self._state = self.birth = None
        self.leaderless_since = None
        self.renew_id()

    def discard(self) -> None:
        """Discard everything known about the group, and ignore its uuid from now on."""
        self.witness.give_up(self.witness.known)
        self.leader, self.leader_term = None, 0
        self.gone.clear()
        self.foreign.clear()
        self.on_given_up()
        self._awaiting_leader.wake_all()

    def close(self) -> None:
        """Stop the local replica and wake all long polls."""
        if self.replica is not None:
            self.replica.close()
        self.files.close()
        self._held.wake_all()

    def status(self) -> ReplicaStatus | None:
        """Return the status of the local replica; None unless it is running."""
        replica = self.replica
        return None if replica is None or replica.halted is not None else replica.status()

    def digest(self) -> tuple[int, int] | None:
        """Return the applied index and state digest of the local replica; None unless it is running."""
        replica = self.replica
        return None if replica is None or replica.halted is not None else replica.digest()

    @property
    def leads(self) -> bool:
        """Whether the local replica has the leader role."""
        status = self.status()
        return status is not None and status.role is Role.LEADER

    @property
    def has_state(self) -> bool:
        """Whether the local replica has applied a session, a command or a snapshot."""
        return self.replica is not None and self.replica.has_state

    @property
    def is_established(self) -> bool:
        """Whether the local replica may serve calls; see `VoterMaintainer._establish`."""
        return not self._context.has_disk or self.has_state

    @property
    def is_unborn(self) -> bool:
        """Whether the group may never have had a leader."""
        status = self.status()
        return self.birth is not None and status is not None and status.commit == 0

    @property
    def is_lost(self) -> bool:
        """Whether too many logs are gone for any further commit."""
        return self.is_lost_without(self.gone)

    def is_lost_without(self, absent: Iterable[str]) -> bool:
        """Return `is_lost` as if exactly `absent` were gone. A joint configuration needs both majorities."""
        status = self.status()
        if status is None:
            return False
        gone = set(absent)
        sides = (status.members.voters, status.members.outgoing)
        return any(2 * len(gone.intersection(side)) >= len(side) > 0 for side in sides)

    def _role_changed(self, change: RoleChanged) -> None:
        if change.leader is not None:
            self.note_leader(change.leader, change.term)
            self.leaderless_since = None
        elif self.leaderless_since is None:
            self.leaderless_since = self._context.clock.monotonic()
        if change.role is not Role.LEADER:
            self._held.wake_all()
        leads = change.role is Role.LEADER
        if leads:
            self._context.on_elected(self)
        logger.log(
            logging.INFO if leads else logging.DEBUG,
            "raft.role group=%s replica=%s role=%s term=%d leader=%s",
            self.name,
            self.me,
            change.role.value,
            change.term,
            change.leader,
        )
        self._context.wake(self.name)

    # -- this node's view ------------------------------------------------------------------------

    def note_leader(self, leader: ReplicaId, term: int) -> None:
        """Record the leader of `term`, unless a later term is known."""
        if term < self.leader_term:
            return
        is_news = term > self.leader_term
        self.leader, self.leader_term = leader, term
        if is_news:  # Not for a rediscovered leader, because callers would keep waking each other.
            self._awaiting_leader.wake_all()
            for call, addressee in self._remote_calls.items():
                if addressee != leader and not call.done():
                    call.set_exception(IndeterminateError(f"{leader} leads instead of {addressee}"))

    def discard_leader(self, leader: ReplicaId) -> None:
        """Stop sending calls to `leader`. A different leader that became known since then stays."""
        if self.leader == leader:
            self.leader = None

    def redirect(self, leader: ReplicaId) -> None:
        """Send the next calls to `leader`, which another member named without a term."""
        self.leader = leader

    def mark_gone(self, replica: ReplicaId) -> None:
        """Record that the log of `replica` no longer exists."""
        self.gone[replica] = None

    def mark_present(self, replica: ReplicaId) -> None:
        """Record that the log of `replica` exists."""
        if replica in self.gone:
            del self.gone[replica]
            self._context.wake(self.name)  # The voters may have a quorum for a change again.

    def prune_gone(self, members: Container[str]) -> None:
        """Stop tracking the lost logs that are not among `members`."""
        self.gone = {one: None for one in self.gone if one in members}

    def want(self) -> None:
        """Have the group created, if it does not exist and this member is the one to create it."""
        if not self.is_wanted:
            self.is_wanted = True
            self._context.wake(self.name)

    def note_delay(self, reason: str) -> None:
        """Record why the group does not exist yet, for errors and `GroupInfo`."""
        self.waits_for = reason

    @contextmanager
    def awaiting(
        self, leader: ReplicaId | None, *calls: asyncio.Future[wire.Reply]
    ) -> Iterator[None]:
        """Fail the remote `calls` as soon as a new leader other than `leader` becomes known.

        The group replaces a stalled leader long before its member is declared dead.
        """
        self._remote_calls.update(dict.fromkeys(calls, leader))
        try:
            yield
        finally:
            for call in calls:
                del self._remote_calls[call]

    def note_local_leader(self) -> None:
        """Adopt the leader that the local replica knows, if its term is later.

        A new leader reports its role only after its first entry is durable. Calls before that would go to the
        previous leader and wait there.
        """
        replica = self.replica
        if replica is None or replica.leader in (None, self.leader):
            return
        status = self.status()
        if status is not None and status.leader is not None and status.term > self.leader_term:
            self.note_leader(status.leader, status.term)

    async def await_leader(self, timeout: float) -> None:
        """Wait until the leader of a later term becomes known or the group is given up, at most `timeout`."""
        await self._awaiting_leader.wait(b"", timeout)

    def learn(self, view: GroupView) -> bool:
        """Merge another member's view; return whether it describes the known group."""
        if view.uuid == NO_GROUP or not view.born:
            return False
        if not self.learn_uuid(view.uuid):
            return False
        if view.leader:
            self.note_leader(ReplicaId(view.leader), view.term)
        return True

    def learn_uuid(self, uuid: bytes) -> bool:
        """Record that the group `uuid` exists; return whether it is now the known group."""
        if self.witness.learn(uuid):
            return True
        if uuid not in self.witness.given_up:
            self._note_foreign(uuid)
        return False

    def _note_foreign(self, uuid: bytes) -> None:
        if uuid in self.foreign or len(self.foreign) >= FOREIGN_MAX:
            return
        self.foreign[uuid] = None
        known = self.witness.known.hex()
        logger.error(
            "raft.two_groups group=%s known=%s other=%s: members were started apart from each other "
            "with an expected_size that is too small, or one outlived a group that was lost; restart "
            "those of one group without their data",
            self.name,
            known,
            uuid.hex(),
        )

    def view(self) -> GroupView:
        """Return this node's view of the group."""
        status = self.status()
        has_disk, wall = self._context.has_disk, self._context.clock.wall()
        uuid, expected = self.witness.known, self._context.config.expected_size
        if status is None:
            leader = self.leader or ""
            born = uuid != NO_GROUP
            return GroupView(
                uuid, born, expected, self.leader_term, leader, 0, [], [], (), has_disk, wall
            )
        members = status.members
        return GroupView(
            uuid,
            not self.is_unborn,
            expected,
            status.term,
            status.leader or "",
            status.commit,
            list(dict.fromkeys((*members.voters, *members.outgoing))),
            list(members.learners),
            tuple(self.gone),
            has_disk,
            wall,
        )

    def consider_offer(self, uuid: bytes, replica: str) -> OfferVerdict:
        """Accept or reject the offer to be the initial voter `replica` of the group `uuid`."""
        if replica != self.me:
            return OfferVerdict.NEVER
        return self.witness.accept(uuid)

    # -- calls -----------------------------------------------------------------------------------

    def _rejection(self, uuid: bytes) -> GroupReply | None:
        """Return the rejection of a call to the group `uuid`; None if this node serves it."""
        replica = self.replica
        if uuid != self.witness.known:
            return GroupReply(CallOutcome.NO_GROUP)
        if replica is None or replica.halted is not None:
            return GroupReply(CallOutcome.NO_GROUP, leader=self.leader or "")
        if replica.leader != self.me:
            return GroupReply(CallOutcome.NOT_LEADER, leader=replica.leader or "")
        return None if self.is_established else GroupReply(CallOutcome.NOT_LEADER)

    async def call(self, message: CallGroup) -> GroupReply:
        """Propose an entry as the leader; return its outcome.

        Raises:
            OverloadedError: the entry was not applied.
            RemoteProtocolError: callers may not propose this kind of entry.
        """
        if message.kind not in CALLABLE:
            raise RemoteProtocolError(
                f"an entry of kind {message.kind} may not be proposed by a caller"
            )
        if rejection := self._rejection(message.uuid):
            return rejection
        assert self.replica is not None, "otherwise the call was rejected"
        try:
            applied = await self.replica.propose(
                message.data,
                timeout=message.remaining,
                kind=EntryKind(message.kind),
                session=message.session,
                sequence=message.sequence,
                finished_through=message.finished_through,
            )
        except (NotLeaderError, ClosedError):
            return self._rejection(message.uuid) or GroupReply(CallOutcome.NOT_LEADER)
        except IndeterminateError:
            return GroupReply(CallOutcome.UNKNOWN)
        return GroupReply(OUTCOMES[applied.effect], applied.response)

    async def query(self, message: QueryGroup) -> GroupReply:
        """Serve a query after a read barrier, long-polling for up to `message.wait` seconds.

        Raises:
            OverloadedError: too many queries are waiting.
            NoQuorumError: no majority responded in time.
        """
        if rejection := self._rejection(message.uuid):
            return rejection
        replica, machine = self.replica, self.machine
        assert replica is not None, "otherwise the call was rejected"
        assert machine is not None, "there is one with each replica"
        try:
            await replica.read(timeout=message.remaining, lease=message.lease)
        except (NotLeaderError, ClosedError, IndeterminateError):
            return self._rejection(message.uuid) or GroupReply(CallOutcome.NOT_LEADER)
        response = machine.query(message.data)
        if response is not None:
            return GroupReply(CallOutcome.DONE, response)
        if message.wait <= 0:
            return GroupReply(CallOutcome.NOTHING)
        return await self._hold(message, machine)

    async def call_database(self, message: CallDatabase) -> GroupReply:
        """Serve a request for a database as the leader.

        Raises:
            RejectedError: nothing was changed.
            RemoteProtocolError: the request is malformed.
        """
        if rejection := self._rejection(message.uuid):
            return rejection
        if self._context.serve is None:
            raise RemoteProtocolError("this member keeps no databases")
        try:
            return GroupReply(CallOutcome.DONE, await self._context.serve(self, message))
        except (NotLeaderError, ClosedError):
            return self._rejection(message.uuid) or GroupReply(CallOutcome.NOT_LEADER)
        except IndeterminateError:
            return GroupReply(CallOutcome.UNKNOWN)

    async def await_rows(self, name: str, timeout: float) -> None:
        """Wait until the database `name` changes or the local replica stops leading, at most `timeout`."""
        await self._held.wait(name.encode(), timeout)

    async def _hold(self, message: QueryGroup, machine: QueryMachine) -> GroupReply:
        """Evaluate the query again whenever its object changes.

        No further barrier is needed, because every later state is committed and contains all writes that were
        acknowledged before the query.
        """
        if self._held_count >= HELD_MAX:
            raise OverloadedError(f"group {self.name}: {HELD_MAX} queries are already waiting")
        ends_at = self._context.clock.monotonic() + message.wait
        topic = machine.topic(message.data)
        self._held_count += 1
        try:
            while True:
                if not self.leads or self.machine is not machine:
                    return self._rejection(message.uuid) or GroupReply(CallOutcome.NOT_LEADER)
                left = ends_at - self._context.clock.monotonic()
                if left <= 0 or not await self._held.wait(topic, left):
                    return GroupReply(CallOutcome.NOTHING)
                if (
                    self.machine is machine
                    and (response := machine.query(message.data)) is not None
                ):
                    return GroupReply(CallOutcome.DONE, response)
        finally:
            self._held_count -= 1

    def _applied(self) -> None:
        assert self.machine is not None, "there is one with each replica"
        assert self._state is not None, "there is one with each replica"
        changes = self._state.take_rows()
        self.files.catch_up(changes, self._state.versions, self._state.index)
        self._held.wake(
            (*self.machine.take_changed(), *(rows.name.encode() for _, rows in changes))
        )


def _birth_of(persisted: Persisted) -> Birth | None:
    """Return the initial voters if the log contains only the initial configuration."""
    if persisted.snapshot.index or len(persisted.entries) != 1:
        return None
    return Birth(tuple(map(ReplicaId, decode_members(persisted.entries[0].data).voters)))
