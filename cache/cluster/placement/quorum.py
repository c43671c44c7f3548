"""Decides whether the members that a round has reached may serve, and from which table they go on. Pure.

A side goes on from its newest table if it has a quorum of that table's voters. Two quorums share a member,
so no later table has taken effect. A side without one may lack writes. It waits, or begins a new and empty
cluster once it knows that no other side can serve.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from cache.cluster.ids import Address
from cache.cluster.placement.survey import Survey
from cache.cluster.placement.table import Configuration, Table, TableVoter
from cache.cluster.placement.timing import ABSENCE
from cache.cluster.placement.voters import LEASED_VOTERS_MAX


@dataclass(frozen=True, slots=True)
class MayServe:
    """The side may serve."""

    base: Table | None
    """The table from which it goes on. With None it begins empty."""
    is_fork: bool = False
    """Whether it goes on without a quorum, and so as a cluster of its own."""
    losers: tuple[Table, ...] = ()
    """The tables of smaller clusters that have served, too."""
    missing: tuple[Address, ...] = ()
    """For a new cluster: the addresses that it goes without."""


@dataclass(frozen=True, slots=True)
class Refusal:
    """The side may not serve."""

    reason: str | None
    """None while the missing members may only be slow."""


def judge(survey: Survey) -> MayServe | Refusal:
    """Return whether the members of a survey may serve."""
    newest = _newest(survey)
    quorate = [table for table in newest if _has_quorum(table, survey)]
    if not quorate:
        return _without_quorum(newest, survey)
    base = max(quorate, key=lambda table: _rank(table, survey))
    return MayServe(base, losers=_losers(base, newest, survey))


def _newest(survey: Survey) -> list[Table]:
    """Return the newest table of each cluster."""
    tables = (one.table for one in survey.reports.values() if one.table is not None)
    return list({one.cluster: one for one in sorted(tables, key=lambda one: one.id)}.values())


def _rank(table: Table, survey: Survey) -> tuple[int, float]:
    """Order clusters by their size, and then by their age."""
    return sum(bool(survey.vote_of(one, table)) for one in table.voters), -table.founded_at


def _losers(base: Table, newest: list[Table], survey: Survey) -> tuple[Table, ...]:
    """Return the other clusters that may have served beside this one. The rest stopped before it began."""
    serving = {one.table.cluster for one in survey.reports.values() if one.is_serving and one.table}
    return tuple(
        table
        for table in newest
        if table is not base and table.voters
        if table.cluster in serving
        or _has_quorum(table, survey)
        or (survey.lets_all_serve and not _is_continued(table, base))
    )


def _is_continued(table: Table, base: Table) -> bool:
    """Return whether `base` went on from a table, and the cluster of that table has made no later one."""
    return table.cluster == base.parent and table.version <= base.forked_at


def _runs(table: Table, survey: Survey) -> bool:
    """Return whether a voter has been running since a table."""
    return any(_has_not_restarted(one, table, survey) for one in table.voters)


def _has_not_restarted(voter: TableVoter, table: Table, survey: Survey) -> bool:
    report = survey.vote_of(voter, table)
    return report is not None and report.entry.id == voter.member


# -- counting votes ----------------------------------------------------------------------------


def _has_quorum(table: Table, survey: Survey) -> bool:
    configurations = survey.configurations(table)
    return all(not one or _is_quorum(one, table, survey) for one in configurations)


def _is_quorum(voters: Configuration, table: Table, survey: Survey) -> bool:
    missing = [one for one in voters if not survey.vote_of(one, table)]
    if any(one.member not in survey.witnessed for one in missing):
        # Another side may take a voter for removed once the source has dropped it.
        missing = [
            one
            for one in voters
            if not survey.vote_of(one, table) or _is_in_doubt(one, table, survey)
        ]
    if 2 * len(missing) != len(voters):
        return 2 * len(missing) < len(voters)
    # Of two halves, only one has the first voter. The other serves instead if it has seen that process end.
    present = [one for one in missing if one.member]
    if voters[0] in missing:
        return bool(present) and all(one.member in survey.witnessed for one in present)
    return _has_not_restarted(voters[0], table, survey) or not present


def _is_in_doubt(voter: TableVoter, table: Table, survey: Survey) -> bool:
    """Return whether the source that once listed a voter is not known to have listed it all along."""
    report = survey.vote_of(voter, table)
    if report is None or not (voter.is_listed and survey.has_source):
        return False
    addresses = (report.entry.address, *report.listing.own, *voter.addresses)
    return report.has_lapsed or not any(one in survey.answered for one in addresses)


# -- without a quorum --------------------------------------------------------------------------


def _without_quorum(newest: list[Table], survey: Survey) -> MayServe | Refusal:
    """Begin a new cluster if no other side can serve, or if `member_quorum` lets all sides."""
    silent = {
        voter.addresses[0]: voter
        for table in newest
        for voters in survey.configurations(table)
        for voter in voters
        if not survey.is_replaced(voter) and not _is_removed(voter, table, survey)
    }
    named = {address for voter in silent.values() for address in voter.addresses}
    awaited = [*silent, *(one for one in _unreached(newest, survey) if one not in named)]
    is_slow = any(member not in survey.reports for member in survey.alive)
    if is_slow and survey.waited < survey.timing.patience:
        return Refusal(None)
    reduced = [table for table in newest if _has_quorum_of_the_rest(table, survey)]
    keeps = bool(survey.forgotten) and all(survey.forgotten.values())
    running = [table for table in newest if survey.lets_all_serve and _runs(table, survey)]
    if bases := running or (reduced if keeps else []):
        base = max(bases, key=lambda table: _rank(table, survey))
        return MayServe(base, is_fork=True, losers=_losers(base, newest, survey))
    may_begin = _may_begin(awaited, survey) and not _may_serve(silent.values(), newest, survey)
    if not (survey.lets_all_serve or reduced or may_begin):
        return Refusal(_why_not(awaited, survey))
    # A silent voter may complete a quorum. In a large cluster it may also serve until its round is old.
    is_large = len(awaited) + len(survey.reports) > LEASED_VOTERS_MAX
    if (silent or (awaited and is_large)) and survey.waited < ABSENCE:
        return Refusal(
            f"waiting for {_names(awaited)}, which may have later writes; start them, or the cache"
            f" begins empty after {ABSENCE:.0f} s"
        )
    if any(one.listing.awaits_contact for one in survey.reports.values()):
        return Refusal(None)
    return MayServe(None, missing=tuple(awaited))


def _is_removed(voter: TableVoter, table: Table, survey: Survey) -> bool:
    """Return whether an outside word has removed a voter, or it has ended its own drain."""
    entry = table.present.get(voter.member)
    has_drained = entry is not None and entry.is_draining and entry.id in survey.ended
    is_pinned = any(address in survey.pinned for address in voter.addresses)
    return not survey.vote_of(voter, table) and (
        survey.is_forgotten(voter) or (not is_pinned and (has_drained or survey.is_unlisted(voter)))
    )


def _has_quorum_of_the_rest(table: Table, survey: Survey) -> bool:
    rests = [
        tuple(one for one in voters if not _is_removed(one, table, survey))
        for voters in survey.configurations(table)
    ]
    return bool(rests[0]) and all(not one or _is_quorum(one, table, survey) for one in rests)


def _unreached(newest: list[Table], survey: Survey) -> list[Address]:
    """Return the addresses in `peers` and in fresh answers at which no member has reported."""
    listed = [*(address for one in survey.listings for address in one.peers), *survey.answered]
    given_up = {*survey.forgotten, *(address for table in newest for address in table.forgotten)}
    for table in newest:
        given_up.update(
            at for one in table.voters if survey.is_forgotten(one) for at in one.addresses
        )
    return [
        one for one in dict.fromkeys(listed) if one not in survey.reached and one not in given_up
    ]


def _may_begin(awaited: Collection[Address], survey: Survey) -> bool:
    """Return whether this side has every address that it knows of, or most of a complete `peers`."""
    if survey.has_source:
        return bool(survey.answered) and not awaited
    reached = (survey.reached.get(address) for address in survey.pinned)
    here = {report.entry.id for report in reached if report and report.entry.weight}
    return not awaited or (
        all(one in survey.pinned for one in awaited) and len(here) > len(awaited)
    )


def _may_serve(silent: Collection[TableVoter], newest: list[Table], survey: Survey) -> bool:
    """Return whether the silent voters may be a quorum, as in a table from before these `peers`."""
    configurations = (one for table in newest for one in survey.configurations(table))
    return any(
        one and 2 * sum(voter in silent for voter in one) >= len(one) for one in configurations
    )


def _why_not(awaited: Collection[Address], survey: Survey) -> str:
    reasons = []
    if awaited:
        reasons.append(
            f"waiting for {_names(awaited)}, without which this side has no quorum; start them or"
            f" restore the network, or {_remedy_for_gone(survey)}"
        )
    if survey.has_source and not survey.answered:
        cause = next(filter(None, (one.error for one in survey.listings)), "it lists nobody")
        reasons.append(
            f"waiting for the discovery source, which must list the members ({cause}); repair it"
        )
    return ". Also ".join(reasons)


def _remedy_for_gone(survey: Survey) -> str:
    if survey.pinned or survey.has_source or any(one.table for one in survey.reports.values()):
        return "run `cache forget ADDRESS` for each that is gone for good"
    return (
        "restart this member with the address of a running one in `peers`"  # They are only seeds.
    )


def _names(addresses: Iterable[Address]) -> str:
    return ", ".join(sorted(addresses))
