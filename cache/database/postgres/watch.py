"""`PostgresListener`: the connection on which a process hears of changes, and shows and sees who is alive.

A process is missing if it was connected to the server since that started, and has no connection now. Each of
its two connections holds an advisory lock, which the others probe.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Final

import psycopg

from cache.database.postgres.connection import PostgresConnection, Rows
from cache.database.postgres.layout import TableNames
from cache.database.postgres.session import PostgresSession, PostgresTarget, rejection
from cache.errors import CacheError, ClosedError, ConfigError
from cache.runtime.asyncio_cleanup import mark_retrieved, shielded, time_limit
from cache.runtime.threads import in_thread, thread_pool

CHECK_INTERVAL: Final = 2.0
"""Seconds between two checks that the server still answers."""

RETRY_INTERVAL: Final = 0.25

_ANNOUNCE: Final = (
    "INSERT INTO jobs_pulses VALUES (?, ?, ?, pg_postmaster_start_time(), clock_timestamp())"
    " ON CONFLICT (worker) DO UPDATE SET server_started = excluded.server_started, pulse = excluded.pulse"
)
_RETIRE: Final = "UPDATE jobs_pulses SET process = -2 WHERE process = ? AND worker != ?"
"""No connection has the locks of that process, so the earlier names count as dead."""
_PRUNE: Final = (
    "DELETE FROM jobs_pulses WHERE worker IN (SELECT worker FROM jobs_pulses"
    " WHERE pulse < now() - interval '1 hour' AND worker NOT IN (SELECT name FROM jobs_workers)"
    " FOR UPDATE SKIP LOCKED)"
)
_READ: Final = (
    "SELECT worker, keeper, extract(epoch FROM pulse)::float8, process = ? OR NOT"
    " (pg_try_advisory_xact_lock_shared(process) AND pg_try_advisory_xact_lock_shared(process + 1))"
    " FROM jobs_pulses WHERE server_started = pg_postmaster_start_time()"
)


def require_keeper(connection: PostgresConnection, layout: TableNames, keeper: str) -> None:
    """Raise `ConfigError` if a living worker has another keeper. The two would find each other silent."""
    for _, other, _, is_alive in connection.run(layout.translate(_READ), (0,)):
        if is_alive and other != keeper:
            raise ConfigError(
                f"the keeper of the running workers is {other}, not {keeper}; to change it, stop them all"
            )


class PostgresListener:
    """Connects at its first use, and again after each failure.

    Args:
        process: the key of the lock that this process's other connection holds. This one has the next key.
        keeper: "postgresql" or "etcd".
    """

    def __init__(self, target: PostgresTarget, process: int, keeper: str, timeout: float) -> None:
        self._target, self._process, self._keeper, self._timeout = target, process, keeper, timeout
        self._session, self._pool = PostgresSession(target, process + 1), thread_pool("postgres")
        self._worker: str | None = None
        self._listeners: list[Callable[[], None]] = []
        self._missing: set[str] = set()
        """The workers without a connection at the previous look through this connection."""
        self._socket: int | None = None
        self._using, self._lost = asyncio.Lock(), asyncio.Event()
        self._in_thread = threading.Lock()
        """A loop that ends cancels all its tasks, while a thread may still have the connection."""
        self._keeping: asyncio.Task[None] | None = None
        self._calls: set[asyncio.Task[Rows]] = set()
        self._is_closed = False

    async def listen(self, on_change: Callable[[], None]) -> None:
        """See `Database.listen`."""
        self._listeners.append(on_change)
        with suppress(CacheError):  # The listener is called once there is a connection.
            await self._call(_check)

    async def enter(self, worker: str) -> None:
        """See `Database.enter`."""
        translate = self._target.layout.translate

        def announce(connection: PostgresConnection) -> Rows:
            connection.run(translate(_PRUNE))
            connection.send(translate(_RETIRE), (self._process, worker))
            return self._look(connection, announces=True)

        self._worker = worker
        await self._call(announce)

    async def pulses(self, workers: Collection[str]) -> dict[str, object]:
        """See `Database.pulses`. That of a worker is None until it has connected to this server."""
        announces = self._keeper == "postgresql"
        rows = await self._call(lambda connection: self._look(connection, announces=announces))
        pulses = {worker: pulse for worker, _, pulse, _ in rows}
        missing = {worker for worker, _, _, is_alive in rows if not is_alive}
        # A server that shuts down closes its connections one by one. Then there is no second look.
        dead, self._missing = missing & self._missing, missing
        return {worker: pulses.get(worker) for worker in workers if worker not in dead}

    async def close(self) -> None:
        """Disconnect. Idempotent."""
        self._is_closed = True
        if self._keeping is not None:
            self._keeping.cancel()
            await asyncio.wait([self._keeping, *self._calls])
        self._stop_reading()
        await in_thread(self._disconnect, pool=self._pool)

    def _disconnect(self) -> None:
        with self._in_thread:
            self._session.close()

    def _look(self, connection: PostgresConnection, *, announces: bool) -> Rows:
        if announces:
            self._announce(connection)
        return connection.run(self._target.layout.translate(_READ), (self._process,))

    def _announce(self, connection: PostgresConnection) -> None:
        if self._worker is not None:
            values = (self._worker, self._process, self._keeper)
            connection.send(self._target.layout.translate(_ANNOUNCE), values)

    async def _keep(self) -> None:
        while True:
            with suppress(TimeoutError):
                async with time_limit(CHECK_INTERVAL):
                    await self._lost.wait()
            self._lost.clear()
            try:
                await self._call(_check)
            except CacheError:
                await asyncio.sleep(RETRY_INTERVAL)

    async def _call(self, function: Callable[[PostgresConnection], Rows]) -> Rows:
        """Lend the connection to a thread. A cancelled caller leaves it there until the thread is done."""
        if self._is_closed:
            raise ClosedError("the app is closed")
        self._keeping = self._keeping or asyncio.create_task(self._keep())
        self._calls.add(call := asyncio.create_task(self._lend(function)))
        call.add_done_callback(self._calls.discard)
        call.add_done_callback(mark_retrieved)
        return await shielded(call)

    async def _lend(self, function: Callable[[PostgresConnection], Rows]) -> Rows:
        async with self._using:
            if self._is_closed:
                raise ClosedError("the app is closed")
            self._stop_reading()
            is_new = self._session.connection is None
            try:
                rows = await in_thread(self._run, function, is_new, pool=self._pool)
            except psycopg.Error as error:
                self._lost.set()
                raise rejection(self._target.url, error) from error
            assert self._session.connection is not None
            socket = self._session.connection.fileno()
            with suppress(
                NotImplementedError
            ):  # On Windows' default loop, each call reads the notices.
                asyncio.get_running_loop().add_reader(socket, self._read)
                self._socket = socket
            if is_new:
                self._missing = set()
                self._ring()
            self._read()
            return rows

    def _run(self, function: Callable[[PostgresConnection], Rows], is_new: bool) -> Rows:
        with self._in_thread, self._session.using(self._timeout) as connection:
            if is_new:
                self._announce(connection)
                connection.run(f"LISTEN {self._target.layout.prefix}")
            return function(connection)

    def _read(self) -> None:
        assert self._session.connection is not None
        try:
            if self._session.connection.take_notices():
                self._ring()
        except psycopg.Error:
            self._stop_reading()
            self._session.close()
            self._lost.set()

    def _ring(self) -> None:
        for listener in self._listeners:
            listener()

    def _stop_reading(self) -> None:
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket = None


def _check(connection: PostgresConnection) -> Rows:
    return connection.run("SELECT 1")
