"""Assigns partitions to members: sticky, load-capped, and aware of zones and hosts. Pure.

The result depends on the previous holders and the set of candidates, but not on the order of the candidates,
so every member computes the same. It moves as few replicas as the shares allow, and is idempotent. The steps:

1. Drop holders that are not candidates. The first survivor becomes the owner, which moves no data.
2. Give every member a fair share of replicas (`shares.py`).
3. Place missing replicas: in an unused zone first, then on an unused host, then where load is lowest.
4. Move replicas from members over their share to members under it (`balance.py`).
5. Even out owners by exchanging roles inside replica sets, which moves no data.

Afterwards the replicas of every partition span as many zones and hosts as possible. Members without a zone
count as one zone. A member without a host counts as a host of its own.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from fractions import Fraction
from itertools import islice
from math import ceil
from typing import Final

from sortedcontainers import SortedList
from xxhash import xxh3_64_intdigest

from cache.cluster.ids import MemberId
from cache.cluster.placement.balance import balance
from cache.cluster.placement.shares import replica_shares

_FULL: Final = 1e9
"""Added to the pressure of a member at its cap: above any quotient of load and share."""

_ZONES: Final = 4
_CHOICES: Final = 32
"""The zones, and the members of each, among which a hash chooses. So a replica costs the same anywhere."""

_Rank = tuple[float, int, int]
"""A member's pressure, a hash that shuffles equal ones, and its number."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """A member that may hold partitions; none when its weight is 0."""

    id: MemberId
    weight: int = 1
    host: str | None = None
    zone: str | None = None


def assign(
    previous: Sequence[Sequence[MemberId]], candidates: Sequence[Candidate], replica_count: int
) -> list[tuple[MemberId, ...]]:
    """Return the holders that each partition should have, owner first.

    Args:
        previous: current holders of each partition, owner first; may name members that are gone.
        candidates: the members that may hold partitions, in any order.
        replica_count: replicas per partition, capped by the number of candidates with a weight above 0.
    """
    takers = sorted((c for c in candidates if c.weight > 0), key=lambda candidate: candidate.id)
    replica_count = min(replica_count, len(takers))
    if replica_count <= 0:
        return [() for _ in previous]
    if len(takers) == 1:
        return [(takers[0].id,)] * len(previous)
    layout = _Layout(takers, len(previous), replica_count)
    layout.keep_survivors(previous)
    layout.fill()
    balance(layout.loads, layout.shares, layout.replica_steps, layout.move)
    layout.balance_owners([taker.weight for taker in takers])
    ids = [taker.id for taker in takers]
    rows = [tuple(row) for row in layout.rows]
    named = {row: tuple(ids[member] for member in row) for row in dict.fromkeys(rows)}
    return [named[row] for row in rows]


class _Layout:
    """An assignment under construction. Members are numbered by ascending id."""

    def __init__(self, takers: list[Candidate], partition_count: int, replica_count: int) -> None:
        self._seeds = [taker.id.encode() for taker in takers]
        self._index = {taker.id: number for number, taker in enumerate(takers)}
        zone_names = [taker.zone for taker in takers]
        # Hosts of one name in two zones are two hosts: zones contain hosts, whatever labels say.
        host_names = [
            (taker.zone, taker.host, "" if taker.host is not None else taker.id) for taker in takers
        ]
        self._zones = _numbered(zone_names)
        self._hosts = _numbered(host_names)
        self._replica_count = replica_count
        self._zones_needed = min(replica_count, max(self._zones) + 1)
        self._host_total = max(self._hosts) + 1
        self._hosts_needed = min(replica_count, self._host_total)
        self._flat = self._zones_needed == 1 and self._host_total == len(takers)
        weights = [taker.weight for taker in takers]
        fractions = replica_shares(weights, self._zones, self._hosts, replica_count)
        self.shares = [part * partition_count for part in fractions]
        self.loads = [0] * len(takers)
        self.rows: list[list[int]] = [[] for _ in range(partition_count)]
        self._held: list[dict[int, None]] = [{} for _ in takers]
        self._fresh: list[dict[int, None]] = [{} for _ in takers]

    # -- steps 1 and 3: survivors, missing replicas -------------------------------------------

    def keep_survivors(self, previous: Sequence[Sequence[MemberId]]) -> None:
        """Keep the previous holders that the placement rules allow."""
        for partition, holders in enumerate(previous):
            row = [
                self._index[holder] for holder in dict.fromkeys(holders) if holder in self._index
            ]
            while self._wasteful(row):
                del row[self._least_useful(row)]
            self.rows[partition] = row
            for member in row:
                self.loads[member] += 1
                self._held[member][partition] = None

    def fill(self) -> None:
        """Place the missing replicas. Rendezvous hashing breaks ties, so no history is needed."""
        caps = [ceil(share) for share in self.shares]
        quotas = [float(share) for share in self.shares]

        def rank(member: int) -> _Rank:
            load = self.loads[member]
            pressure = load / quotas[member] + (_FULL if load >= caps[member] else 0.0)
            return pressure, xxh3_64_intdigest(self._seeds[member], load), member

        zones: list[SortedList[_Rank]] = [SortedList() for _ in range(max(self._zones) + 1)]
        for member, zone in enumerate(self._zones):
            zones[zone].add(rank(member))
        heads = SortedList(zone[0] for zone in zones)
        for partition, row in enumerate(self.rows):
            while len(row) < self._replica_count:
                pool = self._pool(row, zones, heads)
                lowest = min(pool)[0]
                tied = [member for its, _, member in pool if its == lowest]
                member = max(tied, key=lambda m: xxh3_64_intdigest(self._seeds[m], partition))
                zone_ranks = zones[self._zones[member]]
                heads.remove(zone_ranks[0])
                zone_ranks.remove(rank(member))
                row.append(member)
                self.loads[member] += 1
                self._held[member][partition] = None
                self._fresh[member][partition] = None
                zone_ranks.add(rank(member))
                heads.add(zone_ranks[0])

    def _pool(
        self, row: list[int], zones: Sequence[Iterable[_Rank]], heads: Iterable[_Rank]
    ) -> list[_Rank]:
        """Return members of least pressure that may get the next replica. `heads` has each zone's first."""
        used_zones = {self._zones[member] for member in row}
        in_order = (self._zones[head[2]] for head in heads)
        unused = list(islice((zones[one] for one in in_order if one not in used_zones), _ZONES))
        has_unused_host = self._host_count(row) < self._host_total
        places = self._hosts if has_unused_host else range(len(self._hosts))
        used = {places[member] for member in row}
        free = ((one for one in zone if places[one[2]] not in used) for zone in unused or zones)
        return [one for zone in free for one in islice(zone, _CHOICES)]

    def _wasteful(self, row: list[int]) -> bool:
        """Return whether `row` has too many replicas, or can no longer span enough zones and hosts."""
        missing = self._replica_count - len(row)
        if missing < 0 or self._flat:
            return missing < 0
        return (
            missing + self._zone_count(row) < self._zones_needed
            or missing + self._host_count(row) < self._hosts_needed
        )

    def _least_useful(self, row: list[int]) -> int:
        """Return the index of the backup to drop: preferably the last that shares a host or a zone."""
        hosts = [self._hosts[member] for member in row]
        zones = [self._zones[member] for member in row]
        return max(
            range(1, len(row)),
            key=lambda i: (hosts.count(hosts[i]) > 1, zones.count(zones[i]) > 1, i),
        )

    def _zone_count(self, row: list[int]) -> int:
        return len({self._zones[member] for member in row})

    def _host_count(self, row: list[int]) -> int:
        return len({self._hosts[member] for member in row})

    # -- step 4: moving replicas --------------------------------------------------------------

    def replica_steps(self, giver: int, seen: list[bool]) -> Iterator[tuple[int, int]]:
        """Yield moves of one replica: planned replicas first, then backups, then owners."""
        takers = [member for member, visited in enumerate(seen) if not visited]
        for partition in self._movable(giver):
            if not takers:
                return
            for taker in takers:
                if self._may_move(partition, giver, taker):
                    yield taker, partition
            takers = [member for member in takers if not seen[member]]

    def _movable(self, giver: int) -> Iterator[int]:
        fresh, owned = self._fresh[giver].copy(), []
        yield from fresh
        for partition in [partition for partition in self._held[giver] if partition not in fresh]:
            if self.rows[partition][0] == giver:
                owned.append(partition)
            else:
                yield partition
        yield from owned

    def _may_move(self, partition: int, giver: int, taker: int) -> bool:
        row = self.rows[partition]
        if taker in row:
            return False
        if self._flat:
            return True
        after = [taker if member == giver else member for member in row]
        return (
            self._zone_count(after) >= self._zones_needed
            and self._host_count(after) >= self._hosts_needed
        )

    def move(self, partition: int, giver: int, taker: int) -> None:
        """Move one replica to the end of its row, so that an existing replica becomes the owner."""
        assert self._may_move(partition, giver, taker), "two steps exclude each other"
        self.rows[partition].remove(giver)
        self.rows[partition].append(taker)
        del self._held[giver][partition]
        self._fresh[giver].pop(partition, None)
        self._held[taker][partition] = None
        self._fresh[taker][partition] = None

    # -- step 5: roles ------------------------------------------------------------------------

    def balance_owners(self, weights: list[int]) -> None:
        """Even out owners. A planned replica becomes an owner only if no existing one can."""
        shares = [Fraction(len(self.rows) * weight, sum(weights)) for weight in weights]
        counts = [0] * len(weights)
        for row in self.rows:
            counts[row[0]] += 1
        for fresh in (self._fresh, None):
            offers = _Offers(self.rows, len(weights), fresh)
            balance(counts, shares, offers.steps, offers.promote)


class _Offers:
    """An index of the partitions that each owner could pass to each other holder.

    Args:
        rows: holders of each partition, owner first; changed in place.
        fresh: the planned replicas of each member, which must not become owners; None if they may.
    """

    def __init__(
        self, rows: list[list[int]], members: int, fresh: list[dict[int, None]] | None
    ) -> None:
        self._rows = rows
        self._fresh = fresh
        self._of: list[dict[int, dict[int, None]]] = [{} for _ in range(members)]
        self._is_known = False

    def steps(self, giver: int, seen: list[bool]) -> Iterator[tuple[int, int]]:
        """Yield (taker, partition) for each ownership that `giver` could pass on."""
        if not self._is_known:
            self._is_known = True
            for partition in range(len(self._rows)):
                self._add(partition)
        for taker, partitions in list(self._of[giver].items()):
            for partition in list(partitions):
                if seen[taker]:
                    break
                yield taker, partition

    def promote(self, partition: int, giver: int, taker: int) -> None:
        """Swap the roles of the owner `giver` and the backup `taker`."""
        row, offered = self._rows[partition], self._of[giver]
        for other in row[1:]:
            if other in offered:
                offered[other].pop(partition, None)
        position = row.index(taker)
        row[0], row[position] = taker, giver
        self._add(partition)

    def _add(self, partition: int) -> None:
        owner, *others = self._rows[partition]
        for other in others:
            if self._fresh is None or partition not in self._fresh[other]:
                self._of[owner].setdefault(other, {})[partition] = None


def _numbered(names: Sequence[object]) -> list[int]:
    """Number equal names alike, in order of first appearance."""
    numbers: dict[object, int] = {}
    return [numbers.setdefault(name, len(numbers)) for name in names]
