"""A clock for tests of caches."""

import asyncio


class ManualClock:
    """A clock that moves only through `advance`."""

    def __init__(self) -> None:
        self.now = 1_000.25

    def monotonic(self) -> float:
        return self.now

    def wall(self) -> float:
        return self.now

    async def advance(self, seconds: float) -> None:
        """Advance the clock and yield, because caches read the clock once per loop iteration."""
        self.now += seconds
        await asyncio.sleep(0)
