"""Keeps a retry from loading the row that its first attempt has stored, after its record was lost.

A store keeps no operation records. If every replica that may have the record fails or is cut off, the next
owner cannot know whether the row includes the first attempt. It reports that, instead of counting twice.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field

from cache.cluster.config.cluster import OPERATION_TIMEOUT_MAX
from cache.cluster.ids import MemberId
from cache.cluster.maps.messages import Execute, Modification, Modify, Set, keeps_row
from cache.cluster.partitions.table import Table
from cache.cluster.replication.ownership import Ownership
from cache.cluster.replication.service import ReplicationService
from cache.errors import ResultLostError


@dataclass(slots=True)
class _Failures:
    """The recent failures of one partition's replicas."""

    replicas: Sequence[MemberId]
    """The replicas before the first of these failures."""
    latest_at: float
    has_lost_owner: bool = False
    failed: set[MemberId] = field(default_factory=set)
    """A member stays in this set when it returns, because its replica has missed writes."""


class LostRecords:
    """Tracks the partitions that may have lost records of `maps`, whose stores are read and written."""

    def __init__(self, replication: ReplicationService, maps: Collection[str]) -> None:
        self._partitions = replication.partitions
        self._now = replication.clock.monotonic
        # An owner stores a write once it has a backup, unless a lower quorum needs none.
        self._needed = min(2, replication.config.write_quorum or 2)
        self._maps = maps
        self._failures: dict[int, _Failures] = {}
        if maps:
            replication.on_table(self._on_table)

    def _on_table(self, old: Table, new: Table) -> None:
        for partition in new.changed_since(old):
            replicas = old.rows[partition].replicas
            if failed := self._failed(replicas):
                failures = self._recent(partition)
                if failures is None or len(replicas) >= len(failures.replicas):
                    failures = self._failures[partition] = _Failures(replicas, self._now())
                failures.latest_at = self._now()
                failures.failed |= failed
                failures.has_lost_owner |= replicas[0] in failed

    def _failed(self, members: Iterable[MemberId]) -> set[MemberId]:
        listed, has_left = self._partitions.table.addresses, self._partitions.has_left
        return {one for one in members if one not in listed and not has_left(one)}

    def _recent(self, partition: int) -> _Failures | None:
        failures = self._failures.get(partition)
        is_recent = (
            failures is not None and self._now() < failures.latest_at + OPERATION_TIMEOUT_MAX
        )
        return failures if is_recent else None

    def check(self, request: Set | Modify | Execute, ownership: Ownership) -> None:
        """Raise `ResultLostError` if `request` has no record here, but may have changed its row."""
        if request.map not in self._maps or not _may_have_used_row(request):
            return
        if (failures := self._recent(request.partition)) is None or not failures.has_lost_owner:
            return
        absent = failures.failed.union(ownership.unheard).intersection(failures.replicas)
        if len(absent) >= min(self._needed, len(failures.replicas)):
            raise ResultLostError(
                f"the replicas of a key of map {request.map!r} were lost during its update, which the"
                " store may have; read the key before you repeat the call"
            )


def _may_have_used_row(request: Set | Modify | Execute) -> bool:
    """Return whether an earlier attempt may have changed the row, in a way that must not be repeated."""
    if isinstance(request, Set) or not request.may_have_run or keeps_row(request):
        return False
    return not (isinstance(request, Modify) and request.name == Modification.DELETE)
