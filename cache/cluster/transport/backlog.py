"""Limits the resources that clients use on a member: file descriptors and unread replies."""

from __future__ import annotations

import asyncio
import os
from typing import Final, Protocol

from cache.cluster.config import LimitsConfig

CLIENT_HIGH_WATER: Final = 256 * 1024
"""Unread bytes above which a client's requests wait and the client counts towards the shared limit."""


DESCRIPTOR_SHARES: Final = 4
"""Clients, Redis clients and streams in their handshake get a share of the descriptors each. The last one is
left for members, files and the application."""


def within_descriptors(limit: int) -> int:
    """Return a limit of connections, lowered to one share of this process's `ulimit -n`."""
    descriptors = os.sysconf("SC_OPEN_MAX") if hasattr(os, "sysconf") else -1
    return limit if descriptors < 0 else min(limit, descriptors // DESCRIPTOR_SHARES)


class Reader(Protocol):
    """The connection of a client."""

    def buffered_bytes(self) -> int:
        """Return how many bytes wait to be written."""
        ...

    def drop(self, reason: str) -> None:
        """End the connection at once, and count that."""
        ...


class Backlog:
    """Tracks the slow readers of one port. They share a limit of unread bytes, and each has a timeout."""

    def __init__(self, limits: LimitsConfig) -> None:
        self._timeout = limits.client_read_timeout
        self._bytes_max = max(limits.send_buffer_bytes_max, limits.frame_bytes_max)
        self._timers: dict[Reader, asyncio.TimerHandle] = {}
        """Timers of the clients, in the order in which they fell behind."""

    def add(self, client: Reader) -> None:
        """Track a slow client. While the total is over the limit, disconnect the one longest behind."""
        if client not in self._timers:
            self._watch(client)
        excess = sum(one.buffered_bytes() for one in self._timers) - self._bytes_max
        while excess > 0 and self._timers:
            oldest = next(iter(self._timers))
            excess -= oldest.buffered_bytes()
            reason = f"clients left over {self._bytes_max} bytes unread"
            self._disconnect(oldest, f"{reason} (limits.send_buffer_bytes_max)")

    def renew(self, client: Reader) -> None:
        """Restart the timeout of a client that is still sending, because it will read afterwards."""
        if client in self._timers:
            self._timers[client].cancel()
            self._watch(client)

    def discard(self, client: Reader) -> None:
        """Stop tracking a client that caught up or disconnected."""
        if (timer := self._timers.pop(client, None)) is not None:
            timer.cancel()

    def _watch(self, client: Reader) -> None:
        timeout, unread = self._timeout, client.buffered_bytes()

        def check() -> None:
            if client.buffered_bytes() < unread:
                self._watch(client)
            else:
                reason = f"its unread bytes did not shrink for {timeout:g} s (limits.client_read_timeout)"
                self._disconnect(client, reason)

        self._timers[client] = asyncio.get_running_loop().call_later(timeout, check)

    def _disconnect(self, client: Reader, reason: str) -> None:
        self.discard(client)
        client.drop(reason)
