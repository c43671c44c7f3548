"""The requests that read and write map entries, and their responses. Pure."""

from __future__ import annotations

from enum import IntEnum
from itertools import accumulate
from typing import Any, Final

from msgspec.structs import replace

from cache.cluster.wire.messages import (
    Operation,
    SecondsRemaining,
    VersionPart,
    WireMessage,
    require_equal_lengths,
)
from cache.codec import total_size

MANY_BYTES_MAX: Final = 8 * 1024 * 1024
"""Bytes of the values in one `Many`. All other replies on its stream wait behind it."""


class Get(WireMessage, frozen=True, tag=60):
    """Read one key. With `backup`, a complete backup may serve the read."""

    map: str
    partition: int
    key: bytes
    backup: bool
    loads: bool = True
    """Whether the owner loads an absent key from the map's store."""


class Value(WireMessage, frozen=True, tag=61):
    """Reply to `Get` and operations that return a value; None = no entry."""

    value: bytes | None


class GetMany(WireMessage, frozen=True, tag=62):
    """Read keys, given as parallel columns. The response is `Many`."""

    map: str
    partitions: list[int]
    keys: list[bytes]
    backup: bool
    may_split: bool = False
    """Whether the keys belong to unrelated calls. The response may then be `Delayed`."""

    def __post_init__(self) -> None:
        require_equal_lengths(self.partitions, self.keys)


class Delayed(WireMessage, frozen=True, tag=76):
    """Some keys of a `GetMany` wait for a backup or a store. The caller then splits its request in two."""

    indexes: list[int]
    """The positions of these keys in the request."""


class Many(WireMessage, frozen=True, tag=63):
    """Values in the order of the requested keys. A large reply ends early, after at least one value."""

    values: list[bytes | None]

    def shortened(self, frame_bytes_max: int) -> Many:
        """Return the first values that fit into one reply."""
        limit = min(MANY_BYTES_MAX, frame_bytes_max // 2)
        if total_size(self.values) <= limit:
            return self
        totals = accumulate(len(value or b"") for value in self.values)
        return Many(self.values[: max(1, sum(total <= limit for total in totals))])


class Set(WireMessage, frozen=True, tag=64):
    """Write one key. The response is `Done`."""

    map: str
    partition: int
    key: bytes
    value: bytes
    ttl: SecondsRemaining
    operation: Operation
    finished_below: Operation = 0


class Modify(WireMessage, frozen=True, tag=65):
    """Read-modify-write of one key on its owner; see owner/operations.py. The response is `Value`."""

    map: str
    partition: int
    key: bytes
    operation: Operation
    name: int
    """A `Modification`. The field is an integer, because a later release may know more."""
    value: bytes
    ttl: SecondsRemaining
    number: int
    finished_below: Operation = 0
    may_have_run: bool = False
    """Whether an earlier attempt has an unknown outcome."""


class Modification(IntEnum):
    """The operations of `Modify`."""

    ADD = 1
    REPLACE = 2
    DELETE = 3
    POP = 4
    TOUCH = 5
    PERSIST = 6
    INCREMENT = 7
    NOTHING = 8
    """A read that is ordered before the writes that follow it in a pipeline."""
    INVALIDATE = 9
    """Like `DELETE`, but a map that writes to a store only expires the key, which keeps its row."""


class SetMany(WireMessage, frozen=True, tag=66):
    """Write keys, as parallel columns. The response is `Outcomes`."""

    map: str
    partitions: list[int]
    keys: list[bytes]
    values: list[bytes]
    ttl: SecondsRemaining
    operation: Operation
    """Operation id of the first write. The others have consecutive ids."""
    finished_below: Operation = 0

    def __post_init__(self) -> None:
        require_equal_lengths(self.partitions, self.keys, self.values)


class DeleteMany(WireMessage, frozen=True, tag=67):
    """Delete keys, as parallel columns. The response is `Outcomes`."""

    map: str
    partitions: list[int]
    keys: list[bytes]
    operation: Operation
    """Operation id of the first delete. The others have consecutive ids."""
    finished_below: Operation = 0

    def __post_init__(self) -> None:
        require_equal_lengths(self.partitions, self.keys)


class Outcomes(WireMessage, frozen=True, tag=68):
    """Per key of a batch: 1 applied, 0 applied without effect (absent), or minus a `CODE_…`."""

    codes: list[int]


class TimeToLive(WireMessage, frozen=True, tag=69):
    """Requests a key's remaining time to live. The response is `Remaining`."""

    map: str
    partition: int
    key: bytes
    operation: int = 0
    """Operation id if a write of the key follows in the same pipeline, or else 0."""


class Remaining(WireMessage, frozen=True, tag=70):
    """Reply: whether the entry exists, and its seconds remaining or `NEVER`."""

    exists: bool
    ttl: SecondsRemaining


class CountEntries(WireMessage, frozen=True, tag=71):
    """Count live entries of a map in these partitions. The response is `Counted`."""

    map: str
    partitions: list[int]


class ClearEntries(WireMessage, frozen=True, tag=72):
    """Delete every entry of a map in these partitions. The response is `Counted`."""

    map: str
    partitions: list[int]
    operation: Operation
    """Base operation id. Partition p uses this id plus p."""
    finished_below: Operation = 0
    prefix: bytes = b""
    """If not empty, only text and bytes keys that begin with it are deleted."""
    deletes_rows: bool = False
    """Whether the keys also lose their rows in the map's store."""


class Counted(WireMessage, frozen=True, tag=73):
    """A number of entries, and the partitions that this member has rejected or postponed."""

    count: int
    rejected: list[int]
    has_more: bool = False
    """Whether a large removal has finished some partitions, and left others to the next request."""
    lacks_dump: bool = False
    """Whether a removal has passed a partition whose entries may still arrive from a missing dump."""


class GetEntry(WireMessage, frozen=True, tag=74):
    """Read one key with its time to live. The response is `Found`."""

    map: str
    partition: int
    key: bytes
    loads: bool = True
    """See `Get.loads`."""


class Found(WireMessage, frozen=True, tag=75):
    """Value (None: no entry), seconds remaining, or `NEVER`, and version."""

    value: bytes | None
    ttl: SecondsRemaining
    hlc: VersionPart
    origin: VersionPart


class InvalidateTags(WireMessage, frozen=True, tag=78):
    """Delete every entry with one of these tags in these partitions. The response is `Counted`."""

    map: str
    partitions: list[int]
    tags: list[str]
    operation: Operation
    """Base operation id. Partition p uses this id plus p."""
    finished_below: Operation = 0


class Execute(WireMessage, frozen=True, tag=94):
    """Run a function on a key on its owner (owner/processors.py). The response is `Value` or `Raised`."""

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
    finished_below: Operation = 0
    others: tuple[bytes, ...] = ()
    """More keys of the partition. The function receives their entries after its arguments."""
    may_have_run: bool = False
    """Whether an earlier attempt has an unknown outcome."""


class Raised(WireMessage, frozen=True, tag=95):
    """The function raised, and nothing was changed."""

    error: bytes
    """The encoded exception."""


class Pipelined(WireMessage, frozen=True, tag=96):
    """Requests about single keys, encoded, to be done in this order. The response is `PipelineReplies`."""

    requests: list[bytes]


class PipelineReplies(WireMessage, frozen=True, tag=97):
    """The encoded reply or `Failure` of each request."""

    replies: list[bytes]


def as_retry(request: Any) -> Any:  # Any: a map request
    """Return the request to send after an attempt with an unknown outcome."""
    return replace(request, may_have_run=True) if isinstance(request, Modify | Execute) else request


def is_removal(request: object) -> bool:
    """Return whether a request deletes its key."""
    return type(request) is Modify and request.name in (Modification.DELETE, Modification.POP)


def discards_value(request: object) -> bool:
    """Return whether a request deletes or invalidates its key. Both free memory and revoke its lease."""
    return is_removal(request) or (
        type(request) is Modify and request.name == Modification.INVALIDATE
    )


def keeps_row(request: object) -> bool:
    """Return whether a request is of a kind that never writes to the map's store."""
    return is_touch(request) or (
        type(request) is Modify and request.name in (Modification.INVALIDATE, Modification.NOTHING)
    )


def is_touch(request: object) -> bool:
    """Return whether a request changes only the time to live of its key."""
    return type(request) is Modify and request.name in (Modification.TOUCH, Modification.PERSIST)
