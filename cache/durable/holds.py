"""`Holds`: limits the long polls at each other member, because they would fill the connection."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random
from weakref import WeakValueDictionary

from cache.cluster.ids import Address
from cache.cluster.waiters import wait_for_event
from cache.cluster.work_link import split_address
from cache.durable.owner.gates import Gate, Slot


class Holds:
    """Lets `limit` requests wait at each address. Further ones wait here, and then poll."""

    def __init__(self, limit: int, rng: Random) -> None:
        self._limit = limit
        self._rng = rng
        self._gates: WeakValueDictionary[Address | None, Gate] = WeakValueDictionary()

    @asynccontextmanager
    async def enter(self, address: Address | None, wait: float) -> AsyncIterator[bool]:
        """Wait up to `wait` seconds for a slot; yield whether the request may wait at `address`."""
        granted = asyncio.Event()
        port = address and split_address(address)[0]  # The workers of a host share a connection.
        slot = Slot([self._gates.setdefault(port, Gate(self._limit))], granted.set)
        slot.request()
        try:
            if not granted.is_set():
                # Without jitter, many calls would poll at once.
                await wait_for_event(granted, wait * self._rng.uniform(0.5, 1.0))
                slot.withdraw()
            yield granted.is_set()
        finally:
            slot.release()
