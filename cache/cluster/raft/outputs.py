"""The events that the Raft machine handles, and the outputs that its shell performs. Pure.

The shell finishes each output before it starts the next, and a `Persist` is finished when it is *durable*.
So a vote is on disk before the reply that grants it, and an entry before it is acknowledged or applied.
A shell that cannot perform an output stops the replica. It may skip only `MakeSnapshot`.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum

import msgspec

from cache.cluster.raft.messages import AnyMessage, EntryKind, LogEntry, ReplicaId, Snapshot


class Role(Enum):
    """The role of a replica in its term."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Reason(Enum):
    """The reason why a request failed."""

    NOT_LEADER = 1
    """Not applied: only a leader handles requests."""
    LOST = 2
    """Indeterminate, unlike all other reasons: leadership was lost during the request."""
    OVERLOADED = 3
    """Not applied: too many requests or bytes are pending."""
    TRANSFERRING = 4
    """Not applied: leadership is being transferred."""
    CHANGING = 5
    """Not applied: another configuration change is in progress, or the leader has not committed yet."""
    BAD_MEMBERS = 6
    """Not applied: no voters, a replica named twice, or a new voter that is not an up-to-date learner."""


# -- events --------------------------------------------------------------------------------------


class Received(msgspec.Struct, frozen=True):
    """A message arrived from another replica."""

    message: AnyMessage


class Propose(msgspec.Struct, frozen=True, kw_only=True):
    """Append a command to the log. Leader only."""

    request: int
    """The shell's id of the request, unique for this machine instance."""
    data: bytes = b""
    kind: EntryKind = EntryKind.COMMAND
    session: int = 0
    sequence: int = 0
    finished_through: int = 0


class ReadIndex(msgspec.Struct, frozen=True, kw_only=True):
    """Request a `ReadReady` once every write acknowledged before this event is applied. Leader only."""

    request: int
    lease: bool = False
    """Serve the read without a round of messages while the leader's lease lasts. Correct only while no
    clock is off by more than `clock_drift_max`; otherwise clocks play no part."""


class CancelRequest(msgspec.Struct, frozen=True):
    """The caller stopped waiting for this request, which may still take effect."""

    request: int


class ChangeMembers(msgspec.Struct, frozen=True, kw_only=True):
    """Change the configuration, through a joint one if the voters change. Leader only.

    A new voter must be an up-to-date learner (dissertation §4.2.1).
    """

    request: int
    voters: tuple[str, ...]
    learners: tuple[str, ...] = ()


class Transfer(msgspec.Struct, frozen=True):
    """Transfer leadership to `target`, or to the most up-to-date voter. Only a leader acts on it."""

    target: ReplicaId | None = None


class SnapshotMade(msgspec.Struct, frozen=True):
    """The shell's response to `MakeSnapshot`."""

    index: int
    data: bytes


Event = Received | Propose | ReadIndex | CancelRequest | ChangeMembers | Transfer | SnapshotMade


# -- outputs -------------------------------------------------------------------------------------


class HardState(msgspec.Struct, frozen=True):
    """The term and vote of a replica, stored as one record (hashicorp/raft#661)."""

    term: int = 0
    vote: str = ""
    """The candidate that got the vote in `term`, or ""."""


class Persist(msgspec.Struct, frozen=True, kw_only=True):
    """Store these changes durably and *atomically*, in the order of the fields."""

    hard_state: HardState | None = None
    snapshot: Snapshot | None = None
    """Replaces the previous snapshot."""
    delete_below: int | None = None
    """Delete the entries with lower indexes."""
    delete_above: int | None = None
    """Delete the entries with higher indexes, which came from another leader."""
    entries: tuple[LogEntry, ...] = ()
    """Write these entries, replacing any with the same indexes."""


class SendMessage(msgspec.Struct, frozen=True):
    """Send a message, best effort. Loss, duplication and reordering are harmless."""

    to: ReplicaId
    message: AnyMessage


class RestoreSnapshot(msgspec.Struct, frozen=True):
    """Replace the applied state by this snapshot."""

    snapshot: Snapshot


class ApplyEntries(msgspec.Struct, frozen=True):
    """Apply these committed entries in order. A machine instance emits each index once."""

    entries: tuple[LogEntry, ...]
    requests: Mapping[int, int] = msgspec.field(default_factory=dict)
    """This replica's requests by index. The shell resolves each with the result of its entry."""


class ReadReady(msgspec.Struct, frozen=True):
    """Serve the read from the state as applied now."""

    request: int


class RequestFailed(msgspec.Struct, frozen=True):
    """The request ended without a result."""

    request: int
    reason: Reason
    leader: ReplicaId | None = None
    """The current leader, if it is known."""


class MakeSnapshot(msgspec.Struct, frozen=True):
    """Save the state as applied now, up to `index`, and respond with `SnapshotMade`, at any later time.

    A shell that is still making an earlier snapshot may ignore this output.
    """

    index: int


class RoleChanged(msgspec.Struct, frozen=True):
    """Reports a change of this replica's role, term, leader or right to vote."""

    role: Role
    term: int
    leader: ReplicaId | None
    votes: bool
    """Whether the replica is a voter, rather than a learner or removed."""


Output = (
    Persist
    | SendMessage
    | RestoreSnapshot
    | ApplyEntries
    | ReadReady
    | RequestFailed
    | MakeSnapshot
    | RoleChanged
)


class Persisted(msgspec.Struct, frozen=True):
    """The stored state from which a replica starts. The default is a replica that has yet to join."""

    hard_state: HardState = msgspec.field(default_factory=HardState)
    snapshot: Snapshot = msgspec.field(default_factory=Snapshot)
    entries: tuple[LogEntry, ...] = ()
    """Consecutive entries. The first index is at most one above the snapshot's."""
