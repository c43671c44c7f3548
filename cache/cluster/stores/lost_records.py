"""Keeps a retry from loading the row that its first attempt has stored, after its record was lost.

A store keeps no operation records. If every replica with the record fails, the next owner cannot know whether
the row includes the first attempt. It reports that, instead of applying an increment twice.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from cache.cluster.config.cluster import OPERATION_TIMEOUT_MAX
from cache.cluster.maps.messages import Execute, Modification, Modify, Set, keeps_row
from cache.cluster.partitions.table import Table
from cache.cluster.replication.service import ReplicationService
from cache.errors import ResultLostError


class LostRecords:
    """Tracks the partitions that may have lost records of `maps`, whose stores are read and written."""

    def __init__(self, replication: ReplicationService, maps: Collection[str]) -> None:
        self._has_left = replication.partitions.has_left
        self._now = replication.clock.monotonic
        self._quorum = replication.config.write_quorum or math.inf
        self._maps = maps
        self._lost_at: dict[int, float] = {}
        """For each such partition: the instant of its last loss."""
        if maps:
            replication.on_table(self._on_table)

    def _on_table(self, old: Table, new: Table) -> None:
        for partition in new.changed_since(old):
            replicas = old.rows[partition].replicas
            gone = [one for one in replicas if one not in new.addresses]
            failed = [one for one in gone if not self._has_left(one)]
            if failed and replicas[0] in gone and len(gone) >= min(len(replicas), self._quorum):
                self._lost_at[partition] = self._now()

    def check(self, request: Set | Modify | Execute) -> None:
        """Raise `ResultLostError` if `request` has no record here, but may have changed its row."""
        if request.map in self._maps and _may_have_used_row(request):
            lost_at = self._lost_at.get(request.partition, -math.inf)
            if self._now() < lost_at + OPERATION_TIMEOUT_MAX:
                raise ResultLostError(
                    f"the replicas of a key of map {request.map!r} were lost during its update, which the"
                    " store may have; read the key before you repeat the call"
                )


def _may_have_used_row(request: Set | Modify | Execute) -> bool:
    """Return whether an earlier attempt may have changed the row, in a way that must not be repeated."""
    if isinstance(request, Set) or not request.may_have_run or keeps_row(request):
        return False
    return not (isinstance(request, Modify) and request.name == Modification.DELETE)
