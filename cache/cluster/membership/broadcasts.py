"""Membership updates to gossip, each a limited number of times. Newer ones replace older ones. Pure."""

from __future__ import annotations

import math
from collections.abc import Callable

from cache.cluster.ids import MemberId
from cache.cluster.membership.packets import MemberUpdate


def retransmit_limit(multiplier: int, member_count: int) -> int:
    """Return how often one member sends one update."""
    return multiplier * math.ceil(math.log10(member_count + 1))


class Broadcasts:
    """A queue of membership updates that prefers those sent least often."""

    def __init__(self, size: Callable[[MemberUpdate], int]) -> None:
        self._size = size
        self._queue: dict[MemberId, tuple[MemberUpdate, int, int]] = {}

    def __len__(self) -> int:
        return len(self._queue)

    def put(self, member: MemberId, update: MemberUpdate) -> None:
        """Add an update about a member in place of an older one."""
        self._queue.pop(member, None)
        self._queue[member] = (update, 0, self._size(update))

    def take(self, *, budget_bytes: int, limit: int) -> list[MemberUpdate]:
        """Return the updates that fit the budget, least sent first, and count one transmission for each."""
        order = sorted(self._queue, key=lambda member: self._queue[member][1])
        taken: list[MemberUpdate] = []
        for member in order:
            update, sent, size = self._queue[member]
            if size > budget_bytes:
                continue
            budget_bytes -= size
            taken.append(update)
            if sent + 1 >= limit:
                del self._queue[member]
            else:
                self._queue[member] = (update, sent + 1, size)
        return taken
