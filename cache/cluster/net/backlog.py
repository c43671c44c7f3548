"""Limits the resources that clients use on a member: file descriptors and buffered bytes.

The clients of both ports share one budget for unfinished requests and unsent replies. While it is full:

* Small requests and replies go on, because every client has an allowance.
* Large ones wait in the order of their arrival. The client that has held bytes for longest may finish its
  request, because half-received requests would otherwise wait for each other.
* Replies that cannot wait use a reserve, which is as large as the budget.
* A client that neither sends nor reads is disconnected after `FULL_TIMEOUT`.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Final, Protocol

from cache.cluster.config import LimitsConfig
from cache.cluster.net.turns import Turns
from cache.runtime.system.machine import descriptors_max

CLIENT_HIGH_WATER: Final = 256 * 1024
"""A client's allowance. Above it, the client counts in the budget, and unread replies stop its requests."""

SMALL_BYTES: Final = 1024
"""Size up to which a reply is sent without a look at the budget."""

PROGRESS_BYTES: Final = CLIENT_HIGH_WATER // 4
"""Bytes that a client must send or read to restart its timeout. This is also the streams' low-water mark."""

FULL_TIMEOUT: Final = 2.0
"""Replaces a longer `limits.client_read_timeout` while the budget is full, because other clients wait."""

CHECK_INTERVAL: Final = 0.25
"""Seconds between two checks of progress. Timeouts count checks, so a stalled member blames no client."""

DESCRIPTOR_SHARES: Final = 4
"""Clients, Redis clients and streams in their handshake get a share of the descriptors each. The last one is
left for members, files and the application."""


def within_descriptors(limit: int) -> int:
    """Return a limit of connections, lowered to one share of this process's `ulimit -n`."""
    descriptors = descriptors_max()
    return limit if descriptors is None else min(limit, max(1, descriptors // DESCRIPTOR_SHARES))


class ClientConnection(Protocol):
    """The connection of a client, on either port."""

    def held_bytes(self) -> tuple[int, int]:
        """Return the bytes of unfinished requests, and the bytes of unsent replies."""
        ...

    def is_awaited(self) -> bool:
        """Return whether the member waits for the client to send or to read."""
        ...

    def proceed(self) -> None:
        """Retry the work that `Backlog.admit` has deferred."""
        ...

    def drop(self, reason: str) -> None:
        """End the connection at once, and count that."""
        ...


@dataclass(slots=True)
class _Account:
    received_bytes: int = 0
    unsent_bytes: int = 0
    progress_bytes: int = 0
    stalled_for: float = 0.0


class Backlog:
    """The budget for all bytes that a member holds for its clients."""

    def __init__(self, limits: LimitsConfig) -> None:
        self.size_bytes = 0
        self.turns = Turns()
        self._timeout = limits.client_read_timeout
        self._bytes_max = max(limits.send_buffer_bytes_max, limits.frame_bytes_max)
        self._accounts: dict[ClientConnection, _Account] = {}
        """The clients that are over their allowance, in the order in which they exceeded it."""
        self._waiting: dict[ClientConnection, None] = {}
        self._woken: ClientConnection | None = None
        self._is_wake_due = False
        self._timer: asyncio.TimerHandle | None = None

    def count(self, client: ClientConnection) -> int:
        """Record what a client holds now. Return the bytes of its unfinished requests."""
        received, unsent = client.held_bytes()
        account = self._accounts.get(client)
        if received + unsent <= CLIENT_HIGH_WATER:
            if account is not None:
                self._release(client)
            return received
        if account is None:
            account = self._accounts[client] = _Account()
            self._check_later()
        account.progress_bytes += abs(received - account.received_bytes)
        account.progress_bytes += max(0, account.unsent_bytes - unsent)
        self._resize(account, received, unsent)
        return received

    def admit(self, client: ClientConnection, size_bytes: int = 0) -> bool:
        """Return whether a client may receive more, or buffer a reply. If not, call `proceed` later."""
        received, unsent = client.held_bytes()
        if received + unsent + size_bytes <= self._allowance():
            return True
        if self.size_bytes < self._bytes_max and (not self._waiting or client is self._woken):
            return True
        if client is self._oldest() and unsent < PROGRESS_BYTES:
            return True
        self._waiting[client] = None
        return False

    def has_reserve(self, client: ClientConnection, size_bytes: int) -> bool:
        """Return whether a client may buffer a reply that cannot wait."""
        if self.size_bytes < 2 * self._bytes_max:
            return True
        return sum(client.held_bytes()) + size_bytes <= CLIENT_HIGH_WATER

    def discard(self, client: ClientConnection) -> None:
        """Stop tracking a client that has disconnected."""
        self._waiting.pop(client, None)
        if client in self._accounts:
            self._release(client)

    def _allowance(self) -> int:
        """Return the bytes that a client may hold without waiting.

        An equal share of half the reserve lets a modest client pass a crowd of stalled ones, which are found
        out only one at a time.
        """
        half = self._bytes_max // 2
        if self.size_bytes >= self._bytes_max + half:
            return CLIENT_HIGH_WATER
        return max(CLIENT_HIGH_WATER, half // (len(self._accounts) + 1))

    def _oldest(self) -> ClientConnection | None:
        return next(iter(self._accounts), None)

    def _release(self, client: ClientConnection) -> None:
        self._resize(self._accounts.pop(client), 0, 0)

    def _resize(self, account: _Account, received: int, unsent: int) -> None:
        growth = received + unsent - account.received_bytes - account.unsent_bytes
        account.received_bytes, account.unsent_bytes = received, unsent
        self.size_bytes += growth
        if growth < 0 and self._waiting and not self._is_wake_due:
            self._is_wake_due = True
            asyncio.get_running_loop().call_soon(self._wake)

    def _wake(self) -> None:
        self._is_wake_due = False
        for client in list(self._waiting):
            if self.size_bytes < self._bytes_max or client is self._oldest():
                self._waiting.pop(client, None)
                self._woken = client
                client.proceed()
        self._woken = None

    def _check_later(self) -> None:
        if self._timer is None and self._accounts:
            self._timer = asyncio.get_running_loop().call_later(CHECK_INTERVAL, self._check)

    def _check(self) -> None:
        """Disconnect the clients that have made no progress for too long."""
        self._timer = None
        timeout, limit = self._timeout, "client_read_timeout"
        if self.size_bytes >= self._bytes_max and timeout > FULL_TIMEOUT:
            timeout, limit = FULL_TIMEOUT, "send_buffer_bytes_max"
        for client, account in list(self._accounts.items()):
            self.count(client)
            if account.progress_bytes >= PROGRESS_BYTES:
                account.progress_bytes, account.stalled_for = 0, 0.0
            elif client in self._accounts and client.is_awaited():
                account.stalled_for += CHECK_INTERVAL
                if account.stalled_for > timeout:
                    self.discard(client)
                    client.drop(f"it sent and read too little for {timeout:g} s (limits.{limit})")
        self._check_later()
