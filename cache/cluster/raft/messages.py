"""The messages of Raft groups: typed MessagePack arrays, tags 160 to 189. Pure.

A `WireMessage` travels between nodes. A `RaftMessage` travels between replicas, inside a `RaftEnvelope`.

Every `RaftMessage` names its group, its sender and the sender's term. No message contains a local instant. A
`round` is a number whose time only the leader knows. The `time` of an entry is the group's own clock, which
pauses while there is no leader.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import Final, NewType

import msgspec

from cache.cluster.net.messages import OneWayMessage, Reply, Request, Seconds, exact_decoder

GroupId = NewType("GroupId", str)
"""Names one Raft group; a node holds replicas of many."""

ReplicaId = NewType("ReplicaId", str)
"""Identifies one *log*, for as long as its disk lasts. An in-memory replica needs a new id at each start,
because it has lost its vote.
"""


class EntryKind(IntEnum):
    """The kind of a log entry. The numbers are on disk and on the wire."""

    NOOP = 0
    """An empty entry. A new leader appends one to commit the entries of earlier terms (paper §8)."""
    MEMBERS = 1
    """A configuration (`Configuration`). It takes effect as soon as it is in the log (paper §6)."""
    COMMAND = 2
    """Bytes for the state machine."""
    OPEN_SESSION = 3
    """Opens a session numbered by this entry's index; `data` is its time to live in seconds, as text."""
    CLOSE_SESSION = 4
    """Closes `session`."""
    KEEP_SESSION = 5
    """A keep-alive, which restarts the time to live of `session`."""
    ROWS = 6
    """Changed `ChangedRows` of a database. Only a leader proposes them."""


class _Value(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Base of the parts of messages."""


class LogEntry(_Value, frozen=True):
    """One entry of the log. Two logs with the same (index, term) are equal up to that entry (§5.3)."""

    index: int
    term: int
    time: float = 0.0
    """Seconds of the group's clock when the leader appended it; never lower than in the entry before."""
    kind: EntryKind = EntryKind.NOOP
    data: bytes = b""
    session: int = 0
    """The session number; 0 for none, in which case a retried command may take effect twice."""
    sequence: int = 0
    """Number of a command in its session, from 1; a retry has the same."""
    finished_through: int = 0
    """The client needs no responses up to this sequence number, so the session may discard them."""


class Configuration(_Value, frozen=True):
    """The configuration of a group: its voters and learners. The rules are in `changes.py`.

    While `outgoing` is not empty the configuration is *joint*: elections and commits need a majority of
    `voters` and one of `outgoing`.
    """

    voters: tuple[str, ...] = ()
    outgoing: tuple[str, ...] = ()
    learners: tuple[str, ...] = ()


class ChangedRows(_Value, frozen=True):
    """A part of a change of the database `name`, which takes effect with its last part.

    The first change of a database is the image of a SQLite file, and each later one is a patchset.
    """

    name: str
    base: int
    """The index of the database's previous entry, or 0. The part is void after any other."""
    part: int
    is_last: bool
    data: bytes


class Snapshot(_Value, frozen=True):
    """The applied state after the entry with `index` and `term`."""

    index: int = 0
    term: int = 0
    time: float = 0.0
    """The group's clock at `index`."""
    members: Configuration = Configuration()
    data: bytes = b""


class RaftMessage(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Base of all messages."""

    group: GroupId
    sender: ReplicaId
    term: int
    """The sender's term; in a pre-vote and its positive reply, the proposed term."""


class PreVote(RaftMessage, frozen=True, tag=160):
    """Checks whether the receiver would vote for the sender in `term` (dissertation §9.6). No effect."""

    last_index: int
    last_term: int


class PreVoteReply(RaftMessage, frozen=True, tag=161):
    """Reply to a `PreVote`."""

    granted: bool


class Vote(RaftMessage, frozen=True, tag=162):
    """RequestVote (paper §5.2)."""

    last_index: int
    last_term: int
    transfer: bool = False
    """Whether the leader requested this election, so that voters disregard its lease."""


class VoteReply(RaftMessage, frozen=True, tag=163):
    """Reply to a `Vote`. A granted vote is durable."""

    granted: bool


class Append(RaftMessage, frozen=True, tag=164):
    """AppendEntries (paper §5.3), always with the position before the entries."""

    prev_index: int
    prev_term: int
    commit: int
    entries: tuple[LogEntry, ...] = ()


class AppendReply(RaftMessage, frozen=True, tag=165):
    """Reply to an `Append` or a completed snapshot. The accepted data is durable."""

    accepted: bool
    index: int
    """If accepted, the last index that matches the leader's log; otherwise the message's `prev_index`."""
    hint_index: int = 0
    """If rejected, the highest index that may match."""
    hint_term: int = 0
    """If rejected, the highest term that may match."""


class Heartbeat(RaftMessage, frozen=True, tag=166):
    """Asserts leadership. It carries no entries, and followers reply at once."""

    commit: int
    """The commit index, capped at the last entry that this follower is known to hold."""
    round: int
    time: float = 0.0
    """The group's clock, from which the next leader continues."""


class HeartbeatReply(RaftMessage, frozen=True, tag=167):
    """The sender follows the leader of `term`, and did so after `round` began."""

    round: int


class Chunk(RaftMessage, frozen=True, tag=168):
    """A part of a snapshot (InstallSnapshot, paper §7)."""

    snapshot: Snapshot
    """The snapshot's metadata, without its data."""
    size: int
    """Total bytes of the snapshot's data."""
    offset: int
    data: bytes


class ChunkReply(RaftMessage, frozen=True, tag=169):
    """The sender has the first `offset` bytes of the snapshot at `index`."""

    index: int
    offset: int


class TimeoutNow(RaftMessage, frozen=True, tag=170):
    """Makes the receiver start an election at once, to transfer leadership (dissertation §3.10)."""


AnyMessage = (
    PreVote
    | PreVoteReply
    | Vote
    | VoteReply
    | Append
    | AppendReply
    | Heartbeat
    | HeartbeatReply
    | Chunk
    | ChunkReply
    | TimeoutNow
)

_ENCODER: Final = msgspec.msgpack.Encoder()


def encode(value: AnyMessage | Configuration | LogEntry | ChangedRows | Snapshot) -> bytes:
    """Return the bytes of a message, or of one of its parts."""
    return _ENCODER.encode(value)


decode_message: Final[Callable[[bytes], AnyMessage]] = exact_decoder(AnyMessage, "a Raft message")
decode_members: Final = exact_decoder(Configuration, "members of a Raft group")
decode_rows: Final = exact_decoder(ChangedRows, "the rows of a database")
"""These decode a peer's bytes, or raise `RemoteProtocolError`."""


# -- between nodes ---------------------------------------------------------------------------------


class FindGroup(Request, frozen=True, tag=177):
    """Requests a member's view of a Raft group. The response is `GroupView`."""

    group: str
    is_wanted: bool = False
    """Whether a caller needs the group, so that it should be created if it does not exist."""


class KnowGroup(Request, frozen=True, tag=187):
    """Announces a leader's group, so that the receiver creates no other. The response is `GroupView`."""

    group: str
    uuid: bytes
    has_disk: bool = False
    """Whether the group outlives its processes. The receiver then stores `uuid` before it responds."""


class DiscardGroup(Request, frozen=True, tag=188):
    """Discard a group, because an operator is recovering from quorum loss. The response is `GroupView`."""

    group: str
    uuid: bytes
    gone: list[str]
    """Logs that no longer exist, according to the members that held them or to the operator."""
    is_trial: bool = False
    """Whether to change nothing. A member that would discard the group responds with an empty uuid."""


class GroupView(Reply, frozen=True, tag=178):
    """A group as one member knows it."""

    uuid: bytes
    """Id of the group, or empty if this member knows none."""
    born: bool
    """Whether the group had a leader, as far as this member knows."""
    expected_size: int
    """This member's `ConsistentConfig.expected_size`."""
    term: int
    leader: str
    """Replica that leads in that term, or ""."""
    commit: int
    """Commit index of this member's replica, or 0 if it has none."""
    voters: list[str]
    learners: list[str]
    gone: tuple[str, ...] = ()
    """Logs that their members reported as lost."""
    has_disk: bool = False
    """Whether this member's logs outlive its process."""
    wall: float = 0.0
    """Time of the wall clock of this member's machine, or 0. Fencing tokens of a new group start from it."""


class ReserveMember(Request, frozen=True, tag=179):
    """Reserve a member for a new group, or release it with `seconds` 0. The response is `Enlisted`."""

    group: str
    uuid: bytes
    seconds: Seconds


class EnlistReplica(Request, frozen=True, tag=180):
    """Leader to member: host a replica and return its name. The response is `Enlisted`."""

    group: str
    uuid: bytes


class Enlisted(Reply, frozen=True, tag=181):
    """The name of the log that this member has, or would have; "" when it does not take part."""

    replica: str


class OfferGroup(Request, frozen=True, tag=182):
    """Offers a new group to one of its initial voters. The response is `OfferReply`."""

    group: str
    uuid: bytes
    replica: str
    """Name of the receiver's replica."""
    voters: list[str]


class OfferReply(Reply, frozen=True, tag=183):
    """Reply to `OfferGroup`."""

    reply: int
    """See `raft/founding.py`."""


class CallGroup(Request, frozen=True, tag=184):
    """Propose an entry for the log of a group. The response is `GroupReply`."""

    group: str
    uuid: bytes
    kind: int
    """A `EntryKind`."""
    data: bytes
    session: int
    sequence: int
    finished_through: int
    remaining: Seconds
    """Seconds that the caller waits."""


class QueryGroup(Request, frozen=True, tag=185):
    """Query the state of a group. The response is `GroupReply`."""

    group: str
    uuid: bytes
    data: bytes
    wait: Seconds
    """Long polling: seconds that the query may wait for a result."""
    lease: bool
    remaining: Seconds
    """Seconds that the caller waits, not counting `wait`."""


class CallDatabase(Request, frozen=True, tag=171):
    """A request of `cache.durable` to the leader of a group. The response is `GroupReply`."""

    group: str
    uuid: bytes
    name: str
    data: bytes
    wait: Seconds
    """Long polling: seconds that the request may wait for a result."""
    remaining: Seconds
    """Seconds that the caller waits, not counting `wait`."""


GroupRequest = CallGroup | QueryGroup | CallDatabase


class CopyDatabase(Request, frozen=True, tag=172):
    """Read a database that the sender lacks, or continue with it. The response is `DatabasePiece`."""

    group: str
    uuid: bytes
    number: int
    """Identifies the copy."""
    offset: int
    versions: dict[str, int]
    """The index that each database of the sender has reached."""


class DatabasePiece(Reply, frozen=True, tag=173):
    """Bytes of a database. The name is empty if the caller lacks none."""

    applied: int
    """The index up to which the sender's databases have all changes."""
    name: str = ""
    size: int = 0
    data: bytes = b""


class GroupReply(Reply, frozen=True, tag=186):
    """Reply to a `GroupRequest`."""

    outcome: int
    """See `raft/calls.py`."""
    data: bytes = b""
    leader: str = ""
    """The leader to contact instead, if known."""


class RaftEnvelope(OneWayMessage, frozen=True, tag=175):
    """A one-way message from one replica of a Raft group to another."""

    uuid: bytes
    """Id of the group, which keeps two groups of the same name apart."""
    target: str
    """The receiving replica."""
    body: bytes
    """An encoded `RaftMessage`."""


class ReplicaGone(OneWayMessage, frozen=True, tag=176):
    """One-way report that the sender lacks the addressed replica, although it has that member name."""

    uuid: bytes
    group: str
    replica: str
    is_foreign: bool = False
    """Whether the replica belongs to another member of the same name, where it may still exist."""


class LeaderElected(OneWayMessage, frozen=True, tag=189):
    """One-way notice from a new leader to the members without a replica, which see no election."""

    uuid: bytes
    group: str
    leader: str
    term: int
