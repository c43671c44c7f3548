"""`Connection` is one RESP stream that many callers share. `Server` is a small pool of them.

Commands are written once per iteration of the event loop, so concurrent calls are batched. Responses arrive
in order. A cancelled caller keeps its slot in the queue, and its response is discarded on arrival.

An error before a command is queued means that it was not applied. A later error means that it may have been.
A timeout closes the connection, because the overdue response blocks all later ones.
"""

from __future__ import annotations

import asyncio
import math
import ssl
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, cast

from hiredis import ProtocolError, Reader, ReplyError, pack_command

from cache.adapters.failures import failure_of
from cache.asyncio_cleanup import FutureWaiters, time_limit_at
from cache.errors import (
    ClosedError,
    ConnectionLostError,
    OperationTimeoutError,
    OverloadedError,
    RemoteProtocolError,
    UnavailableError,
)
from cache.lookups import resolve

Word = bytes | str | int
Command = tuple[Word, ...]
Reply = Any  # Any: RESP has texts, numbers, lists, nothing, and errors as values

_pack: Final[Callable[[Command], bytes]] = cast(Any, pack_command)
"""`pack_command` with a corrected type: its own annotation allows only one word."""

_MORE: Final = object()

CROWDED: Final = 64
"""Batches in flight on each connection before another one is opened."""


@dataclass(frozen=True, slots=True)
class Place:
    """The address of a server."""

    host: str
    """Host, or path of a Unix socket when there is no port."""
    port: int | None

    def __str__(self) -> str:
        if self.port is None:
            return self.host
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Access:
    """Connection settings, shared by all servers of a cache."""

    hello: tuple[Command, ...] = ()
    """Commands sent first on each connection."""
    tls: ssl.SSLContext | None = None
    connections_max: int = 4
    in_flight_max: int = 1024

    def __repr__(self) -> str:
        return "<Access>"  # `hello` has the secret.


class _Batch:
    """The commands of one call, whose responses are returned together."""

    __slots__ = ("deadline", "future", "missing", "on_end", "replies")

    def __init__(self, count: int, future: asyncio.Future[list[Reply]], deadline: float) -> None:
        self.missing = count
        self.replies: list[Reply] = []
        self.future = future
        self.deadline = deadline
        self.on_end: Callable[[], None] | None = None
        """Called when the response for a cancelled caller arrives, or the connection is lost."""

    def end(self) -> None:
        """Report that the batch is no longer in flight."""
        self.missing = 0
        if self.on_end is not None:
            self.on_end()


class Connection(asyncio.Protocol):
    """One pipelined connection to a server."""

    def __init__(self, loop: asyncio.AbstractEventLoop, place: Place) -> None:
        self._loop = loop
        self._place = place
        self._parser = Reader(notEnoughData=_MORE)
        self._waiting: deque[_Batch] = deque()
        self._out: list[bytes] = []
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf  # uvloop's timers lack `when` if they are due.
        self._writable: FutureWaiters[None] | None = None
        self._reason = "the server closed the connection"
        self.transport: asyncio.Transport | None = None
        self.is_lost = False

    @property
    def load(self) -> int:
        """Number of batches that wait for a response."""
        return len(self._waiting)

    @property
    def is_paused(self) -> bool:
        """Whether the write buffer is full."""
        return self._writable is not None

    # -- asyncio callbacks -----------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport."""
        self.transport = cast(asyncio.Transport, transport)  # uvloop's is not a subclass.

    def data_received(self, data: bytes) -> None:
        """Deliver responses to their callers, in order."""
        self._parser.feed(data)
        try:
            while (reply := self._parser.gets()) is not _MORE:
                self._deliver(reply)
        except ProtocolError as error:
            self.abort(f"not a RESP server: {error}")

    def _deliver(self, reply: Reply) -> None:
        if not self._waiting:
            self.abort("the server sent an unexpected response")
            return
        batch = self._waiting[0]
        batch.replies.append(reply)
        batch.missing -= 1
        if batch.missing == 0:
            self._waiting.popleft()
            batch.end()
            if not batch.future.done():
                batch.future.set_result(batch.replies)

    def pause_writing(self) -> None:
        """Make new callers wait, because the write buffer is full."""
        self._writable = FutureWaiters(self._loop.create_future())

    def resume_writing(self) -> None:
        """Wake the callers that wait to write."""
        if self._writable is not None:
            self._writable.future.set_result(None)
        self._writable = None

    def connection_lost(self, error: Exception | None) -> None:
        """Fail all callers that wait for a response."""
        self.is_lost = True
        reason = self._reason if error is None else f"{self._reason}: {error}"
        self.resume_writing()
        if self._timer is not None:
            self._timer.cancel()
        now = self._loop.time()
        waiting, self._waiting = self._waiting, deque()
        for batch in waiting:
            batch.end()
            if batch.future.done():
                continue
            kind = OperationTimeoutError if batch.deadline <= now else ConnectionLostError
            batch.future.set_exception(
                kind(f"{self._place}: {reason}; the command may have been carried out")
            )

    # -- sending ---------------------------------------------------------------------------------

    async def ready(self, deadline: float) -> None:
        """Wait until the connection accepts writes.

        Raises:
            UnavailableError: the deadline passed or the connection was lost. Nothing was sent.
        """
        while self._writable is not None:
            try:
                async with time_limit_at(deadline):
                    await self._writable.wait()
            except TimeoutError:
                raise UnavailableError(
                    f"{self._place}: the server is not reading; not sent"
                ) from None
        if self.is_lost:
            raise UnavailableError(f"{self._place}: {self._reason}; not sent")

    def send(self, commands: Sequence[Command], deadline: float) -> _Batch:
        """Queue commands. The batch's future gets one response for each, with errors as values."""
        packed = [_pack(command) for command in commands]
        future: asyncio.Future[list[Reply]] = self._loop.create_future()
        if not self._out:
            self._loop.call_soon(self._flush)
        self._out.extend(packed)
        batch = _Batch(len(commands), future, deadline)
        self._waiting.append(batch)  # at most `in_flight_max`
        if self._timer is None or deadline < self._timer_at:
            self._watch(deadline)
        return batch

    def _flush(self) -> None:
        out, self._out = self._out, []
        if self.transport is not None and not self.is_lost:
            self.transport.write(b"".join(out))

    def _watch(self, deadline: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_at(deadline, self._check_deadlines)
        self._timer_at = deadline

    def _check_deadlines(self) -> None:
        """Abort the connection if a response is overdue, or else set the timer for the next deadline."""
        self._timer = None
        earliest = min((batch.deadline for batch in self._waiting), default=math.inf)
        if earliest <= self._loop.time():
            self.abort("the server did not respond in time")
        elif earliest < math.inf:
            self._watch(earliest)

    def abort(self, reason: str) -> None:
        """Close the connection immediately."""
        self._reason = reason
        self.is_lost = True
        if self.transport is not None:
            self.transport.abort()


class Server:
    """One server and the connections to it, opened as they are needed."""

    def __init__(self, place: Place, access: Access) -> None:
        self.place = place
        self._access = access
        self._loop = asyncio.get_running_loop()
        self._open: list[Connection] = []
        self._opening = asyncio.Lock()  # Concurrent callers share one new connection.
        self._in_flight = asyncio.Semaphore(access.in_flight_max)
        self._closed = False
        self._is_retired = False
        self._call_count = 0

    def __repr__(self) -> str:
        return f"<Server {self.place} {len(self._open)} connections>"

    async def call(self, commands: Sequence[Command], deadline: float) -> list[Reply]:
        """Send commands and return their responses, with errors as values.

        Raises:
            UnavailableError: there is no connection. Nothing was sent.
            OverloadedError: `in_flight_max` calls were in flight until the deadline. Nothing was sent.
            ConnectionLostError, OperationTimeoutError: the commands may have been applied.
            ConfigError: the server rejects the connection.
        """
        if self._in_flight.locked():
            try:
                async with time_limit_at(deadline):
                    await self._in_flight.acquire()
            except TimeoutError:
                limit = self._access.in_flight_max
                raise OverloadedError(
                    f"{self.place}: in_flight_max={limit} calls are in flight; not sent"
                ) from None
        else:
            await self._in_flight.acquire()
        batch = None
        self._call_count += 1
        try:
            connection = self._best()
            if connection is None or connection.is_paused:
                connection = connection or await self._another(deadline)
                await connection.ready(deadline)
            batch = connection.send(commands, deadline)
            return await batch.future
        finally:
            self._call_count -= 1
            if self._is_retired:
                self.retire()
            if batch is not None and batch.future.cancelled() and batch.missing:
                batch.on_end = self._in_flight.release  # The batch is still in flight.
            else:
                self._in_flight.release()

    def _best(self) -> Connection | None:
        """Return the least loaded connection, or None if a new one should be opened."""
        best = None
        for connection in self._open:
            if connection.is_lost:
                self._open = [each for each in self._open if not each.is_lost]
                return self._best()
            if best is None or connection.load < best.load:
                best = connection
        is_full = len(self._open) >= self._access.connections_max or self._opening.locked()
        return best if best is not None and (best.load < CROWDED or is_full) else None

    async def _another(self, deadline: float) -> Connection:
        try:
            async with time_limit_at(deadline), self._opening:
                return self._found() or await self._connect(deadline)
        except TimeoutError:
            raise UnavailableError(f"{self.place}: no connection in time; nothing sent") from None

    def _found(self) -> Connection | None:
        """Return a usable connection that another caller opened while this one waited, or None.

        Raises:
            ClosedError: the pool was closed.
        """
        if self._closed:
            raise ClosedError(f"{self.place}: closed")
        self._open = [each for each in self._open if not each.is_lost]
        best = min(self._open, key=lambda connection: connection.load, default=None)
        is_full = len(self._open) >= self._access.connections_max
        return best if best is not None and (best.load < CROWDED or is_full) else None

    async def _connect(self, deadline: float) -> Connection:
        try:
            connection = await self._stream()
        except OSError as error:
            raise UnavailableError(
                f"{self.place}: cannot connect: {error.strerror or error}; nothing sent"
            ) from error
        try:
            await self._greet(connection, deadline)
        except BaseException:
            connection.abort("the handshake failed")
            raise
        if self._closed:
            connection.abort("the cache was closed")
            raise ClosedError(f"{self.place}: closed")
        self._open.append(connection)  # at most `connections_max`
        return connection

    async def _stream(self) -> Connection:
        def made() -> Connection:
            return Connection(self._loop, self.place)

        host, port, tls = self.place.host, self.place.port, self._access.tls
        if port is None:
            return (await self._loop.create_unix_connection(made, host))[1]
        name = host if tls else None

        async def connect(address: str) -> Connection:
            opening = self._loop.create_connection(
                made, address, port, ssl=tls, server_hostname=name
            )
            return (await opening)[1]

        *others, last = await resolve(host)
        for address in others:
            try:
                return await connect(address)
            except ssl.SSLError:
                raise  # The server was reached. The error of another address would hide this one.
            except OSError:
                continue
        return await connect(last)

    async def _greet(self, connection: Connection, deadline: float) -> None:
        """Run the handshake. No caller's command has been sent yet, so a failure is safe to retry."""
        try:
            replies = await connection.send((*self._access.hello, ("PING",)), deadline).future
        except (ConnectionLostError, OperationTimeoutError) as error:
            raise UnavailableError(f"{self.place}: the handshake failed; nothing sent") from error
        for reply in replies:
            if isinstance(reply, ReplyError):
                raise failure_of(reply, str(self.place))
        if replies[-1] not in (b"PONG", "PONG"):
            raise RemoteProtocolError(f"{self.place}: unexpected response to PING")

    def sockets(self) -> list[Any]:  # Any: the socket type depends on the loop
        """Return the sockets, so that a forked child can release them."""
        transports = [each.transport for each in self._open if each.transport is not None]
        found = [transport.get_extra_info("socket") for transport in transports]
        return [each for each in found if each is not None]

    def retire(self) -> None:
        """Close the connections when the calls in flight have finished."""
        self._is_retired = True
        if self._call_count == 0:
            self._disconnect("the server no longer owns a slot of this cache")

    def close(self) -> None:
        """Close all connections immediately. Idempotent."""
        self._closed = True
        self._disconnect("the cache was closed")

    def _disconnect(self, reason: str) -> None:
        for connection in self._open:
            connection.abort(reason)
        self._open.clear()
