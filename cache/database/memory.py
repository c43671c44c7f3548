"""`local://`: the tables in the memory of one process."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Any

import apsw

from cache.cluster.net.environment import Environment
from cache.cluster.net.system import system_environment
from cache.database.base import Database, Location
from cache.database.config import AppConfig
from cache.database.jobs.operation import Operation
from cache.database.sqlite import create_tables, transact

# Any: the results of operations of all kinds.


@dataclass(eq=False)
class InMemory(Location):
    """Tables that outlast a restart of their `App`, but not its process."""

    environment: Environment = field(default_factory=system_environment)
    connection: apsw.Connection | None = None
    _count: int = 0

    async def open(
        self, config: AppConfig, *, is_worker: bool, may_create: bool = True
    ) -> Database:
        """See `Location.open`."""
        if self.connection is None:
            self.connection = apsw.Connection(":memory:")
            create_tables(self.connection)
        self._count += 1
        seed = self.environment.seed(f"jobs-{self._count}").getrandbits(64)
        return MemoryDatabase(self.connection, self.environment, seed)

    def describe(self) -> str:
        """See `Location.describe`."""
        return "local://"

    def identity(self) -> None:
        """See `Location.identity`."""


class MemoryDatabase(Database):
    """A `Database` with one user at a time."""

    pulse_interval = None

    def __init__(self, connection: apsw.Connection, environment: Environment, seed: int) -> None:
        super().__init__(environment.clock, "local", seed)
        self._connection = connection
        self._on_change: Callable[[], None] = lambda: None
        self._worker = ""

    async def apply(self, operations: Sequence[Operation[Any]], timeout: float) -> list[Any]:
        """See `Database.apply`."""
        outcomes, has_changed = transact(self._connection, operations, self.clock.wall)
        if has_changed and any(one.wakes for one in operations):
            self._on_change()
        return outcomes

    async def listen(self, on_change: Callable[[], None]) -> None:
        """See `Database.listen`."""
        self._on_change = on_change

    async def enter(self, worker: str) -> None:
        """See `Database.enter`."""
        self._worker = worker

    async def pulses(self, workers: Collection[str]) -> dict[str, object]:
        """Return the only worker. Any other has ended with its event loop."""
        return {self._worker: self.clock.monotonic()}

    async def close(self) -> None:
        """Keep the tables for the next start."""
