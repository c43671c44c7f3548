"""`MemberRows`: the rows of a shard in a cluster, where a store has partitions of its own and of others.

An operation reaches only partitions that the member owns, and each of its changes is noted for the backups.
Running loads and the logs of events stay with the owner: a new owner repeats a load, and readers see a gap.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, Final, Protocol, TypeVar

import apsw
from msgspec.msgpack import decode, encode

from cache.store.addresses import (
    DATABASE,
    IN_SHARD,
    IN_SLOT,
    SHARD_SHIFT,
    SLOT_SHIFT,
    At,
    database_slot,
    spans_of,
)
from cache.store.changes import (
    ENTRY,
    ITEMS,
    KEYS,
    LOG,
    NO_PLACE,
    RECORD,
    SWEEP,
    Change,
    EntryChange,
    ItemsChange,
    KeysChange,
    LogChange,
    Mark,
    RecordChange,
    absence_of,
)
from cache.store.items import ALL, Head, Item
from cache.store.records import LogRow, Logs, Records
from cache.store.rows import (
    CHANGES,
    FOLLOWERS,
    INVALIDATIONS,
    LOADS,
    OUTCOMES,
    Entry,
    MapRow,
    Rows,
    Totals,
)
from cache.store.schema import MAP_SHIFT, PROBE_BITS, PROBES, member_schema, weight
from cache.values.codec import is_collection

# ruff: noqa: S608  (statements contain only our own constants, and values are bound)

R = TypeVar("R")

OWN: Final = (LOADS, OUTCOMES, FOLLOWERS, CHANGES, INVALIDATIONS, "statements", "backed", "calls")
"""The spaces and logs that are not replicated."""

LOG_PAGE: Final = 256
LOG_PAGE_BYTES: Final = 1 << 20
"""The bounds of one change in a copy of a log or a collection."""

RECHECK_SECONDS: Final = 1.0
"""Seconds after which a backup looks whether it has come to own an expired collection."""


class Holdings(Protocol):
    """The state of a member that its rows depend on."""

    count: int
    """The number of partitions."""
    owned: Collection[int]
    caller: int
    """The id of the caller of the running operation. The store's own have no map."""
    is_present: Callable[[int], bool]
    """Returns whether a caller is connected, or was a moment ago."""
    has_copies: Callable[[int], bool]
    """Returns whether another process may have a copy of the key at a spot."""
    databases: set[str]
    """The Redis databases that the store may have."""

    def before_change(self, partition: int) -> None:
        """Note that a partition's rows are about to run ahead of its log."""


@functools.lru_cache(1024)
def scope_of(part: bytes) -> frozenset[int]:
    """Return the partitions in the key of a part's address; see `ClusterBackend.run_parts`."""
    return frozenset(decode(part, type=tuple[int, list[int]])[1])


class MemberRows(Rows):
    """One connection of a member to one shard."""

    def __init__(self, holdings: Holdings, connection: apsw.Connection, *others: Any) -> None:
        # Any: the other arguments of `Rows`.
        super().__init__(connection, *others)
        self._holdings = holdings
        self._base = self._shard << SHARD_SHIFT
        self._reach = f"is_reached(id >> {PROBE_BITS} & {IN_SHARD} | {self._base})"
        self._is_copying = False
        if not self.run("select 1 from sqlite_schema where name = 'shares'").fetchall():
            with connection:
                connection.execute(member_schema(self._shard, holdings.count)).fetchall()
        is_reached = functools.partial(MemberRows._is_reached, weakref.proxy(self))  # See `Rows`.
        connection.create_scalar_function("is_reached", is_reached, 1)
        self.records: _Records = _Records(self)
        self.logs: _Logs = _Logs(self)
        self.is_present = lambda caller: holdings.is_present(caller)  # noqa: PLW0108  # It is set later.
        self._is_here = self.is_alive
        self.is_alive = self._may_be_alive
        holdings.databases.update(self.databases())

    @property
    def caller(self) -> int:
        """The id of the process for which the operation runs."""
        return self._holdings.caller if self.operation.at[0] else self._process

    @caller.setter
    def caller(self, process: int) -> None:
        self._process = process

    def _may_be_alive(self, holder: int) -> bool:
        """Only a lease ends the claim of a caller, because nobody here can know that it has died."""
        return bool(self.operation.at[0]) or self._is_here(holder)

    def _map(self, name: str) -> MapRow:
        if name.startswith(DATABASE):
            self._holdings.databases.add(name)
        return super()._map(name)

    def databases(self) -> list[str]:
        """Return the Redis databases of this shard."""
        return self._column("select name from maps where name glob ?", (f"{DATABASE}*",))

    def _partition(self, spot: int) -> int:
        return (spot >> SLOT_SHIFT) * self._holdings.count >> 16

    def _spot(self, id_: int) -> int:
        return id_ >> PROBE_BITS & IN_SHARD | self._base

    def _scope(self) -> Collection[int]:
        operation = self.operation
        is_narrowed = operation.is_wide and operation.at[1]
        return scope_of(operation.at[1]) if is_narrowed else self._holdings.owned

    def _is_reached(self, *spots: Any) -> bool:  # Any: the column has only numbers
        return self._partition(spots[0]) in self._scope()

    def note_change(self, change: Change) -> None:
        """Keep a change for the backups. Call it before the commit."""
        self._holdings.before_change(self._partition(change.spot))
        if not self._is_copying:
            self.changes.append(change)

    # -- what an operation reaches -------------------------------------------------------------

    def shares(self, name: str | None = None) -> list[tuple[int, int, int]]:
        """Return the number, the entries and the bytes of each partition, for one map or for all."""
        found: list[tuple[int, int, int]] = self.run(
            "select partition, sum(count), sum(bytes) from shares where count and "
            + ("?1 is null" if name is None else "map = (select number from maps where name = ?1)")
            + " group by partition",
            (name,),
        ).fetchall()
        return found

    def _sums(self, name: str | None) -> tuple[int, int]:
        scope = self._scope()
        shares = [one for one in self.shares(name) if one[0] in scope]
        return sum(one[1] for one in shares), sum(one[2] for one in shares)

    def totals_of(self, name: str) -> Totals:
        return Totals(*self._sums(name), *super().totals_of(name)[2:])

    def bytes_used(self) -> tuple[int, int]:
        (_, pinned, factor), settings = self._weigh(), self.settings
        own = self._sums(None)[1] + pinned * (settings.budget or 0) // settings.limit
        return int(own * factor), pinned + int(self._database_bytes() * factor)

    def has_room(self, size: int = 0) -> bool:
        is_full = self._partition(self.operation.at[2]) in self.settings.full_partitions
        return not is_full and super().has_room(size)

    def counted_bytes(self, name: str) -> int:
        """Return what a map takes of the limit, whether this member owns it or not."""
        return int(super().totals_of(name).bytes * self._weigh()[2])

    def sample(self, name: str, share: float, limit: int) -> list[tuple[int, int, int, float]]:
        scope, found = self._scope(), list[tuple[int, int, int, float]]()
        spans = [self._ids(name, one[0]) for one in self.shares(name) if one[0] in scope]
        if not spans:
            return found
        index, fraction = divmod(share * len(spans), 1)
        (low, high), rest = spans[int(index)], spans[int(index) + 1 :] + spans[: int(index)]
        middle = low + int(fraction * (high - low))
        for span in ((middle, high), *rest, (low, middle)):
            if len(found) < limit:
                found += self.run(
                    f"select id >> {PROBE_BITS} & {IN_SHARD} | ?, version, {weight('entries')}, deadline"
                    " from entries where id >= ? and id < ? limit ?",
                    (self._base, *span, limit - len(found)),
                ).fetchall()
        return found

    def _span(self, partition: int) -> tuple[int, int]:
        spans = spans_of(partition, self._holdings.count)
        return spans[self._shard - (spans[0][0] >> SHARD_SHIFT)]

    def _ids(self, name: str, partition: int) -> tuple[int, int]:
        low, high = self._span(partition)
        return self._id_at(name, low), self._id_at(name, high)

    def _id_at(self, name: str, spot: int) -> int:
        return ((self._number(name) or 0) << MAP_SHIFT) + (spot - self._base << PROBE_BITS)

    # -- noting changes ------------------------------------------------------------------------

    def put_plain(self, at: At, value: bytes, expiry: float, now: float, version: int = 0) -> bool:
        version = version or self.new_version(now)
        self._holdings.before_change(self._partition(at[2]))
        is_done = super().put_plain(at, value, expiry, now, version)
        if is_done and not self._is_copying:
            self.changes.append(EntryChange(*at, value, expiry, expiry, version))
        return is_done

    def _put_all_plain(self, puts: Sequence[tuple[At, bytes, float]], now: float) -> bool:
        return False  # Each row needs a version that its backups can take.

    def change_plain(
        self, at: At, change: Callable[[bytes], tuple[bytes, R]], now: float
    ) -> R | None:
        """Do nothing, because the backups need the whole row."""

    def _write(
        self, of: MapRow, entry: Entry, old: Entry | None, tags: Sequence[str], now: float
    ) -> None:
        super()._write(of, entry, old, tags, now)
        at, deadline = (
            (of.name, entry.key, self._spot(entry.id)),
            self._deadline(of, entry.expiry, now),
        )
        self.note_change(
            EntryChange(*at, entry.value, deadline, entry.expiry, entry.version, tuple(tags))
        )

    def _put_head(self, at: At, old: Entry, head: Head, now: float) -> Entry | None:
        if (new := super()._put_head(at, old, head, now)) is not None:
            self.note_change(
                EntryChange(*at, new.value, new.deadline, new.expiry, new.version, new.tags)
            )
        return new

    def _write_items(
        self, at: At, id_: int, items: Sequence[Item], removed: Sequence[bytes], *, is_whole: bool
    ) -> None:
        super()._write_items(at, id_, items, removed, is_whole=is_whole)
        # A replica that is being copied may still have an earlier collection under the key of a new one.
        self.note_change(ItemsChange(*at, items, removed, ALL if is_whole else None))

    def _purged_at(self, entry: Entry, now: float) -> float:
        """Only its owner ends a collection. A renewal may be on its way, and that brings no items."""
        is_own = self._partition(self._spot(entry.id)) in self._holdings.owned
        if is_own or not is_collection(entry.value):
            return entry.deadline
        return max(entry.deadline, now + RECHECK_SECONDS)

    def _deadline(self, of: MapRow, expiry: float, now: float) -> float:
        return self._copied_deadline if self._is_copying else super()._deadline(of, expiry, now)

    def touch(self, at: At, entry: Entry, expiry: float, now: float) -> None:
        super().touch(at, entry, expiry, now)
        self.note_change(self._export_entry(at))

    def remove(self, at: At, now: float, kind: str = "removed") -> Entry | None:
        if (entry := super().remove(at, now, kind)) is None:
            self.note_change(EntryChange(*at))  # The other side of a split may have the key.
        return entry

    def _reports(self, name: str) -> bool:
        return True

    def _report(self, of: MapRow, entry: Entry, kind: str, now: float) -> bool:
        spot = self._spot(entry.id)
        is_own = not self._is_copying and self._partition(spot) in self._holdings.owned
        # Each replica purges its own values. A reader's clock may be behind, and no `clear` would find it.
        is_silent = kind == "expired" and not (is_own and self._holdings.has_copies(spot))
        if not is_silent or is_collection(entry.value):
            self.note_change(EntryChange(of.name, entry.key, spot))
        return is_own and super()._report(of, entry, kind, now)

    # -- copies --------------------------------------------------------------------------------

    def marks(self, partition: int, *, is_brief: bool) -> list[Mark]:
        """Return the names of a partition's replicated rows here. `KeysChange` explains `is_brief`."""
        marks: list[Mark] = []
        for name in self._maps_in(partition):
            home = self._home(name, partition) if is_brief else None
            marks += self.entry_marks(name, partition, has_slot=home is None)
            if home is not None:
                marks.append((KEYS, name, b"", home))
        others = self.run(
            f"select {RECORD}, space, key, spot from records where spot >= ?1 and spot < ?2 union"
            f" select {LOG}, name, x'', spot from logs where spot >= ?1 and spot < ?2",
            self._span(partition),
        ).fetchall()
        return marks + [one for one in others if not one[1].startswith(OWN)]

    def _home(self, name: str, partition: int) -> int | None:
        """Return the first spot of a Redis database, if that lies in a partition and in this shard."""
        low, high = self._span(partition)
        slot = database_slot(name)
        return slot << SLOT_SHIFT if slot is not None and low <= slot << SLOT_SHIFT < high else None

    def _maps_in(self, partition: int) -> list[str]:
        query = (
            "select name from maps, shares where number = map and partition = ? and shares.count"
        )
        return self._column(query, (partition,))

    def entry_marks(
        self, name: str, partition: int, limit: int = -1, *, has_slot: bool
    ) -> list[Mark]:
        """Return the names of a map's entries. Without `has_slot`, leave out the slot of a Redis database."""
        low, high = self._ids(name, partition)
        spans = [(low, high)]
        if not has_slot and (slot := database_slot(name)) is not None:
            start, end = (self._id_at(name, one << SLOT_SHIFT) for one in (slot, slot + 1))
            spans = [(low, min(high, start)), (max(low, end), high)]
        query = (
            f"select {ENTRY}, ?, key, id >> {PROBE_BITS} & {IN_SHARD} | ? from entries"
            " where id >= ? and id < ? limit ?"
        )
        return [
            one
            for span in spans
            for one in self.run(query, (name, self._base, *span, limit)).fetchall()
        ]

    def end_loads_in(self, partition: int) -> None:
        """Take from a partition's running loads the right to store, because its owner changes."""
        query = f"delete from records where spot >= ? and spot < ? and space glob '{LOADS}*'"
        self.run(query, self._span(partition))

    def drop(self, partition: int, limit: int | None) -> list[RecordChange]:
        """Remove a partition's rows in this shard, without an event. Return its writes for databases.

        `limit` bounds the entries that it removes of each Redis database.
        """
        span = self._span(partition)
        for name in self._maps_in(partition):
            ids = self._ids(name, partition)
            if limit is not None and self._home(name, partition) is not None:
                ids = ids[0], self._id_after(ids, limit)
            query = "select id, terms from entries where id >= ? and id < ? and length(terms)"
            for id_, terms in self.run(query, ids).fetchall():
                self._drop_terms(self._map(name), id_, decode(terms))
            query = "select value from entries where id >= ? and id < ? and bulk"
            for (held,) in self.run(query, ids).fetchall():
                self.written += self.large.release(held)
            self.run("delete from entries where id >= ? and id < ?", ids)
            self.run("update collections set entry = null where entry >= ? and entry < ?", ids)
            self._header.replace_stamps()
        # The logs of a whole shard have the spot of whichever operation wrote to them.
        query = (
            "delete from logs where spot >= ? and spot < ? and name not glob ? and name not glob ?"
        )
        self.run(query, (*span, f"{CHANGES}*", f"{INVALIDATIONS}*"))
        query = (
            f"delete from records where spot >= ? and spot < ? and space not glob '{FOLLOWERS}*'"
            " returning space, key, spot, value, deadline, due"
        )
        return [
            RecordChange(*row) for row in self.run(query, span).fetchall() if row[5] is not None
        ]

    def _id_after(self, ids: tuple[int, int], count: int) -> int:
        """Return where a span of ids ends that has about `count` entries, and all keys of their spots."""
        query = "select id from entries where id >= ? and id < ? limit 1 offset ?"
        beyond = self.run(query, (*ids, count)).get
        return ids[1] if beyond is None else int(beyond | PROBES - 1) + 1

    def export(self, mark: Mark) -> Iterator[Change | Mark]:
        """Yield a row as it is now. For a long log or collection, yield a page, and the mark of the rest."""
        kind, name, key, spot = mark
        if kind == ENTRY:
            yield (entry := self._export_entry((name, key, spot)))
            if is_collection(entry.value or b""):
                yield from self._export_items((name, key, spot), b"")
        elif kind == ITEMS:
            key, first = decode(key, type=tuple[bytes, bytes])
            yield from self._export_items((name, key, spot), first)
        elif kind == RECORD:
            query = "select value, deadline, due from records where space = ? and key = ?"
            yield RecordChange(
                name, key, spot, *next(iter(self.run(query, (name, key)).fetchall()), ())
            )
        elif kind == KEYS:
            yield from self._export_keys(name, spot)
        elif kind == SWEEP:
            yield absence_of(mark)
        else:
            change = self.logs.export(name, key, spot)
            yield change
            if change.rows and change.rows[-1][0] != change.last:
                yield LOG, name, change.rows[-1][0], spot

    def _export_keys(self, name: str, first: int) -> Iterator[Change | Mark]:
        """A key that arrives after its page reaches the replica as a record."""
        low, last = self._id_at(name, first), (first | IN_SLOT) + 1
        high = self._id_after((low, self._id_at(name, last)), LOG_PAGE)
        end = first + (high - low >> PROBE_BITS)
        query = "select key, id from entries where id >= ? and id < ?"
        found = self.run(query, (low, high)).fetchall()
        yield KeysChange(name, b"", first, end, [key for key, _ in found])
        if end < last:
            yield KEYS, name, b"", end
        yield from ((ENTRY, name, key, self._spot(id_)) for key, id_ in found)

    def _export_entry(self, at: At) -> EntryChange:
        if (one := self.find(at)) is None:
            return EntryChange(*at)
        return EntryChange(
            *at, self.large.read(one.value), one.deadline, one.expiry, one.version, one.tags
        )

    def _export_items(self, at: At, first: bytes) -> Iterator[Change | Mark]:
        """Records that pass between two pages do no harm: a page replaces all that lies in its span."""
        if (entry := self.find(at)) is not None:
            items, span = self.items.page(entry.id, first, LOG_PAGE, LOG_PAGE_BYTES)
            yield ItemsChange(*at, items, (), span)
            if span[1] is not None:
                yield ITEMS, at[0], encode((at[1], span[1])), at[2]

    def take(self, changes: Sequence[Change], now: float, *, is_copy: bool) -> None:
        """Make rows what `changes` say. A copy is neither replicated nor an event."""
        self._is_copying = True
        try:
            for change in changes:
                if isinstance(change, EntryChange):
                    self._take_entry(change, now)
                elif isinstance(change, RecordChange):
                    self.records.take(change)
                elif isinstance(change, LogChange):
                    self.logs.take(change)
                elif isinstance(change, ItemsChange):
                    self._take_items(change)
                elif isinstance(change, KeysChange):
                    self._take_keys(change, now)
        finally:
            self._is_copying = False
        if not is_copy:
            self.changes += changes

    def take_alone(self, change: Change, now: float) -> bool:
        """Do what `take` does for a copy in one statement, or do nothing and return False."""
        if type(change) is not EntryChange or change.value is None:
            return False
        if change.tags or change.deadline != change.expiry:
            return False
        self._holdings.before_change(self._partition(change.spot))
        at = change.name, change.key, change.spot
        return Rows.put_plain(self, at, change.value, change.expiry, now, change.version)

    def _take_keys(self, change: KeysChange, now: float) -> None:
        name, kept = change.name, set(change.keys)
        low = self._id_at(name, change.spot)
        end = self._id_at(name, min(change.end, (change.spot | IN_SLOT) + 1))
        while self._number(name) is not None and low < end:
            span = low, (low := self._id_after((low, end), LOG_PAGE))
            found = self._select("id >= ? and id < ?", span, with_values=False)
            self.remove_each(name, [one for one in found if one.key not in kept], "removed", now)

    def _take_items(self, change: ItemsChange) -> None:
        at = change.name, change.key, change.spot
        if (entry := self.find(at)) is not None and is_collection(entry.value):
            if change.cleared is not None:
                self.items.clear(entry.id, change.cleared)
            self._write_items(at, entry.id, change.items, change.removed, is_whole=False)

    def _take_entry(self, change: EntryChange, now: float) -> None:
        if self.take_alone(change, now):
            return
        at = change.name, change.key, change.spot
        if change.value is None:
            self._stamp(change.spot << PROBE_BITS)  # This host may have a copy of a purged row.
            self.remove(at, now)
            return
        of, old = self._map(change.name), self.find(at)
        id_ = self._free_id(of, at, now) if old is None else old.id
        self._copied_deadline = change.deadline
        entry = Entry(
            id_, at[1], change.value, change.deadline, change.expiry, change.version, None
        )
        self._write(of, entry, old, change.tags, now)


class _Records(Records):
    def __init__(self, rows: MemberRows) -> None:
        super().__init__(rows.run, rows._count)
        self._rows = rows

    def put(
        self,
        space: str,
        key: bytes,
        value: bytes,
        *,
        deadline: float | None = None,
        due: float | None = None,
    ) -> None:
        self.take(
            RecordChange(space, key, self._rows.operation.at[2] & ~IN_SLOT, value, deadline, due)
        )

    def remove(self, space: str, key: bytes) -> bool:
        return self.take(RecordChange(space, key, 0))

    def take(self, change: RecordChange) -> bool:
        """Store or remove a record, and return whether a row has changed. A record keeps its first spot."""
        space, key, value = change.name, change.key, change.value
        self._on_write(len(key) + len(value or b""))
        if value is None:
            query = "delete from records where space = ? and key = ? returning spot"
            found = self._run(query, (space, key)).fetchall()
        else:
            found = self._run(
                "insert into records values (?1, ?2, ?3, ?4, ?5, ?6)"
                " on conflict do update set deadline = ?3, due = ?4, value = ?5 returning spot",
                (space, key, change.deadline, change.due, value, change.spot),
            ).fetchall()
        if found and not space.startswith(OWN):
            spot = found[0][0]
            self._rows.note_change(
                RecordChange(space, key, spot, value, change.deadline, change.due)
            )
        return bool(found)

    def due(self, space: str, until: float, limit: int) -> list[tuple[bytes, bytes]]:
        found: list[tuple[bytes, bytes]] = self._run(
            "select key, value from records where space = ? and due <= ? and is_reached(spot)"
            " order by due limit ?",
            (space, until, limit),
        ).fetchall()
        return found

    def count(self, space: str, limit: int = -1) -> int:
        if space.startswith(OWN):
            return super().count(space, limit)
        query = "select count(*) from (select 1 from records where space = ? and is_reached(spot) limit ?)"
        return int(self._run(query, (space, limit)).fetchall()[0][0])


class _Logs(Logs):
    def __init__(self, rows: MemberRows) -> None:
        super().__init__(rows.run, rows._count, rows.new_version)
        self._rows = rows
        self._added: LogRow

    def _spot(self) -> int:
        return self._rows.operation.at[2] & ~IN_SLOT

    def _insert(self, name: str, row: LogRow, spot: int | None = None) -> None:
        self._added = row
        self._run(
            "insert into logs values (?1, ?2, ?3, ?4, ?5, ?6)"
            " on conflict do update set ordinal = ?3, start = ?4, value = ?5",
            (name, *row, self._spot() if spot is None else spot),
        )

    def _bounds(self, name: str) -> tuple[bytes, bytes]:
        first = self._edge(name, "asc")
        return first[0] if first else NO_PLACE, self.end(name)

    def append(self, name: str, value: bytes, now: float, **bounds: Any) -> bytes:
        # Any: the keywords of `Logs.append`.
        place = super().append(name, value, now, **bounds)
        if not name.startswith(OWN):
            change = LogChange(name, b"", self._spot(), *self._bounds(name), (self._added,))
            self._rows.note_change(change)
        return place

    def drop(self, name: str) -> None:
        super().drop(name)
        if not name.startswith(OWN):
            self._rows.note_change(LogChange(name, b"", self._spot()))

    def export(self, name: str, after: bytes, spot: int) -> LogChange:
        """Return a log's bounds, and its messages from a place on. So pages overlap, and leave no gap."""
        rows: list[LogRow] = []
        query = "select place, ordinal, start, value from logs where name = ? and place >= ? order by place"
        for row in self._run(query, (name, after)):
            rows.append(row)
            is_full = len(rows) == LOG_PAGE or row[2] + len(row[3]) - rows[0][2] > LOG_PAGE_BYTES
            if is_full and row[0] != after:
                break
        return LogChange(name, b"", spot, *self._bounds(name), tuple(rows))

    def take(self, change: LogChange) -> None:
        """Remove the messages beyond a log's bounds, and add those of `change`."""
        self._rows.note_change(change)
        self._run("delete from logs where name = ? and place < ?", (change.name, change.first))
        self._run("delete from logs where name = ? and place > ?", (change.name, change.last))
        if len(change.rows) > 1:  # The other side of a split may have had messages in between.
            span = change.rows[0][0], change.rows[-1][0]
            self._run(
                "delete from logs where name = ? and place between ? and ?", (change.name, *span)
            )
        for row in change.rows:
            self._on_write(len(row[3]))
            self._insert(change.name, row, change.spot)
