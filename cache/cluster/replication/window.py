"""Limits the data of transfers that is in flight to each member, and estimates how long it delays writes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address
from cache.cluster.wire.registry import Reply

CHUNK_TIMEOUT: Final = 5.0
"""Seconds for one chunk; copying is repeated, so this only bounds a wait."""

BANDWIDTH_MIN: Final = 10_000
"""Bytes per second of the slowest supported link. The timeout of a chunk grows with the bytes in flight."""

QUEUE_SECONDS: Final = 1.0
"""Seconds of data that may be in flight to one member. Writes queue behind that data."""

URGENT: Final = 8
"""Factor by which the window grows for partitions that lack replicas."""


class Window:
    """Limits the data in flight to one member to `chunks` chunks, or as many bytes in smaller messages.

    A small partition does not fill a chunk. Many small messages are sent concurrently, because each waits
    long for its response under load.

    Args:
        chunks: how many chunks may be in flight.
        chunk_bytes: the approximate size of a chunk.
        bytes_max: no further message is sent while this many bytes are in flight.
    """

    def __init__(self, chunks: int, chunk_bytes: int, bytes_max: float) -> None:
        self.chunks = chunks
        self.queued_seconds = 0.0
        """Estimated seconds until the data in flight has arrived."""
        self._chunk_bytes = chunk_bytes
        self._bytes_max = bytes_max
        # A chunk may be slightly smaller than `chunk_bytes`.
        self._full_bytes = chunks * chunk_bytes - chunk_bytes // 2
        self._bytes = 0
        self._in_flight = 0
        """Bytes in flight, with large messages counted in full."""
        self._in_flight_max = float(chunk_bytes)
        """Bytes that the link delivers in `QUEUE_SECONDS`, as measured by the last response."""
        self._gate = asyncio.Lock()
        """Held by the next sender. It stays locked after the last sender while the window is full."""
        self._is_full = False

    async def open(self) -> None:
        """Wait for permission to send. The caller must then call `add` or `pass_on` without awaiting."""
        await self._gate.acquire()

    def pass_on(self) -> None:
        """Pass the permission to the next sender without sending."""
        self._gate.release()

    def add(self, size: int, response: asyncio.Future[Reply]) -> None:
        """Count a message of `size` bytes as in flight until `response` is done."""
        self._count(size, 1)
        self._is_full = not self._has_capacity()
        if not self._is_full:
            self._gate.release()
        now = response.get_loop().time
        sent_at, queued = now(), self._in_flight

        def measure(_: object) -> None:
            # A failed link has delivered nothing, and the same window would make its successor fail, too.
            has_arrived = not response.cancelled() and response.exception() is None
            self._remove(size, queued / max(now() - sent_at, 1e-6) if has_arrived else 0.0)

        response.add_done_callback(measure)

    def timeout(self, size: int) -> float:
        """Return the seconds that a further message of `size` bytes may take."""
        return CHUNK_TIMEOUT + (self._in_flight + size) / BANDWIDTH_MIN

    def _count(self, size: int, sign: int) -> None:
        self._bytes += sign * min(size, self._chunk_bytes)
        self._in_flight += sign * size
        self.queued_seconds = QUEUE_SECONDS * self._in_flight / self._in_flight_max

    def _has_capacity(self) -> bool:
        in_flight_max = min(self._in_flight_max, self._bytes_max)
        return self._bytes < self._full_bytes and self._in_flight < in_flight_max

    def _remove(self, size: int, bandwidth: float) -> None:
        self._in_flight_max = max(self._chunk_bytes, bandwidth * QUEUE_SECONDS)
        self._count(size, -1)
        if self._is_full and self._has_capacity():
            self._is_full = False
            self._gate.release()


class Windows:
    """The two windows to each address: one for partitions that lack replicas, and one for the others."""

    def __init__(self, config: ClusterConfig) -> None:
        self._config = config
        self._pairs: dict[Address, tuple[Window, Window]] = {}

    def to(self, address: Address, *, is_urgent: bool) -> Window:
        """Return the window for a transfer. An urgent one is larger."""
        if address not in self._pairs:
            chunks, chunk_bytes = self._config.chunk_window, self._config.chunk_bytes
            # Together the windows stop at half of the send buffer, because `Link._admit` accepts a message
            # of any size up to that level.
            bytes_max = self._config.limits.send_buffer_bytes_max / 4
            self._pairs[address] = (
                Window(chunks, chunk_bytes, bytes_max),
                Window(chunks * URGENT, chunk_bytes, bytes_max),
            )
        return self._pairs[address][is_urgent]

    def delay(self, address: Address) -> float:
        """Return the seconds that a write to `address` may wait behind chunks.

        This is twice the estimate, because speeds vary. It is at most half of `operation_timeout`. With the
        default timeout, the write can then still complete without a holder that hangs.
        """
        pair = self._pairs.get(address)
        if pair is None or not (seconds := pair[0].queued_seconds + pair[1].queued_seconds):
            return 0.0
        return min(2 * seconds, self._config.operation_timeout / 2)

    def keep(self, addresses: Iterable[Address]) -> None:
        """Discard the windows of all other addresses."""
        self._pairs = {one: self._pairs[one] for one in addresses if one in self._pairs}
