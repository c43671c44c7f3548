"""The messages that replicate writes, and that compare and repair replicas. Pure."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from cache.cluster.wire.messages import (
    Failure,
    Operation,
    Ordinal,
    SecondsRemaining,
    VersionPart,
    WireMessage,
    require_equal_lengths,
)


class EntryRecord(WireMessage, frozen=True):
    """One stored entry. `value` None is a tombstone."""

    map: str
    key: bytes
    value: bytes | None
    hlc: VersionPart
    origin: VersionPart
    ttl: SecondsRemaining
    """Seconds remaining, or `NEVER`. For a tombstone, seconds until it may be discarded."""


class OperationRecord(WireMessage, frozen=True):
    """A finished operation, kept so that a retry does not apply it again.

    It is sent with its key's entry, so every replica that has the effect also has the record.
    """

    id: Operation
    map: str
    """Empty for a plain write, whose key is enough."""
    key: bytes
    result: bytes | None
    """Encoded reply for a retry, or None for a plain write."""
    ttl: SecondsRemaining | None = None
    """Seconds for which a retry may still arrive. Only records for a new replica or a dump have them."""
    request: bytes = b""
    """The encoded request of a removal that a new owner may have to finish; see `maps/removals.py`."""
    resume_after: bytes = b""
    """The last key of this step of a `clear`, if another step follows. That step replaces the record."""


class OperationsFinished(WireMessage, frozen=True, tag=57):
    """One-way, caller to holders: its operations below this id are over. A member passes a client's on."""

    finished_below: Operation
    received: tuple[tuple[Ordinal, Operation], ...] = ()
    """The (partition, id) of later operations whose results the caller has."""


class Replicate(WireMessage, frozen=True, tag=40):
    """Owner to holder: apply these entries by version. The response is `Replicated`."""

    partition: int
    epoch: int
    entries: list[EntryRecord]
    operations: list[OperationRecord]
    evicted: list[KeyVersion]
    """Entries that the owner evicted. Replicas evict exactly these versions too."""
    plain: Operation = 0
    """Operation id of the first entry, if that is a plain write without a result."""
    finished_below: Operation = 0
    only_ttls: bool = False
    """Whether the entries lack their values, and only shorten the times to live of equal versions."""


class Replicated(WireMessage, frozen=True, tag=41):
    """Holder to owner: everything is applied, except `newer`: entries held here with a later version."""

    newer: list[EntryRecord]
    operations: list[OperationRecord]
    """Operation records for the keys of `newer`."""


class ReplicateEach(WireMessage, frozen=True, tag=192):
    """Owner to holder: plain writes to one map, as parallel columns. The response is `ReplicatedEach`.

    Each write is independent, as if it came in a separate `Replicate`.
    """

    map: str
    origin: VersionPart
    partitions: list[int]
    epochs: list[int]
    keys: list[bytes]
    values: list[bytes | None]
    hlcs: list[VersionPart]
    operations: list[tuple[Operation, Annotated[list[Ordinal], msgspec.Meta(min_length=1)]]]
    """For each run of writes from one request: the request's first operation id, and each write's offset."""
    ttls: list[SecondsRemaining]
    """One for each entry, or a single one for all."""
    finished_below: Operation = 0

    def __post_init__(self) -> None:
        count = 0
        for _, places in self.operations:
            count += len(places)
        if not (
            count == len(self.partitions) == len(self.epochs) == len(self.keys)
            and count == len(self.values) == len(self.hlcs)
        ):
            raise ValueError(f"columns of other lengths than the {count} numbered writes")
        if len(self.ttls) not in (1, count):
            raise ValueError(f"{len(self.ttls)} ttls of {count}")


class ReplicateBundle(WireMessage, frozen=True, tag=196):
    """Owner to holder: small writes, each as if it came alone. The response is `ReplicatedEach`."""

    writes: list[Replicate]


class ReplicatedEach(WireMessage, frozen=True, tag=193):
    """Holder to owner: all writes were applied, except those listed by their index in the request."""

    rejected: list[tuple[int, Failure]]
    newer: list[tuple[int, Replicated]]
    """Writes of keys of which a later version is held here."""


STORED: Final = Replicated([], [])
ALL_STORED: Final = ReplicatedEach([], [])
"""The responses of a holder that stored every write of a message."""


class CopyEntries(WireMessage, frozen=True, tag=194):
    """Owner to holder: apply these entries, given as columns, by version. The response is `Replicated`."""

    partition: int
    epoch: int
    maps: list[str]
    counts: list[Annotated[int, msgspec.Meta(ge=1)]]
    """Number of consecutive entries that belong to each of `maps`."""
    keys: list[bytes]
    values: list[bytes | None]
    hlcs: list[VersionPart]
    origins: list[VersionPart]
    """One for each entry, or a single one for all."""
    ttls: list[SecondsRemaining]
    """Values of `EntryRecord.ttl`: one for each entry, or a single one for all."""

    def __post_init__(self) -> None:
        require_equal_lengths(self.maps, self.counts)
        require_equal_lengths(self.keys, self.values, self.hlcs)
        count = len(self.keys)
        if not 0 < sum(self.counts) == count:
            raise ValueError(f"maps of {sum(self.counts)} entries, columns of {count}")
        if len(self.origins) not in (1, count) or len(self.ttls) not in (1, count):
            raise ValueError(f"{len(self.origins)} origins, {len(self.ttls)} ttls of {count}")


class FetchDigests(WireMessage, frozen=True, tag=42):
    """Owner to holder: requests the digests of these partitions. The response is `Digests`.

    `epochs` are the owner's. The holder rejects writes of earlier owners from then on.
    """

    partitions: list[int]
    epochs: list[int]

    def __post_init__(self) -> None:
        require_equal_lengths(self.partitions, self.epochs)


class Digests(WireMessage, frozen=True, tag=43):
    """Reply with (partition, entry count including tombstones, digest) for each replica."""

    digests: list[tuple[int, int, int]]


class FetchBuckets(WireMessage, frozen=True, tag=44):
    """Requests the bucket digests of one partition. The response is `Buckets`."""

    partition: int
    equal_to: tuple[int, int] | None = None
    """The sender's entry count and digest. An equal replica returns no buckets, and so reads no entry."""


class Buckets(WireMessage, frozen=True, tag=45):
    """One digest per bucket of the partition."""

    digests: list[int]
    entry_count: int = 0
    """Entries of the replica, so that the caller can request their versions in batches."""


class KeyVersion(WireMessage, frozen=True):
    """A key and its stored version."""

    map: str
    key: bytes
    hlc: VersionPart
    origin: Annotated[int, msgspec.Meta(ge=0)]
    """The entry's origin, doubled in maps whose entries may expire early; see `PartitionReplica`."""


class FetchVersions(WireMessage, frozen=True, tag=46):
    """Requests the versions in these buckets. The response is `Versions`."""

    partition: int
    buckets: list[int]
    watermarks: bool = False
    """Whether to return the replica's eviction watermarks instead; see `PartitionReplica.watermarks`."""


class Versions(WireMessage, frozen=True, tag=47):
    """Versions held, tombstones included."""

    versions: list[KeyVersion]


class FetchKeyVersions(WireMessage, frozen=True, tag=53):
    """Requests the versions of one map's keys, given as parallel columns. The response is `KeyVersions`."""

    map: str
    partitions: list[int]
    keys: list[bytes]

    def __post_init__(self) -> None:
        require_equal_lengths(self.partitions, self.keys)


class KeyVersions(WireMessage, frozen=True, tag=54):
    """The (hlc, origin) of each requested key, including tombstones. None means that there is no entry.

    Unlike `Versions`, this reply omits the keys and follows the order of the request.
    """

    versions: list[tuple[VersionPart, VersionPart] | None]


class FetchEntries(WireMessage, frozen=True, tag=48):
    """Requests the entries of these (map, key) pairs. The response is `Entries`."""

    partition: int
    keys: list[tuple[str, bytes]]
    after_operation: int = -1
    """The requester already has the operations up to this id; see `Entries.has_more`."""


class Entries(WireMessage, frozen=True, tag=49):
    """Reply with the stored entries, in the requested order. It ends after one chunk."""

    entries: list[EntryRecord]
    operations: list[OperationRecord]
    """Operation records for the keys of `entries`, in the order of their ids."""
    has_more: bool = False
    """Whether further operations did not fit into the frame."""


class Evictions(WireMessage, frozen=True):
    """A replica has evicted the values of a map up to the timestamp `hlc`, except those in `kept`."""

    map: str
    hlc: VersionPart
    part: int
    part_count: Annotated[int, msgspec.Meta(ge=1)]
    """The message covers the keys whose hash modulo `part_count` is `part`."""
    kept: list[int]
    """Hashes of keys. The hash of a loaded value also covers its timestamp."""


class Offer(WireMessage, frozen=True, tag=50):
    """Member to owner: merge these entries by version. The table does not list the sender as a replica.

    The response is `Done` once every replica has them.
    """

    partition: int
    entries: list[EntryRecord]
    operations: list[OperationRecord]
    """Operation records for the keys of `entries`."""
    evictions: Evictions | None = None
    """Evictions from a dump, which the owner repeats. Such an offer has no entries."""


class ShortenTtls(WireMessage, frozen=True, tag=58):
    """Former owner to owner: these versions reached a replica late, so it may keep them too long.

    The owner's next repair resends them. Its response `Done` does not wait for the backups.
    """

    partition: int
    lifetimes: list[EntryRecord]
    """Records without values. The `ttl` is the time that the version has left."""


class RetireBackup(WireMessage, frozen=True, tag=52):
    """Leaving backup to owner: stop relying on the sender's replicas of these partitions.

    The response is `Done` if the other replicas have every acknowledged write, otherwise `UnavailableError`.
    """

    partitions: list[int]
