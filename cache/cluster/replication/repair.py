"""Repair makes replicas equal: it fills new ones, runs anti-entropy and returns orphaned data to its owner.

All four tasks below compare digests, exchange the versions of differing buckets, and transfer missing
entries. Entries are applied by version, so a repair can run beside live writes and can be repeated.

* *Bring-up* (owner → joining member): the owner sends live writes from the start, then the differences. It
  reports the replica as complete only if the member missed no live write during the transfer.
* *Settling* (new owner ← other replicas): in each new epoch, the owner fetches later versions from the other
  replicas before it serves. It does not fill them first, because that takes time in proportion to the data.
  It only resends the writes that callers may retry.
* *Anti-entropy* (owner ↔ backup): runs periodically, and immediately after the settling.
* *Offers* (any member → owner): after a split or a handover, a member may hold partitions for which the
  table does not list it. It sends that data to the owner, then drops it. This merges the sides of a split.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Iterator, Sequence
from random import Random
from typing import Final, NamedTuple

from cache.cluster.config.limits import payload_bytes_max
from cache.cluster.hlc import LOADED
from cache.cluster.ids import Address, MemberId
from cache.cluster.partitions.table import Table
from cache.cluster.replication.ahead import may_have_lost_table
from cache.cluster.replication.budget import EVICTED_MAX
from cache.cluster.replication.chunks import chunks, in_frames
from cache.cluster.replication.commits import Commits
from cache.cluster.replication.copying import Copier
from cache.cluster.replication.differences import Key, batches, by_map, difference
from cache.cluster.replication.evictions import victims_of
from cache.cluster.replication.merges import MergeReport, Merges
from cache.cluster.replication.messages import (
    Buckets,
    Digests,
    Entries,
    EntryRecord,
    Evictions,
    FetchBuckets,
    FetchDigests,
    FetchEntries,
    FetchVersions,
    KeyVersion,
    Offer,
    Offered,
    OperationRecord,
    Versions,
)
from cache.cluster.replication.operations import without_keys
from cache.cluster.replication.ownership import Ownership, PendingWrite, after
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.sending import CONFIRM_TIMEOUT
from cache.cluster.replication.service import ReplicationService
from cache.cluster.replication.settling import EvictionWitness, Settling
from cache.cluster.replication.transit import TRANSIT_MAX, is_expiring
from cache.cluster.transport.rpc import Peer
from cache.cluster.waiters import wait_for_event
from cache.cluster.wire.registry import Reply
from cache.errors import (
    CacheError,
    CodecError,
    NotOwnerError,
    RemoteProtocolError,
    UnavailableError,
)
from cache.metrics import Metrics

logger = logging.getLogger(__name__)

CALL_TIMEOUT: Final = 5.0
"""Seconds for one repair message; repairs are repeated, so this only bounds a wait."""

RETRY_INTERVAL: Final = 0.1
REPORT_INTERVAL: Final = 0.3
"""Seconds after which a complete replica is reported again while the table does not list it."""

OFFER_INTERVAL: Final = 1.0
"""Maximum seconds between two checks for orphaned data."""

OFFERS_AT_ONCE: Final = 16
"""Partitions that are offered concurrently. Each takes two round trips, and a leaving member has hundreds."""

NEEDS_REPAIR_INTERVAL: Final = 1.0
"""Seconds between comparisons while some replicas may lack a write."""

SETTLE_TIMEOUT: Final = 10.0
"""Seconds after which the owner of a new epoch serves although a live replica has not responded.
Members that cannot reach each other for longer are treated as split. Without a lower `write_quorum` no
acknowledged write is at stake, so the limit is `CONFIRM_TIMEOUT`.
"""

SETTLES_AT_ONCE: Final = 16
"""Partitions that a new owner queries from one holder concurrently. Each takes several round trips."""

FETCH_KEYS_FIRST: Final = 256
"""Keys in the first request of a fetch. Each later one has twice as many as the last reply covered."""

STARTS_AT_ONCE: Final = 8
"""Partitions whose bring-up starts in one iteration of the event loop."""

DIGEST_BATCH: Final = 128
"""Partitions compared by one message."""


class Repair:
    """Keeps replicas complete and equal."""

    def __init__(
        self, *, replication: ReplicationService, commits: Commits, rng: Random, metrics: Metrics
    ) -> None:
        self._replication = replication
        self._commits = commits
        self._config = replication.config
        self._clock = replication.clock
        self._rng = rng
        self._rpc = replication.rpc
        self._scope = replication.scope
        self._slots = asyncio.Semaphore(self._config.migration_parallelism)
        self._summing = asyncio.Lock()
        """Allows one sum of buckets per iteration of the event loop, because a sum reads every entry."""
        self._copier = Copier(replication, metrics, self._merge)
        self._bringing_up: dict[MemberId, float] = {}
        """For each joining member that this one fills: when complete replicas were last reported."""
        self._delayed_ttls = replication.delayed_ttls
        self._settling: dict[Ownership, Settling] = {}
        self._repairing: set[Ownership] = set()
        """The partitions for which `_repair_alone` is running."""
        self._table_changed = asyncio.Event()
        self._offers_due = asyncio.Event()
        self._anti_entropy_due = asyncio.Event()
        self._keys_sent = metrics.counter("repair.keys_sent")
        self._keys_fetched = metrics.counter("repair.keys_fetched")
        self._differences = metrics.counter("repair.partitions_differed")
        self._merge_won = metrics.counter("repair.merge_won")
        self._merge_lost = metrics.counter("repair.merge_lost")
        self.merges = Merges()
        self.on_merged: Callable[[MergeReport], None] | None = None
        """Called with the report of a merge that is complete."""
        self._copies_completed = metrics.counter("repair.copies_completed")
        replication.on_table(self._on_table)
        replication.on_repair_needed = self._on_repair_needed
        self._rpc.register(Offer, self._on_offer)

    def start(self) -> None:
        """Begin the background work."""
        self._scope.spawn(self._anti_entropy(), name="anti_entropy")
        self._scope.spawn(self._offer_orphans(), name="offer_orphans")

    def _on_table(self, old: Table, new: Table) -> None:
        self._delayed_ttls.keep(self._replication.owned)
        self._copier.keep(new.addresses.values())
        self._replication.round_trips.keep(new.addresses.values())
        self._table_changed.set()
        self._offers_due.set()
        if may_have_lost_table(old, new):  # A listed backup may lack writes, or its whole replica.
            self._anti_entropy_due.set()
        if (report := self.merges.follow(old, new)) is not None:
            logger.info("repair.merged report=%s", report)
            if self.on_merged is not None:
                self.on_merged(report)
        me = self._replication.member
        rows = [row for row in dict.fromkeys(new.rows) if row.owner == me]
        joining = dict.fromkeys(holder for row in rows for holder in row.joining)
        for holder in joining:
            if holder not in self._bringing_up:
                self._bringing_up[holder] = self._clock.monotonic()
                self._scope.spawn_if_open(self._bring_up(holder), name=f"bring_up.{holder}")
        self._settle()

    # -- bring-up ----------------------------------------------------------------------------

    async def _bring_up(self, holder: MemberId) -> None:
        try:
            while todo := self._joining(holder):
                fresh = [owned for owned in todo if holder not in owned.joined]
                self._table_changed.clear()
                for start in range(0, len(fresh), DIGEST_BATCH):
                    await self._complete(holder, fresh[start : start + DIGEST_BATCH])
                await self._report(holder)
                interval = REPORT_INTERVAL if self._all_joined(holder) else RETRY_INTERVAL
                await wait_for_event(self._table_changed, interval)
        finally:
            self._bringing_up.pop(holder, None)

    def _joining(self, holder: MemberId) -> list[Ownership]:
        """Return the owned partitions that `holder` is joining, those with the fewest replicas first."""
        owned = self._replication.owned
        joining = [owned[p] for p in sorted(owned) if holder in owned[p].row.joining]
        return sorted(joining, key=lambda one: len(one.row.replicas))

    def _all_joined(self, holder: MemberId) -> bool:
        owned = self._replication.owned.values()
        return all(holder in one.joined for one in owned if holder in one.row.joining)

    async def _report(self, holder: MemberId) -> None:
        self._bringing_up[holder] = self._clock.monotonic()
        joined = [owned for owned in self._replication.owned.values() if holder in owned.joined]
        if pairs := [(owned.partition, holder) for owned in joined if owned.can_spare_a_backup]:
            await self._replication.partitions.report_caught_up(pairs)

    async def _complete(self, holder: MemberId, batch: Sequence[Ownership]) -> None:
        """Fill the replicas of `holder` for a batch of partitions, as far as it responds."""
        address = self._replication.address_of(holder)
        # A table may have withdrawn `holder` during an earlier batch. It would then get writes endlessly.
        batch = [ownership for ownership in batch if holder in ownership.row.joining]
        if address is None or not batch:
            return
        for ownership in batch:
            self._commits.sender.activate(ownership, holder)
        try:
            unequal = {one.ownership: one for one in await self._compare(address, batch)}
        except CacheError as error:
            logger.debug("repair.bring_up_failed holder=%s error=%s", holder, error)
            for ownership in batch:
                ownership.deactivate(holder)
            return
        async with asyncio.TaskGroup() as group:
            for count, one in enumerate(batch, 1):
                group.create_task(self._complete_one(holder, address, one, unequal.get(one)))
                if count % STARTS_AT_ONCE == 0:
                    await asyncio.sleep(0)  # Let requests run.
        await self._report(holder)

    async def _complete_one(
        self, holder: MemberId, address: Address, ownership: Ownership, unequal: _Unequal | None
    ) -> None:
        try:
            if unequal is not None:
                await self._synchronize(unequal, address)
            await self._copier.send_operations(ownership, address)
        except CacheError as error:
            logger.debug("repair.copy_failed holder=%s error=%s", holder, error)
            ownership.deactivate(holder)
            return
        # A live write that `holder` missed took it out of `holders`: start again.
        if holder in ownership.holders and holder in ownership.row.joining:
            ownership.joined[holder] = None
            self._copies_completed.add()
            # Report early, because this owner may die while it fills the other replicas.
            if self._clock.monotonic() >= self._bringing_up[holder] + REPORT_INTERVAL:
                await self._report(holder)

    async def _compare(
        self, address: Address, batch: Sequence[Ownership], *, timeout: float = CALL_TIMEOUT
    ) -> list[_Unequal]:
        """Return the partitions of `batch` whose replica at `address` differs from the local one.

        The replica may have accepted a later epoch from a side of a split that has vanished since. No write
        may ever reveal that, so a rejection requests later epochs. The coordinator ignores the request if
        this member's table is merely outdated.
        """
        message = FetchDigests(
            partitions=[owned.partition for owned in batch], epochs=[owned.epoch for owned in batch]
        )
        table = self._replication.partitions.table
        try:
            response = await self._measure(address, message, timeout)
        except NotOwnerError:
            if self._replication.partitions.table is table:
                await self._replication.partitions.report_fenced(message.partitions)
            raise
        assert isinstance(response, Digests)
        theirs = {partition: (count, digest) for partition, count, digest in response.digests}
        found = [(owned, *theirs.get(owned.partition, (0, 0))) for owned in batch]
        return [
            _Unequal(owned, count == 0)
            for owned, count, digest in found
            if (count, digest) != (owned.replica.entry_count, owned.replica.digest())
            or self._delayed_ttls.has(owned.partition, address)
        ]

    async def _measure(
        self, address: Address, message: FetchDigests | FetchBuckets, timeout: float
    ) -> Reply:
        """Send a small request, and record its round-trip time."""
        round_trips, requested_at = self._replication.round_trips, self._clock.monotonic()
        is_first = not round_trips.to(address)
        response = await self._rpc.call(address, message, timeout=timeout)
        round_trips.note(address, requested_at, self._clock.monotonic())
        if is_first and round_trips.to(address) > TRANSIT_MAX:  # It may have included a stall.
            return await self._measure(address, message, timeout)
        return response

    # -- settling ----------------------------------------------------------------------------

    def _settle(self) -> None:
        """Query the holders that may be ahead, and stop waiting for those that are gone.

        A new comparison replaces a running one, because a rollback may have undone what that one merged.
        """
        owned, fresh = self._replication.owned, dict[MemberId, list[_Unsettled]]()
        members = self._replication.partitions.table.addresses
        self._settling = {
            o: s for o, s in self._settling.items() if owned.get(o.partition) is o and not o.ahead
        }
        for ownership, settling in list(self._settling.items()):
            for holder in settling.gone(members):
                ownership.skipped += (holder,)
                self._mark_queried(ownership, settling, holder)
        for ownership in owned.values():
            if ahead := ownership.ahead:
                self._settling[ownership], ownership.ahead = Settling(ahead), ()
                for holder in ahead:
                    fresh.setdefault(holder, []).append((ownership, self._settling[ownership]))
        for holder, batch in fresh.items():
            self._scope.spawn_if_open(
                self._learn_with_retries(holder, batch), name=f"settle.{holder}"
            )

    async def _learn_with_retries(self, holder: MemberId, taken: Sequence[_Unsettled]) -> None:
        """Fetch later versions from `holder`, retrying for up to `SETTLE_TIMEOUT` seconds."""
        timeout = SETTLE_TIMEOUT if self._replication.has_lower_quorum else CONFIRM_TIMEOUT
        give_up_at = self._clock.monotonic() + timeout
        while todo := [one for one in taken if self._waits_for(*one, holder)]:
            if self._clock.monotonic() >= give_up_at:
                for ownership, settling in todo:
                    self._note_difference(ownership)
                    self._mark_queried(ownership, settling, holder)
                return
            try:
                for start in range(0, len(todo), DIGEST_BATCH):
                    await self._learn(holder, todo[start : start + DIGEST_BATCH], timeout)
            except CacheError as error:
                logger.debug("repair.settling_failed holder=%s error=%s", holder, error)
                await asyncio.sleep(RETRY_INTERVAL)

    def _waits_for(self, ownership: Ownership, settling: Settling, holder: MemberId) -> bool:
        return self._settling.get(ownership) is settling and holder in settling.unasked

    def _note_difference(self, ownership: Ownership) -> None:
        """Request a repair, because a backup may lack writes that the former owner acknowledged.

        Callers request none for equal replicas, because a handover of the partition waits for the repair.
        """
        if self._replication.has_lower_quorum:
            self._replication.request_repair(ownership.partition)

    async def _learn(self, holder: MemberId, batch: Sequence[_Unsettled], timeout: float) -> None:
        address = self._replication.address_of(holder)
        if address is None:
            raise UnavailableError(f"the table has no address of {holder}")
        owned = [ownership for ownership, _ in batch]
        found = await self._compare(address, owned, timeout=min(timeout, CALL_TIMEOUT))
        is_empty = {one.ownership: one.is_empty for one in found}
        todo: list[tuple[Ownership, Settling, bool]] = []
        for ownership, settling in batch:
            if differs := ownership in is_empty:
                self._note_difference(ownership)
            # An empty holder has nothing to fetch, but a complete one lacks the inherited writes.
            is_complete = holder in ownership.row.replicas
            compares = differs and (is_complete or not is_empty[ownership])
            if compares or self._is_witness(ownership, holder):
                todo.append((ownership, settling, differs))
            else:
                self._mark_queried(ownership, settling, holder)
        queue = iter(todo)
        workers = (self._learn_each(holder, address, queue) for _ in range(SETTLES_AT_ONCE))
        for error in await asyncio.gather(*workers, return_exceptions=True):
            if error is not None:
                raise error

    async def _learn_each(
        self, holder: MemberId, address: Address, queue: Iterator[tuple[Ownership, Settling, bool]]
    ) -> None:
        """Query `holder` for each partition in `queue`, which also says whether its digest differs."""
        for ownership, settling, differs in queue:
            if not self._waits_for(ownership, settling, holder):
                continue
            partition, replica = ownership.partition, ownership.replica
            buckets = await self._differing_buckets(partition, replica, address) if differs else []
            later: list[Key] = []
            outdated: set[Key] = set()
            written: set[Key] = set()
            for some in buckets:
                theirs = await self._versions(partition, some, address)
                ahead, behind = difference(replica.versions(some), theirs)
                later += settling.not_fetched(behind, theirs)
                outdated.update(ahead)
                if holder in ownership.row.replicas:
                    settling.unshared |= dict.fromkeys(ahead)
                written |= {*ahead, *behind} & {(v.map, v.key) for v in theirs if v.origin < LOADED}
            # A retry keeps the first comparison, because merges have changed both replicas since.
            if self._is_witness(ownership, holder) and holder not in settling.witnesses:
                watermarks = await self._watermarks(partition, address)
                settling.witnesses[holder] = EvictionWitness(watermarks, outdated, written)
            await self.fetch(ownership, later, address)
            self._mark_queried(ownership, settling, holder)

    def _is_witness(self, ownership: Ownership, holder: MemberId) -> bool:
        """Return whether a key that `holder` lacks may show an eviction that other replicas have missed.

        A joining member also lacks the keys that it has yet to receive.
        """
        return self._replication.has_lower_quorum and holder in ownership.row.replicas

    async def _watermarks(self, partition: int, address: Address) -> list[KeyVersion]:
        message = FetchVersions(partition, [], watermarks=True)
        response = await self._rpc.call(address, message, timeout=CALL_TIMEOUT)
        assert isinstance(response, Versions)
        hlc, wall = self._replication.hlc, self._clock.wall()
        return [one for one in response.versions if hlc.observe(one.hlc, wall)]

    def _mark_queried(self, ownership: Ownership, settling: Settling, holder: MemberId) -> None:
        """Stop waiting for `holder`, and serve the partition if it was the last one."""
        if self._waits_for(ownership, settling, holder):
            del settling.unasked[holder]
            if not settling.unasked:
                self._finish_settling(ownership, settling)

    def _finish_settling(self, ownership: Ownership, settling: Settling) -> None:
        """Apply the postponed merges, repeat the missed evictions, and serve the partition."""
        # Merge first, because the new watermarks would reject the old entries that every replica kept.
        for records, operations, counted_from in settling.postponed:
            self._merge(ownership, records, operations, counted_from)
        del self._settling[ownership]
        if self._replication.owned.get(ownership.partition) is ownership:
            self._drop(ownership, settling.missed_evictions(ownership.replica))
            self._share_inherited(ownership, settling.unshared)
        ownership.settled, ownership.is_incomplete = True, False
        self._anti_entropy_due.set()  # Anti-entropy has skipped the partition.
        self._start_urgent_repair(ownership)
        self._replication.refresh_serving(ownership.partition)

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

    # -- one partition, one other replica ----------------------------------------------------

    async def _synchronize(self, found: _Unequal, address: Address) -> None:
        """Make the replica at `address` and the local one equal."""
        self._differences.add()
        await _wait_for_writes(found.ownership)
        async with self._slots:
            ownership = found.ownership
            partition, replica, send = ownership.partition, ownership.replica, self._copier.send
            buckets: list[list[int]] = []
            if not found.is_empty:
                buckets = await self._differing_buckets(partition, replica, address)
            round_trip = self._replication.round_trips.to(address)
            late = self._delayed_ttls.take(partition, address)
            try:
                await send(ownership, by_map(late), address, round_trip)
            except CacheError:
                self._delayed_ttls.note(partition, address, late)
                raise
            if found.is_empty:
                await send(ownership, None, address, round_trip)
            for batch in buckets:
                theirs = await self._versions(partition, batch, address)
                mine = replica.versions(batch)
                later, fetch = difference(mine, theirs)
                if self.merges.is_merging:
                    self.merges.compare(mine, theirs)
                await send(ownership, by_map(later), address, round_trip)
                await self.fetch(ownership, fetch, address)

    async def _differing_buckets(
        self, partition: int, replica: PartitionReplica, address: Address
    ) -> list[list[int]]:
        """Return the buckets in which the replica at `address` differs, in batches for `_versions`."""
        message = FetchBuckets(partition, (replica.entry_count, replica.digest()))
        response = await self._measure(address, message, CALL_TIMEOUT)
        assert isinstance(response, Buckets)
        if not response.digests:
            if message.equal_to == (replica.entry_count, replica.digest()):
                return []
            # A write has arrived here during the comparison, and the other replica may lack it.
            response = await self._measure(address, FetchBuckets(partition), CALL_TIMEOUT)
            assert isinstance(response, Buckets)
        async with self._summing:
            await asyncio.sleep(0)
            pairs = zip(replica.bucket_digests(), response.digests, strict=False)
        buckets = [bucket for bucket, (mine, theirs) in enumerate(pairs) if mine != theirs]
        return list(batches(buckets, max(replica.entry_count, response.entry_count)))

    async def _versions(
        self, partition: int, buckets: list[int], address: Address
    ) -> list[KeyVersion]:
        message = FetchVersions(partition=partition, buckets=buckets)
        try:
            response = await self._rpc.call(address, message, timeout=CALL_TIMEOUT)
        except RemoteProtocolError:  # The reply would exceed a frame.
            if not (half := len(buckets) // 2):
                raise
            first = await self._versions(partition, buckets[:half], address)
            return first + await self._versions(partition, buckets[half:], address)
        assert isinstance(response, Versions)
        return response.versions

    async def fetch(self, ownership: Ownership, keys: Sequence[Key], address: Address) -> None:
        """Merge the entries of `keys` and their operations from the replica at `address`, chunk by chunk."""
        start, count, was_late = 0, FETCH_KEYS_FIRST, False
        while requested := list(keys[start : start + count]):
            message = FetchEntries(partition=ownership.partition, keys=requested)
            sent_at = self._clock.monotonic()
            try:
                response = await self._entries(message, address)
            except CodecError:  # The request would exceed a frame.
                if not (count := len(requested) // 2):
                    raise
                continue
            transit = self._clock.monotonic() - sent_at - self._replication.round_trips.to(address)
            is_first_delay, was_late = transit > TRANSIT_MAX and not was_late, transit > TRANSIT_MAX
            if is_first_delay and any(is_expiring(one.value, one.ttl) for one in response.entries):
                continue  # It may have been a stall, which must not shorten the times to live.
            self._keys_fetched.add(len(response.entries))
            self._merge(ownership, response.entries, response.operations, sent_at)
            last = response.entries[-1] if response.entries else None
            received = len(requested) if last is None else requested.index((last.map, last.key)) + 1
            start += received
            count = min(2 * received, self._config.limits.batch_keys_max)

    async def _entries(self, message: FetchEntries, address: Address) -> Entries:
        """Fetch one chunk of entries with all their operations, which may take several replies."""
        first = reply = await self._rpc.call(address, message, timeout=CALL_TIMEOUT)
        assert isinstance(first, Entries)
        assert isinstance(reply, Entries)
        operations = list(first.operations)
        while reply.has_more:
            rest = FetchEntries(message.partition, message.keys, operations[-1].id)
            reply = await self._rpc.call(address, rest, timeout=CALL_TIMEOUT)
            assert isinstance(reply, Entries)
            if _versions_of(reply) != _versions_of(first):
                raise UnavailableError("the entries changed while their operations were fetched")
            operations += reply.operations
        return Entries(first.entries, operations)

    def _merge(
        self,
        ownership: Ownership,
        records: Sequence[EntryRecord],
        operations: Sequence[OperationRecord],
        counted_from: float,
        *,
        is_offer: bool = False,
    ) -> asyncio.Future[None] | None:
        """Commit those of `records` that are later than the owner's entries.

        Their times to live count from the instant `counted_from`. The operations of an offer count even if
        the owner has its entries, because they may take several messages.
        """
        if self._replication.owned.get(ownership.partition) is not ownership:
            return None
        if self._replication.has_lower_quorum and (settling := self._settling.get(ownership)):
            if settling.awaits_witness(ownership.row.replicas):
                settling.postpone(records, operations, counted_from)
                return None
            settling.note_fetched(records)
            records = settling.with_tombstones(records)
        replica, changes = ownership.replica, []
        overtaken: dict[Key, None] = {}
        for name, key, entry in self._replication.screened(replica, records, counted_from):
            held = replica.entry(name, key)
            if held is not None and self.merges.is_merging:
                self.merges.on_difference(name, key, held.version, entry.version)
            if replica.prevails(name, key, entry):
                changes.append((name, key, entry))
            elif held is not None and held.version > entry.version:
                overtaken[name, key] = None
        self._merge_won.add(len(changes))
        self._merge_lost.add(len(records) - len(changes))
        self.merges.count(
            won=len(changes),
            lost=len(records) - len(changes),
            tombstones=sum(entry.value is None for _, _, entry in changes),
        )
        # An operation whose version lost has had no effect, so a retry must run it again.
        effective = without_keys(operations, overtaken)
        if not changes and (overtaken or not effective or not is_offer):
            return None
        if not ownership.settled:
            names = (*ownership.merged_maps, *(name for name, _, _ in changes))
            ownership.merged_maps = tuple(dict.fromkeys(names))
        # A merge acknowledges no write. If it failed below the write quorum, a dump would never be loaded.
        pending = self._commits.commit(
            ownership, changes, effective, merging=True, needs_quorum=False
        )
        return None if pending is None else pending.future

    # -- anti-entropy ------------------------------------------------------------------------

    async def _anti_entropy(self) -> None:
        while True:
            self._anti_entropy_due.clear()
            await self._compare_with_replicas(range(self._config.partition_count))
            pause = self._config.anti_entropy_interval * self._rng.uniform(0.75, 1.25)
            if self._replication.needs_repair:
                pause = min(pause, NEEDS_REPAIR_INTERVAL)
            await wait_for_event(self._anti_entropy_due, pause)

    def _on_repair_needed(self, partition: int) -> None:
        self._anti_entropy_due.set()
        if (ownership := self._replication.owned.get(partition)) is not None:
            self._start_urgent_repair(ownership)

    def _start_urgent_repair(self, ownership: Ownership) -> None:
        """Repair a partition on its own if it is urgent, because a round takes long under writes."""
        if self._is_urgent(ownership) and ownership not in self._repairing:
            self._repairing.add(ownership)
            repair = self._repair_alone(ownership)
            self._scope.spawn_if_open(repair, name=f"repair.{ownership.partition}")

    def _is_urgent(self, ownership: Ownership) -> bool:
        """Return whether a handover of a partition has to wait for its repair."""
        if self._replication.owned.get(ownership.partition) is not ownership:
            return False
        return ownership.settled and self._replication.may_lack_write(ownership.partition)

    async def _repair_alone(self, ownership: Ownership) -> None:
        try:
            while self._is_urgent(ownership):
                await self._compare_with_replicas([ownership.partition])
                if self._is_urgent(ownership):
                    await asyncio.sleep(NEEDS_REPAIR_INTERVAL)
        finally:
            self._repairing.discard(ownership)

    async def _compare_with_replicas(self, partitions: Sequence[int]) -> None:
        by_holder: dict[MemberId, list[Ownership]] = {}
        for ownership in filter(None, map(self._replication.owned.get, partitions)):
            for holder in ownership.row.replicas[1:]:
                by_holder.setdefault(holder, []).append(ownership)
        requests = self._replication.needs_repair
        earlier = {p: requests[p] for p in partitions if p in requests}  # Later ones stay open.
        failed: dict[int, None] = {}
        for holder, owned in by_holder.items():
            for start in range(0, len(owned), DIGEST_BATCH):
                batch = owned[start : start + DIGEST_BATCH]
                if not await self._compare_with(holder, batch):
                    failed.update((ownership.partition, None) for ownership in batch)
        for partition, since in earlier.items():
            if partition not in failed and requests.get(partition) == since:
                del requests[partition]

    async def _compare_with(self, holder: MemberId, batch: Sequence[Ownership]) -> bool:
        address = self._replication.address_of(holder)
        current = [o for o in batch if self._replication.owned.get(o.partition) is o]
        if address is None or not current:
            return True
        # Until it has settled, an owner would restore values whose eviction it has missed. It would also
        # send inherited writes before their records.
        ready = [one for one in current if one.settled]
        try:
            for unequal in await self._compare(address, ready) if ready else ():
                await self._synchronize(unequal, address)
                await self._copier.send_operations(unequal.ownership, address)
        except CacheError as error:
            logger.debug("repair.anti_entropy_failed holder=%s error=%s", holder, error)
            return False
        return len(ready) == len(current)

    # -- offers ------------------------------------------------------------------------------

    def orphans(self) -> list[int]:
        """Return the partitions that have data here although the table does not list this member."""
        rows, member = self._replication.partitions.table.rows, self._replication.member
        return [
            partition
            for partition in sorted(self._replication.replicas)
            if member not in rows[partition].replicas and self._strays(partition)
        ]

    def _strays(self, partition: int) -> bool:
        """Return whether this member holds data of a partition without being listed for it."""
        row = self._replication.partitions.table.rows[partition]
        replica, member = self._replication.replicas.get(partition), self._replication.member
        return (
            replica is not None
            and replica.entry_count > 0
            and member not in row.replicas
            and member not in row.joining
        )

    async def _offer_orphans(self) -> None:
        while True:
            # A new table is the usual cause of orphans. Check periodically, too, because a write that was
            # in flight can arrive after the table that removed this member.
            await wait_for_event(self._offers_due, OFFER_INTERVAL)
            self._offers_due.clear()
            if orphans := self.orphans():
                queue = iter(orphans)
                await asyncio.gather(*(self._offer_each(queue) for _ in orphans[:OFFERS_AT_ONCE]))
            if orphans and self.orphans():
                await asyncio.sleep(RETRY_INTERVAL)
                self._offers_due.set()

    async def _offer_each(self, partitions: Iterator[int]) -> None:
        for partition in partitions:
            try:
                await self._offer(partition)
            except CacheError as error:
                logger.debug("repair.offer_failed partition=%d error=%s", partition, error)

    async def _offer(self, partition: int) -> None:
        table = self._replication.partitions.table
        owner = table.rows[partition].owner
        address = None if owner is None else table.addresses.get(owner)
        if owner is None or address is None or not self._strays(partition):
            return
        replica = self._replication.replicas[partition]
        self._replication.check_may_share(partition, replica)
        comparisons = self._replication.comparisons[partition]
        buckets = await self._differing_buckets(partition, replica, address)
        round_trip = self._replication.round_trips.to(address)
        for batch in buckets:
            theirs = await self._versions(partition, batch, address)
            mine = replica.versions(batch)
            send, _ = difference(mine, theirs)
            self.merges.compare(mine, theirs)  # The owner never sees the versions that lose.
            chunk_bytes = self._config.chunk_bytes
            for records in chunks(
                replica, send, chunk_bytes, lambda: self._clock.monotonic() + round_trip
            ):
                self._replication.check_may_share(partition, replica)
                message = Offer(
                    partition=partition,
                    entries=records,
                    operations=replica.operations.about(records),
                )
                await self._send_offer(owner, address, message)
                self._keys_sent.add(len(records))
        # Drop the data only if the current table still has the same owner and does not list this member.
        # Keep it while replicas are incomplete, because the owner may hold the only other one. Keep it, too,
        # if an owner has compared it during the offer, because that owner may rely on it.
        if not await self._replication.partitions.confirm(CALL_TIMEOUT):
            return
        current = self._replication.partitions.table.rows[partition]
        is_stray = current.owner == owner and not current.joining and self._strays(partition)
        if is_stray and self._replication.comparisons[partition] == comparisons:
            self._replication.drop_replica(partition)

    async def bring(self, message: Offer) -> None:
        """Merge an offer into all replicas of a partition, through its owner.

        Raises:
            CacheError: some replicas may lack the entries; the caller should retry.
        """
        table = self._replication.partitions.table
        owner = table.rows[message.partition].owner
        if owner is None:
            raise UnavailableError(f"nobody owns partition {message.partition} yet")
        await self._send_offer(owner, table.addresses[owner], message)

    async def _send_offer(self, owner: MemberId, address: Address, message: Offer) -> None:
        """Send an offer in parts that fit into a frame, also on their way from the owner to its backups."""
        for part in in_frames(message, payload_bytes_max(self._config.limits)):
            if owner == self._replication.member:
                await self._on_offer(part, Peer(owner, None))
            else:
                await self._rpc.call(address, part, timeout=CALL_TIMEOUT)

    async def _on_offer(self, message: Offer, peer: Peer) -> Reply:
        ownership = self._replication.serve(message.partition, merging=True)
        if peer.member != self._replication.member:
            self._replication.has_received_entries = True
        if message.evictions is not None:
            await self._evict(ownership, message.evictions)
            return Offered(won=0, lost=0)
        won = self._merge_won.value
        now = self._clock.monotonic()
        confirmed = self._merge(ownership, message.entries, message.operations, now, is_offer=True)
        won = self._merge_won.value - won
        if confirmed is not None:
            await confirmed
        return Offered(won=won, lost=len(message.entries) - won)

    async def _evict(self, ownership: Ownership, evictions: Evictions) -> None:
        if self._replication.hlc.observe(evictions.hlc, self._clock.wall()):
            writes = self._drop(ownership, victims_of(evictions, ownership.replica))
            await asyncio.gather(*(write.future for write in writes if write is not None))

    def _drop(
        self, ownership: Ownership, victims: Sequence[KeyVersion]
    ) -> list[PendingWrite | None]:
        """Evict `victims` on all replicas."""
        return [
            self._commits.commit(ownership, (), dropping=victims[start : start + EVICTED_MAX])
            for start in range(0, len(victims), EVICTED_MAX)
        ]


async def _wait_for_writes(ownership: Ownership) -> None:
    """Wait for the outcomes of the pending writes, because a backup may lack them.

    A copy has no operation records, so it must not overtake these writes:

    1. The backup misses an increment, and receives its entry from a repair.
    2. The owner dies before it has resent the increment or sent the records.
    3. The backup is promoted, and runs the caller's retry again.

    Raises:
        UnavailableError: a write is overdue.
    """
    writes = [after(None, write) for write in ownership.pending]
    await asyncio.gather(*writes, return_exceptions=True)
    ownership.check_not_overdue()


def _versions_of(reply: Entries) -> list[tuple[str, bytes, int, int]]:
    return [(one.map, one.key, one.hlc, one.origin) for one in reply.entries]


_Unsettled = tuple[Ownership, Settling]
"""A partition and one comparison of it. A later epoch replaces that comparison, and ends its queries."""


class _Unequal(NamedTuple):
    """A remote replica whose digest differed from the local one."""

    ownership: Ownership
    is_empty: bool
    """Whether the replica was empty. If so, all that it has received since came from this owner."""
