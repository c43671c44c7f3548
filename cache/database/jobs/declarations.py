"""The declarations of tasks that workers leave behind, so that a process can submit one by its name."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from cache.database.jobs import marks
from cache.database.jobs.queries import Query
from cache.database.jobs.tables import Tables, encode
from cache.errors import ConfigError
from cache.values.options import unknown

NAMES_MAX: Final = 200
"""Names that the error for an unknown one considers."""


class Declaration(msgspec.Struct, frozen=True):
    """All of a task that a submit needs."""

    parameters: list[tuple[str, int, bool]]
    """The name and the kind of each, and whether it has a default."""
    version: int
    origin: str
    queue: str | None
    concurrency: int | None
    per: str | None
    deadline: float | None
    is_placed: bool


def declare_tasks(tables: Tables, declarations: Mapping[str, Declaration]) -> None:
    """Store declarations. They stay while no worker runs, as during a deploy."""
    for name, declaration in declarations.items():
        if marks.get(tables, marks.TASK + name) != (encoded := encode(declaration)):
            marks.put(tables, marks.TASK + name, encoded)


class ReadDeclaration(Query[Declaration], frozen=True):
    """Read the latest declaration of a task, or raise `ConfigError`."""

    name: str

    def apply(self, tables: Tables) -> Declaration:
        """See `Operation.apply`."""
        if (encoded := marks.get(tables, marks.TASK + self.name)) is not None:
            return msgspec.msgpack.decode(encoded, type=Declaration)
        if not (found := marks.first(tables, marks.TASK, NAMES_MAX)):
            raise ConfigError(
                f"no task {self.name!r}, because no worker of this app has ever started; start one, or"
                " use the workers' URL and name"
            )
        names = [name.removeprefix(marks.TASK) for name, _ in found]
        raise ConfigError(unknown("task", self.name, names))
