"""One member's replica of one partition: entries, tombstones and digests. Pure.

The later version of an entry wins, so duplicates and reordering are harmless. An expired entry becomes a
tombstone of the *same* version, so that an outdated replica cannot bring it back.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Sequence, Sized
from collections.abc import Set as AbstractSet
from itertools import islice
from operator import itemgetter
from typing import Final, Literal

from xxhash import xxh3_64_intdigest

from cache.cluster.hlc import creation_timestamp
from cache.cluster.partitions.table import KeyHasher
from cache.cluster.replication.bookkeeping import MapBookkeeping
from cache.cluster.replication.digest import (
    BUCKET_COUNT,
    Digest,
    add_to_buckets,
    bucket_of,
    seed_of,
)
from cache.cluster.replication.entries import (
    CHANGED,
    ENTRY_BYTES,
    EVICTED,
    EXPIRED,
    Entry,
    Listener,
    View,
    ViewT,
    store_new,
    summary_of,
    to_record,
    weight,
)
from cache.cluster.replication.expiry import NO_END, ExpiryWheel
from cache.cluster.replication.messages import EntryRecord, KeyVersion
from cache.cluster.replication.operations import Operations, Unsorted
from cache.cluster.replication.pins import Pins
from cache.cluster.replication.recent import RecentReads
from cache.cluster.replication.usage import Usage
from cache.codec import has_tag, total_size
from cache.store.policies import HIDDEN, LOCKS

STALE_FACTOR: Final = 3
STALE_MIN: Final = 64
"""The expiry wheel is rebuilt above `STALE_FACTOR` references per entry plus `STALE_MIN`."""
SPARED_MAX: Final = 32
"""Maximum number of recently read entries that one eviction skips. It bounds the work of a write."""
WATERMARKS_MAX: Final = 256
"""Maximum number of maps whose latest evicted timestamp a replica remembers."""

NEAR_SHARE: Final = 0.125
"""Fraction of `max_idle` for which a near cache may serve an entry without contacting its owner."""

ABSENT: Final = Entry(None, 0, 0, -math.inf)


class PartitionReplica:
    """All entries of one partition on one member."""

    __slots__ = (
        "_digest",
        "_emptied",
        "_evicted",
        "_maps",
        "_tombstone_lifetime",
        "_tombstones",
        "_uncounted_bytes",
        "_usage",
        "_views",
        "_wheel",
        "bookkeeping",
        "entry_count",
        "listener",
        "operations",
        "pending",
        "pins",
        "readable",
        "recent",
        "size_bytes",
        "view_bytes",
    )

    def __init__(
        self,
        *,
        tombstone_lifetime: float,
        usage: Usage | None = None,
        unsorted: Unsorted | None = None,
    ) -> None:
        self._maps: dict[str, dict[bytes, Entry]] = {}
        self._tombstones: dict[str, int] = {}
        """The number of tombstones in each map."""
        self._usage = usage or Usage()
        self._uncounted_bytes = 0
        """Memory of the tombstones of write-behind queues, which no limit covers.

        They cannot be evicted, because a returning member would then flush an old write over a newer row.
        """
        self.readable: dict[str, dict[bytes, Entry]] = {}
        """Entries of the maps that do not track reads. The hot path reads them directly."""
        self.bookkeeping: dict[str, MapBookkeeping] = {}
        """Bookkeeping of the maps whose policy needs it."""
        self._emptied = False
        """Whether a map has lost its last entry since the last sweep."""
        self._evicted: dict[str, int] = {}
        """The latest evicted timestamp (watermark) of each map, in order of their last eviction."""
        self._digest = Digest()
        self._wheel = ExpiryWheel()
        self._tombstone_lifetime = tombstone_lifetime
        self._views: dict[str, list[View]] = {}
        self.view_bytes = 0
        """Approximate memory of the views."""
        self.operations = Operations(self._usage, unsorted)
        self.entry_count = 0
        """Entries, tombstones included."""
        self.size_bytes = 0
        """Bytes of keys and values."""
        self.recent: RecentReads | None = None
        """Set while an entry may be cached or in shared memory. Call its `discard` before a change."""
        self.pending: Sized = ()
        """The owner's unconfirmed writes. While there are any, reads take the path that can wait."""
        self.pins: Pins | None = None
        """The keys that the owner must not evict yet. None until a write pins one."""
        self.listener: Listener | None = None
        """Called synchronously for each change that a reader can see."""

    # -- one key -----------------------------------------------------------------------------

    def entry(self, map_name: str, key: bytes) -> Entry | None:
        """Return the stored entry of a key, even a tombstone or an expired entry. This is not a use."""
        entries = self._maps.get(map_name)
        return None if entries is None else entries.get(key)

    def get(self, map_name: str, key: bytes, now: float) -> bytes | None:
        """Return the live value of a key, or None; it counts as a use of the entry."""
        entries = self.readable.get(map_name)
        if entries is not None:
            entry = entries.get(key)
        else:
            entry = self.use(map_name, key, now) if self.bookkeeping else None
        return None if entry is None or now >= entry.expires_at else entry.value

    def use(self, map_name: str, key: bytes, now: float) -> Entry | None:
        """Return the stored entry of a key and count a use, or return None if it is absent or idle."""
        entry = self.entry(map_name, key)
        if entry is None or entry.value is None or map_name not in self.bookkeeping:
            return entry
        return entry if self.bookkeeping[map_name].use(key, now) else None

    def peek(self, map_name: str, key: bytes, now: float) -> bytes | None:
        """Return the live value of a key, or None, without counting a use."""
        entry, bookkeeping = self.entry(map_name, key), self.bookkeeping.get(map_name)
        if entry is None or (bookkeeping is not None and bookkeeping.is_idle(key, now)):
            return None
        return entry.value if now < entry.expires_at else None

    def cache_read(
        self, recent: RecentReads, map_name: str, key: bytes, value: object, entry: Entry
    ) -> None:
        """Cache the decoded `value` of an entry in `recent`, until this replica changes the entry."""
        if recent.note(map_name, key, value, entry):
            self.recent = recent

    def is_later(self, map_name: str, key: bytes, entry: Entry) -> bool:
        """Return whether the stored entry of a key has a later version than `entry`."""
        held = self.entry(map_name, key)
        return held is not None and held.version > entry.version

    def version(self, map_name: str, key: bytes) -> tuple[int, int]:
        """Return the version of a key that is stored here."""
        entry = self.entry(map_name, key)
        assert entry is not None, "the caller names a stored entry"
        return entry.version

    def remaining(self, map_name: str, key: bytes, now: float) -> float | None:
        """Return the seconds a key has left, or None when it is absent or never expires."""
        entry = self.entry(map_name, key)
        if entry is None or entry.expires_at == math.inf:
            return None
        return max(0.0, entry.expires_at - now)

    def apply(self, map_name: str, key: bytes, entry: Entry) -> bool:
        """Store `entry` if its version is later; return whether it was.

        An equal version can only delete the value or make it expire earlier, so a duplicate never extends a
        time to live.
        """
        entries = self._maps.get(map_name)
        if entries is None:
            entries = self._open(map_name)
        held = entries.get(key)
        value, hlc, expires_at = entry.value, entry.hlc, entry.expires_at
        if held is None:
            self.entry_count += 1
            self._tombstones[map_name] += value is None
            self._count(len(key) + len(value or b""), ENTRY_BYTES)
            self._sign(map_name, key, entry, 1)
        elif held.hlc < hlc or (held.hlc == hlc and held.origin < entry.origin):
            if self.recent is not None:
                self.recent.discard(map_name, key, held)
            if self.bookkeeping:
                self._sign(map_name, key, held, -1)
                self._sign(map_name, key, entry, 1)
            else:
                self._digest.replace(xxh3_64_intdigest(key, seed_of(map_name)), held, entry)
            if value is None or held.value is None:
                self._tombstones[map_name] += (value is None) - (held.value is None)
                self._count(len(value or b"") - len(held.value or b""))
            elif growth := len(value) - len(held.value):
                self._count(growth)
            if self._usage.limit is not None or self.bookkeeping:
                del entries[key]  # Reinsert it, to keep the entries in order of their last write.
        else:
            is_live = held.value is not None and held.version == entry.version
            if is_live and (value is None or expires_at < held.expires_at):
                self._replace(map_name, key, entry, CHANGED)
                self._remember_expiry(map_name, key, expires_at)
            return False
        entries[key] = entry
        if self.bookkeeping:
            self._update_bookkeeping(map_name, key, held, entry)
        if expires_at < NO_END:
            self._remember_expiry(map_name, key, expires_at)
        if self.listener is not None:
            self.listener(map_name, key, held, entry, CHANGED)
        if self._views:
            self._show(map_name, key, held, entry)
        return True

    def fill(
        self, map_name: str, keys: Sequence[bytes], entries: Sequence[Entry]
    ) -> list[tuple[bytes, Entry]]:
        """Apply many entries of one map, and return those that were not stored.

        The result equals that of calling `apply` for each, except for the eviction order among them. New
        keys are much cheaper, unless the map has bookkeeping, a view or a listener.
        """
        held = self._maps.get(map_name)
        if held is None:
            held = self._open(map_name)
        if self.listener is not None or map_name in self._views or map_name in self.bookkeeping:
            pairs = list(zip(keys, entries, strict=True))
        else:
            skipped = dict.fromkeys(store_new(held, keys, entries))
            pairs = [(keys[place], entries[place]) for place in skipped]
            if skipped:
                keys = [key for place, key in enumerate(keys) if place not in skipped]
                entries = [entry for place, entry in enumerate(entries) if place not in skipped]
            self._count_new(map_name, keys, entries)
        return [pair for pair in pairs if not self.apply(map_name, *pair)]

    def _count_new(self, map_name: str, keys: Sequence[bytes], entries: Sequence[Entry]) -> None:
        """Account for entries that `store_new` stored in a map without bookkeeping, views or a listener."""
        tombstones, size, expiring = summary_of(entries)
        self.entry_count += len(keys)
        self._tombstones[map_name] += tombstones
        self._count(total_size(keys) + size, ENTRY_BYTES * len(keys))
        self._digest.add(map_name, keys, entries)
        for place in expiring:
            self._remember_expiry(map_name, keys[place], entries[place].expires_at)

    def _open(self, map_name: str) -> dict[bytes, Entry]:
        self._tombstones[map_name] = 0
        entries = self._maps[map_name] = {}
        rules = self._usage.policies.of(map_name)
        if not rules.is_plain:
            self.bookkeeping[map_name] = MapBookkeeping(rules)
        if not rules.watches_reads:
            self.readable[map_name] = entries
        return entries

    def _update_bookkeeping(
        self, map_name: str, key: bytes, before: Entry | None, now: Entry | None
    ) -> None:
        """Update the bookkeeping for a changed entry. None means that the key has no entry."""
        bookkeeping = self.bookkeeping.get(map_name)
        if bookkeeping is None:
            return
        was_live = before is not None and before.value is not None
        size = weight(key, now) - weight(key, before)
        is_live = now is not None and now.value is not None
        if bookkeeping.pending is not None:
            uncounted = weight(key, None if is_live else now)
            uncounted -= weight(key, None if was_live else before)
            size -= uncounted
            if bookkeeping.rules.is_queue:
                self._uncounted_bytes += uncounted
                self._usage.bytes -= uncounted
            self._usage.of(map_name).pending += is_live - was_live
        if is_live:
            bookkeeping.written(key, size, was_live=was_live)
        else:
            bookkeeping.ended(key, size, was_live=was_live)

    def _count(self, size: int, overhead: int = 0) -> None:
        self.size_bytes += size
        self._usage.bytes += size + overhead

    def _remember_expiry(self, map_name: str, key: bytes, expires_at: float) -> None:
        """Schedule the expiry of a key. Rebuild the wheel if most of its references are stale."""
        self._wheel.add(map_name, key, expires_at)
        if self._wheel.count > STALE_FACTOR * self.entry_count + STALE_MIN:
            self._wheel = ExpiryWheel()
            for name, entries in self._maps.items():
                for other, entry in entries.items():
                    self._wheel.add(name, other, entry.expires_at)

    def restore(self, map_name: str, key: bytes, entry: Entry | None) -> None:
        """Roll a key back to `entry`, regardless of versions. None removes the key."""
        held = self.entry(map_name, key)
        if held is not None:
            self._discard(map_name, key, held)
            if self.listener is not None:
                self.listener(map_name, key, held, None, CHANGED)
        if entry is not None:
            self.apply(map_name, key, entry)

    def _replace(self, map_name: str, key: bytes, entry: Entry, cause: int) -> None:
        """Replace an entry with one of the same version."""
        entries, held = self._maps[map_name], self._maps[map_name][key]
        if self.recent is not None:
            self.recent.discard(map_name, key, held)
        entries[key] = entry
        self._tombstones[map_name] += (entry.value is None) - (held.value is None)
        self._count(len(entry.value or b"") - len(held.value or b""))
        if self.bookkeeping:
            self._sign(map_name, key, held, -1)
            self._sign(map_name, key, entry, 1)
            self._update_bookkeeping(map_name, key, held, entry)
        if self.listener is not None:
            self.listener(map_name, key, held, entry, cause)
        if self._views:
            self._show(map_name, key, held, entry)

    @property
    def value_count(self) -> int:
        """Number of entries that are not tombstones. An expired entry counts until the next sweep."""
        return self.entry_count - sum(self._tombstones.values())

    @property
    def memory_bytes(self) -> int:
        """Approximate memory of this replica that counts toward the limit."""
        return (
            self.size_bytes
            + ENTRY_BYTES * self.entry_count
            + self.view_bytes
            - self._uncounted_bytes
        )

    # -- views -------------------------------------------------------------------------------

    def view(self, map_name: str, kind: type[ViewT]) -> ViewT | None:
        """Return the view of that kind that a map has here."""
        for view in self._views.get(map_name, ()):
            if isinstance(view, kind):
                return view
        return None

    def attach(self, map_name: str, view: View) -> None:
        """Keep a view up to date from now on, until it is idle."""
        self._views.setdefault(map_name, []).append(view)
        self.count_view(view.size_bytes)

    def count_view(self, size: int) -> None:
        """Add `size` bytes to the memory of the views."""
        self.view_bytes += size
        self._usage.bytes += size

    def _show(self, map_name: str, key: bytes, old: Entry | None, new: Entry | None) -> None:
        for view in self._views.get(map_name, ()):
            size = view.size_bytes
            view.changed(key, old, new)
            self.count_view(view.size_bytes - size)

    def drop_views(self, now: float) -> None:
        """Discard idle views."""
        for map_name, views in list(self._views.items()):
            self._views[map_name] = [view for view in views if now < view.idle_at]
            self.count_view(-sum(view.size_bytes for view in views if now >= view.idle_at))
            if not self._views[map_name]:
                del self._views[map_name]

    # -- eviction ----------------------------------------------------------------------------

    def oldest(
        self, name: str | None, protected: Collection[tuple[str, bytes]]
    ) -> tuple[int, str] | None:
        """Return the timestamp and map of the oldest evictable entry of a map, or of all maps for None."""
        heads = []
        for one in self._maps if name is None else (name,):
            for key, entry in self._evictable(one):
                if (one, key) not in protected:
                    heads.append((creation_timestamp(entry.hlc, entry.origin), one))
                    break
        return min(heads, default=None)

    def _evictable(self, name: str) -> Iterable[tuple[bytes, Entry]]:
        """Return the entries that a map may lose, oldest first. Hidden maps lose only released locks."""
        items: Iterable[tuple[bytes, Entry]]
        if name[:1] != HIDDEN:
            items = self.entries(name).items()
        elif name.startswith(LOCKS) and self._tombstones.get(name):
            items = (item for item in self._maps[name].items() if item[1].value is None)
        else:
            return ()
        return items if self.pins is None else self.pins.without_deferred(name, items)

    def victim(self, name: str, protected: Collection[tuple[str, bytes]]) -> KeyVersion | None:
        """Choose the entry of a map to evict, which is never one of `protected`.

        The victim is the entry written longest ago. With LRU eviction, up to `SPARED_MAX` entries that were
        read since their last check move to the end of the order instead.
        """
        entries = self._maps[name]
        bookkeeping = self.bookkeeping.get(name)
        spared = SPARED_MAX if bookkeeping is not None and bookkeeping.rules.lru else 0
        for key, entry in list(islice(self._evictable(name), len(protected) + spared + 1)):
            if (name, key) in protected:
                continue
            if spared and bookkeeping is not None and bookkeeping.spare(key):
                spared -= 1
                del entries[key]
                entries[key] = entry
                continue
            return KeyVersion(name, key, entry.hlc, entry.origin)
        return None

    def drop(self, victim: KeyVersion) -> bool:
        """Evict an entry if it has exactly this version; return whether it had."""
        if self._usage.limit is not None or self._usage.policies.of(victim.map).bounded:
            self._evicted[victim.map] = max(victim.hlc, self._evicted.pop(victim.map, 0))
            if len(self._evicted) > WATERMARKS_MAX:
                del self._evicted[next(iter(self._evicted))]
        held = self.entry(victim.map, victim.key)
        if held is None or held.version != (victim.hlc, victim.origin):
            return False
        self._discard(victim.map, victim.key, held)
        if self.listener is not None:
            self.listener(victim.map, victim.key, held, None, EVICTED)
        return True

    def watermarks(self) -> list[KeyVersion]:
        """Return evictions of no key. Another replica learns the watermarks when it drops them."""
        return [KeyVersion(name, b"", hlc, 0) for name, hlc in self._evicted.items()]

    def screen(self, map_name: str, key: bytes, entry: Entry, now: float) -> Entry:
        """Return an entry to merge, or a tombstone just above it if a later version may have been evicted.

        The tombstone also removes the entry from the replica that sent it. Hidden maps lose nothing.
        """
        is_old = entry.hlc <= self._evicted.get(map_name, -1)
        if not is_old or entry.value is None or map_name[:1] == HIDDEN:
            return entry
        held = self.entry(map_name, key)
        if held is not None and held.version >= entry.version:
            return entry
        return Entry(None, entry.hlc, entry.origin + 1, now + self._tombstone_lifetime)

    def close(self) -> None:
        """Stop counting the memory of this replica, because it is dropped."""
        self._usage.bytes -= self.memory_bytes
        self.operations.close()
        for map_name, bookkeeping in self.bookkeeping.items():
            self._usage.of(map_name).pending -= len(bookkeeping.pending or ())

    # -- many keys ---------------------------------------------------------------------------

    def map_names(self) -> list[str]:
        """Return the names of maps with entries here, sorted."""
        return sorted(name for name, entries in self._maps.items() if entries)

    def value_counts(self) -> list[tuple[str, int]]:
        """Return each map's name and its `value_count`, without visiting a key."""
        return [(name, len(held) - self._tombstones[name]) for name, held in self._maps.items()]

    def keys(self, map_name: str, now: float) -> list[bytes]:
        """Return the live keys of a map, sorted."""
        entries = self._maps.get(map_name)
        if not entries or len(entries) == self._tombstones[map_name]:
            return []
        return sorted(k for k, e in entries.items() if e.value is not None and now < e.expires_at)

    def entries(self, map_name: str) -> dict[bytes, Entry]:
        """Return all entries of a map, tombstones and expired ones included. Do not modify them."""
        return self._maps.get(map_name, {})

    def items(self, map_name: str, now: float) -> list[tuple[bytes, Entry]]:
        """Return the live entries of a map, sorted by key."""
        entries = self._maps.get(map_name, {})
        live = [(k, e) for k, e in entries.items() if e.value is not None and now < e.expires_at]
        return sorted(live, key=itemgetter(0))

    def tagged(self, map_name: str, tags: AbstractSet[str], now: float) -> list[bytes]:
        """Return the live keys of a map whose values have one of these tags, sorted."""
        keys = []  # A comprehension costs a call before Python 3.12, and most partitions have few keys.
        for key, entry in self._maps.get(map_name, {}).items():
            if entry.value is not None and now < entry.expires_at and has_tag(entry.value, tags):
                keys.append(key)
        keys.sort()
        return keys

    def live_total(self, now: float) -> int:
        """Count the live keys of all maps. Visits only the keys that the next sweep will check."""
        due = filter(None, (self.entry(name, key) for name, key in self._wheel.peek(now)))
        return self.value_count - sum(e.value is not None and e.expires_at <= now for e in due)

    def live_count(self, map_name: str, now: float) -> int:
        """Count the live keys of a map."""
        entries = self._maps.get(map_name, {})
        return sum(e.value is not None and now < e.expires_at for e in entries.values())

    def everything(self) -> dict[str, list[bytes]]:
        """Return the keys of each map, tombstones and expired entries included."""
        return {name: list(entries) for name, entries in self._maps.items()}

    def footprint(self, map_name: str, now: float) -> tuple[int, int]:
        """Return how many live keys of a map there are, and the bytes of those keys and their values."""
        entries = self._maps.get(map_name, {}).items()
        live = [(k, e.value) for k, e in entries if e.value is not None and now < e.expires_at]
        return len(live), sum(len(key) + len(value) for key, value in live)

    def records_for(self, keys: Iterable[tuple[str, bytes]], now: float) -> list[EntryRecord]:
        """Return the wire form of those of `keys` that are stored here."""
        found = ((name, key, self.entry(name, key)) for name, key in keys)
        return [to_record(name, key, e, now) for name, key, e in found if e is not None]

    # -- digests -----------------------------------------------------------------------------

    def digest(self) -> int:
        """Return the digest of all entries."""
        return self._digest.total

    def bucket_digests(self) -> list[int]:
        """Return the digest of each bucket; goes through all entries."""
        buckets = [0] * BUCKET_COUNT
        for name, entries in self._maps.items():
            hlcs = [entry.hlc for entry in entries.values()]
            origins = [self._origin(name, entry) for entry in entries.values()]
            add_to_buckets(buckets, name, entries, hlcs, origins)
        return buckets

    def versions(self, buckets: Sequence[int]) -> list[KeyVersion]:
        """Return the versions of all keys in `buckets`, tombstones included, in a stable order."""
        wanted = frozenset(buckets)
        return [
            KeyVersion(name, key, entries[key].hlc, self._origin(name, entries[key]))
            for name, entries in sorted(self._maps.items())
            for key in sorted(entries)
            if bucket_of(name, key) in wanted
        ]

    def prevails(self, map_name: str, key: bytes, entry: Entry) -> bool:
        """Return whether `apply` would store `entry`, or would use it to delete the same version."""
        held = self.entry(map_name, key)
        signed = (entry.hlc, self._origin(map_name, entry))
        return held is None or (held.hlc, self._origin(map_name, held)) < signed

    def _origin(self, map_name: str, entry: Entry) -> int:
        """Return the origin used in comparisons, where an early tombstone beats its own live version."""
        bookkeeping = self.bookkeeping.get(map_name)
        is_plain = bookkeeping is None or not bookkeeping.rules.ends_early
        return entry.origin if is_plain else 2 * entry.origin + (entry.value is None)

    def _sign(self, map_name: str, key: bytes, entry: Entry, sign: Literal[1, -1]) -> None:
        """Add an entry to the digest, or remove it if `sign` is -1."""
        origin = self._origin(map_name, entry) if self.bookkeeping else entry.origin
        self._digest.count(map_name, key, entry.hlc, origin, sign)

    # -- time --------------------------------------------------------------------------------

    def sweep(self, now: float, limit: int) -> tuple[int, int, int]:
        """Turn expired entries into tombstones and discard old tombstones, checking at most `limit` keys.

        Returns:
            (entries expired, tombstones discarded, keys checked).
        """
        expired = discarded = 0
        due = self._wheel.due(now, limit)
        for map_name, key in due:
            entry = self.entry(map_name, key)
            if entry is None:
                continue
            if now < entry.expires_at:
                self._wheel.add(map_name, key, entry.expires_at)
                continue
            value, ends_at = entry.value, entry.expires_at + self._tombstone_lifetime
            if value is not None:
                self._usage.of(map_name).expired += 1
            if value is not None and now < ends_at:
                tombstone = Entry(None, entry.hlc, entry.origin, ends_at)
                self._replace(map_name, key, tombstone, EXPIRED)
                self._wheel.add(map_name, key, ends_at)
                expired += 1
            else:
                self._discard(map_name, key, entry)
                discarded += 1
                if self.listener is not None and value is not None:
                    self.listener(map_name, key, entry, None, EXPIRED)
        if self._emptied:
            self._discard_empty_maps()
        return expired, discarded, len(due)

    def _discard_empty_maps(self) -> None:
        self._emptied = False
        for name in [name for name, entries in self._maps.items() if not entries]:
            for table in (self._maps, self._tombstones, self.readable, self.bookkeeping):
                table.pop(name, None)
            self._wheel.discard(name)

    # -- uses --------------------------------------------------------------------------------

    def readable_for(self, map_name: str) -> float:
        """Return the seconds for which a near cache may assume that an entry it read is not idle."""
        bookkeeping = self.bookkeeping.get(map_name)
        return math.inf if bookkeeping is None else bookkeeping.rules.max_idle * NEAR_SHARE

    def take_over(self, now: float) -> None:
        """Restart all idle times, because this member owns the partition under a new epoch."""
        for map_name, bookkeeping in self.bookkeeping.items():
            entries = self._maps[map_name]
            bookkeeping.take_over([key for key in entries if entries[key].value is not None], now)

    def idle(self, now: float, limit: int) -> tuple[list[tuple[str, bytes, Entry]], int]:
        """Find entries that exceeded `max_idle`, at most `limit` in each map.

        Returns:
            (tombstones for these entries, keys checked). The tombstones keep the versions of their entries.
            The caller must commit them to all replicas.
        """
        ended: list[tuple[str, bytes, Entry]] = []
        looked = 0
        for map_name, bookkeeping in self.bookkeeping.items():
            entries = self._maps[map_name]
            looked += bookkeeping.settle(now, entries)
            ended += [self._expiry_of(map_name, key, now) for key in bookkeeping.idle(now, limit)]
        return ended, looked + len(ended)

    def idle_among(
        self, map_name: str, keys: Iterable[bytes], now: float
    ) -> list[tuple[str, bytes, Entry]]:
        """Return tombstones for those `keys` that exceeded `max_idle`. The caller must commit them."""
        if (bookkeeping := self.bookkeeping.get(map_name)) is None:
            return []
        return [self._expiry_of(map_name, k, now) for k in keys if bookkeeping.is_idle(k, now)]

    def _expiry_of(self, map_name: str, key: bytes, now: float) -> tuple[str, bytes, Entry]:
        """Count an idle entry as expired, and return a tombstone of its version."""
        self._usage.of(map_name).expired += 1
        hlc, origin = self.version(map_name, key)
        return map_name, key, Entry(None, hlc, origin, now + self._tombstone_lifetime)

    def demote(self) -> None:
        """Discard the tracked uses, because another member owns the partition."""
        for bookkeeping in self.bookkeeping.values():
            bookkeeping.demote()

    def _discard(self, map_name: str, key: bytes, entry: Entry) -> None:
        if self.recent is not None:
            self.recent.discard(map_name, key, entry)
        del self._maps[map_name][key]
        self._tombstones[map_name] -= entry.value is None
        self._emptied = self._emptied or not self._maps[map_name]
        if self.bookkeeping:
            self._update_bookkeeping(map_name, key, entry, None)
        self._sign(map_name, key, entry, -1)
        self.entry_count -= 1
        self._count(-len(key) - len(entry.value or b""), -ENTRY_BYTES)
        if self._views:
            self._show(map_name, key, entry, None)


def apply_plain(
    replica: PartitionReplica,
    map_name: str,
    key: bytes,
    entry: Entry,
    seed: int,
    hasher: KeyHasher,
    /,
) -> Entry | Literal[False] | None:
    """Do what `replica.apply` does, if a value is new or replaces one with an earlier timestamp.

    `hasher(key, seed)` is the key's hash in the digest. `native/writes.c` also inlines `_count` and
    `Digest.replace`, and uses their attributes by name.

    Returns:
        The replaced entry, or None for a new key. False means that nothing has changed, and the caller has to
        call `apply`. That includes all writes to a replica with a listener, a view, bookkeeping or a limit.
    """
    entries, value = replica.readable.get(map_name), entry.value
    if entries is None or value is None or replica.bookkeeping or replica._views:
        return False
    if replica.listener is not None or replica._usage.limit is not None:
        return False
    if (held := entries.get(key)) is None:
        replica.entry_count += 1
        replica._count(len(key) + len(value), ENTRY_BYTES)
    elif held.value is None or held.hlc >= entry.hlc:
        return False
    else:
        if replica.recent is not None:
            replica.recent.discard(map_name, key, held)
        if growth := len(value) - len(held.value):
            replica._count(growth)
    replica._digest.replace(hasher(key, seed), held, entry)
    entries[key] = entry
    if entry.expires_at < NO_END:
        replica._remember_expiry(map_name, key, entry.expires_at)
    return held


def read_values(
    serving: list[PartitionReplica | None],
    map_name: str,
    partitions: Sequence[int],
    keys: Sequence[bytes],
    now: float,
    read: Callable[[int, bytes], bytes | None],
    /,
) -> list[bytes | None]:
    """Return the live value of each key, or None.

    `serving` holds the replica of each partition. If a key's partition has none there, or the map is not
    `readable` in it, `read(partition, key)` gives the value.
    """
    count = len(serving)
    return [
        (entry.value if now < (entry := entries.get(key, ABSENT)).expires_at else None)
        if 0 <= partition < count
        and (replica := serving[partition]) is not None
        and (entries := replica.readable.get(map_name)) is not None
        else read(partition, key)
        for partition, key in zip(partitions, keys, strict=True)
    ]
