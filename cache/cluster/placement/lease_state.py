"""`LeaseState`: one member's tables, promises and leases. They decide what it may serve. Pure.

An owner serves a partition while both its tables say so, a round has confirmed it, and it holds a lease from
each replica that could take its place. A member grants none to one that its stored table omits, and that
table takes effect only a lease later. Source: Lin, Yang, Zhang and Zhou, "PacificA", 2008.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from cache.cluster.ids import Address, MemberId
from cache.cluster.membership.discovery.listing import CONFIRMED, Listing
from cache.cluster.placement.differences import TableDifference, applied
from cache.cluster.placement.messages import Commit, MemberReport, Prepare
from cache.cluster.placement.table import MemberEntry, Table
from cache.cluster.placement.timing import DRIFT, Timing
from cache.cluster.placement.voters import LEASED_VOTERS_MAX, is_quorum


class LeaseState:
    """The state of one member. Instants are those of its monotonic clock.

    Args:
        member: its id.
        stored: the table that its store has, and whether that is known to have taken effect.
        promised: the highest version that an earlier process with this store has promised.
    """

    def __init__(
        self, member: MemberId, stored: tuple[Table, bool] | None, promised: int, timing: Timing
    ) -> None:
        self._me = member
        self._timing = timing
        self.stored: Table | None = stored[0] if stored else None
        """The newest table. Its round may not have ended."""
        self.is_effective = stored is not None and stored[1]
        self.effective: Table | None = None
        """The table by which this member acts. It has been present in all tables since."""
        self.promised = max(promised, self.stored.version if self.stored else 0), MemberId("")
        self.refusal: str | None = None
        """Why this member's side may not serve, as of the last round."""
        self.prepared_at = self.committed_at = self.refused_at = -math.inf
        """When the last round began, the last that succeeded, and the last that refused."""
        self._confirmed_until = self._quorum_until = -math.inf
        self._held: dict[MemberId, float] = {}
        self._caught_up: set[MemberId] = set()
        """The joining replicas that a table in the making may list as in sync."""
        self._closed_at: dict[MemberId, float] = {}
        self._ended: dict[MemberId, bool] = {}
        self._listed_at = -math.inf
        self._has_lapsed = False

    # -- rounds --------------------------------------------------------------------------------

    @property
    def is_in_round(self) -> bool:
        """Whether the last round has neither succeeded nor refused."""
        return self.prepared_at > max(self.committed_at, self.refused_at)

    def prepare(
        self, message: Prepare, entry: MemberEntry, listing: Listing, now: float, cluster_now: float
    ) -> MemberReport:
        """Promise if possible, and return this machine's part of a report."""
        ballot = message.version, message.coordinator
        if message.version > self.promised[0] or ballot == self.promised:
            self.promised, self.prepared_at = ballot, now
        if self.stored is not None and now - max(self._listed_at, self.committed_at) > CONFIRMED:
            self._has_lapsed = True
        if self.stored is None or any(address in listing.answer for address in listing.own):
            self._listed_at = now
        table_id = self.stored.id if self.stored else 0
        return MemberReport(
            entry,
            self.promised,
            table_id,
            None if table_id == message.known else self.stored,
            cluster_now,
            self.is_effective,
            self.is_serving(now),
            dict(self._ended),
            self._has_lapsed,
            listing=listing,
        )

    def note_caught_up(self, joiners: Iterable[MemberId]) -> None:
        """Note that a report calls these replicas complete. From now on they may succeed this owner."""
        self._caught_up.update(joiners)

    def table_after(self, change: TableDifference) -> Table | None:
        """Return the table that a difference stands for, or None if this member lacks its base."""
        stored = self.stored or Table()
        if stored.id == change.head.id:  # A round that waits for leases sends it twice.
            return stored
        if change.base not in (0, stored.id):
            return None
        return applied(stored if change.base else Table(), change)

    def accept(self, table: Table) -> bool:
        """Keep a table. Return False if another round has overtaken it."""
        if (table.version, table.coordinator) != self.promised:
            return False
        self.stored, self.is_effective, self.refusal = table, False, None
        entry = table.present.get(self._me)
        if self.effective is not None and (entry is None or entry.since > self.effective.version):
            self.effective = None
        return True

    def commit(self, message: Commit) -> bool:
        """End a round. Return False if another has overtaken it."""
        if (message.version, message.coordinator) != self.promised:
            return False
        if message.refusal is not None:
            self.refusal, self._confirmed_until = message.refusal, -math.inf
            self.refused_at = self.prepared_at
            return True
        if self.stored is None or self.stored.id != message.table_id:
            return False
        present, listed = self.stored.present, {entry.id for entry in self.stored.member_entries}
        self.is_effective, self.refusal, self.committed_at = True, None, self.prepared_at
        self.effective = self.stored if self._me in present else None
        self._confirmed_until, self._caught_up = self.prepared_at + CONFIRMED, set()
        self._held = {member: until for member, until in self._held.items() if member in present}
        self._closed_at = {one: at for one, at in self._closed_at.items() if one in listed}
        self._ended = {one: in_lease for one, in_lease in self._ended.items() if one in listed}
        self._has_lapsed = False
        self._count_leases()
        return True

    # -- leases --------------------------------------------------------------------------------

    def grants(self, member: MemberId, version: int) -> bool:
        """Return whether a member gets a lease. It does not if it may have missed a table."""
        present = self.stored.present if self.stored else {}
        return self._me in present and member in present and version >= present[member].since

    def take_lease(self, member: MemberId, asked_at: float, seconds: float) -> None:
        """Note a lease that was requested at `asked_at`. Its grantor waits only for its own `seconds`."""
        until = asked_at + min(seconds, self._timing.lease) * DRIFT
        self._held[member] = max(until, self._held.get(member, until))
        if asked_at > self._closed_at.get(member, math.inf):  # It has only closed a connection.
            del self._closed_at[member]
            self._ended.pop(member, None)
        self._count_leases()

    def holds_lease_of(self, member: MemberId, now: float) -> bool:
        """Return whether a member's lease has not ended."""
        return self._held.get(member, -math.inf) > now

    def _count_leases(self) -> None:
        """Find until when a quorum vouches for this member. A new cluster waits for that."""
        voters = self.effective.voters if self.effective else ()
        if len(voters) > LEASED_VOTERS_MAX:
            self._quorum_until = math.inf
            return
        held = {one.member: self._held.get(one.member, -math.inf) for one in voters}
        held[self._me] = math.inf
        self._quorum_until = max(
            (
                until
                for until in held.values()
                if is_quorum(voters, [one for one in held if held[one] >= until])
            ),
            default=-math.inf,
        )

    # -- the ends of others --------------------------------------------------------------------

    def note_close(self, address: Address, now: float) -> None:
        """Note that the other end has closed a connection in order, which no firewall does."""
        for member in self._members_at(address):
            self._closed_at[member] = now

    def note_refusal(self, address: Address, now: float) -> None:
        """Note that a port refuses. Firewalls do, too, so it shows an end only just after a close."""
        for member in self._members_at(address):
            if now - self._closed_at.get(member, -math.inf) < self._timing.lease:
                self.note_end(member, now)

    def note_end(self, member: MemberId, now: float) -> None:
        """Note that a process has ended. Within its lease, no table without this member has taken effect."""
        self._ended[member] = self._ended.get(member) or self.holds_lease_of(member, now)

    def _members_at(self, address: Address) -> list[MemberId]:
        member_entries = self.stored.member_entries if self.stored else ()
        return [entry.id for entry in member_entries if entry.address == address]

    # -- serving -------------------------------------------------------------------------------

    def is_serving(self, now: float) -> bool:
        """Return whether a recent round has confirmed this member's table."""
        return self.effective is not None and now < self._confirmed_until

    def is_owner(self, member: MemberId, partition: int) -> bool:
        """Return whether one of this member's tables has `member` as the owner, and this one as a holder."""
        assignments = (
            table.assignments[partition] for table in (self.effective, self.stored) if table
        )
        return any(
            assignment.owner == member and self._me in assignment.holders
            for assignment in assignments
        )

    def serves_until(self, partition: int) -> float:
        """Return the instant until which this member may serve a partition."""
        if self.effective is None or self.stored is None:
            return -math.inf
        assignment, coming = (
            self.effective.assignments[partition],
            self.stored.assignments[partition],
        )
        if (
            not assignment.owner == coming.owner == self._me
            or assignment.creation_epoch != coming.creation_epoch
        ):
            return -math.inf
        if assignment.healing or coming.healing:
            return -math.inf
        until = min(self._confirmed_until, self._quorum_until)
        caught_up = self._caught_up.intersection(assignment.joining)
        for member in (*assignment.replicas[1:], *coming.replicas[1:], *caught_up):
            until = min(until, self._held.get(member, -math.inf))
        return until
