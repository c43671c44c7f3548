"""Repair makes replicas equal: it fills new ones, runs anti-entropy and returns orphaned data to its owner.

All four tasks below find the differences (`comparing.py`), and then send entries (`copying.py`) or fetch them
(`merger.py`). Entries are applied by version, so a repair can run beside live writes and can be repeated.

* *Bring-up* (owner → joining member): the owner sends live writes from the start, then the differences. It
  reports the replica as complete only if the member missed no live write during the transfer.
* *Settling* (new owner ← other replicas): precedes the first write of each epoch; see `settler.py`.
* *Anti-entropy* (owner ↔ backup): runs periodically, and immediately after the settling.
* *Offers* (any member → owner): after a split or a handover, a member may hold partitions for which the
  table does not list it. It sends that data to the owner, then drops it. This merges the sides of a split.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from random import Random
from typing import Final

from cache.cluster.config.limits import payload_bytes_max
from cache.cluster.ids import Address, MemberId
from cache.cluster.partitions.table import Table
from cache.cluster.replication.ahead import may_have_lost_table
from cache.cluster.replication.chunks import chunks, in_frames
from cache.cluster.replication.commits import Commits
from cache.cluster.replication.comparing import (
    CALL_TIMEOUT,
    DIGEST_BATCH,
    RETRY_INTERVAL,
    Comparer,
    Unequal,
)
from cache.cluster.replication.copying import Copier
from cache.cluster.replication.differences import Key, by_map, difference
from cache.cluster.replication.evictions import victims_of
from cache.cluster.replication.merger import Merger
from cache.cluster.replication.merges import MergeReport, Merges
from cache.cluster.replication.messages import Evictions, KeyVersion, Offer, ShortenTtls
from cache.cluster.replication.ownership import Ownership, after
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.service import ReplicationService
from cache.cluster.replication.settler import Settler
from cache.cluster.replication.transit import lifetime_of, shortened
from cache.cluster.transport.rpc import Peer
from cache.cluster.waiters import wait_for_event
from cache.cluster.wire.messages import Done
from cache.cluster.wire.registry import Reply
from cache.errors import CacheError, UnavailableError
from cache.logs import GuardedLogger
from cache.metrics import Metrics

logger = GuardedLogger(__name__)

REPORT_INTERVAL: Final = 0.3
"""Seconds after which a complete replica is reported again while the table does not list it."""

OFFER_INTERVAL: Final = 1.0
"""Maximum seconds between two checks for orphaned data."""

OFFERS_AT_ONCE: Final = 16
"""Partitions that are offered concurrently. Each takes two round trips, and a leaving member has hundreds."""

NEEDS_REPAIR_INTERVAL: Final = 1.0
"""Seconds between comparisons while some replicas may lack a write."""

STARTS_AT_ONCE: Final = 8
"""Partitions whose bring-up starts in one iteration of the event loop."""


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
        self.merges = Merges()
        self.may_have_unmerged = False
        """Whether a merge is in progress, or has left orphans here."""
        self._comparer = Comparer(replication)
        self.merger = Merger(replication, commits, self.merges, metrics)
        self._settler = Settler(
            replication, commits, self._comparer, self.merger, metrics, self._on_settled
        )
        self._copier = Copier(replication, metrics, self.merger.merge)
        self._bringing_up: dict[MemberId, float] = {}
        """For each joining member that this one fills: when complete replicas were last reported."""
        self._delayed_ttls = replication.delayed_ttls
        self._repairing: set[Ownership] = set()
        """The partitions for which `_repair_alone` is running."""
        self._table_changed = asyncio.Event()
        self._offers_due = asyncio.Event()
        self._anti_entropy_due = asyncio.Event()
        self._keys_sent = metrics.counter("repair.keys_sent")
        self._differences = metrics.counter("repair.partitions_differed")
        self.on_merged: Callable[[MergeReport], None] | None = None
        """Called with the report of a merge that is complete."""
        self._copies_completed = metrics.counter("repair.copies_completed")
        replication.on_table(self._on_table)
        replication.on_repair_needed = self._on_repair_needed
        self._rpc.register(Offer, self._on_offer)
        self._rpc.register(ShortenTtls, self._on_shorten_ttls)

    def start(self) -> None:
        """Begin the background work."""
        self._scope.spawn(self._anti_entropy(), name="anti_entropy")
        self._scope.spawn(self._offer_orphans(), name="offer_orphans")

    def _on_table(self, old: Table, new: Table) -> None:
        self._delayed_ttls.keep(self._replication.replicas)
        self._replication.windows.keep(new.addresses.values())
        self._replication.round_trips.keep(new.addresses.values())
        self._table_changed.set()
        self._offers_due.set()
        if may_have_lost_table(old, new):  # A listed backup may lack writes, or its whole replica.
            self._anti_entropy_due.set()
        if (report := self.merges.follow(old, new)) is not None:
            logger.info("repair.merged report=%s", report)
            if self.on_merged is not None:
                self.on_merged(report)
        self.may_have_unmerged |= self.merges.is_merging
        me = self._replication.member
        rows = [row for row in dict.fromkeys(new.rows) if row.owner == me]
        joining = dict.fromkeys(holder for row in rows for holder in row.joining)
        for holder in joining:
            if holder not in self._bringing_up:
                self._bringing_up[holder] = self._clock.monotonic()
                self._scope.spawn_if_open(self._bring_up(holder), name=f"bring_up.{holder}")
        self._settler.follow_table()

    # -- bring-up ----------------------------------------------------------------------------

    async def _bring_up(self, holder: MemberId) -> None:
        try:
            while todo := self._joining(holder):
                fresh = [owned for owned in todo if holder not in owned.joined]
                self._table_changed.clear()
                await self._complete(holder, fresh)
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

    async def _complete(self, holder: MemberId, owned: Sequence[Ownership]) -> None:
        """Fill the replicas of `holder`, as far as it responds.

        The partitions without a backup all get live writes at once. Their writes would otherwise have a
        single replica throughout the earlier transfers. The others follow batch by batch.
        """
        count = sum(len(one.row.replicas) == 1 for one in owned)  # `_joining` lists them first.
        for group in (owned[:count], *_batches(owned[count:])):
            for batch in await self._activate(holder, group):
                await self._fill(holder, batch)

    async def _activate(
        self, holder: MemberId, group: Sequence[Ownership]
    ) -> list[dict[Ownership, Unequal | None]]:
        """Send `holder` the live writes of a group; return it in batches, with the differences."""
        address = self._replication.address_of(holder)
        # A table may have withdrawn `holder` during an earlier batch. It would then get writes endlessly.
        group = [ownership for ownership in group if holder in ownership.row.joining]
        group = [ownership for ownership in group if self._commits.may_activate(ownership, holder)]
        if address is None:
            return []
        for ownership in group:
            self._commits.sender.activate(ownership, holder)
        unequal: dict[Ownership, Unequal] = {}
        try:
            for batch in _batches(group):
                found = await self._comparer.compare(address, batch)
                unequal.update((one.ownership, one) for one in found)
        except CacheError as error:
            logger.debug("repair.bring_up_failed holder=%s error=%s", holder, error)
            for ownership in group:
                ownership.deactivate(holder)
            return []
        return [{one: unequal.get(one) for one in batch} for batch in _batches(group)]

    async def _fill(self, holder: MemberId, active: Mapping[Ownership, Unequal | None]) -> None:
        """Send `holder` the differences of the partitions whose live writes it still gets."""
        address, owned = self._replication.address_of(holder), self._replication.owned
        batch = [one for one in active if holder in one.holders and owned.get(one.partition) is one]
        if address is None or not batch:
            return
        async with asyncio.TaskGroup() as group:
            for count, one in enumerate(batch, 1):
                group.create_task(self._complete_one(holder, address, one, active[one]))
                if count % STARTS_AT_ONCE == 0:
                    await asyncio.sleep(0)  # Let requests run.
        await self._report(holder)

    async def _complete_one(
        self, holder: MemberId, address: Address, ownership: Ownership, unequal: Unequal | None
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

    # -- one partition, one other replica ----------------------------------------------------

    async def _synchronize(self, found: Unequal, address: Address) -> None:
        """Make the replica at `address` and the local one equal."""
        self._differences.add()
        await _wait_for_writes(found.ownership)
        async with self._slots:
            ownership = found.ownership
            partition, replica, send = ownership.partition, ownership.replica, self._copier.send
            buckets: list[list[int]] = []
            if not found.is_empty:
                buckets = await self._comparer.differing_buckets(partition, replica, address)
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
                theirs = await self._comparer.versions(partition, batch, address)
                mine = replica.versions(batch)
                later, fetch = difference(mine, theirs)
                if self.merges.is_merging:
                    self.merges.compare(mine, theirs)
                await send(ownership, by_map(later), address, round_trip)
                fetch += _evicted_meanwhile(replica, later, theirs)
                await self.merger.fetch(ownership, fetch, address)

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

    def _on_settled(self, ownership: Ownership) -> None:
        self._anti_entropy_due.set()  # Anti-entropy has skipped the partition.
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
            for batch in _batches(owned):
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
            for unequal in await self._comparer.compare(address, ready) if ready else ():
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
            else:
                self.may_have_unmerged = self.merges.is_merging
            # A former owner that stays a backup has no orphan, but may have corrections.
            await self._offer_each(iter(self._delayed_ttls.partitions()))
            if orphans and self.orphans():
                await asyncio.sleep(RETRY_INTERVAL)
                self._offers_due.set()

    async def _offer_each(self, partitions: Iterator[int]) -> None:
        for partition in partitions:
            try:
                await self._hand_on_late_ttls(partition)
                await self._offer(partition)
            except CacheError as error:
                logger.debug("repair.offer_failed partition=%d error=%s", partition, error)

    async def _hand_on_late_ttls(self, partition: int) -> None:
        """Send the next owner of a partition the expiry of the keys that this member has replicated late.

        A replica may still keep them too long, and no comparison would show that.
        """
        replica, now = self._replication.replicas.get(partition), self._clock.monotonic
        table = self._replication.partitions.table
        owner = table.owners[partition]
        if replica is None or owner is None or owner == self._replication.member:
            return
        for address in self._delayed_ttls.addresses(partition):
            late = self._delayed_ttls.take(partition, address)
            try:
                for records in chunks(replica, late, self._config.chunk_bytes, now):
                    message = ShortenTtls(partition, list(map(lifetime_of, records)))
                    await self._rpc.call(table.addresses[owner], message, timeout=CALL_TIMEOUT)
            except CacheError:
                self._delayed_ttls.note(partition, address, late)
                raise

    async def _offer(self, partition: int) -> None:
        table = self._replication.partitions.table
        owner = table.rows[partition].owner
        address = None if owner is None else table.addresses.get(owner)
        if owner is None or address is None or not self._strays(partition):
            return
        replica = self._replication.replicas[partition]
        self._replication.check_may_share(partition, replica)
        comparisons = self._replication.comparisons[partition]
        buckets = await self._comparer.differing_buckets(partition, replica, address)
        round_trip = self._replication.round_trips.to(address)
        for batch in buckets:
            theirs = await self._comparer.versions(partition, batch, address)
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
        table = self._replication.partitions.table
        if self._replication.member not in table.addresses:
            return  # The other side of a split has made this table, and may have had no member for a backup.
        current = table.rows[partition]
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
            return Done()
        now = self._clock.monotonic()
        self.merger.merge(ownership, message.entries, message.operations, now, is_offer=True)
        # Earlier writes count, too. An entry may have lost to one that is then rolled back.
        writes = [one for one in ownership.pending if not one.is_over]
        if writes:
            await after(None, *writes)
        return Done()

    def _on_shorten_ttls(self, message: ShortenTtls, peer: Peer) -> Reply:
        """Correct this replica, and let a repair correct the others. A commit would delay writes."""
        ownership = self._replication.serve(message.partition, merging=True)
        now, replica, late = self._clock.monotonic(), ownership.replica, list[Key]()
        for one in message.lifetimes:
            if (shorter := shortened(replica.entry(one.map, one.key), one, now)) is not None:
                replica.apply(one.map, one.key, shorter)
                late.append((one.map, one.key))
        if late:
            for address in filter(None, map(self._replication.address_of, ownership.holders)):
                self._delayed_ttls.note(message.partition, address, late)
            self._replication.request_repair(message.partition)
        return Done()

    async def _evict(self, ownership: Ownership, evictions: Evictions) -> None:
        if self._replication.hlc.observe(evictions.hlc, self._clock.wall()):
            writes = self._commits.drop(ownership, victims_of(evictions, ownership.replica))
            await asyncio.gather(*(write.future for write in writes if write is not None))


def _batches(owned: Sequence[Ownership]) -> list[Sequence[Ownership]]:
    """Split partitions into the groups that one message compares."""
    return [owned[start : start + DIGEST_BATCH] for start in range(0, len(owned), DIGEST_BATCH)]


def _evicted_meanwhile(
    replica: PartitionReplica, listed: Sequence[Key], theirs: Sequence[KeyVersion]
) -> list[Key]:
    """Return the `listed` keys that were evicted during a transfer, and may be outdated on its recipient.

    A transfer skips an evicted entry, and an eviction removes only its own version. A fetch turns the
    outdated entry into a tombstone, see `PartitionReplica.screen`.
    """
    outdated = {(one.map, one.key): (one.hlc, one.origin) for one in theirs}
    held = ((key, replica.entry(*key)) for key in listed if key in outdated)
    return [key for key, entry in held if entry is None or entry.version < outdated[key]]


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
