"""The entries of a replica, their wire form, and the interfaces that observe their changes. Pure.

An entry holds only atomic values, so the garbage collector tracks neither it nor (up to Python 3.13) a
dictionary of entries. A million entries do not slow down a collection.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import repeat
from typing import Final, Protocol, TypeVar

import msgspec

from cache.cluster.hlc import LOADED, creation_timestamp, loaded_above
from cache.cluster.replication.messages import EntryRecord
from cache.cluster.wire.messages import NEVER


class Entry(msgspec.Struct, frozen=True, gc=False):
    """The value, version and expiry that a replica stores for a key."""

    value: bytes | None
    """None for a tombstone."""
    hlc: int
    origin: int
    expires_at: float
    """The instant at which the entry expires or the tombstone is discarded."""

    @property
    def version(self) -> tuple[int, int]:
        """The timestamp and the origin. The greater version wins."""
        return (self.hlc, self.origin)


class View(Protocol):
    """A structure derived from one map's entries in a replica and kept up to date, such as an index."""

    idle_at: float
    """The instant at which the view is discarded. Each use postpones it."""

    @property
    def size_bytes(self) -> int:
        """Approximate memory of the view."""
        ...

    def changed(self, key: bytes, old: Entry | None, new: Entry | None) -> None:
        """Update the view for a changed entry. None means that the key has no entry."""


T = TypeVar("T")
ViewT = TypeVar("ViewT", bound=View)


CHANGED: Final = 0
EXPIRED: Final = 1
EVICTED: Final = 2
"""Causes of a change. `CHANGED` covers writes, merges and rollbacks."""

Listener = Callable[[str, bytes, Entry | None, Entry | None, int], None]
"""Receives map, key, old entry, new entry (None if absent), and `CHANGED`, `EXPIRED` or `EVICTED`."""

ENTRY_BYTES: Final = 240
"""Memory of an entry besides key and value: struct, timestamp, object headers and dictionary slot.
Measured by `benchmarks/bench_memory.py` in pure Python. Compiled members count the same, to evict alike.
"""

shared_origin: Final[Callable[[int], int]] = lru_cache(maxsize=1024)(int)
"""Returns one integer object for equal origins, to save memory in each entry. A member has one origin."""


class Stamper:
    """Creates the entries and tombstones of one operation, with their versions and expiry times."""

    __slots__ = (
        "_next_timestamp",
        "_origin",
        "_tombstone_lifetime",
        "default_ttl",
        "has_store",
        "may_be_in_late_dump",
        "now",
    )

    def __init__(
        self,
        now: float,
        next_timestamp: Callable[[], int],
        origin: int,
        tombstone_lifetime: float,
        default_ttl: float = math.inf,
    ) -> None:
        self.now = now
        self.may_be_in_late_dump = False
        """Whether the dump of a late host may have a key that is absent here."""
        self.default_ttl = default_ttl
        """Time to live, in seconds, of a write that specifies none."""
        self.has_store = False
        """Whether the map writes to a store."""
        self._next_timestamp = next_timestamp
        self._origin = origin
        self._tombstone_lifetime = tombstone_lifetime

    @property
    def needs_tombstone_if_absent(self) -> bool:
        """Whether the delete of an absent key needs a tombstone, because a store or a dump may have it."""
        return self.has_store or self.may_be_in_late_dump

    def live(self, value: bytes, expires_at: float) -> Entry:
        """Return a new version of a key with this value."""
        return Entry(value, self._next_timestamp(), self._origin, expires_at)

    def loaded(self, value: bytes, ttl: float, held: Entry | None) -> Entry:
        """Return an entry for a value from the map's store. It replaces `held` but loses to other writes."""
        version = None if held is None else held.version
        hlc, origin = loaded_above(version, self._next_timestamp(), self._origin)
        return Entry(value, hlc, origin, self.expires_at(ttl))

    def touched(self, held: Entry, expires_at: float) -> Entry:
        """Return `held` with a new expiry. It counts as a load if `held` is one, or a row may be newer."""
        version = self._next_timestamp(), self._origin
        if self.has_store or is_loaded(held):
            version = loaded_above(held.version, *version)
        return Entry(held.value, *version, expires_at)

    def tombstone(self) -> Entry:
        """Return a new version that marks a key as deleted."""
        return Entry(
            None, self._next_timestamp(), self._origin, self.now + self._tombstone_lifetime
        )

    def expires_at(self, ttl: float) -> float:
        """Return the instant at which an entry with `ttl` expires; `ttl` is in wire form."""
        return expiry_of(ttl, self.default_ttl, self.now)


def is_loaded(entry: Entry) -> bool:
    """Return whether an entry has the version of a load. Such an entry is never written to a store."""
    return entry.origin >= LOADED


def expiry_of(ttl: float, default_ttl: float, now: float) -> float:
    """Return the instant at which an entry written `now` expires; `ttl` is in wire form."""
    seconds = default_ttl if ttl == NEVER else ttl
    # Entries that never expire share one float object, which saves memory.
    return math.inf if seconds == math.inf else now + seconds


def remaining(expires_at: float, now: float) -> float:
    """Return the seconds until `expires_at` in wire form."""
    return NEVER if expires_at == math.inf else max(0.0, expires_at - now)


def weight(key: bytes, entry: Entry | None) -> int:
    """Return the approximate memory of an entry and its key, or 0 for None."""
    return 0 if entry is None else ENTRY_BYTES + len(key) + len(entry.value or b"")


def to_record(map_name: str, key: bytes, entry: Entry, now: float) -> EntryRecord:
    """Return the wire form of an entry: seconds remaining instead of an instant."""
    left = remaining(entry.expires_at, now)
    return EntryRecord(map_name, key, entry.value, entry.hlc, entry.origin, left)


def entry_of(
    value: bytes | None,
    hlc: int,
    origin: int,
    ttl: float,
    *,
    now: float,
    tombstone_lifetime: float,
) -> Entry:
    """Build an entry from the fields of its wire form. A value without time left becomes a tombstone."""
    if value is None:
        # Not max(): a hostile NaN compares as false with everything.
        left = min(ttl, tombstone_lifetime) if ttl > 0 else 0.0
        return Entry(None, hlc, origin, now + left)
    if ttl == NEVER:
        return Entry(value, hlc, origin, math.inf)
    if not ttl > 0:
        return Entry(None, hlc, origin, now + tombstone_lifetime)
    return Entry(value, hlc, origin, now + ttl)


def for_each(column: Sequence[T], count: int) -> Sequence[T]:
    """Expand a column to `count` items. On the wire, a single item stands for identical ones."""
    return [column[0]] * count if len(column) == 1 else column


def entries_of(
    values: Sequence[bytes | None],
    hlcs: Sequence[int],
    origins: Sequence[int],
    ttls: Sequence[float],
    /,
    *,
    now: float,
    tombstone_lifetime: float,
) -> list[Entry]:
    """Build entries from columns, see `entry_of`. A single origin or time to live applies to all."""
    origins = for_each([*map(shared_origin, origins)], len(values))
    if len(ttls) == 1 and ttls[0] == NEVER and None not in values:
        return list(map(Entry, values, hlcs, origins, repeat(math.inf)))
    ttls = for_each(ttls, len(values))
    return [
        entry_of(value, hlc, origin, ttl, now=now, tombstone_lifetime=tombstone_lifetime)
        for value, hlc, origin, ttl in zip(values, hlcs, origins, ttls, strict=True)
    ]


def store_new(
    held: dict[bytes, Entry], keys: Sequence[bytes], entries: Sequence[Entry], /
) -> list[int]:
    """Store each entry whose key is not in `held` by its turn; return the indexes of the others."""
    fresh = dict(zip(keys, entries, strict=True))
    if len(fresh) == len(keys) and held.keys().isdisjoint(fresh.keys()):
        held.update(fresh)
        return []
    skipped = []
    for place, key in enumerate(keys):
        if key in held:
            skipped.append(place)
        else:
            held[key] = entries[place]
    return skipped


def summary_of(entries: Sequence[Entry], /) -> tuple[int, int, list[int]]:
    """Return the number of tombstones, the bytes of the values, and the indexes of entries that expire."""
    values, never = [entry.value for entry in entries], math.inf
    expiring = [place for place, entry in enumerate(entries) if entry.expires_at < never]
    return values.count(None), sum(map(len, filter(None, values))), expiring


@dataclass(slots=True)
class Guarded:
    """The partitions whose entries may be in a missing dump. They reject increments."""

    partitions: set[int] = field(default_factory=set)
    outdated_hlc: int = 0
    """The latest timestamp of a write in the outdated dumps that members have found; 0 without any."""
    outdated_load: int = 0
    """The latest timestamp of a write, load or touch in those dumps. It can be ahead of new writes."""

    def is_outdated(self, entry: Entry | None) -> bool:
        """Return whether an entry of a guarded partition may be from an outdated dump."""
        if entry is None:
            return False
        latest = self.outdated_hlc if entry.origin < LOADED else self.outdated_load
        return creation_timestamp(*entry.version) <= latest
