"""Read-through: the loads of a plain read, which only the map's database can serve."""

from __future__ import annotations

from collections.abc import Sequence

from cache.features.backend import run_each
from cache.features.drivers import driving_loop
from cache.features.handle import Handle
from cache.features.loads.flights import FLIGHTS, Flight
from cache.features.loads.loader import Load
from cache.features.loads.operations import BeginLoad, EndLoad, LoadGranted
from cache.features.loads.results import Result
from cache.features.requests import DIRECT
from cache.values.entries import ABSENT
from cache.values.keys import Key


class _RowLoad(Load):
    wants_row = True
    waits_for_commit = False  # A store has its own connections.

    async def make(self) -> Result:
        return Result(ABSENT, None)

    def read(self, raw: bytes) -> object:
        return ABSENT  # The reader decodes it.


async def load_row(handle: Handle, key: Key, ttl: float | None) -> bytes | None:
    """Return the encoded row of a key, if the map loads rows. It gets `ttl` unless it has its own."""
    if (database := await handle.find_database()) is None or not database.reads:
        return None
    load = _RowLoad(handle, key, handle.codec, ttl, DIRECT, driving_loop() is None)
    return (await load.result()).raw


async def load_rows(
    handle: Handle, keys: Sequence[Key], ttl: float | None
) -> dict[Key, bytes | None]:
    """Return `load_row` of many keys. One query loads those that nobody else is loading."""
    if (database := await handle.find_database()) is None or not database.reads:
        return {}
    backend, found = handle.backend, dict[Key, bytes | None]()
    blocks = driving_loop() is None
    flights = {key: Flight(backend, handle.at(key), key, DIRECT, b"", blocks) for key in keys}
    try:
        FLIGHTS.update((one.attempt, one) for one in flights.values())
        turns = await run_each(
            backend, [BeginLoad(one.at, one.attempt) for one in flights.values()]
        )
        granted = {}
        for (key, flight), turn in zip(flights.items(), turns, strict=True):
            if isinstance(turn, LoadGranted):
                granted[flight.at] = key, flight.attempt, turn.right
            else:
                flight.may_have_lease = False
        ends: list[EndLoad] = []
        for at, row in (await database.load_many(list(granted))).items():
            key, attempt, right = granted[at]
            found[key] = row.raw
            ends.append(EndLoad(at, right, attempt, row.raw, row.ttl or ttl, row.tags, stores=True))
        await run_each(backend, ends)
        for flight in flights.values():  # Those who have joined find the value in the cache.
            flight.may_have_lease = False
    finally:
        for flight in flights.values():
            flight.land()
    for key in keys:
        if key not in found:
            found[key] = await load_row(handle, key, ttl)
    return found
