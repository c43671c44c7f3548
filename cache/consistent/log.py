"""`ConsistentLog`: records in one order for all members."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from typing import Final, Generic, TypeVar, cast

from msgspec.structs import replace

from cache.consistent.access import GroupAccess
from cache.consistent.state.commands import (
    BATCH_MAX,
    LOG_BYTES_MAX,
    LOG_ENTRIES_MAX,
    AppendRecords,
    Destroy,
    GroupResult,
    LogRead,
    LogRecords,
    StructureKind,
)
from cache.consistent.watch import ChangeWatch
from cache.errors import ConfigError

V = TypeVar("V")

ENTRIES_MAX: Final = 10_000
BYTES_MAX: Final = 8 * 1024 * 1024
"""Default retention limits of a log."""


@dataclass(frozen=True, slots=True)
class LogRecord(Generic[V]):
    """A record of a `ConsistentLog` with its offset."""

    offset: int
    value: V
    generation: int = field(default=0, repr=False, compare=False)
    """Rises when the log is destroyed and created again, which restarts its offsets."""


@dataclass(frozen=True, slots=True)
class LogPage(Generic[V]):
    """Consecutive records of a `ConsistentLog`, with the log's bounds."""

    records: list[LogRecord[V]]
    first: int
    """Offset of the oldest retained record. A read from an earlier offset begins here."""
    end: int
    """Offset that the next record will have."""


class ConsistentLog(Generic[V]):
    """A cluster-wide ordered log; get one from `Consistent.log`.

    Guarantees:
        Consistency: linearizable. Offsets have no gaps; all readers see the same records in the same order.
        An ack means: a Raft majority has the record, fsynced with `data_dir`, else in memory.
            Siblings without `peers` have flushed it to the log of their host.
        Under partition, under pause, clocks: see `ConsistentRegister`. After `IndeterminateError` the record
            may be in the log once, so calling again may append it twice.
        Retention: an append removes the oldest records beyond its `entries_max` or `bytes_max`, but never
            its own.
        Loss is reported by: `LogPage.first` above the requested offset; in `subscribe`, a gap in the offsets
            or another `generation`.
        Tested by: tests/unit/consistent (test_structures, test_map, test_linearizability).
    """

    def __init__(
        self, access: GroupAccess, *, entries_max: int = ENTRIES_MAX, bytes_max: int = BYTES_MAX
    ) -> None:
        for name, value, limit in (
            ("entries_max", entries_max, LOG_ENTRIES_MAX),
            ("bytes_max", bytes_max, LOG_BYTES_MAX),
        ):
            if type(value) is not int or not 1 <= value <= limit:
                raise ConfigError(f"{access.label}: {name}={value!r}: must be 1 to {limit}")
        self._access = access
        self._entries_max = entries_max
        self._bytes_max = bytes_max

    def __repr__(self) -> str:
        return f"<ConsistentLog {self._access.label}>"

    async def append(self, value: V) -> int:
        """Append a record; return its offset. Offsets start at 0.

        Raises:
            CodecError: `value` cannot be encoded, or exceeds 256 KiB.
        """
        return await self.append_many([value])

    async def append_many(self, values: Sequence[V]) -> int:
        """Atomically append up to 1000 records of 1 MiB in total; return the offset of the first."""
        encoded = [self._access.encode(value) for value in values]
        command = AppendRecords(self._access.name, encoded, self._entries_max, self._bytes_max)
        return (await self._access.apply(command, GroupResult)).number

    async def read(self, offset: int = 0, limit: int = 100, *, lease: bool = False) -> LogPage[V]:
        """Return up to `limit` records (1000 at most, about 1 MiB) from an offset on.

        `lease` reads by the leader's lease.
        """
        query = self._query(offset, limit)
        return self._page(await self._access.query(query, LogRecords, lease=lease))

    def subscribe(self, offset: int = 0, *, generation: int = 0) -> AsyncIterator[LogRecord[V]]:
        """Yield the records from `offset` on, then each new one.

        After `destroy` it yields the next log from its beginning, with a higher `LogRecord.generation`.
        A reader that resumes passes the `generation` of its last record, so that it notices this, too.

        Raises:
            RejectedError: the group is unavailable; the next read retries.
        """

        def advance(query: LogRead, response: LogRecords) -> tuple[list[LogRecord[V]], LogRead]:
            if query.generation in (0, response.generation):
                records = self._page(response).records
                following = records[-1].offset + 1 if records else query.offset
            else:
                records, following = [], 0
            return records, LogRead(query.name, following, BATCH_MAX, True, response.generation)

        first = replace(self._query(offset, BATCH_MAX), until_some=True, generation=generation)
        return ChangeWatch(self._access, first, LogRecords, advance)

    async def destroy(self) -> bool:
        """Remove the log, so that its offsets restart at 0; return whether it existed."""
        return (
            await self._access.apply(Destroy(self._access.name, StructureKind.LOG), GroupResult)
        ).done

    def _query(self, offset: int, limit: int) -> LogRead:
        for name, value in (("offset", offset), ("limit", limit)):
            if type(value) is not int or not 0 <= value < 2**63:
                raise ConfigError(f"{self._access.label}: {name}={value!r}: must be 0 or more")
        return LogRead(self._access.name, offset, limit)

    def _page(self, response: LogRecords) -> LogPage[V]:
        records = [
            LogRecord(
                response.offset + place, cast(V, self._access.decode(value)), response.generation
            )
            for place, value in enumerate(response.values)
        ]
        return LogPage(records, response.first, response.end)
