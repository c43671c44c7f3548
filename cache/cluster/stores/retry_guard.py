"""Keeps a retried update, such as an increment, from loading the row that its first attempt has stored.

A store keeps no operation records. If the next owner lacks the record and the entry, it loads the row and
applies the update again. Two faults lead there:

* The former owner is cut off, drops its backup, and stores the update alone. It therefore *holds* such an
  update until the operation times out. A retry on the other side then loads the earlier row.
* All replicas are lost. The next owner cannot know whether the row has the update, so it reports that.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

from cache.cluster.config.cluster import OPERATION_TIMEOUT_MAX
from cache.cluster.maps.messages import updates_row
from cache.cluster.partitions.table import Table
from cache.cluster.replication.differences import Key
from cache.cluster.replication.ownership import PendingWrite
from cache.cluster.replication.sending import CONFIRM_TIMEOUT
from cache.cluster.replication.service import ReplicationService
from cache.errors import CacheError, IndeterminateError

SILENCE_MIN: Final = CONFIRM_TIMEOUT / 2
"""Seconds of silence after which a dropped backup may be cut off. A crash or a leave drops it sooner."""


class RetryGuard:
    """Guards the updates of `maps`, whose stores are both read and written."""

    def __init__(self, replication: ReplicationService, maps: Collection[str]) -> None:
        self._partitions = replication.partitions
        self._now = replication.clock.monotonic
        self._maps = maps
        self._held_until: dict[Key, float] = {}
        self._lost_at: dict[int, float] = {}
        """For each partition that has lost all replicas by failures: the instant of the last loss."""
        if maps:
            replication.on_table(self._on_table)

    def _on_table(self, old: Table, new: Table) -> None:
        now = self._now()
        self._held_until = {key: until for key, until in self._held_until.items() if until > now}
        for partition in self._partitions.just_lost:
            if not all(map(self._partitions.has_left, old.rows[partition].replicas)):
                self._lost_at[partition] = now

    def watch(self, map_name: str, key: bytes, update: PendingWrite | None) -> None:
        """Hold `key` if the owner drops a silent backup while it replicates `update`."""
        if update is None or map_name not in self._maps:
            return
        sent_at, dropped_count = self._now(), update.ownership.dropped_count
        ownership, deadline = update.ownership, update.deadline

        def ended(_: CacheError | None) -> None:
            if ownership.dropped_count != dropped_count and self._now() - sent_at >= SILENCE_MIN:
                self._held_until[map_name, key] = deadline

        update.watch(ended)

    def holds(self, map_name: str, key: bytes) -> bool:
        """Return whether background tasks must not store `key` yet."""
        return self._now() < self._held_until.get((map_name, key), -math.inf)

    def release(self, map_name: str, key: bytes) -> None:
        """Stop holding `key`, because the store has its update."""
        self._held_until.pop((map_name, key), None)

    def check_unrecorded(self, request: object) -> None:
        """Raise `IndeterminateError` if the record of an earlier attempt of `request` may be lost."""
        if updates_row(request) and request.may_have_run and request.map in self._maps:
            lost_at = self._lost_at.get(request.partition, -math.inf)
            if self._now() < lost_at + OPERATION_TIMEOUT_MAX:
                raise IndeterminateError(
                    f"all replicas of a key of map {request.map!r} were lost during its update, which the"
                    " store may have; read the key before you repeat the call"
                )
