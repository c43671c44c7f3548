"""Spreads the takeover of a large shard over many turns of the event loop.

A member that blocks its loop for `session_ttl` loses its shards. Its successor would then do the same.
`LoopTurns` is no part of that pacing: it shows a branch whether its task has yielded.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Final, TypeVar

T = TypeVar("T")

ITEMS_PER_TURN: Final = 500
"""Records or runs in one turn of the event loop. That many runs take approximately 20 ms."""

REPLAYED_STEPS_PER_TURN: Final = 100
"""Recorded steps of the replays that begin in one loop iteration. A longer replay gets its own."""


class LoopTurns:
    """Detects that a task has yielded: `count` then differs from the task's last `mark`."""

    def __init__(self) -> None:
        self.count = 0
        self._is_marked = False

    def mark(self) -> int:
        """Return `count`, which changes as soon as the current task yields, and before it continues."""
        if not self._is_marked:
            self._is_marked = True
            asyncio.get_running_loop().call_soon(self._advance)
        return self.count

    def _advance(self) -> None:
        self.count, self._is_marked = self.count + 1, False


async def for_each(items: Iterable[T], action: Callable[[T], object]) -> None:
    """Call `action` with each item, and let other tasks run after every `ITEMS_PER_TURN`."""
    for count, item in enumerate(items, 1):
        action(item)
        if count % ITEMS_PER_TURN == 0:
            await asyncio.sleep(0)
