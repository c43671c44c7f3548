"""Common base of both ends of a stream: framing, batched writes, the handshake and closing.

`link.py` is the calling end and `inbound.py` the serving end. Every way of closing goes through `end`, and a
connection is never reopened.
"""

from __future__ import annotations

import asyncio
import logging
from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, cast

from cache.cluster.config import LimitsConfig
from cache.cluster.ids import Address
from cache.cluster.net import frames
from cache.cluster.net.greetings import Hello
from cache.cluster.net.handshake import Handshake, HandshakeState, quote
from cache.cluster.net.signing import Signer, Verifier, sign_large
from cache.cluster.net.throughput import Traffic
from cache.cluster.net.transport import unacknowledged_bytes
from cache.errors import (
    CacheError,
    ConnectionLostError,
    JoinRefusedError,
    OverloadedError,
    RemoteProtocolError,
    UnavailableError,
)
from cache.runtime.clock import Clock
from cache.runtime.logs import GuardedLogger
from cache.runtime.metrics import Metrics
from cache.runtime.scope import Scope

logger = GuardedLogger(__name__)

JOIN_BYTES_MAX: Final = 64 * 1024
"""Bodies and batches above this size are written in pieces, to avoid a copy."""

REJECTIONS_MAX: Final = 256
"""Pairs of host and reason that are remembered, so that each causes only one warning."""

WARNING_INTERVAL: Final = 1.0
"""Minimum seconds between two warnings about peers. Those in between are logged at debug level."""


class ConnectionContext:
    """Limits, counters, clock, scope and a rate-limited log, shared by all connections of an endpoint."""

    def __init__(self, limits: LimitsConfig, clock: Clock, scope: Scope, metrics: Metrics) -> None:
        self.limits = limits
        self.clock = clock
        self.scope = scope
        self.calls = metrics.counter("rpc.calls")
        self.requests = metrics.counter("rpc.requests")
        self.one_way_sent = metrics.counter("rpc.one_way_sent")
        self.one_way_dropped = metrics.counter("rpc.one_way_dropped")
        self.one_way_served = metrics.counter("rpc.one_way_served")
        self.one_way_unserved = metrics.counter("rpc.one_way_unserved")
        self.failures = metrics.counter("rpc.failures")
        self.late_replies = metrics.counter("rpc.late_replies")
        self.timeouts = metrics.counter("rpc.timeouts")
        self.overloads = metrics.counter("rpc.overloads")
        self.malformed = metrics.counter("rpc.malformed")
        self.refused_handshakes = metrics.counter("rpc.refused_handshakes")
        self.handshake_timeouts = metrics.counter("rpc.handshake_timeouts")
        self.connections_rejected = metrics.counter("rpc.connections_rejected")
        self.clients_dropped = metrics.counter("rpc.clients_dropped")
        self.links_opened = metrics.counter("rpc.links_opened")
        self.links_lost = metrics.counter("rpc.links_lost")
        self.links_silent = metrics.counter("rpc.links_silent")
        self.is_starting = False
        """Whether the endpoint listens, but has yet to get its handlers."""
        self._warned_at: float | None = None
        self._rejections: dict[tuple[str, str], None] = {}

    def unserved(self, request: object, *, is_client: bool) -> CacheError:
        """Return the error for a request without a handler.

        A client retries during the start, because its table may name an earlier process with this address.
        """
        if self.is_starting and is_client:
            return UnavailableError("the member is still starting")
        return RemoteProtocolError(f"{type(request).__name__} is not served here")

    def warn_once(self, host: str, reason: str, event: str, *arguments: object) -> None:
        """Log a failed handshake. Warn only once per host and reason, because peers keep retrying."""
        if (host, reason) in self._rejections:
            logger.debug(event, *arguments)
            return
        if len(self._rejections) >= REJECTIONS_MAX:
            del self._rejections[next(iter(self._rejections))]
        if not self._is_quiet():
            self._rejections[host, reason] = None
        self.warn(event, *arguments)

    def _is_quiet(self) -> bool:
        warned_at = self._warned_at
        return warned_at is not None and self.clock.monotonic() - warned_at < WARNING_INTERVAL

    def warn(self, event: str, *arguments: object) -> None:
        """Log at most one warning per `WARNING_INTERVAL`, so that a peer cannot flood the log."""
        quiet = self._is_quiet()
        if not quiet:
            self._warned_at = self.clock.monotonic()
        logger.log(logging.DEBUG if quiet else logging.WARNING, event, *arguments)


@dataclass(frozen=True, slots=True)
class ConnectionEnd:
    """The reason why a connection ended, and the errors for its pending calls."""

    text: str
    sent: type[CacheError] = ConnectionLostError
    """Error for calls that were written to the stream, wholly or in part."""
    unsent: type[CacheError] = UnavailableError
    """Error for calls that never left this process."""


class Connection(asyncio.Protocol):
    """One end of one stream.

    Args:
        high_water: bytes in the transport's buffer from which on `congested` is True.
    """

    def __init__(self, context: ConnectionContext, handshake: Handshake, high_water: int) -> None:
        self.context = context
        self.loop = asyncio.get_running_loop()
        """The running loop, cached because looking it up costs a system call before Python 3.12."""
        self.ended = False
        self.congested = False
        self.has_received = False
        """Whether data has arrived since this flag was last cleared."""
        self.batch_bytes = 0
        self._received_bytes = self._written_bytes = 0
        """Bytes that were received, or passed to the stream in a batch."""
        self.stream: asyncio.Transport | None = None
        self.gone: asyncio.Future[None] | None = None
        """Resolves when the stream is closed."""
        self._handshake = handshake
        self._high_water = high_water
        self._parser = frames.FrameParser(frames.GREETING_BYTES_MAX)
        self._is_established = False
        self._may_defer = False
        """Whether received bytes pass `defer` first."""
        self._is_private = False
        """Whether third parties cannot write to the stream: TLS protects it."""
        self.was_closed_in_order = False
        """Whether the peer or its kernel has closed the stream, and nobody has reset it."""
        self._is_relayed = False
        """Whether the stream ends at a relay. Its certificate then says nothing about the peer."""
        self._signer: Signer | None = None
        self._verifier: Verifier | None = None
        self._batch: list[bytes] = []
        self._flush_is_due = False
        self._was_unbatched = True
        """Whether the last batch was a single frame."""

    # -- hooks of the two ends ---------------------------------------------------------------------

    @abstractmethod
    def established(self, peer: Hello) -> None:
        """Called once, when the handshake is done."""

    @abstractmethod
    def enter_tunnel(self, to: Address, keys: tuple[bytes, bytes] | None) -> None:
        """Called instead of `established` after a handshake that requests a tunnel to `to`."""

    @abstractmethod
    def handle(self, received: list[frames.Frame]) -> None:
        """Handle frames after the handshake, in order. A `RemoteProtocolError` closes the connection."""

    @abstractmethod
    def on_end(self, ending: ConnectionEnd) -> None:
        """Called once, when the connection has ended for whatever reason."""

    def defer(self, data: bytes) -> bool:
        """Return whether this end has taken received bytes, to handle them later or in slices."""
        return False

    # -- asyncio.Protocol --------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the handshake."""
        # A cast, because event loops need not derive their transports from asyncio's class.
        self.stream = stream = cast("asyncio.Transport", transport)
        self.gone = self.loop.create_future()
        if self.ended:
            stream.abort()
            return
        stream.set_write_buffer_limits(high=self._high_water)
        if (tls := stream.get_extra_info("ssl_object")) is not None:
            # This is the caller's Finished message, which covers the whole TLS handshake (RFC 8446 §4.4.4).
            # The ssl module lacks the binding of RFC 9266.
            self._handshake.binding = tls.get_channel_binding("tls-unique") or b""
            self._is_private = bool(self._handshake.binding)
        self.begin(self._handshake)

    def begin(self, handshake: Handshake) -> None:
        """Start a handshake on the open stream."""
        self._handshake = handshake
        for greeting in handshake.start():
            self.send(frames.GREETING, 0, greeting)

    def data_received(self, data: bytes) -> None:
        """Handle every complete frame, then write all replies at once."""
        if self.ended or (self._may_defer and self.defer(data)):
            return
        self.has_received = True
        self._received_bytes += len(data)
        # Marked as due, so that `send` does not schedule what happens at the end of this method.
        self._flush_is_due = True
        try:
            if self._verifier is not None:
                data = self._verifier.open(data)
            if self._is_established:
                self.handle(self._parser.feed(data))
            else:
                self._shake_hands(self._parser.feed(data))
        except RemoteProtocolError as error:
            self.break_off(error)
        finally:
            if self._batch:
                self._flush()
            else:
                self._flush_is_due = False

    def eof_received(self) -> None:
        """End the connection, because the peer has closed its side."""
        self.was_closed_in_order = not self.ended
        self.end(ConnectionEnd("the peer closed the connection"))

    def connection_lost(self, exc: Exception | None) -> None:
        """End the connection and resolve `gone`."""
        self.was_closed_in_order |= exc is None and not self.ended  # TLS reports no EOF.
        self.end(ConnectionEnd(f"connection lost ({exc})" if exc else "connection closed"))
        if self.gone is not None and not self.gone.done():
            self.gone.set_result(None)

    def pause_writing(self) -> None:
        """The transport's buffer rose above the high-water mark."""
        self.congested = True

    def resume_writing(self) -> None:
        """The transport's buffer has drained."""
        self.congested = False

    # -- sending -----------------------------------------------------------------------------------

    def send(self, kind: int, request_id: int, body: bytes, *, is_lone: bool = False) -> None:
        """Add a frame to the batch, which is written once per iteration of the event loop.

        `is_lone` says that no other call is pending. The frame is then probably the only one of this
        iteration, and is written at once. After a batch of several frames, all frames are batched until a
        batch has a single frame again.
        """
        size = len(body)
        header = frames.HEADER.pack(frames.ENVELOPE_BYTES + size, kind, request_id)
        if size > JOIN_BYTES_MAX:
            self._batch += (header, body)
        elif self._flush_is_due or not is_lone or not self._was_unbatched:
            self._batch.append(header + body)
        else:
            if self.stream is not None and not self.stream.is_closing():
                frame, signer = header + body, self._signer
                self.stream.write(frame if signer is None else signer.sign(frame) + frame)
            return
        self.batch_bytes += size + frames.HEADER_BYTES
        if not self._flush_is_due:
            self._flush_is_due = True
            self.loop.call_soon(self._flush)

    def send_now(self, kind: int, request_id: int, body: bytes) -> None:
        """Write a frame for a sender that does its own batching. Inside a read, it joins that one's batch."""
        size, stream = len(body), self.stream
        if self._flush_is_due or size > JOIN_BYTES_MAX or stream is None or stream.is_closing():
            self.send(kind, request_id, body)
            return
        frame = frames.HEADER.pack(frames.ENVELOPE_BYTES + size, kind, request_id) + body
        stream.write(frame if self._signer is None else self._signer.sign(frame) + frame)

    def buffered_bytes(self) -> int:
        """Return how many bytes wait to be written."""
        if self.stream is None:
            return self.batch_bytes
        return self.batch_bytes + self.stream.get_write_buffer_size()

    def traffic(self) -> Traffic:
        """Return the approximate byte counts of the stream."""
        in_kernel = 0 if self.stream is None else unacknowledged_bytes(self.stream)
        waiting = self.buffered_bytes() - self.batch_bytes + in_kernel
        return Traffic(self._received_bytes, self._written_bytes - waiting, waiting)

    def flush(self) -> None:
        """Write the batch now."""
        due = self._flush_is_due
        self._flush()
        self._flush_is_due = due

    def _flush(self) -> None:
        self._flush_is_due = False
        batch = self._batch
        if not batch or self.stream is None:
            return
        joined = self.batch_bytes <= JOIN_BYTES_MAX
        self._was_unbatched = len(batch) == 1
        self._batch = []
        self._written_bytes += self.batch_bytes
        self.batch_bytes = 0
        if self.stream.is_closing():
            return
        signer = self._signer
        if not joined and not self._was_unbatched:
            write_apart(self.stream, batch if signer is None else [*sign_large(signer, batch)])
            return
        whole = b"".join(batch)  # A single piece is not copied.
        self.stream.write(whole if signer is None else signer.sign(whole) + whole)

    # -- handshake ---------------------------------------------------------------------------------

    def _shake_hands(self, received: list[frames.Frame]) -> None:
        """Handle frames that arrived without a signature.

        Anybody who relays the handshake can add frames behind the last greeting. If the stream is signed,
        they must not reach `handle`, which may defer them and cannot distinguish them from signed ones.
        """
        rest = iter(received)
        for kind, _, body in rest:
            if self.ended:
                return
            self._greet(kind, body)
            if self._is_established:
                break
        added = list(rest)
        if self._verifier is not None and (added or self._parser.held_bytes):
            raise RemoteProtocolError("unauthenticated data after the last greeting")
        if added:
            self.handle(added)

    def _greet(self, kind: int, body: bytes) -> None:
        if kind == frames.RELAYED and self._handshake.is_awaiting_caller and not self._is_relayed:
            # The mark needs no proof, because it turns tags on. A direct caller keeps its binding.
            self._is_relayed, self._handshake.binding = True, b""
            return
        if kind != frames.GREETING:
            raise RemoteProtocolError(f"frame of kind {kind} before the handshake was complete")
        for greeting in self._handshake.receive(body):
            self.send(frames.GREETING, 0, greeting)
        if self._handshake.state is HandshakeState.REJECTED:
            self._end_rejected()
        elif self._handshake.state is HandshakeState.DONE:
            assert self._handshake.peer is not None
            initiator = self._handshake.initiator
            keys = self._handshake.stream_keys()
            if initiator.tunnel_to:
                self.enter_tunnel(Address(initiator.tunnel_to), keys)
                return
            self._parser.limit = self.context.limits.frame_bytes_max
            self._is_established = True
            if keys is not None and (self._is_relayed or not self._is_private):
                self._sign(*keys)
            self.established(self._handshake.peer)

    def _sign(self, own: bytes, peers: bytes) -> None:
        """Authenticate all further data in both directions."""
        self._flush()  # The last greeting still goes without a signature.
        self._flush_is_due = True  # Restore the flag that the running `data_received` set.
        self._signer, self._verifier = Signer(own, outer=self._signer), Verifier(peers)

    def _end_rejected(self) -> None:
        handshake = self._handshake
        if handshake.is_full:
            self.context.connections_rejected.add()
        else:
            self.context.refused_handshakes.add()
        by = "peer" if handshake.rejected_by_peer else "us"
        reason = quote(handshake.reason)
        event = "rpc.refused peer=%s by=%s reason=%s"
        self.context.warn_once(self._host(), reason, event, self.peer_name(), by, reason)
        unsent = OverloadedError if handshake.is_full else JoinRefusedError
        self.end(ConnectionEnd(handshake.reason, unsent=unsent), flushing=True)

    # -- closing -----------------------------------------------------------------------------------

    def end(self, ending: ConnectionEnd, *, flushing: bool = False) -> None:
        """Close this connection at once, or with `flushing` after sending buffered data. Idempotent."""
        if self.ended:
            return
        if self.stream is not None and flushing:
            self._flush()
            self.stream.close()
        elif self.stream is not None:
            self.abort(self.stream)
        self.ended = True
        self._batch.clear()
        self.batch_bytes = 0
        self._parser.clear()
        self.on_end(ending)

    def abort(self, stream: asyncio.Transport) -> None:
        """Close the stream at once."""
        stream.abort()

    def break_off(self, error: RemoteProtocolError) -> None:
        """Count and log a violation of the protocol, and end this connection."""
        self.context.malformed.add()
        event, reason = "rpc.malformed peer=%s error=%s", quote(str(error))
        if self._is_established:
            self.context.warn(event, self.peer_name(), reason)
        else:
            self.context.warn_once(self._host(), reason, event, self.peer_name(), reason)
        self.end(ConnectionEnd(f"the peer broke the protocol: {error}"))

    def peer_name(self) -> str:
        """Return how to name the peer in a log line."""
        peer = self._handshake.peer
        if peer is not None and peer.member:
            return quote(peer.member)
        return repr(self._socket_name())

    def _host(self) -> str:
        name = self._socket_name()  # (host, port); a caller's port differs each time.
        return str(name[0]) if isinstance(name, tuple) else repr(name)

    def _socket_name(self) -> object:
        return None if self.stream is None else self.stream.get_extra_info("peername")


def write_apart(stream: asyncio.Transport, pieces: Sequence[bytes | memoryview]) -> None:
    """Write pieces in order without joining large ones.

    The inherited `writelines` (asyncio's sockets before Python 3.12) would join them all. Such transports get
    one view at a time, and copy only the bytes that the socket does not accept at once.
    """
    if type(stream).writelines is not asyncio.WriteTransport.writelines:
        stream.writelines(pieces)
        if not stream.is_closing():
            # asyncio's `writelines` does not pause the writer in Python 3.12.0 to 3.12.8, 3.13.0 and 3.13.1
            # (CVE-2024-12254). Setting the limits, to the same values, does.
            low, high = stream.get_write_buffer_limits()
            stream.set_write_buffer_limits(high, low)
        return
    small: list[bytes | memoryview] = []
    for piece in pieces:
        if len(piece) <= JOIN_BYTES_MAX:
            small.append(piece)
            continue
        stream.write(b"".join(small))
        stream.write(memoryview(piece))
        small.clear()
    stream.write(b"".join(small))
