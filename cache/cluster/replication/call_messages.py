"""The requests of callers to the owners of their keys."""

from __future__ import annotations

from typing import Annotated, Any, Final

from msgspec import Meta

from cache.cluster.ids import Address, MemberId
from cache.cluster.net.messages import (
    InternalRequest,
    Reply,
    Request,
    Seconds,
    WireError,
    WireMessage,
)
from cache.cluster.placement.messages import Partition
from cache.cluster.placement.table import Number
from cache.cluster.replication.read_messages import ReaderNumber
from cache.store.changes import Spot

MOVED: Final = 0
"""In place of a result: this member does not serve the key now. Look for its owner, and ask again."""
AGAIN: Final = 1
"""In place of a result: the response is full. Ask again at once."""
SLOW: Final = 2
"""In place of a value: the read has to wait or to write, so it needs a `Get`."""

Code = Annotated[int, Meta(ge=MOVED, le=SLOW)]

WireKey = str | tuple[bytes]
"""A key is text, or else its encoding in a tuple."""


class Read(Request, frozen=True, tag=50):
    """Reads keys that need no wait. The response is `ReadValues`."""

    map: str
    partition_count: int
    partitions: list[Partition]
    keys: list[WireKey]
    reader: ReaderNumber = 0
    """Unless it is 0, the caller keeps copies, and the owner invalidates them."""


class Lent(WireMessage, frozen=True):
    """A value or an absence that a `Read.reader` may keep, and the seconds after which it expires."""

    value: bytes | None
    seconds: float


class ReadValues(Reply, frozen=True, tag=51):
    """For each key: its encoded value, or None if it is absent."""

    outcomes: list[bytes | Code | Lent | None]


Attempt = tuple[Number, Seconds, bytes]
"""A write's number or 0, the seconds since it was first sent if that may have arrived, and the operation."""


class RunOperations(Request, frozen=True, tag=52):
    """Runs operations in their order, each by itself. The response is `Ran`."""

    caller: Number
    low_water: Number
    """The caller repeats no write with a lower number."""
    attempts: list[Attempt]


class Ran(Reply, frozen=True, tag=53):
    """For each operation: its encoded result. What it has written or seen is confirmed."""

    outcomes: list[bytes | Code | WireError]


class WatchMarks(Request, frozen=True, tag=54):
    """Waits until one of some addresses has another mark. The response is `Marks`."""

    marks: list[tuple[Spot, int]]
    seconds: Seconds


class Marks(Reply, frozen=True, tag=55):
    """The marks of those addresses now."""

    marks: list[int]


class FetchRoutes(InternalRequest, frozen=True, tag=56):
    """Requests a member's `Routes`. The response is `Done` if they are those of the `known` table."""

    known: Number


class Routes(Reply, frozen=True, tag=57):
    """All that a caller needs of a table, and the settings that it shares with the members."""

    table_id: Number
    members: dict[MemberId, Address]
    owners: Annotated[list[Address | None], Meta(min_length=1, max_length=65_536)]
    """For each partition: the address of its owner, or None while that is absent."""
    epoch: Number
    """The latest epoch. It changes whenever an owner does."""
    policies: dict[str, dict[str, Any]] = {}  # noqa: RUF012  # Any: the fields of a `MapPolicy`
    stores: dict[str, tuple[bool, list[MemberId]]] = {}  # noqa: RUF012
    """For each map whose store some members have: whether it loads missing keys, and those members."""


def message_bytes(frame_bytes_max: int) -> int:
    """Return the size up to which keys or operations share a message."""
    return min(1 << 20, frame_bytes_max // 2)
