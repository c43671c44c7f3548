"""Runs a batch of operations on a connection to SQLite."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import apsw

from cache.database.jobs.operation import Operation, apply_all
from cache.database.jobs.schema import FORMAT, READABLE, SCHEMA
from cache.errors import StorageMismatchError

# Any: the values of columns, and the results of operations.


class SqliteTransaction:
    """A `Transaction` on a connection that has begun one."""

    __slots__ = ("_execute", "now")

    def __init__(self, connection: apsw.Connection, now: float) -> None:
        self.now, self._execute = now, connection.cursor().execute

    def read(self, statement: str, values: Sequence[Any] = (), /) -> list[tuple[Any, ...]]:
        """See `Transaction.read`."""
        return self._execute(statement, values).fetchall()

    def write(self, statement: str, values: Sequence[Any] = (), /) -> None:
        """See `Transaction.write`."""
        self._execute(statement, values)

    insert = read


def transact(
    connection: apsw.Connection,
    operations: Sequence[Operation[Any]],
    wall: Callable[[], float],
    confirm: Callable[[bool], None] | None = None,
) -> tuple[list[Any], bool]:
    """Apply operations and commit; return their outcomes, and whether a row has changed.

    `confirm` learns the latter before the commit, which it can prevent by raising.

    Raises:
        apsw.BusyError: another connection has the lock, or has written since this one began to read.
    """
    changes = connection.total_changes()
    try:
        connection.execute("BEGIN IMMEDIATE" if any(one.writes for one in operations) else "BEGIN")
        outcomes = apply_all(SqliteTransaction(connection, wall()), operations)
        if confirm is not None:
            confirm(connection.total_changes() != changes)
        connection.execute("COMMIT")
    finally:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
    return outcomes, connection.total_changes() != changes


def keep_plans(connection: apsw.Connection) -> None:
    """Stop SQLite from planning a statement anew for each set of values, which takes longer than it saves."""
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, 1)


def create_tables(connection: apsw.Connection) -> None:
    """Create the tables in an empty database."""
    keep_plans(connection)
    with connection:
        connection.execute(SCHEMA)


def check_format(stored: int, place: object) -> None:
    """Raise `StorageMismatchError` unless this release can use tables of the `stored` format."""
    if stored not in READABLE:
        raise StorageMismatchError(
            f"{place} has jobs in format {stored}, and this release of cachegrid knows {FORMAT}; upgrade it"
        )
