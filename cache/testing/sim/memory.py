"""Shared memory in the simulator. Nodes run the real cells on it; only the system's part is a model."""

from __future__ import annotations

from collections.abc import Callable

Delivery = tuple[bytearray, Callable[[], float]]
Inboxes = dict[bytes, list[Delivery]]


class SimSegment:
    """Memory whose first word changes when its process dies."""

    def __init__(self, size_bytes: int, inboxes: Inboxes, now: Callable[[], float]) -> None:
        self.memory = bytearray(size_bytes)
        self.memory[0] = 1
        self._inboxes = inboxes
        self._now = now

    def send(self, token: bytes) -> None:
        """Pass the memory to the inbox of `token`."""
        if token not in self._inboxes:
            raise ConnectionRefusedError("no such inbox")
        self._inboxes[token].append((self.memory, self._now))

    def close(self) -> None:
        """Release the mutex."""
        self.memory[0] = 0


class SimInbox:
    """Receives the memory of one segment."""

    def __init__(self, token: bytes, inboxes: Inboxes) -> None:
        self._token = token
        self._inboxes = inboxes
        inboxes[token] = []

    def receive(self) -> Delivery:
        """Return the memory that was sent, and the sender's clock."""
        if not self._inboxes[self._token]:
            raise BlockingIOError("nothing was sent")
        return self._inboxes[self._token].pop()

    def close(self) -> None:
        """Stop receiving."""
        del self._inboxes[self._token]


class SimMemory:
    """The shared memory of one process. It reaches every process with the same `inboxes`."""

    def __init__(self, inboxes: Inboxes, now: Callable[[], float]) -> None:
        self._inboxes = inboxes
        self._now = now
        self._segments: list[SimSegment] = []

    def create(self, size_bytes: int) -> SimSegment:
        """Return a new segment."""
        self._segments.append(SimSegment(size_bytes, self._inboxes, self._now))
        return self._segments[-1]

    def inbox(self, token: bytes) -> SimInbox:
        """Return a new inbox."""
        return SimInbox(token, self._inboxes)

    def die(self) -> None:
        """Mark the mutexes, as the kernel does when the process ends."""
        for segment in self._segments:
            segment.close()
