"""Graceful shutdown: a member migrates its partitions to other members before it leaves.

If no other member can take them, it writes a dump for the next start, see `dumps`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from cache.cluster.consensus import ConsensusService
from cache.cluster.discovery.finder import Finder
from cache.cluster.dumps.footprint import Footprint
from cache.cluster.dumps.service import Dumps
from cache.cluster.ids import Address, MemberId
from cache.cluster.maps.owner import MapOwner
from cache.cluster.membership.members import MemberState
from cache.cluster.membership.service import MembershipService
from cache.cluster.partitions.table import Table
from cache.cluster.replication.messages import RetireBackup
from cache.cluster.replication.ownership import Unconfirmed
from cache.cluster.replication.repair import Repair
from cache.cluster.replication.service import ReplicationService
from cache.cluster.routing.pacing import Pacer
from cache.coroutines import run_at_once
from cache.errors import CacheError
from cache.exits.deadline import STEP_TIMEOUT, ExitDeadline
from cache.exits.supervisor import migration_seconds_max, send_heartbeats_during
from cache.logs import GuardedLogger

logger = GuardedLogger(__name__)

HANDOVER_SECONDS: Final = 2.0
"""Seconds after a handover in which the former owner's last flush also waits for that partition's queue.
In a full stop, the new owner may leave before it receives its table.
"""

DRAIN_POLL_INTERVAL: Final = 0.02
"""Seconds between two checks of a drain's progress."""

SESSIONS_TIMEOUT: Final = 1.0
"""Seconds for closing the consensus sessions. A session that stays open expires by itself."""

RESPONSE_TIMEOUT: Final = 1.0
"""Seconds that a leave waits for each response of the coordinator. `RetireBackup` gets at least as long."""

STORE_CALLS_TIMEOUT: Final = 3.0
"""Seconds that a leave waits for running writes to stores. The server may soon kill the worker."""

STARTER_TIMEOUT: Final = 2.0
"""Seconds that a leave waits for the next starting process, to hand over to it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DrainReceipt:
    """The result of a graceful shutdown."""

    complete: bool
    """Whether every key held here is replicated on other members, or was dumped by the last members."""
    partitions: int
    """Partitions held here when the drain began."""
    keys: int
    """Live entries held here when the drain began."""
    seconds: float
    """The duration of the drain."""
    remaining: int
    """Partitions with data whose migration or replication was not confirmed (0 when complete)."""
    queued: int = 0
    """Queued writes that reached neither their store nor another member; lost unless `dumped` has them."""
    voting: int = 0
    """Groups with state in memory in which this member still had a vote (0 when complete)."""
    dumped: int = 0
    """Entries written to a dump because no member could take them, tombstones included."""


class Leaving:
    """Takes this member out of the cluster."""

    def __init__(
        self,
        membership: MembershipService,
        replication: ReplicationService,
        repair: Repair,
        finder: Finder,
        map_owner: MapOwner,
        consensus: ConsensusService,
        dumps: Dumps,
        pacer: Pacer,
    ) -> None:
        self._membership = membership
        self._replication = replication
        self._repair = repair
        self._finder = finder
        self._stores = map_owner.stores
        self._behind = map_owner.behind
        self._through = map_owner.through
        self._consensus = consensus
        self._dumps = dumps
        self._pacer = pacer
        self._is_unconfirmed = False
        """Whether the leave ends without the confirmation of `_may_leave`. No other replica counts then."""
        self._idle: asyncio.Task[None] | None = None
        """A task that does nothing. Its cancellation shows that the member's other tasks have ended, too."""
        self._has_announced = False
        self._has_dumped = False
        self._demoted_at: dict[int, float] = {}
        """The instant at which this member last lost the ownership of each partition."""
        replication.on_table(self._note_demotions)

    def _note_demotions(self, old: Table, new: Table) -> None:
        me, now = self._replication.member, self._replication.clock.monotonic()
        for partition in new.changed_since(old):
            if old.owners[partition] == me != new.owners[partition]:
                self._demoted_at[partition] = now

    def start(self) -> None:
        """Begin to detect a cancellation of all tasks, as at the end of `asyncio.run`."""

        async def idle() -> None:
            await asyncio.Event().wait()

        self._idle = self._replication.scope.spawn(idle(), name="idle")

    @property
    def has_tasks(self) -> bool:
        """Whether the member's tasks still run."""
        return self._idle is None or not self._idle.cancelling()

    def dump_at_once(self) -> None:
        """Write the dump of an interrupted `hand_over`. This never suspends, so nothing can cancel it."""
        if self._has_dumped:
            return
        self._is_unconfirmed = True
        self._dumps.writer.is_urgent = True
        if not self._has_announced:
            self._dumps.writer.measure()
            self._announce()
        run_at_once(self._dump())
        self._has_dumped = True

    def dump_unfinished_start(self, *, reason: str | None = None) -> None:
        """Dump the entries that a starting member has taken over, at most once. This never suspends.

        Args:
            reason: why the start cannot finish, for a warning; None if the event loop ends.
        """
        if self._has_dumped:
            return
        if reason is not None:
            count = sum(one.entry_count > 0 for one in self._replication.replicas.values())
            logger.warning(
                "leaving.incomplete partitions=%d queued=0: not handed over, because %s",
                *(count, reason),
            )
        self._dumps.writer.is_urgent = True
        self._through.invalidate_unfinished()
        run_at_once(self._dumps.give_up_start())
        self._has_dumped = True

    def dump_without_loop(self) -> bool:
        """Write the dump that the end of the event loop has prevented or interrupted.

        After a stall of `tombstone_lifetime`, this writes nothing, because the dump could restore keys
        that other members have deleted meanwhile.

        Returns:
            Whether the caller must now stop this member, which may not serve again.
        """
        if self._has_dumped or self._dumps.folder.path is None:
            return False
        if (stalls := self._replication.partitions.stalls).may_be_outlived:
            if self._has_live_entries():
                logger.warning(
                    "cache.not_closed: entries may be lost, because the event loop has been stopped or"
                    " blocked for %.0f s, which is too long for a dump. Call close() before such a pause",
                    stalls.seconds,
                )
            return False
        self._is_unconfirmed = True
        if self._needs_dump():
            self._dumps.write_without_loop()
        return True

    async def hand_over(self) -> DrainReceipt:
        """Migrate all replicas within `config.leave_timeout`, then leave the cluster.

        1. Report the close, and start the paced calls. Flush the write-behind queues. Wait until the owners
           have those that a merge has left here, and until the members that stay serve and have room.
        2. Announce the leave, so that the coordinator moves the partitions. Serve until they have moved.
        3. Wait for the running writes to stores. Dump the entries that no member took.
        4. Stop serving. Flush the write-behind queues again if no member or dump has taken them.
        5. Wait until the backups have all acknowledged writes.
        6. In a full stop, send the table to those that need it. Withdraw from discovery, and leave.
        """
        clock, replicas = self._replication.clock, self._replication.replicas
        started_at = clock.monotonic()
        held = [replica for replica in replicas.values() if replica.entry_count]
        keys = sum(replica.live_total(started_at) for replica in held) - self._behind.queued()
        timeout = self._reserve_time()
        deadline, footprint = started_at + timeout, self._begin_closing()
        await self._pacer.flush(timeout / 4)
        # Flush the write-behind queues for up to half of the time. The rest moves with its partition.
        await self._behind.flush((started_at + deadline) / 2, is_last_chance=False)
        await self._until_queues_offered((started_at + deadline) / 2)
        await self._dumps.until_starters_serve((clock.monotonic() + deadline) / 2)
        self._dumps.is_flushing = False
        await self._until_capacity(footprint, (clock.monotonic() + deadline) / 2)
        self._announce()
        relied_on, deadline = await self._migrate_then_pause_stores(deadline)
        is_last = not self.has_successor()
        dumped = await self._dump()
        self._has_dumped = True
        # Stop serving: no dump would keep a later write, and successors write without notifying this member.
        self._replication.retire()
        if dumped is None:  # No member or dump takes the queues, which cannot grow any more.
            await self._flush_last_writes(deadline, is_last=is_last)
        is_safe = is_last and (dumped is not None or not self._has_live_entries())
        remaining = 0 if is_safe else self._remaining_with_data()
        queued = 0 if is_safe else self._behind.waiting()
        if is_last and not is_safe:
            queued += self._queued_for_dead_owners()
        voting = len(self._consensus.voting(with_state=True))
        await self._consensus.close_sessions(SESSIONS_TIMEOUT)
        remaining = max(remaining, relied_on, await self._until_replicated(deadline))
        if (remaining or queued) and not is_last:
            in_time = (
                f"within {timeout:.3g} s. Raise leave_timeout, and the server's time for a stop"
            )
            if dumped:
                in_time += ". The rest is in a dump, which a member on this host must load"
            logger.warning(
                "leaving.incomplete partitions=%d queued=%d: not handed over %s",
                *(remaining, queued, in_time if self.has_tasks else "before the event loop ended"),
            )
        elif queued:
            logger.warning(
                "leaving.incomplete partitions=%d queued=%d: no store, member or dump has taken these writes",
                *(remaining, queued),
            )
        await self._share_table(deadline, is_last=is_last)
        await self._finder.withdraw()
        await self._replication.rpc.until_replies_are_sent(deadline)  # The leave ends all calls.
        await self._membership.leave()
        return DrainReceipt(
            complete=remaining == queued == voting == 0,
            partitions=len(held),
            keys=keys,
            seconds=clock.monotonic() - started_at,
            remaining=remaining,
            queued=queued,
            voting=voting,
            dumped=dumped or 0,
        )

    async def _share_table(self, deadline: float, *, is_last: bool) -> None:
        """In a full stop, send the table to the dropped backups. With stores, send it to all leaving members.

        A backup that has missed its removal would otherwise take over, and migrate its outdated replica to a
        joining member.
        """
        replication = self._replication
        timeout = deadline - replication.clock.monotonic()
        if is_last and timeout > 0:
            await replication.partitions.deliver_table(replication.dropped_backups(), timeout)
        if replication.config.stores and not self.has_successor():
            await replication.partitions.share_table()

    def _reserve_time(self) -> float:
        """Return the seconds for the migration, and make the exit and the server wait that long.

        That is `leave_timeout`, or less if this member can dump and the server's kill would prevent that.
        A migration needs the member's tasks. If they were cancelled, the leave has no time and dumps at once.
        """
        timeout = self._replication.config.leave_timeout if self.has_tasks else 0.0
        if self._dumps.folder.path is not None:
            timeout = min(timeout, migration_seconds_max())
        ExitDeadline.postpone(timeout)
        # A worker that still serves requests resets a postponed heartbeat.
        if task := asyncio.current_task():
            send_heartbeats_during(task, timeout + STEP_TIMEOUT)
        return timeout

    def _begin_closing(self) -> Footprint:
        """Report that this member closes, and return the size of the cluster's entries.

        The other members may leave as soon as they learn that. The size and the share of the limits must
        therefore be recorded first.
        """
        footprint = self._dumps.writer.measure()
        self._replication.budget.set_share_floor()
        self._dumps.is_closing = self._dumps.is_flushing = True
        return footprint

    def _announce(self) -> None:
        self._has_announced = True
        self._dumps.begin_leave()
        self._membership.announce_leaving()

    async def _until_queues_offered(self, deadline: float) -> None:
        """Wait until the owners have the queued writes that a merge has left in replicas here.

        This precedes the announcement. Members that stop together then hand over to this one, instead of
        leaving it with queues that only an owner may flush.
        """
        clock, standing = self._replication.clock, self._membership.standing
        while clock.monotonic() < deadline:
            if not (standing().has_quorum and self._has_unmerged_queue()):
                return
            await asyncio.sleep(DRAIN_POLL_INTERVAL)

    async def _until_capacity(self, footprint: Footprint, deadline: float) -> None:
        """Keep serving until enough members stay to take the entries, or none stays; see `dumps.footprint`.

        This precedes the announcement, because the coordinator then moves the entries to any member.
        For the same reason, a full stop waits for a member that still flushes.
        """
        clock, config = self._replication.clock, self._replication.config
        if footprint.members_needed(config, replaced=footprint.member_count) == 1:
            return
        before: set[MemberId] = set()
        changed_at = clock.monotonic()
        while True:
            closing = await self._dumps.closing_members()
            staying = self._staying().keys() - closing.keys()
            needed = footprint.members_needed(config, replaced=len(closing) + 1)
            if len(staying) >= needed:
                return
            now = clock.monotonic()
            awaits_flush = now < deadline and any(one.is_flushing for one in closing.values())
            if not (staying or awaits_flush) and self._finder.hold_starts(
                self._membership.addresses()
            ):
                return
            if staying != before or (awaits_flush and not staying):
                before, changed_at = staying, now
            if now >= min(deadline, changed_at + STARTER_TIMEOUT):
                break
            await asyncio.sleep(DRAIN_POLL_INTERVAL)
        self._replication.budget.remove_share_floor()
        logger.warning(
            "leaving.few_members staying=%d needed=%d: the other members may lack room, and evict. Start the"
            " successors first, or set defer_backups=true, which omits backups for up to a minute."
            " In a full stop, stop all members together, and give data=false to scripts that stay",
            *(len(staying), needed),
        )

    async def _migrate_then_pause_stores(self, deadline: float) -> tuple[int, float]:
        """Run `_until_taken`, and then pause the writes to stores while this member can still commit them.

        Returns:
            The result of `_until_taken`, and `deadline` plus the time of the pause. The write-behind queues
            grow meanwhile, so the last flush must keep its time.
        """
        relied_on = await self._until_taken(deadline)
        paused_seconds = await self._pause_stores()
        if paused_seconds:  # A successor may have joined during the pause.
            may_migrate = self.has_successor() and self._replication.clock.monotonic() < deadline
            if may_migrate:
                self._stores.resume_writes()
            relied_on = await self._until_taken(deadline)
            if may_migrate:
                paused_seconds += await self._pause_stores()
        return relied_on, deadline + paused_seconds

    async def _pause_stores(self) -> float:
        """Run `Stores.pause_writes` for `STORE_CALLS_TIMEOUT`, or less before gunicorn's kill."""
        timeout = min(STORE_CALLS_TIMEOUT, migration_seconds_max() / 2)
        return await self._stores.pause_writes(timeout if self.has_tasks else 0.0)

    async def _until_taken(self, deadline: float) -> int:
        """Wait until this member is no longer needed, no member can replace it, or the deadline passes.

        If the deadline passes before `_may_leave` agrees, the table here may be outdated. The leave is then
        unconfirmed, even if that table needs this member only for empty partitions.

        Returns:
            The number of partitions whose write quorum may still rely on this backup at `deadline`.
        """
        clock = self._replication.clock
        starter_deadline = min(deadline, clock.monotonic() + STARTER_TIMEOUT)
        may_leave = False
        # Later joiners are not awaited, because they may be waiting for this member to go.
        joiners = self._membership.joiners()
        # Poll, because several unrelated events can end the wait.
        while clock.monotonic() < deadline:
            if not self._is_needed():
                may_leave = await self._may_leave()
                if may_leave and await self._retire_backups(deadline):
                    return 0
            elif not (self.has_successor() or self._is_any_expected(joiners)):
                # A process that is starting may take the data. Once starts are held, no other can appear.
                is_held = self._finder.hold_starts(self._membership.addresses())
                if is_held or clock.monotonic() >= starter_deadline:
                    return 0
            await asyncio.sleep(DRAIN_POLL_INTERVAL)
        self._is_unconfirmed = not may_leave
        return sum(map(len, self._backups().values()))

    def _is_any_expected(self, joiners: Mapping[MemberId, float]) -> bool:
        """Return whether one of `joiners` may still become a member. It would find no entries later."""
        now = self._replication.clock.monotonic()
        return any(now < joiners[one] and self._membership.member(one) is None for one in joiners)

    async def _flush_last_writes(self, deadline: float, *, is_last: bool) -> None:
        """Flush the write-behind queues. A last member also waits for those that it cannot flush yet.

        Members that stop together may have begun a handover. The old owner has then stopped flushing, and the
        new one lacks the table or still compares the replicas. Both stay until one has flushed the queue.
        The backup of a dead owner stays until a table names the next owner.
        """
        since = self._replication.clock.monotonic() - HANDOVER_SECONDS
        self._stores.resume_writes()
        while True:
            await self._behind.flush(deadline, is_last_chance=True)
            may_wait = is_last and self._replication.clock.monotonic() < deadline
            if not (may_wait and self._membership.standing().has_quorum):
                break
            if not (self._has_recent_queue(since) or self._queued_for_dead_owners()):
                break
            await asyncio.sleep(DRAIN_POLL_INTERVAL)
        await self._pause_stores()

    def _has_recent_queue(self, since: float) -> bool:
        """Return whether a partition that this member has owned after `since` has queued writes here.

        Other backups of a live owner do not wait. They may lag, and would overwrite its last flush.
        """
        replicas, owned = self._replication.replicas, self._replication.owned
        held = self._replication.partitions.table.held_by(self._replication.member)
        recent = (p for p in held if p in owned or self._demoted_at.get(p, -math.inf) >= since)
        return any(self._behind.queued_in(replicas[p]) for p in recent if p in replicas)

    async def _until_replicated(self, deadline: float) -> int:
        """Wait until the backups have the writes that a lower write quorum has acknowledged without them.

        A backup is promoted when this member leaves. It serves and dumps its replica as the latest one.

        Returns:
            The number of partitions in which a backup still lacked a write at `deadline`.
        """
        now, owned = self._replication.clock.monotonic, self._replication.owned.values()
        while self._replication.has_lower_quorum:
            lagging = sum(any(map(self._is_awaited, one.pending)) for one in owned)
            if not lagging or now() >= deadline:
                return lagging
            await asyncio.sleep(DRAIN_POLL_INTERVAL)
        return 0

    def _is_awaited(self, write: Unconfirmed) -> bool:
        """Return whether `write` waits for a holder that has not left.

        A holder that has left can stay in `waiting`, because no table removes it below the member quorum.
        """
        holders = map(self._membership.member, write.waiting)
        return any(one is None or one.state is not MemberState.LEFT for one in holders)

    async def _retire_backups(self, deadline: float) -> bool:
        """Request that the owners stop relying on this member's backups; return whether all have agreed.

        The owners' new writes then wait for all holders. Without the agreement, a single crash after the
        leave could lose an acknowledged write that slower backups still lack.
        """
        backups = self._backups()
        timeout = max(RESPONSE_TIMEOUT, deadline - self._replication.clock.monotonic())

        async def agrees(owner: MemberId, partitions: list[int]) -> bool:
            with suppress(CacheError):
                if address := self._replication.address_of(owner):
                    request = RetireBackup(partitions)
                    await self._replication.rpc.call(address, request, timeout=timeout)
                    return True
            return False

        if not backups:
            return True
        responses = await asyncio.gather(*(agrees(*pair) for pair in backups.items()))
        # An owner may have died or lost another backup while the others responded.
        return all(responses) and backups == self._backups() and not self._is_needed()

    def _backups(self) -> dict[MemberId, list[int]]:
        """Return, for each owner that stays, the partitions whose write quorum may rely on this backup."""
        if not self._replication.has_lower_quorum:
            return {}
        table, staying = self._replication.partitions.table, self._staying()
        backups: dict[MemberId, list[int]] = {}
        for partition, row in enumerate(table.rows):
            if self._replication.member in row.replicas[1:] and row.replicas[0] in staying:
                backups.setdefault(row.replicas[0], []).append(partition)
        return backups

    async def _dump(self) -> int | None:
        """Dump the entries that no member took; return their number, or None if they were not saved."""
        if self._needs_dump():
            self._through.invalidate_unfinished()  # While this member serves, it reaches the backups.
            return await self._dumps.write()
        await self._dumps.write_after_migration()
        return 0

    async def _may_leave(self) -> bool:
        """Return whether this member may leave: the table no longer lists it, or the coordinator confirms.

        The table can list a member that is no longer needed in two cases. If fewer than `replica_count`
        members stay, the coordinator's response shows that a successor is alive. If this member has just
        joined, the coordinator must learn of the leave before this member checks the table. Otherwise:

        1. The table here lists this member as a new backup, so it seems free to leave.
        2. The coordinator makes this member the owner, and removes the former owner from the row.
        3. This member leaves. The partition counts as lost, and another member serves it empty.
        """
        partitions = self._replication.partitions
        if not partitions.table.held_by(self._replication.member):
            return True
        coordinator = partitions.coordinator_id()
        address = self._staying().get(coordinator)
        if address is None:  # No member with data stays, because `elect` would prefer it.
            return False
        try:
            await self._membership.send_record(address, timeout=RESPONSE_TIMEOUT)
        except CacheError:
            return False
        is_current = await partitions.confirm(RESPONSE_TIMEOUT)
        return is_current and coordinator == partitions.coordinator_id() and not self._is_needed()

    def _has_live_entries(self) -> bool:
        """Return whether a replica here has an entry. Tombstones matter only to members that stay."""
        now = self._replication.clock.monotonic()
        return any(replica.live_total(now) for replica in self._replication.replicas.values())

    def _queued_for_dead_owners(self) -> int:
        """Count the queued writes in backups whose owner has died. Only an owner flushes a queue.

        The table keeps such an owner below the member quorum, and while this member checks it after a stall.
        """
        rows, count = self._replication.partitions.table.rows, 0
        for partition, replica in self._replication.replicas.items():
            if (owner_id := rows[partition].owner) is not None:
                owner = self._membership.member(owner_id)
                if owner is None or owner.state is MemberState.DEAD:
                    count += self._behind.queued_in(replica)
        return count

    def _has_unmerged_queue(self) -> bool:
        """Return whether a replica here may have queued writes that its owner lacks.

        During a merge, that includes joining replicas, because their owners have yet to fetch the entries.
        """
        replicas, partitions = self._replication.replicas, self._repair.orphans()
        if self._repair.merges.is_merging:
            rows, me = self._replication.partitions.table.rows, self._replication.member
            partitions += [p for p in replicas if me in rows[p].joining]
        return any(self._behind.queued_in(replicas[p]) for p in partitions)

    def _is_needed(self) -> bool:
        # The leave polls this, so it stops at the first partition.
        is_listed = next(self._listed(), None) is not None
        return is_listed or bool(self._repair.orphans() or self._consensus.voting())

    def _remaining_with_data(self) -> int:
        replicas = self._replication.replicas
        with_data = [p for p in self._listed() if p in replicas and replicas[p].entry_count]
        return len(with_data) + len(self._repair.orphans())

    def _needs_dump(self) -> bool:
        """Return whether entries or operations that callers may retry would be lost without a dump."""
        replicas = self._replication.replicas
        return bool(self._remaining_with_data()) or any(
            replicas[p].operations.all() for p in self._listed() if p in replicas
        )

    def _listed(self) -> Iterator[int]:
        """Return the partitions held here that lack an owner or replicas among the staying members."""
        table = self._replication.partitions.table
        staying = {} if self._is_unconfirmed else self._staying()
        wanted = min(self._replication.partitions.replica_count(), len(staying))
        me = self._replication.member
        return (
            partition
            for partition, row in enumerate(table.rows)
            if me in row.replicas or me in row.joining
            if row.owner not in staying or sum(one in staying for one in row.replicas) < wanted
        )

    def has_successor(self) -> bool:
        """Return whether another member stays that can take this member's data."""
        return bool(self._staying())

    def _staying(self) -> dict[MemberId, Address]:
        """Return the members that can take this member's data, with their addresses."""
        return {
            member.id: member.address
            for member in self._membership.members()
            if member.id != self._replication.member and not member.leaving and member.holds_data
        }
