"""Transfers an owner's entries to another replica in chunks.

Each chunk is built from the current entries when the `Window` has space for it. The holder responds with
the later versions that it has. Chunks and live writes may overtake each other, because versions decide.
A chunk has no operation records, so a transfer fails instead of overtaking an unconfirmed write.
If a chunk was delayed, its entries with a time to live are resent.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping, Sequence

from cache.cluster.config.limits import payload_bytes_max
from cache.cluster.ids import Address
from cache.cluster.replication.chunks import OVERHEAD_BYTES, Cutter
from cache.cluster.replication.differences import Key, by_map
from cache.cluster.replication.messages import (
    CopyEntries,
    EntryRecord,
    OperationRecord,
    Replicate,
    Replicated,
)
from cache.cluster.replication.operations import fitted, in_chunks
from cache.cluster.replication.ownership import Ownership
from cache.cluster.replication.service import ReplicationService
from cache.cluster.replication.transit import TRANSIT_MAX, expiring_keys, is_expiring
from cache.cluster.replication.window import Window
from cache.cluster.wire.messages import NEVER
from cache.cluster.wire.registry import Reply
from cache.errors import CacheError, UnavailableError
from cache.metrics import Metrics

Newer = Callable[[Ownership, Sequence[EntryRecord], Sequence[OperationRecord], float], object]
"""Receives a holder's later versions, and the instant at which the request was sent."""

_Sent = tuple[float, CopyEntries | None, asyncio.Future[Reply]]
"""The instant at which a chunk was sent, the chunk unless none of its entries expires, and its response."""


class Copier:
    """Sends the entries of this member's partitions to other replicas.

    Args:
        on_newer: receives the later versions that other replicas have.
    """

    def __init__(self, replication: ReplicationService, metrics: Metrics, on_newer: Newer) -> None:
        self._replication = replication
        self._clock = replication.clock
        self._on_newer = on_newer
        self._keys_sent = metrics.counter("repair.keys_sent")

    async def send(
        self,
        ownership: Ownership,
        keys: Mapping[str, list[bytes]] | None,
        address: Address,
        round_trip: float,
    ) -> None:
        """Send the entries of `keys`, or all for None. Their times to live lose `round_trip` seconds.

        Entries of a delayed chunk are resent. After two delays in a row, the shorter one replaces
        `round_trip`. A single delay may be a stall, and subtracting it would end leases early.

        Raises:
            CacheError: some were not confirmed. Keys that may expire late are recorded in `DelayedTtls`.
        """
        owed: dict[Key, None] = {}
        late: dict[Key, None] = {}
        before = round_trip
        try:
            while keys is None or keys:
                late = {}
                slowest = await self._send_once(ownership, keys, address, round_trip, late)
                round_trip, before = min(before, slowest), slowest
                owed, keys = late, by_map(late)
        finally:
            self._replication.delayed_ttls.note(ownership.partition, address, {**owed, **late})

    async def _send_once(
        self,
        ownership: Ownership,
        keys: Mapping[str, list[bytes]] | None,
        address: Address,
        round_trip: float,
        late: dict[Key, None],
    ) -> float:
        """Send entries once, and return the seconds that the slowest chunk took.

        Keys that may expire late are added to `late`, even if the transfer fails.
        """
        slowest = round_trip
        sent: deque[_Sent] = deque()
        window = self._window_to(address, ownership)
        cutter = Cutter(ownership.replica, keys, self._replication.config.chunk_bytes)
        try:
            while not cutter.is_done:
                await window.open()
                try:
                    self._replication.check_may_share(ownership.partition, ownership.replica)
                    if self._would_overtake(ownership, address):
                        raise UnavailableError(f"{address} has yet to receive an earlier write")
                except CacheError:
                    window.pass_on()
                    raise
                now = self._clock.monotonic()
                message = cutter.cut(ownership.partition, ownership.epoch, now + round_trip)
                if message is None:
                    window.pass_on()
                    break
                call = self._replication.rpc.call(
                    address, message, timeout=window.timeout(cutter.size_bytes)
                )
                window.add(cutter.size_bytes, call)
                self._keys_sent.add(len(message.keys))
                if message.ttls == [NEVER]:
                    message = None  # Freeing it costs less while the processor still caches it.
                sent.append((now, message, call))
                if len(sent) >= window.chunks:
                    slowest = max(slowest, await self._confirmed(ownership, sent, round_trip, late))
            while sent:
                slowest = max(slowest, await self._confirmed(ownership, sent, round_trip, late))
        finally:
            for _, message, call in sent:
                if not call.cancel() and not call.cancelled():
                    call.exception()  # Prevents asyncio's warning.
                if message is not None:
                    late.update(dict.fromkeys(expiring_keys(message)))
        return slowest

    def _would_overtake(self, ownership: Ownership, address: Address) -> bool:
        """Return whether a chunk could bring `address` the effect of an unconfirmed write without its record.

        The write may wait to be resent, see `Sender._send_later`. A joining member that has missed a write
        receives no later ones at all, and a promoted backup would still fetch their entries from it.
        """
        address_of, backlog = self._replication.address_of, self._replication.backlog
        holder = next((one for one in ownership.holders if address_of(one) == address), None)
        if holder is None:
            return bool(ownership.pending)
        return any(
            write.ownership is ownership and holder in write.waiting
            for write in backlog.get(holder, ())
        )

    def _window_to(self, address: Address, ownership: Ownership) -> Window:
        """Return the window for a transfer. It is larger while the partition lacks replicas."""
        is_urgent = len(ownership.row.replicas) < self._replication.partitions.replica_count()
        return self._replication.windows.to(address, is_urgent=is_urgent)

    async def send_operations(self, ownership: Ownership, address: Address) -> None:
        """Send the records of operations that callers may retry. A replica is incomplete without them.

        Operations that complete during the transfer are sent with their writes. The watermarks of
        eviction are sent first.

        Raises:
            CacheError: some were not confirmed.
        """
        replication, operations = self._replication, ownership.replica.operations
        operations.discard_finished(replication.callers)
        window = self._window_to(address, ownership)
        place = (ownership.partition, ownership.epoch)
        if watermarks := ownership.replica.watermarks():
            message = Replicate(*place, entries=[], operations=[], evicted=watermarks)
            await replication.rpc.call(address, message, timeout=window.timeout(0))
        passed_on = operations.to_pass_on(self._clock.monotonic())
        # Each chunk costs a round trip, so records count with their size on the wire, as entries do.
        chunk_bytes = replication.config.chunk_bytes
        bytes_max = payload_bytes_max(replication.config.limits)
        for done, size in in_chunks(passed_on, chunk_bytes, overhead_bytes=OVERHEAD_BYTES):
            # A result may come from the dump of a member that had a higher frame limit.
            records = done if size <= bytes_max else fitted(done, [], bytes_max)
            message = Replicate(*place, entries=[], operations=records, evicted=[])
            await window.open()
            call = replication.rpc.call(address, message, timeout=window.timeout(size))
            window.add(size, call)
            await call

    async def _confirmed(
        self, ownership: Ownership, sent: deque[_Sent], round_trip: float, late: dict[Key, None]
    ) -> float:
        """Wait for the response to the oldest chunk, and return the seconds that it took."""
        sent_at, message, call = sent[0]
        response = await call
        assert isinstance(response, Replicated)
        self._replication.note_transfer()
        seconds = self._clock.monotonic() - sent_at
        is_late = seconds > round_trip + TRANSIT_MAX
        if is_late and message is not None:
            late.update(dict.fromkeys(expiring_keys(message)))
        if is_late and any(is_expiring(one.value, one.ttl) for one in response.newer):
            late.update(dict.fromkeys((one.map, one.key) for one in response.newer))
        elif response.newer:
            self._on_newer(ownership, response.newer, response.operations, sent_at)
        sent.popleft()
        return seconds
