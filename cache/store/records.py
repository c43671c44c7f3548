"""The rows of a shard that are never evicted: records by key, and logs."""

from __future__ import annotations

import math
import struct
from collections.abc import Callable
from typing import Any, Final, NamedTuple

Run = Callable[..., Any]  # Any: apsw's cursor, whose rows have the types of the statement
"""Executes one statement."""

PLACE: Final = struct.Struct(">QIQ")
"""The place of a message: two numbers that name its *segment*, and its number there."""
SEGMENT: Final = slice(0, 12)


LogRow = tuple[bytes, int, int, bytes]
"""A message's place, the messages and the bytes up to it, and its value."""


class Records:
    """Values by key in named *spaces*: locks, running loads, queued writes, settings.

    A record may have a `deadline`, at which it disappears, and be `due` for some work at an instant.
    """

    def __init__(self, run: Run, on_write: Callable[[int], None]) -> None:
        self._run = run
        self._on_write = on_write

    def get(self, space: str, key: bytes, now: float) -> bytes | None:
        """Return the value of a record."""
        query = (
            "select value from records where space = ? and key = ? and coalesce(deadline > ?, 1)"
        )
        return self._run(query, (space, key, now)).get  # type: ignore[no-any-return]

    def put(
        self,
        space: str,
        key: bytes,
        value: bytes,
        *,
        deadline: float | None = None,
        due: float | None = None,
    ) -> None:
        """Store a record."""
        self._on_write(len(key) + len(value))
        self._run(
            "insert into records (space, key, deadline, due, value) values (?1, ?2, ?3, ?4, ?5)"
            " on conflict do update set deadline = ?3, due = ?4, value = ?5",
            (space, key, deadline, due, value),
        )

    def remove(self, space: str, key: bytes) -> bool:
        """Remove a record; return whether it was there."""
        self._on_write(0)
        cursor = self._run("delete from records where space = ? and key = ?", (space, key))
        return bool(cursor.connection.changes())

    def items(self, space: str, now: float, prefix: bytes = b"") -> list[tuple[bytes, bytes]]:
        """Return the keys that begin with `prefix`, in order, with their values."""
        found: list[tuple[bytes, bytes]] = self._run(
            "select key, value from records where space = ?1 and key >= ?2 and key < ?3"
            " and coalesce(deadline > ?4, 1) order by key",
            (space, prefix, after_prefix(prefix), now),
        ).fetchall()
        return found

    def has(self, space: str, prefix: bytes) -> bool:
        """Return whether a key begins with `prefix`."""
        query = "select 1 from records where space = ? and key >= ? and key < ? limit 1"
        return bool(self._run(query, (space, prefix, after_prefix(prefix))).fetchall())

    def due(self, space: str, until: float, limit: int) -> list[tuple[bytes, bytes]]:
        """Return the keys and values of the records that are due first."""
        found: list[tuple[bytes, bytes]] = self._run(
            "select key, value from records where space = ? and due <= ? order by due limit ?",
            (space, until, limit),
        ).fetchall()
        return found

    def count(self, space: str, limit: int = -1) -> int:
        """Return the number of records in a space, up to `limit`."""
        query = "select count(*) from (select 1 from records where space = ? limit ?)"
        return int(self._run(query, (space, limit)).fetchall()[0][0])

    def purge(self, now: float, limit: int) -> int:
        """Remove up to `limit` records whose deadline has passed, and return how many."""
        cursor = self._run(
            "delete from records where rowid in (select rowid from records where deadline <= ? limit ?)",
            (now, limit),
        )
        return int(cursor.connection.changes())


def after_prefix(prefix: bytes) -> bytes:
    """Return bytes that sort after all keys that begin with `prefix`, and before all later ones."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else b"\xff" * (len(prefix) + 16)


class LogMessage(NamedTuple):
    """A row of a log."""

    place: bytes
    value: bytes
    missed: int | None
    """Messages that the reader has lost just before this one. None if another segment hides their number."""


class Logs:
    """Bounded, named lists of messages. A reader keeps its own place, and learns of each gap.

    A log that begins anew has a later segment, so a place in its earlier life lies before all its messages.
    """

    def __init__(
        self, run: Run, on_write: Callable[[int], None], new_version: Callable[[float], int]
    ) -> None:
        self._run = run
        self._on_write = on_write
        self._new_version = new_version

    def end(self, name: str) -> bytes:
        """Return the place of the last message. It is empty for an empty log."""
        last = self._edge(name, "desc")
        return last[0] if last else b""

    def _edge(self, name: str, order: str) -> tuple[bytes, int, int, int] | None:
        return self._run(  # type: ignore[no-any-return]
            "select place, ordinal, start, length(value) from logs"  # noqa: S608  # `order` is ours.
            f" where name = ? order by place {order} limit 1",
            (name,),
        ).get

    def append(
        self,
        name: str,
        value: bytes,
        now: float,
        *,
        count_max: float = math.inf,
        bytes_max: float = math.inf,
        place: bytes | None = None,
    ) -> bytes:
        """Add a message and return its place. Drop the oldest beyond the bounds, but never the new one."""
        last, ordinal, start, size = self._edge(name, "desc") or (b"", 0, 0, 0)
        if place is None:
            segment, origin, number = PLACE.unpack(last) if last else (self._new_version(now), 0, 0)
            place = PLACE.pack(segment, origin, number + 1)
        ordinal, start = ordinal + 1, start + size
        self._on_write(len(value))
        self._insert(name, (place, ordinal, start, value))
        while (first := self._edge(name, "asc")) and first[0] != place:
            if ordinal - first[1] < count_max and start + len(value) - first[2] <= bytes_max:
                break
            self._run("delete from logs where name = ? and place = ?", (name, first[0]))
        return place

    def _insert(self, name: str, row: LogRow) -> None:
        self._run("insert into logs values (?, ?, ?, ?, ?)", (name, *row))

    def read(
        self,
        name: str,
        after: bytes,
        limit: int,
        *,
        count_max: float = math.inf,
        bytes_max: float = math.inf,
    ) -> list[LogMessage]:
        """Return up to `limit` messages after a place. Skip those that these bounds would drop.

        A reader beyond the end has read the log of another side of a split. It gets a gap without a value.
        """
        last = self._edge(name, "desc")
        if last is None or last[0] == after:
            return []
        if last[0] < after:
            return [LogMessage(last[0], b"", None)]
        end, ordinal, start, size = last
        messages, read_bytes = [], 0
        for place, value in self._run(
            "select place, value from logs where name = ? and place > ?"
            " and (place = ? or ordinal > ? and start >= ?) order by place limit ?",
            (name, after, end, ordinal - count_max, start + size - bytes_max, limit),
        ):
            messages.append(LogMessage(place, value, _missed(after, place)))
            after, read_bytes = place, read_bytes + len(value)
            if read_bytes > 1 << 20:
                break
        return messages

    def drop(self, name: str) -> None:
        """Remove a log."""
        self._on_write(0)
        self._run("delete from logs where name = ?", (name,))


def number_of(place: bytes) -> int:
    """Return a message's number in its segment. The first has 1."""
    return int(PLACE.unpack(place)[2])


def _missed(after: bytes, place: bytes) -> int | None:
    if after and after[SEGMENT] != place[SEGMENT]:
        return None
    return number_of(place) - (number_of(after) if after else 0) - 1
