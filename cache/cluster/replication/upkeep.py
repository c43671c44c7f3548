"""Background work of a member's copies: expiring entries, noticing a stalled event loop."""

from __future__ import annotations

import asyncio
import itertools
from typing import Final

from cache.cluster.config.cluster import OPERATION_TIMEOUT_MAX
from cache.cluster.replication.commits import Commits
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.service import STALL_LIMIT, ReplicationService
from cache.metrics import Metrics

VALID_INTERVAL: Final = 0.25

KEPT_SECONDS: Final = 2 * OPERATION_TIMEOUT_MAX
"""Seconds for which an operation of a silent caller is kept at least. The caller may repeat it during the
first half. The last request may be as long on the way, because a connection that was cut sends again after
pauses that double."""

SWEEP_INTERVAL: Final = 0.5
SWEEP_LIMIT: Final = 512
"""Entries expired in one turn of the event loop, about: a millisecond of work."""
KEPT_WORK: Final = 16
"""Operations looked at that are as much work as an expired entry."""
IDLE_WORK: Final = 4
"""Expired entries that are as much work as an idle one, which every copy has to be told of."""


class Upkeep:
    """Runs the periodic tasks of a member's replicas."""

    def __init__(self, replication: ReplicationService, commits: Commits, metrics: Metrics) -> None:
        self._replication = replication
        self._commits = commits
        self._stalls = metrics.counter("replication.stalls")
        self._expired = metrics.counter("replication.expired")

    def start(self) -> None:
        """Start expiring entries and watching for stalls."""
        self._replication.scope.spawn(self._sweep(), name="sweep")
        self._replication.scope.spawn(self._stay_valid(), name="stay_valid")

    async def _stay_valid(self) -> None:
        """Extend the validity while the event loop runs. After a stall, check the table first."""
        replication = self._replication
        while True:
            if replication.clock.monotonic() > replication.validity.until:
                self._stalls.add()
                await replication.partitions.revalidate()
            replication.validity.until = replication.clock.monotonic() + STALL_LIMIT
            await asyncio.sleep(VALID_INTERVAL)

    async def _sweep(self) -> None:
        """Turn expired entries into tombstones and forget old ones, a bounded number at a time.

        Operations are forgotten, too. Their generations are counted in rounds, not in seconds: after a
        stall, requests that came meanwhile are answered before the next round.
        """
        replication = self._replication
        generation = round(KEPT_SECONDS / SWEEP_INTERVAL)
        for number in itertools.count(1):
            await asyncio.sleep(SWEEP_INTERVAL)
            now = replication.clock.monotonic()
            self._commits.end_overdue(now)
            is_turn = number % generation == 0
            if is_turn:
                replication.unsorted.sort()
                replication.callers.turn()
            worked = 0
            for partition, replica in list(replication.copies.items()):
                if replica.operations.recent or replica.operations.before:  # Most have none.
                    worked += len(replica.operations) // KEPT_WORK
                    replica.operations.forget_over(replication.callers)
                    if is_turn:
                        replica.operations.turn()
                replica.drop_views(now)
                if replica.bookkeeping:
                    worked += self._end_idle(partition, replica, now)
                while True:
                    expired, _, looked = replica.sweep(now, SWEEP_LIMIT)
                    self._expired.add(expired)
                    worked += looked
                    if worked >= SWEEP_LIMIT:
                        worked = 0
                        await asyncio.sleep(0)  # Others have waited long enough.
                    if looked < SWEEP_LIMIT:
                        break

    def _end_idle(self, partition: int, replica: PartitionReplica, now: float) -> int:
        """End idle entries of a partition that this member serves, on all copies; return the work done."""
        replication = self._replication
        ownership = replication.owned.get(partition)
        if ownership is None or ownership.replica is not replica:
            replica.demote()
            return 0
        if replication.serving[partition] is not replica or replication.stalled:
            return 0
        ended, looked = replica.idle(now, SWEEP_LIMIT // IDLE_WORK)
        if ended:  # Nobody waits for it; copies are told until they confirm.
            self._expired.add(len(ended))
            self._commits.commit(ownership, ended, merging=True)
        return IDLE_WORK * looked
