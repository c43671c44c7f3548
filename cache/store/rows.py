"""`Rows`: the entries of one shard, as an operation sees them.

Every change of an entry passes `put`, `put_items`, `touch` or `_remove`. They replace its stamp first, keep
its terms and the map's change log, and end the right of a running load to store its result.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

import apsw
from msgspec.msgpack import decode, encode

from cache.errors import OverloadedError
from cache.store.addresses import DATABASE, IN_SHARD, SHARD_SHIFT, At, part_of
from cache.store.header import READ_MASK, SHORT, STAMP_SHIFT, Header
from cache.store.items import REMOVALS, Head, Item, Items, encode_head, head_of
from cache.store.large_values import LARGE_BYTES, REFERENCE, REFERS, SPARE_BYTES_MAX, LargeValues
from cache.store.records import Logs, Records, after_prefix, number_of
from cache.store.schema import MAP_SHIFT, PAGE_BYTES, PROBE_BITS, PROBES, WATCH_MAPS, weight
from cache.store.settings import StoreSettings, file_bytes_max
from cache.store.spread import Spread
from cache.store.terms import TAG, field_terms, tag_term
from cache.values.codec import COLLECTION, is_collection, key_starts, require_plain

if TYPE_CHECKING:
    from cache.store.operation import Operation

# ruff: noqa: S608  (statements contain only our own constants, and values are bound)

R = TypeVar("R")

VERSIONS_PER_SECOND: Final = 1000 << 16
ROW_BYTES: Final = 128
"""Roughly the bytes that a change writes besides its key and value."""

LOADS: Final = "loads:"
FOLLOWERS: Final = "followers:"
CHANGES: Final = "changes:"
"""With a map's name: the records of its running loads and of its followers, and the log of its changes."""

OUTCOMES: Final = "outcomes:"
INVALIDATIONS: Final = "invalidations:"
"""With a map's name: the records of loads that have stored nothing, and the log of invalidated tags."""

CHANGES_MAX: Final = 4096
CHANGES_BYTES_MAX: Final = 1 << 20
"""The bounds of a log of changes or invalidations in one shard. A limit below 512 MiB has smaller ones."""
FOLLOWER_CHECKS: Final = 256
"""Changes after which a writer checks whether anybody still follows them."""

SHORT_BATCH: Final = 8

IDLE_SLACK: Final = 9 / 8
"""A use keeps an entry for this many times `max_idle`, so that most reads need not write."""

_NOT_PLAIN: Final = frozenset({COLLECTION, REFERS})
_IS_PLAIN: Final = f"""not exists (select 1 from watched where number = ?1 >> {MAP_SHIFT})
    and not exists (select 1 from records where space = '{LOADS}' || ?5 and key = ?2)"""
_PUT: Final = f"""
    insert or ignore into entries values (?1, nullif(?4, 9e999), ?4, null, ?6, null, null, iif({_IS_PLAIN}
        and not exists (select 1 from entries where id > ?1 and id < ?1 + {PROBES}), ?2, missed()), ?3)
    on conflict do update set value = ?3, deadline = ?4, expiry = null, version = max(version + 1, ?6)
    where iif(key = ?2 and terms is null and bulk is null and coalesce(due, 9e999) <= ?4, 1, missed())"""
"""`missed` returns null, and a null key makes SQLite ignore the row. `insert … select` would fill a table."""
_CHANGE: Final = f"""
    update entries set value = changed(value), version = max(version + 1, ?4)
    where id = ?1 and key = ?2 and terms is null and bulk is null and deadline > ?3
    and {_IS_PLAIN}"""
_PUT_HEAD: Final = f"""
    update entries set value = ?3, bulk = ?4, version = ?6 where id = ?1 and version = ?7 and {_IS_PLAIN}"""
_MAY_HAVE: Final = f"""
    select exists (select 1 from terms where map = (select number from maps where name = ?1) and term = ?2)
    or exists (select 1 from records where space = '{LOADS}' || ?1)"""
_BY_TERM: Final = "terms cross join entries using (id)"
_COLUMNS: Final = "id, key, value, deadline, coalesce(expiry, deadline), version, terms"
_LEAN: Final = _COLUMNS.replace("value", "iif(bulk, value, x'')")
_FIND: Final = (
    f"select {_COLUMNS} from entries where id between ?1 and ?1 + {PROBES - 1} and key = ?2"
)
_PEEK: Final = _FIND.replace(_COLUMNS, "value, deadline, expiry") + " limit 1"


class Entry(NamedTuple):
    """A key of a map with its encoded value. Times are instants of the store's clock."""

    id: int
    key: bytes
    value: bytes
    deadline: float
    """The end of the entry: `expiry`, or sooner under `max_idle`."""
    expiry: float
    version: int
    terms: bytes | None

    @property
    def tags(self) -> tuple[str, ...]:
        """The tags of the value."""
        terms = decode(self.terms) if self.terms else ()
        return tuple(term[1:].decode() for term in terms if term[:1] == TAG)


_entry: Final[Callable[[Iterable[object]], Entry]] = partial(tuple.__new__, Entry)
"""`Entry._make`, without a frame of Python."""


class Totals(NamedTuple):
    """The size of one map in one shard, and the entries that it has lost."""

    entries: int = 0
    bytes: int = 0
    expired: int = 0
    evicted: int = 0


class MapRow(NamedTuple):
    """A map in one shard."""

    name: str
    number: int
    is_followed: bool
    indexes: bytes | None


class Rows:
    """One connection to one shard.

    Args:
        connection: the shard's database.
        shard: its number.
        header: the store's shared memory.
        settings: the store's settings.
        caller: the id of the process for which operations run.
        is_alive: returns whether the process with an id still runs.
    """

    _reach = "1"
    """The condition on `id` for the entries that belong to the operation's part."""

    def __init__(
        self,
        connection: apsw.Connection,
        shard: int,
        header: Header,
        settings: StoreSettings,
        caller: int,
        is_alive: Callable[[int], bool],
    ) -> None:
        self.run: Callable[..., Any] = connection.cursor().execute  # Any: see `records.Run`
        self._changes = connection.changes
        self._change: Callable[[bytes], tuple[bytes, Any]]
        self._outcome: Any = None
        """The argument and the result of the running `change_plain`."""
        # The garbage collector cannot see a connection's functions, so they must not hold its owner.
        connection.create_scalar_function("changed", partial(Rows._changed, weakref.proxy(self)), 1)
        self._misses: set[None] = set()
        connection.create_scalar_function("missed", partial(self._misses.add, None), 0)
        self._run_many = connection.cursor().executemany
        self._shard = shard
        self._header = header
        self.settings = settings
        self.caller = caller
        self.is_alive = is_alive
        self.is_present = is_alive
        """Like `is_alive`, but it may take a silent process for dead. Nothing exclusive may rely on it."""
        self.operation: Operation[Any]
        self.records = Records(self.run, self._count)
        self.logs = Logs(self.run, self._count, self.new_version)
        self.items = Items(self.run)
        self.spread = Spread(self.run)
        self.large = LargeValues(self.run, connection.filename)
        self.numbers: dict[str, int] = {}
        """The numbers of the maps in this file. A rollback may undo one."""
        self.written = 0
        self.signals: list[int] = []
        self.changes: list[Any] = []  # Any: the `Change` of a cluster
        """The store reads and resets these three after each operation."""

    def _count(self, size: int) -> None:
        self.written += size + ROW_BYTES

    def new_version(self, now: float) -> int:
        """Return a number above all earlier ones, also those of a store that was dropped."""
        versions = self._header.versions
        version = versions[self._shard] = max(
            versions[self._shard] + 1, int(now * VERSIONS_PER_SECOND)
        )
        return version

    def follow_version(self, version: int) -> None:
        """Make later versions higher than one that comes from elsewhere."""
        self._header.versions[self._shard] = max(self._header.versions[self._shard], version)

    def batch(self, count: int) -> int:
        """Return how many of `count` rows a transaction may remove. A full disk needs small ones."""
        return min(count, SHORT_BATCH) if self._header.numbers[SHORT] else count

    def signal(self, at: At) -> None:
        """After the commit, wake those who wait at an address."""
        self.signals.append(at[2])

    def has_room(self, size: int = 0) -> bool:
        """Return whether the limit has room for more bytes that are never evicted."""
        return sum(self._header.pinned) + size <= self.settings.limit * 7 // 8

    def require_room(self, size: int) -> None:
        """Raise `OverloadedError` unless it `has_room`."""
        if not self.has_room(size):
            raise OverloadedError(
                "topics, queued writes and Redis databases, which are never evicted, fill the memory limit of"
                f" {self.settings.limit} bytes; raise limits.memory_bytes_max, or lower their capacities"
            )

    # -- maps ----------------------------------------------------------------------------------

    def _number(self, name: str) -> int | None:
        if (number := self.numbers.get(name)) is None:
            for (number,) in self.run("select number from maps where name = ?", (name,)).fetchall():
                self.numbers[name] = number
        return number

    def _map(self, name: str) -> MapRow:
        """Return a map's row. Add it if the map is new to this file."""
        if (number := self.numbers.get(name) or self._number(name)) is None:
            self.run("insert into maps (name) values (?)", (name,))
        found = self._map_by_number(number or self._number(name) or 0)
        if found.number >> 63 - MAP_SHIFT:
            raise OverloadedError(
                "this cache has a million maps; use namespaces of one map instead"
            )
        return found

    def _map_by_number(self, number: int) -> MapRow:
        query = "select name, number, is_followed, indexes from maps where number = ?"
        return MapRow._make(self.run(query, (number,)).get)

    def totals(self) -> dict[str | None, Totals]:
        """Return the totals of all maps. None stands for the rows that are never evicted."""
        query = "select name, count, bytes, expired, iif(number, evicted, 0) from maps"
        found = self.run(query).fetchall()
        return {name: Totals(*numbers) for name, *numbers in found}

    def totals_of(self, name: str) -> Totals:
        """Return the totals of one map. They include expired entries until `purge` removes them."""
        query = "select count, bytes, expired, evicted from maps where name = ?"
        return Totals(*self.run(query, (name,)).get or ())

    def bytes_used(self) -> tuple[int, int]:
        """Return the bytes that count towards the limit, and those of the rows that are never evicted."""
        weights, pinned, factor = self._weigh()
        return int(weights * factor), pinned + int(self._database_bytes() * factor)

    def _database_bytes(self) -> float:
        return self.run("select total(bytes) from maps where name glob ?", (f"{DATABASE}*",)).get  # type: ignore[no-any-return]

    def _weigh(self) -> tuple[int, int, float]:
        """Return the weights of all rows, those of the pinned, and by what factor the files exceed them."""
        query = "select sum(bytes), (select bytes from maps where number = 0) from maps"
        weights, pinned = self.run(query).fetchall()[0]
        taken = self.run("pragma page_count").get * PAGE_BYTES + self.large.bytes_beside()
        counted = taken * self.settings.limit / file_bytes_max(self.settings.limit)
        return weights, pinned, max(1.0, counted / max(1, weights))

    def indexes(self, name: str) -> dict[str, int | None]:
        """Return the indexed paths of a map, each with the id up to which it is built, or None if whole."""
        found = self.run("select indexes from maps where name = ?", (name,)).get
        return decode(found) if found else {}

    def set_indexes(self, name: str, paths: dict[str, int | None]) -> None:
        """Choose the fields whose terms later writes keep."""
        packed = encode(paths) if paths else None
        self._watch_maps()
        self.run("update maps set indexes = ? where number = ?", (packed, self._map(name).number))

    def follow(self, name: str, follower: bytes, now: float) -> bytes:
        """Log the changes of a map while the calling process runs. Return the log's end."""
        self._watch_maps()
        self.records.put(FOLLOWERS + name, follower, encode(self.caller))
        self.run("update maps set is_followed = 1 where number = ?", (self._map(name).number,))
        return self.logs.end(CHANGES + name) or self.logs.append(CHANGES + name, b"", now)

    def note(self, log: str, message: bytes, now: float) -> bytes:
        """Append to a log that has to stay small beside the entries, and return the message's place."""
        limit = self.settings.limit
        bounds = min(CHANGES_MAX, limit >> 17), min(CHANGES_BYTES_MAX, limit >> 9)
        return self.logs.append(log, message, now, count_max=bounds[0], bytes_max=bounds[1])

    def _watch_maps(self) -> None:
        if not self.run("select 1 from watched").fetchall():
            self.run(WATCH_MAPS)

    def _log(self, of: MapRow, kind: str, key: bytes, value: bytes, now: float) -> None:
        name, space = CHANGES + of.name, FOLLOWERS + of.name
        change = encode((kind, key, value))
        if len(change) > self.settings.limit >> 6:  # Its readers learn of a gap instead.
            self.logs.drop(name)
            change = b""
        place = self.note(name, change, now)
        self.signal(part_of(of.name, self._shard))
        if number_of(place) % FOLLOWER_CHECKS == 0:
            for follower, holder in self.records.items(space, now):
                if holder and not self.is_present(decode(holder)):
                    self.records.remove(space, follower)
            if not self.records.items(space, now):
                self.run("update maps set is_followed = 0 where number = ?", (of.number,))
                self.logs.drop(name)

    # -- one entry -----------------------------------------------------------------------------

    def peek(self, at: At) -> tuple[bytes, float, float | None] | None:
        """Return a key's value, its deadline, which may have passed, and its expiry if that is later."""
        name, key, spot = at
        if (number := self.numbers.get(name) or self._number(name)) is None:
            return None
        first = number << MAP_SHIFT | (spot & IN_SHARD) << PROBE_BITS
        if (row := self.run(_PEEK, (first, key)).get) and row[0][:1] == REFERS:
            return self.large.read(row[0]), row[1], row[2]
        return row  # type: ignore[no-any-return]

    def find(self, at: At) -> Entry | None:
        """Return a key's row. It may have expired, and has only the reference of a large value."""
        name, key, spot = at
        if (number := self.numbers.get(name) or self._number(name)) is None:
            return None
        found = self.run(
            _FIND, (number << MAP_SHIFT | (spot & IN_SHARD) << PROBE_BITS, key)
        ).fetchall()
        return _entry(found[0]) if found else None

    def get(self, at: At, now: float) -> Entry | None:
        """Return a key's entry, or None if it is absent."""
        entry = self.find(at)
        return self._whole(entry) if entry is not None and entry.deadline > now else None

    def size_of(self, entry: Entry) -> int:
        """Return the bytes of a value from `find`, with its file or its items, without reading those."""
        if entry.value[:1] == REFERS and len(entry.value) == REFERENCE.size:
            return int(REFERENCE.unpack(entry.value)[2])
        return len(entry.value) + (
            self.run("select bulk from entries where id = ?", (entry.id,)).get or 0
        )

    def _whole(self, entry: Entry) -> Entry:
        is_large = entry.value[:1] == REFERS
        return entry._replace(value=self.large.read(entry.value)) if is_large else entry

    def use(self, at: At, now: float) -> None:
        """Let eviction spare an entry, as a read does."""
        self._header.reads[at[2] & READ_MASK] = now - self.settings.origin

    def expiry(self, name: str, ttl: float | None, now: float) -> float:
        """Return the end of a time to live. None stands for that of the map's policy."""
        return now + (self.settings.rules(name).ttl if ttl is None else ttl)

    def put_plain(self, at: At, value: bytes, expiry: float, now: float, version: int = 0) -> bool:
        """Do what `put` does in one statement, unless anything else depends on the entry."""
        name, key, spot = at
        number = self.numbers.get(name)
        if number is None or value[:1] in _NOT_PLAIN or not self._may_be_plain(len(value)):
            return False
        header = self._header
        header.stamps[(spot & READ_MASK) >> STAMP_SHIFT] = header.new_stamp()
        self.written += len(key) + len(value) + ROW_BYTES
        first = number << MAP_SHIFT | (spot & IN_SHARD) << PROBE_BITS
        row = (first, key, value, expiry, name, version or int(now * VERSIONS_PER_SECOND))
        self.run(_PUT, row)
        return self._changes() > 0

    def put_many(self, puts: Sequence[tuple[At, bytes, float]], now: float) -> None:
        """Call `put` without tags for keys of one map, each with its value and its expiry."""
        if not self._put_all_plain(puts, now):
            for at, value, expiry in puts:
                self.put(at, value, expiry, (), now)

    def _put_all_plain(self, puts: Sequence[tuple[At, bytes, float]], now: float) -> bool:
        """Act like `put_plain`. After False, some of them may be stored."""
        values, name = [one[1] for one in puts], puts[0][0][0]
        sizes, number = [*map(len, values)], self.numbers.get(name)
        if number is None or not self._may_be_plain(max(sizes)):
            return False
        if not _NOT_PLAIN.isdisjoint([value[:1] for value in values]):
            return False
        stamps, stamp = self._header.stamps, self._header.new_stamp()
        first, version, rows = number << MAP_SHIFT, int(now * VERSIONS_PER_SECOND), []
        for (_, key, spot), value, expiry in puts:
            stamps[(spot & READ_MASK) >> STAMP_SHIFT] = stamp
            rows.append(
                (first | (spot & IN_SHARD) << PROBE_BITS, key, value, expiry, name, version)
            )
        self.written += sum(sizes) + len(puts) * (len(puts[0][0][1]) + ROW_BYTES)
        self._misses.clear()
        self._run_many(_PUT, rows)
        return not self._misses

    def _may_be_plain(self, size: int) -> bool:
        return (
            size < LARGE_BYTES and 2 * size <= self.settings.limit and not self.settings.has_rules
        )

    def change_plain(
        self, at: At, change: Callable[[bytes], tuple[bytes, R]], now: float
    ) -> R | None:
        """Read and replace a small value in one statement. `change` returns the new value and the result.

        Returns None if the key is absent, or if anything else depends on its entry.
        """
        name, key, spot = at
        if self.settings.has_rules or (number := self.numbers.get(name)) is None:
            return None
        header, slot = self._header, spot & READ_MASK
        header.stamps[slot >> STAMP_SHIFT] = header.new_stamp()
        header.reads[slot] = now - self.settings.origin
        self.written += ROW_BYTES
        self._change, self._outcome = change, None
        first = number << MAP_SHIFT | (spot & IN_SHARD) << PROBE_BITS
        self.run(_CHANGE, (first, key, now, int(now * VERSIONS_PER_SECOND), name))
        return self._outcome  # type: ignore[no-any-return]

    def _changed(self, *values: Any) -> bytes:  # Any: the column has only bytes
        changed, self._outcome = self._change(values[0])
        return changed

    def put(self, at: At, value: bytes, expiry: float, tags: Sequence[str], now: float) -> None:
        """Store a value in place of the key's entry."""
        if tags or not self.put_plain(at, value, expiry, now):
            self.settings.check_size(at[0], len(value))
            self._put(at, require_plain(value), expiry, tags, now)

    def _put(
        self, at: At, value: bytes, expiry: float, tags: Sequence[str] | None, now: float
    ) -> Entry:
        """Store an entry. With None for `tags`, it keeps those that it has."""
        of, old = self._map(at[0]), self.find(at)
        self.end_load(at)
        if old is not None and old.deadline <= now:
            self._remove(of, [old], "expired", now)
            old = None
        if old is not None:
            self.follow_version(old.version)
        id_ = self._free_id(of, at, now) if old is None else old.id
        entry = Entry(id_, at[1], value, expiry, expiry, self.new_version(now), None)
        self._write(of, entry, old, (old.tags if old else ()) if tags is None else tags, now)
        if of.is_followed:
            self._log(of, "created" if old is None else "updated", at[1], value, now)
        return entry

    def put_items(
        self,
        at: At,
        head: Head,
        items: Sequence[Item],
        removed: Sequence[bytes],
        expiry: float,
        now: float,
        old: Entry | None = None,
    ) -> Entry | None:
        """Change a collection, so that it has `head`, and return its entry. It ends with its last item.

        `old` is its entry, if this transaction has read that.
        """
        if not head.length:
            self.remove(at, now)
            return None
        if items:
            self.settings.check_size(at[0], head.bytes, head.kind)
            self.signal(at)
        entry = self._put_head(at, old, head, now) if old and old.expiry == expiry else None
        entry = entry or self._put(at, encode_head(head), expiry, None, now)
        self._write_items(at, entry.id, items, removed, is_whole=head.length == len(items))
        return entry

    def _put_head(self, at: At, old: Entry, head: Head, now: float) -> Entry | None:
        """Replace only the head in one statement, unless anything else depends on the entry."""
        if self.settings.has_rules or old.deadline != old.expiry:
            return None
        self.follow_version(old.version)
        value, version = encode_head(head), self.new_version(now)
        self._stamp(old.id)
        self._count(len(old.key) + len(value))
        self.run(_PUT_HEAD, (old.id, old.key, value, head.bytes, at[0], version, old.version))
        if not self._changes():
            return None
        return _entry((old.id, old.key, value, old.deadline, old.expiry, version, old.terms))

    def _write_items(
        self, at: At, id_: int, items: Sequence[Item], removed: Sequence[bytes], *, is_whole: bool
    ) -> None:
        self.written += ROW_BYTES * len(removed)
        self.written += sum(ROW_BYTES + 3 * len(one.name) + len(one.value) for one in items)
        self.items.write(id_, items, removed)

    def copy(self, entry: Entry, to: At, now: float) -> None:
        """Store a value or a collection, with its expiry, in place of another key of this shard."""
        if (head := head_of(entry.value)) is None:
            self.put(to, entry.value, entry.expiry, entry.tags, now)
            return
        self.settings.check_size(to[0], head.bytes, head.kind)
        items = self.items.select(entry.id)
        self.remove(to, now)
        self.put_items(to, head, items, (), entry.expiry, now)

    def touch(self, at: At, entry: Entry, expiry: float, now: float) -> None:
        """Give an entry a new expiry, and restart its idle time."""
        of, has_changed = self._map(at[0]), expiry != entry.expiry
        version = max(entry.version + 1, self.new_version(now)) if has_changed else entry.version
        deadline = self._deadline(of, expiry, now)
        self._stamp(entry.id)
        self.run(
            "update entries set due = nullif(?1, 9e999), deadline = ?1, expiry = nullif(?2, ?1),"
            " version = ?3 where id = ?4",
            (deadline, expiry, version, entry.id),
        )
        if of.is_followed and has_changed:
            self._log(of, "updated", entry.key, entry.value, now)

    def limit_idle_time(self, name: str, now: float) -> None:
        """Let no entry of a map outlast an idle time that begins now."""
        of = self._map(name)
        self.run(
            "update entries set expiry = coalesce(expiry, deadline), deadline = ?2, due = ?2"
            f" where id >= ?1 and id < ?1 + {1 << MAP_SHIFT} and deadline > ?2",
            (of.number << MAP_SHIFT, self._deadline(of, math.inf, now)),
        )
        if self._changes():
            self._header.replace_stamps()

    def remove(self, at: At, now: float, kind: str = "removed") -> Entry | None:
        """Remove a key, and return its entry if it was present. `kind` is that of its event."""
        self.end_load(at)
        if (entry := self.find(at)) is None:
            return None
        return self._whole(entry) if self._remove(self._map(at[0]), [entry], kind, now) else None

    def end_load(self, at: At) -> None:
        """Take from a running load of the key the right to store its result."""
        if self.records.remove(LOADS + at[0], at[1]):
            self.signal(at)

    def _free_id(self, of: MapRow, at: At, now: float) -> int:
        first = of.number << MAP_SHIFT | (at[2] & IN_SHARD) << PROBE_BITS
        if not (taken := self._select("id between ? and ?", (first, first + PROBES - 1))):
            return first
        if len(taken) == PROBES:
            self._remove(of, [taken.pop()], "evicted", now)
        return min(set(range(first, first + PROBES)) - {entry.id for entry in taken})

    def _deadline(self, of: MapRow, expiry: float, now: float) -> float:
        return min(expiry, now + self.settings.rules(of.name).max_idle * IDLE_SLACK)

    def _write(
        self, of: MapRow, entry: Entry, old: Entry | None, tags: Sequence[str], now: float
    ) -> None:
        terms = self._set_terms(of, entry, old, tags)
        deadline = self._deadline(of, entry.expiry, now)
        self._stamp(entry.id)
        self._count(len(entry.key) + len(entry.value) + 3 * len(terms or b""))
        head = head_of(entry.value)
        if head is None and old is not None and is_collection(old.value):
            self.items.clear(entry.id)
        if old is not None:
            self.written += self.large.release(old.value)
        held, bulk = self.large.write(entry.value, self._header.new_stamp())
        bulk = head.bytes if head else bulk
        self.run(
            "insert into entries values (?1, nullif(?2, 9e999), ?2, nullif(?3, ?2), ?4, ?5, ?6, ?7, ?8)"
            " on conflict do update set due = excluded.due, deadline = ?2, expiry = excluded.expiry,"
            " version = ?4, terms = ?5, bulk = ?6, value = ?8",
            (entry.id, deadline, entry.expiry, entry.version, terms, bulk, entry.key, held),
        )

    def _set_terms(
        self, of: MapRow, entry: Entry, old: Entry | None, tags: Sequence[str]
    ) -> bytes | None:
        terms = [tag_term(tag) for tag in tags]
        if of.indexes:
            terms += field_terms(entry.value, decode(of.indexes))
        earlier = decode(old.terms) if old is not None and old.terms else []
        if terms != earlier:
            self._drop_terms(of, entry.id, set(earlier).difference(terms))
            for term in set(terms).difference(earlier):
                self.run("insert into terms values (?, ?, ?)", (of.number, term, entry.id))
        return encode(terms) if terms else None

    def _drop_terms(self, of: MapRow, id_: int, terms: Iterable[bytes]) -> None:
        for term in terms:
            self.run(
                "delete from terms where map = ? and term = ? and id = ?", (of.number, term, id_)
            )

    def _stamp(self, id_: int) -> None:
        self._header.stamps[(id_ >> PROBE_BITS & READ_MASK) >> STAMP_SHIFT] = (
            self._header.new_stamp()
        )

    def _remove(self, of: MapRow, entries: Sequence[Entry], kind: str, now: float) -> int:
        """Remove entries, and return how many had not expired."""
        count, ids = 0, [one.id for one in entries]
        losses = {"expired": 0, "evicted": 0}
        self._vacate(ids)
        for entry in entries:
            if entry.terms:
                self._drop_terms(of, entry.id, decode(entry.terms))
            if head := head_of(entry.value):
                self.items.clear(entry.id, at_once=self.batch(REMOVALS))
                self.written += head.bytes
            elif entry.value:
                self.written += self.large.release(entry.value)
            is_live = entry.deadline > now and kind != "expired"
            cause = kind if is_live else "expired"
            if self._report(of, entry, cause, now) and cause in losses:
                losses[cause] += 1
            count += is_live
        if any(losses.values()):
            query = "update maps set expired = expired + ?, evicted = evicted + ? where number = ?"
            self.run(query, (*losses.values(), of.number))
        if len(ids) == 1:
            self.run("delete from entries where id = ?", ids)
        else:  # Each statement would copy its pages, so that it can be undone.
            self.run("delete from entries where id in (select value from json_each(?))", [str(ids)])
        return count

    def _vacate(self, ids: Sequence[int]) -> None:
        """Make all processes forget entries that are about to be deleted, and their reads."""
        stamps, reads, stamp = self._header.stamps, self._header.reads, self._header.new_stamp()
        for id_ in ids:
            slot = id_ >> PROBE_BITS & READ_MASK
            stamps[slot >> STAMP_SHIFT], reads[slot] = stamp, 0.0
        self.written += ROW_BYTES * len(ids)

    def _report(self, of: MapRow, entry: Entry, kind: str, now: float) -> bool:
        """Tell those who follow a map of a removal, and return whether it counts here."""
        if of.is_followed:
            self._log(of, kind, entry.key, self.large.read(entry.value), now)
        return True

    # -- many entries --------------------------------------------------------------------------

    def _select(
        self,
        condition: str,
        values: Sequence[object],
        *,
        with_values: bool = True,
        source: str = "entries",
    ) -> list[Entry]:
        """Return rows, as `find` does. Without their values, they still have heads and references."""
        query = f"select {_COLUMNS if with_values else _LEAN} from {source} where {condition}"
        return list(map(_entry, self.run(query, values).fetchall()))

    def _page(
        self, name: str, after: int, limit: int, prefix: bytes
    ) -> tuple[str, list[object], int | None]:
        """Look at `limit` entries of a map, and return the `after` of the next page.

        Before that come the condition and its values for those with `prefix`. `after` begins with 0, and
        stays valid in a copy of the file.
        """
        number = self._number(name) or 0
        first, end = number << MAP_SHIFT | after, number + 1 << MAP_SHIFT
        query = "select id from entries where id >= ? and id < ? order by id limit 1 offset ?"
        # A page has all keys of a spot, because a key may move among them when it is replaced.
        if (beyond := self.run(query, (first, end, limit)).get) is not None:
            end = (beyond | PROBES - 1) + 1
        condition, values = "id >= ? and id < ?", list[object]((first, end))
        if prefix:
            condition += " and substr(key, 1, ?) in (?, ?)"
            values += len(prefix) + 1, *key_starts(prefix)
        return condition, values, beyond and end - (number << MAP_SHIFT)

    def remove_page(
        self, name: str, after: int, limit: int, prefix: bytes, now: float
    ) -> tuple[int, int | None]:
        """Remove the entries of a `_page`. Return how many had not expired, and the next `after`."""
        condition, values, rest = self._page(name, after, limit, prefix)
        condition, ids = f"{condition} and {self._reach}", []
        if not self._reports(name):  # Most entries are then nothing but their row.
            bare = f"from entries where {condition} and terms is null and bulk is null and deadline > ?"
            self._vacate(ids := self._column(f"select id {bare}", (*values, now)))
            self.run(f"delete {bare}", (*values, now))
        others = self._select(condition, values, with_values=False)
        return len(ids) + self.remove_each(name, others, "removed", now), rest

    def _reports(self, name: str) -> bool:
        """Return whether `_report` has anybody to tell."""
        return bool(self.run("select is_followed from maps where name = ?", (name,)).get)

    def _column(self, query: str, values: Sequence[object]) -> list[Any]:  # Any: the column's type
        found = self.run(query, values).get  # apsw makes no list of one row.
        return found if type(found) is list else [] if found is None else [found]

    def keys(
        self, name: str, after: int, limit: int, prefix: bytes, now: float
    ) -> tuple[list[bytes], int | None]:
        """Return the keys of a `_page` that are present, and the next `after`."""
        condition, values, rest = self._page(name, after, limit, prefix)
        query = f"select key from entries where {condition} and deadline > ? and {self._reach}"
        return self._column(query, (*values, now)), rest

    def with_term(self, name: str, term: bytes, limit: int) -> list[Entry]:
        """Return up to `limit` entries that have a term, without their values."""
        return self._select(
            f"map = ? and term = ? and {self._reach} limit ?",
            (self._number(name), term, limit),
            with_values=False,
            source=_BY_TERM,
        )

    def values_with_terms(
        self, name: str, span: tuple[bytes, bytes], now: float, limit: int, bytes_max: int
    ) -> list[tuple[bytes, bytes | None]]:
        """Return up to `limit` present keys that have a term in `span`, with their values up to a size."""
        return self.run(  # type: ignore[no-any-return]
            f"select key, iif(bulk is null and length(value) <= ?, value, null) from {_BY_TERM}"
            f" where map = ? and term between ? and ? and deadline > ? and {self._reach} limit ?",
            (bytes_max, self._number(name), *span, now, limit),
        ).fetchall()

    def may_have(self, name: str, term: bytes) -> bool:
        """Return whether an entry has a term, or a load is running that may store one."""
        return bool(self.run(_MAY_HAVE, (name, term)).get)

    def count_terms(self, name: str, low: bytes, high: bytes, limit: int) -> int:
        """Return how many entries have a term from `low` to `high`, up to `limit`."""
        query = "select count(*) from (select 1 from terms where map = ? and term between ? and ? limit ?)"
        return int(self.run(query, (self._number(name), low, high, limit)).fetchall()[0][0])

    def remove_each(self, name: str, entries: Sequence[Entry], kind: str, now: float) -> int:
        """Remove rows of one map, and return how many had not expired. Running loads go on."""
        if not entries:
            return 0
        of = self._map(name)
        if of.is_followed:
            entries = [whole for one in entries for whole in self._select("id = ?", (one.id,))]
        return self._remove(of, entries, kind, now)

    def end_loads(self, name: str, prefix: bytes) -> None:
        """Call `end_load` for the keys with `prefix`."""
        for start in key_starts(prefix):
            self.run(
                "delete from records where space = ? and key >= ? and key < ?",
                (LOADS + name, start, after_prefix(start)),
            )

    def index(self, name: str, after: int, limit: int) -> int | None:
        """Give all entries of a `_page` the terms of the fields that their map indexes now."""
        of, (condition, values, rest) = self._map(name), self._page(name, after, limit, b"")
        for entry in self._select(condition, values):
            terms = self._set_terms(of, self._whole(entry), entry, entry.tags)
            self._count(0)
            # The value is named, so that the trigger counts the bytes of the terms.
            self.run("update entries set terms = ?, value = value where id = ?", (terms, entry.id))
        return rest

    def purge(self, now: float, limit: int) -> bool:
        """Remove up to `limit` expired entries, and return whether there may be more.

        An overwrite leaves `due` behind its deadline, to spare the index. This catches up with it.
        """
        record_count = self.records.purge(now, limit)
        due = self._select("due <= ? order by due limit ?", (now, limit), with_values=False)
        expired: dict[int, list[Entry]] = {}
        for entry in due:
            if (later := self._purged_at(entry, now)) <= now:
                expired.setdefault(entry.id >> MAP_SHIFT, []).append(entry)
            else:
                self.run(
                    "update entries set due = nullif(?, 9e999) where id = ?", (later, entry.id)
                )
        for number, entries in expired.items():
            self.remove_each(self._map_by_number(number).name, entries, "expired", now)
        has_more = self.items.purge(limit) | self.large.purge(self._spare_bytes_max, limit)
        return has_more or limit in (len(due), record_count)

    @property
    def _spare_bytes_max(self) -> int:
        return min(SPARE_BYTES_MAX, self.settings.limit >> 7)

    def _purged_at(self, entry: Entry, now: float) -> float:
        return entry.deadline

    def first_due(self) -> float:
        """Return an instant before which no entry of the shard expires."""
        return self.run("select coalesce(min(due), 9e999) from entries where due is not null").get  # type: ignore[no-any-return]

    def count_expired(self, name: str, now: float) -> int:
        """Return how many entries of a map `purge` has yet to remove."""
        query = f"select count(*) from entries where due <= ?1 and deadline <= ?1 and id >> {MAP_SHIFT} = ?2"
        return int(self.run(query, (now, self._number(name))).get)

    def has_due(self, now: float) -> bool:
        """Return whether `purge` would find an entry, a record, an item or a file."""
        query = """select exists (select 1 from entries where due <= ?1)
            or exists (select 1 from records where deadline <= ?1)
            or exists (select 1 from collections where entry is null)
            or (select total(size) from spare_files) > ?2"""
        return bool(self.run(query, (now, self._spare_bytes_max)).get or self.large.orphans())

    def sample(self, name: str, share: float, limit: int) -> list[tuple[int, int, int, float]]:
        """Return the spot, version, bytes and deadline of entries, from a share of the way through a map."""
        first = (self._number(name) or 0) << MAP_SHIFT
        middle = first + int(share * (1 << MAP_SHIFT))
        found: list[tuple[int, int, int, float]] = []
        for low, high in ((middle, first + (1 << MAP_SHIFT)), (first, middle)):
            found += self.run(
                f"select id >> {PROBE_BITS} & {IN_SHARD} | ?, version, {weight('entries')}, deadline"
                " from entries where id >= ? and id < ? limit ?",
                (self._shard << SHARD_SHIFT, low, high, limit - len(found)),
            ).fetchall()
        return found

    def sample_after(self, name: str, limit: int) -> list[tuple[str, int, int, int, float]]:
        """Act like `sample` for the maps that follow one, and put each entry's map first."""
        return self.run(  # type: ignore[no-any-return]
            f"select name, id >> {PROBE_BITS} & {IN_SHARD} | ?, version, {weight('entries')}, deadline"
            f" from entries cross join maps on number = id >> {MAP_SHIFT}"
            f" where id >= ? and {self._reach} limit ?",
            (self._shard << SHARD_SHIFT, (self._number(name) or 0) + 1 << MAP_SHIFT, limit),
        ).fetchall()

    def evict(self, victims: Iterable[tuple[str, int, int]], now: float) -> None:
        """Remove entries of a sample, by their maps, spots and versions, unless they were written since."""
        wanted = {
            (self._number(name) or 0) << MAP_SHIFT | (spot & IN_SHARD) << PROBE_BITS: (
                name,
                version,
            )
            for name, spot, version in victims
        }
        found = self._select(
            f"id between first and first + {PROBES - 1}",
            (str(list(wanted)),),
            with_values=False,
            source="(select value as first from json_each(?)) cross join entries",
        )
        unchanged: dict[str, list[Entry]] = {}
        for entry in found:
            name, version = wanted[entry.id & -PROBES]
            if version == entry.version:
                unchanged.setdefault(name, []).append(entry)
        for name, entries in unchanged.items():
            self.remove_each(name, entries, "evicted", now)
