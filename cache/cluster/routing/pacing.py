"""Spreads a burst of calls over several iterations of the event loop.

An iteration that starts 30,000 writes takes seconds, so the member counts as stalled and rejects them. Their
retries would fill the next iterations, too, until all calls have timed out or the member is declared dead.

A paced call has no operation id and no deadline yet, so it acts like a task that has started later. Retries
have a queue of their own, so those to a hung owner hold up no other call. A call that arrives just as the
queue empties can overtake the last ones. Keeping it behind them would pace steady traffic permanently.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

UNPACED_MAX: Final = 1024
"""Maximum number of calls that start in one iteration. They block the loop for tens of milliseconds."""

RESET_MIN: Final = UNPACED_MAX // 2
"""Number of calls after which the count restarts. An iteration with fewer calls delays none."""

RELEASED_EXTRA: Final = 64
"""Maximum number of calls by which the queue shrinks in one iteration. More would overload busy owners."""

RETRIES_MAX: Final = 128
"""Maximum number of waiting retries that continue in one iteration. A full link would reject any more."""


class Pacer:
    """Queues the calls of a burst. Use it as `if pacer.must_wait(): await pacer.wait()`."""

    __slots__ = ("_count", "_first_attempts", "_is_release_due", "_left_count", "_loop", "_retries")

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._count = 0
        """Calls since the last reset. A reset in each iteration would cost every lone call a callback."""
        self._is_release_due = False
        self._retries: deque[asyncio.Future[None]] = deque()
        self._first_attempts: deque[asyncio.Future[None]] = deque()
        self._left_count = 0
        """The length of `_first_attempts` after the last release."""

    def must_wait(self) -> bool:
        """Count a call or a retry; return whether it must `wait` first."""
        self._count = count = self._count + 1
        if count < RESET_MIN:
            return False
        if not self._is_release_due:
            self._loop.call_soon(self._release)
            self._is_release_due = True
        return count > UNPACED_MAX

    def wait(self, *, is_retry: bool = False) -> asyncio.Future[None]:
        """Return a future that resolves when the call may continue."""
        turn = self._loop.create_future()
        (self._retries if is_retry else self._first_attempts).append(turn)
        return turn

    async def flush(self, timeout: float) -> None:
        """Wait up to `timeout` seconds until the calls that wait now have started.

        A leave does that first. Those calls would fail during its dump, and their retries would slow it.
        """
        if self._first_attempts and timeout > 0:
            await asyncio.wait([self.wait()], timeout=timeout)

    def _release(self) -> None:
        """Let the next calls continue. The count restarts once no call waits."""
        retries, first_attempts = self._retries, self._first_attempts
        # One call leaves for each that has arrived, so the queue shrinks under steady traffic, too.
        new_count = min(len(first_attempts) - self._left_count, RESET_MIN)
        _resolve(retries, RETRIES_MAX)
        _resolve(first_attempts, new_count + RELEASED_EXTRA)
        self._left_count = len(first_attempts)
        if retries or first_attempts:
            self._loop.call_soon(self._release)
        else:
            self._count, self._is_release_due = 0, False


def _resolve(turns: deque[asyncio.Future[None]], count: int) -> None:
    for _ in range(min(count, len(turns))):
        if not (turn := turns.popleft()).cancelled():
            turn.set_result(None)
