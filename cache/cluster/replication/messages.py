"""The messages from an owner to the other holders of its partitions, and those that heal a split."""

from __future__ import annotations

from cache.cluster.placement.messages import Instant, Partition
from cache.cluster.placement.table import Number, Version
from cache.cluster.wire.messages import WireMessage
from cache.store.changes import Change, Mark

Position = tuple[int, Number]
"""The epoch and the number of a replica's last record."""


class Call(WireMessage, frozen=True):
    """The identity of a write. All its attempts share it (Lee et al., "RIFL", 2015)."""

    caller: Number
    number: Number
    over: Number
    """The caller repeats no write with a lower number."""


class Replies(WireMessage, frozen=True):
    """The results that a partition keeps for one caller."""

    caller: Number
    over: Number
    heard_at: Instant
    results: dict[Number, bytes | None]


class Past(WireMessage, frozen=True):
    """A `History` on the wire."""

    lineage: list[Position]
    number: Number
    floor: Number
    marks: list[tuple[Mark, Number]]
    replies: list[Replies]
    replies_since: Instant


class Open(WireMessage, frozen=True, tag=0):
    """The sender owns a partition. The replica states its position, and takes records from nobody else."""

    partition: Partition
    epoch: Number


class Record(WireMessage, frozen=True, tag=1):
    """One entry of a partition's log."""

    partition: Partition
    epoch: Number
    number: Number
    changes: list[Change]
    call: Call | None = None
    result: bytes = b""


class Copy(WireMessage, frozen=True, tag=2):
    """Rows that a replica lacks, as they are now. Records go on between the steps of a copy."""

    partition: Partition
    is_whole: bool
    """Whether the rows that the copy does not name must go."""
    changes: list[Change]
    past: Past | None = None
    """Set in the last step."""


Item = Open | Record | Copy


class Replicate(WireMessage, frozen=True, tag=40):
    """The next bytes of a list of items. The response is `Replicated`, and the sender waits for it."""

    number: Number
    """It rises with each message, so that one that was given up cannot arrive late."""
    now: Instant
    items: bytes
    offset: Number = 0
    has_more: bool = False


class Replicated(WireMessage, frozen=True, tag=41):
    """The items are stored, except those of the `refused` partitions."""

    opened: dict[Partition, tuple[Position, Number]] = {}  # noqa: RUF012
    """For each `Open`: the replica's position, and the number after which it knows its log."""
    refused: tuple[Partition, ...] = ()


class Reconcile(WireMessage, frozen=True, tag=42):
    """Requests the rows that the other side of a split has written. The response is `Written`."""

    partition: Partition
    since: Version
    shared: Number
    """The sender's last record from before the split."""
    marks: list[Mark] | None = None
    """The `rest` of the last response."""


class Written(WireMessage, frozen=True, tag=43):
    """Some of those rows."""

    changes: list[Change]
    rest: list[Mark]
    is_known: bool
    """False if the log does not reach back to the split. The rows then include no entries."""
    shared: Number
    """The responder's last record from before the split."""
