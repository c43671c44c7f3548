"""Near cache entries, and the evidence that they are fresh enough to read. Pure.

Each owner with entries here has a `Source`, which records how far its journal has been applied and when that
was last verified. All times are on this member's clock:

    an entry was current at some instant not before  max(entry.sent_at, source.verified_at)

* `sent_at`: the request that fetched the entry was sent then, so the owner read the value later.
* `verified_at`: a poll sent at t and held by the owner for d seconds was completed at t + d or later. The
  response lists every change until then, so all other entries were still current.

A change invalidates an entry if it has a higher sequence number. Invariants:

* Every entry's source owns its partition according to this member's table; `leave` ensures this.
* A source stands for one journal of one owner. `sources[owner].entry_count` = its number of entries.
* A fill is discarded if its source has advanced beyond the fill's sequence number, because a change in
  between may concern its key.
* A fill is discarded if this member wrote the key during the read. Otherwise:
    1. The owner responds to a read with the old value.
    2. This member writes the key and receives the confirmation.
    3. The old value arrives, and later reads return it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from random import Random
from typing import Final, NamedTuple

from cache.cluster.ids import MemberId
from cache.cluster.loads.messages import EndLoad
from cache.cluster.maps.messages import (
    ClearEntries,
    DeleteMany,
    Execute,
    InvalidateTags,
    Modify,
    Set,
    SetMany,
)
from cache.cluster.near.journal import digest_of
from cache.cluster.near.messages import NEAR_ALL, NearChanges, NearValue
from cache.cluster.near.settings import NearCache
from cache.cluster.partitions.table import map_seed
from cache.cluster.wire.messages import NEVER
from cache.codec import tags_of
from cache.errors import CodecError
from cache.keys import Key
from cache.local.eviction import POLICIES, Entries, Policy
from cache.local.store import Store

DRIFT_MAX: Final = 0.001
"""Fraction by which two clocks may differ in speed. Staleness bounds and durations from other members are
shortened by it. Clocks that NTP disciplines stay within half of it.
"""


PEEKED_MAX: Final = 4096
"""Maximum number of hits of `peek` that wait for the eviction policy. The oldest are dropped."""


class Source:
    """This member's position in one journal of one owner."""

    __slots__ = ("entry_count", "journal", "owner", "sequence", "verified_at")

    def __init__(self, owner: MemberId, journal: int, sequence: int) -> None:
        self.owner = owner
        self.journal = journal
        self.sequence = sequence
        self.verified_at = -math.inf
        self.entry_count = 0


class NearEntry(NamedTuple):
    """An encoded value in the near cache, with its origin."""

    value: bytes
    source: Source
    sequence: int
    sent_at: float
    partition: int
    digest: int


class Fill:
    """The reads of one key that await the owner's response."""

    __slots__ = ("is_outdated", "reader_count")

    def __init__(self) -> None:
        self.is_outdated = False
        self.reader_count = 0


class _Watched:
    """Wraps an eviction policy, and reports each key just before it is removed."""

    __slots__ = ("_gone", "_inner")

    def __init__(self, inner: Policy, gone: Callable[[Key], None]) -> None:
        self._inner = inner
        self._gone = gone

    @property
    def entries(self) -> Entries:
        return self._inner.entries

    def record(self, key: Key) -> None:
        self._inner.record(key)

    def added(self, key: Key) -> None:
        self._inner.added(key)

    def removed(self, key: Key) -> None:
        self._gone(key)
        self._inner.removed(key)

    def evict(self) -> Key:
        key = self._inner.evict()
        self._gone(key)
        return key

    def clear(self) -> None:
        self._inner.clear()


class MapEntries:
    """The near cache entries of one map."""

    def __init__(self, name: str, settings: NearCache, places: Places) -> None:
        self.settings = settings
        self.hits = self.misses = self.unverified = self.invalidations = self.overtaken = 0
        self._seed = map_seed(name)
        self._bound = settings.staleness_bound * (1 - DRIFT_MAX)
        self._max_bytes = settings.max_bytes
        self._places = places
        self._fills: dict[bytes, Fill] = {}
        self._peeked: deque[bytes] = deque(maxlen=PEEKED_MAX)
        """Keys that other threads read and the eviction policy has not yet recorded."""
        self._store: Store[NearEntry] = Store(
            _Watched(POLICIES[settings.policy](), self._gone),
            rng=Random(0),  # Unused, because there is no jitter.
            max_entries=settings.max_entries,
            max_bytes=settings.max_bytes,
        )

    @property
    def count(self) -> int:
        """The number of entries, including those too stale to read."""
        return len(self._store.entries)

    @property
    def size_bytes(self) -> int:
        """The total size of the keys and values."""
        return self._store.size_bytes

    # -- reading -----------------------------------------------------------------------------

    def get(self, key: bytes, now: float, max_staleness: float | None = None) -> bytes | None:
        """Return the encoded value of a key if it is within the staleness bound and `max_staleness`."""
        stored = self._store.get(key, now)
        if stored is None:
            self.misses += 1
            return None
        entry = stored[0]
        bound = self._bound
        if max_staleness is not None:
            if max_staleness <= 0:
                return None
            bound = min(bound, max_staleness * (1 - DRIFT_MAX))
        if entry.source.verified_at >= now - bound or entry.sent_at >= now - bound:
            self.hits += 1
            return entry.value
        self.unverified += 1
        return None

    def peek(self, key: bytes, now: float) -> bytes | None:
        """Return the encoded value of a key if it is fresh, from any thread. None is inconclusive.

        The entry is looked up again after reading `verified_at`, because of this race:

        1. This thread finds an entry.
        2. The event loop invalidates the entry, then advances `verified_at`.
        3. This thread reads the new `verified_at`.
        """
        entries = self._store.entries
        stored = entries.get(key)
        if stored is None or now >= stored[1]:
            return None
        entry = stored[0]
        is_fresh = max(entry.source.verified_at, entry.sent_at) >= now - self._bound
        stored = entries.get(key)
        if not is_fresh or stored is None or stored[0] is not entry:
            return None
        self.hits += 1
        self._peeked.append(key)
        return entry.value

    def begin(self, key: bytes) -> Fill:
        """Register a read of `key` that is being sent to its owner. Every `begin` needs an `end`."""
        fill = self._fills.get(key)
        if fill is None:
            fill = self._fills[key] = Fill()
        fill.reader_count += 1
        return fill

    def end(self, key: bytes, fill: Fill) -> None:
        """Unregister a read, whether it succeeded or not."""
        fill.reader_count -= 1
        if not fill.reader_count and self._fills.get(key) is fill:
            del self._fills[key]

    # -- writes through this member ----------------------------------------------------------

    def outdate(self, key: bytes) -> None:
        """Invalidate the entry and the pending reads of `key`, because a write of it begins or ends."""
        fill = self._fills.pop(key, None)
        if fill is not None:
            fill.is_outdated = True
        self.drop(key)

    def outdate_all(self) -> None:
        """Invalidate all entries and pending reads."""
        self._outdate_fills()
        for key in tuple(self._store.entries):
            self._store.delete(key, -math.inf)

    def outdate_tags(self, tags: Iterable[str]) -> None:
        """Invalidate the entries with one of `tags`, and all pending reads, whose tags are unknown."""
        self._outdate_fills()
        for tag in tags:
            for key in self._store.tagged(tag):
                self._store.delete(key, -math.inf)

    def _outdate_fills(self) -> None:
        for fill in self._fills.values():
            fill.is_outdated = True
        self._fills.clear()

    # -- keeping -----------------------------------------------------------------------------

    def entry_of(self, key: bytes) -> NearEntry | None:
        """Return the entry of a key, however stale."""
        stored = self._store.entries.get(key)
        return None if stored is None else stored[0]

    def drop(self, key: bytes) -> None:
        """Remove the entry of a key, if there is one."""
        if key in self._store.entries:
            self._store.delete(key, -math.inf)  # With this time, it does not count as expired.

    def keep(self, key: bytes, entry: NearEntry, expires_at: float, now: float) -> bool:
        """Replace the entry of a key; return whether the new entry was stored."""
        self._report_peeked(now)
        self.drop(key)
        self._store.sweep(now)
        try:
            tags = tuple(tags_of(entry.value))
        except CodecError:  # The reader gets this error when it decodes the value.
            return False
        if expires_at <= now or len(key) + len(entry.value) > self._max_bytes:
            return False
        self._places.add(self, key, entry)
        size = len(entry.value)
        self._store.put(key, entry, expires_at=expires_at, now=now, tags=tags, value_bytes=size)
        return True

    def _report_peeked(self, now: float) -> None:
        """Report the hits of `peek` to the eviction policy, which only the event loop may change."""
        while self._peeked:
            self._store.get(self._peeked.popleft(), now)

    def digest(self, key: bytes) -> int:
        """Return the hash that identifies a key in journals."""
        return digest_of(key, self._seed)

    def _gone(self, key: Key) -> None:
        self._places.remove(self._store.entries[key][0])


class Places:
    """Finds the near cache entries of all maps by partition and digest. Holds one entry per digest."""

    def __init__(self) -> None:
        self._places: dict[int, dict[int, tuple[MapEntries, bytes]]] = {}

    def add(self, entries: MapEntries, key: bytes, entry: NearEntry) -> None:
        """Add an entry, evicting any other with the same digest."""
        place = self._places.setdefault(entry.partition, {})
        other = place.get(entry.digest)
        if other is not None:
            other[0].drop(other[1])
            place = self._places.setdefault(entry.partition, {})
        place[entry.digest] = (entries, key)
        entry.source.entry_count += 1

    def remove(self, entry: NearEntry) -> None:
        """Remove an entry."""
        entry.source.entry_count -= 1
        place = self._places[entry.partition]
        del place[entry.digest]
        if not place:
            del self._places[entry.partition]

    def named(self, partition: int, digest: int) -> list[tuple[MapEntries, bytes]]:
        """Return the entries that a change in a journal refers to."""
        place = self._places.get(partition)
        if place is None:
            return []
        if digest == NEAR_ALL:
            return list(place.values())
        found = place.get(digest)
        return [] if found is None else [found]

    def all(self) -> list[tuple[MapEntries, bytes]]:
        """Return all entries."""
        return [found for place in self._places.values() for found in place.values()]


class NearEntries:
    """The near cache entries of all maps on one member."""

    def __init__(self) -> None:
        self.maps: dict[str, MapEntries] = {}
        self.sources: dict[MemberId, Source] = {}
        self.gaps = 0
        self._discarded = dict.fromkeys(
            ("hits", "misses", "unverified", "invalidations", "overtaken"), 0
        )
        """The statistics of discarded maps."""
        self._places = Places()

    def open(self, name: str, settings: NearCache) -> MapEntries:
        """Return the near cache of a map, creating it on first use."""
        entries = self.maps.get(name)
        if entries is None:
            entries = self.maps[name] = MapEntries(name, settings, self._places)
        return entries

    def keep(self, map_names: Collection[str]) -> None:
        """Discard the maps that are not in `map_names`, when they outnumber the rest."""
        if len(self.maps) > 2 * len(map_names):
            for entries in [self.maps.pop(one) for one in list(self.maps) if one not in map_names]:
                for name in self._discarded:
                    self._discarded[name] += getattr(entries, name)
                entries.outdate_all()

    def outdate(self, request: object) -> None:
        """Invalidate the entries that a request of this member writes, if any.

        Call this before and after the request, because a read may complete in between. Call it after a
        failure, too, because the request may have taken effect.
        """
        match request:
            case Set() | Modify() | Execute() | EndLoad():
                if entries := self.maps.get(request.map):
                    entries.outdate(request.key)
                    for key in request.others if isinstance(request, Execute) else ():
                        entries.outdate(key)
            case SetMany() | DeleteMany():
                if entries := self.maps.get(request.map):
                    for key in request.keys:
                        entries.outdate(key)
            case ClearEntries():
                if entries := self.maps.get(request.map):
                    entries.outdate_all()
            case InvalidateTags():
                if entries := self.maps.get(request.map):
                    entries.outdate_tags(request.tags)
            case _:
                pass

    @property
    def bound(self) -> float:
        """The smallest staleness bound of all maps, in seconds."""
        return min(entries.settings.staleness_bound for entries in self.maps.values())

    def install(
        self,
        entries: MapEntries,
        key: bytes,
        fill: Fill,
        found: NearValue,
        *,
        partition: int,
        owner: MemberId,
        sent_at: float,
        now: float,
    ) -> Source | None:
        """Store the response to a read sent at `sent_at`. `owner` must still own the partition.

        Returns:
            The source if it is new. The caller must then start polling its journal.
        """
        if fill.is_outdated:
            entries.overtaken += 1
            return None
        if found.value is None:
            entries.drop(key)  # Absence is not cached.
            return None
        source = self.sources.get(owner)
        is_new = source is None or source.journal != found.journal
        if source is None or is_new:
            self.remove_source(owner)
            source = self.sources[owner] = Source(owner, found.journal, found.sequence)
        held = entries.entry_of(key)
        is_older = held is not None and held.source is source and held.sequence > found.sequence
        if found.sequence < source.sequence or is_older:
            entries.overtaken += 1
            return None
        entry = NearEntry(
            value=found.value,
            source=source,
            sequence=found.sequence,
            sent_at=sent_at,
            partition=partition,
            digest=entries.digest(key),
        )
        left = math.inf if found.ttl == NEVER else found.ttl * (1 - DRIFT_MAX)
        entries.keep(key, entry, sent_at + left, now)
        return source if is_new else None

    def follow(self, source: Source, news: NearChanges, *, sent_at: float, now: float) -> None:
        """Apply the response to a poll for changes after `source.sequence`, sent at `sent_at`."""
        if self.sources.get(source.owner) is not source:
            return  # The source was replaced during the poll.
        is_sound = news.sequence - source.sequence == len(news.digests)
        if news.journal != source.journal or (news.is_complete and not is_sound):
            self.gaps += 1
            self.remove_source(source.owner)
            return
        if news.is_complete:
            self._apply(source, news)
        else:
            self.gaps += 1
            self._drop_older(source, news.sequence)
        source.sequence = news.sequence
        kept = max(0.0, news.kept) * (1 - DRIFT_MAX)
        source.verified_at = max(source.verified_at, min(sent_at + kept, now))

    def _apply(self, source: Source, news: NearChanges) -> None:
        changes = zip(news.partitions, news.digests, strict=True)
        for sequence, (partition, digest) in enumerate(changes, start=source.sequence + 1):
            for entries, key in self._places.named(partition, digest):
                entry = entries.entry_of(key)
                if entry is not None and entry.source is source and entry.sequence < sequence:
                    entries.invalidations += 1
                    entries.drop(key)

    def _drop_older(self, source: Source, sequence: float) -> None:
        for entries, key in self._places.all():
            entry = entries.entry_of(key)
            if entry is not None and entry.source is source and entry.sequence < sequence:
                entries.drop(key)

    def leave(self, partitions: Iterable[int]) -> None:
        """Remove the entries of partitions whose owner has changed."""
        for partition in partitions:
            for entries, key in self._places.named(partition, NEAR_ALL):
                entries.drop(key)

    def remove_source(self, owner: MemberId) -> None:
        """Remove an owner's source and all its entries."""
        source = self.sources.pop(owner, None)
        if source is not None and source.entry_count:
            self._drop_older(source, sequence=math.inf)

    def clear(self) -> None:
        """Remove all entries and sources, and invalidate pending reads."""
        for entries in self.maps.values():
            entries.outdate_all()
        self.sources.clear()

    def totals(self) -> Mapping[str, float]:
        """Return the counts of all maps together, by name."""
        maps = list(self.maps.values())
        return {
            **{
                name: count + sum(getattr(entries, name) for entries in maps)
                for name, count in self._discarded.items()
            },
            "gaps": self.gaps,
            "entries": sum(entries.count for entries in maps),
            "bytes": sum(entries.size_bytes for entries in maps),
        }
