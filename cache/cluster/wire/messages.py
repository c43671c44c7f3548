"""The stream protocol: every request and reply that members and clients exchange over a connection.

Each message is a typed MessagePack array. Decoding checks the type of every field, so a handler never sees a
malformed message. Values are opaque bytes. Times to live are sent as seconds remaining (`NEVER` = no expiry),
never as instants. A version is the pair (`hlc`, `origin`): a hybrid logical clock timestamp and the 32-bit
hash of the member that assigned it.

Tags never change. A changed meaning gets a new tag and a new `PROTOCOL_VERSION`.
"""

from __future__ import annotations

import math
from typing import Annotated, Any, Final

import msgspec

PROTOCOL_VERSION: Final = 3
NEVER: Final = -1.0
"""Seconds remaining of an entry that does not expire. In a write request it means that no time to live is
given, so the owner applies the map's policy.
"""

ENDLESS: Final = math.inf
"""In a request to write: the entry does not expire, whatever the map's policy says."""

SecondsRemaining = Annotated[float, msgspec.Meta(ge=NEVER)]
"""A time to live. The lower bound also rejects NaN, with which an entry would never expire."""

Stamp = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
"""One component of a version: `hlc` or `origin`."""

OPERATION_MAX: Final = 2**63 - 1

Operation = Annotated[int, msgspec.Meta(ge=0, le=OPERATION_MAX)]
"""Id that all attempts of an operation share. 0 marks an operation that is safe to repeat.

A request's `over` field promises that the caller will not retry any operation with a lower id. Members then
discard the stored results of those operations.
"""

Ordinal = Annotated[int, msgspec.Meta(ge=0, le=2**32)]
"""Zero-based position in a batch."""

Seconds = Annotated[float, msgspec.Meta(ge=0, le=86_400)]
"""A finite duration to wait."""


Ahead = Annotated[float, msgspec.Meta(ge=-1e12, le=1e12)]
"""Finite seconds between two wall clocks, or since the Unix epoch."""


class _Message(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Base of all messages: an immutable typed array."""


def _require_equal_lengths(*columns: list[Any]) -> None:  # Any: only their lengths matter
    """Reject columns of different lengths. During decoding, this makes the message malformed."""
    count = len(columns[0])
    for other in columns:
        if len(other) != count:
            raise ValueError(f"columns of {[len(column) for column in columns]} entries")


# -- handshake -----------------------------------------------------------------------------------


class Hello(_Message, frozen=True, tag=1):
    """First frame in each direction of a new connection. Identifies the sender and its cluster."""

    protocol_version: int
    cluster_name: str
    partition_count: int
    member: str
    """Id of the calling member, or "" for a client that is not a member."""
    address: str
    """Advertised address of the calling member, or ""."""
    nonce: bytes
    """16 random bytes that the proofs cover."""


class Proof(_Message, frozen=True, tag=2):
    """Second frame: keyed hash over both hellos, or empty bytes when the cluster has no secret."""

    mac: bytes


class Refusal(_Message, frozen=True, tag=3):
    """Rejects the handshake and gives the reason."""

    reason: str


class NoPlace(_Message, frozen=True, tag=4):
    """Sent instead of a proof by a member at its connection limit. The caller may retry."""

    reason: str


# -- errors, liveness ----------------------------------------------------------------------------


class Failure(_Message, frozen=True, tag=10):
    """Reply: the request failed. `code` is one of the `CODE_…` constants."""

    code: int
    text: str


CODE_INTERNAL: Final = 1
CODE_NOT_OWNER: Final = 2
CODE_NO_QUORUM: Final = 3
CODE_OVERLOADED: Final = 4
CODE_BAD_REQUEST: Final = 5
CODE_CLOSED: Final = 6
CODE_INDETERMINATE: Final = 7
"""Applied here, but not confirmed by enough replicas. Retry with the same operation id."""
CODE_TYPE: Final = 8
"""The stored value has the wrong type for the operation (for example incr on text)."""
CODE_STORE: Final = 140
"""The store behind the map failed; nothing was applied."""
CODE_UNAVAILABLE: Final = 9
"""Not applied: the deadline passed before it could start."""


class Done(_Message, frozen=True, tag=11):
    """Reply: the request was carried out and has nothing to return."""


class StreamPing(_Message, frozen=True, tag=12):
    """Membership's fallback probe over a stream. Only the instance `target` replies with `Done`."""

    target: str


# -- membership ----------------------------------------------------------------------------------


class MemberRecord(_Message, frozen=True):
    """The wire form of a `Member`; see membership/members.py for the fields."""

    id: str
    address: str
    incarnation: int
    state: int
    seniority: int
    leaving: bool
    weight: int
    host: str
    zone: str
    tags: dict[str, str]
    votes: bool = True
    resumed_store: str = ""


class PushPull(_Message, frozen=True, tag=20):
    """Full exchange of membership state; the reply is a `PushPull` too."""

    join: bool
    records: list[MemberRecord]


class Looking(_Message, frozen=True, tag=120):
    """Reply to a joining node's `PushPull`: the responder has not found a cluster either."""

    member: str


class CompareMembers(_Message, frozen=True, tag=21):
    """Precedes a `PushPull`, which is skipped if both sides have the same view of the live members."""

    digest: int
    """The sender's `MemberList.digest`."""


class MembersCompared(_Message, frozen=True, tag=22):
    """Reply: whether the digest of the receiver's view is the same."""

    equal: bool


class CompareClocks(_Message, frozen=True, tag=210):
    """Requests the cluster time from the coordinator; see `timekeeping.py`."""

    ahead: Ahead | None
    """Seconds by which the sender's wall clock was ahead of the coordinator's steady clock. None at first."""


class ClocksCompared(_Message, frozen=True, tag=211):
    """Reply with the cluster time."""

    steady: Ahead
    """Seconds since the Unix epoch, by a clock that is never adjusted."""
    agreed: Ahead
    """Seconds by which the cluster time is ahead of `steady`."""
    wrong: dict[str, Ahead]
    """Members whose clocks are wrong, and by how many seconds each is ahead."""


# -- partition table -----------------------------------------------------------------------------


class TableId(_Message, frozen=True):
    """Identity of one table: no two tables share it."""

    version: int
    coordinator: str


class RowRecord(_Message, frozen=True):
    """Holders of one partition, as indexes into `TableRecord.members`."""

    epoch: int
    replicas: list[int]
    joining: list[int]
    lost: int
    """Version of the table in which the last complete replica was lost, or 0."""


class TableRecord(_Message, frozen=True):
    """A whole partition table."""

    id: TableId
    ancestors: list[TableId]
    """Newest first, bounded: tables this one descends from or has merged."""
    members: list[str]
    addresses: list[str]
    rows: list[RowRecord]


class TableChanges(_Message, frozen=True, tag=195):
    """Coordinator to member: adopt a table that is sent as its difference from `base`.

    Answered by `TableAnswer`. A member whose table is not `base` rejects it.
    """

    base: TableId
    places: list[int]
    """The partition of each row."""
    table: TableRecord
    """The new table, with only the changed rows."""


class PushTable(_Message, frozen=True, tag=30):
    """Coordinator to member: adopt this table. Answered by `TableAnswer`."""

    table: TableRecord


class FetchTable(_Message, frozen=True, tag=31):
    """Requests the peer's current table. Answered by `TableAnswer` with `table` set."""


class TableAnswer(_Message, frozen=True, tag=32):
    """Reply with the id of the peer's table. `table` is set if requested, or if a push met a fork."""

    accepted: bool
    id: TableId
    table: TableRecord | None


class CaughtUp(_Message, frozen=True, tag=33):
    """Owner to coordinator: these (partition, joining member) pairs are complete replicas now."""

    id: TableId
    pairs: list[tuple[int, str]]


class ReleasePartitions(_Message, frozen=True, tag=34):
    """Coordinator to owner: stop serving these partitions so that another may take over."""

    id: TableId
    partitions: list[int]


class Released(_Message, frozen=True, tag=35):
    """Owner to coordinator: the owner stopped serving these partitions, and all replicas are complete."""

    partitions: list[int]


class Unreachable(_Message, frozen=True, tag=36):
    """Owner to coordinator: remove this replica from these partitions, because it does not respond."""

    id: TableId
    replica: str
    partitions: list[int]


class CheckTable(_Message, frozen=True, tag=37):
    """Checks whether the receiver uses this table. Answered by `TableAnswer` without a table."""

    id: TableId


class Fenced(_Message, frozen=True, tag=38):
    """Owner to coordinator: replicas reject the sender's epoch, although this table makes it the owner."""

    id: TableId
    partitions: list[int]


# -- replication ---------------------------------------------------------------------------------


class EntryRecord(_Message, frozen=True):
    """One stored entry. `value` None is a tombstone."""

    map: str
    key: bytes
    value: bytes | None
    hlc: Stamp
    origin: Stamp
    ttl: SecondsRemaining
    """Seconds remaining, or `NEVER`. For a tombstone, seconds until it may be discarded."""


class OperationRecord(_Message, frozen=True):
    """A finished operation, kept so that a retry does not apply it again.

    It is sent with its key's entry, so every replica that has the effect also has the record.
    """

    id: Operation
    map: str
    """Empty for a plain write, whose key is enough."""
    key: bytes
    result: bytes | None
    """Encoded reply for a retry, or None for a plain write."""


class Replicate(_Message, frozen=True, tag=40):
    """Owner to holder: apply these entries by version. Answered by `Replicated`."""

    partition: int
    epoch: int
    entries: list[EntryRecord]
    operations: list[OperationRecord]
    evicted: list[KeyVersion]
    """Entries that the owner evicted. Replicas evict exactly these versions too."""
    plain: Operation = 0
    """Operation id of the first entry, if that is a plain write without a result."""
    over: Operation = 0


class Replicated(_Message, frozen=True, tag=41):
    """Holder to owner: everything is applied, except `newer`: entries held here with a later version."""

    newer: list[EntryRecord]
    operations: list[OperationRecord]
    """Operation records for the keys of `newer`."""


class ReplicateEach(_Message, frozen=True, tag=192):
    """Owner to holder: plain writes to one map, as parallel columns. Answered by `ReplicatedEach`.

    Each write is independent, as if it came in a separate `Replicate`.
    """

    map: str
    origin: Stamp
    partitions: list[int]
    epochs: list[int]
    keys: list[bytes]
    values: list[bytes | None]
    hlcs: list[Stamp]
    operations: list[tuple[Operation, Annotated[list[Ordinal], msgspec.Meta(min_length=1)]]]
    """For each run of writes from one request: the request's first operation id, and each write's offset."""
    ttls: list[SecondsRemaining]
    """One for each entry, or a single one for all."""
    over: Operation = 0

    def __post_init__(self) -> None:
        _require_equal_lengths(self.partitions, self.epochs, self.keys, self.values, self.hlcs)
        numbered = 0
        for _, places in self.operations:
            numbered += len(places)
        if numbered != len(self.keys):
            raise ValueError(f"{self.operations} do not number {len(self.keys)} writes")
        if len(self.ttls) not in (1, len(self.keys)):
            raise ValueError(f"{len(self.ttls)} ttls of {len(self.keys)}")


class ReplicatedEach(_Message, frozen=True, tag=193):
    """Holder to owner: all writes were applied, except those listed by their index in the columns."""

    refused: list[tuple[int, Failure]]
    newer: list[tuple[int, Replicated]]
    """Writes of keys of which a later version is held here."""


class CopyEntries(_Message, frozen=True, tag=194):
    """Owner to holder: apply these entries, given as columns, by version. Answered by `Replicated`."""

    partition: int
    epoch: int
    maps: list[str]
    counts: list[Annotated[int, msgspec.Meta(ge=1)]]
    """Number of consecutive entries that belong to each of `maps`."""
    keys: list[bytes]
    values: list[bytes | None]
    hlcs: list[Stamp]
    origins: list[Stamp]
    """One for each entry, or a single one for all."""
    ttls: list[SecondsRemaining]
    """Values of `EntryRecord.ttl`: one for each entry, or a single one for all."""

    def __post_init__(self) -> None:
        _require_equal_lengths(self.maps, self.counts)
        _require_equal_lengths(self.keys, self.values, self.hlcs)
        count = len(self.keys)
        if not 0 < sum(self.counts) == count:
            raise ValueError(f"maps of {sum(self.counts)} entries, columns of {count}")
        if len(self.origins) not in (1, count) or len(self.ttls) not in (1, count):
            raise ValueError(f"{len(self.origins)} origins, {len(self.ttls)} ttls of {count}")


class FetchDigests(_Message, frozen=True, tag=42):
    """Owner to holder: requests the digests of these partitions. Answered by `Digests`.

    `epochs` are the owner's. The holder rejects writes of earlier owners from then on.
    """

    partitions: list[int]
    epochs: list[int]

    def __post_init__(self) -> None:
        _require_equal_lengths(self.partitions, self.epochs)


class Digests(_Message, frozen=True, tag=43):
    """Reply with (partition, entry count including tombstones, digest) for each replica."""

    digests: list[tuple[int, int, int]]


class FetchBuckets(_Message, frozen=True, tag=44):
    """Requests the bucket digests of one partition. Answered by `Buckets`."""

    partition: int


class Buckets(_Message, frozen=True, tag=45):
    """One digest per bucket of the partition."""

    digests: list[int]


class KeyVersion(_Message, frozen=True):
    """A key and its stored version."""

    map: str
    key: bytes
    hlc: Stamp
    origin: Annotated[int, msgspec.Meta(ge=0)]
    """The entry's origin, doubled in maps whose entries may expire early; see `PartitionReplica`."""


class FetchVersions(_Message, frozen=True, tag=46):
    """Requests the versions in these buckets. Answered by `Versions`."""

    partition: int
    buckets: list[int]


class Versions(_Message, frozen=True, tag=47):
    """Versions held, tombstones included."""

    versions: list[KeyVersion]


class FetchEntries(_Message, frozen=True, tag=48):
    """Requests the entries of these (map, key) pairs. Answered by `Entries`."""

    partition: int
    keys: list[tuple[str, bytes]]


class Entries(_Message, frozen=True, tag=49):
    """Reply with the stored entries."""

    entries: list[EntryRecord]
    operations: list[OperationRecord]
    """Operation records for the keys of `entries`."""


class Offer(_Message, frozen=True, tag=50):
    """Member to owner: merge these entries by version. The table does not list the sender as a replica.

    Answered by `Offered` once every replica has them.
    """

    partition: int
    entries: list[EntryRecord]
    operations: list[OperationRecord]
    """Operation records for the keys of `entries`."""


class Offered(_Message, frozen=True, tag=51):
    """Reply with the numbers of offered entries that won and lost the merge."""

    won: int
    lost: int


class FetchProgress(_Message, frozen=True, tag=55):
    """A starting member requests another member's progress. Answered by `StartProgress`."""


class StartProgress(_Message, frozen=True, tag=56):
    """A member's progress in starting, and how far back the cluster knows every delete."""

    is_open: bool
    """Whether the member holds data and serves its application."""
    is_loading: bool
    """Whether the member has dumps whose entries have not reached their owners yet."""
    whole: list[int] | None
    """Partitions that were complete in the member's dumps. None if it found no dump or already serves."""
    lived: SecondsRemaining
    """Seconds since the cluster started after a full stop, or infinity if unknown."""
    before: SecondsRemaining
    """Seconds before the cluster's start for which earlier runs kept every tombstone."""
    downtime: SecondsRemaining = 0.0
    """Age of the latest dump that the cluster started with. While `lived` is not known, this and `before`
    describe the member's own dumps."""
    was_last: bool = False
    """Whether the writers of the member's dumps owned all partitions."""
    is_dumping: bool = False
    """Whether the member is leaving and has stopped serving to dump, or other leavers took entries along."""
    is_leaving: bool = False
    settled_version: int = -1
    """Version of the member's table, if no replica is being copied and the member has no orphans."""


# -- map operations ------------------------------------------------------------------------------


class Get(_Message, frozen=True, tag=60):
    """Read one key. With `backup`, a complete backup may serve the read."""

    map: str
    partition: int
    key: bytes
    backup: bool


class Value(_Message, frozen=True, tag=61):
    """Reply to `Get` and operations that return a value; None = no entry."""

    value: bytes | None


class GetMany(_Message, frozen=True, tag=62):
    """Read keys, given as parallel columns. Answered by `Many`."""

    map: str
    partitions: list[int]
    keys: list[bytes]
    backup: bool

    def __post_init__(self) -> None:
        _require_equal_lengths(self.partitions, self.keys)


class Many(_Message, frozen=True, tag=63):
    """Values in the order of the requested keys."""

    values: list[bytes | None]


class Set(_Message, frozen=True, tag=64):
    """Write one key. Answered by `Done`."""

    map: str
    partition: int
    key: bytes
    value: bytes
    ttl: SecondsRemaining
    operation: Operation
    over: Operation = 0


class Modify(_Message, frozen=True, tag=65):
    """Read-modify-write of one key on its owner; see owner/operations.py. Answered by `Value`."""

    map: str
    partition: int
    key: bytes
    operation: Operation
    name: int
    """One of the `MODIFY_…` constants."""
    value: bytes
    ttl: SecondsRemaining
    number: int
    over: Operation = 0


MODIFY_ADD: Final = 1
MODIFY_REPLACE: Final = 2
MODIFY_DELETE: Final = 3
MODIFY_POP: Final = 4
MODIFY_TOUCH: Final = 5
MODIFY_PERSIST: Final = 6
MODIFY_INCREMENT: Final = 7
MODIFY_NOTHING: Final = 8
"""A read that is ordered before the writes that follow it in a pipeline."""


class SetMany(_Message, frozen=True, tag=66):
    """Write keys, as parallel columns. Answered by `Outcomes`."""

    map: str
    partitions: list[int]
    keys: list[bytes]
    values: list[bytes]
    ttl: SecondsRemaining
    operation: Operation
    """Operation id of the first write. The others have consecutive ids."""
    over: Operation = 0

    def __post_init__(self) -> None:
        _require_equal_lengths(self.partitions, self.keys, self.values)


class DeleteMany(_Message, frozen=True, tag=67):
    """Delete keys, as parallel columns. Answered by `Outcomes`."""

    map: str
    partitions: list[int]
    keys: list[bytes]
    operation: Operation
    """Operation id of the first delete. The others have consecutive ids."""
    over: Operation = 0

    def __post_init__(self) -> None:
        _require_equal_lengths(self.partitions, self.keys)


class Outcomes(_Message, frozen=True, tag=68):
    """Per key of a batch: 1 applied, 0 applied without effect (absent), or minus a `CODE_…`."""

    codes: list[int]


class TimeToLive(_Message, frozen=True, tag=69):
    """Requests a key's remaining time to live. Answered by `Remaining`."""

    map: str
    partition: int
    key: bytes
    operation: int = 0
    """Operation id if a write of the key follows in the same pipeline, or else 0."""


class Remaining(_Message, frozen=True, tag=70):
    """Reply: whether the entry exists, and its seconds remaining or `NEVER`."""

    exists: bool
    ttl: SecondsRemaining


class CountEntries(_Message, frozen=True, tag=71):
    """Count live entries of a map in these partitions. Answered by `Counted`."""

    map: str
    partitions: list[int]


class ClearEntries(_Message, frozen=True, tag=72):
    """Delete every entry of a map in these partitions. Answered by `Counted`."""

    map: str
    partitions: list[int]
    operation: Operation
    """Base operation id. Partition p uses this id plus p."""
    over: Operation = 0


class Counted(_Message, frozen=True, tag=73):
    """A number of entries, and the partitions that this member did not serve."""

    count: int
    refused: list[int]


class GetEntry(_Message, frozen=True, tag=74):
    """Read one key with its time to live. Answered by `Found`."""

    map: str
    partition: int
    key: bytes


class Found(_Message, frozen=True, tag=75):
    """Value (None: no entry), seconds remaining, or `NEVER`, and version."""

    value: bytes | None
    ttl: SecondsRemaining
    hlc: Stamp
    origin: Stamp


class InvalidateTags(_Message, frozen=True, tag=78):
    """Delete every entry with one of these tags in these partitions. Answered by `Counted`."""

    map: str
    partitions: list[int]
    tags: list[str]
    operation: Operation
    """Base operation id. Partition p uses this id plus p."""
    over: Operation = 0


class Execute(_Message, frozen=True, tag=94):
    """Run a function on a key on its owner (owner/processors.py). Answered by `Value` or `Raised`."""

    map: str
    partition: int
    key: bytes
    operation: Operation
    function: str
    """Registered name of the entry processor."""
    arguments: bytes
    """Encoded list."""
    ttl: SecondsRemaining
    """Default time to live of the caller's map handle."""
    over: Operation = 0


class Raised(_Message, frozen=True, tag=95):
    """The function raised, and nothing was changed."""

    error: bytes
    """The encoded exception."""


class Pipelined(_Message, frozen=True, tag=96):
    """Requests about single keys, encoded, to be done in this order. Answered by `PipelineReplies`."""

    requests: list[bytes]


class PipelineReplies(_Message, frozen=True, tag=97):
    """The encoded reply or `Failure` of each request."""

    replies: list[bytes]


class BeginLoad(_Message, frozen=True, tag=85):
    """Read a key that, if absent, only one caller in the cluster may load. Answered by `LoadTurn`.

    `token` identifies the attempt. A retry with the same token continues that attempt.
    """

    map: str
    partition: int
    key: bytes
    token: bytes
    min_ttl: SecondsRemaining
    """A value with fewer seconds left counts as absent."""
    tags: list[str]
    """Tags of the value to be loaded, as far as they are known in advance."""


class LoadTurn(_Message, frozen=True, tag=86):
    """Reply with the caller's next step: one of the `LOAD_…` constants, and its data."""

    turn: int
    value: bytes
    """The value, or for `LOAD_FAILED` the loader's error; empty for the others."""
    epoch: int = 0
    """For `LOAD_YOURS`, the partition's epoch in which the lease was granted."""


LOAD_PRESENT: Final = 0
"""The reply contains the value."""
LOAD_YOURS: Final = 1
"""The caller loads the value, renews the lease while it loads, and finishes with `EndLoad`."""
LOAD_BUSY: Final = 2
"""Another caller is loading. Repeat the request."""
LOAD_FAILED: Final = 3
"""The other caller's loader failed."""


class RenewLoad(_Message, frozen=True, tag=87):
    """Renew a load's lease. Answered by `LoadTurn`: `LOAD_YOURS`, or `LOAD_BUSY` if the lease is lost."""

    map: str
    partition: int
    key: bytes
    token: bytes


class EndLoad(_Message, frozen=True, tag=88):
    """Finish a load. Answered by `Done`, even if a write during the load kept the value from being stored.

    Answered by `LOAD_BUSY` if the lease is unknown because it was granted in another epoch.
    """

    map: str
    partition: int
    key: bytes
    token: bytes
    outcome: int
    """One of the `LOADED_…` constants."""
    value: bytes
    """The value, or for `LOADED_ERROR` the error."""
    ttl: SecondsRemaining
    epoch: int = 0
    """The epoch from `LoadTurn`."""


LOADED_STORE: Final = 0
LOADED_PASS: Final = 1
"""Pass the value to the waiters without storing it."""
LOADED_ERROR: Final = 2
LOADED_NOTHING: Final = 3
"""The load was abandoned, so a waiter may take over."""


# -- locks ---------------------------------------------------------------------------------------


class AcquireLock(_Message, frozen=True, tag=130):
    """Acquire the lock of a key, or queue for it. Answered by `LockTurn`.

    `attempt` identifies the acquisition. A retry with the same value continues that attempt.
    """

    map: str
    partition: int
    key: bytes
    attempt: bytes
    lease: SecondsRemaining
    wait: SecondsRemaining
    """Seconds that the caller will still wait. With 0 it is not queued."""
    waited: SecondsRemaining
    """Seconds since the caller's first request, which determine its position in the queue."""


class LockTurn(_Message, frozen=True, tag=131):
    """Reply to a lock request: one of the `LOCK_…` constants."""

    turn: int
    token: int
    """Fencing token of a lock that was just granted, or else 0."""
    kept: SecondsRemaining
    """Seconds between the request's arrival and the beginning of the lease, by the owner's clock."""


LOCK_FREE: Final = 0
"""The lock is free. Also the reply to a successful release."""
LOCK_HELD: Final = 1
"""The caller holds the lock. In reply to `CheckLock`, any caller holds it."""
LOCK_BUSY: Final = 2
"""Another caller holds the lock. A waiter repeats its request at once to keep its position."""
LOCK_FULL: Final = 3
"""The owner has too many waiters."""
LOCK_LOST: Final = 4
"""The attempt does not hold the lock. Nothing was changed."""


class RenewLock(_Message, frozen=True, tag=132):
    """Renew the lease of a lock. Answered by `LockTurn`: `LOCK_HELD` or `LOCK_LOST`."""

    map: str
    partition: int
    key: bytes
    attempt: bytes
    lease: SecondsRemaining


class ReleaseLock(_Message, frozen=True, tag=133):
    """Release a lock or leave its queue. Answered by `LockTurn`: `LOCK_FREE` or `LOCK_LOST`."""

    map: str
    partition: int
    key: bytes
    attempt: bytes


class CheckLock(_Message, frozen=True, tag=134):
    """Check whether the lock of a key is held. Answered by `LockTurn`: `LOCK_HELD` or `LOCK_FREE`."""

    map: str
    partition: int
    key: bytes


# -- scans and queries ---------------------------------------------------------------------------


class ScanEntries(_Message, frozen=True, tag=135):
    """List entries in the order of `partitions`, sorted by key within each. Answered by `EntriesPage`."""

    map: str
    partitions: list[int]
    after: bytes
    """The key after which the first partition resumes."""
    prefix: bytes
    """Selects text and bytes keys with this prefix; empty for all keys."""
    match: str
    """Glob that the key has to match; empty for none."""
    limit: int
    with_values: bool


class EntriesPage(_Message, frozen=True, tag=136):
    """A page of entries, and the position that the scan reached."""

    keys: list[bytes]
    values: list[bytes]
    """One value per key, or none if values were not requested."""
    finished: list[int]
    """Partitions listed to their end."""
    halfway: int
    """Partition to continue after the key `after`, or -1."""
    after: bytes
    refused: list[int]
    """Partitions that this member does not serve."""


class ConditionRecord(_Message, frozen=True):
    """An interval in which the value of a field has to be; both ends of one type (queries/index.py)."""

    path: str
    """Names of nested maps, joined by dots."""
    low: bytes
    """Encoded lower bound, or empty if there is none."""
    high: bytes
    is_open: tuple[bool, bool]
    """Whether the lower and the upper bound are exclusive."""


class FindEntries(_Message, frozen=True, tag=137):
    """List the entries that meet all conditions, as `ScanEntries` does. Answered by `EntriesPage`."""

    map: str
    partitions: list[int]
    after: bytes
    conditions: list[ConditionRecord]
    limit: int


# -- near caches ---------------------------------------------------------------------------------

NEAR_CHANGES_MAX: Final = 65_536
"""Maximum changes per reply. A journal keeps fewer."""

NEAR_ALL: Final = -1
"""A digest that stands for every key of the partition, in all maps."""


class GetNear(_Message, frozen=True, tag=90):
    """Read one key on its owner, for a near cache. Answered by `NearValue`."""

    map: str
    partition: int
    key: bytes


class NearValue(_Message, frozen=True, tag=91):
    """The value (None if absent), seconds remaining or `NEVER`, and the position of the owner's journal."""

    value: bytes | None
    ttl: SecondsRemaining
    journal: int
    """Id of the journal. A member starts a new one after a restart, and after a time without readers."""
    sequence: int


class NearPoll(_Message, frozen=True, tag=92):
    """Long-polls for changes after `sequence`. Answered by `NearChanges` within `wait` seconds."""

    journal: int
    sequence: int
    wait: SecondsRemaining


class NearChanges(_Message, frozen=True, tag=93):
    """All changes after the requested sequence number, up to `sequence`.

    Change i has the requested number + 1 + i. It concerns `digests[i]` in `partitions[i]`. A digest is the
    xxh3_64 of the key, seeded with that of the map's name, or `NEAR_ALL`.
    """

    journal: int
    sequence: int
    is_complete: bool
    """False if the changes were discarded or the poll named another journal. The reply then has none."""
    kept: SecondsRemaining
    """Seconds between the poll's arrival and this reply, by the owner's clock."""
    partitions: Annotated[list[int], msgspec.Meta(max_length=NEAR_CHANGES_MAX)]
    digests: list[int]

    def __post_init__(self) -> None:
        _require_equal_lengths(self.partitions, self.digests)


# -- topics --------------------------------------------------------------------------------------

CURSOR_MAX: Final = 256
"""Segments of one reliable topic, and of one cursor."""

TOPIC_COLUMNS_MAX: Final = 65_536
"""Maximum messages or names per request. All subscriptions of a member must fit into one request."""


class TellInterest(_Message, frozen=True, tag=100):
    """Announces the sender's subscriptions. Answered by `InterestTold`."""

    is_first: bool
    """True for the full list of subscriptions, and False for changes only."""
    patterns: Annotated[list[bool], msgspec.Meta(max_length=TOPIC_COLUMNS_MAX)]
    """Per name whether it is a pattern of topics."""
    names: list[str]
    counts: list[Annotated[int, msgspec.Meta(ge=0)]]

    def __post_init__(self) -> None:
        _require_equal_lengths(self.patterns, self.names, self.counts)


class InterestTold(_Message, frozen=True, tag=101):
    """Reply: whether the announcement was accepted. If not, the sender must send the full list."""

    accepted: bool


class Deliver(_Message, frozen=True, tag=102):
    """Messages for the receiver's subscribers, in the order they were published. Answered by `Done`."""

    stream: int
    """Increases whenever the sender restarts its sequence numbers."""
    sequence: int
    """Sequence number of the first message. The others follow consecutively."""
    topics: Annotated[list[str], msgspec.Meta(max_length=TOPIC_COLUMNS_MAX)]
    values: list[bytes]

    def __post_init__(self) -> None:
        _require_equal_lengths(self.topics, self.values)


class AppendMessage(_Message, frozen=True, tag=103):
    """Append a message to a reliable topic. Answered by `Appended` once every replica has it."""

    topic: str
    partition: int
    operation: Operation
    value: bytes
    capacity: Annotated[int, msgspec.Meta(ge=1)]
    """Messages that the topic keeps from now on."""
    capacity_bytes: Annotated[int, msgspec.Meta(ge=1)]
    """Bytes of values that the topic keeps. The latest message stays regardless of its size."""
    over: Operation = 0


Place = tuple[int, int, int]
"""Position of a message or a reader in a reliable topic: the segment's timestamp and origin, and the number
within the segment. See topics/ring.py.
"""


class Appended(_Message, frozen=True, tag=104):
    """Reply with the position of the appended message."""

    place: Place


class ReadTopic(_Message, frozen=True, tag=105):
    """Long-polls a reliable topic for messages after `cursor`. Answered by `TopicSlice` within `wait` s."""

    topic: str
    partition: int
    cursor: Annotated[list[Place], msgspec.Meta(max_length=CURSOR_MAX)] | None
    """Read position in each segment. None requests the cursor of the topic's current end."""
    limit: int
    wait: SecondsRemaining


class TopicSlice(_Message, frozen=True, tag=106):
    """Messages in order, each with the number of discarded messages before it."""

    places: list[Place]
    values: list[bytes]
    missed: list[int]
    cursor: list[Place]
    """Read position after the last message."""
    missed_after: int
    """Number of discarded messages between the last message and `cursor`."""

    def __post_init__(self) -> None:
        _require_equal_lengths(self.places, self.values, self.missed)


# -- events of entries ---------------------------------------------------------------------------


class WatchEntries(_Message, frozen=True, tag=107):
    """Long-polls for a map's changes after `sequence`. Answered by `EntryChanges` within `wait` seconds."""

    map: str
    journal: int
    """Id of the journal. 0 starts now, and -1 at the journal's beginning. An unknown id counts as a gap."""
    sequence: int
    kinds: list[int]
    key: bytes | None
    prefix: bytes
    """Prefix that text and bytes keys must have, or empty for all keys."""
    include_value: bool
    wait: SecondsRemaining


class EntryChanges(_Message, frozen=True, tag=108):
    """The matching changes as columns, and the position up to which the journal was searched."""

    journal: int
    sequence: int
    latest: int
    missed: int
    """Number of discarded changes, matching or not, or -1 if unknown."""
    owned: int
    """Partitions that the sender serves."""
    sequences: list[int]
    kinds: list[int]
    """`EVENT_…` constants of entry_events/log.py."""
    keys: list[bytes]
    values: list[bytes | None]
    stamps: list[int]
    """Timestamp of the version that each change concerns."""

    def __post_init__(self) -> None:
        columns = (self.kinds, self.keys, self.values, self.stamps)
        _require_equal_lengths(self.sequences, *columns)


# -- clients and inspection ----------------------------------------------------------------------


class FetchView(_Message, frozen=True, tag=121):
    """A client requests a member's partition table. Answered by `ClusterView`."""

    id: TableId
    """Id of the client's table, with version 0 if it has none."""
    confirm: bool
    """Whether the member must first verify that its table is current."""
    hold: Seconds = 0.0
    """Long polling: seconds that the member may wait while it has the same table as the client."""


class ClusterView(_Message, frozen=True, tag=122):
    """The partition table and the settings that a client needs."""

    table: TableRecord | None
    """The member's table, or None if the client already has it."""
    is_current: bool
    """Whether the table was the coordinator's during the call. Set only for a request with `confirm`."""
    replica_count: int
    read_quorum: int


class Call(_Message, frozen=True, tag=80):
    """Any connection to any member: run a map operation as if called there. Answered by `Called`."""

    map: str
    method: str
    arguments: bytes
    """MessagePack map of keyword arguments."""


class ForwardRequest(_Message, frozen=True, tag=123):
    """Forward a map request to a member that the caller cannot reach, and return that member's reply."""

    to: str
    """Id of the member."""
    timeout: Seconds
    """Seconds to wait for the member's reply."""
    request: bytes


class Called(_Message, frozen=True, tag=81):
    """MessagePack of the result."""

    result: bytes


class Inspect(_Message, frozen=True, tag=82):
    """Query a member's state: "status", "members", "table", "stats" or "copies:<map>:<hex key>"."""

    what: str


class Inspected(_Message, frozen=True, tag=83):
    """Reply with the result as MessagePack."""

    result: bytes


class Drain(_Message, frozen=True, tag=84):
    """Make a member leave gracefully. Answered by `Inspected` with the drain result."""


# -- consensus -----------------------------------------------------------------------------------


class FindGroup(_Message, frozen=True, tag=177):
    """Requests a member's view of a Raft group. Answered by `GroupView`."""

    group: str
    is_wanted: bool = False
    """Whether a caller needs the group, so that it should be created if it does not exist."""


class KnowGroup(_Message, frozen=True, tag=187):
    """A leader announces its group, so that the receiver creates no second one. Answered by `GroupView`."""

    group: str
    uuid: bytes


class ForgetGroup(_Message, frozen=True, tag=188):
    """Discard a group, because an operator is recovering from quorum loss. Answered by `GroupView`."""

    group: str
    uuid: bytes
    gone: list[str]
    """Logs that no longer exist, according to the members that held them."""


class GroupView(_Message, frozen=True, tag=178):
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


class ReserveMember(_Message, frozen=True, tag=179):
    """Reserve a member for a new group, or release it with `seconds` 0. Answered by `Enlisted`."""

    group: str
    uuid: bytes
    seconds: Seconds


class EnlistReplica(_Message, frozen=True, tag=180):
    """Leader to member: host a replica and return its name. Answered by `Enlisted`."""

    group: str
    uuid: bytes


class Enlisted(_Message, frozen=True, tag=181):
    """The name of the log that this member has, or would have; "" when it does not take part."""

    replica: str


class OfferGroup(_Message, frozen=True, tag=182):
    """Offers a new group to one of its initial voters. Answered by `OfferAnswer`."""

    group: str
    uuid: bytes
    replica: str
    """Name of the receiver's replica."""
    voters: list[str]


class OfferAnswer(_Message, frozen=True, tag=183):
    """Reply to `OfferGroup`."""

    reply: int
    """See `raft/founding.py`."""


class CallGroup(_Message, frozen=True, tag=184):
    """Propose an entry for the log of a group. Answered by `GroupAnswer`."""

    group: str
    uuid: bytes
    kind: int
    """See `raft/messages.py`."""
    data: bytes
    session: int
    sequence: int
    answered: int
    remaining: Seconds
    """Seconds that the caller waits."""


class QueryGroup(_Message, frozen=True, tag=185):
    """Query the state of a group. Answered by `GroupAnswer`."""

    group: str
    uuid: bytes
    data: bytes
    wait: Seconds
    """Long polling: seconds that the query may wait for a result."""
    lease: bool
    remaining: Seconds
    """Seconds that the caller waits, not counting `wait`."""


class GroupAnswer(_Message, frozen=True, tag=186):
    """Reply to `CallGroup` or `QueryGroup`."""

    outcome: int
    """See `raft/calls.py`."""
    data: bytes = b""
    leader: str = ""
    """The leader to contact instead, if known."""


# -- one-way messages ----------------------------------------------------------------------------


class RaftNotice(_Message, frozen=True, tag=175):
    """A one-way message from one replica of a Raft group to another."""

    uuid: bytes
    """Id of the group, which keeps two groups of the same name apart."""
    target: str
    """The receiving replica."""
    body: bytes
    """See `raft/messages.py`."""


class ReplicaGone(_Message, frozen=True, tag=176):
    """One-way report that the sender lacks the addressed replica, although it has that member name."""

    uuid: bytes
    group: str
    replica: str
    is_foreign: bool = False
    """Whether the replica belongs to another member of the same name, where it may still exist."""


Notice = RaftNotice | ReplicaGone
"""One-way messages. They get no reply, and are lost if the link is down."""

Request = (
    StreamPing
    | PushPull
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
    | CopyEntries
    | FetchDigests
    | FetchBuckets
    | FetchVersions
    | FetchEntries
    | Offer
    | FetchProgress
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
    | TellInterest
    | Deliver
    | AppendMessage
    | ReadTopic
    | WatchEntries
    | FetchView
    | FindGroup
    | KnowGroup
    | ForgetGroup
    | ReserveMember
    | EnlistReplica
    | OfferGroup
    | CallGroup
    | QueryGroup
    | Call
    | ForwardRequest
    | Inspect
    | Drain
)
"""Messages that the calling side sends and that get a reply."""

Reply = (
    Failure
    | Done
    | PushPull
    | Looking
    | MembersCompared
    | ClocksCompared
    | TableAnswer
    | Released
    | Replicated
    | ReplicatedEach
    | Digests
    | Buckets
    | Versions
    | Entries
    | Offered
    | StartProgress
    | Value
    | Many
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
    | InterestTold
    | Appended
    | TopicSlice
    | EntryChanges
    | ClusterView
    | GroupView
    | Enlisted
    | OfferAnswer
    | GroupAnswer
    | Called
    | Inspected
)
"""Messages that respond to a request."""

Greeting = Hello | Proof | Refusal | NoPlace
"""Messages of the handshake."""
