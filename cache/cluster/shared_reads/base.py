"""The interface to a host's shared memory. `linux.py` and the simulator implement it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from cache.cluster.shared_reads.cells import Memory


class Segment(Protocol):
    """Memory that this process writes. Its first word changes before anybody sees that the process died."""

    @property
    def memory(self) -> Memory:
        """The bytes, all zero at first except for the mutex."""
        ...

    def send(self, token: bytes) -> None:
        """Pass the memory to the inbox of `token`.

        Raises:
            OSError: no process of this user has that inbox.
        """
        ...

    def close(self) -> None:
        """Change the first word, and release the memory. In a forked child, only release it."""
        ...


class MemoryInbox(Protocol):
    """Receives the memory of one `Segment`."""

    def receive(self) -> tuple[Memory, Callable[[], float]]:
        """Return the memory that was sent, and the sender's monotonic clock.

        Raises:
            OSError: no process of this user has sent it, or its clock cannot be read here.
        """
        ...

    def close(self) -> None:
        """Stop receiving. The received memory stays readable."""
        ...


class SharedMemory(Protocol):
    """Creates segments and inboxes. Both methods raise `OSError` if the system call fails."""

    def create(self, size_bytes: int) -> Segment:
        """Return a new segment, which lives no longer than the calling thread."""
        ...

    def inbox(self, token: bytes) -> MemoryInbox:
        """Return an inbox under a secret, random token."""
        ...
