"""Moves the work of an application from one database to another. `jobs/moving.py` has the protocol."""

from __future__ import annotations

import asyncio
import secrets
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Final, TypeVar

from cache.database.base import Database, Location
from cache.database.config import AppConfig
from cache.database.jobs import moving
from cache.database.jobs.moving import LAYOUTS, Move
from cache.database.jobs.operation import Operation
from cache.database.jobs.rows import MoveState, MoveStatus
from cache.errors import CacheError, ConfigError

R = TypeVar("R")

TIMEOUT: Final = 30.0
"""Seconds for one page."""

LOOKS_MAX: Final = 6
LOOK_INTERVAL: Final = 0.25
"""A database may need several looks at a worker before it knows that it has died."""


@dataclass(frozen=True, slots=True)
class Moved:
    """The numbers of things that a move has copied. They are 0 if an earlier call had copied them."""

    runs: int = 0
    entities: int = 0
    schedules: int = 0


@dataclass(frozen=True, slots=True)
class MoveSide:
    """The source or the target of a move."""

    database: Database
    name: str = ""
    """Tells a person where it is. The other side stores it, so it has no password."""

    async def apply(self, operation: Operation[R]) -> R:
        """Return the result of an operation, or raise its error."""
        outcome: R | CacheError = (await self.database.apply([operation], TIMEOUT))[0]
        if isinstance(outcome, CacheError):
            raise outcome
        return outcome

    async def inspect(self) -> tuple[MoveStatus, list[str]]:
        """Return the status, and the workers that are known to have died."""
        status, workers = await self.apply(moving.InspectMove())
        living = workers
        for look in range(LOOKS_MAX):
            if living:
                await asyncio.sleep(LOOK_INTERVAL if look else 0)
                pulses = await self.database.pulses(living)
                living = [name for name in living if name in pulses]
        return status, [name for name in workers if name not in living]


async def move_work(source: Location, target: Location, config: AppConfig) -> Moved:
    """Move all work, or continue an interrupted move. See `App.move_to`."""
    async with AsyncExitStack() as resources:
        sides = []
        for location, may_create in ((source, False), (target.as_target(), True)):
            database = await location.open(config, is_worker=False, may_create=may_create)
            resources.push_async_callback(database.close)
            sides.append(MoveSide(database, location.describe()))
        return await _move(*sides)


async def _move(source: MoveSide, target: MoveSide) -> Moved:
    before, dead = await source.inspect()
    status = await source.apply(moving.Close(secrets.token_hex(12), target.name, dead))
    move, counts = Move(status.id, status.attempt), Counter[str]()
    try:
        other, dead = await target.inspect()
        if status.state is not MoveState.LEAVING:
            if Move(other.origin, other.origin_attempt) != move:
                raise status.error()
        elif other.id != status.id:
            await target.apply(moving.ReserveTarget(move, source.name, dead))
        elif before.state is MoveState.LEAVING:
            await source.apply(moving.Reopen(move))
            return Moved()
        else:
            raise ConfigError(
                f"{source.name} and {target.name} are the same store; choose another target"
            )
    except CacheError:
        await source.apply(moving.Reopen(move))
        raise
    if status.state is MoveState.LEAVING:
        counts = await _copy(source, target, move)
    await target.apply(moving.OpenTarget(move, await source.apply(moving.CommitMove(move))))
    await source.apply(moving.FinishMove(move))
    return Moved(counts["runs"], counts["entities"], counts["schedules"])


async def _copy(source: MoveSide, target: MoveSide, move: Move) -> Counter[str]:
    while await target.apply(moving.ClearPage(move)):
        pass
    counts = Counter[str]()
    for table, layout in LAYOUTS.items():
        after = layout.start
        while (page := await source.apply(moving.ReadPage(table, after))).rows:
            await target.apply(moving.PutPage(move, table, page.rows))
            counts[table] += len(page.rows)
            after = page.last
    return counts
