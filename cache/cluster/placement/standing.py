"""`Standing`: one member's tables, promises and leases. They decide what it may serve. Pure.

An owner serves a partition while both its tables say so, a round has confirmed it, and each backup that is in
sync has granted it a lease. Such a backup takes no table without the owner until that lease has ended.
Source: Lin, Yang, Zhang and Zhou, "PacificA", 2008.
"""

from __future__ import annotations

import math

from cache.cluster.ids import Address, MemberId
from cache.cluster.placement.messages import Commit, Gather, Report, Store
from cache.cluster.placement.table import Seat, Table
from cache.cluster.placement.timing import ABSENCE, CONFIRMED, DRIFT, Timing


class Standing:
    """The state of one member. Instants are those of its monotonic clock.

    Args:
        member: its id.
        stored: the table that its store has, and whether that is known to have taken effect.
    """

    def __init__(
        self, member: MemberId, stored: tuple[Table, bool] | None, timing: Timing, now: float
    ) -> None:
        self._me = member
        self._timing = timing
        self.stored: Table | None = stored[0] if stored else None
        """The newest table. Its round may not have ended."""
        self.is_effective = stored is not None and stored[1]
        self.effective: Table | None = None
        """The table by which this member acts. It has been present in all tables since."""
        self.promised = (self.stored.version if self.stored else 0), MemberId("")
        self.refusal: str | None = None
        """Why this member's side may not serve, as of the last round."""
        self.gathered_at = self.committed_at = -math.inf
        self._confirmed_until = -math.inf
        # An earlier process may have granted leases that this one does not know.
        earlier = self.stored.present if self.stored else ()
        self._granted = dict.fromkeys(earlier, now + timing.lease)
        self._held: dict[MemberId, float] = {}
        self._witnessed: dict[MemberId, None] = {}
        self._is_courted = self._has_met_founder = False
        self._seen_at = now
        self._stalled_at = self._founded_at = -math.inf

    def tick(self, now: float) -> None:
        """Notice a pause. Call it often."""
        if now - self._seen_at > self._timing.stall:
            self._stalled_at = now
        self._seen_at = now

    # -- rounds --------------------------------------------------------------------------------

    def report(self, message: Gather, seat: Seat, now: float, cluster_now: float) -> Report:
        """Promise if possible, and return this machine's part of a report."""
        self.tick(now)
        ballot = message.version, message.coordinator
        was_courted = self._is_courted
        if message.version > self.promised[0] or ballot == self.promised:
            self.promised, self.gathered_at = ballot, now
            self._is_courted |= (
                self.effective is not None and ballot[1] not in self.effective.present
            )
        table_id = self.stored.id if self.stored else 0
        return Report(
            seat,
            self.promised,
            table_id,
            None if table_id == message.known else self.stored,
            cluster_now,
            self.is_effective,
            self.is_serving(now),
            self._stalled_at > self.committed_at,
            tuple(self._witnessed),
            was_courted=was_courted,
            is_founder=now - self._founded_at < ABSENCE,
            has_met_founder=self._has_met_founder,
        )

    def store(self, message: Store, now: float) -> float | None:
        """Keep a table, and return `Stored.wait`. Return None if another round has overtaken it."""
        table = message.table
        if (table.version, table.coordinator) != self.promised:
            return None
        self.stored, self.is_effective = table, False
        seat = table.present.get(self._me)
        if self.effective is not None and (seat is None or seat.since > self.effective.version):
            self.effective = None
        self._granted = {
            member: until
            for member, until in self._granted.items()
            if until > now and member not in message.ended
        }
        ends = [until for member, until in self._granted.items() if member not in table.present]
        return max(ends, default=now) - now

    def commit(self, message: Commit) -> bool:
        """End a round. Return False if another has overtaken it."""
        if (message.version, message.coordinator) != self.promised:
            return False
        if message.refusal is not None:
            self.refusal, self._confirmed_until = message.refusal, -math.inf
            self._has_met_founder |= message.has_founder
            return True
        if self.stored is None or self.stored.id != message.table_id:
            return False
        if not self.is_effective and not self.stored.ancestors:
            self._founded_at = self.gathered_at
        self.is_effective, self.refusal, self.committed_at = True, None, self.gathered_at
        self.effective = self.stored if self._me in self.stored.present else None
        self._confirmed_until, self._is_courted = self.gathered_at + CONFIRMED, False
        self._has_met_founder, present = False, self.stored.present
        self._held = {member: until for member, until in self._held.items() if member in present}
        self._witnessed = {member: None for member in self._witnessed if member in present}
        return True

    # -- leases --------------------------------------------------------------------------------

    def grant(self, member: MemberId, version: int, now: float) -> bool:
        """Grant a lease, unless the member may have missed a table."""
        present = self.stored.present if self.stored else {}
        if self._me not in present or member not in present or version < present[member].since:
            return False
        self._granted[member] = now + self._timing.lease
        return True

    def take_lease(self, member: MemberId, asked_at: float) -> None:
        """Note that a member has granted the lease that was requested at `asked_at`."""
        until = asked_at + self._timing.lease * DRIFT
        self._held[member] = max(until, self._held.get(member, until))

    def holds_lease_of(self, member: MemberId, now: float) -> bool:
        """Return whether a member's lease has not ended."""
        return self._held.get(member, -math.inf) > now

    def note_end(self, address: Address, now: float) -> None:
        """Note that the process at an address has ended. Within its lease, it has no table of its own."""
        for member, seat in (self.stored.present if self.stored else {}).items():
            if seat.address == address and self.holds_lease_of(member, now):
                self._witnessed[member] = None

    # -- serving -------------------------------------------------------------------------------

    def is_serving(self, now: float) -> bool:
        """Return whether a recent round has confirmed this member's table."""
        return self.effective is not None and now < self._confirmed_until

    def is_owner(self, member: MemberId, partition: int) -> bool:
        """Return whether one of this member's tables has `member` as the owner, and this one as a holder."""
        rows = (table.rows[partition] for table in (self.effective, self.stored) if table)
        return any(row.owner == member and self._me in row.holders for row in rows)

    def serves_until(self, partition: int) -> float:
        """Return the instant until which this member may serve a partition."""
        if self.effective is None or self.stored is None:
            return -math.inf
        row, coming = self.effective.rows[partition], self.stored.rows[partition]
        if not row.owner == coming.owner == self._me or row.born != coming.born:
            return -math.inf
        if row.healing or coming.healing:
            return -math.inf
        until = self._confirmed_until
        for member in row.replicas[1:]:
            until = min(until, self._held.get(member, -math.inf))
        return until
