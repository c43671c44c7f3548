"""Keeps a store, and each map with a policy, within its limit. Writers do this work, a little at a time.

Each round looks at a sample of the entries. Those that were read or counted most recently are spared, up to
half of the sample's bytes. Of the others, the longest unused go first. This is a sampled form of segmented
LRU (Karedla, Love, Wherry, 1994), so a flood of entries that nobody reads evicts only its own kind.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, Final

from msgspec import Struct

from cache.store.addresses import SHARD_SHIFT, At
from cache.store.header import READ_MASK, Header
from cache.store.operation import Operation
from cache.store.policies import OLDEST
from cache.store.rows import VERSIONS_PER_SECOND, Rows, Totals
from cache.store.settings import Settings

SAMPLE: Final = 32
"""Entries that a round looks at in each shard."""

ROUNDS: Final = 4
"""Rounds that one writer does at most, once it has freed twice what was written."""

PURGE: Final = 256
"""Expired entries that one transaction removes."""

SPARE_BYTES_MAX: Final = 4 << 20
"""A round frees this much beyond the excess, or a 64th of a small limit, so that rounds are rare."""

Try = Callable[[Operation[Any]], Any]  # Any: the operation's result
"""Runs an operation once. Returns None if another process is in the way."""


class Candidate(Struct, frozen=True, order=True, gc=False):
    """An entry of a sample."""

    map: str
    spot: int
    version: int
    bytes: int
    deadline: float


class Sample(Operation[list[Candidate]], frozen=True):
    """Returns some entries of a map. Without a name, chance picks a map, in proportion to its bytes."""

    chance: float
    share: float
    writes = False

    def apply(self, rows: Rows, now: float) -> list[Candidate]:
        name = self.at[0]
        if not name:
            sizes = {
                one: totals.bytes for one, totals in rows.totals().items() if one and totals.bytes
            }
            left = self.chance * sum(sizes.values())
            name = next((one for one, size in sizes.items() if (left := left - size) <= 0), "")
        return (
            [Candidate(name, *row) for row in rows.sample(name, self.share, SAMPLE)] if name else []
        )


class Evict(Operation[bool], frozen=True):
    """Removes entries of a sample."""

    victims: list[Candidate]

    def apply(self, rows: Rows, now: float) -> bool:
        for name in dict.fromkeys(one.map for one in self.victims):
            rows.evict(
                name, {one.spot: one.version for one in self.victims if one.map == name}, now
            )
        return True


class Purge(Operation[bool], frozen=True):
    """Removes some expired entries, and returns whether there may be more."""

    is_wide = True

    def apply(self, rows: Rows, now: float) -> bool:
        return rows.purge(now, PURGE)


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


class Eviction:
    """One process's part in the upkeep of a store."""

    def __init__(
        self,
        header: Header,
        settings: Settings,
        attempt: Try,
        parts: Callable[[str], list[At]],
        chance: Callable[[], float],
    ) -> None:
        self._parts = parts
        self._header = header
        self._settings = settings
        self._attempt = attempt
        self._chance = chance
        self._credits: dict[str, float] = {}
        """For each map with a limit: the bytes that this process may write before it counts again."""

    def after_writes(self, at: At, written: int, now: float) -> None:
        """Free the memory of expired entries in a shard, and evict if the store is over its limit."""
        has_due = self._measure(at)
        for _ in range(1 + written // (32 * PURGE)):
            if not has_due:
                break
            has_more = self._attempt(Purge(at))
            has_due = self._measure(at) and has_more
        limit, freed, rounds = self._settings.budget or self._settings.limit, 0, 0
        while (excess := sum(self._header.used) - limit) > 0 and (
            rounds < ROUNDS or freed < 2 * written
        ):
            wanted = excess + min(limit // 64, SPARE_BYTES_MAX)
            victims = self._round(self._parts(""), at, now, wanted_bytes=wanted)
            if not victims:
                break
            freed, rounds = freed + sum(one.bytes for one in victims), rounds + 1

    def after_write_to(self, at: At, written: int, now: float) -> None:
        """Evict from a map that is over the limit of its policy."""
        name, rules = at[0], self._settings.rules(at[0])
        if not rules.bounded:
            return
        credit = self._credits[name] = self._credits.get(name, 0) - written
        while credit < 0:
            share = self._settings.share or 1.0
            totals = [self._attempt(Count(part)) or Totals() for part in self._parts(name)]
            entries = sum(one.entries for one in totals) - math.ceil(
                min(rules.max_entries * share, 1 << 62)
            )
            size = sum(one.bytes for one in totals) - rules.max_bytes * share
            if entries <= 0 and size <= 0:
                # Each write counts at least 128 bytes, so 128 processes can use up the room together.
                self._credits[name] = min(-entries, -size / 128)
                return
            entries += rules.max_entries // 256 if entries > 0 else 0
            size += rules.max_bytes // 256 if size > 0 else 0
            if not self._round(
                self._parts(name), at, now, wanted_bytes=size, wanted_entries=entries
            ):
                return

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
        latest: At,
        now: float,
        *,
        wanted_bytes: float,
        wanted_entries: float = 0,
    ) -> list[Candidate]:
        """Evict up to a quarter of a sample, but never the entry that was just written."""
        samples = (self._attempt(Sample(at, self._chance(), self._chance())) for at in places)
        sample = [one for found in samples for one in found or () if one.spot != latest[2]]
        victims: dict[int, list[Candidate]] = {}
        for count, one in enumerate(self._in_order(sample, now)[: math.ceil(len(sample) / 4)]):
            if wanted_bytes <= 0 and count >= wanted_entries:
                break
            victims.setdefault(one.spot >> SHARD_SHIFT, []).append(one)
            wanted_bytes -= one.bytes
        evicted: list[Candidate] = []
        for at in places:
            if (here := victims.get(at[2] >> SHARD_SHIFT)) and self._attempt(Evict(at, here)):
                evicted += here
                if self._measure(at):
                    self._attempt(Purge(at))
        return evicted

    def _in_order(self, sample: list[Candidate], now: float) -> list[Candidate]:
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
