"""Computes the next partition table. Pure; `service.py` does the I/O.

Every member has a `Coordinator`, but only the member chosen by `elect` publishes tables. The rules:

* Data moves before roles do. A member is listed as a replica only when its data is complete (`caught_up`).
  A live owner loses a partition only after it has stopped serving it (`released`).
* A new coordinator publishes a table even if no row changes. This ends the handovers of its predecessor.
* When an owner dies, the first complete backup is promoted immediately.
* While fewer than `replica_count` members stay, leaving members keep their replicas until they are gone.
* Replicas span hosts and zones. That is deferred while it would take a member over its limit.
* With `ClusterConfig.defer_backups`, new backups are also deferred after a leave. A death defers none.
* Tables form a tree. A member adopts only a descendant of its own table. A split forks the tree, and `absorb`
  joins the branches: the one that more members use is kept, and the other becomes an ancestor. The members
  of that other branch then offer their data to the owners.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from itertools import chain
from typing import Final

from cache.cluster.ids import PROCESS_TAG, Address, MemberId, parse_address, tagged_hostname
from cache.cluster.membership.members import Member
from cache.cluster.partitions.assignment import Candidate, assign
from cache.cluster.partitions.table import (
    ANCESTORS_MAX,
    Row,
    Table,
    TableVersion,
    empty_table,
    epoch_of,
)

RELIEF_MIN: Final = 0.1
"""A spread is deferred only if the fullest member then holds at least this fraction fewer replicas."""

DEFERRAL_BEGINS_ABOVE: Final = 1.05
"""Backups are deferred if they would fill a member beyond this multiple of its limit.

It is above 1, because a full cache grows a little during a reload, and no successor follows a reload.
"""

DEFERRAL_ENDS_BELOW: Final = 0.75
"""A deferral ends if the backups would fill no member beyond this fraction, or all successors have joined.

Partitions differ in size, so a nearly full member evicts.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The coordinator's next actions."""

    table: Table | None
    """The table to adopt and push, or None when nothing changes."""

    releases: dict[MemberId, list[int]] = field(default_factory=dict)
    """Partitions that each owner must stop serving, because a backup will become their owner."""

    lost: tuple[int, ...] = ()
    """Partitions that lost all complete replicas."""


@dataclass(frozen=True, slots=True)
class _Basis:
    """The inputs of the last computation of rows, except for the reports of members."""

    table: Table
    live: frozenset[MemberId]
    targets: list[tuple[MemberId, ...]]


class Coordinator:
    """Holds the current table and computes the next one."""

    def __init__(self, me: MemberId, *, partition_count: int, replica_count: int) -> None:
        self.table: Table = empty_table(partition_count)
        self.measure_fill: Callable[[], float] = lambda: 0.0
        """Returns the size of all entries without backups, as a multiple of one member's limit."""
        self.may_defer_backups = False
        """See `ClusterConfig.defer_backups`."""
        self.deferred_spread: list[tuple[MemberId, ...]] | None = None
        """The complete targets that span hosts and zones, while others replace them; see `_place`."""
        self._me = me
        self._replica_count = replica_count
        self._candidates: tuple[Candidate, ...] = ()
        self._targets: list[tuple[MemberId, ...]] = []
        self._caught_up: dict[tuple[int, MemberId], None] = {}
        self._joining_since: dict[tuple[int, MemberId], int] = {}
        """The table version that first listed each joining replica. Older reports are outdated."""
        self._struck: dict[tuple[int, MemberId], None] = {}
        self._released: dict[int, MemberId] = {}
        self._renewed: dict[int, None] = {}
        self._merged: list[TableVersion] = []
        self._reported: dict[int, None] = {}
        """Partitions with a report since the last table was computed."""
        self._unsure: dict[int, None] = {}
        """Partitions that the last computation changed or had a report for. Their rows may change again."""
        self._releases: dict[int, MemberId] = {}
        """The owner that must release each partition before it moves."""
        self._computed_for: _Basis | None = None

    def adopt(self, table: Table) -> None:
        """Adopt a table that descends from the current one."""
        assert table.descends_from(self.table.id), "only a descendant may replace a table"
        if table.id.coordinator != self._me:
            self._discard_reports()
        self.table = table

    def _discard_reports(self) -> None:
        """Discard all reports, because they do not apply to another coordinator's table."""
        self._targets, self.deferred_spread = [], None
        self._caught_up.clear()
        self._joining_since.clear()
        self._struck.clear()
        self._released.clear()
        self._renewed.clear()

    def absorb(self, other: Table, live: Iterable[MemberId], *, lead: int = 0) -> bool:
        """Merge another member's table into this one; return whether anything changed.

        Between two branches, the one that more members use is kept, or else the one with more live owners.
        `lead` is the number of members that use `other`, minus those that use this coordinator's branch.
        """
        mine = self.table
        if mine.descends_from(other.id) or other.id in self._merged:
            return False
        if other.descends_from(mine.id):
            self._discard_reports()
            self.table = other
            return True
        living = dict.fromkeys(live)
        if (lead, _owners(other, living)) > (0, _owners(mine, living)):
            self._merged.extend((mine.id, *mine.ancestors))
            self._discard_reports()
            self.table = other
        else:
            self._merged.extend((other.id, *other.ancestors))
            self._caught_up.clear()  # They caught up with one branch, not with the merged data.
        return True

    def caught_up(self, pairs: Iterable[tuple[int, MemberId]], by: TableVersion) -> None:
        """Record an owner's report that these joining members hold complete replicas.

        `by` is the table that the owner used. A report from before the transfer restarted is ignored.
        Owners repeat their reports.
        """
        if self.table.descends_from(by):
            for pair in pairs:
                if by.version >= self._joining_since.get(pair, 0):
                    self._caught_up[pair] = None
                    self._reported[pair[0]] = None

    def released(self, owner: MemberId, partitions: Iterable[int]) -> None:
        """Record that `owner` has stopped serving these partitions."""
        for partition in partitions:
            self._released[partition] = owner
            self._reported[partition] = None

    def renew(self, partitions: Iterable[int]) -> None:
        """Schedule a later epoch for partitions whose replicas reject the owner's epoch.

        This happens after a split, if the other side discarded its table before this side saw it.
        """
        for partition in partitions:
            self._renewed[partition] = None
            self._reported[partition] = None

    def strike(self, partitions: Iterable[int], replica: MemberId) -> None:
        """Remove the unreachable backup on `replica`. It must catch up before it counts again."""
        for partition in partitions:
            self._struck[partition, replica] = None
            self._reported[partition] = None
            self._caught_up.pop((partition, replica), None)

    def advance(self, members: Sequence[Member]) -> Plan:
        """Compute the next plan from the live `members` and the reports so far."""
        live = {member.id: member for member in members}
        self._retarget(members)
        version = max(one.version for one in (self.table.id, *self._merged))
        rows, lost = self._next_rows(live, version + 1)
        releases: dict[MemberId, list[int]] = {}
        for partition in sorted(self._releases):
            releases.setdefault(self._releases[partition], []).append(partition)
        addresses = {member.id: member.address for member in members}
        table = self._publish(rows, addresses, version + 1)
        self._computed_for = _Basis(self.table, frozenset(live), self._targets)
        return Plan(table=table, releases=releases, lost=tuple(lost))

    def unsettled(self) -> int:
        """Count the partitions whose holders differ from their targets."""
        targets = self.deferred_spread or self._targets
        return sum(
            bool(target) and (row.replicas[: len(target)] != target or bool(row.joining))
            for target, row in zip(targets, self.table.rows, strict=False)
        )

    def _retarget(self, members: Sequence[Member]) -> None:
        candidates = _candidates(members)
        if candidates == self._candidates and self._targets:
            return
        previous = self._targets or [row.replicas + row.joining for row in self.table.rows]
        gone = set(chain.from_iterable(previous)).difference(one.id for one in candidates)
        fill_max = math.inf
        if self.may_defer_backups and gone <= {one.id for one in members}:  # No holder has died.
            self._computed_for = None  # A row can lose its spare replica although its target stays.
            if self.defers_backups():
                fill_max = DEFERRAL_ENDS_BELOW
            elif gone:
                fill_max = DEFERRAL_BEGINS_ABOVE
        self._candidates, self.deferred_spread = candidates, None
        if candidates:
            self._place(previous, fill_max)
        else:  # Everybody is leaving: data stays where it is.
            self._targets = [() for _ in self.table.rows]

    def _place(self, previous: Sequence[Sequence[MemberId]], fill_max: float) -> None:
        """Set the targets. If a spread would overfill a member, ignore hosts and zones, or omit backups.

        Workers start and stop one by one. Of two hosts, the first or last worker of one would get a replica
        of every partition, and the whole cache would have to shrink to that worker's limit.
        While one of them restarts, the other would evict half of a full cache to make room for backups.

        Args:
            previous: the holders of each partition.
            fill_max: the multiple of its limit above which a member gets no new backups.
        """
        spread = self._targets = assign(previous, self._candidates, self._replica_count)
        most, held = _most_replicas(spread), _most_replicas(previous)
        if most <= held:
            return
        fill = self.measure_fill()
        overfills = most * fill > len(spread)
        if not overfills and most * fill <= fill_max * len(spread):
            return
        anywhere = [replace(one, host=None, zone=None) for one in self._candidates]
        even = assign(previous, anywhere, self._replica_count)
        even_most = _most_replicas(even)
        if even_most > held and even_most * fill > fill_max * len(spread):
            fewer = _without_new_backups(previous, even, replicas_max=held)
            if _most_replicas(fewer) < even_most:
                self._targets, self.deferred_spread = fewer, spread
                return
        if overfills and even_most <= (1 - RELIEF_MIN) * most:
            self._targets, self.deferred_spread = even, spread

    def defers_backups(self) -> bool:
        """Return whether the targets omit backups that the members could hold only by evicting."""
        pairs = zip(self._targets, self.deferred_spread or (), strict=False)
        return any(len(target) < len(complete) for target, complete in pairs)

    def spread_now(self) -> bool:
        """Aim for the deferred spread although it may cause evictions; return whether there was one."""
        spread, self.deferred_spread = self.deferred_spread, None
        self._targets = spread or self._targets
        return spread is not None

    def _next_rows(
        self, live: dict[MemberId, Member], version: int
    ) -> tuple[tuple[Row, ...], list[int]]:
        """Return the next rows, and the partitions that lost all complete replicas.

        Tables follow each other quickly while data moves, and each changes a few rows of a thousand. Most of
        those change in the same way, so they share one computation and one object.
        """
        rows, lost = list(self.table.rows), []
        next_row = cache(partial(self._next_row, live, version))
        due, self._unsure = self._due(live), self._reported
        self._reported = {}
        for partition in due:
            row = rows[partition]
            after, releasing = next_row(
                row,
                self._targets[partition],
                tuple(self._complete_replicas(partition, row, live)),
                self._released.get(partition),
                is_renewed=partition in self._renewed,
            )
            if after != row:
                rows[partition], self._unsure[partition] = after, None
                if after.lost != row.lost:
                    lost.append(partition)
            if releasing is None:
                self._releases.pop(partition, None)
            else:
                self._releases[partition] = releasing
        if self._merged:
            self._unsure = dict.fromkeys(due)
        return tuple(rows), lost

    def _due(self, live: dict[MemberId, Member]) -> Sequence[int]:
        """Return the partitions whose next rows may differ from their current ones, ascending."""
        basis, rows = self._computed_for, self.table.rows
        if basis is None or self._merged:
            return range(len(rows))
        due = self._unsure | self._reported
        if basis.table is not self.table:
            due |= dict.fromkeys(self.table.changed_since(basis.table))
        changed = basis.live ^ live.keys()
        if changed or basis.targets is not self._targets:
            aims = enumerate(zip(rows, basis.targets, self._targets, strict=True))
            due |= {
                partition: None
                for partition, (row, before, target) in aims
                if before != target or not changed.isdisjoint(row.holders)
            }
        return sorted(due)

    def _next_row(
        self,
        live: dict[MemberId, Member],
        version: int,
        row: Row,
        target: tuple[MemberId, ...],
        complete: tuple[MemberId, ...],
        released: MemberId | None,
        *,
        is_renewed: bool,
    ) -> tuple[Row, MemberId | None]:
        """Return the next row, and the owner that is to release the partition before it moves, if any.

        `complete` are the members with complete replicas, and `released` has stopped serving the partition.
        """
        releasing: MemberId | None = None
        replicas = list(complete)
        lost_at = row.lost
        if not replicas:
            if row.replicas:
                lost_at = version
            incomplete = [member for member in row.joining if member in live]
            # After a loss, a returning member may have entries, so the backups must catch up.
            replicas = incomplete[:1] or list(target[:1] if lost_at else target)
        if self._merged:  # After a fork, backups may have diverged and must catch up again.
            del replicas[1:]
        missing = tuple(member for member in target if member not in replicas)
        if target and not missing:
            owner, serving = replicas[0], row.owner
            if owner in (target[0], released) or owner != serving:
                spare = [member for member in replicas if member not in target]
                # A leaving member that stays in this row would wait for its deferred backup.
                if len(target) < len(self._candidates):
                    spare.clear()
                replicas = [*target, *spare[: self._replica_count - len(target)]]
            else:
                releasing = owner
        if not replicas:
            return Row(row.epoch, (), (), lost_at), None
        # After a fork, both branches have used epochs, so every partition gets one above both.
        same = replicas[0] == row.owner and not self._merged and not is_renewed
        epoch = row.epoch if same else epoch_of(TableVersion(version, self._me))
        return Row(epoch, tuple(replicas), missing, lost_at), releasing

    def _complete_replicas(
        self, partition: int, row: Row, live: dict[MemberId, Member]
    ) -> list[MemberId]:
        replicas = [*row.replicas[:1]] if row.owner in live else []
        for member in row.replicas[1:]:
            if member in live and (partition, member) not in self._struck:
                replicas.append(member)  # noqa: PERF401 - a generator costs more than these few items
        for member in row.joining:
            if member in live and (partition, member) in self._caught_up:
                replicas.append(member)  # noqa: PERF401
        return replicas

    def _publish(
        self, rows: tuple[Row, ...], addresses: dict[MemberId, Address], version: int
    ) -> Table | None:
        previous = self.table
        # An owner that stopped serving waits for a newer table, also if the previous coordinator stopped it.
        thaw = bool(self._released) or previous.id.coordinator != self._me
        changed = rows != previous.rows or addresses != dict(previous.addresses)
        self._released.clear()
        self._struck.clear()
        self._renewed.clear()
        if not (changed or thaw or self._merged):
            return None
        ancestors = _newest_per_coordinator((previous.id, *self._merged, *previous.ancestors))
        self._merged.clear()
        self.table = Table(
            id=TableVersion(version, self._me),
            ancestors=ancestors[:ANCESTORS_MAX],
            rows=rows,
            addresses=addresses,
        )
        self._note_joining(previous)
        return self.table

    def _note_joining(self, previous: Table) -> None:
        """Update the records of joining replicas for the table that has just replaced `previous`."""
        since, table = self._joining_since, self.table
        # The records are either empty, or complete for `previous`.
        for partition in table.changed_since(previous) if since else range(len(table.rows)):
            joining = table.rows[partition].joining
            for member in previous.rows[partition].joining:
                if member not in joining:
                    since.pop((partition, member), None)
            for member in joining:
                since.setdefault((partition, member), table.id.version)
        self._caught_up = {pair: None for pair in self._caught_up if pair in since}


def _candidates(members: Sequence[Member]) -> tuple[Candidate, ...]:
    takers = [member for member in members if not member.leaving and member.holds_data]
    return tuple(
        Candidate(id=member.id, weight=member.weight, host=domain, zone=member.zone)
        for member, domain in zip(takers, _failure_domains(takers), strict=True)
    )


def count_unspread(table: Table, members: Sequence[Member], replica_count: int) -> int:
    """Count the partitions whose holders span fewer members, hosts or zones than they could."""
    candidates = _candidates([member for member in members if member.id in table.addresses])
    hosts = {one.id: (one.zone, one.host or one.id) for one in candidates}
    zones = {one.id: (one.zone, "") for one in candidates}
    each = {one.id: (one.zone, one.id) for one in candidates}
    levels = [(by, min(replica_count, len(set(by.values())))) for by in (each, hosts, zones)]

    def is_spread(row: Row) -> bool:
        return all(
            len({places[one] for one in row.holders if one in places}) >= needed
            for places, needed in levels
        )

    return sum(count for row, count in Counter(table.rows).items() if not is_spread(row))


def _without_new_backups(
    previous: Sequence[Sequence[MemberId]],
    targets: Sequence[tuple[MemberId, ...]],
    *,
    replicas_max: int,
) -> list[tuple[MemberId, ...]]:
    """Return the `previous` holders that stay, and those of `targets` that have room for another replica.

    A member has room below `replicas_max`. A partition without a holder gets one in any case.
    """
    staying = set(chain.from_iterable(targets))
    rows = [[one for one in holders if one in staying] for holders in previous]
    counts = Counter(chain.from_iterable(rows))
    for row, target in sorted(zip(rows, targets, strict=True), key=lambda pair: len(pair[0])):
        for member in sorted((one for one in target if one not in row), key=counts.__getitem__):
            if not row or (len(row) < len(target) and counts[member] < replicas_max):
                row.append(member)
                counts[member] += 1
    return [tuple(row[: len(target)]) for row, target in zip(rows, targets, strict=True)]


def _most_replicas(rows: Iterable[Sequence[MemberId]]) -> int:
    """Return the largest number of replicas that one member has in `rows`."""
    return max(Counter(chain.from_iterable(rows)).values(), default=0)


def elect(members: Sequence[Member]) -> Member | None:
    """Return the coordinator among the live `members`, which are sorted oldest first; None if empty.

    The coordinator is the oldest member that is not leaving. Members that hold data are preferred.
    """
    staying = [member for member in members if not member.leaving]
    holding = [member for member in staying if member.holds_data]
    return next(iter(holding or staying or members), None)


def _failure_domains(members: Sequence[Member]) -> list[str | None]:
    """Return the failure domain of each member: the largest unit that the members do not all share.

    The units are the machine, the container and the process. A container has a hostname of its own.
    The container also stands for the machine of a member without a `host`.
    """
    containers = _containers(members)
    if len({member.host for member in members}) > 1:
        return [member.host or one for one, member in zip(containers, members, strict=True)]
    if len(set(containers) - {None}) > 1:
        return [one or member.host for one, member in zip(containers, members, strict=True)]
    return [member.tags.get(PROCESS_TAG, member.host) for member in members]


def _containers(members: Sequence[Member]) -> list[str | None]:
    """Return the container of each member, or None if that is unknown.

    Cloned machines can have equal hostnames. Their addresses tell them apart then, unless `host` does.
    """
    names = [tagged_hostname(member.tags) for member in members]
    if len(set(names) - {None}) > 1:
        return names
    return [
        f"{name}@{parse_address(member.address)[0]}" if name and member.host is None else name
        for name, member in zip(names, members, strict=True)
    ]


def _newest_per_coordinator(versions: Iterable[TableVersion]) -> tuple[TableVersion, ...]:
    """Keep one version per coordinator, which vouches for its earlier ones; newest first."""
    newest: dict[MemberId, TableVersion] = {}
    for version in versions:
        known = newest.get(version.coordinator)
        if version.version > 0 and (known is None or known < version):
            newest[version.coordinator] = version
    return tuple(sorted(newest.values(), reverse=True))


def _owners(table: Table, live: dict[MemberId, None]) -> tuple[int, TableVersion]:
    """Rank a table by its number of live owners. The later table wins a tie."""
    owners = dict.fromkeys(row.owner for row in table.rows if row.owner in live)
    return len(owners), table.id
