"""`Planner`: makes the next table from the last one and the reports of a round. Pure."""

from __future__ import annotations

import functools
from dataclasses import dataclass

from msgspec.structs import replace

from cache.cluster.ids import MemberId
from cache.cluster.placement.assignment import Candidate, assign
from cache.cluster.placement.messages import MemberReport
from cache.cluster.placement.quorum import MayServe
from cache.cluster.placement.survey import Survey
from cache.cluster.placement.table import (
    Assignment,
    Configuration,
    Healing,
    MemberEntry,
    Table,
    version_of,
)
from cache.cluster.placement.timing import ABSENCE, REMEMBERED
from cache.cluster.placement.voters import is_quorum, next_forgotten, next_voters

Holders = tuple[MemberId, ...]


@dataclass(frozen=True, slots=True)
class TablePlan:
    """The outcome of a round."""

    table: Table
    must_wait: bool = False
    """Whether a member that does not store the table may still be using a lease."""
    is_final: bool = True
    """False if the next round has more to do."""


class Planner:
    """Makes the tables of one coordinator, and remembers the placement that they move towards."""

    def __init__(self, member: MemberId, partition_count: int) -> None:
        self._me = member
        self._count = partition_count
        self._aim: tuple[object, list[Holders]] = None, []
        self._quiet: object = None

    def plan(self, verdict: MayServe, survey: Survey, table_id: int, now: float) -> TablePlan:
        """Return a table with the id `table_id`, or the base if that needs no change.

        `now` is the cluster's time.
        """
        base = verdict.base or Table(assignments=(Assignment(),) * self._count)
        draft = _Draft(base, verdict, survey, table_id, now)
        situation = base.id, tuple(draft.member_entries.values()), draft.awaited, draft.voters
        if situation == self._quiet and not draft.has_news:
            return TablePlan(base)
        assignments = draft.assignments()
        # A table that replaces an owner must not wait for the assignment.
        is_urgent = draft.has_lost_member
        if not is_urgent and (candidates := draft.candidates()):
            targets = self._targets(base, assignments, candidates, draft.replica_count())
            assignments = list(map(functools.cache(draft.step), assignments, targets))
        member_entries = draft.final_entries(assignments)
        table = replace(
            base,
            member_entries=member_entries,
            assignments=tuple(assignments),
            voters=next_voters(base, member_entries, survey),
            forgotten=next_forgotten(base, survey),
        )
        if table == base and not draft.needs_table:
            self._quiet = situation
            return TablePlan(base)
        table = replace(table, id=table_id, coordinator=self._me, previous=draft.previous())
        if verdict.base is None or verdict.is_fork:
            origin = {"parent": base.cluster, "forked_at": base.version}
            table = replace(table, cluster=table_id, founded_at=now, **origin)
        return TablePlan(table, draft.must_wait(), is_final=not is_urgent)

    def _targets(
        self,
        base: Table,
        assignments: list[Assignment],
        candidates: list[Candidate],
        replica_count: int,
    ) -> list[Holders]:
        wanted = candidates, replica_count
        if self._aim[0] != wanted or base.coordinator != self._me:
            self._aim = (
                wanted,
                assign(
                    [assignment.holders for assignment in assignments], candidates, replica_count
                ),
            )
        return self._aim[1]


class _Draft:
    """A table in the making."""

    def __init__(
        self, base: Table, verdict: MayServe, survey: Survey, table_id: int, now: float
    ) -> None:
        self._base, self._verdict, self._survey, self._id = base, verdict, survey, table_id
        self.member_entries: dict[MemberId, MemberEntry] = {}
        self._names: dict[MemberId, MemberId] = {}
        """For each earlier entry that still counts: the member that has its store now."""
        self.voters = self._enter_all(now, lets_resign=True)
        if not is_quorum(self.voters, survey.reports):
            # The rest could not serve. So those that resign stay in sync, which helps the next start.
            self.voters = self._enter_all(now, lets_resign=False)
        self._present = {
            one for one, entry in self.member_entries.items() if entry.absent_at is None
        }
        self.awaited = frozenset(
            member
            for member, entry in self.member_entries.items()
            if entry.absent_at is not None and now - entry.absent_at < ABSENCE
        )
        """The absent members that partitions still wait for."""
        self.has_lost_member = any(
            self._names.get(one) not in self._present for one in base.present
        )
        is_new_cluster = verdict.base is None or verdict.is_fork
        self._is_new_epoch = is_new_cluster or self.has_lost_member or bool(verdict.losers)
        self.needs_table = (
            is_new_cluster
            or not survey.is_effective(base)
            or any(one.table_id != base.id for one in survey.reports.values())
        )
        self._owners = {
            member: report
            for member, report in survey.reports.items()
            if report.table_id == base.id and report.is_effective
        }
        """The reports that speak of the assignments of the base."""
        self.has_news = (
            self.needs_table
            or bool(survey.forgotten)
            or any(one.caught_up or one.lagging or one.healed for one in self._owners.values())
        )

    # -- member entries ------------------------------------------------------------------------

    def _enter_all(self, now: float, *, lets_resign: bool) -> Configuration:
        """Fill `member_entries`, and return the voters that go with them."""
        survey, base = self._survey, self._base
        self.member_entries, self._names = {}, {}
        # Nobody could return while all were stopped, so the wait for the absent ones begins again.
        was_stopped = not any(map(survey.report_of, base.data_members))
        for entry in base.member_entries:
            if (report := survey.heir_of(entry.store, entry.id, base)) is not None:
                self._names[entry.id] = report.entry.id
                self._entry(report, entry, now if lets_resign else None)
                continue
            absent_at = now if entry.absent_at is None or was_stopped else entry.absent_at
            is_remembered = entry.is_kept and entry.address not in survey.forgotten
            patience = REMEMBERED if is_remembered else ABSENCE
            if entry.weight and survey.may_return(entry) and now - absent_at < patience:
                self._names[entry.id] = entry.id
                self.member_entries[entry.id] = replace(entry, absent_at=absent_at)
        for report in survey.reports.values():
            is_needed = report.wish == "resign" and not lets_resign
            if report.entry.id not in self.member_entries and (report.wish == "stay" or is_needed):
                self._entry(report, None, None)
        return next_voters(base, self.member_entries.values(), survey)

    def _entry(
        self, report: MemberReport, earlier: MemberEntry | None, resigns_at: float | None
    ) -> None:
        entry, absent_at = report.entry, None
        stays = earlier is not None and earlier.id == entry.id and earlier.absent_at is None
        since = earlier.since if earlier and stays else version_of(self._id)
        if report.wish == "resign" and resigns_at is not None:
            absent_at = earlier.absent_at if earlier and earlier.absent_at else resigns_at
        self.member_entries[entry.id] = replace(entry, since=since, absent_at=absent_at)

    def candidates(self) -> list[Candidate]:
        """Return the members that should hold partitions."""
        return [
            Candidate(id=entry.id, weight=entry.weight, host=entry.host, zone=entry.zone)
            for member, entry in self.member_entries.items()
            if entry.weight and not entry.is_draining
            if member in self._present or (entry.is_kept and member in self.awaited)
        ]

    def replica_count(self) -> int:
        """Return the setting of the oldest present member with data."""
        return Table(member_entries=tuple(self.member_entries.values())).replica_count

    def final_entries(self, assignments: list[Assignment]) -> tuple[MemberEntry, ...]:
        """Return the entries without those of members that have drained."""
        needed = {
            member for assignment in dict.fromkeys(assignments) for member in _needed_by(assignment)
        }
        return tuple(
            entry
            for entry in self.member_entries.values()
            if not entry.is_draining or entry.id in needed
        )

    def previous(self) -> tuple[Configuration, ...]:
        """Return the voters that may go on if the new table never takes effect."""
        if self._verdict.base is None or self._verdict.is_fork:
            return ()
        return tuple(dict.fromkeys(self._survey.configurations(self._base)))

    def must_wait(self) -> bool:
        """Return whether a member that may have served does not take part in this round."""
        survey, verdict = self._survey, self._verdict
        if verdict.base is None:
            return bool(verdict.missing) or any(one.table for one in survey.reports.values())
        # An earlier round that has never ended may have dropped a member, too.
        return any(
            not survey.is_effective(table) or not all(map(survey.report_of, table.present.values()))
            for table in (verdict.base, *verdict.losers)
        )

    # -- assignments ---------------------------------------------------------------------------

    def assignments(self) -> list[Assignment]:
        """Return the assignments with only the members that still count."""
        survive, assignments = functools.cache(self._survive), []
        caught_up: dict[int, list[MemberId]] = {}
        healed: set[int] = set()
        owners = dict(enumerate(one.owner for one in self._base.assignments))
        for member, report in self._owners.items():
            healed.update(one for one in report.healed if owners.get(one) == member)
            for joiner, partitions in report.caught_up.items():
                for partition in partitions:
                    if owners.get(partition) == member:
                        caught_up.setdefault(partition, []).append(joiner)
        for partition, old in enumerate(self._base.assignments):
            assignment = replace(old, healing=()) if partition in healed else old
            if partition in caught_up:
                done = tuple(one for one in assignment.joining if one in caught_up[partition])
                assignment = replace(
                    assignment,
                    replicas=assignment.replicas + done,
                    joining=_without(assignment.joining, done),
                )
            for loser in self._verdict.losers:
                assignment = self._with_healing(assignment, loser, partition)
            assignments.append(survive(assignment))
        return assignments

    def _survive(self, assignment: Assignment) -> Assignment:
        owner = self._owners.get(assignment.owner or MemberId(""))
        lagging = owner.lagging if owner is not None else ()
        # One that has not restarted goes first, because it knows the replies to repeated writes.
        kept = sorted(
            _without(assignment.replicas, lagging), key=lambda one: self._names.get(one) != one
        )
        listed = self._renamed(tuple(kept))
        replicas = tuple(one for one in listed if one in self._present)
        replicas = replicas or tuple(one for one in listed if one in self.awaited)
        healing = tuple(
            replace(one, source=self._names.get(one.source, one.source))
            for one in assignment.healing
        )
        sources = {one.source for one in healing}
        if not replicas or sources - self._present - self.awaited:
            return Assignment()
        joining = _without(self._renamed(_without(assignment.holders, lagging)), replicas)
        goes_on = (
            replicas[0] == assignment.owner
            and assignment.owner in self._base.present
            and not self._is_new_epoch
        )
        epoch = assignment.epoch if goes_on or replicas[0] not in self._present else self._id
        return Assignment(epoch, replicas, joining, assignment.creation_epoch, healing)

    def _renamed(self, members: Holders) -> Holders:
        return tuple(self._names[one] for one in members if one in self._names)

    def _with_healing(self, assignment: Assignment, loser: Table, partition: int) -> Assignment:
        """Return an assignment that waits for the keys that a smaller cluster wrote, or an empty one."""
        theirs, survey = loser.assignments[partition], self._survey
        if theirs.replicas and version_of(theirs.epoch) <= loser.forked_at:
            return assignment  # It has not served this partition.
        member_entries = (loser.present[one] for one in theirs.replicas if one in loser.present)
        reports = (survey.heir_of(entry.store, entry.id, loser) for entry in member_entries)
        source = next((one.entry.id for one in reports if one and one.wish == "stay"), None)
        is_whole = theirs.creation_epoch <= loser.cluster and not theirs.healing
        if source is None or not is_whole or loser.parent not in (0, self._base.cluster):
            return Assignment()  # Nobody can name those keys.
        return replace(assignment, healing=(*assignment.healing, Healing(source, loser.forked_at)))

    def step(self, assignment: Assignment, target: Holders) -> Assignment:
        """Return an assignment that is one step closer to its target."""
        here = tuple(one for one in target if one in self._present)
        if not assignment.replicas:
            if not here:
                return assignment
            return Assignment(self._id, here[:1], _without(target, here[:1]), self._id)
        if assignment.healing or assignment.owner not in self._present:
            return assignment
        joining, replicas = _without(target, assignment.replicas), assignment.replicas
        if here and not any(one in self._present for one in joining):
            # The others stay while they are the only replacement of an absent member.
            replicas = here + _without(replicas, here)[: len(joining)]
        epoch = assignment.epoch if replicas[0] == assignment.owner else self._id
        return replace(assignment, epoch=epoch, replicas=replicas, joining=joining)


def _needed_by(assignment: Assignment) -> Holders:
    return assignment.holders + tuple(one.source for one in assignment.healing)


def _without(members: Holders, others: Holders) -> Holders:
    return tuple(one for one in members if one not in others)
