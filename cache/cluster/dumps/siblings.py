"""Finds the paused or blocked siblings that may have entries which the live members lack.

Gossip declares such a sibling dead. On a single host, its file shows that its process still runs, and which
table it has used last. `hold.py` decides how long the members wait for it.
"""

from __future__ import annotations

from collections.abc import Sequence

from cache.cluster.discovery.finder import Finder
from cache.cluster.ids import Address
from cache.cluster.membership.members import MemberState
from cache.cluster.membership.service import MembershipService
from cache.cluster.partitions.service import PartitionService
from cache.cluster.partitions.stalls import TableCheck
from cache.cluster.partitions.table import Table


class PausedSiblings:
    """Compares the siblings' files with the member list. With other hosts, all results are empty."""

    def __init__(
        self, finder: Finder, membership: MembershipService, partitions: PartitionService
    ) -> None:
        self._finder = finder
        self._membership = membership
        self._partitions = partitions
        self._superseded = 0
        """The highest table version that `supersede_absent` has found."""
        self._replicated = partitions.table
        """The last table in which every partition had a backup."""
        self.awaits_first_table = False
        """Whether this member may not begin a table while a running sibling has one."""
        self.given_up: set[Address] = set()
        """The siblings that were absent when the wait for a first table timed out. The start ignores them."""
        if finder.is_only_host and membership.local().holds_data:
            partitions.subscribe(self._on_table)
        partitions.is_behind = self._is_behind

    def supersede_absent(self) -> None:
        """Continue the table versions after those of the absent siblings, at a start or after a timeout.

        They can then tell that they were replaced, and the next stall here does not wait for them again.
        """
        versions = self._versions()
        self._superseded = max([self._superseded, *(versions.get(one, 0) for one in self.absent())])
        self._partitions.skip_versions(self._superseded)

    def absent(self) -> set[Address]:
        """Return the siblings that run, but are no live members."""
        return self._versions().keys() - {one.address for one in self._membership.members()}

    def has_absent_holder(self) -> bool:
        """Return whether an absent sibling has used a table, and so may have entries."""
        return any(map(self._versions().get, self.absent()))

    def mark_replaced(self, last_loss: float) -> None:
        """Let later starts ignore the absent siblings that this cluster has replaced.

        A sibling qualifies if it has never used a table, or if a later table has dropped it without a loss.

        Args:
            last_loss: the version of the last table in which a partition lost all replicas.
        """
        table = self._partitions.table
        dropped = self.absent().difference(table.addresses.values())
        replaced = {
            address: version
            for address, version in self._versions().items()
            if address in dropped and (not version or last_loss <= version < table.id.version)
        }
        if replaced:
            self._finder.mark_replaced(replaced)

    def holders(self, table: Table, partitions: Sequence[int]) -> set[Address]:
        """Return the running siblings that `table` lists as replicas of `partitions`."""
        listed = {table.addresses.get(one) for p in partitions for one in table.rows[p].replicas}
        return {address for address in self._versions() if address in listed}

    def dropped_backups(self) -> set[Address]:
        """Return the unresponsive siblings whose replicas the cluster has not rebuilt yet."""
        healthy = {
            one.address for one in self._membership.members() if one.state is MemberState.ALIVE
        }
        table = self._replicated
        return {
            address
            for address, version in self._versions().items()
            if version > table.id.version or (version and address in table.addresses.values())
        } - healthy

    def substitutes(self, check: TableCheck) -> set[Address]:
        """Return the siblings that may have acknowledged writes without this member during its stall.

        Such a sibling has used a later table. It does not count if this member has received that table.
        A sibling that others await always counts, because their outdated replicas can move here.
        """
        awaited = self._ahead_of(0).intersection(check.awaited_by_others)
        if check.has_serving_responder:
            return awaited
        return awaited | self._ahead_of(check.version_before).difference(check.same_branch)

    def unconfirmed(self, check: TableCheck) -> set[Address]:
        """Return the other siblings that hold data, and have not responded with a table of this branch."""
        holding = {address for address, version in self._versions().items() if version}
        return holding - {self._membership.local().address, *check.same_branch}

    def may_lack_table(self, check: TableCheck) -> bool:
        """Return whether a silent sibling may have used a table that no responding member has seen.

        A responder that serves proves nothing about a sibling that has stopped. It may have stalled, too.
        """
        has_stopped_holder = not self._versions().keys() >= set(check.silent)
        return self._finder.is_only_host and (check.has_silent_holder or has_stopped_holder)

    def _is_behind(self) -> bool:
        """Return whether a sibling has used a later table than this member."""
        if version := self._partitions.table.id.version:
            return bool(self._ahead_of(version))
        return self.awaits_first_table and any(self._versions().values())

    def _ahead_of(self, version: int) -> set[Address]:
        """Return the other siblings that have used a later table, except superseded ones."""
        version, me = max(version, self._superseded), self._membership.local().address
        return {one for one, theirs in self._versions().items() if theirs > version and one != me}

    def _versions(self) -> dict[Address, int]:
        """Return the table version of each running sibling. A lite member has the version 0."""
        return self._finder.running() if self._finder.is_only_host else {}

    def _on_table(self, old: Table, new: Table) -> None:
        self._finder.record_table(new.id.version)
        if all(len(row.replicas) > 1 for row in new.rows):
            self._replicated = new
