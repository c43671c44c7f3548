"""`SocketLines`: the connections of blocking callers. Each call has a socket to itself while it waits."""

from __future__ import annotations

import os
import select
import socket
import ssl
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Final

from cache.cluster.calls.lines import SILENCE, Requests
from cache.cluster.calls.messages import Ran, Read, Run, Values
from cache.cluster.config import ClusterConfig
from cache.cluster.credentials import Credentials
from cache.cluster.ids import Address, parse_address
from cache.cluster.transport.base import NO_LINGER
from cache.cluster.transport.failures import failure_to_exception
from cache.cluster.transport.handshake import (
    NONCE_BYTES,
    Handshake,
    HandshakeState,
    Side,
    derive_key,
    new_hello,
)
from cache.cluster.transport.seals import PAYLOAD_BYTES_MAX, Opener, Sealer, seal_large
from cache.cluster.wire import frames
from cache.cluster.wire.encoding import decode_reply, encode_message
from cache.cluster.wire.messages import Failure
from cache.cluster.wire.registry import Reply, Request
from cache.errors import (
    CacheError,
    CodecError,
    ConnectionLostError,
    JoinRefusedError,
    OperationTimeoutError,
    OverloadedError,
    RemoteProtocolError,
    UnavailableError,
)
from cache.threads import thread_library

AGE_MAX: Final = 40.0
"""Seconds after which a connection is replaced. A member ends one that has been unproven for longer."""

CONNECT_TIMEOUT: Final = 2.0
READ_BYTES: Final = 64 << 10


class _Line:
    """One authenticated connection."""

    def __init__(self, address: Address, sock: socket.socket) -> None:
        self.address = address
        self.socket = sock
        self.ends_at = time.monotonic() + AGE_MAX
        self.thread = threading.get_native_id() if thread_library() == "gevent" else 0
        """The only thread that may use it, if any. A socket of gevent belongs to one thread's hub."""
        self._parser = frames.FrameParser(frames.GREETING_BYTES_MAX)
        self._sealer: Sealer | None = None
        self._opener: Opener | None = None
        self._request_id = 0

    def __del__(self) -> None:
        self.socket.close()

    def greet(self, handshake: Handshake, frame_bytes_max: int) -> None:
        """Run the handshake, or raise `OSError`, `JoinRefusedError` or `OverloadedError`."""
        if isinstance(self.socket, ssl.SSLSocket):
            handshake.binding = self.socket.get_channel_binding("tls-unique") or b""
        greetings = handshake.start()
        while True:
            for greeting in greetings:
                self.socket.sendall(frames.encode_frame(frames.GREETING, 0, greeting))
            if handshake.state is HandshakeState.REJECTED:
                kind = OverloadedError if handshake.is_full else JoinRefusedError
                raise kind(f"{self.address}: {handshake.reason}")
            if handshake.state is HandshakeState.DONE:
                break
            greetings = [one for _, _, body in self._read() for one in handshake.receive(body)]
        self._parser.limit = frame_bytes_max
        if (keys := handshake.stream_keys()) is not None and not handshake.binding:
            self._sealer, self._opener = Sealer(keys[0]), Opener(keys[1])
        self.socket.settimeout(SILENCE)

    def send(self, body: bytes, wait: Callable[[Address], None]) -> None:
        """Send a request. `wait` is called after each silence, and raises to give up."""
        self._request_id += 1
        frame, sealer = frames.encode_frame(frames.REQUEST, self._request_id, body), self._sealer
        if sealer is not None:
            is_small = len(frame) <= PAYLOAD_BYTES_MAX
            frame = (
                sealer.seal(frame) + frame if is_small else b"".join(seal_large(sealer, [frame]))
            )
        rest: bytes | memoryview = frame
        while True:
            try:
                if (count := self.socket.send(rest)) == len(rest):
                    return
                rest = memoryview(rest)[count:]
            except TimeoutError:
                wait(self.address)

    def receive(self) -> Reply | None:
        """Read once, and return the response to the last request if it is complete."""
        for kind, request_id, body in self._read():
            if kind == frames.REPLY and request_id == self._request_id:
                return decode_reply(body)
        return None

    def _read(self) -> list[frames.Frame]:
        if not (data := self.socket.recv(READ_BYTES)):
            raise ConnectionResetError("the member has closed the connection")
        return self._parser.feed(data if self._opener is None else self._opener.open(data))

    def reset(self) -> None:
        """Close, and discard what the system has yet to deliver, so that no request arrives late."""
        with self.socket:
            if self.socket.fileno() >= 0:
                self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, NO_LINGER)


class SocketLines:
    """The `Lines` of all threads of one process.

    Args:
        config: the client's settings.
        is_gone: returns whether the cluster has gone on without a silent member.
        on_refused: called with an address at which nobody listens.
    """

    def __init__(
        self,
        config: ClusterConfig,
        is_gone: Callable[[Address], bool],
        on_refused: Callable[[Address], None],
    ) -> None:
        self._config = config
        self._is_gone = is_gone
        self._on_refused = on_refused
        self._idle: dict[Address, list[_Line]] = {}
        self._tls: ssl.SSLContext | None = None

    async def call(self, address: Address, request: Request, timeout: float) -> Reply | CacheError:
        """Send one request, and block until its response."""
        wait = self._waiter(request, time.monotonic() + timeout)
        line = self._begin(address, request, timeout, wait)
        return line if isinstance(line, CacheError) else self._end(line, request, wait)

    async def exchange(
        self, requests: Requests, timeout: float, *, takes_first: bool = False
    ) -> Sequence[Reply | CacheError | None]:
        """See `Lines.exchange`."""
        deadline = time.monotonic() + timeout
        waits = [self._waiter(request, deadline) for _, request in requests]
        begun = [
            self._begin(*one, timeout, wait) for one, wait in zip(requests, waits, strict=True)
        ]
        lines = [line for line in begun if isinstance(line, _Line)]
        if takes_first and len(lines) > 1:
            poll = select.poll()
            for line in lines:
                poll.register(line.socket, select.POLLIN)
            ready = {descriptor for descriptor, _ in poll.poll(1000 * timeout)}
            for line in [line for line in lines if line.socket.fileno() not in ready]:
                lines.remove(line)
                self._idle[line.address].append(line)  # Its next user skips the late response.
        return [
            line
            if isinstance(line, CacheError)
            else self._end(line, request, wait)
            if line in lines
            else None
            for line, (_, request), wait in zip(begun, requests, waits, strict=True)
        ]

    def _waiter(self, request: Request, deadline: float) -> Callable[[Address], None]:
        def wait(address: Address) -> None:
            if time.monotonic() >= deadline:
                raise OperationTimeoutError(f"{address} has not responded in time")
            if type(request) in (Read, Run) and self._is_gone(address):
                raise ConnectionLostError(f"{address} is no longer a member")

        return wait

    def _begin(
        self, address: Address, request: Request, timeout: float, wait: Callable[[Address], None]
    ) -> _Line | CacheError:
        try:
            body = encode_message(request)
            if len(body) + frames.ENVELOPE_BYTES > self._config.limits.frame_bytes_max:
                return CodecError(f"a request of {len(body)} bytes is over limits.frame_bytes_max")
            line = self._take(address, timeout)
        except CacheError as error:
            return error
        try:
            line.send(body, wait)
        except (OSError, CacheError) as error:
            return self._lose(line, error)
        return line

    def _end(
        self, line: _Line, request: Request, wait: Callable[[Address], None]
    ) -> Reply | CacheError:
        reply = None
        try:
            while reply is None:
                try:
                    reply = line.receive()
                except TimeoutError:
                    wait(line.address)
        except (OSError, CacheError) as error:
            return self._lose(line, error)
        self._idle[line.address].append(line)
        if type(reply) is Failure:
            return failure_to_exception(reply)
        if type(reply) in (Values, Ran):
            asked = request.keys if type(request) is Read else getattr(request, "attempts", ())
            if len(reply.outcomes) != len(asked):  # type: ignore[union-attr]
                return RemoteProtocolError("a response has another length than its request")
        return reply

    def _lose(self, line: _Line, error: Exception) -> CacheError:
        line.reset()
        self._idle[line.address].clear()  # They have most likely ended with it.
        if isinstance(error, (OperationTimeoutError, ConnectionLostError)):
            return error
        return ConnectionLostError(f"{line.address}: {error}")

    def _take(self, address: Address, timeout: float) -> _Line:
        idle = self._idle.get(address)
        if idle is None:
            idle = self._idle.setdefault(address, [])
        try:
            while (line := idle.pop()).ends_at < time.monotonic() or (
                line.thread and line.thread != threading.get_native_id()
            ):
                pass
        except IndexError:
            return self._connect(address, max(0.01, min(timeout, CONNECT_TIMEOUT)))
        return line

    def _connect(self, address: Address, timeout: float) -> _Line:
        config, (host, port) = self._config, parse_address(address)
        hello = new_hello(
            cluster_name=config.cluster_name,
            partition_count=0,
            member="",
            address="",
            nonce=os.urandom(NONCE_BYTES),
        )
        handshake = Handshake(
            Side.INITIATOR, hello, derive_key(Credentials(config).of_client(address))
        )
        try:
            with ExitStack() as undo:
                sock = undo.enter_context(socket.create_connection((host, port), timeout))
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if (tls := self._tls_context()) is not None:
                    sock = undo.enter_context(tls.wrap_socket(sock, server_hostname=host))
                line = _Line(address, sock)
                line.greet(handshake, config.limits.frame_bytes_max)
                undo.pop_all()
        except (OSError, RemoteProtocolError) as error:
            if isinstance(error, ConnectionRefusedError):
                self._on_refused(address)
            raise UnavailableError(f"{address}: cannot connect: {error}") from error
        return line

    def _tls_context(self) -> ssl.SSLContext | None:
        if self._tls is None and self._config.tls is not None:
            from cache.cluster.transport.tls import client_context  # noqa: PLC0415  # rarely used

            self._tls = client_context(self._config.tls)
        return self._tls

    def close(self) -> None:
        """Close the idle connections. This touches no other process's, so a forked child may do it."""
        for idle in list(self._idle.values()):
            idle.clear()
