"""`Database`: one connection to PostgreSQL that reopens itself, and whose calls end in time."""

from __future__ import annotations

import asyncio
import math
import os
import re
import socket
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import psycopg
from psycopg.conninfo import (
    conninfo_attempts,
    conninfo_to_dict,
    make_conninfo,
    timeout_from_conninfo,
)
from psycopg.pq import TransactionStatus

from cache.asyncio_cleanup import time_limit
from cache.cluster.transport.inherited import let_go
from cache.errors import ConfigError, StorageFailedError, StorageFullError
from cache.forks import watch
from cache.threads import DaemonThreads, in_thread

Row = tuple[Any, ...]  # Any: the columns of a statement

BYTES_PER_SECOND_MIN: Final = 500_000
"""The slowest rate at which a large statement may reach the server. Below it, each repetition would fail."""

NO_TIMEOUTS: Final = (
    "SELECT set_config(name, '0', false) FROM pg_settings"
    " WHERE name IN ('idle_session_timeout', 'statement_timeout', 'transaction_timeout')"
)
"""Turns off those of these limits that the server has. Other members take a closed connection for a crash,
and a large read or write would exceed a fixed time in each repetition.
"""

HOST_TIMEOUT: Final = 2
"""Default seconds for connecting to each of several addresses. It is the least that psycopg accepts."""

KEEPALIVES: Final = (
    "SET tcp_keepalives_idle = 30; SET tcp_keepalives_interval = 10; SET tcp_keepalives_count = 3"
)
"""Makes the server close a connection whose client has been unreachable for a minute. By default that takes
two hours, and the connections that were abandoned in an outage leave no slots for their replacements.
"""


def describe(url: str) -> str:
    """Return the host and the database of a URL, without its password.

    Raises:
        ConfigError: the URL is malformed.
    """
    # After a bare @ or / in a password, libpq takes the rest of it for the host or the database.
    if not re.match(r"\w+://[^@/?]*[@/][^?]*@", url):
        with suppress(psycopg.Error):  # Its message may quote the password.
            parts = conninfo_to_dict(url)
            return f"PostgreSQL at {parts.get('host', 'localhost')}/{parts.get('dbname', '')}"
    raise ConfigError(
        "the PostgreSQL URL is malformed; write postgresql://USER:PASSWORD@HOST:PORT/DATABASE, with"
        " special characters percent-encoded"
    )


class Database:
    """Runs one statement at a time, each in its own transaction.

    No transaction stays open between two messages, so a paused process holds no lock.

    Args:
        timeout: seconds for connecting, and for each statement.
    """

    def __init__(self, url: str, timeout: float) -> None:
        self._url = url
        self._timeout = timeout
        self._connection: psycopg.AsyncConnection[Row] | None = None
        self._using = asyncio.Lock()
        watch(self, Database._forked)

    @property
    def server_address(self) -> str:
        """The IP address of the connected server; empty for a Unix socket."""
        assert self._connection is not None
        return self._connection.info.hostaddr

    @property
    def backend(self) -> int:
        """The id of the connected server process; 0 without a connection."""
        connection = self._connection
        return 0 if connection is None or connection.closed else connection.info.backend_pid

    async def run(
        self,
        statement: str,
        values: Mapping[str, object] | None = None,
        *,
        size_bytes: int = 0,
        is_long: bool = False,
    ) -> list[Row]:
        """Run a statement, and return its rows.

        `size_bytes`, the size of the values, extends the timeout. With `is_long`, a query may go on for as
        long as rows arrive.

        Raises:
            StorageError: it failed, or took too long. It may have taken effect, or may still do so.
        """
        timeout = self._timeout + size_bytes // BYTES_PER_SECOND_MIN
        async with self._using:
            try:
                connection = self._connection or await self._open()
                return await self._run(connection, statement, values, timeout, is_long=is_long)
            except (psycopg.Error, TimeoutError) as error:
                # After a fail-over, only a new connection can reach the new primary.
                if isinstance(error, psycopg.errors.ReadOnlySqlTransaction):
                    await self.close()
                is_full = isinstance(error, psycopg.errors.DiskFull)
                kind = StorageFullError if is_full else StorageFailedError
                problem = " ".join(str(error).split()) or f"no response in {timeout:g} s"
                raise kind(f"{describe(self._url)}: {problem}") from error
            finally:
                # A failure or a cancellation can leave the connection lost, or inside the statement.
                if (
                    self._connection
                    and self._connection.info.transaction_status != TransactionStatus.IDLE
                ):
                    await self.close()

    async def _connect(self) -> psycopg.AsyncConnection[Row]:
        """Try each address of each host of the URL, until one accepts writes."""
        # A standby can return old records, and then catch up before the token is checked.
        parts = {"target_session_attrs": "read-write", **conninfo_to_dict(self._url)}
        # psycopg would resolve the names in the default executor, which the application may fill.
        # A silent name server would also delay the exit, and with it the dump of a cache.
        async with time_limit(self._timeout):
            attempts = await in_thread(conninfo_attempts, parts, pool=DaemonThreads("names"))
        # Otherwise a dead host would use up the whole timeout, and the next one would never be tried.
        if spare_count := len(attempts) - 1:
            attempts = [{"connect_timeout": HOST_TIMEOUT, **attempt} for attempt in attempts]
        failures = []
        async with time_limit(self._timeout + spare_count * timeout_from_conninfo(attempts[0])):
            for attempt in attempts:
                try:
                    return await psycopg.AsyncConnection.connect(
                        make_conninfo("", **attempt),
                        autocommit=True,
                        client_encoding="utf8",
                        fallback_application_name="cachegrid",
                    )
                except psycopg.OperationalError as error:
                    failures.append(str(error))
        raise psycopg.OperationalError("; ".join(failures))

    async def _open(self) -> psycopg.AsyncConnection[Row]:
        connection = await self._connect()
        try:
            # At a stricter level, a statement fails where it should wait for a row and read it again.
            isolation = "SET default_transaction_isolation = 'read committed'"
            # A server process that waits for a lock outlives its connection, and each retry would add one.
            lock_timeout = f"SET lock_timeout = '{math.ceil(0.9 * self._timeout * 1000)}ms'"
            # With "off", a crash of the server loses acknowledged writes. The other levels flush.
            flush = (
                "SELECT set_config('synchronous_commit', 'on', false)"
                " WHERE current_setting('synchronous_commit') = 'off'"
            )
            settings = [isolation, lock_timeout, flush, KEEPALIVES, NO_TIMEOUTS]
            await self._run(connection, "; ".join(settings), None, self._timeout)
        except BaseException:
            await connection.close()
            raise
        self._connection = connection
        return connection

    async def _run(
        self,
        connection: psycopg.AsyncConnection[Row],
        statement: str,
        values: Mapping[str, object] | None,
        timeout: float,
        *,
        is_long: bool = False,
    ) -> list[Row]:
        loop, rows = asyncio.get_running_loop(), list[Row]()
        timer: asyncio.TimerHandle

        def check_progress(row_count: int) -> None:
            nonlocal timer
            if len(rows) > row_count:
                timer = loop.call_later(timeout, check_progress, len(rows))
            else:
                _sever(connection)

        # A cancellation is not enough, because psycopg then waits for the server to confirm it.
        timer = loop.call_later(timeout, check_progress, 0)
        try:
            if is_long:
                async for row in connection.cursor().stream(statement, values, binary=True):
                    rows.append(row)
                return rows
            cursor = await connection.execute(statement, values, binary=values is not None)
            return [] if cursor.description is None else await cursor.fetchall()
        except psycopg.OperationalError:
            if loop.time() >= timer.when():
                raise TimeoutError from None
            raise
        finally:
            timer.cancel()
            if (
                (task := asyncio.current_task()) is not None
                and task.cancelling()
                and connection.closed
            ):
                raise asyncio.CancelledError  # The error of the connection has replaced it.

    async def close(self) -> None:
        """Close the connection. The next statement opens another one."""
        connection, self._connection = self._connection, None
        if connection is not None:
            await connection.close()

    def _forked(self) -> None:
        """Release the parent's connection in a forked child, or it would outlive a killed parent."""
        if self._connection is not None and not self._connection.closed:
            let_go([self._connection])


def _sever(connection: psycopg.AsyncConnection[Row]) -> None:
    with (
        suppress(OSError, psycopg.Error),
        socket.socket(fileno=os.dup(connection.fileno())) as copy,
    ):
        copy.shutdown(socket.SHUT_RDWR)
