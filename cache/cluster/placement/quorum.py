"""Decides whether the members that a round has reached may serve, and from which tables they go on. Pure.

A *vote* is a member that has been running since a table listed it. A side goes on with most of a table's
votes, or with half. Members that have restarted go on only together with everybody who may know more
(Skeen, "Determining the last process to fail", 1985). A side that cannot know begins empty, or waits.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property

from cache.cluster.ids import Address, MemberId
from cache.cluster.placement.messages import Report
from cache.cluster.placement.table import Seat, Table
from cache.cluster.placement.timing import ABSENCE, Timing


@dataclass(frozen=True, kw_only=True)
class Survey:
    """All that a coordinator has found out in a round."""

    reports: Mapping[MemberId, Report]
    """The reports, oldest member first. Each has its table."""
    refusing: Collection[Address] = ()
    """Addresses at which nobody listens."""
    aliases: Collection[Address] = ()
    """Further addresses at which one of the members has reported."""
    alive: Collection[MemberId] = ()
    """The members that gossip takes for alive."""
    waited: float = 0.0
    """Seconds since the first of the failed rounds before this one."""
    timing: Timing = field(default_factory=Timing)
    lets_all_serve: bool = False
    """Whether `member_quorum` is 1."""

    @cached_property
    def by_store(self) -> Mapping[str, Report]:
        """The reports by the id of their store."""
        return {report.seat.store: report for report in self.reports.values()}

    @cached_property
    def by_address(self) -> Mapping[Address, Report]:
        """The reports by their address."""
        return {report.seat.address: report for report in self.reports.values()}

    @cached_property
    def listed(self) -> Collection[Address]:
        """The addresses that the `peers` or the discovery of any member name."""
        return {address for report in self.reports.values() for address in report.listed}

    def vote_of(self, seat: Seat) -> Report | None:
        """Return the report of the very process and store that a seat names."""
        report = self.reports.get(seat.id)
        return report if report is not None and report.seat.store == seat.store else None

    def heir_of(self, seat: Seat, table: Table) -> Report | None:
        """Return the report of whoever has a seat's store now, if that still belongs to the cluster."""
        report = self.by_store.get(seat.store) if seat.store else self.by_address.get(seat.address)
        is_related = report and report.table and report.table.is_related_to(table)
        return report if is_related or report is self.vote_of(seat) else None

    def is_unlisted(self, seat: Seat) -> bool:
        """Return whether all members have named a seat's address, and none does any more."""
        return seat.is_listed and bool(self.listed) and seat.address not in self.listed

    def _is_replaced(self, seat: Seat) -> bool:
        has_reported = seat.address in self.by_address or seat.address in self.aliases
        return has_reported or seat.store in self.by_store

    def has_ended(self, seat: Seat) -> bool:
        """Return whether a seat's process, which has not reported, is known to run no more."""
        return self._is_replaced(seat) or seat.address in self.refusing

    def is_gone(self, seat: Seat) -> bool:
        """Return whether a seat does not count as a side of a split. An unlisted one may still run."""
        return self.has_ended(seat) or self.is_unlisted(seat)

    def may_return(self, seat: Seat) -> bool:
        """Return whether a seat's store, which has not reported, may still come back."""
        return not self._is_replaced(seat) and (seat.is_kept or seat.address not in self.refusing)


@dataclass(frozen=True, slots=True)
class Verdict:
    """The side may serve."""

    base: Table | None
    """The table from which it goes on. With None it begins empty."""
    forks: tuple[Table, ...] = ()
    """The tables of other sides, whose writes it takes in."""
    rivals: tuple[Seat, ...] = ()
    missing: tuple[Seat, ...] = ()
    """For a new cluster: the members that it goes without."""


@dataclass(frozen=True, slots=True)
class Refusal:
    """The side may not serve."""

    reason: str | None
    """None while the missing members may only be slow."""
    has_founder: bool = False
    """Whether a new cluster waits for a stopped one."""


def judge(survey: Survey) -> Verdict | Refusal:
    """Return whether the members of a survey may serve."""
    heads = _heads(survey)
    returning, ranked = _returning(heads, survey), []
    # A stopped cluster that has met a new one cannot go on without the writes of that.
    is_outdated = any(one.has_met_founder for one in survey.reports.values())
    for head in returning or [one for one in heads if not is_outdated or _runs(one, survey)]:
        if (rivals := _rivals_if_quorate(head, survey)) is not None:
            votes = sum(survey.vote_of(seat) is not None for seat in head.voters)
            ranked.append(((votes > 0, not rivals, votes, -head.branch), head, rivals))
    if not ranked:
        outcome = _without_quorum(returning or heads, survey)
        return (
            replace(outcome, has_founder=bool(returning))
            if isinstance(outcome, Refusal)
            else outcome
        )
    _, base, rivals = max(ranked, key=lambda one: one[0])
    serving = {one.table_id for one in survey.reports.values() if one.is_serving}
    # A cluster that has stopped cannot tell whether another one has served since.
    forks = (
        one
        for one in heads
        if one is not base and (one.parted_at(base) or one.id in serving or not _runs(base, survey))
    )
    return Verdict(base, tuple(forks), rivals)


def _runs(table: Table, survey: Survey) -> bool:
    return any(map(survey.vote_of, table.voters))


def _returning(heads: list[Table], survey: Survey) -> list[Table]:
    """Return the tables of the stopped clusters for which a new one makes way, because they may return."""
    founded = [one.table for one in survey.reports.values() if one.is_founder and one.table]
    others = [head for head in heads if not any(map(head.is_related_to, founded))]
    is_returning = all(
        not _runs(head, survey)
        and all(
            survey.heir_of(seat, head) or _is_awaited(seat, survey)
            for voters in _electorates(head, survey)
            for seat in _who_may_know(voters, head, has_votes=False)
        )
        for head in others
    )
    return others if founded and is_returning else []


def _is_awaited(seat: Seat, survey: Survey) -> bool:
    return survey.may_return(seat) and not survey.is_unlisted(seat)


def _heads(survey: Survey) -> list[Table]:
    """Return the tables that no other was made from, without those of rounds that have been overtaken."""
    tables = {one.table_id: one.table for one in survey.reports.values() if one.table is not None}
    heads: list[Table] = []
    for table in sorted(tables.values(), key=lambda one: -one.id):
        if not any(head.descends_from(table) for head in heads):
            heads.append(table)
    for table in reversed(heads.copy()):
        if any(other is not table and _disproves(other, table, survey) for other in heads):
            heads.remove(table)
    return heads


def _disproves(other: Table, table: Table, survey: Survey) -> bool:
    """Return whether `table` never took effect, because one of its members has `other` instead."""
    knows_as_much = all(
        other.ancestors.get(one, 0) >= last for one, last in table.ancestors.items()
    )
    reports = (survey.by_store.get(seat.store) for seat in table.present.values())
    return knows_as_much and any(one and one.table_id == other.id for one in reports)


def _electorates(table: Table, survey: Survey) -> list[tuple[Seat, ...]]:
    """Return the voters of each table that may be the one in effect."""
    reports = survey.reports.values()
    is_effective = any(one.is_effective and one.table_id == table.id for one in reports)
    return [table.voters, *(() if is_effective else table.doubts)]


def _rivals_if_quorate(table: Table, survey: Survey) -> tuple[Seat, ...] | None:
    """Return the members that may be granting locks instead of this side, or None if it may not serve."""
    rivals = list(table.rivals)
    for voters in _electorates(table, survey):
        if (more := _count(voters, table, survey)) is None:
            return None
        rivals += more
    return _still_running(rivals, survey)


def _still_running(seats: Collection[Seat], survey: Survey) -> tuple[Seat, ...]:
    running = {seat.address: seat for seat in seats if not survey.is_gone(seat)}
    return () if survey.lets_all_serve else tuple(running.values())


def _count(voters: tuple[Seat, ...], table: Table, survey: Survey) -> list[Seat] | None:
    """Return the rivals of the side in one electorate, or None without a quorum."""
    votes = [report for seat in voters if (report := survey.vote_of(seat))]
    witnessed = {member for report in votes for member in report.witnessed}
    counted = [seat for seat in voters if survey.vote_of(seat) or seat.id not in witnessed]
    missing = [seat for seat in counted if not survey.vote_of(seat)]
    if len(votes) > len(missing) or all(
        survey.heir_of(seat, table) for seat in _who_may_know(voters, table, bool(votes))
    ):
        return []
    if not votes or not _are_lost(missing, survey):
        return None
    if survey.lets_all_serve:
        return []
    # A member that was paused cannot tell a split from a cluster that has gone on without it.
    if len(votes) < len(missing) or any(report.has_stalled for report in votes):
        return None
    return [] if survey.vote_of(counted[0]) else missing


def _who_may_know(voters: tuple[Seat, ...], table: Table, has_votes: bool) -> list[Seat]:
    """Return the members that may have served last. After a full stop, an absent one may have begun anew."""
    absent = [seat for seat in table.seats if seat.absent_at is not None and seat.is_kept]
    return [*voters, *(() if has_votes else absent)]


def _are_lost(missing: list[Seat], survey: Survey) -> bool:
    """Return whether members have ended, or have been silent for longer than a short pause."""
    is_long = survey.waited >= survey.timing.split
    return all(
        survey.is_gone(seat) or (is_long and seat.id not in survey.alive) for seat in missing
    )


def _without_quorum(heads: list[Table], survey: Survey) -> Verdict | Refusal:
    """Begin empty if no running side can have the quorum instead, or if this one has only just started."""
    missing: dict[Address, Seat] = {}
    is_minority, is_slow = False, any(member not in survey.reports for member in survey.alive)
    for table in heads:
        electorates = _electorates(table, survey)
        voters = {seat.store: seat for one in electorates for seat in one}
        votes = sum(survey.vote_of(seat) is not None for seat in voters.values())
        silent = [s for s in voters.values() if not survey.vote_of(s) and not survey.is_gone(s)]
        is_minority |= 0 < votes < len(silent)
        is_slow |= votes > 0 and not _are_lost(silent, survey)
        has_votes = all(any(map(survey.vote_of, one)) for one in electorates)
        for seat in _who_may_know(tuple(voters.values()), table, has_votes):
            if not survey.heir_of(seat, table) and _is_awaited(seat, survey):
                missing[seat.address] = seat
    if is_slow:
        return Refusal(None)
    if missing and (is_minority or survey.waited < ABSENCE):
        names = ", ".join(sorted(missing))
        if is_minority:
            return Refusal(
                f"most members are out of reach ({names}), so this side serves nothing; restore the"
                " network, or restart this member if they are gone for good"
            )
        return Refusal(
            f"waiting for {names}, which may have later writes; start them, or the cache begins empty"
            f" after {ABSENCE:.0f} s"
        )
    for address in sorted(survey.listed):
        if address not in survey.by_address:
            stranger = Seat(MemberId(address), "", address, is_kept=True, is_listed=True)
            missing.setdefault(address, stranger)
    rivals = _still_running(missing.values(), survey)
    earlier = {seat.address for table in heads for seat in table.seats}
    seats = (one.seat for one in survey.reports.values())
    is_majority = sum(
        seat.weight > 0 and (seat.address in earlier or not heads) for seat in seats
    ) > len(rivals)
    return Verdict(None, (), () if is_majority else rivals, tuple(missing.values()))
