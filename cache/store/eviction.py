"""Keeps a store, and each map with a policy, within its limit. Writers do this work, a little at a time.

Each round looks at a sample of the entries. Those that were read or counted most recently are spared, up to
half of the sample's bytes. Of the others, the longest unused go first. This is a sampled form of segmented
LRU (Karedla, Love, Wherry, 1994), so a flood of entries that nobody reads evicts only its own kind.

A Redis database is spared, because clients keep queues and indexes there. Its port refuses writes instead.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import starmap
from typing import Any, Final

from msgspec import Struct

from cache.store.addresses import DATABASE, SHARD_SHIFT, At
from cache.store.header import READ_MASK, Header
from cache.store.operation import Operation
from cache.store.policies import OLDEST
from cache.store.rows import VERSIONS_PER_SECOND, Rows, Totals
from cache.store.settings import StoreSettings

SAMPLE: Final = 32
"""Entries that a round looks at in each shard."""

ROUNDS: Final = 4
"""Rounds that one writer does at most, once it has freed `SURPLUS` times what was written."""

SURPLUS: Final = 3
"""More than twice, because the pages of small entries are freed only once they are two thirds empty."""

PURGE: Final = 256
"""Expired entries that one transaction removes."""

SPARE_BYTES_MAX: Final = 4 << 20
"""A round frees this much beyond the excess, or a 64th of a small limit, so that rounds are rare."""

Try = Callable[[Operation[Any]], Any]  # Any: the operation's result
"""Runs an operation once. Returns None if another process is in the way."""


class EvictionCandidate(Struct, frozen=True, order=True, gc=False):
    """An entry of a sample."""

    map: str
    spot: int
    version: int
    bytes: int
    deadline: float


class Sample(Operation[list[EvictionCandidate]], frozen=True):
    """Returns some entries of a map. Without a name, chance picks one, in proportion to its bytes."""

    chance: float
    share: float
    spares_databases: bool
    writes = False

    def apply(self, rows: Rows, now: float) -> list[EvictionCandidate]:
        if not (name := self.at[0] or rows.spread.draw(self.chance, self.spares_databases)):
            return []
        found = [EvictionCandidate(name, *row) for row in rows.sample(name, self.share, SAMPLE)]
        if len(found) < SAMPLE and not self.at[0] and rows.spread.has_many:
            found += starmap(EvictionCandidate, rows.sample_after(name, SAMPLE - len(found)))
        if self.spares_databases and not self.at[0]:
            return [one for one in found if not one.map.startswith(DATABASE)]
        return found


class Evict(Operation[bool], frozen=True):
    """Removes entries of a sample."""

    victims: list[EvictionCandidate]
    frees = True

    def apply(self, rows: Rows, now: float) -> bool:
        rows.evict([(one.map, one.spot, one.version) for one in self.victims], now)
        return True


class Purge(Operation[bool], frozen=True):
    """Removes some expired entries, and returns whether there may be more."""

    is_wide = True
    frees = True

    def apply(self, rows: Rows, now: float) -> bool:
        return rows.purge(now, rows.batch(PURGE))


class Measure(Operation[tuple[int, int, bool]], frozen=True):
    """Returns the bytes of a shard, those that are never evicted, and whether entries have expired."""

    writes = False

    def apply(self, rows: Rows, now: float) -> tuple[int, int, bool]:
        return *rows.bytes_used(), rows.has_due(now)


class Count(Operation[Totals], frozen=True):
    """Returns the totals of a map in a shard."""

    writes = False
    is_wide = True

    def apply(self, rows: Rows, now: float) -> Totals:
        return rows.totals_of(self.at[0])


class Upkeep:
    """One process's part in the upkeep of a store. It owes work for its writes, and does that in steps.

    Any thread may use it. A race between two only changes how much of the work they do.
    """

    def __init__(
        self,
        header: Header,
        settings: StoreSettings,
        attempt: Try,
        parts: Callable[[str], list[At]],
        chance: Callable[[], float],
        monotonic: Callable[[], float],
    ) -> None:
        self._parts = parts
        self._header = header
        self._settings = settings
        self._attempt = attempt
        self._chance = chance
        self._monotonic = monotonic
        self.is_behind = False
        """Whether `step` may have work."""
        self._latest: At = "", b"", -1
        """The last write, whose entry is spared."""
        self._purges: dict[At, int] = {}
        self._bytes = self._rounds = 0
        """The purges that it owes to each shard, and the eviction that it owes to a store over its limit."""
        self._credits: dict[str, float] = {}
        """For each map with a limit: the bytes that this process may write before it counts again."""
        self._uncounted: dict[str, None] = {}

    @property
    def may_wait(self) -> bool:
        """Whether the store stays near its limit if the remaining steps come later."""
        return self._bytes <= SURPLUS * self._settings.limit // 2

    def owe(self, at: At, written: int, *, adds: bool) -> None:
        """Note the bytes that a shard has taken. Only a write that `adds` rows pays for evictions."""
        if self._measure(at):
            part = "", b"", at[2] >> SHARD_SHIFT << SHARD_SHIFT
            self._purges[part] = self._purges.get(part, 0) + 1 + written // (32 * PURGE)
        if adds:
            self._latest, self._bytes, self._rounds = at, self._bytes + SURPLUS * written, ROUNDS
        self.is_behind = True

    def owe_to_map(self, at: At, written: int) -> None:
        """Note the bytes that a map has taken, if its policy has a limit."""
        if self._settings.rules(name := at[0]).bounded:
            credit = self._credits[name] = self._credits.get(name, 0) - written
            if credit < 0:
                self._latest, self._uncounted[name], self.is_behind = at, None, True

    def step(self) -> bool:
        """Do a few milliseconds of the work that is owed, and return whether more may be left."""
        if self.is_behind:
            self.is_behind = False
            now = self._monotonic() + self._settings.origin
            if self._purge() or self._fit_map(now) or self._fit_store(now) or self._purges:
                self.is_behind = True
        return self.is_behind

    def _purge(self) -> bool:
        """Free the memory of some expired entries. Return whether more are to go before any eviction."""
        for at, count in list(self._purges.items())[:1]:
            has_more = self._attempt(Purge(at))
            if self._measure(at) and has_more and count > 1:
                self._purges[at] = count - 1
                return True
            self._purges.pop(at, None)
        return bool(self._purges)

    def _fit_store(self, now: float) -> bool:
        """Do a round if the store is over its limit, and return whether another is owed."""
        limit, used = self._settings.budget or self._settings.limit, self._header.used
        if (self._rounds > 0 or self._bytes > 0) and (excess := sum(used) - limit) > 0:
            wanted = excess + min(limit // 64, SPARE_BYTES_MAX)
            if victims := self._round(self._parts(""), now, wanted_bytes=wanted):
                self._rounds -= 1
                self._bytes = max(0, self._bytes - sum(one.bytes for one in victims))
                if sum(used) > limit:
                    return True
        self._rounds = self._bytes = 0
        return False

    def _fit_map(self, now: float) -> bool:
        """Do a round for a map that is over the limit of its policy. Return whether another may be due."""
        for name in list(self._uncounted)[:1]:
            rules = self._settings.rules(name)
            share = 1.0 if name.startswith(DATABASE) else self._settings.share or 1.0
            totals = [self._attempt(Count(part)) or Totals() for part in self._parts(name)]
            entries = sum(one.entries for one in totals) - math.ceil(
                min(rules.max_entries * share, 1 << 62)
            )
            size = sum(one.bytes for one in totals) - rules.max_bytes * share
            if entries <= 0 and size <= 0:
                # Each write counts at least 128 bytes, so 128 processes can use up the room together.
                self._credits[name] = min(-entries, -size / 128)
            else:
                entries += rules.max_entries // 256 if entries > 0 else 0
                size += rules.max_bytes // 256 if size > 0 else 0
                if self._round(self._parts(name), now, wanted_bytes=size, wanted_entries=entries):
                    return True
            self._uncounted.pop(name, None)
        return bool(self._uncounted)

    def _measure(self, at: At) -> bool:
        """Publish the bytes of a shard, and return whether it has expired entries."""
        shard = at[2] >> SHARD_SHIFT
        if (found := self._attempt(Measure(at))) is None:
            return False
        self._header.used[shard], self._header.pinned[shard], has_due = found
        return bool(has_due)

    def _round(
        self,
        places: Sequence[At],
        now: float,
        *,
        wanted_bytes: float,
        wanted_entries: float = 0,
    ) -> list[EvictionCandidate]:
        """Evict up to a quarter of a sample, but never the entry that was just written."""
        # Python's writes to a database are not refused, so the limit itself has the last word.
        spares = self._settings.is_gathering or sum(self._header.pinned) <= self._settings.limit
        samples = (
            self._attempt(Sample(at, self._chance(), self._chance(), spares)) for at in places
        )
        sample = [one for found in samples for one in found or () if one.spot != self._latest[2]]
        victims: dict[int, list[EvictionCandidate]] = {}
        for count, one in enumerate(self._in_order(sample, now)[: math.ceil(len(sample) / 4)]):
            if wanted_bytes <= 0 and count >= wanted_entries:
                break
            victims.setdefault(one.spot >> SHARD_SHIFT, []).append(one)
            wanted_bytes -= one.bytes
        evicted: list[EvictionCandidate] = []
        for at in places:
            if (here := victims.get(at[2] >> SHARD_SHIFT)) and self._attempt(Evict(at, here)):
                evicted += here
                if self._measure(at):  # Its items or files are still there.
                    self._purges.setdefault(at, 1)
        return evicted

    def _in_order(self, sample: list[EvictionCandidate], now: float) -> list[EvictionCandidate]:
        reads, origin, rules = self._header.reads, self._settings.origin, self._settings.rules
        by_age = {name for name in {one.map for one in sample} if rules(name).eviction == OLDEST}
        ranked = []
        for one in sample:
            used_at = one.version / VERSIONS_PER_SECOND
            if read_at := 0.0 if one.map in by_age else reads[one.spot & READ_MASK]:
                used_at = max(used_at, read_at + origin)
            ranked.append((used_at if one.deadline > now else 0.0, read_at, one))
        ranked.sort(reverse=True)
        room = sum(one.bytes for one in sample) / 2
        spared, others = [], []
        for used_at, read_at, one in ranked:
            if used_at and read_at and room > 0:
                room -= one.bytes
                spared.append(one)
            else:
                others.append(one)
        return [*reversed(others), *reversed(spared)]
