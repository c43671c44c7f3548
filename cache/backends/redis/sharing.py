"""`SharedTrips`: lets the calls of one turn of the event loop share a round trip."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, Generic, TypeVar

from cache.runtime.scope import Scope

C = TypeVar("C")
R = TypeVar("R")

COMMANDS_MAX: Final = 256
"""Commands from which a trip takes no further call."""

DEADLINE_SPREAD: Final = 0.05
"""Seconds of its time that a call may lose to an earlier deadline in its trip."""


@dataclass(slots=True)
class _Trip(Generic[C, R]):
    deadline: float
    count: int = 0
    calls: list[tuple[Sequence[C], asyncio.Future[list[R]]]] = field(default_factory=list)


class SharedTrips(Generic[C, R]):
    """Joins calls of `send`, which returns a reply for each command by a deadline.

    A trip has its own task, so a caller that is cancelled fails no other.
    """

    def __init__(self, send: Callable[[Sequence[C], float], Awaitable[list[R]]]) -> None:
        self._send, self._scope = send, Scope("cache.redis")
        self._open: _Trip[C, R] | None = None

    def call(self, commands: Sequence[C], deadline: float) -> asyncio.Future[list[R]]:
        """Return the future of the replies."""
        trip = self._open
        if (
            trip is None
            or trip.count >= COMMANDS_MAX
            or not 0 <= deadline - trip.deadline <= DEADLINE_SPREAD
        ):
            trip = self._open = _Trip[C, R](deadline)
            self._scope.spawn(self._make(trip), name="trip")
        future: asyncio.Future[list[R]] = asyncio.get_running_loop().create_future()
        trip.calls.append((commands, future))
        trip.count += len(commands)
        return future

    async def _make(self, trip: _Trip[C, R]) -> None:
        if self._open is trip:
            self._open = None
        calls = [call for call in trip.calls if not call[1].cancelled()]
        try:
            commands = [command for own, _ in calls for command in own]
            replies = iter(await self._send(commands, trip.deadline) if commands else ())
            for own, future in calls:
                part = list(itertools.islice(replies, len(own)))
                if not future.done():
                    future.set_result(part)
        except Exception as error:  # noqa: BLE001  # The callers get it.
            for _, future in calls:
                if not future.done():
                    future.set_exception(error)
        finally:
            for _, future in calls:
                future.cancel()
