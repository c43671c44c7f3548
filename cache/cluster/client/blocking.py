"""`SocketConnections`: those of blocking callers. Each call has a connection to itself while it waits."""

from __future__ import annotations

import os
import socket
import ssl
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from typing import Final

from msgspec.structs import replace

from cache.cluster.client.blocking_connection import (
    IDLE_SECONDS,
    PROOF_SECONDS,
    BlockingConnection,
    readable,
)
from cache.cluster.client.connections import SILENCE, PlainLines, Requests, checked
from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address, parse_address
from cache.cluster.net import frames
from cache.cluster.net.credentials import Credentials
from cache.cluster.net.handshake import NONCE_BYTES, Handshake, StreamSide, derive_key, new_hello
from cache.cluster.net.messages import Reply, Request, WireError, encode_message
from cache.cluster.net.sockets import tune
from cache.cluster.replication.call_messages import FetchRoutes, Read, RunOperations
from cache.errors import (
    CacheError,
    CodecError,
    ConnectionLostError,
    IndeterminateError,
    OperationTimeoutError,
    RemoteProtocolError,
    UnavailableError,
)

CONNECT_TIMEOUT: Final = 1.0
"""Seconds for a stream to open. The system would then send its request again, and so does the caller."""

IDLE_MAX: Final = 16
"""Idle lines to one member. More would keep other processes from its `limits.connections_max`."""

WAIT_MIN: Final = 0.01


class SocketConnections(PlainLines):
    """The `Connections` of all threads of one process.

    Args:
        config: the client's settings.
        caller: this process's id. Each line states it, because loads and subscriptions end with the last.
        tls: the context for new lines, if they have TLS.
        is_gone: returns whether the cluster has gone on without a silent member.
        on_refused: called with an address at which nobody listens.
        relays: returns the members that could relay a line to one that is out of reach.
    """

    def __init__(
        self,
        config: ClusterConfig,
        caller: int,
        tls: ssl.SSLContext | None,
        *,
        is_gone: Callable[[Address, float], bool],
        on_refused: Callable[[Address], None],
        relays: Callable[[Address], list[Address]],
    ) -> None:
        self._config = config
        self._introduction = encode_message(RunOperations(caller, 0, []))
        self._is_gone = is_gone
        self._on_refused = on_refused
        self._relays = relays
        self._idle: defaultdict[Address, list[BlockingConnection]] = defaultdict(list)
        self._tls = tls

    async def call(self, address: Address, request: Request, timeout: float) -> Reply | CacheError:
        """Send one request, and block until its response."""
        return self._end(self._begin(address, request, timeout))

    async def exchange(
        self, requests: Requests, timeout: float, *, takes_first: bool = False
    ) -> Sequence[Reply | CacheError | None]:
        """See `Connections.exchange`."""
        deadline = time.monotonic() + timeout
        begun = [self._begin(*one, deadline - time.monotonic()) for one in requests]
        if not takes_first or len(begun) == 1:
            return [self._end(line) for line in begun]
        lines = [line for line in begun if isinstance(line, BlockingConnection)]
        replies: dict[object, Reply | CacheError] = {
            line: self._end(line) for line in (readable(lines, timeout) if lines else ())
        }
        for line in lines:
            if line not in replies:
                self._release(line)  # Its next user skips the late response.
        return [one if isinstance(one, CacheError) else replies.get(one) for one in begun]

    def _begin(
        self, address: Address, request: Request, timeout: float
    ) -> BlockingConnection | CacheError:
        try:
            body, line = encode_message(request), self._take(address, request, timeout)
        except CacheError as error:
            return error
        if len(body) + frames.ENVELOPE_BYTES > line.frame_bytes_max:
            self._release(line)
            return CodecError(
                f"message of {len(body)} bytes is over limits.frame_bytes_max ({line.frame_bytes_max})"
            )
        try:
            line.send(body)
        except (OSError, CacheError) as error:
            return self._lose(line, error)
        return line

    def _end(self, line: BlockingConnection | CacheError) -> Reply | CacheError:
        if not isinstance(line, BlockingConnection):
            return line
        try:
            request, reply = line.request, line.receive()
        except (OSError, CacheError) as error:
            return self._lose(line, error)
        self._release(line)
        assert request is not None
        return reply.error() if type(reply) is WireError else checked(request, reply)

    def _on_silence(self, line: BlockingConnection) -> None:
        if type(line.request) in (Read, RunOperations) and self._is_gone(
            line.address, line.deadline
        ):
            raise ConnectionLostError(f"{line.address} is no longer a member")
        if (left := line.deadline - time.monotonic()) <= 0:
            raise OperationTimeoutError(f"{line.address} has not responded in time")
        line.socket.settimeout(min(SILENCE, max(left, WAIT_MIN)))

    # -- the pool ------------------------------------------------------------------------------

    def _take(self, address: Address, request: Request, timeout: float) -> BlockingConnection:
        idle, now = self._idle[address], time.monotonic()
        while True:
            try:
                line = idle.pop()
            except IndexError:
                return self._connect(address, request, now + timeout)
            if line.thread and line.thread != threading.get_native_id():
                continue
            line.request, line.deadline = request, now + timeout
            if timeout < SILENCE:
                line.socket.settimeout(max(timeout, WAIT_MIN))
            is_due = now - line.proven_at > PROOF_SECONDS
            if now - line.used_at < IDLE_SECONDS and not is_due:
                return line
            if not (is_due and line.is_relayed):  # The direct way may be open again.
                with suppress(OSError, RemoteProtocolError, IndeterminateError):
                    line.wake(now)
                    return line

    def _release(self, line: BlockingConnection) -> None:
        line.request, line.used_at = None, time.monotonic()
        if line.socket.gettimeout() != SILENCE:
            line.socket.settimeout(SILENCE)
        if len(idle := self._idle[line.address]) < IDLE_MAX:
            idle.append(line)

    def _lose(self, line: BlockingConnection, error: Exception) -> CacheError:
        line.reset()
        self._idle.pop(line.address, None)  # They have most likely ended with it.
        if isinstance(error, (OperationTimeoutError, ConnectionLostError)):
            return error
        return ConnectionLostError(f"{line.address}: {error}")

    def close(self) -> None:
        """Close the idle lines. This touches no other process's, so a forked child may do it."""
        self._idle = defaultdict(list)

    # -- new lines -----------------------------------------------------------------------------

    def _connect(self, address: Address, request: Request, deadline: float) -> BlockingConnection:
        """Return a direct line, or one through a relay if the member's port is out of reach."""
        try:
            try:
                sock = _dial(address, (time.monotonic() + deadline) / 2)  # A relay needs time, too.
            except OSError as error:
                if isinstance(error, ConnectionRefusedError):
                    self._on_refused(address)
                if type(request) is FetchRoutes or not (relays := self._relays(address)):
                    raise
                with suppress(OSError, CacheError):
                    until = min(deadline, time.monotonic() + CONNECT_TIMEOUT)
                    line = self._open(_dial(relays[0], until), address, relays[0], request, until)
                    line.deadline = deadline
                    return line
                raise
            return self._open(sock, address, None, request, deadline)
        except (OSError, RemoteProtocolError, IndeterminateError) as error:
            raise UnavailableError(f"{address}: cannot connect: {error}") from error

    def _open(
        self,
        sock: socket.socket,
        address: Address,
        relay: Address | None,
        request: Request,
        deadline: float,
    ) -> BlockingConnection:
        with ExitStack() as undo:
            tune(undo.enter_context(sock))
            if self._tls is not None:
                host = parse_address(relay or address)[0]
                sock = undo.enter_context(self._tls.wrap_socket(sock, server_hostname=host))
            sock.settimeout(SILENCE)
            line, limit = (
                BlockingConnection(address, sock, self._on_silence),
                self._config.limits.frame_bytes_max,
            )
            line.request, line.deadline = request, deadline
            if relay is not None:
                line.greet(self._handshake(relay, tunnel_to=address, relay=relay), limit)
            line.greet(self._handshake(address), limit)
            line.send(self._introduction)
            undo.pop_all()
        return line

    def _handshake(self, to: Address, /, **route: str) -> Handshake:
        hello = new_hello(
            cluster_name=self._config.cluster_name,
            partition_count=0,
            member="",
            address="",
            nonce=os.urandom(NONCE_BYTES),
        )
        key = derive_key(Credentials(self._config).of_client(to))
        return Handshake(StreamSide.INITIATOR, replace(hello, **route), key)


def _dial(address: Address, deadline: float) -> socket.socket:
    seconds = min(max(deadline - time.monotonic(), WAIT_MIN), CONNECT_TIMEOUT)
    return socket.create_connection(parse_address(address), seconds)
