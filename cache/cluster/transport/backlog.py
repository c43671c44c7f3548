"""Bounds the replies that clients have not read: one limit of bytes for all of them, and a time for each."""

from __future__ import annotations

import asyncio
from typing import Final

from cache.cluster.transport.connection import Connection, Ending, Surroundings

CLIENT_HIGH_WATER: Final = 256 * 1024
"""Unread bytes of one client from which on its requests wait, and it counts towards the common limit."""


class Backlog:
    """The clients of one member that are behind with reading."""

    def __init__(self, around: Surroundings) -> None:
        limits = around.limits
        self._around = around
        self._bytes_max = max(limits.send_buffer_bytes_max, limits.frame_bytes_max)
        self._timers: dict[Connection, asyncio.TimerHandle] = {}
        """In the order in which the clients fell behind."""

    def add(self, client: Connection) -> None:
        """Count a client's unread bytes; disconnect those longest behind while all have too many."""
        if client not in self._timers:
            self._watch(client)
        excess = sum(one.buffered_bytes() for one in self._timers) - self._bytes_max
        while excess > 0 and self._timers:
            oldest = next(iter(self._timers))
            excess -= oldest.buffered_bytes()
            reason = f"clients left over {self._bytes_max} bytes unread"
            self._disconnect(oldest, f"{reason} (limits.send_buffer_bytes_max)")

    def discard(self, client: Connection) -> None:
        """Forget a client that caught up or is gone."""
        if (timer := self._timers.pop(client, None)) is not None:
            timer.cancel()

    def _watch(self, client: Connection) -> None:
        timeout, unread = self._around.limits.client_read_timeout, client.buffered_bytes()

        def check() -> None:
            if client.buffered_bytes() != unread:
                self._watch(client)
            else:
                reason = f"it read nothing for {timeout:g} s (limits.client_read_timeout)"
                self._disconnect(client, reason)

        self._timers[client] = client.loop.call_later(timeout, check)

    def _disconnect(self, client: Connection, reason: str) -> None:
        self.discard(client)
        self._around.clients_dropped.add()
        self._around.complain("rpc.client_dropped peer=%s: %s", client.peer_name(), reason)
        client.end(Ending(reason))
