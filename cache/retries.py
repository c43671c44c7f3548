"""The retry loop of durable work, admission and consistent structures, and two common policies.

A policy says which errors repeat, and how long the pauses are. Each attempt must be idempotent.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, TypeVar

from cache.errors import CacheError, IndeterminateError, RejectedError

logger = logging.getLogger(__name__)

T = TypeVar("T")


def doubled(first: float, failures: int, *, longest: float) -> float:
    """Return the seconds before a retry: `first`, doubled for each further failure, up to `longest`."""
    return min(first * 2.0 ** min(failures - 1, 30), longest)


def _log(error: Exception) -> None:
    if isinstance(error, CacheError):
        logger.debug("retry.failed error=%s", error)
    else:
        logger.error("retry.failed error=%r", error, exc_info=error)


@dataclass(frozen=True, slots=True, kw_only=True)
class RetryPolicy:
    """Repeats an attempt that raises one of `errors`. The pause doubles from `first` to `longest` seconds."""

    errors: tuple[type[Exception], ...]
    first: float
    longest: float

    async def run(
        self,
        attempt: Callable[[], Awaitable[T]],
        *,
        on_error: Callable[[Exception], None] = _log,
        may_repeat: Callable[[], bool] = lambda: True,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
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
                await sleep(doubled(self.first, failures, longest=self.longest))
                if not may_repeat():
                    raise


FOREGROUND: Final = RetryPolicy(
    errors=(RejectedError, IndeterminateError), first=0.005, longest=0.1
)
"""For a request whose caller waits. It repeats after an outage or an overload, and raises other errors."""

BACKGROUND: Final = RetryPolicy(errors=(Exception,), first=0.05, longest=0.5)
"""For work that has no caller to receive an error, and whose end would stall the member."""
