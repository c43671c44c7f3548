"""The operations that move all work from one database to another. They alone pass a closed gate.

       source                       target
    1. `Close`   open -> leaving
    2.                              `ReserveTarget`  open -> filling, and `ClearPage`
    3. `ReadPage`                   `PutPage`
    4. `CommitMove`  leaving -> left
    5.                              `OpenTarget`     filling -> open
    6. `FinishMove`  left -> moved

At most one of them serves: the source never reopens after 4, and the target never opens before it. Each start
of a move has a higher `attempt`, which fences the earlier ones. A run is named by its id, because each
database chooses its own `seq`.
"""

from __future__ import annotations

from itertools import accumulate
from typing import Any, ClassVar, Final, NamedTuple, TypeVar

import msgspec
from msgspec.structs import astuple, replace

from cache.database.jobs.members import RemoveWorker
from cache.database.jobs.operation import Operation
from cache.database.jobs.rows import MoveState, MoveStatus
from cache.database.jobs.tables import Tables
from cache.errors import ConfigError, MovedError

# Any: the values of columns, in this whole module.

R = TypeVar("R")

PAGE_ROWS: Final = 500
PAGE_BYTES: Final = 256 * 1024
"""A page ends with the row that reaches this size."""


class TableLayout(NamedTuple):
    """The SQL by which the rows of one table move."""

    key: str
    start: tuple[Any, ...]
    """Lower than every key."""
    size: str
    columns: str
    insert: str
    """Follows the table's name, and takes the values of `columns`."""


_RUN: Final = (
    "id, task, queue, submitted, lane, due, state, token, mail, seen, kept, ended, details, payload"
)
_ID: Final = "(SELECT id FROM jobs_runs WHERE seq = run)"
_OF_RUN: Final = "FROM jobs_runs WHERE id = ?"

LAYOUTS: Final = {
    "runs": TableLayout(
        "seq",
        (0,),
        "length(lane) + length(details) + length(payload)",
        _RUN,
        f"({_RUN}) VALUES ({', '.join('?' * 14)})",
    ),
    "steps": TableLayout(
        "run, place",
        (0, ""),
        "length(record)",
        f"place, record, {_ID}",
        f"SELECT seq, ?, ? {_OF_RUN}",
    ),
    "mail": TableLayout(
        "run, number",
        (0, 0),
        "length(value)",
        f"number, name, arrived, value, {_ID}",
        f"SELECT seq, ?, ?, ?, ? {_OF_RUN}",
    ),
    "awaits": TableLayout(
        "run, name",
        (0, ""),
        "length(name)",
        f"name, owns, {_ID}, (SELECT id FROM jobs_runs WHERE seq = target)",
        "SELECT one.seq, ?, other.seq, ? FROM jobs_runs AS one, jobs_runs AS other"
        " WHERE one.id = ? AND other.id = ?",
    ),
    "receipts": TableLayout(
        "id", ("",), "length(value)", "id, digest, expires, value", "VALUES (?, ?, ?, ?)"
    ),
    "entities": TableLayout(
        "name", ("",), "length(state)", "name, token, state", "VALUES (?, ?, ?)"
    ),
    "schedules": TableLayout(
        "name", ("",), "length(record)", "name, due, run, record", "VALUES (?, ?, ?, ?)"
    ),
    "singletons": TableLayout(
        "name",
        ("",),
        "length(name)",
        "name, token, member, since, error",
        "VALUES (?, NULL, ?, ?, ?, ?)",
    ),
    "rates": TableLayout("task", ("",), "length(task)", "task, due", "VALUES (?, ?)"),
}
"""The tables that move, in the order in which they are put."""


class Move(msgspec.Struct, frozen=True, array_like=True):
    """One start of a move: the `id` and the `attempt` of its source's `MoveStatus`."""

    id: str
    attempt: int


class MovedTotals(msgspec.Struct, frozen=True, array_like=True):
    """The numbers that move beside the rows."""

    token: int
    """At least as high as every token that the source has given out."""
    history_bytes: int


class RowsPage(msgspec.Struct, frozen=True, array_like=True):
    """Some rows of a table, and the key of the last one."""

    rows: list[tuple[Any, ...]]
    last: tuple[Any, ...]


class Ungated(Operation[R], frozen=True):
    """An operation that a database applies in every state."""

    is_gated: ClassVar[bool] = False


class InspectMove(Ungated[tuple[MoveStatus, list[str]]], frozen=True):
    """Read the status, and the names of the workers."""

    writes: ClassVar[bool] = False

    def apply(self, tables: Tables) -> tuple[MoveStatus, list[str]]:
        """See `Operation.apply`."""
        return tables.status(), list(tables.workers())


class IsUsed(Ungated[bool], frozen=True):
    """Return whether anything is stored. A Raft group answers for any name, as if it had empty tables."""

    writes: ClassVar[bool] = False

    def apply(self, tables: Tables) -> bool:
        """See `Operation.apply`."""
        has_rows = any(
            tables.read(f"SELECT 1 FROM jobs_{one} LIMIT 1") for one in (*LAYOUTS, "workers")
        )
        return has_rows or tables.status().state is not MoveState.OPEN


# -- the source ----------------------------------------------------------------------------------


class Close(Ungated[MoveStatus], frozen=True):
    """Stop serving, unless the work has left already. `dead` has the workers that are known to have died."""

    new_id: str
    target: str
    dead: list[str]

    def apply(self, tables: Tables) -> MoveStatus:
        """See `Operation.apply`."""
        status = tables.status()
        if status.state is MoveState.FILLING:
            raise status.error()
        if status.state in (MoveState.OPEN, MoveState.LEAVING):
            _remove_workers(tables, self.dead, "the source")
            own, attempt = status.id or self.new_id, tables.next_token(status.attempt)
            status = replace(
                status, state=MoveState.LEAVING, place=self.target, id=own, attempt=attempt
            )
            _put_status(tables, status)
        return status


class Reopen(Ungated[None], frozen=True):
    """Undo `Close`, unless the move has been committed or begun again."""

    move: Move

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        if (status := tables.status()).state is MoveState.LEAVING and _is_source(status, self.move):
            _put_status(tables, replace(status, state=MoveState.OPEN, place=""))


class ReadPage(Ungated[RowsPage], frozen=True):
    """Read the rows that follow the key `after`."""

    writes: ClassVar[bool] = False

    table: str
    after: tuple[Any, ...]

    def apply(self, tables: Tables) -> RowsPage:
        """See `Operation.apply`."""
        layout, width = LAYOUTS[self.table], len(self.after)
        rest, values = _page(tables, self.table, self.after)
        found = tables.read(f"SELECT {layout.key}, {layout.columns} {rest}", values)
        return RowsPage([row[width:] for row in found], found[-1][:width] if found else self.after)


class CommitMove(Ungated[MovedTotals], frozen=True):
    """Give the work up for good, because the target has all of it."""

    move: Move

    def apply(self, tables: Tables) -> MovedTotals:
        """See `Operation.apply`."""
        status = tables.status()
        if status.state is MoveState.OPEN or not _is_source(status, self.move):
            raise _superseded()
        if status.state is MoveState.LEAVING:
            _put_status(tables, replace(status, state=MoveState.LEFT))
        # Each row that has a token takes it along. That of a removed row came from the clock.
        size = tables.read("SELECT value FROM jobs_numbers WHERE name = 'history_bytes'")[0][0]
        return MovedTotals(tables.next_token(0), size)


class FinishMove(Ungated[None], frozen=True):
    """Record that the target serves, so that another move may replace these rows."""

    move: Move

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        if (status := tables.status()).state is MoveState.LEFT and _is_source(status, self.move):
            _put_status(tables, replace(status, state=MoveState.MOVED))


# -- the target ----------------------------------------------------------------------------------


class ReserveTarget(Ungated[None], frozen=True):
    """Stop serving until `OpenTarget`. The database must have no work of its own."""

    move: Move
    source: str
    dead: list[str]
    will_clear: bool = True
    """Whether `ClearPage` follows, so that the rows of work that has moved away do no harm."""

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        status, move = tables.status(), self.move
        if status.origin == move.id and status.origin_attempt >= move.attempt:
            return  # The next operation finds out if a later attempt has begun.
        is_again = status.state is MoveState.FILLING and status.origin == move.id
        if status.state is MoveState.OPEN:
            _require_empty(tables, self.source)
        elif not (is_again or (status.state is MoveState.MOVED and self.will_clear)):
            raise ConfigError(f"the target cannot take the work of {self.source}: {status.error()}")
        _remove_workers(tables, self.dead, "the target")
        offset = status.token_offset
        _put_status(
            tables, MoveStatus(MoveState.FILLING, self.source, "", 0, move.id, move.attempt, offset)
        )


class ClearPage(Ungated[bool], frozen=True):
    """Remove a page of the rows that were there before; return whether there were any."""

    move: Move

    def apply(self, tables: Tables) -> bool:
        """See `Operation.apply`."""
        if _is_filling(tables, self.move):
            for table, layout in LAYOUTS.items():
                rest, values = _page(tables, table, layout.start)
                if values[-1]:
                    keys = f"SELECT {layout.key} {rest}"
                    tables.write(
                        f"DELETE FROM jobs_{table} WHERE ({layout.key}) IN ({keys})", values
                    )
                    return True
        return False


class PutPage(Ungated[None], frozen=True):
    """Add the rows of a page."""

    adds_work: ClassVar[bool] = True

    move: Move
    table: str
    rows: list[tuple[Any, ...]]

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        if _is_filling(tables, self.move):
            rest = LAYOUTS[self.table].insert
            for row in self.rows:
                tables.write(f"INSERT INTO jobs_{self.table} {rest} ON CONFLICT DO NOTHING", row)


class OpenTarget(Ungated[None], frozen=True):
    """Begin to serve the work that was put."""

    move: Move
    totals: MovedTotals

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        if _is_filling(tables, self.move):
            status, size = tables.status(), self.totals.history_bytes
            offset = status.token_offset + max(0, self.totals.token + 1 - tables.next_token(0))
            tables.write("UPDATE jobs_numbers SET value = ? WHERE name = 'history_bytes'", (size,))
            _put_status(
                tables, replace(status, state=MoveState.OPEN, place="", token_offset=offset)
            )


class RestoreBackup(Ungated[None], frozen=True):
    """Make a backup ready to serve: its workers are gone, and its tokens go on above `token`."""

    token: int

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        _remove_workers(tables, list(tables.workers()), "the backup")
        status, ahead = tables.status(), max(0, self.token + 1 - tables.next_token(0))
        _put_status(tables, replace(status, token_offset=status.token_offset + ahead))


def _is_source(status: MoveStatus, move: Move) -> bool:
    return Move(status.id, status.attempt) == move


def _is_filling(tables: Tables, move: Move) -> bool:
    """Return False if the move has completed, and raise if another one has taken its place."""
    if Move((status := tables.status()).origin, status.origin_attempt) != move:
        raise _superseded()
    return status.state is MoveState.FILLING


def _superseded() -> MovedError:
    return MovedError("another move of this work has begun meanwhile; let that one finish")


def _put_status(tables: Tables, status: MoveStatus) -> None:
    """Replace the row. Its removal waits for each `Submit` that has found the gate open."""
    tables.write("DELETE FROM jobs_status WHERE state = ?", (tables.status().state.value,))
    values = (status.state.value, *astuple(status)[1:])
    tables.write("INSERT INTO jobs_status VALUES (?, ?, ?, ?, ?, ?, ?)", values)
    tables.known_status = status


def _require_empty(tables: Tables, source: str) -> None:
    if (
        tables.read("SELECT 1 FROM jobs_runs LIMIT 1")
        or tables.read("SELECT 1 FROM jobs_entities LIMIT 1")
        or any(one.arguments is not None for one in tables.schedules("1 = 1"))
    ):
        raise ConfigError(
            f"the target has runs, entities or schedules of its own, which cannot be mixed with those of"
            f" {source}; remove them, or choose an empty target"
        )


def _remove_workers(tables: Tables, dead: list[str], what: str) -> None:
    workers = tables.workers()
    if living := [name for name in workers if name not in dead]:
        raise ConfigError(
            f"{what} has running workers ({', '.join(living[:5])}); stop them first. If their host is gone,"
            " another worker removes them after session_ttl"
        )
    for name in workers:
        RemoveWorker(name).apply(tables)
    tables.write("DELETE FROM jobs_turns WHERE token > 0")


def _page(tables: Tables, table: str, after: tuple[Any, ...]) -> tuple[str, tuple[Any, ...]]:
    """Return the end of a SELECT for one page, and its values. The last one is the number of rows."""
    key, _, size, _, _ = LAYOUTS[table]
    rest = (
        f"FROM jobs_{table} WHERE ({key}) > ({', '.join('?' * len(after))}) ORDER BY {key} LIMIT ?"
    )
    sizes = [one for (one,) in tables.read(f"SELECT {size} {rest}", (*after, PAGE_ROWS))]
    below = sum(total < PAGE_BYTES for total in accumulate(sizes))
    return rest, (*after, min(below + 1, len(sizes)))
