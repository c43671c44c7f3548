"""`Survey`: all that a coordinator has found out in a round. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cached_property

from cache.cluster.ids import Address, MemberId
from cache.cluster.membership.discovery.listing import Listing
from cache.cluster.placement.messages import MemberReport
from cache.cluster.placement.table import Configuration, MemberEntry, Table, TableVoter
from cache.cluster.placement.timing import Timing


@dataclass(frozen=True, kw_only=True)
class Survey:
    """The reports of one side, and what follows from them about the other members."""

    reports: Mapping[MemberId, MemberReport]
    """The reports, oldest member first. Each has its table."""
    aliases: Mapping[Address, MemberId] = field(default_factory=dict)
    """The member that has responded at each listed address that nobody advertises."""
    alive: Collection[MemberId] = ()
    """The members that gossip takes for alive."""
    waited: float = 0.0
    """Seconds since the first of the failed rounds before this one."""
    timing: Timing = field(default_factory=Timing)
    lets_all_serve: bool = False
    """Whether `member_quorum` is 1."""

    # -- who has reported ----------------------------------------------------------------------

    @cached_property
    def by_store(self) -> Mapping[str, MemberReport]:
        """The reports by the id of their store."""
        return {report.entry.store: report for report in self.reports.values()}

    @cached_property
    def reached(self) -> Mapping[Address, MemberReport]:
        """The reports by each address that is known to lead to their member."""
        reports = self.reports
        found = {address: reports[one] for address, one in self.aliases.items() if one in reports}
        for report in reports.values():
            found |= dict.fromkeys((*report.listing.own, report.entry.address), report)
        return found

    def report_of(self, entry: MemberEntry) -> MemberReport | None:
        """Return the report of the very process and store that an entry names."""
        report = self.reports.get(entry.id)
        return report if report is not None and report.entry.store == entry.store else None

    def heir_of(self, store: str, member: MemberId, table: Table) -> MemberReport | None:
        """Return the report of whoever has a member's store now, if that still belongs to the cluster."""
        if (report := self.by_store.get(store)) is None:
            return None
        if report.table is None:
            return report if report.entry.id == member else None
        return report if report.table.cluster == table.cluster else None

    def vote_of(self, voter: TableVoter, table: Table) -> MemberReport | None:
        """Return a voter's report. A member that has lost its store has lost its promises, and its vote."""
        return self.heir_of(voter.store, voter.member, table)

    def is_effective(self, table: Table) -> bool:
        """Return whether a member knows that a table has taken effect."""
        return any(one.is_effective and one.table_id == table.id for one in self.reports.values())

    def configurations(self, table: Table) -> tuple[Configuration, ...]:
        """Return the voters of each table that may be the one in effect."""
        return table.voters, *(() if self.is_effective(table) else table.previous)

    # -- who has ended -------------------------------------------------------------------------

    @cached_property
    def ended(self) -> Collection[MemberId]:
        """The members that one of these has seen end."""
        return {member for report in self.reports.values() for member in report.ended}

    @cached_property
    def witnessed(self) -> Collection[MemberId]:
        """Those of them whose lease still ran, so that they had not gone on without their witness."""
        reports = self.reports.values()
        return {member for one in reports for member, in_lease in one.ended.items() if in_lease}

    def is_replaced(self, voter: TableVoter) -> bool:
        """Return whether a voter's store or address is that of a member that has reported."""
        return voter.store in self.by_store or any(one in self.reached for one in voter.addresses)

    def may_return(self, entry: MemberEntry) -> bool:
        """Return whether an entry's store, which has not reported, may still come back."""
        is_replaced = entry.address in self.reached or entry.store in self.by_store
        return not is_replaced and (entry.is_kept or entry.id not in self.ended)

    # -- outside words -------------------------------------------------------------------------

    @cached_property
    def listings(self) -> list[Listing]:
        """The listings that count: those of the members with data, if there are any."""
        reports = self.reports.values()
        return [one.listing for one in [one for one in reports if one.entry.weight] or reports]

    @cached_property
    def pinned(self) -> Collection[Address]:
        """The addresses in complete `peers`. They vote, dead or alive."""
        return dict.fromkeys(at for one in self.listings if one.is_complete for at in one.peers)

    @cached_property
    def has_source(self) -> bool:
        """Whether a member has a discovery source."""
        return any(one.has_source for one in self.listings)

    @cached_property
    def answered(self) -> Collection[Address]:
        """The addresses in the fresh answers of a source."""
        return dict.fromkeys(address for one in self.listings for address in one.answer)

    @cached_property
    def forgotten(self) -> Mapping[Address, bool]:
        """The addresses that an operator has given up, each with whether the entries are to stay."""
        found: dict[Address, bool] = {}
        for report in self.reports.values():
            found |= report.forgotten
        return {address: keeps for address, keeps in found.items() if address not in self.reached}

    def is_forgotten(self, voter: TableVoter) -> bool:
        """Return whether an operator has given a voter up."""
        return any(address in self.forgotten for address in voter.addresses)

    def is_unlisted(self, voter: TableVoter) -> bool:
        """Return whether the source has dropped a voter so long ago that no side still counts its vote."""
        return (
            voter.is_listed
            and any(one.answer and one.is_steady for one in self.listings)
            and not any(
                address in self.answered or any(address in one.dropped for one in self.listings)
                for address in voter.addresses
            )
        )
