"""Collects the messages of all features into the unions that a connection decodes. Pure.

A new message needs an unused tag and a place in one of these unions. A new request also needs a row in
`tests/unit/cluster/wire/test_request_kinds.py`.
"""

from __future__ import annotations

from cache.cluster.admission.messages import JoinVerdict, RequestApproval, ReviewJoins
from cache.cluster.client.messages import (
    Call,
    Called,
    CallShard,
    ClusterView,
    Drain,
    FetchView,
    Inspect,
    Inspected,
)
from cache.cluster.dumps.messages import FetchProgress, StartProgress
from cache.cluster.entry_events.messages import EntryChanges, WatchEntries
from cache.cluster.loads.messages import BeginLoad, EndLoad, LoadTurn, RenewLoad
from cache.cluster.locks.messages import AcquireLock, CheckLock, LockTurn, ReleaseLock, RenewLock
from cache.cluster.maps.messages import (
    ClearEntries,
    Counted,
    CountEntries,
    Delayed,
    DeleteMany,
    Execute,
    Found,
    Get,
    GetEntry,
    GetMany,
    InvalidateTags,
    Many,
    Modify,
    Outcomes,
    Pipelined,
    PipelineReplies,
    Raised,
    Remaining,
    Set,
    SetMany,
    TimeToLive,
    Value,
)
from cache.cluster.membership.messages import (
    CallBack,
    CalledBack,
    ClocksCompared,
    CompareClocks,
    CompareMembers,
    Looking,
    MembersCompared,
    PushPull,
    StreamPing,
)
from cache.cluster.near.messages import GetNear, NearChanges, NearPoll, NearValue
from cache.cluster.partitions.messages import (
    CaughtUp,
    CheckTable,
    Fenced,
    FetchTable,
    PushTable,
    Released,
    ReleasePartitions,
    TableChanges,
    TableReply,
    Unreachable,
)
from cache.cluster.queries.messages import EntriesPage, FindEntries, ScanEntries
from cache.cluster.raft.messages import (
    CallGroup,
    DiscardGroup,
    Enlisted,
    EnlistReplica,
    FindGroup,
    GroupReply,
    GroupView,
    KnowGroup,
    LeaderElected,
    OfferGroup,
    OfferReply,
    QueryGroup,
    RaftEnvelope,
    ReplicaGone,
    ReserveMember,
)
from cache.cluster.replication.messages import (
    Buckets,
    CopyEntries,
    Digests,
    Entries,
    FetchBuckets,
    FetchDigests,
    FetchEntries,
    FetchKeyVersions,
    FetchVersions,
    KeyVersions,
    Offer,
    OperationsFinished,
    Replicate,
    ReplicateBundle,
    Replicated,
    ReplicatedEach,
    ReplicateEach,
    RetireBackup,
    ShortenTtls,
    Versions,
)
from cache.cluster.shared_reads.messages import ShareMemory
from cache.cluster.topics.messages import (
    AnnounceInterest,
    Appended,
    AppendMessage,
    Deliver,
    InterestAnnounced,
    ReadTopic,
    TopicSlice,
)
from cache.cluster.transport.messages import Hello, NoPlace, Proof, Rejection, Traced
from cache.cluster.wire.messages import Done, Failure

OneWayMessage = RaftEnvelope | ReplicaGone | LeaderElected | OperationsFinished
"""One-way messages. They get no reply, and are lost if the link is down."""

Write = (
    Set
    | SetMany
    | Modify
    | DeleteMany
    | Execute
    | Pipelined
    | ClearEntries
    | InvalidateTags
    | AppendMessage
)
"""The requests that carry a caller's operation ids to an owner, and must take effect once."""

Internal = (
    StreamPing
    | PushPull
    | CallBack
    | CompareMembers
    | CompareClocks
    | PushTable
    | TableChanges
    | FetchTable
    | CaughtUp
    | ReleasePartitions
    | Unreachable
    | CheckTable
    | Fenced
    | Replicate
    | ReplicateEach
    | ReplicateBundle
    | CopyEntries
    | FetchDigests
    | FetchBuckets
    | FetchVersions
    | FetchKeyVersions
    | FetchEntries
    | Offer
    | RetireBackup
    | ShortenTtls
    | FetchProgress
)
"""The requests of membership, partition tables and replication. They have a reserve, see `fits_reserve`."""

Request = (
    Internal
    | Get
    | GetMany
    | Set
    | Modify
    | SetMany
    | DeleteMany
    | TimeToLive
    | CountEntries
    | ClearEntries
    | GetEntry
    | InvalidateTags
    | Execute
    | Pipelined
    | BeginLoad
    | RenewLoad
    | EndLoad
    | AcquireLock
    | RenewLock
    | ReleaseLock
    | CheckLock
    | ScanEntries
    | FindEntries
    | GetNear
    | NearPoll
    | ShareMemory
    | AnnounceInterest
    | Deliver
    | AppendMessage
    | ReadTopic
    | WatchEntries
    | FetchView
    | FindGroup
    | KnowGroup
    | DiscardGroup
    | ReserveMember
    | EnlistReplica
    | OfferGroup
    | CallGroup
    | QueryGroup
    | Call
    | CallShard
    | Inspect
    | Drain
    | RequestApproval
    | ReviewJoins
    | Traced
)
"""Messages that the calling side sends and that get a reply."""

Reply = (
    Failure
    | Done
    | PushPull
    | Looking
    | CalledBack
    | MembersCompared
    | ClocksCompared
    | TableReply
    | Released
    | Replicated
    | ReplicatedEach
    | Digests
    | Buckets
    | Versions
    | KeyVersions
    | Entries
    | StartProgress
    | Value
    | Many
    | Delayed
    | Outcomes
    | Remaining
    | Counted
    | Found
    | LoadTurn
    | Raised
    | PipelineReplies
    | LockTurn
    | EntriesPage
    | NearValue
    | NearChanges
    | InterestAnnounced
    | Appended
    | TopicSlice
    | EntryChanges
    | ClusterView
    | GroupView
    | Enlisted
    | OfferReply
    | GroupReply
    | Called
    | Inspected
    | JoinVerdict
)
"""Messages that respond to a request."""

Greeting = Hello | Proof | Rejection | NoPlace
"""Messages of the handshake."""


def fits_reserve(message: Request | OneWayMessage, pending: int, in_flight_max: int) -> bool:
    """Return whether a stream takes `message` although `in_flight_max` or more requests are pending.

    Internal requests have a reserve. Otherwise calls that wait for a new table could keep that table out.
    """
    return pending < 2 * in_flight_max and isinstance(message, Internal)
