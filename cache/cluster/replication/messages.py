"""The messages from an owner to the other holders of its partitions, and those that heal a split."""

from __future__ import annotations

from cache.cluster.net.messages import InternalRequest, Reply, WireMessage
from cache.cluster.placement.messages import Instant, Partition
from cache.cluster.placement.table import Number, Version
from cache.store.changes import Change, LogChange, Mark, RecordChange

Position = tuple[int, Number]
"""The epoch and the number of a replica's last record."""


class WriteId(WireMessage, frozen=True):
    """The identity of a write. All its attempts share it (Lee et al., "RIFL", 2015)."""

    caller: Number
    number: Number
    low_water: Number
    """The caller repeats no write with a lower number."""


class Replies(WireMessage, frozen=True):
    """The results that a partition keeps for one caller."""

    caller: Number
    low_water: Number
    heard_at: Instant
    results: dict[Number, bytes | None]


class LogSnapshot(WireMessage, frozen=True):
    """A `History` on the wire."""

    lineage: list[Position]
    number: Number
    floor: Number
    marks: list[tuple[Mark, Number]]
    replies: list[Replies]
    replies_since: Instant


class OpenStream(WireMessage, frozen=True, tag=0):
    """The sender owns a partition. The replica states its position, and takes records from nobody else."""

    partition: Partition
    epoch: Number


class Record(WireMessage, frozen=True, tag=1):
    """One entry of a partition's log."""

    partition: Partition
    epoch: Number
    number: Number
    changes: list[Change]
    call: WriteId | None = None
    result: bytes = b""


class Copy(WireMessage, frozen=True, tag=2):
    """Rows that a replica lacks, as they are now. Records go on between the steps of a copy."""

    partition: Partition
    is_whole: bool
    """Whether the rows that the copy does not name must go."""
    changes: list[Change]
    snapshot: LogSnapshot | None = None
    """Set in the last step."""
    databases: list[str] = []  # noqa: RUF012
    """In the first step of a whole copy: the Redis databases that it will name."""


Item = OpenStream | Record | Copy


class Replicate(InternalRequest, frozen=True, tag=64):
    """The next items of a stream. The response, `Replicated`, acknowledges them all."""

    number: Number
    """It rises with each message, so that one that was given up cannot arrive late."""
    now: Instant
    items: list[Item]


class Piece(InternalRequest, frozen=True, tag=40):
    """The next bytes of items that are too many or too large for one `Replicate`."""

    number: Number
    now: Instant
    items: bytes
    offset: Number
    has_more: bool


class Replicated(Reply, frozen=True, tag=41):
    """The items are stored, except those of the `refused` partitions."""

    opened: dict[Partition, tuple[Position, Number]] = {}  # noqa: RUF012
    """For each `OpenStream`: the replica's position, and the number after which it knows its log."""
    refused: tuple[Partition, ...] = ()


class Reconcile(InternalRequest, frozen=True, tag=42):
    """Requests the keys that a smaller cluster has written. The response is `Written`."""

    partition: Partition
    since: Version
    shared: Number
    """The sender's last record from before the split."""
    offset: Number = 0
    """How many of them the sender has."""


class Written(Reply, frozen=True, tag=43):
    """Some of those keys."""

    entries: list[Mark]
    queued: list[RecordChange]
    """Writes that have yet to reach their database."""
    logs: list[LogChange]
    """Where the logs end to which it has appended, without their messages."""
    offset: Number | None
    """Where the next request goes on, or None after the last."""
    is_known: bool
    """False if the responder cannot name all the keys."""
