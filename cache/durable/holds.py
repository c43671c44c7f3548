"""`Holds`: limits the long polls at each other member, because they would fill the connection."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from random import Random
from weakref import WeakValueDictionary

from cache.cluster.ids import Address
from cache.durable.owner.gates import Gate, Slot


class Holds:
    """Lets `limit` requests wait at each address. Further ones wait here, and then ask without waiting."""

    def __init__(self, limit: int, rng: Random) -> None:
        self._limit = limit
        self._rng = rng
        self._gates: WeakValueDictionary[Address | None, Gate] = WeakValueDictionary()

    @asynccontextmanager
    async def enter(self, address: Address | None, wait: float) -> AsyncIterator[bool]:
        """Wait for room for up to `wait` seconds; yield whether the request may wait at `address`."""
        granted = asyncio.Event()
        slot = Slot([self._gates.setdefault(address, Gate(self._limit))], granted.set)
        slot.request()
        try:
            if not granted.is_set():
                with suppress(TimeoutError):  # Without jitter, many calls would poll at once.
                    async with asyncio.timeout(wait * self._rng.uniform(0.5, 1.0)):
                        await granted.wait()
                slot.withdraw()
            yield granted.is_set()
        finally:
            slot.release()
