"""Background work on a member's replicas: expires entries, times out writes and detects stalls."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Callable
from typing import Final

from cache.cluster.partitions.stalls import STALL_LIMIT, TableCheck, Validity
from cache.cluster.replication.commits import Commits
from cache.cluster.replication.holder import Holder
from cache.cluster.replication.operations import KEPT_SECONDS
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.service import ReplicationService
from cache.descriptors import lacks_descriptors
from cache.logs import GuardedLogger
from cache.metrics import Metrics

logger = GuardedLogger(__name__)

VALID_INTERVAL: Final = 0.25
"""Seconds between two extensions of the validity."""

TIMEOUT_RESOLUTION: Final = 0.02
"""Minimum seconds between two searches for overdue writes, because each visits all unconfirmed ones."""

SWEEP_INTERVAL: Final = 0.5
SWEEP_LIMIT: Final = 512
"""Approximate number of entries expired in one iteration of the event loop: a millisecond of work."""
KEPT_WORK: Final = 16
"""Number of operation records that take as long to check as one entry takes to expire."""
REPLICA_WORK: Final = 4
"""Cost of visiting a replica in expired entries, even if it has nothing to expire."""
IDLE_WORK: Final = 4
"""Cost of an idle entry in expired entries. It is higher because the removal is replicated."""


class Upkeep:
    """Runs the periodic tasks of a member's replicas."""

    def __init__(
        self, replication: ReplicationService, commits: Commits, holder: Holder, metrics: Metrics
    ) -> None:
        self._holder = holder
        self._replication = replication
        self._commits = commits
        self._stalls = metrics.counter("replication.stalls")
        self._expired = metrics.counter("replication.expired")
        self._sweeps: list[Callable[[float], None]] = []
        self._timer: asyncio.TimerHandle | None = None
        self.on_valid: Callable[[float], None] = lambda until: None
        """Called with each new end of the validity."""
        self.on_resume: Callable[[TableCheck], bool] = lambda check: False
        """Called after a stall, when the table is checked and before the member serves again.

        Returns whether a substitute may have served, although the table does not show it.
        """
        self.end_leases: Callable[[], None] = lambda: None
        """Ends all load leases, after a substitute may have served."""
        self.rescan_siblings: Callable[[], bool] = lambda: True
        """Reads the siblings' files for `on_resume`; returns False if no file descriptor was free."""
        self._valid_table = replication.partitions.table
        """The table when the validity was last extended."""

    def on_sweep(self, sweep: Callable[[float], None]) -> None:
        """Call `sweep` with the current instant every `SWEEP_INTERVAL`, before any entry is swept."""
        self._sweeps.append(sweep)

    def start(self) -> None:
        """Start expiring entries, timing out writes and watching for stalls."""
        self._time_out_writes()
        self._replication.scope.spawn(self._sweep(), name="sweep")
        self._replication.scope.spawn(self._stay_valid(), name="stay_valid")

    def stop(self) -> None:
        """Time out all unconfirmed writes, because nothing else would end their waiters."""
        if self._timer is not None:
            self._timer.cancel()
        self._commits.time_out_writes(math.inf)

    def _time_out_writes(self) -> None:
        """Time out the writes with one timer for all, because a timer for each would slow every write.

        A task would not do. The end of `asyncio.run` cancels all tasks, and then waits for those that write
        in a `finally` block.
        """
        now = self._replication.clock.monotonic()
        seconds = self._commits.time_out_writes(now) - now
        delay = min(max(seconds, TIMEOUT_RESOLUTION), SWEEP_INTERVAL)
        self._timer = asyncio.get_running_loop().call_later(delay, self._time_out_writes)

    async def _stay_valid(self) -> None:
        """Extend the validity while the event loop runs. After a stall, check the table first.

        A check counts only if the loop did not stall during it, because its responses could be outdated:

        1. The member stalls briefly and requests the table. The response still lists it as owner.
        2. It stalls again before it reads the response, and the others replace it.
        """
        replication = self._replication
        while True:
            await self._extend(replication.validity, self._note_valid)
            self._stalls.add()
            # The member must not serve during the check, so a separate validity detects a further stall.
            awake = Validity(replication.clock.monotonic() + STALL_LIMIT)
            watch = replication.scope.spawn(self._extend(awake), name="stay_awake")
            check = await self._check_table()
            watch.cancel()
            if check.is_outlived:
                self._discard_outlived(keeps_lost=check.had_write_outage)
            if self.on_resume(check):
                self.end_leases()
                # Below the quorum, the partitions get no new epoch, so their write-behind queues stop.
                # This member accepts that only if it knows that a substitute has served.
                if replication.has_quorum or replication.rejects_all_calls:
                    self._holder.reject_unfinished_writes()
            replication.partitions.stalls.mark_checked(
                had_write_outage=check.had_write_outage or not check.has_serving_responder
            )
            replication.validity.until = awake.until

    async def _check_table(self) -> TableCheck:
        """Check the table after a stall. Repeat that while a holder is silent and no descriptor is free.

        This member could then neither connect to a substitute nor read its file.
        The scan itself must succeed, because another thread can take the descriptor that was just free.
        """
        while True:
            check = await self._replication.partitions.revalidate(self._valid_table)
            if not check.has_silent_holder or (not lacks_descriptors() and self.rescan_siblings()):
                return check
            await asyncio.sleep(VALID_INTERVAL)

    def _note_valid(self, until: float) -> None:
        self._valid_table = self._replication.partitions.table
        self._replication.partitions.stalls.note_writable(is_writable=self._is_writable())
        self.on_valid(until)

    def _is_writable(self) -> bool:
        """Return whether the cluster has its member quorum, and any partition has its write quorum."""
        replication = self._replication
        needed, rows = replication.config.write_quorum or 1, replication.partitions.table.rows
        return replication.has_quorum and any(len(row.replicas) >= needed for row in rows)

    def _discard_outlived(self, *, keeps_lost: bool) -> None:
        """Discard the replicas that the table no longer lists, because they could restore deleted keys.

        Args:
            keeps_lost: keep the partitions that were lost during the stall, because nobody has served them.
        """
        replication, count = self._replication, 0
        rows, version = replication.partitions.table.rows, self._valid_table.id.version
        for partition, replica in list(replication.replicas.items()):
            row = rows[partition]
            if replication.member not in row.replicas and not (keeps_lost and row.lost > version):
                count += replica.value_count
                replication.drop_replica(partition)
        if count:
            logger.warning(
                "replication.outlived entries=%d stalled=%.0f s: discarded, because they could restore"
                " deleted keys. Other members have served these partitions for over tombstone_lifetime",
                *(count, replication.partitions.stalls.seconds),
            )

    async def _extend(
        self, validity: Validity, on_valid: Callable[[float], None] = lambda until: None
    ) -> None:
        """Keep extending `validity`, and return when a stall has let it end."""
        # One reading serves both the check and the extension, so that no stall fits between them.
        while (now := self._replication.clock.monotonic()) <= validity.until:
            validity.until = now + STALL_LIMIT
            self._replication.partitions.stalls.awake_instant()  # Records that the loop runs.
            on_valid(validity.until)
            await asyncio.sleep(VALID_INTERVAL)

    async def _sweep(self) -> None:
        """Expire entries, and discard old tombstones and operation records, a bounded number at a time.

        Generations of operations are counted in rounds instead of seconds, so that requests that arrived
        during a stall are handled before their records are discarded.
        """
        replication = self._replication
        generation = round(KEPT_SECONDS / SWEEP_INTERVAL)
        for number in itertools.count(1):
            await asyncio.sleep(SWEEP_INTERVAL)
            now = replication.clock.monotonic()
            for sweep in self._sweeps:
                sweep(now)
            replication.unsorted.discard_finished()
            replication.limit_results()
            is_rotation = number % generation == 0
            if is_rotation:
                replication.unsorted.sort()
                replication.callers.rotate()
            worked = 0
            for partition, replica in list(replication.replicas.items()):
                if replication.replicas.get(partition) is not replica:
                    continue  # It was dropped while this task yielded, and its memory no longer counts.
                worked += REPLICA_WORK
                if replica.operations.recent or replica.operations.before:  # Most have none.
                    worked += len(replica.operations) // KEPT_WORK
                    replica.operations.discard_finished(replication.callers)
                    if is_rotation:
                        replica.operations.rotate()
                replica.drop_views(now)
                if replica.bookkeeping:
                    worked += self._end_idle(partition, replica, now)
                names = tuple(replica.bookkeeping)  # The sweep discards empty maps.
                while replication.replicas.get(partition) is replica:
                    expired, _, looked = replica.sweep(now, SWEEP_LIMIT)
                    self._expired.add(expired)
                    worked += looked
                    if worked >= SWEEP_LIMIT:
                        worked = 0
                        await asyncio.sleep(0)  # Let other tasks run.
                    if looked < SWEEP_LIMIT:
                        break
                is_limited = names or replication.budget.usage.limit is not None
                if (
                    is_limited
                    and replication.serving[partition] is replica
                    and not replication.stalled
                ):
                    worked += self._commits.trim(replication.owned[partition], names)

    def _end_idle(self, partition: int, replica: PartitionReplica, now: float) -> int:
        """Expire the idle entries of a served partition on all replicas; return the work done."""
        replication = self._replication
        ownership = replication.owned.get(partition)
        if ownership is None or ownership.replica is not replica:
            replica.demote()
            return 0
        if replication.serving[partition] is not replica or replication.stalled:
            return 0
        ended, looked = replica.idle(now, SWEEP_LIMIT // IDLE_WORK)
        if ended:  # No caller waits for this write. The sender resends it as usual.
            self._expired.add(len(ended))
            self._commits.commit(ownership, ended, merging=True)
        return IDLE_WORK * looked
