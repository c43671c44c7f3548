"""Relays the streams of one proxy: each accepted stream gets a stream to the upstream.

Each direction is a `Pipe`, and this module does the I/O. An EOF, close or reset passes through the pipe like
data, so a slow or cut link delays it too. Reading pauses while a pipe is full, as on a slow network.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from random import Random
from typing import Final, Protocol, cast

from cache.cluster.net.transport import reset_stream
from cache.runtime.asyncio_cleanup import time_limit
from cache.runtime.logs import GuardedLogger
from cache.testing.proxy.shaping import Item, Pipe, StreamEnd
from cache.testing.proxy.toxics import STREAMS, Stream, Toxic

logger = GuardedLogger(__name__)

PIPE_BYTES_MAX: Final = 4 * 1024 * 1024
"""Bytes in flight in one direction above which reading pauses. It resumes below half of this."""

CONNECT_TIMEOUT: Final = 10.0
"""Seconds for connecting to the upstream."""


class ConnectionOwner(Protocol):
    """The proxy a connection belongs to."""

    def toxics(self) -> list[Toxic]:
        """Return the toxics of the proxy."""
        ...

    def ended(self, connection: ProxiedConnection) -> None:
        """Called when a connection has closed."""
        ...


class Flow:
    """One direction: from the socket that is read, through the pipe, to the socket that is written."""

    def __init__(self, connection: ProxiedConnection, stream: Stream) -> None:
        self.stream = stream
        self.pipe = Pipe()
        self.source: asyncio.Transport | None = None
        self.sink: asyncio.Transport | None = None
        self.is_over = False
        """Whether nothing will be written any more."""
        self._connection = connection
        self._writable = True
        self._reading = True
        self._fed_end = False
        self._timer: asyncio.TimerHandle | None = None

    def feed(self, item: Item) -> None:
        """Put bytes or an end marker into the pipe. Items after the first end marker are ignored."""
        if self._fed_end or self.is_over:
            return
        self._fed_end = isinstance(item, StreamEnd)
        self.pipe.feed(item, _now())
        self.run()

    def run(self) -> None:
        """Write the items that are due, and set a timer for the next one."""
        self._disarm()
        if not self.is_over and self.sink is not None and self._writable:
            for item in self.pipe.take(_now()):
                self._write(item)
            if not self.is_over and (deadline := self.pipe.deadline()) is not None:
                loop = asyncio.get_running_loop()
                self._timer = loop.call_at(deadline, self.run)
        self._regulate()

    def _write(self, item: Item) -> None:
        sink = self.sink
        assert sink is not None, "run writes to a sink only"
        if self.is_over:
            return
        match item:
            case bytes():
                if not sink.is_closing():
                    sink.write(item)
            case StreamEnd.EOF:
                self.stop()
                if not sink.is_closing() and sink.can_write_eof():
                    with suppress(OSError):
                        sink.write_eof()
                self._connection.flow_over()
            case _:
                self._connection.close(reset=item is StreamEnd.RESET)

    def _regulate(self) -> None:
        """Pause or resume reading, depending on how full the pipe is."""
        if self.source is None or self.source.is_closing():
            return
        size = self.pipe.size_bytes
        if self._reading and size > PIPE_BYTES_MAX:
            self._reading = False
            self.source.pause_reading()
        elif not self._reading and size < PIPE_BYTES_MAX // 2:
            self._reading = True
            self.source.resume_reading()

    def set_writable(self, *, writable: bool) -> None:
        """Record whether the sink accepts more data."""
        self._writable = writable
        self.run()

    def stop(self) -> None:
        """Stop writing, and discard all further input."""
        self.is_over = True
        self._disarm()
        self.pipe = Pipe()
        if not self._reading and self.source is not None and not self.source.is_closing():
            self._reading = True
            self.source.resume_reading()

    def _disarm(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class _Side(asyncio.Protocol):
    """One socket of a connection: the source of `inward` and the sink of `outward`."""

    def __init__(self, connection: ProxiedConnection, inward: Flow, outward: Flow) -> None:
        self._connection = connection
        self._inward = inward
        self._outward = outward

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        stream = cast("asyncio.Transport", transport)  # event loops have their own classes
        stream.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._inward.source = self._outward.sink = stream
        self._connection.opened(stream)
        self._outward.run()

    def data_received(self, data: bytes) -> None:
        self._inward.feed(data)

    def eof_received(self) -> bool:
        self._inward.feed(StreamEnd.EOF)
        return True  # The other direction may go on.

    def connection_lost(self, exc: Exception | None) -> None:
        self._outward.stop()
        self._inward.feed(StreamEnd.EOF if exc is None else StreamEnd.RESET)
        self._connection.flow_over()

    def pause_writing(self) -> None:
        self._outward.set_writable(writable=False)

    def resume_writing(self) -> None:
        self._outward.set_writable(writable=True)


class ProxiedConnection:
    """A stream accepted by a proxy, and the one to its upstream."""

    def __init__(self, owner: ConnectionOwner, rng: Random) -> None:
        self._owner = owner
        self._rng = rng
        self._transports: list[asyncio.Transport] = []
        self._closed = False
        self.up, self.down = Flow(self, "upstream"), Flow(self, "downstream")
        for toxic in owner.toxics():
            self.add(toxic)

    def client(self) -> asyncio.Protocol:
        """Return the protocol of the accepted side."""
        return _Side(self, self.up, self.down)

    async def connect(self, host: str, port: int) -> None:
        """Open the stream to the upstream, or close the accepted one."""
        loop = asyncio.get_running_loop()
        try:
            async with time_limit(CONNECT_TIMEOUT):
                await loop.create_connection(lambda: _Side(self, self.down, self.up), host, port)
        except OSError as error:  # TimeoutError among them
            logger.debug("proxy.no_upstream address=%s:%s error=%s", host, port, error)
            self.close(reset=True)

    def opened(self, transport: asyncio.Transport) -> None:
        """Track a socket, so that `close` can close it."""
        if self._closed:
            transport.abort()
            return
        self._transports.append(transport)

    def add(self, toxic: Toxic) -> None:
        """Apply a toxic to this connection, with the probability of its toxicity."""
        flow = self._flow(toxic.stream)
        shaper = toxic.shaper(self._rng)
        if shaper is not None:
            flow.pipe.add(toxic.name, shaper, _now())
            flow.run()
        else:
            self.remove(toxic)

    def remove(self, toxic: Toxic) -> None:
        """Remove a toxic from this connection."""
        flow = self._flow(toxic.stream)
        if toxic.name in flow.pipe:
            flow.pipe.remove(toxic.name, _now())
            flow.run()

    def _flow(self, stream: Stream) -> Flow:
        return self.up if stream == STREAMS[0] else self.down

    def flow_over(self) -> None:
        """Close both sides once nothing is written in either direction any more."""
        if self.up.is_over and self.down.is_over:
            self.close(reset=False)

    def close(self, *, reset: bool) -> None:
        """End both sides; idempotent."""
        if self._closed:
            return
        self._closed = True
        self.up.stop()
        self.down.stop()
        for transport in self._transports:
            if reset:
                reset_stream(transport)
            else:
                transport.close()
        self._owner.ended(self)


def _now() -> float:
    return asyncio.get_running_loop().time()
