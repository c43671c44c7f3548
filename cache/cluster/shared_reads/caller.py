"""The caller's side of shared reads: maps the memory of siblings, and looks there before it sends a request.

A read that finds no valid cell goes to the owner by message, so every failure here only costs speed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import closing
from random import Random
from typing import Final

from cache.cluster.ids import MemberId
from cache.cluster.membership.members import Member, MemberState
from cache.cluster.membership.service import MembershipService
from cache.cluster.replication.service import ReplicationService
from cache.cluster.shared_reads.base import SharedMemory
from cache.cluster.shared_reads.cells import CellReader
from cache.cluster.shared_reads.messages import TOKEN_BYTES, ShareMemory
from cache.errors import CacheError
from cache.logs import GuardedLogger
from cache.metrics import Metrics
from cache.retries import Backoff

logger = GuardedLogger(__name__)

ATTACH_INTERVAL: Final = 0.1
"""Seconds between two checks whether a read has missed the memory of its owner."""

ATTACH_TIMEOUT: Final = 1.0
BACKOFF: Final = Backoff(first=0.5, longest=60.0)
"""The pauses between the requests for a sibling's memory."""


class SharedReader:
    """Maps the memory of each sibling, and lists it by partition for `MapAccess`, which reads it."""

    def __init__(
        self,
        replication: ReplicationService,
        membership: MembershipService,
        system: SharedMemory | None,
        rng: Random,
        metrics: Metrics,
    ) -> None:
        self._replication = replication
        self._membership = membership
        self._system = system
        self._rng = rng
        self.is_on = system is not None and replication.config.limits.shared_bytes_max > 1
        self.cells: list[CellReader | None] = [None] * replication.config.partition_count
        """The cells of each partition's owner, if they may be read now. Any thread may read the list."""
        self.is_wanted = False
        """Whether a read has found no cells for its partition. Any thread may set it."""
        self.on_hit: Callable[[str, bytes], None] | None = None
        """Called with the map and key of each hit, in the reader's thread. The `Meter` sets it."""
        self._hits = metrics.counter("shared.hits")
        self._misses = metrics.counter("shared.misses")
        self._failures = metrics.counter("shared.failures")
        self._attached: dict[MemberId, CellReader] = {}
        self._retries: dict[MemberId, tuple[float, int]] = {}
        """By sibling: the instant of the next attempt, and the number of failed ones."""
        metrics.gauge("shared.owners", lambda: len(self._attached))

    def start(self) -> None:
        """Start following the members and the table."""
        if self.is_on:
            self._membership.subscribe(self._refresh)
            self._membership.note_listeners.append(lambda *_: self._refresh())
            self._replication.on_table(lambda *_: self._refresh())
            self._replication.scope.spawn(self._keep_attached(), name="shared_reads")

    def close(self) -> None:
        """Stop reading permanently. A memory is unmapped when its last reader has finished."""
        self.is_on = False
        self._attached.clear()
        self.cells[:] = [None] * len(self.cells)

    def count(self, map_name: str, keys: Sequence[bytes], found: object) -> None:
        """Count a read of the cells of `keys`, as misses if `found` is None. Any thread may call this."""
        if found is None:
            self._misses.value += len(keys)
            return
        self._hits.value += len(keys)
        if (on_hit := self.on_hit) is not None:
            for key in keys:
                on_hit(map_name, key)

    def _refresh(self) -> None:
        """Read only where a request would be sent. A suspect may be about to lose its partitions."""
        if not self._attached:
            return
        live = {one.id: one for one in self._membership.members()}
        self._attached = {owner: one for owner, one in self._attached.items() if owner in live}
        has_quorum = self._membership.standing().refusal is None
        usable: dict[MemberId | None, CellReader] = {
            owner: one
            for owner, one in self._attached.items()
            if has_quorum and live[owner].state is MemberState.ALIVE
        }
        self.cells[:] = list(map(usable.get, self._replication.partitions.table.owners))

    async def _keep_attached(self) -> None:
        while True:
            await asyncio.sleep(ATTACH_INTERVAL)
            if self.is_wanted:
                self.is_wanted = False
                for sibling in self._due():
                    await self._attach(sibling)

    def _due(self) -> list[Member]:
        local, now = self._membership.local(), self._replication.clock.monotonic()
        missing = {
            one.id: one
            for one in self._membership.members()
            if one.host == local.host and one.holds_data
            if one.id != local.id and one.id not in self._attached
        }
        retries = self._retries = {one: at for one, at in self._retries.items() if one in missing}
        return [one for one in missing.values() if now >= retries.get(one.id, (now,))[0]]

    async def _attach(self, sibling: Member) -> None:
        assert self._system is not None, "checked by `start`"
        replication, token = self._replication, self._rng.randbytes(TOKEN_BYTES)
        try:
            with closing(self._system.inbox(token)) as inbox:
                request = ShareMemory(token)
                await replication.rpc.call(sibling.address, request, timeout=ATTACH_TIMEOUT)
                cells = CellReader(*inbox.receive())
        except (CacheError, OSError) as error:
            self._failures.add()
            failures = self._retries.get(sibling.id, (0.0, 0))[1] + 1
            if failures == 1:
                logger.info("shared.unavailable member=%s: %s", sibling.id, error)
            pause = BACKOFF.pause(failures)
            self._retries[sibling.id] = (replication.clock.monotonic() + pause, failures)
            return
        if self.is_on:
            self._attached[sibling.id] = cells
            self._refresh()
