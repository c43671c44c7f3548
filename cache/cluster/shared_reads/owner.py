"""The owner's side of shared reads: publishes the entries that siblings have requested by message.

An entry is published only if a `Get` would return it at once. `RecentReads` withdraws it before the replica
changes it, and withdraws all entries before a partition stops being served. The lease is the member's
`Validity`, so a paused owner's cells expire together with its own reads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial
from random import Random
from typing import Final

from cache.cluster.maps.messages import Get, GetEntry, GetMany
from cache.cluster.membership.service import MembershipService
from cache.cluster.owner.replies import Handler, ReplyOrAwaitable
from cache.cluster.replication.service import ReplicationService
from cache.cluster.shared_reads.base import Segment, SharedMemory
from cache.cluster.shared_reads.cells import BATCH_KEYS_MAX, SIZE_MAX, SIZE_MIN, CellWriter
from cache.cluster.shared_reads.messages import ShareMemory
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.messages import Done
from cache.errors import UnavailableError
from cache.metrics import Metrics

PUBLISHING: Final = (Get, GetEntry, GetMany)

PUBLISHED_MAX: Final = 16
"""Entries that one request may publish. Publishing costs more than a key of a batch, and may be in vain."""


class SharedOwner:
    """Publishes entries in shared memory, which it creates when the first sibling requests it."""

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
        config = replication.config
        self._size_bytes = min(SIZE_MAX, config.limits.shared_bytes_max // SIZE_MIN * SIZE_MIN)
        self._system = system if self._size_bytes and config.read_quorum == 1 else None
        self._rng = rng
        self._segment: Segment | None = None
        self._cells: CellWriter | None = None
        self._published = metrics.counter("shared.published")
        self._overflows = metrics.counter("shared.overflows")
        metrics.gauge("shared.bytes", lambda: self._cells.used_bytes if self._cells else 0)
        replication.rpc.register(ShareMemory, self._on_share)

    def wrap(self, handlers: dict[type, Handler]) -> None:
        """Wrap the reading handlers in place, if this member can share memory."""
        if self._system is not None:
            for kind in PUBLISHING:
                handlers[kind] = partial(self._serve, handlers[kind])

    def _serve(
        self, handler: Handler, message: Get | GetEntry | GetMany, peer: Peer | None
    ) -> ReplyOrAwaitable:
        response = handler(message, peer)
        if peer is None or not peer.member or self._cells is None:
            return response
        caller = self._membership.member(peer.member)
        if caller is not None and caller.host == self._replication.config.host:
            if not isinstance(message, GetMany):
                self._publish(message.map, [(message.partition, message.key)])
            elif len(message.keys) <= BATCH_KEYS_MAX:
                self._publish(message.map, zip(message.partitions, message.keys, strict=True))
        return response

    def _publish(self, map_name: str, places: Iterable[tuple[int, bytes]]) -> None:
        replication, cells = self._replication, self._cells
        if cells is None or map_name in replication.config.stores:
            return
        serving, last = replication.serving, self._published.value + PUBLISHED_MAX
        for partition, key in places:
            replica = serving[partition] if 0 <= partition < len(serving) else None
            if replica is None or replica.pending:
                continue
            entries = replica.readable.get(map_name)  # It lacks the maps that track reads.
            if entries and (entry := entries.get(key)) and cells.publish(map_name, key, entry):
                replica.recent = replication.recent
                self._published.value += 1
                if self._published.value == last:
                    break
        self._overflows.value = cells.overflows

    def _on_share(self, message: ShareMemory, peer: Peer) -> Done:
        replication = self._replication
        replication.check_member_quorum()
        if self._system is None or peer.member not in replication.partitions.table.addresses:
            raise UnavailableError(f"{replication.member} shares no memory with this caller")
        try:
            (self._segment or self._open(self._system)).send(message.token)
        except OSError as error:
            raise UnavailableError(f"{replication.member} cannot share memory: {error}") from error
        return Done()

    def _open(self, system: SharedMemory) -> Segment:
        replication = self._replication
        segment = self._segment = system.create(self._size_bytes)
        self._cells = CellWriter(segment.memory, self._rng.getrandbits(64))
        self._cells.extend(replication.validity.until)
        replication.recent.cells = self._cells
        replication.scope.spawn_if_open(self._hold(), name="shared_memory")
        return segment

    async def _hold(self) -> None:
        """Close the memory when the event loop ends, even if nobody closes the node."""
        try:
            await asyncio.Event().wait()
        finally:
            self.close()

    def extend(self, until: float) -> None:
        """Extend the lease of the cells to the member's new validity."""
        if self._cells is not None:
            self._cells.extend(until)

    def close(self) -> None:
        """End the lease, and stop sharing permanently."""
        self.extend(0.0)
        self.detach()

    def detach(self) -> None:
        """Stop sharing without a write to the memory, which in a forked child is the parent's."""
        segment = self._segment
        self._system = self._segment = self._cells = self._replication.recent.cells = None
        if segment is not None:
            segment.close()
