"""Stops serving partitions, because they move to another member or because a replica rejects this owner.

In both cases only the coordinator knows the current owner. This member does not serve those partitions until
the coordinator has responded.

An owner also decides here when a backup may leave without a replacement, see `RetireBackup`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from cache.asyncio_cleanup import time_limit
from cache.cluster.partitions.table import Table
from cache.cluster.replication.messages import RetireBackup
from cache.cluster.replication.ownership import Ownership
from cache.cluster.replication.service import ReplicationService
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.messages import Done
from cache.cluster.wire.registry import Reply
from cache.errors import IndeterminateError, RemoteProtocolError, UnavailableError

DRAIN_TIMEOUT: Final = 1.0
"""Seconds beyond the round trip for pending writes to finish. After that, the handover is postponed."""

DRAIN_INTERVAL: Final = 0.005
"""Seconds between two checks whether the holders beyond the write quorum have confirmed."""

STORE_PAUSE: Final = 0.5
"""Seconds without new writes to stores after one has postponed a handover. The coordinator retries sooner."""

THAW_TIMEOUT: Final = 3.0
"""Seconds after a release at which this member requests the outcome from the coordinator."""

CONFIRM_TIMEOUT: Final = 1.0
CONFIRM_INTERVAL: Final = 0.05
"""Timeout of a request for the outcome of a handover, and the pause between two requests, in seconds."""

RECLAIM_INTERVAL: Final = 0.2
"""Seconds between two requests for a later epoch."""


class Handover:
    """Stops serving partitions, and resumes those that no other member has taken over."""

    def __init__(self, replication: ReplicationService) -> None:
        self._replication = replication
        self._reclaiming = False
        replication.fence = self.fence
        replication.partitions.set_releaser(self.release)
        replication.rpc.register(RetireBackup, self._on_retire_backup)

    async def release(self, partitions: Sequence[int]) -> list[int]:
        """Stop serving `partitions`; return those whose writes have all reached every replica.

        A release lasts until the next table, or until the coordinator confirms that none has followed.
        """
        table, frozen = self._replication.partitions.table, []
        for partition in partitions:
            ownership = self._replication.owned.get(partition)
            if ownership is not None and ownership.serving and not ownership.row.joining:
                if ownership.store_calls:
                    ownership.stores_resume_at = self._replication.clock.monotonic() + STORE_PAUSE
                    continue
                ownership.frozen = True
                self._replication.refresh_serving(partition)
                frozen.append(ownership)
        await self._drain(frozen, table)
        if not self._is_current(table):
            return []
        released = []
        for ownership in frozen:
            may_lack_write = self._replication.may_lack_write(ownership.partition)
            if may_lack_write or any(pending.waiting for pending in ownership.pending):
                self._thaw(ownership)
            else:
                released.append(ownership)
        if released:
            self._replication.scope.spawn(self._thaw_later(released, table), name="thaw")
        return [ownership.partition for ownership in released]

    async def _drain(self, frozen: Sequence[Ownership], table: Table) -> None:
        """Wait for a limited time until every holder has the pending writes."""
        writes = [write for owned in frozen for write in owned.writes() if write.waiting]
        if not writes:
            return
        round_trips = self._replication.round_trips
        holders = dict.fromkeys(holder for owned in frozen for holder in owned.holders)
        slowest = max(round_trips.to(table.addresses.get(holder)) for holder in holders)
        with suppress(TimeoutError):
            async with time_limit(DRAIN_TIMEOUT + slowest):
                await asyncio.wait([write.future for write in writes])
                # A lower `write_quorum` ends a write earlier, and no event reports the other holders.
                while self._is_current(table) and any(write.waiting for write in writes):  # noqa: ASYNC110
                    await asyncio.sleep(DRAIN_INTERVAL)

    def _is_current(self, table: Table) -> bool:
        return self._replication.partitions.table.id == table.id

    async def _thaw_later(self, frozen: Sequence[Ownership], table: Table) -> None:
        await asyncio.sleep(THAW_TIMEOUT)
        while self._is_current(table):
            # Another member may serve them by a table that did not arrive here.
            if await self._replication.partitions.confirm(CONFIRM_TIMEOUT):
                break
            await asyncio.sleep(CONFIRM_INTERVAL)
        if self._is_current(table):  # Otherwise they may be frozen by a later release.
            for ownership in frozen:
                self._thaw(ownership)

    def _thaw(self, ownership: Ownership) -> None:
        if ownership.frozen:
            ownership.frozen = False
            self._replication.refresh_serving(ownership.partition)

    def _on_retire_backup(self, message: RetireBackup, peer: Peer) -> Reply:
        """Let new writes wait for all holders, and agree once the earlier writes have reached them."""
        replication = self._replication
        if peer.member is None:
            raise RemoteProtocolError("a client holds no backups, so it cannot retire one")
        ownerships = [replication.owned.get(partition) for partition in message.partitions]
        for ownership in filter(None, ownerships):
            ownership.mark_retiring(peer.member)
        may_lack_write = any(map(replication.may_lack_write, message.partitions))
        if may_lack_write or not all(one and one.can_spare_retiring for one in ownerships):
            raise UnavailableError(f"{replication.member} still relies on the leaving backup")
        return Done()

    def fence(self, ownership: Ownership, epoch: int) -> None:
        """Stop serving a partition and fail its pending writes, because the later `epoch` is in use.

        A task then finds the new owner, or obtains a later epoch for this member.
        """
        ownership.fence = max(ownership.fence, epoch)
        self._replication.refresh_serving(ownership.partition)
        ownership.abandon(
            IndeterminateError("another member took over the partition during the write")
        )
        if not self._reclaiming:
            self._reclaiming = True
            self._replication.scope.spawn_if_open(self._reclaim(), name="reclaim")

    async def _reclaim(self) -> None:
        try:
            while True:
                await self._replication.partitions.refresh()
                owned = self._replication.owned.items()
                fenced = [p for p, ownership in owned if ownership.fence > ownership.epoch]
                if not fenced:
                    return
                # The table still lists this member as their owner.
                await self._replication.partitions.report_fenced(fenced)
                await asyncio.sleep(RECLAIM_INTERVAL)
        finally:
            self._reclaiming = False
