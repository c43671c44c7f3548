"""The memory budget of a member: chooses and evicts entries to keep the limits. Pure.

Only an owner evicts, so that replicas stay equal. It must therefore keep the limits of its backups, too.
Every partition has the same *share* of a limit. The partitions that one owner keeps on one member form a
*pool* and use their shares together. The pools on a member add up to at most its limit.

An owner never evicts its latest write, so a pool that is smaller than one value exceeds its shares.

A pool of few partitions overflows by chance, and a deploy creates many such pools. Each pool may therefore
exceed its shares by a *margin* while its owner has room. The margins take a member over its limit only if
other pools on it are nearly full meanwhile; see `MARGIN_SHARE`.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from heapq import heappop, heappush, heapreplace
from typing import Final, NamedTuple

from cache.cluster.hlc import creation_timestamp
from cache.cluster.ids import MemberId
from cache.cluster.partitions.table import Table
from cache.cluster.replication.messages import KeyVersion
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.usage import RESULT_BYTES_MIN, Usage
from cache.store.policies import Policies

EVICTED_MAX: Final = 256
"""Maximum number of entries that a partition loses before the next one has its turn."""

TURN_SHARE: Final = 0.125
"""Fraction of its share that a partition loses in one turn. Smaller turns would need more messages."""

MARGIN_SHARE: Final = 0.25
"""Fraction of a limit that is divided equally among the members, to give the margin of a pool.

It doubles while partitions move, because the largest partitions move last and so share pools.
"""

NEARLY_FULL: Final = 0.75
"""Fraction of a limit above which the differences between partitions may cause evictions."""

FULL_FACTOR: Final = 1.5
"""Multiple of the limit above which writes are rejected, because eviction does not keep up."""

Placed = Iterable[tuple[int, PartitionReplica, Iterable[MemberId]]]
"""Partitions, each with its replica here and all members that hold it."""

Evicted = dict[int, list[KeyVersion]]
"""Evicted entries by partition. A list is empty if all its evictions were deferred; see `pins.py`."""


class MemoryBudget:
    """Limits the memory of all replicas on one member.

    Args:
        limit: `limits.memory_bytes_max`; None means no limit.
        policies: the limits of each map.
        value_bytes_max: the size of the largest value.
    """

    def __init__(
        self, limit: int | None, policies: Policies | None = None, *, value_bytes_max: int = 0
    ) -> None:
        self._value_bytes_max = value_bytes_max
        self.accounts: dict[tuple[str | None, bool], _Account] = {}
        """The limits of which a partition has exceeded its share. No other limit needs counting."""
        self.usage = Usage(limit, policies)
        self.full_bytes = math.inf if limit is None else FULL_FACTOR * limit
        """Memory use above which writes are rejected."""
        self._held: Counter[MemberId] = Counter()
        self._replicas_max: int | None = None
        """The upper bound of `replicas_per_member` while the share has a floor."""
        self._margin = _Margin()
        self.replicas_per_member = 1
        """The largest number of replicas that any member holds."""
        self.share = math.inf
        """Bytes that one partition adds to its pools: the limit divided by `replicas_per_member`."""

    def is_full(self) -> bool:
        """Return whether writes must wait for memory.

        The first results do not count, because a dead caller leaves its small ones behind for minutes.
        """
        return self.usage.bytes - min(self.usage.result_bytes, RESULT_BYTES_MIN) > self.full_bytes

    def follow(self, old: Table, new: Table) -> None:
        """Recompute the share of a partition for a new table."""
        changed = new.changed_since(old)
        for sign, table in ((1, new), (-1, old)):
            for row, count in Counter([table.rows[p] for p in changed]).items():
                self._held.update(dict.fromkeys(row.holders, sign * count))
        self._held = +self._held  # Removes members without replicas.
        size = len(new.rows[0].replicas)
        is_moving = any(row.joining or len(row.replicas) != size for row in new.rows)
        self._update_share()
        member_count = max(len(self._held), 1)
        shares = MARGIN_SHARE * self.replicas_per_member / member_count
        self._margin = (
            _Margin(2 * shares, len(new.rows) / member_count) if is_moving else _Margin(shares)
        )

    def set_share_floor(self) -> None:
        """Keep later tables from lowering the share, because this member is about to leave.

        Members that stop together announce it one by one. For a moment, the table moves all replicas to the
        last ones, which will not keep them. An eviction for that table would lose entries without need.
        """
        self._replicas_max = self.replicas_per_member

    def remove_share_floor(self) -> None:
        """Follow the table again, because the members that stay lack room."""
        self._replicas_max = None
        self._update_share()

    def _update_share(self) -> None:
        most = max(self._held.values(), default=1)
        self.expect(min(most, self._replicas_max or most))

    def expect(self, replicas_per_member: int) -> None:
        """Assume that this member holds `replicas_per_member` replicas, until the next table arrives."""
        self.replicas_per_member = replicas_per_member
        self.accounts.clear()
        if self.usage.limit is not None:
            self.share = self.usage.limit / replicas_per_member
            latest_writes = len(self._held) * self._value_bytes_max
            self.full_bytes = FULL_FACTOR * self.usage.limit + latest_writes

    def evict(
        self,
        partition: int,
        replica: PartitionReplica,
        placed: Callable[[], Placed],
        *,
        names: Iterable[str],
        written: Collection[tuple[str, bytes]] = (),
    ) -> Evicted:
        """Count a changed replica, and evict from any partition if a pool is over a limit.

        The work is proportional to the growth of the replica, so a lowered share takes several calls.

        Args:
            partition: the changed partition.
            replica: its replica.
            placed: lists the partitions that may lose entries. Clear `accounts` when they change.
            names: the changed maps.
            written: the keys that were just written. They stay until the next write.
        """
        limits: list[tuple[str | None, bool, float]] = []
        for name in names:
            if (rules := self.usage.policies.of(name)).bounded:
                limits += (name, True, rules.max_entries), (name, False, rules.max_bytes)
        if self.usage.limit is not None:
            limits.append((None, False, self.usage.limit))
        evicted: Evicted = {}
        for scope, is_count, limit in limits:
            account = self.accounts.get((scope, is_count))
            if account is None:
                if _load(replica, scope, is_count=is_count) * self.replicas_per_member <= limit:
                    continue
                share = limit / self.replicas_per_member
                account = _Account(
                    scope, share, placed(), partition, margin=self._margin, is_count=is_count
                )
                self.accounts[scope, is_count] = account
            for other in evicted:
                account.count(other)
            account.evict(partition, written, evicted)
            if not account.total:
                del self.accounts[scope, is_count]
        for victims in evicted.values():
            for victim in victims:
                self.usage.of(victim.map).evicted += 1
        return evicted


class _Margin(NamedTuple):
    """The extra room of each pool."""

    shares: float = 0.0
    owned_min: float = 0.0
    """The number of partitions that an owner counts at least, because a joining or leaving one has few."""


@dataclass(slots=True)
class _Pool:
    """The partitions that this owner keeps on one member."""

    partition_count: int = 0
    load: int = 0
    turns: list[tuple[int, int]] = field(default_factory=list)
    """A heap of (timestamp of the oldest entry, partition). A timestamp is corrected at the top."""
    queued: set[int] = field(default_factory=set)
    """The partitions in `turns`."""


class _Account:
    """Counts the use of one limit in each pool: that of the map `name`, or the member's for None."""

    def __init__(
        self,
        name: str | None,
        share: float,
        placed: Placed,
        changed: int,
        *,
        margin: _Margin,
        is_count: bool,
    ) -> None:
        self._name, self._share, self._is_count = name, share, is_count
        self._margin = margin
        self._places: dict[int, tuple[PartitionReplica, list[_Pool]]] = {}
        self._loads: dict[int, int] = {}
        self._protected: Collection[tuple[str, bytes]] = ()
        self._latest = 0
        self.total = 0
        pools: defaultdict[MemberId, _Pool] = defaultdict(_Pool)
        for partition, replica, holders in placed:
            # The owner's pool comes last, because evictions for its backups also relieve it.
            shared = [pools[holder] for holder in holders][::-1]
            self._places[partition] = replica, shared
            for pool in shared:
                pool.partition_count += 1
            if partition != changed:
                self.count(partition)

    def count(self, partition: int) -> int:
        """Bring the load of a partition up to date; return its growth."""
        replica, pools = self._places[partition]
        load = _load(replica, self._name, is_count=self._is_count)
        growth = load - self._loads.get(partition, 0)
        self._loads[partition] = load
        self.total += growth
        for pool in pools:
            pool.load += growth
            if load and partition not in pool.queued:
                pool.queued.add(partition)
                heappush(pool.turns, (0, partition))
        return growth

    def evict(
        self, partition: int, written: Collection[tuple[str, bytes]], evicted: Evicted
    ) -> None:
        """Evict from the pools of a changed partition, and add the victims to `evicted`."""
        self._protected = written or self._protected
        growth = self.count(partition)
        replica, pools = self._places[partition]
        for pool in pools:
            allowed = pool.partition_count * self._share
            if pool.load > allowed and self._has_room():
                allowed += self._margin.shares * self._share
            if pool.load <= allowed:
                continue
            most = 2 * max(growth, 0) + TURN_SHARE * self._share
            goal = max(allowed, pool.load - most)
            # A well-filled partition has old entries of its own, and their eviction needs no message.
            is_filled = self._loads[partition] > self._share / 2
            if written and is_filled and growth < self._loads[partition] * 2 * TURN_SHARE:
                self._take_turn(partition, pool, goal, evicted)
            for name, key in written:
                if (entry := replica.entry(name, key)) is not None:
                    self._latest = max(self._latest, creation_timestamp(entry.hlc, entry.origin))
            self._evict_oldest(pool, goal, evicted)

    def _has_room(self) -> bool:
        """Return whether the owner's partitions are well within their shares, apart from one margin."""
        owned = max(len(self._places), self._margin.owned_min)
        return self.total <= (NEARLY_FULL * owned + self._margin.shares) * self._share

    def _evict_oldest(self, pool: _Pool, goal: float, evicted: Evicted) -> None:
        spared: dict[int, int] = {}
        while pool.load > goal and pool.turns:
            timestamp, partition = pool.turns[0]
            oldest = self._places[partition][0].oldest(self._name, self._protected)
            self.count(partition)
            if oldest is not None and self._loads[partition]:
                if oldest[0] > timestamp:
                    self._latest = max(self._latest, oldest[0])
                    heapreplace(pool.turns, (oldest[0], partition))
                    continue
                if self._take_turn(partition, pool, goal, evicted):
                    continue
            elif not self._loads[partition] or not self._is_protected(partition):
                pool.queued.remove(heappop(pool.turns)[1])
                continue
            # Its entries were just written or read. Reads spare an entry once, so a third round is futile.
            spared[partition] = spared.get(partition, 0) + 1
            if spared[partition] > 2:
                return
            self._latest = max(self._latest, timestamp) + 1
            heapreplace(pool.turns, (self._latest, partition))

    def _is_protected(self, partition: int) -> bool:
        return self._places[partition][0].oldest(self._name, ()) is not None

    def _take_turn(self, partition: int, pool: _Pool, goal: float, evicted: Evicted) -> bool:
        """Evict the oldest entries of one partition; return whether there were any."""
        replica = self._places[partition][0]
        goal, count = max(goal, pool.load - TURN_SHARE * self._share), 0
        while pool.load > goal and count < EVICTED_MAX:
            oldest = replica.oldest(self._name, self._protected)
            if oldest is None or (victim := replica.victim(oldest[1], self._protected)) is None:
                break
            dropped = evicted.setdefault(partition, [])
            if replica.pins is not None and (victim.map, victim.key) in replica.pins:
                replica.pins.defer(victim.map, victim.key, replica.entries(victim.map)[victim.key])
            else:
                replica.drop(victim)
                dropped.append(victim)
            self.count(partition)
            count += 1
        return count > 0


def _load(replica: PartitionReplica, name: str | None, *, is_count: bool) -> int:
    """Return the live entries or the bytes of a map in a replica, or all its bytes for None."""
    if name is None:
        load = replica.memory_bytes
    elif (bookkeeping := replica.bookkeeping.get(name)) is None:
        return 0
    else:
        load = bookkeeping.live if is_count else bookkeeping.size_bytes
    if replica.pins is not None and replica.pins.deferred:
        # A deferred victim may have expired since.
        return max(0, load - replica.pins.deferred_load(name, is_count=is_count))
    return load
