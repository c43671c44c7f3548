"""`PostgresConnection`: a blocking connection that sends statements in a pipeline, and waits in time.

psycopg's cursors have no timeout for a silent server, so this uses its libpq layer.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Any, Final

import psycopg
from psycopg.adapt import Transformer
from psycopg.conninfo import conninfo_attempts, conninfo_to_dict, make_conninfo
from psycopg.pq import DiagnosticField, ExecStatus, Format
from psycopg.pq.abc import PGresult

from cache.cluster.net.inherited import let_go
from cache.errors import (
    ConfigError,
    CorruptStorageError,
    StorageError,
    StorageFullError,
)
from cache.runtime.forks import watch
from cache.runtime.system.sockets import wait_for_socket
from cache.runtime.threads import DaemonThreads

Rows = list[tuple[Any, ...]]  # Any: the columns of a statement

HOST_TIMEOUT: Final = 2
"""Default seconds for connecting to each of several addresses. It is the least that psycopg accepts."""

PROBES: Final = 10
"""Rounds in which two connections through a pooler must each keep one session."""

SETTINGS: Final = {
    # At a stricter level, a transaction would not see what was committed while it waited for its lock.
    "default_transaction_isolation": "read committed",
    # The other workers take a closed connection for a death, and each wait has a timeout of its own.
    "idle_session_timeout": "0",
    "statement_timeout": "0",
    "transaction_timeout": "0",
    # By default, the connections of an unreachable client stay for two hours, and use up the slots.
    "tcp_keepalives_idle": "30",
    "tcp_keepalives_interval": "10",
    "tcp_keepalives_count": "3",
    # A queue grows faster than its statistics. Each statement has an index, whatever they say.
    "enable_seqscan": "off",
    "enable_bitmapscan": "off",
    "enable_hashjoin": "off",
    "enable_mergejoin": "off",
    "enable_sort": "off",
    "max_parallel_workers_per_gather": "0",
    "plan_cache_mode": "force_generic_plan",
    "jit": "off",
}
"""Those that an older server lacks are left out."""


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


def failure(url: str, error: psycopg.Error) -> StorageError:
    """Return the error that reports one of psycopg."""
    text = f"{describe(url)}: {' '.join(str(error).split())}"
    if isinstance(error, psycopg.errors.DiskFull):
        return StorageFullError(text)
    if isinstance(error, psycopg.errors.DataCorrupted | psycopg.errors.IndexCorrupted):
        return CorruptStorageError(text)
    return StorageError(text)


def numbered(statement: str) -> str:
    """Return a statement with `$1`, `$2` and so on in place of each `?`."""
    first, *others = statement.split("?")
    return first + "".join(f"${number}{part}" for number, part in enumerate(others, 1))


class PostgresConnection:
    """A connection to the first server of a URL that accepts writes. One thread uses it at a time.

    Each method may raise `psycopg.Error`, after which only `close` is allowed.
    """

    def __init__(
        self, url: str, timeout: float, *, is_probe: bool = False, **settings: str
    ) -> None:
        self.timeout = timeout
        """Seconds for which the server may be silent."""
        self._owner = _connect(url, timeout)
        self._wire = self._owner.pgconn
        self._loader = Transformer()  # Without a connection, it reads text as UTF-8.
        self._prepared: dict[str, bytes] = {}
        watch(self, PostgresConnection._forked)
        try:
            self._wire.enter_pipeline_mode()
            if is_probe:
                return
            self._require_own_session(url)
            wanted = ", ".join(f"('{name}', '{it}')" for name, it in (SETTINGS | settings).items())
            self.send(
                f"SELECT set_config(name, value, false) FROM (VALUES {wanted}) AS wanted (name, value)"  # noqa: S608  # No user's text is in it.
                " WHERE current_setting(name, true) IS NOT NULL"
            )
            # With "off", a crash of the server loses acknowledged writes. The other levels flush.
            self.run(
                "SELECT set_config('synchronous_commit', 'on', false)"
                " WHERE current_setting('synchronous_commit') = 'off'"
            )
        except BaseException:
            self.close()
            raise

    def _require_own_session(self, url: str) -> None:
        """Raise `ConfigError` if a pooler shares the server's session, and with it our settings and locks."""
        if (own := self._session_id()) == self._wire.backend_pid:
            return  # A pooler makes up the number that it tells its client.
        with closing(PostgresConnection(url, self.timeout, is_probe=True)) as other:
            for _ in range(PROBES):
                if other._session_id() == own or {self._session_id(), self._session_id()} != {own}:
                    raise ConfigError(
                        f"{describe(url)} is a pooler such as PgBouncer in transaction mode, but jobs need"
                        " sessions of their own; connect to the server itself, or to a pool with"
                        " pool_mode=session"
                    )

    def _session_id(self) -> int:
        self._prepared[statement := "SELECT pg_backend_pid()"] = b""  # It leaves nothing behind.
        self._wire.send_prepare(b"", statement.encode())
        return int(self.run(statement)[0][0])

    def send(self, statement: str, values: Sequence[object] = ()) -> None:
        """Queue a statement for the next `run`. It has `?` for None, int, float, str and bytes."""
        data: list[bytes | None] = []
        formats = []
        for value in values:
            is_number = isinstance(value, int | float)
            formats.append(Format.TEXT if is_number else Format.BINARY)
            plain: Any = str(value) if is_number else value  # Any: str, bytes or None
            data.append(plain.encode() if isinstance(plain, str) else plain)
        if (name := self._prepared.get(statement)) is None:
            name = b""
            if "IN (?" not in statement:  # Each length of a list would keep a plan in the server.
                name = self._prepared[statement] = b"s%d" % len(self._prepared)
            self._wire.send_prepare(name, numbered(statement).encode())
        self._wire.send_query_prepared(name, data, formats, Format.BINARY)

    def run(self, statement: str, values: Sequence[object] = ()) -> Rows:
        """Run the queued statements and this one, and return its rows. Without `BEGIN`, they commit."""
        self.send(statement, values)
        self._wire.pipeline_sync()
        while self._wire.flush():
            self._wait(or_writable=True)
        last = None
        while True:
            while self._wire.is_busy():
                self._wait()
            if (result := self._wire.get_result()) is None:
                continue
            if result.status == ExecStatus.PIPELINE_SYNC:
                break
            if result.status == ExecStatus.FATAL_ERROR:
                raise _error_of(result)
            last = result
        assert last is not None
        if not last.ntuples:
            return []
        self._loader.set_pgresult(last)
        return self._loader.load_rows(0, last.ntuples, tuple)

    def take_notices(self) -> bool:
        """Return whether a `NOTIFY` has arrived since the last call. This does not wait."""
        self._wire.consume_input()
        return bool(list(iter(self._wire.notifies, None)))

    def fileno(self) -> int:
        """Return the socket, or -1 if it is closed."""
        return -1 if self._owner.closed else self._wire.socket

    def close(self) -> None:
        """Disconnect, which rolls back an open transaction. Idempotent."""
        self._owner.close()

    def _wait(self, *, or_writable: bool = False) -> None:
        if not wait_for_socket(self._wire.socket, self.timeout, or_writable=or_writable):
            raise psycopg.OperationalError(f"no response in {self.timeout:.3g} s")
        self._wire.consume_input()

    def _forked(self) -> None:
        """Release the parent's connection in a forked child, or it would outlive a killed parent."""
        let_go([self])


def _connect(url: str, timeout: float) -> psycopg.Connection[Any]:  # Any: no cursor makes rows.
    # A standby returns old rows.
    parts = {"target_session_attrs": "read-write", **conninfo_to_dict(url)}
    try:
        attempts = DaemonThreads("names").submit(conninfo_attempts, parts).result(timeout)
    except RuntimeError:  # No thread can start while the interpreter exits.
        attempts = conninfo_attempts(parts)
    except TimeoutError:
        raise psycopg.OperationalError(f"no name server responds in {timeout:.3g} s") from None
    # Otherwise a dead host would use up the whole timeout, and the next one would never be tried.
    limit = {"connect_timeout": HOST_TIMEOUT if len(attempts) > 1 else math.ceil(timeout)}
    failures = []
    for attempt in attempts:
        try:
            return psycopg.connect(
                make_conninfo("", **(limit | attempt)),
                client_encoding="SQL_ASCII",  # The server stores our UTF-8 as it is.
                fallback_application_name="cachegrid",
            )
        except psycopg.OperationalError as error:
            failures.append(str(error))
    raise psycopg.OperationalError("; ".join(failures))


def _error_of(result: PGresult) -> psycopg.Error:
    """Return the error of a result without its details, which may quote a user's values."""
    text = result.error_field(DiagnosticField.MESSAGE_PRIMARY) or result.error_message
    try:
        kind = psycopg.errors.lookup((result.error_field(DiagnosticField.SQLSTATE) or b"").decode())
    except KeyError:
        kind = psycopg.OperationalError
    return kind(text.decode(errors="replace"))
