"""The waiters of each lock, in the order of their first requests. Pure: callers pass `now`.

The position of an attempt depends on its first request to any owner. So after a change of owner, waiters that
repeat their requests keep their order. A waiter loses its position if its member is gone, or if it sends no
request within `PLACE_SECONDS` of the last response.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from sortedcontainers import SortedDict

PLACE_SECONDS: Final = 1.0
"""Seconds for which a waiter keeps its position between two polls."""

LockKey = tuple[int, str, bytes]
"""(partition, map, key)."""


@dataclass(slots=True, eq=False)
class Waiter:
    """A queued attempt to acquire a lock."""

    attempt: bytes
    member: str
    """The caller's member; "" if the caller is not a member."""
    lease: float
    """The requested lease, in seconds."""
    requested_at: float
    """Instant of the first request, by the owner's clock."""
    kept_until: float
    """Instant at which the waiter loses its position, unless it polls again."""


class LockQueues:
    """The queues of the locks this member owns.

    Args:
        limit: maximum number of waiters in all queues.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._queues: dict[LockKey, SortedDict[tuple[float, bytes], Waiter]] = {}
        self._places: dict[bytes, tuple[LockKey, tuple[float, bytes]]] = {}

    def __len__(self) -> int:
        return len(self._places)

    def __contains__(self, key: LockKey) -> bool:
        return key in self._queues

    def locks(self) -> list[LockKey]:
        """Return the locks that have waiters."""
        return list(self._queues)

    def join(self, key: LockKey, waiter: Waiter) -> bool:
        """Queue a waiter, or renew its position; return False if the queues are full."""
        if waiter.attempt in self._places:
            _, place = self._places[waiter.attempt]
            self._queues[key][place].kept_until = waiter.kept_until
            return True
        if len(self._places) >= self._limit:
            return False
        place = (waiter.requested_at, waiter.attempt)
        self._queues.setdefault(key, SortedDict())[place] = waiter
        self._places[waiter.attempt] = (key, place)
        return True

    def leave(self, attempt: bytes) -> bool:
        """Remove an attempt from its queue; return whether it was queued."""
        if attempt not in self._places:
            return False
        key, place = self._places.pop(attempt)
        queue = self._queues[key]
        del queue[place]
        if not queue:
            del self._queues[key]
        return True

    def next(self, key: LockKey, now: float, is_alive: Callable[[str], bool]) -> Waiter | None:
        """Remove and return the first live waiter. Discard expired and dead ones before it."""
        while (queue := self._queues.get(key)) is not None:
            waiter = queue.peekitem(0)[1]
            self.leave(waiter.attempt)
            if now < waiter.kept_until and is_alive(waiter.member):
                return waiter
        return None
