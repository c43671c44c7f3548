"""The pauses between attempts, a retry loop for idempotent attempts, and two common policies.

Callers that must prove whether a write was applied have their own loop around a `Backoff`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, TypeVar

from cache.errors import CacheError, IndeterminateError, RejectedError
from cache.runtime.logs import GuardedLogger

logger = GuardedLogger(__name__)

T = TypeVar("T")
Sleep = Callable[[float], Awaitable[object]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Backoff:
    """The pauses between attempts, which double from `first` to `longest` seconds."""

    first: float
    longest: float

    def pause(self, failures: int) -> float:
        """Return the seconds before the retry that follows `failures` failed attempts."""
        return min(self.first * 2.0 ** min(failures - 1, 30), self.longest)

    async def wait(
        self, failures: int, now: float, *, deadline: float, sleep: Sleep = asyncio.sleep
    ) -> bool:
        """Pause before a retry. Return False at once if the pause would reach `deadline`."""
        pause = self.pause(failures)
        if has_time := now + pause < deadline:
            await sleep(pause)
        return has_time


def _log(error: Exception) -> None:
    if isinstance(error, CacheError):
        logger.debug("retry.failed error=%s", error)
    else:
        logger.error("retry.failed error=%r", error, exc_info=error)


@dataclass(frozen=True, slots=True, kw_only=True)
class RetryPolicy(Backoff):
    """Repeats an idempotent attempt that raises one of `errors`."""

    errors: tuple[type[Exception], ...]

    async def run(
        self,
        attempt: Callable[[], Awaitable[T]],
        *,
        on_error: Callable[[Exception], None] = _log,
        may_repeat: Callable[[], bool] = lambda: True,
        sleep: Sleep = asyncio.sleep,
    ) -> T:
        """Return the result of the first attempt that succeeds.

        Args:
            attempt: makes one attempt.
            on_error: receives each of `errors`, before the pause. The default logs it.
            may_repeat: called after each pause. If it returns False, the last error is raised.
            sleep: makes a pause of these seconds.
        """
        failures = 0
        while True:
            try:
                return await attempt()
            except self.errors as error:
                failures += 1
                on_error(error)
                await sleep(self.pause(failures))
                if not may_repeat():
                    raise


FOREGROUND: Final = RetryPolicy(
    errors=(RejectedError, IndeterminateError), first=0.005, longest=0.1
)
"""For a request whose caller waits. It repeats after an outage or an overload, and raises other errors."""

BACKGROUND: Final = RetryPolicy(errors=(Exception,), first=0.05, longest=0.5)
"""For work that has no caller to receive an error, and whose end would stall the member."""
