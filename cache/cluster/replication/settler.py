"""Brings the owner of a new epoch up to date before it serves.

The owner fetches the later versions from the members that may be ahead (see `ahead.py`). It does not fill
their replicas first, because that takes time in proportion to the data. It only resends the writes that
callers may retry. The pure state of each partition is in `settling.py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final

from cache.cluster.config.limits import payload_bytes_max
from cache.cluster.hlc import LOADED
from cache.cluster.ids import Address, MemberId
from cache.cluster.replication.chunks import chunks, in_frames
from cache.cluster.replication.commits import Commits
from cache.cluster.replication.comparing import CALL_TIMEOUT, DIGEST_BATCH, RETRY_INTERVAL, Comparer
from cache.cluster.replication.differences import Key, difference
from cache.cluster.replication.merger import Merger
from cache.cluster.replication.messages import Offer
from cache.cluster.replication.ownership import Ownership
from cache.cluster.replication.sending import CONFIRM_TIMEOUT
from cache.cluster.replication.service import ReplicationService
from cache.cluster.replication.settling import EvictionWitness, Settling
from cache.errors import CacheError, UnavailableError
from cache.logs import GuardedLogger
from cache.metrics import Metrics

logger = GuardedLogger(__name__)

SETTLE_TIMEOUT: Final = 60.0
"""Seconds without progress after which the owner of a new epoch gives up on a live replica, and serves.

That replica may have acknowledged writes, and each request to it may wait behind a backlog. Without a lower
`write_quorum` no acknowledged write is at stake, so the limit is `CONFIRM_TIMEOUT`, regardless of progress.
The owner checks the limit only between attempts.
"""

SETTLES_AT_ONCE: Final = 16
"""Partitions that a new owner queries from one holder concurrently. Each takes several round trips.

Each failed attempt divides the number by four, because the replies may have delayed each other.
That only shortens the fetch over a narrow link. Its result is the same.
"""

_Unsettled = tuple[Ownership, Settling]
"""A partition and one comparison of it. The queries end when another comparison replaces this one."""

_Queue = Iterator[tuple[Ownership, Settling, bool]]
"""Unsettled partitions to query from one holder, each with whether its digest differs."""


class Settler:
    """Compares each partition that has a new epoch with its other replicas, and then lets it serve.

    Args:
        on_settled: called for each partition when its comparison ends, before it is served.
    """

    def __init__(
        self,
        replication: ReplicationService,
        commits: Commits,
        comparer: Comparer,
        merger: Merger,
        metrics: Metrics,
        on_settled: Callable[[Ownership], None],
    ) -> None:
        self._replication = replication
        self._commits = commits
        self._comparer = comparer
        self._merger = merger
        self._on_settled = on_settled
        self._config = replication.config
        self._clock = replication.clock
        self._scope = replication.scope
        self._timeouts = metrics.counter("repair.settling_timeouts")

    def follow_table(self) -> None:
        """Query the holders that may be ahead, and stop waiting for those that are gone."""
        members = self._replication.partitions.table.addresses
        fresh: dict[MemberId, list[_Unsettled]] = {}
        for ownership in self._replication.owned.values():
            if (settling := ownership.settling) is None:
                continue
            if settling.has_begun:
                for holder in settling.gone(members):
                    ownership.skipped += (holder,)
                    self._mark_queried(ownership, settling, holder)
            else:
                settling.has_begun = True
                for holder in settling.awaited:
                    fresh.setdefault(holder, []).append((ownership, settling))
        for holder, batch in fresh.items():
            self._scope.spawn_if_open(
                self._query_with_retries(holder, batch), name=f"settle.{holder}"
            )

    async def _query_with_retries(self, holder: MemberId, taken: Sequence[_Unsettled]) -> None:
        """Fetch later versions from `holder`. Retry until it times out, see `SETTLE_TIMEOUT`."""
        timeout = SETTLE_TIMEOUT if self._replication.has_lower_quorum else CONFIRM_TIMEOUT
        give_up_at = self._clock.monotonic() + timeout
        has_responded, at_once, last_progress = False, SETTLES_AT_ONCE, None
        while todo := [one for one in taken if self._waits_for(*one, holder)]:
            progress = len(todo), sum(settling.fetched_count for _, settling in todo)
            if has_responded and self._replication.has_lower_quorum and progress != last_progress:
                last_progress, give_up_at = progress, self._clock.monotonic() + timeout
            if self._clock.monotonic() >= give_up_at:
                self._timeouts.add(len(todo))
                logger.warning(
                    "repair.settling_timeout holder=%s partitions=%d: this owner serves without the"
                    " writes that only that member may have; check its load and its network",
                    *(holder, len(todo)),
                )
                for ownership, settling in todo:
                    ownership.unheard += (holder,)
                    self._request_repair(ownership)
                    self._mark_queried(ownership, settling, holder)
                return
            try:
                for start in range(0, len(todo), DIGEST_BATCH):
                    queue = await self._compare(holder, todo[start : start + DIGEST_BATCH], timeout)
                    has_responded = True
                    await self._query(holder, queue, at_once)
            except CacheError as error:
                logger.debug("repair.settling_failed holder=%s error=%s", holder, error)
                if has_responded:
                    at_once = max(1, at_once // 4)
                await asyncio.sleep(RETRY_INTERVAL)

    def _waits_for(self, ownership: Ownership, settling: Settling, holder: MemberId) -> bool:
        is_owner = self._replication.owned.get(ownership.partition) is ownership
        return is_owner and ownership.settling is settling and holder in settling.awaited

    def _request_repair(self, ownership: Ownership) -> None:
        """With a lower write quorum, request a repair, because a backup may lack acknowledged writes.

        Do not call this for equal replicas, because a handover of the partition waits for the repair.
        """
        if self._replication.has_lower_quorum:
            self._replication.request_repair(ownership.partition)

    def _address_of(self, holder: MemberId) -> Address:
        address = self._replication.address_of(holder)
        if address is None:
            raise UnavailableError(f"the table has no address of {holder}")
        return address

    async def _compare(
        self, holder: MemberId, batch: Sequence[_Unsettled], timeout: float
    ) -> _Queue:
        """Compare the digests of `batch`, and return the partitions that need further queries."""
        address, owned = self._address_of(holder), [ownership for ownership, _ in batch]
        found = await self._comparer.compare(address, owned, timeout=min(timeout, CALL_TIMEOUT))
        unequal = {one.ownership: one for one in found}
        todo: list[tuple[Ownership, Settling, bool]] = []
        for ownership, settling in batch:
            if differs := ownership in unequal:
                self._request_repair(ownership)
            # An empty holder has nothing to fetch, but a complete one lacks the inherited writes.
            is_complete = holder in ownership.row.replicas
            compares = differs and (is_complete or not unequal[ownership].is_empty)
            if compares or self._is_witness(ownership, holder):
                todo.append((ownership, settling, differs))
            else:
                self._mark_queried(ownership, settling, holder)
        return iter(todo)

    async def _query(self, holder: MemberId, queue: _Queue, at_once: int) -> None:
        address = self._address_of(holder)
        workers = (self._query_each(holder, address, queue) for _ in range(at_once))
        for error in await asyncio.gather(*workers, return_exceptions=True):
            if error is not None:
                raise error

    async def _query_each(self, holder: MemberId, address: Address, queue: _Queue) -> None:
        """Query `holder` for each partition in `queue`."""
        for ownership, settling, differs in queue:
            if not self._waits_for(ownership, settling, holder):
                continue
            partition, replica = ownership.partition, ownership.replica
            buckets = (
                await self._comparer.differing_buckets(partition, replica, address)
                if differs
                else []
            )
            later: list[Key] = []
            outdated: set[Key] = set()
            written: set[Key] = set()
            for some in buckets:
                theirs = await self._comparer.versions(partition, some, address)
                later_here, later_there = difference(replica.versions(some), theirs)
                later += settling.not_fetched(later_there, theirs)
                outdated.update(later_here)
                if holder in ownership.row.replicas:
                    settling.unshared |= dict.fromkeys(later_here)
                not_loaded = {(one.map, one.key) for one in theirs if one.origin < LOADED}
                written |= {*later_here, *later_there} & not_loaded
            # A retry keeps the first comparison, because merges have changed both replicas since.
            if self._is_witness(ownership, holder) and holder not in settling.witnesses:
                watermarks = await self._comparer.watermarks(partition, address)
                settling.witnesses[holder] = EvictionWitness(watermarks, outdated, written)
            # Merge each chunk on arrival if it may contain acknowledged writes.
            keeps_part = self._replication.has_lower_quorum or ownership.is_incomplete
            await self._merger.fetch(ownership, later, address, together=not keeps_part)
            self._mark_queried(ownership, settling, holder)

    def _is_witness(self, ownership: Ownership, holder: MemberId) -> bool:
        """Return whether a key that `holder` lacks may show an eviction that other replicas have missed.

        A joining member also lacks the keys that it has yet to receive.
        """
        return self._replication.has_lower_quorum and holder in ownership.row.replicas

    def _mark_queried(self, ownership: Ownership, settling: Settling, holder: MemberId) -> None:
        """Stop waiting for `holder`, and serve the partition if it was the last one."""
        if self._waits_for(ownership, settling, holder):
            del settling.awaited[holder]
            if not settling.awaited:
                self._finish_settling(ownership, settling)

    def _finish_settling(self, ownership: Ownership, settling: Settling) -> None:
        """Apply the postponed merges, repeat the missed evictions, and serve the partition."""
        # Merge first, because the new watermarks would reject the old entries that every replica kept.
        for records, operations, counted_from in settling.postponed:
            self._merger.merge(ownership, records, operations, counted_from)
        self._commits.drop(ownership, settling.missed_evictions(ownership.replica))
        self._share_inherited(ownership, settling.unshared)
        ownership.settling, ownership.is_incomplete = None, False
        self._on_settled(ownership)
        self._replication.refresh_serving(ownership.partition)
        self._replication.on_taken_over(ownership)

    def _share_inherited(self, ownership: Ownership, keys: Collection[Key]) -> None:
        """Resend those of `keys` whose writes may be retried, with their records.

        A retry could otherwise take effect twice:

        1. An increment reaches only the first backup, which is then promoted.
        2. It sends a second increment to the other backup. Both are equal now, so no repair follows.
        3. The other backup becomes the owner, and runs the retry of the first increment again.
        """
        if not keys:
            return
        replica, bytes_max = ownership.replica, payload_bytes_max(self._config.limits)
        replica.operations.discard_finished(self._replication.callers)
        recorded = replica.operations.keys_with_records(keys)
        # Smaller chunks would separate the keys of a transaction from its record.
        for entries in chunks(replica, recorded, bytes_max, self._clock.monotonic):
            whole = Offer(ownership.partition, entries, replica.operations.about(entries))
            for part in in_frames(whole, bytes_max):
                held = [(one.map, one.key, replica.entry(one.map, one.key)) for one in part.entries]
                changes = [(name, key, entry) for name, key, entry in held if entry is not None]
                self._commits.commit(
                    ownership, changes, part.operations, merging=True, needs_quorum=False
                )
