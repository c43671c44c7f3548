"""`BlockingConnection`: one authenticated blocking connection to a member. One thread uses it at a time."""

from __future__ import annotations

import selectors
import socket
import ssl
import threading
import time
import weakref
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Final

from cache.cluster.ids import Address
from cache.cluster.net import frames
from cache.cluster.net.handshake import Handshake, HandshakeState
from cache.cluster.net.messages import Reply, Request, decode_reply
from cache.cluster.net.signing import PAYLOAD_BYTES_MAX, Signer, Verifier
from cache.cluster.net.transport import NO_LINGER
from cache.errors import JoinRefusedError, OverloadedError
from cache.runtime.threads import thread_library

PROOF_SECONDS: Final = 30.0
"""Seconds after which a line proves that it is not stale; see `InboundConnection.end_if_stale`."""

IDLE_SECONDS: Final = 0.005
"""Seconds without use after which a line first looks whether its member has closed it."""

READ_BYTES: Final = 120 << 10
"""The buffer of one read. From 128 KiB on, glibc would map new pages for each."""

_Selector: Final = getattr(selectors, "PollSelector", selectors.SelectSelector)


class BlockingConnection:
    """The methods raise `OSError`, `RemoteProtocolError` and the errors of `on_silence`.

    Args:
        address: the member.
        sock: a socket that is connected to it, or to a relay. Its timeout is the length of a silence.
        on_silence: called after each silence. It raises to give up.
    """

    def __init__(
        self,
        address: Address,
        sock: socket.socket,
        on_silence: Callable[[BlockingConnection], None],
    ) -> None:
        self.address = address
        self.socket = sock
        self.request: Request | None = None
        self.deadline = 0.0
        """The request for which it waits, and the monotonic instant at which that ends."""
        self.is_relayed = False
        self.thread = threading.get_native_id() if thread_library() == "gevent" else 0
        """The only thread that may use it, if any. A socket of gevent belongs to one thread's hub."""
        self.used_at = self.proven_at = time.monotonic()
        self.frame_bytes_max = frames.GREETING_BYTES_MAX
        self._on_silence = on_silence
        self._parser = frames.FrameParser(frames.GREETING_BYTES_MAX)
        self._signer: Signer | None = None
        self._verifier: Verifier | None = None
        self._request_id = 0
        self._selector = _Selector()
        self._selector.register(sock.fileno(), selectors.EVENT_READ)
        # An idle line is part of a cycle, in which `__del__` could come after the socket's warning.
        weakref.finalize(self, sock.close).atexit = False

    def greet(self, handshake: Handshake, frame_bytes_max: int) -> None:
        """Run a handshake, or raise `JoinRefusedError` or `OverloadedError`. One with a relay goes first."""
        if isinstance(self.socket, ssl.SSLSocket) and not self.is_relayed:
            handshake.binding = self.socket.get_channel_binding("tls-unique") or b""
        greetings = handshake.start()
        while True:
            for greeting in greetings:
                self._write(frames.encode_frame(frames.GREETING, 0, greeting))
            if handshake.state is HandshakeState.REJECTED:
                kind = OverloadedError if handshake.is_full else JoinRefusedError
                raise kind(f"{self.address}: {handshake.reason}")
            if handshake.state is HandshakeState.DONE:
                break
            greetings = [one for _, _, body in self._read() for one in handshake.receive(body)]
        assert handshake.peer is not None
        keys = handshake.stream_keys()
        if handshake.initiator.tunnel_to:
            self.is_relayed, self._signer = True, None if keys is None else Signer(keys[0])
            return
        self._parser = frames.FrameParser(frame_bytes_max)  # It drops bytes that had no signature.
        self.frame_bytes_max = min(
            frame_bytes_max, handshake.peer.frame_bytes_max or frame_bytes_max
        )
        if keys is not None and not handshake.binding:
            self._signer, self._verifier = Signer(keys[0], outer=self._signer), Verifier(keys[1])

    def wake(self, now: float) -> None:
        """Prepare a line that has been idle. A write to a closed one would leave its outcome in doubt."""
        while self._selector.select(0):
            self._read()
        if now - self.proven_at > PROOF_SECONDS:
            self._write(frames.encode_frame(frames.PING, 0, b""))
            while all(kind != frames.ECHO for kind, _, _ in self._read()):
                pass
            self._write(frames.encode_frame(frames.ECHO, 0, b""))
            self.proven_at = now

    def send(self, body: bytes) -> None:
        """Send a request."""
        self._request_id += 1
        self._write(frames.encode_frame(frames.REQUEST, self._request_id, body))

    def receive(self) -> Reply:
        """Return the response to the last request, and skip those to earlier ones."""
        while True:
            for kind, request_id, body in self._read():
                if request_id == self._request_id and kind == frames.REPLY:
                    return decode_reply(body)
            if time.monotonic() >= self.deadline and not self._parser.held_bytes:
                self._on_silence(self)  # A member without room for the request sends only pongs.

    def _write(self, data: bytes) -> None:
        if (signer := self._signer) is None:
            self._send(data)
        elif len(data) <= PAYLOAD_BYTES_MAX:
            self._send(signer.sign(data) + data)
        else:  # The member verifies one record while this process signs the next.
            for start in range(0, len(data), PAYLOAD_BYTES_MAX):
                payload = memoryview(data)[start : start + PAYLOAD_BYTES_MAX]
                self._send(signer.sign(payload) + payload)

    def _send(self, data: bytes) -> None:
        rest: bytes | memoryview = data
        while True:
            try:
                if (count := self.socket.send(rest)) == len(rest):
                    return
                rest = memoryview(rest)[count:]
            except TimeoutError as error:
                self._wait(error)

    def _read(self) -> list[frames.Frame]:
        while True:
            try:
                data = self.socket.recv(READ_BYTES)
            except TimeoutError as error:
                self._wait(error)
                continue
            if not data:
                raise ConnectionResetError("the member has closed the connection")
            return self._parser.feed(data if self._verifier is None else self._verifier.open(data))

    def _wait(self, error: TimeoutError) -> None:
        if type(error) is not TimeoutError or error.errno:  # It is not the socket's timeout.
            raise error
        self._on_silence(self)

    def reset(self) -> None:
        """Close, and discard what the system has yet to deliver, so that no request arrives late."""
        with suppress(OSError), self.socket:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, NO_LINGER)


def readable(lines: Collection[BlockingConnection], timeout: float) -> list[BlockingConnection]:
    """Wait until some lines have received data, and return them."""
    with _Selector() as selector:
        for line in lines:
            selector.register(line.socket, selectors.EVENT_READ, line)
        return [key.data for key, _ in selector.select(timeout)]
