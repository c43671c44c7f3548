"""The messages that distribute the partition table and report to its coordinator. Pure."""

from __future__ import annotations

import math

from cache.cluster.ids import Address
from cache.cluster.wire.messages import SecondsRemaining, WireMessage


class TableId(WireMessage, frozen=True):
    """Identity of one table: no two tables share it."""

    version: int
    coordinator: str


class RowRecord(WireMessage, frozen=True):
    """Holders of one partition, as indexes into `TableRecord.members`."""

    epoch: int
    replicas: tuple[int, ...]
    joining: tuple[int, ...]
    lost: int
    """Version of the table in which the last complete replica was lost, or 0."""


class TableRecord(WireMessage, frozen=True):
    """A whole partition table."""

    id: TableId
    ancestors: list[TableId]
    """Newest first, bounded: tables this one descends from or has merged."""
    members: list[str]
    addresses: list[str]
    rows: list[RowRecord]


class TableChanges(WireMessage, frozen=True, tag=195):
    """Coordinator to member: adopt a table that is sent as its difference from `base`.

    The response is `TableReply`. A member whose table is not `base` rejects it.
    """

    base: TableId
    places: list[int]
    """The partition of each row."""
    table: TableRecord
    """The new table, with only the changed rows."""


class PushTable(WireMessage, frozen=True, tag=30):
    """Coordinator to member: adopt this table. The response is `TableReply`."""

    table: TableRecord


class FetchTable(WireMessage, frozen=True, tag=31):
    """Requests the peer's current table. The response is `TableReply`.

    `accepted` is False if the peer has stalled and has not checked its table since.
    """

    known: tuple[TableId, ...] = ()
    """The tables that the sender has. The response names such a table without sending it."""


class TableReply(WireMessage, frozen=True, tag=32):
    """Reply with the id of the peer's table. `table` is set if a fetch lacks it, or if a push met a fork.

    After a push or `CheckTable`, `accepted` means that the peer uses that table. After `FetchTable`, it means
    that the peer has checked its table since its last stall.
    """

    accepted: bool
    id: TableId
    table: TableRecord | None
    uptime: SecondsRemaining = 0.0
    """After `FetchTable`: seconds for which the peer has held data without a long stall."""
    awaits_entries: bool = False
    """After `FetchTable`: whether the peer serves nothing, because others may have later entries."""
    awaited_siblings: tuple[Address, ...] = ()
    """After `FetchTable`: the blocked siblings for whose entries the peer rejects all calls."""
    safe_stall: SecondsRemaining = math.inf
    """After `FetchTable`: the longest stall whose missed deletes the peer's cluster has tombstones for."""
    had_write_outage: bool = False
    """After `FetchTable`: whether the peer recently could take no write for half of `tombstone_lifetime`."""


class CaughtUp(WireMessage, frozen=True, tag=33):
    """Owner to coordinator: these (partition, joining member) pairs are complete replicas now."""

    id: TableId
    pairs: list[tuple[int, str]]


class ReleasePartitions(WireMessage, frozen=True, tag=34):
    """Coordinator to owner: stop serving these partitions so that another may take over."""

    id: TableId
    partitions: list[int]


class Released(WireMessage, frozen=True, tag=35):
    """Owner to coordinator: the owner stopped serving these partitions, and all replicas are complete."""

    partitions: list[int]


class Unreachable(WireMessage, frozen=True, tag=36):
    """Owner to coordinator: remove this replica from these partitions, because it does not respond."""

    id: TableId
    replica: str
    partitions: list[int]


class CheckTable(WireMessage, frozen=True, tag=37):
    """Checks whether the receiver uses this table. The response is `TableReply` without a table."""

    id: TableId


class Fenced(WireMessage, frozen=True, tag=38):
    """Owner to coordinator: replicas reject the sender's epoch, although this table makes it the owner."""

    id: TableId
    partitions: list[int]
