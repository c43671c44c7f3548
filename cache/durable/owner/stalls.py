"""Gates that detect when the bodies in their slots wait for the application's locks.

Such bodies can cause a deadlock which the application would not have without the limit:

1. A run takes a lock, and gives up its slot to wait for another run.
2. Further runs take all slots, and wait for that lock.
3. The other run waits for a slot.

Slow work under a semaphore looks similar, and must not start the whole backlog. So a gate acts only after
a time in which no slot became free, and that time is long while any body still works.
"""

from __future__ import annotations

import asyncio
from contextvars import Context
from typing import Final

from cache.durable.owner.gates import Gate, Slot
from cache.logs import GuardedLogger

logger = GuardedLogger(__name__)

STALL_INTERVAL: Final = 5.0
"""Seconds without a freed slot, after which a gate is stalled if all its bodies wait for locks."""

PARTIAL_STALL_CHECKS: Final = 60
"""Such intervals after which a gate is stalled if only some do, because the others may never end."""

WARNING_CHECKS: Final = 12
"""Such intervals before a `HardGate` logs a warning."""


class _WatchedGate(Gate):
    """Calls `_on_stall` after each `STALL_INTERVAL` in which a slot has waited and none was freed."""

    def __init__(self, limit: int) -> None:
        super().__init__(limit)
        self._timer: asyncio.TimerHandle | None = None
        self._quiet_count = 0
        """Number of intervals that have begun since a slot was last freed."""

    def leave(self, slot: Slot) -> None:
        """See `Gate.leave`."""
        if slot in self._holders:
            self._quiet_count = 0
        super().leave(slot)

    def _admit(self) -> None:
        super()._admit()
        if self._waiting and self._holders:
            if self._timer is None:
                self._quiet_count = 0
                self._check_later()
        elif self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check_later(self) -> None:
        self._quiet_count += 1
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(STALL_INTERVAL, self._check, context=Context())

    def _check(self) -> None:
        timer = self._timer
        if self._quiet_count:
            self._on_stall(self._quiet_count)
        if self._timer is timer:
            self._check_later()

    def _on_stall(self, count: int) -> None:
        raise NotImplementedError


class SoftGate(_WatchedGate):
    """Ends a stall by freeing the slots of the bodies that wait for locks. Those continue without one."""

    def _on_stall(self, count: int) -> None:
        if count >= PARTIAL_STALL_CHECKS or all(slot.is_blocked() for slot in self._holders):
            for slot in [slot for slot in self._holders if slot.is_blocked()]:
                self.leave(slot)


class HardGate(_WatchedGate):
    """Only logs a stall, because the application may rely on its limit for mutual exclusion."""

    def __init__(self, limit: int, queue: str) -> None:
        super().__init__(limit)
        self._queue = queue

    def _on_stall(self, count: int) -> None:
        if count == WARNING_CHECKS and all(slot.is_blocked() for slot in self._holders):
            logger.warning(
                "durable.queue_stalled queue=%s concurrency=%d: each executing run waits for a lock. If a"
                " waiting run of this queue holds it, that is a deadlock; take the lock inside a step",
                self._queue,
                self.limit,
            )
