"""A graceful leave: everything held here gets its copies elsewhere before goodbye is said.

If nobody is left to take it, it goes to a file for the next members, see `dumps`.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from cache.cluster.consensus import ConsensusService
from cache.cluster.discovery.finder import Finder
from cache.cluster.dumps.service import Dumps
from cache.cluster.ids import Address, MemberId
from cache.cluster.maps.owner import MapOwner
from cache.cluster.membership.service import MembershipService
from cache.cluster.replication.repair import Repair
from cache.cluster.replication.service import ReplicationService
from cache.cluster.wire.messages import StreamPing
from cache.errors import CacheError

logger = logging.getLogger(__name__)

DRAIN_POLL_INTERVAL: Final = 0.02
"""Seconds between two looks at how far a drain is."""

FAREWELL_TIMEOUT: Final = 1.0
"""Seconds for giving a session back; one that is not ends by itself."""


ANSWER_TIMEOUT: Final = 1.0
"""Seconds for a member that stays to show that it is alive, before this one relies on its copies."""

STARTER_PATIENCE: Final = 2.0
"""Seconds that a leave waits for a process of this host that is just starting, to hand over to it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DrainReceipt:
    """Proof of a graceful leave."""

    complete: bool
    """True when every key held here has its copies on other members, or is in a dump for the next ones."""
    partitions: int
    """Partitions held here when the drain began."""
    keys: int
    """Live entries held here when the drain began."""
    seconds: float
    """How long it took."""
    remaining: int
    """Partitions with data that could not be handed over (0 when complete)."""
    queued: int = 0
    """Writes that wait for a store and were handed to nobody (0 when complete); they are lost."""
    voting: int = 0
    """Groups with state in memory in which this member still had a vote (0 when complete)."""
    dumped: int = 0
    """Entries written to a dump, because nobody was left to take them; deletes remembered included."""


class Leaving:
    """Takes this member out of the cluster."""

    def __init__(
        self,
        membership: MembershipService,
        replication: ReplicationService,
        repair: Repair,
        finder: Finder,
        structures: MapOwner,
        consensus: ConsensusService,
        dumps: Dumps,
    ) -> None:
        self._membership = membership
        self._replication = replication
        self._repair = repair
        self._finder = finder
        self._behind = structures.behind
        self._through = structures.through
        self._consensus = consensus
        self._dumps = dumps

    async def hand_over(self) -> DrainReceipt:
        """Hand every copy over within `config.leave_timeout`, then leave."""
        clock, copies = self._replication.clock, self._replication.copies
        started_at = clock.monotonic()
        held = [copy for copy in copies.values() if copy.entry_count]
        keys = sum(copy.value_count for copy in held)
        deadline = started_at + self._replication.config.leave_timeout
        # What waits for a store goes there first, for half of the time: the rest moves with its partition.
        await self._behind.flush(started_at + self._replication.config.leave_timeout / 2)
        self._dumps.begin_leave()
        self._membership.announce_leaving()
        await self._until_taken(deadline)
        is_last = not self._has_successor()
        dumped = await self._dump()
        if dumped is None:
            await self._behind.flush(deadline)  # Nobody is left to take it.
        is_safe = is_last and dumped is not None
        # Deletes matter only to members that stay.
        is_safe = is_safe or (is_last and not any(copy.value_count for copy in copies.values()))
        remaining = 0 if is_safe else self._remaining_with_data()
        queued = 0 if is_safe else self._behind.waiting()
        if (remaining or queued) and not is_last:
            logger.warning(
                "leaving.incomplete partitions=%d queued=%d: not handed over within leave_timeout=%.0f s",
                *(remaining, queued, self._replication.config.leave_timeout),
            )
        voting = len(self._consensus.voting(with_state=True))
        await self._consensus.close_sessions(FAREWELL_TIMEOUT)
        await self._finder.withdraw()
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

    async def _until_taken(self, deadline: float) -> None:
        """Return when nothing needs this member any more, when nobody can take it, or at the deadline."""
        clock = self._replication.clock
        patient_until = min(deadline, clock.monotonic() + STARTER_PATIENCE)
        # Unrelated things can end the wait, so that it looks from time to time.
        while clock.monotonic() < deadline:
            if not self._is_needed():
                if await self._is_answered():
                    return
            elif not self._has_successor():
                # Who starts now may take it. Nobody starts any more once that is settled.
                is_held = self._finder.hold_starts(self._membership.addresses())
                if is_held or clock.monotonic() >= patient_until:
                    return
            await asyncio.sleep(DRAIN_POLL_INTERVAL)

    async def _dump(self) -> int | None:
        """Write what nobody took to a dump; return how many entries, None if they are in none."""
        if self._remaining_with_data():
            self._through.invalidate_unfinished()
            return await self._dumps.write()
        await self._dumps.note()
        return 0

    async def _is_answered(self) -> bool:
        """Return whether this member may take its copies away: nobody counts on them, or a heir lives.

        The table lists copies here to the end only if fewer members stay than there should be copies. The one
        that took everything may have died since, and nobody has noticed yet.
        """
        if not self._replication.partitions.table.held_by(self._replication.member):
            return True
        for member, address in self._staying().items():
            with suppress(CacheError):
                question = StreamPing(target=member)
                await self._replication.rpc.call(address, question, timeout=ANSWER_TIMEOUT)
                return not self._is_needed()
        return False

    def _is_needed(self) -> bool:
        return bool(self._remaining() or self._consensus.voting())

    def _remaining(self) -> int:
        """Partitions that still need this member."""
        return len(self._listed()) + len(self._repair.orphans())

    def _remaining_with_data(self) -> int:
        copies = self._replication.copies
        with_data = [p for p in self._listed() if p in copies and copies[p].entry_count]
        return len(with_data) + len(self._repair.orphans())

    def _listed(self) -> list[int]:
        """Partitions of which this member has a copy, and members that stay fewer than they could have."""
        table, staying = self._replication.partitions.table, self._staying()
        copies = min(self._replication.config.replica_count, len(staying))
        return [
            partition
            for partition in table.held_by(self._replication.member)
            if (row := table.rows[partition]).owner not in staying
            or sum(holder in staying for holder in row.replicas) < copies
        ]

    def _has_successor(self) -> bool:
        return bool(self._staying())

    def _staying(self) -> dict[MemberId, Address]:
        """Members that can take what is held here, and where they listen."""
        return {
            member.id: member.address
            for member in self._membership.members()
            if member.id != self._replication.member and not member.leaving and member.holds_data
        }
