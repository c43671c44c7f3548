"""The memory budget of a member: decides how much a partition may use, and evicts entries. Pure.

Every partition gets the same share of the member's limit. Each partition therefore evicts for its own writes,
and backups never displace the entries that a member owns. The limits of a map are shared in the same way.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from cache.cluster.config.maps import Policies
from cache.cluster.ids import MemberId
from cache.cluster.partitions.table import Table
from cache.cluster.replication.bookkeeping import MapBookkeeping
from cache.cluster.replication.messages import KeyVersion
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.usage import Usage

EVICTED_MAX: Final = 16
"""Maximum number of entries that one write evicts, plus one for each entry written."""

FULL_FACTOR: Final = 1.5
"""Multiple of the limit above which writes are rejected, because eviction does not keep up."""


class MemoryBudget:
    """Limits the memory of all replicas on one member.

    Args:
        limit: `limits.memory_bytes_max`; None means no limit.
        policies: the limits of each map.
    """

    def __init__(self, limit: int | None, policies: Policies | None = None) -> None:
        self.usage = Usage(limit, policies)
        self.full_bytes = math.inf if limit is None else FULL_FACTOR * limit
        """Memory use above which writes are rejected."""
        self._held: Counter[MemberId] = Counter()
        self.copies = 1
        """The largest number of replicas that any member holds."""
        self.share = math.inf
        """Bytes that one partition may use: the limit divided by `copies`."""

    def follow(self, old: Table, new: Table) -> None:
        """Recompute the share of a partition for a new table."""
        changed = new.changed_since(old)
        self._held.update(holder for p in changed for holder in new.rows[p].holders)
        self._held.subtract(holder for p in changed for holder in old.rows[p].holders)
        self._held = +self._held  # Removes members without replicas.
        self.copies = max(self._held.values(), default=1)
        if self.usage.limit is not None:
            self.share = self.usage.limit / self.copies

    def expect(self, copies: int) -> None:
        """Assume that this member holds `copies` replicas, until the next table arrives."""
        self.copies = copies
        if self.usage.limit is not None:
            self.share = self.usage.limit / copies

    def evict(
        self, replica: PartitionReplica, written: Iterable[tuple[str, bytes]]
    ) -> list[KeyVersion]:
        """Evict a bounded number of entries if the replica is over a limit; return them.

        The keys in `written` are never evicted.
        """
        protected = dict.fromkeys(written)
        dropped: list[KeyVersion] = []
        for name in dict.fromkeys(name for name, _ in protected):
            books = replica.bookkeeping.get(name)
            if books is not None and books.rules.bounded:
                self._drop(replica, protected, dropped, partial(self._crowded, name, books))
        self._drop(
            replica,
            protected,
            dropped,
            lambda: replica.largest_map() if replica.memory_bytes > self.share else None,
        )
        return dropped

    def fit(self, replica: PartitionReplica) -> None:
        """Evict as many entries as it takes to bring a replica within its limits."""
        bounded = [
            (name, b"") for name, books in replica.bookkeeping.items() if books.rules.bounded
        ]
        while self.evict(replica, bounded):
            pass

    def _crowded(self, name: str, books: MapBookkeeping) -> str | None:
        """Return `name` if that map exceeds its share, else None."""
        over = books.live > max(1.0, books.rules.max_entries / self.copies)
        return name if over or books.size_bytes > books.rules.max_bytes / self.copies else None

    def _drop(
        self,
        replica: PartitionReplica,
        protected: dict[tuple[str, bytes], None],
        dropped: list[KeyVersion],
        crowded: Callable[[], str | None],
    ) -> None:
        most = len(dropped) + EVICTED_MAX + len(protected)
        while len(dropped) < most and (name := crowded()) is not None:
            victim = replica.victim(name, protected)
            if victim is None:
                break
            replica.drop(victim)
            self.usage.of(name).evicted += 1
            dropped.append(victim)
