"""Submits a run through the application's own connection, so that it commits with that transaction."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import nullcontext
from typing import Any

import psycopg
from msgspec.structs import replace
from psycopg.rows import tuple_row

from cache.database.jobs.requests import Submit
from cache.database.jobs.tables import Tables
from cache.database.postgres.connection import Rows, numbered
from cache.database.postgres.layout import NOW, TableNames
from cache.errors import ConfigError
from cache.runtime.threads import in_thread

# Any: the rows of the application's cursors, and the values of columns.

Statement = tuple[str, Sequence[Any]]


def submit_blocking(layout: TableNames, submit: Submit, connection: object) -> None:
    """Insert a run through a `psycopg.Connection`. Its errors pass unchanged."""
    if not isinstance(connection, psycopg.Connection):
        raise ConfigError(
            f"connection= got {type(connection).__name__}; pass a psycopg 3 Connection, or await the"
            " submit with an AsyncConnection. In Django that is `connection.connection`, and in SQLAlchemy"
            " `connection.connection.driver_connection`"
        )
    steps = _steps(layout, submit)
    with _whole(connection), psycopg.RawCursor(connection, row_factory=tuple_row) as cursor:
        statement = next(steps)
        while statement is not None:
            statement = steps.send(cursor.execute(*statement).fetchall())


async def submit_async(layout: TableNames, submit: Submit, connection: object) -> None:
    """Act like `submit_blocking`, with a `psycopg.AsyncConnection` too."""
    if not isinstance(connection, psycopg.AsyncConnection):
        await in_thread(submit_blocking, layout, submit, connection, pool="postgres")
        return
    steps = _steps(layout, submit)
    async with (
        _whole(connection),
        psycopg.AsyncRawCursor(connection, row_factory=tuple_row) as cursor,
    ):
        statement = next(steps)
        while statement is not None:
            await cursor.execute(*statement)
            statement = steps.send(await cursor.fetchall())


def _whole(connection: Any) -> Any:
    """Return a block whose statements commit together, if the connection would commit each by itself."""
    is_idle = connection.info.transaction_status == psycopg.pq.TransactionStatus.IDLE
    return connection.transaction() if connection.autocommit and is_idle else nullcontext()


def _steps(layout: TableNames, submit: Submit) -> Generator[Statement | None, Rows, None]:
    """Yield each statement for its rows, and then None."""
    # A statement on a missing table would abort the application's transaction.
    ((now, is_here),) = yield (
        f"SELECT {NOW}, current_database() = $1 AND to_regclass($2) IS NOT NULL",
        (layout.database, layout.translate("jobs_runs")),
    )
    if not is_here:
        raise ConfigError(
            f"connection= leads to another database than the app's, {layout.database}; pass a connection"
            " to that one, or leave the option out"
        )
    answers: list[Rows] = []
    while True:
        try:
            replace(submit, has_lock=False).apply(Tables(_Replay(now, answers)))
            break
        except _UnansweredError as asked:
            statement, values = asked.args
        answers.append((yield _as_utf8(layout.translate(statement), values)))
    yield "SELECT pg_notify($1, '')", (layout.prefix,)
    yield None


def _as_utf8(statement: str, values: Sequence[Any]) -> Statement:
    """Store each text as the app's own connections do, whatever the encoding of this one."""
    first, *others = statement.split("?")
    marks = ("convert_from(?, 'SQL_ASCII')" if isinstance(one, str) else "?" for one in values)
    statement = first + "".join(mark + part for mark, part in zip(marks, others, strict=True))
    return numbered(statement), [one.encode() if isinstance(one, str) else one for one in values]


class _UnansweredError(Exception):
    """Has the next statement of an operation, and its values."""


class _Replay:
    """A `Transaction` that repeats known answers. An operation cannot await, so it runs again for each."""

    def __init__(self, now: float, answers: list[Rows]) -> None:
        self.now, self._answers = now, iter(answers)

    def read(self, statement: str, values: Sequence[Any] = (), /) -> Rows:
        if (rows := next(self._answers, None)) is None:
            raise _UnansweredError(statement, values)
        return rows

    insert = read

    def write(self, statement: str, values: Sequence[Any] = (), /) -> None:
        raise AssertionError("a submit only reads and inserts")
