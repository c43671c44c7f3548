"""`PostgresSession`: a connection that is opened again after each failure, and the transactions on it."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Final

import psycopg
from psycopg import errors

from cache.database.jobs.operation import Operation, apply_all
from cache.database.jobs.requests import Submit
from cache.database.postgres.connection import PostgresConnection, Rows, failure
from cache.database.postgres.layout import NOW, TableNames
from cache.errors import (
    CacheError,
    CodecError,
    ConnectionLostError,
    StorageError,
    UnavailableError,
)

# Any: the results of operations of all kinds.

_END_HOLDER: Final = (
    "SELECT pg_terminate_backend(pid) FROM pg_locks JOIN pg_stat_activity USING (pid)"
    " WHERE locktype = 'advisory' AND granted AND objsubid = 1"
    " AND (classid::bigint << 32 | objid::bigint) = ?"
    " AND datname = current_database() AND usename = current_user"
)
_END_STALLED_HOLDER: Final = (
    f"{_END_HOLDER} AND wait_event_type = 'Client'"
    " AND state_change < clock_timestamp() - current_setting('lock_timeout')::interval"
)
"""The server's own limit misses a client that has stopped in the middle of sending or receiving."""


@dataclass(frozen=True, slots=True)
class PostgresTarget:
    """The tables of an application, and the way to them."""

    url: str = field(repr=False)
    layout: TableNames
    stall_max: float
    """Seconds for which a process may be silent inside a transaction."""


class PostgresSession:
    """One connection at a time, for one thread at a time.

    Args:
        key: that of an advisory lock which the connection holds. It shows that this process lives, and keeps
            a connection that was given up from committing after its successor has begun.
    """

    def __init__(self, target: PostgresTarget, key: int | None = None) -> None:
        self.connection: PostgresConnection | None = None
        self._target, self._key = target, key

    @contextmanager
    def using(self, timeout: float) -> Iterator[PostgresConnection]:
        """Yield the connection, and close it after an exception. Raises `psycopg.Error`."""
        try:
            if self.connection is None:
                limit = f"{self._target.stall_max * 1000:.0f}"
                self.connection = PostgresConnection(
                    self._target.url,
                    timeout,
                    idle_in_transaction_session_timeout=limit,
                    lock_timeout=limit,
                )
                if self._key is not None:
                    self.connection.send(_END_HOLDER, (self._key,))
                    self.connection.run("SELECT pg_advisory_lock(?)", (self._key,))
            self.connection.timeout = timeout
            yield self.connection
        except BaseException:
            self.close()
            raise

    def apply(self, operations: Sequence[Operation[Any]], timeout: float) -> list[Any]:
        """See `Database.apply`."""
        deadline, has_waited = time.monotonic() + timeout, False
        while True:
            was_open = self.connection is not None
            try:
                with self.using(timeout) as connection:
                    if has_waited:
                        connection.run(_END_STALLED_HOLDER, (self._target.layout.lock,))
                    return self._transact(connection, operations)
            except (errors.ProgramLimitExceeded, errors.DataError) as error:
                reported = failure(self._target.url, error)
                raise CodecError(f"{reported}; use a shorter, printable name") from error
            except psycopg.Error as error:
                has_waited = isinstance(error, errors.LockNotAvailable | errors.DeadlockDetected)
                # A connection may have been closed while it was idle.
                may_repeat = has_waited or (was_open and _is_passing(error))
                if (timeout := deadline - time.monotonic()) <= 0 or not may_repeat:
                    raise rejection(self._target.url, error) from error

    def close(self) -> None:
        """Disconnect until the next use."""
        connection, self.connection = self.connection, None
        if connection is not None:
            connection.close()

    def _transact(
        self, connection: PostgresConnection, operations: Sequence[Operation[Any]]
    ) -> list[Any]:
        layout = self._target.layout
        if not any(one.writes for one in operations):
            with suppress(_NeedsLockError):
                connection.send("BEGIN ISOLATION LEVEL REPEATABLE READ")
                outcomes = apply_all(_Reading(connection, layout), operations)
                connection.run("COMMIT")
                return outcomes
            connection.send("ROLLBACK")
        connection.send("BEGIN")
        if not all(map(_is_independent, operations)):
            connection.send("SELECT pg_advisory_xact_lock(?)", (layout.lock,))
        outcomes = apply_all(transaction := _Writing(connection, layout), operations)
        if transaction.has_written and any(one.wakes for one in operations):
            connection.send(f"NOTIFY {layout.prefix}")
        try:
            connection.run("COMMIT")
        except psycopg.Error as error:
            if _is_passing(error) and not isinstance(error, errors.LockNotAvailable):
                raise ConnectionLostError(str(failure(self._target.url, error))) from error
            raise
        return outcomes


def rejection(url: str, error: psycopg.Error) -> CacheError:
    """Return the error for a transaction that has not been committed."""
    reported = failure(url, error)
    if isinstance(error, errors.LockNotAvailable):
        return UnavailableError(
            f"{reported}; another transaction holds the application's lock, or has submitted the same key"
        )
    if _is_passing(error) and type(reported) is StorageError:
        return UnavailableError(str(reported))
    return reported


def _is_passing(error: psycopg.Error) -> bool:
    """Return whether another connection may succeed, as after a restart or a fail-over."""
    if isinstance(error, errors.DiskFull | errors.ProgramLimitExceeded):
        return False
    return isinstance(
        error,
        psycopg.OperationalError
        | errors.ReadOnlySqlTransaction
        | errors.IdleInTransactionSessionTimeout,
    )


def _is_independent(operation: Operation[Any]) -> bool:
    """Return whether an operation only adds a row that no other transaction can be adding or counting."""
    return (
        isinstance(operation, Submit)
        and not (operation.is_keyed or operation.extras.unique)
        and operation.waiting_max is None
    )


class _NeedsLockError(Exception):
    """A transaction without the lock is about to write."""


class _Reading:
    """A `Transaction` on a snapshot."""

    def __init__(self, connection: PostgresConnection, layout: TableNames) -> None:
        self._connection, self._translate = connection, layout.translate
        self.now: float = connection.run(f"SELECT {NOW}")[0][0]

    def read(self, statement: str, values: Sequence[Any] = (), /) -> Rows:
        return self._connection.run(self._translate(statement), values)

    def write(self, statement: str, values: Sequence[Any] = (), /) -> None:
        raise _NeedsLockError

    def insert(self, statement: str, values: Sequence[Any], /) -> Rows:
        raise _NeedsLockError


class _Writing(_Reading):
    """A `Transaction` whose writes travel with the next statement that returns rows."""

    has_written = False

    def write(self, statement: str, values: Sequence[Any] = (), /) -> None:
        self.has_written = True
        self._connection.send(self._translate(statement), values)

    def insert(self, statement: str, values: Sequence[Any], /) -> Rows:
        self.has_written = True
        return self.read(statement, values)
