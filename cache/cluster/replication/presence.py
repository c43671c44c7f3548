"""`CallerPresence`: the callers that are connected to a member. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

GRACE: Final = 2.0
"""Seconds in which a caller may come back on another connection."""

MOVE_GRACE: Final = 10.0
"""Seconds in which a caller may find the new owner of its loads and subscriptions."""


class CallerPresence:
    """Tells whether a caller still runs, as far as its connections show."""

    def __init__(self) -> None:
        self.connections: dict[tuple[int, bytes], float] = {}
        """For each caller and connection: when it was last seen open. Infinite until the next `tick`."""
        self._callers: set[int] = set()
        self._now = self._moved_at = -math.inf

    def note(self, caller: int, connection: bytes) -> None:
        """Note a caller's request. This member's own have an empty `connection`."""
        if (caller, connection) not in self.connections:
            self.connections[caller, connection] = math.inf
            self._callers.add(caller)

    def note_move(self, now: float) -> None:
        """Note that this member has gained partitions, whose callers it may not know."""
        self._moved_at = self._now = now

    def tick(self, now: float, open_: Collection[bytes]) -> None:
        """Forget the connections that have been closed for a while."""
        self._now = now
        self.connections = {
            (caller, connection): now if connection in open_ or not connection else min(at, now)
            for (caller, connection), at in self.connections.items()
            if connection in open_ or not connection or now - at < GRACE
        }
        self._callers = {caller for caller, _ in self.connections}

    def is_present(self, caller: int) -> bool:
        """Return whether a caller is connected, or may be about to connect."""
        return caller in self._callers or self._now - self._moved_at < MOVE_GRACE
