"""`Planner`: makes the next table from the last one and the reports of a round. Pure."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from cache.cluster.ids import MemberId
from cache.cluster.placement.assignment import Candidate, assign
from cache.cluster.placement.messages import Report
from cache.cluster.placement.quorum import Survey, Verdict
from cache.cluster.placement.table import Healing, Row, Seat, Table, version_of
from cache.cluster.placement.timing import ABSENCE, REMEMBERED

BRANCHES_MAX: Final = 64
"""Branches that a table remembers. A member that has missed more returns as one of another cluster."""

Holders = tuple[MemberId, ...]


@dataclass(frozen=True, slots=True)
class Plan:
    """The outcome of a round."""

    table: Table
    ended: Holders = ()
    """See `Store.ended`."""
    is_final: bool = True
    """False if the next round has more to do."""


class Planner:
    """Makes the tables of one coordinator, and remembers the placement that they move towards."""

    def __init__(self, member: MemberId, partition_count: int) -> None:
        self._me = member
        self._count = partition_count
        self._aim: tuple[object, list[Holders]] = None, []
        self._quiet: object = None

    def plan(self, verdict: Verdict, survey: Survey, table_id: int, now: float) -> Plan:
        """Return a table with the id `table_id`, or the base if that needs no change.

        `now` is the cluster's time.
        """
        base = verdict.base or Table(rows=(Row(),) * self._count, seats=verdict.missing)
        draft = _Draft(base, verdict, survey, table_id, now)
        situation = base.id, tuple(draft.seats.values()), draft.awaited, verdict.rivals
        if situation == self._quiet and not draft.has_news:
            return Plan(base)
        rows = draft.rows()
        # A table that replaces an owner must not wait for the assignment.
        is_urgent = draft.has_lost_member and verdict.base is not None
        if not is_urgent and (candidates := draft.candidates()):
            targets = self._targets(base, rows, candidates, draft.replica_count())
            rows = list(map(functools.cache(draft.step), rows, targets))
        seats = draft.final_seats(rows)
        if (seats, tuple(rows), verdict.rivals) == (base.seats, base.rows, base.rivals):
            if not draft.has_strangers:
                self._quiet = situation
                return Plan(base)
        table = Table(
            table_id,
            self._me,
            seats,
            tuple(rows),
            table_id if draft.is_new_branch else base.branch,
            _ancestors([base, *verdict.forks] if verdict.base else []),
            draft.doubts(),
            verdict.rivals,
        )
        return Plan(table, draft.ended(table), is_final=not is_urgent)

    def _targets(
        self, base: Table, rows: list[Row], candidates: list[Candidate], replica_count: int
    ) -> list[Holders]:
        wanted = candidates, replica_count
        if self._aim[0] != wanted or base.coordinator != self._me:
            self._aim = wanted, assign([row.holders for row in rows], candidates, replica_count)
        return self._aim[1]


def _ancestors(bases: list[Table]) -> dict[int, int]:
    known: dict[int, int] = {}
    for base in bases:
        for branch, version in (*base.ancestors.items(), (base.branch, base.version)):
            known[branch] = max(version, known.get(branch, 0))
    return dict(sorted(known.items(), key=lambda one: one[1])[-BRANCHES_MAX:])


class _Draft:
    """A table in the making."""

    def __init__(
        self, base: Table, verdict: Verdict, survey: Survey, table_id: int, now: float
    ) -> None:
        self._base, self._forks, self._survey, self._id = base, verdict.forks, survey, table_id
        self._is_first = verdict.base is None
        self.seats: dict[MemberId, Seat] = {}
        self._names: dict[MemberId, MemberId] = {}
        """For each earlier seat that still counts: the member that has its store now."""
        self._seat_all(now)
        self._present = {one for one, seat in self.seats.items() if seat.absent_at is None}
        self.awaited = frozenset(
            member
            for member, seat in self.seats.items()
            if seat.absent_at is not None and seat.store and now - seat.absent_at < ABSENCE
        )
        """The absent members that partitions still wait for."""
        self.has_lost_member = any(
            self._names.get(one) not in self._present for one in base.present
        )
        was_courted = any(one.was_courted for one in survey.reports.values())
        self.is_new_branch = (
            self._is_first or self.has_lost_member or bool(self._forks) or was_courted
        )
        self.has_strangers = was_courted or any(
            one.table_id != base.id for one in survey.reports.values()
        )
        self._owners = {
            member: report
            for member, report in survey.reports.items()
            if report.table_id == base.id and report.is_effective
        }
        """The reports that speak of the rows of the base."""
        self.has_news = self.has_strangers or any(
            one.caught_up or one.lagging or one.healed for one in self._owners.values()
        )

    # -- seats ---------------------------------------------------------------------------------

    def _seat_all(self, now: float) -> None:
        survey, base = self._survey, self._base
        related = [one for one in self._forks if one.parted_at(base)]
        for table in (base, *related):
            for seat in table.seats:
                if (report := survey.heir_of(seat, table)) is not None:
                    self._names[seat.id] = report.seat.id
                    self._seat(report, seat if table is base else None, now)
                elif self._is_news(seat):
                    absent_at = now if seat.absent_at is None else seat.absent_at
                    absent_at = now - ABSENCE if self._is_first else absent_at
                    patience = (
                        REMEMBERED if seat.is_kept and not survey.is_unlisted(seat) else ABSENCE
                    )
                    if seat.weight and survey.may_return(seat) and now - absent_at < patience:
                        self._names[seat.id] = seat.id
                        self.seats[seat.id] = replace(seat, absent_at=absent_at)
        for report in survey.reports.values():
            if report.wish == "stay":
                self._seat(report, None, now)

    def _is_news(self, seat: Seat) -> bool:
        """Return whether a silent member has no seat yet, or has served on another side until now."""
        if seat.absent_at is None and seat.id in self.seats:
            return self.seats[seat.id].absent_at is not None
        return seat.store not in {one.store for one in self.seats.values() if one.store}

    def _seat(self, report: Report, earlier: Seat | None, now: float) -> None:
        seat, survey = report.seat, self._survey
        if seat.id in self.seats:
            return
        stays = earlier is not None and earlier.id == seat.id and earlier.absent_at is None
        since = earlier.since if earlier and stays else version_of(self._id)
        has_heir = any(one.wish == "stay" and one.seat.weight for one in survey.reports.values())
        absent_at = None
        if report.wish == "resign" and has_heir:
            absent_at = earlier.absent_at if earlier and earlier.absent_at else now
        # A discovery drops a member before it goes, so only a newcomer's list can take this back.
        was_listed = earlier is not None and earlier.is_listed
        judges = (
            one
            for one in survey.reports.values()
            if not was_listed or one.seat.id not in self._base.present
        )
        is_listed = all(seat.address in one.listed for one in judges)
        self.seats[seat.id] = replace(seat, since=since, is_listed=is_listed, absent_at=absent_at)

    def candidates(self) -> list[Candidate]:
        """Return the members that should hold partitions."""
        return [
            Candidate(id=seat.id, weight=seat.weight, host=seat.host, zone=seat.zone)
            for member, seat in self.seats.items()
            if seat.weight and not seat.is_draining
            if member in self._present or (seat.is_kept and member in self.awaited)
        ]

    def replica_count(self) -> int:
        """Return the setting of the oldest present member with data."""
        return Table(seats=tuple(self.seats.values())).replica_count

    def final_seats(self, rows: list[Row]) -> tuple[Seat, ...]:
        """Return the seats without those of members that have drained."""
        needed = {member for row in dict.fromkeys(rows) for member in _needed_by(row)}
        return tuple(
            seat for seat in self.seats.values() if not seat.is_draining or seat.id in needed
        )

    def doubts(self) -> tuple[tuple[Seat, ...], ...]:
        """Return the voters that may go on if the new table never takes effect."""
        if self._is_first:
            return ()
        earlier = () if self._owners else self._base.doubts
        return tuple(dict.fromkeys((*earlier, self._base.voters)))

    def ended(self, table: Table) -> Holders:
        """Return the members that have left the table, and whose leases nobody can be using."""
        survey = self._survey
        return tuple(
            member
            for member, seat in self._base.present.items()
            if member not in table.present
            if seat.store in survey.by_store or (survey.has_ended(seat) and not seat.has_workers)
        )

    # -- rows ----------------------------------------------------------------------------------

    def rows(self) -> list[Row]:
        """Return the rows with only the members that still count."""
        survive, rows = functools.cache(self._survive), []
        caught_up: dict[int, list[MemberId]] = {}
        healed: set[int] = set()
        for member, report in self._owners.items():
            owned = set(self._base.owned_by(member)) if report.caught_up or report.healed else set()
            healed |= owned.intersection(report.healed)
            for joiner, partitions in report.caught_up.items():
                for partition in owned.intersection(partitions):
                    caught_up.setdefault(partition, []).append(joiner)
        for partition, old in enumerate(self._base.rows):
            row = self._merged(partition) if self._forks else old
            if partition in caught_up and not self._forks:
                done = tuple(one for one in row.joining if one in caught_up[partition])
                row = replace(
                    row, replicas=row.replicas + done, joining=_without(row.joining, done)
                )
            rows.append(
                survive(
                    replace(row, healing=()) if partition in healed and not self._forks else row
                )
            )
        return rows

    def _survive(self, row: Row) -> Row:
        owner = self._owners.get(row.owner or MemberId(""))
        lagging = owner.lagging if owner is not None else ()
        # One that has not restarted goes first, because it knows the replies to repeated writes.
        kept = sorted(_without(row.replicas, lagging), key=lambda one: self._names.get(one) != one)
        listed = self._renamed(tuple(kept))
        replicas = tuple(one for one in listed if one in self._present)
        replicas = replicas or tuple(one for one in listed if one in self.awaited)
        healing = tuple(
            replace(one, source=self._names.get(one.source, one.source)) for one in row.healing
        )
        sources = {one.source for one in healing}
        if not replicas or not sources <= self._present | self.awaited:
            return Row(lost=self._id if healing else max(row.epoch, row.lost))
        joining = _without(self._renamed(_without(row.holders, lagging)), replicas)
        goes_on = (
            replicas[0] == row.owner and row.owner in self._base.present and not self.is_new_branch
        )
        epoch = row.epoch if goes_on or replicas[0] not in self._present else self._id
        return Row(epoch, replicas, joining, row.born, healing, row.lost)

    def _renamed(self, members: Holders) -> Holders:
        return tuple(self._names[one] for one in members if one in self._names)

    def _merged(self, partition: int) -> Row:
        """Return the row of the side with the most to offer. The others become its `healing`."""
        sides = (self._base, *self._forks)

        def offer(table: Table) -> tuple[bool, ...]:
            row = table.rows[partition]
            since = max(table.parted_at(other) for other in sides if other is not table)
            is_base, is_old = table is self._base, version_of(row.born) <= since
            return is_base or since > 0, bool(self._holders(table, row)), is_old, is_base

        best = max(sides, key=offer)
        chosen = best.rows[partition]
        healing = chosen.healing
        for table in (one for one in sides if one is not best):
            row, since = table.rows[partition], table.parted_at(best)
            has_served = version_of(row.epoch) > since
            lost = max(row.lost, chosen.lost) if since else row.lost
            if version_of(lost) > since or (has_served and row.healing):
                return Row(lost=self._id)  # Nobody can tell which keys a side has written.
            if has_served:
                source = next(iter(self._holders(table, row)), row.replicas[0])
                healing += (Healing(source, since, not since or version_of(row.born) > since),)
        return replace(chosen, joining=(), healing=healing)

    def _holders(self, table: Table, row: Row) -> list[MemberId]:
        """Return the members that have reported, and that have a row's writes as of its table."""
        seats: Mapping[MemberId, Seat] = table.present
        reports = (self._survey.heir_of(seats[one], table) for one in row.replicas if one in seats)
        return [
            one.seat.id for one in reports if one and one.table and table.descends_from(one.table)
        ]

    def step(self, row: Row, target: Holders) -> Row:
        """Return a row that is one step closer to its target."""
        here = tuple(one for one in target if one in self._present)
        if not row.replicas:
            if not here:
                return row
            return Row(self._id, here[:1], _without(target, here[:1]), self._id, lost=row.lost)
        if row.healing or row.owner not in self._present:
            return row
        joining, replicas = _without(target, row.replicas), row.replicas
        if here and not any(one in self._present for one in joining):
            # The others stay while they are the only replacement of an absent member.
            replicas = here + _without(replicas, here)[: len(joining)]
        epoch = row.epoch if replicas[0] == row.owner else self._id
        return replace(row, epoch=epoch, replicas=replicas, joining=joining)


def _needed_by(row: Row) -> Holders:
    return row.holders + tuple(one.source for one in row.healing)


def _without(members: Holders, others: Holders) -> Holders:
    return tuple(one for one in members if one not in others)
