"""Commands, queries and responses of the replicated state machine, as tagged MessagePack arrays. Pure.

Commands are stored on disk, and every replica applies the same ones. A tag therefore never changes its
meaning, and a new field goes at the end, with a default. A replica rejects unknown commands, so a release may
send a new command only once every voter knows it. The tags 17 to 20 are taken: older logs have jobs there.

Responses to commands are small, because each session stores approximately a thousand of them for retries.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import Final

import msgspec

from cache.cluster.net.messages import exact_decoder
from cache.errors import RemoteProtocolError

NAME_BYTES_MAX: Final = 512
"""Bytes of a name, as UTF-8."""

KEY_BYTES_MAX: Final = 1024
"""Bytes of an encoded key of a map."""

VALUE_BYTES_MAX: Final = 256 * 1024
"""Bytes of an encoded value. Every replica keeps it in memory, and all values pass through one log."""

STATE_BYTES_MAX: Final = 128 * 1024 * 1024
"""Bytes of all structures of a group. It is limited because a snapshot holds the whole state."""

COST: Final = 64
"""Bytes of overhead counted for each entry, acquire request or record."""

WAITERS_MAX: Final = 1024
"""Limit of waiters for one lock, semaphore or election."""

PERMITS_MAX: Final = 1_000_000
COUNT_MAX: Final = 1_000_000
"""Limit of a latch's initial count, and of the ids taken at once."""

WITHDRAWN_MAX: Final = 256
"""Limit of a session's withdrawals that arrived before their acquire request; the oldest are discarded."""

BATCH_MAX: Final = 1000
"""Records of one append or read, entries of one page of a map."""

BATCH_BYTES_MAX: Final = 1024 * 1024
"""Bytes of one append; a read ends after the record that exceeds it."""

COMMAND_BYTES_MAX: Final = BATCH_BYTES_MAX + 64 * 1024
"""Bytes of an encoded command: the largest append with its framing. Larger ones enter no log."""

LOG_ENTRIES_MAX: Final = 1_000_000
LOG_BYTES_MAX: Final = 64 * 1024 * 1024
"""Upper bounds of a log's retention limits."""

INT64_MIN: Final = -(2**63)
INT64_MAX: Final = 2**63 - 1


class StructureKind(IntEnum):
    """The kind of a structure. The numbers are stored on disk."""

    MAP = 1
    COUNTER = 2
    LOCK = 3
    SEMAPHORE = 4
    ELECTION = 5
    LATCH = 6
    IDS = 7
    LOG = 8
    SHARDS = 9
    """The jobs of an older release. They can only be destroyed."""


GRANTED: Final = (StructureKind.LOCK, StructureKind.SEMAPHORE, StructureKind.ELECTION)
"""The kinds that are acquired and released."""


class Code(IntEnum):
    """The reason why a command was rejected without changing anything."""

    MALFORMED = 1
    """Not a command, or not one that this version knows."""
    NAME = 2
    """A name is empty or too long."""
    TOO_LARGE = 3
    """A key, value or batch is over its limit."""
    FULL = 4
    """The group's state has reached its size limit."""
    RANGE = 5
    """A number is out of range."""
    NO_SESSION = 6
    """The command requires a session."""
    HELD = 7
    """The permits are not free, and the caller chose not to wait."""
    WAITERS = 8
    """The object has too many waiters."""
    MISMATCH = 9
    """The object exists with another number of permits or another count."""
    WITHDRAWN = 10
    """The caller withdrew this acquire request, or sent a later write, before this one arrived."""
    CLAIMED = 11
    """The same owner already holds or awaits the object."""


class GroupCommand(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Base of the commands; `name` identifies the object."""

    name: bytes


class MapSet(GroupCommand, frozen=True, tag=1):
    """Store a value. Response: `GroupResult(True, version)`."""

    key: bytes
    value: bytes


class MapDelete(GroupCommand, frozen=True, tag=2):
    """Remove a key. Response: `GroupResult(was present, its version or 0)`."""

    key: bytes


class MapPutIfAbsent(GroupCommand, frozen=True, tag=3):
    """Store a value if the key is absent. Response: `GroupResult(stored, current version)`."""

    key: bytes
    value: bytes


class MapExchange(GroupCommand, frozen=True, tag=4):
    """Replace a value that equals `expected`; None is absent. Response: `GroupResult(done, version)`."""

    key: bytes
    expected: bytes | None
    value: bytes | None


class MapExchangeVersion(GroupCommand, frozen=True, tag=5):
    """Replace a value whose version is `expected`; 0 is absent. Response: `GroupResult(done, version)`."""

    key: bytes
    expected: int
    value: bytes | None


class CounterAdd(GroupCommand, frozen=True, tag=6):
    """Add to a counter. Response: `GroupResult(True, sum)`."""

    delta: int


class CounterExchange(GroupCommand, frozen=True, tag=7):
    """Replace a count that equals `expected`. Response: `GroupResult(replaced, current count)`."""

    expected: int
    value: int


class AcquirePermits(GroupCommand, frozen=True, tag=8):
    """Request permits of a lock, semaphore or election for one owner in the session.

    Response: `PermitsGranted`, `Queued`, or `CommandFailure(HELD)` in place of `Queued` if `wait` is False.
    """

    kind: StructureKind
    owner: int
    capacity: int = 1
    permits: int = 1
    wait: bool = True
    lease: float = 0.0
    """Seconds of the group's clock; 0: as long as the session."""
    value: bytes = b""
    """The value that a candidate publishes once it leads."""


class ReleasePermits(GroupCommand, frozen=True, tag=9):
    """Release the grant with `token`. Response: `GroupResult(was held)`."""

    kind: StructureKind
    owner: int
    token: int


class Withdraw(GroupCommand, frozen=True, tag=10):
    """Cancel an owner's request, whether granted, queued or in transit. Response: `GroupResult(found)`."""

    kind: StructureKind
    owner: int


class RenewPermits(GroupCommand, frozen=True, tag=11):
    """Restart a lease. Response: `GroupResult(was held)`."""

    kind: StructureKind
    owner: int
    token: int


class CountDown(GroupCommand, frozen=True, tag=13):
    """Count down a latch that starts at `count`. Response: `GroupResult(is open, remaining count)`."""

    count: int
    by: int = 1


class TakeIds(GroupCommand, frozen=True, tag=14):
    """Reserve `count` new ids. Response: `GroupResult(True, first id)`."""

    count: int


class AppendRecords(GroupCommand, frozen=True, tag=15):
    """Append records and trim the log to the limits. Response: `GroupResult(True, first offset)`."""

    values: list[bytes]
    entries_max: int
    bytes_max: int


class Destroy(GroupCommand, frozen=True, tag=16):
    """Remove an object whose kind is not in `GRANTED`. Response: `GroupResult(existed)`."""

    kind: StructureKind


AnyCommand = (
    MapSet
    | MapDelete
    | MapPutIfAbsent
    | MapExchange
    | MapExchangeVersion
    | CounterAdd
    | CounterExchange
    | AcquirePermits
    | ReleasePermits
    | Withdraw
    | RenewPermits
    | CountDown
    | TakeIds
    | AppendRecords
    | Destroy
)


class GroupQuery(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Base of the queries; `name` identifies the object."""

    name: bytes


class MapGet(GroupQuery, frozen=True, tag=1):
    """Read a key; wait while its version equals `unless`. Response: `MapEntry`."""

    key: bytes
    unless: int = -1


class MapPage(GroupQuery, frozen=True, tag=2):
    """Read the entries after the key `after`, in byte order. Response: `EntriesPage`."""

    after: bytes
    limit: int


class CounterGet(GroupQuery, frozen=True, tag=3):
    """Read a counter. Response: `GroupResult(exists, count)`."""


class AwaitGrant(GroupQuery, frozen=True, tag=4):
    """Wait while an acquire request is queued. Response: `PermitsGranted`, or `Ended` without one."""

    kind: StructureKind
    session: int
    owner: int


class ReadHolders(GroupQuery, frozen=True, tag=5):
    """Read an object's holders; wait while the latest token equals `unless`. Response: `PermitHolders`."""

    kind: StructureKind
    unless: int = -1


class LatchGet(GroupQuery, frozen=True, tag=6):
    """Read a latch, or wait `until_open`. Response: `GroupResult(is open, remaining or -1 if unused)`."""

    until_open: bool = False


class LogRead(GroupQuery, frozen=True, tag=7):
    """Read records from `offset` on; with `until_some`, wait for one. Response: `LogRecords`."""

    offset: int
    limit: int
    until_some: bool = False
    generation: int = 0
    """The query waits only while the log has this generation."""


AnyQuery = MapGet | MapPage | CounterGet | AwaitGrant | ReadHolders | LatchGet | LogRead


class CommandResponse(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Base of the responses."""


class CommandFailure(CommandResponse, frozen=True, tag=1):
    """The command or query was rejected."""

    code: int
    """A `Code`."""
    limit: int = 0
    """The exceeded limit, or the object's existing number for `Code.MISMATCH`."""


class GroupResult(CommandResponse, frozen=True, tag=2):
    """A flag and a number. Each command or query documents their meaning."""

    done: bool
    number: int = 0


class MapEntry(CommandResponse, frozen=True, tag=3):
    """An entry of a map; version 0 is absent."""

    value: bytes | None
    version: int


class EntriesPage(CommandResponse, frozen=True, tag=4):
    """Entries (key, value, version) of a map, and whether there are more."""

    entries: list[tuple[bytes, bytes, int]]
    more: bool


class PermitsGranted(CommandResponse, frozen=True, tag=5):
    """The acquire request is granted."""

    token: int
    session: int


class Queued(CommandResponse, frozen=True, tag=6):
    """The acquire request is queued."""

    session: int
    ahead: int
    """Number of earlier waiters."""


class Ended(CommandResponse, frozen=True, tag=7):
    """The acquire request does not exist: it was withdrawn, or its session or lease expired."""


class PermitHolders(CommandResponse, frozen=True, tag=8):
    """The holders and waiters of a lock, semaphore or election."""

    token: int
    """Fencing token of the latest holder; 0 if there is none."""
    session: int
    value: bytes
    taken: int
    """Permits that are held."""
    waiting: int


class LogRecords(CommandResponse, frozen=True, tag=9):
    """Records of a log."""

    first: int
    """Offset of the oldest record that is kept."""
    end: int
    """Offset that the next record will have."""
    offset: int
    """Offset of the first record in `values`."""
    values: list[bytes]
    generation: int
    """Index of the entry that created the log; 0 if there is no log."""


AnyResponse = (
    CommandFailure
    | GroupResult
    | MapEntry
    | EntriesPage
    | PermitsGranted
    | Queued
    | Ended
    | PermitHolders
    | LogRecords
)

_ENCODER: Final = msgspec.msgpack.Encoder()
_command_of: Final[Callable[[bytes], AnyCommand]] = exact_decoder(AnyCommand, "a command")
_query_of: Final[Callable[[bytes], AnyQuery]] = exact_decoder(AnyQuery, "a query")


def encode(value: GroupCommand | GroupQuery | CommandResponse) -> bytes:
    """Return the bytes of a command, query or response."""
    return _ENCODER.encode(value)


def decode_command(data: bytes) -> AnyCommand | None:
    """Return the command in `data`; None if it is malformed or unknown."""
    try:
        return _command_of(data)
    except RemoteProtocolError:
        return None


def decode_query(data: bytes) -> AnyQuery | None:
    """Return the query in `data`; None if it is malformed or unknown."""
    try:
        return _query_of(data)
    except RemoteProtocolError:
        return None


decode_response: Final[Callable[[bytes], AnyResponse]] = exact_decoder(
    AnyResponse, "a response of a consistent structure"
)
"""Decodes a member's response, or raises `RemoteProtocolError`."""
