"""The serving end of a stream: receives requests and one-way messages, and sends replies.

A handler runs inside `data_received`. A returned reply joins the current batch, a `Postponed` or a future
gets a callback, and only a coroutine costs a task. While the peer does not read its replies, this end stops
reading its requests.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import msgspec

from cache.cluster.config.limits import AGE_MAX
from cache.cluster.ids import Address, MemberId
from cache.cluster.net import frames
from cache.cluster.net.backlog import (
    CHECK_INTERVAL,
    CLIENT_HIGH_WATER,
    PROGRESS_BYTES,
    SMALL_BYTES,
    Backlog,
)
from cache.cluster.net.callbacks import Postponed
from cache.cluster.net.connection import Connection, ConnectionContext, ConnectionEnd
from cache.cluster.net.greetings import Hello
from cache.cluster.net.handshake import Handshake, HandshakeState
from cache.cluster.net.messages import (
    Reply,
    WireError,
    decode_one_way,
    decode_request,
    encode_message,
    fits_reserve,
)
from cache.cluster.net.turns import COPIED_STEP_BYTES, SLICE_BYTES
from cache.errors import (
    CacheError,
    ClosedError,
    CodecError,
    ConfigError,
    IndeterminateError,
    NoQuorumError,
    NotOwnerError,
    OverloadedError,
    RejectedError,
    RemoteProtocolError,
    ResultLostError,
    StoreError,
    UnavailableError,
    WrongTypeError,
)
from cache.runtime.logs import GuardedLogger

logger = GuardedLogger(__name__)

STEP_BYTES: Final = 256
"""Bytes of requests that count as one step of `Turns`."""

ECHO_INTERVAL_MIN: Final = 5.0
"""Minimum seconds between two ECHO frames that follow pings."""

_SEEN_AS: Final[Mapping[type[CacheError], type[CacheError]]] = {
    **{kind: kind for kind in (NotOwnerError, NoQuorumError, OverloadedError, StoreError)},
    **{kind: kind for kind in (ResultLostError, IndeterminateError, WrongTypeError, ClosedError)},
    **dict.fromkeys((RemoteProtocolError, CodecError, ConfigError), RemoteProtocolError),
    RejectedError: UnavailableError,
}
"""The first class that matches decides."""


@dataclass(frozen=True, slots=True)
class Peer:
    """The caller on an inbound connection."""

    member: MemberId | None
    """Id of the calling member, or None for a client."""

    address: Address | None
    """Advertised address of the member."""

    nonce: bytes = field(default=b"", compare=False, repr=False)
    """The caller's handshake nonce for this connection."""

    @property
    def key(self) -> str:
        """Unique key of the caller: the member's id, or the connection's nonce for a client."""
        return self.member or self.nonce.hex()


Handler = Callable[[Any, Peer], Reply | Postponed | Awaitable[Reply]]
"""Serves one type of request. `RpcEndpoint.register` checks the type that is `Any` here."""

OneWayHandler = Callable[[Any, Peer], None]
"""Handles one type of one-way message. `RpcEndpoint.register_one_way` checks the type that is `Any` here."""


class InboundConnection(Connection):
    """One accepted stream.

    Args:
        handlers: handlers by request type. Other requests get a failure.
        one_way_handlers: handlers by type of one-way message. Other messages are counted and ignored.
        on_ended: called with this connection when it has ended.
        backlog: limits the bytes that this member holds for its clients.
    """

    def __init__(
        self,
        context: ConnectionContext,
        handshake: Handshake,
        handlers: Mapping[type, Handler],
        one_way_handlers: Mapping[type, OneWayHandler],
        on_ended: Callable[[InboundConnection], None],
        backlog: Backlog,
    ) -> None:
        self._backlog = backlog
        self._turns = backlog.turns
        self._unparsed = b""
        """A large read that waits for the client's turn."""
        self._reply_bytes_max = context.limits.send_buffer_bytes_max
        super().__init__(context, handshake, high_water=self._reply_bytes_max)
        self._body_bytes_max = context.limits.frame_bytes_max - frames.ENVELOPE_BYTES
        self._may_defer = True
        self._handlers = handlers
        self._one_way_handlers = one_way_handlers
        self._on_ended = on_ended
        self.peer = Peer(None, None)
        self.series = ""
        """The caller's `Hello.series`, once the handshake is complete."""
        self.on_first_use: Callable[[], None] = lambda: None
        """Called before the first frame after the handshake is handled."""
        self.on_tunnel: Callable[[Address, bytes | None], None] = lambda to, key: self.end(
            ConnectionEnd("not a relay")
        )
        """Called with the paused stream's destination and key if the caller requests a tunnel."""
        self._is_unused = False
        self._proven_at = context.clock.monotonic()
        """The caller sent every frame that is not yet handled after this instant."""
        self._echoes: list[float] = []
        """The instants at which the outstanding ECHO frames were sent, oldest first."""
        self._waiting_count = 0
        self._is_client = False
        self._is_reading = True
        self._deferred: tuple[int, Reply] | None = None
        """A large reply that waits for buffer space. It is not encoded, so it shares the stored values."""
        self._pong_timer: asyncio.TimerHandle | None = None
        self._held: list[frames.Frame] = []
        self._handshake_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the handshake and its timeout."""
        super().connection_made(transport)
        if self.ended:
            return
        delay = self.context.limits.handshake_timeout
        loop = asyncio.get_running_loop()
        self._handshake_timer = loop.call_later(delay, self._handshake_timed_out)

    def established(self, peer: Hello) -> None:
        """Record the caller, and lower the buffer limit for a client."""
        self._stop_timer()
        self.series, self._is_unused = peer.series, bool(peer.series)
        self.peer = Peer(MemberId(peer.member) or None, Address(peer.address) or None, peer.nonce)
        self._may_defer = not peer.member
        if not peer.member and self.stream is not None:
            self._is_client = True
            self._reply_bytes_max = min(self._reply_bytes_max, CLIENT_HIGH_WATER)
            self.stream.set_write_buffer_limits(high=self._reply_bytes_max)

    def enter_tunnel(self, to: Address, keys: tuple[bytes, bytes] | None) -> None:
        """Stop reading, because the rest of the stream is for another member."""
        assert self.stream is not None
        self._stop_timer()
        self.stream.pause_reading()
        self.on_tunnel(to, None if keys is None else keys[1])

    def receive(self, kind: int, request_id: int, body: bytes) -> None:
        """Handle a request, a one-way message or a ping."""
        if kind != frames.REQUEST:
            self._receive_rare(kind, request_id, body)
            return
        request = decode_request(body)
        self.context.requests.value += 1
        handler = self._handlers.get(type(request))
        if handler is None:
            unserved = self.context.unserved(request, is_client=self.peer.member is None)
            self._fail(request_id, unserved)
            return
        waiting, limit = self._waiting_count, self.context.limits.in_flight_max
        if waiting >= limit and not fits_reserve(request, waiting, limit):
            self.context.overloads.add()
            text = f"{waiting} requests of this peer wait here (limits.in_flight_max)"
            self._fail(request_id, OverloadedError(text))
            return
        try:
            result = handler(request, self.peer)
        except Exception as error:  # noqa: BLE001 - the error becomes the reply
            self._fail(request_id, for_caller(request, error))
            return
        if isinstance(result, msgspec.Struct):
            self._reply(request_id, result, may_wait=True)
            return
        self._waiting_count += 1
        if isinstance(result, Postponed):
            result.deliver = partial(self._deliver, request_id)
        elif isinstance(result, asyncio.Future):
            result.add_done_callback(partial(self._future_done, request_id, request))
        else:
            self._spawn(request_id, request, result)

    def on_end(self, ending: ConnectionEnd) -> None:
        """Deregister this connection. Running handlers finish, and their replies are dropped."""
        self._held.clear()
        self._unparsed = b""
        self._deferred = None
        self._backlog.discard(self)
        self._on_ended(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the handshake timeout and end the connection."""
        self._stop_timer()
        super().connection_lost(exc)

    def _handshake_timed_out(self) -> None:
        """Abort the stream, even if it only waits for the peer to read a rejection."""
        self._handshake_timer = None
        self.context.handshake_timeouts.add()
        self.end(ConnectionEnd("no handshake in time"))
        if self.stream is not None:
            self.stream.abort()

    def end_if_stale(self) -> None:
        """End this connection if its next frame may be older than `AGE_MAX`.

        Otherwise a write could take effect twice:

        1. A retry waits in a paused process, on a slow link, or with an attacker.
        2. Minutes pass, and the owner discards the result of the first attempt.
        3. The retry arrives.

        Traffic proves nothing, because it may be just as old. But the stream is ordered, so the caller sent
        every frame behind an ECHO after this end sent that ECHO. The handshake is the first such round trip.
        A blocking caller has no series, and may start another round trip after any pause.
        """
        if self.context.clock.monotonic() - self._proven_at > AGE_MAX:
            self.end(ConnectionEnd(f"no round trip to the caller within {AGE_MAX:.0f} s"))

    def _send_echo(self, interval: float) -> None:
        """Start a round trip. Only a received frame may cause one, because it counts as a response."""
        now = self.context.clock.monotonic()
        if now - max(self._echoes, default=self._proven_at) >= interval:
            self._echoes.append(now)
            self.send(frames.ECHO, 0, b"")

    def _stop_timer(self) -> None:
        if self._handshake_timer is not None:
            self._handshake_timer.cancel()
            self._handshake_timer = None

    # -- back-pressure -----------------------------------------------------------------------------

    def defer(self, data: bytes) -> bool:
        """Take a large read, because only a member may have many bytes parsed at once."""
        if len(data) <= SLICE_BYTES and not self._unparsed:
            return False
        if self._handshake.state is not HandshakeState.DONE:
            for at in range(0, len(data), SLICE_BYTES):  # The first bad frame ends the stream.
                self.data_received(data[at : at + SLICE_BYTES])
            return True
        if self._unparsed or not self._turns.admit(self):
            self._unparsed += data
            self._regulate()
            return True
        self._turns.charge(self, len(data) // STEP_BYTES)
        return False

    def take_turn(self) -> None:
        """Continue to parse and handle a client's requests."""
        data, self._unparsed = self._unparsed, b""
        if data:
            self.data_received(data)
        self.proceed()

    def handle(self, received: list[frames.Frame]) -> None:
        """Handle frames in order until the replies fill the buffer or a client's turn is over."""
        is_stale = self.context.clock.monotonic() - self._proven_at > AGE_MAX
        if is_stale and self.series:
            self.end_if_stale()
        if self._is_unused and not self.ended:
            self._is_unused = False
            self.on_first_use()
        if self._held or self._deferred:
            self._held += received
            return
        rest = iter(received)
        for kind, request_id, body in rest:
            if is_stale and kind not in (frames.PING, frames.ECHO):
                self.end_if_stale()  # An ECHO before this frame may have renewed the proof.
            if self.ended:
                return
            if self._is_client:
                # A large request had its turn when it began to arrive. Serving it frees its memory.
                if len(body) <= CLIENT_HIGH_WATER and not self._turns.admit(self):
                    self._held = [(kind, request_id, body), *rest]
                    break
                self._turns.charge(self, 1 + len(body) // STEP_BYTES)
            self.receive(kind, request_id, body)
            if self.batch_bytes > self._reply_bytes_max:
                self.flush()
            if self.congested or self._deferred:
                self._held = list(rest)
                break
        if self._is_client and (
            self._held or self._deferred or self._parser.held_bytes or self._backlog.size_bytes
        ):
            self._regulate()

    def pause_writing(self) -> None:
        """Stop reading requests, because the peer does not read its replies."""
        super().pause_writing()
        self._regulate()

    def resume_writing(self) -> None:
        """Handle the deferred frames and resume reading."""
        super().resume_writing()
        self.proceed()

    def proceed(self) -> None:
        """Send the deferred reply, handle the frames behind it, and resume reading."""
        if self.congested or self.ended:
            return
        deferred, self._deferred = self._deferred, None
        if deferred is not None:
            self._reply(*deferred, may_wait=True)
        held, self._held = self._held, []
        try:
            self.handle(held)
        except RemoteProtocolError as error:
            self.break_off(error)
        self._regulate()

    def _regulate(self) -> None:
        """Count a client's bytes, and read only while there is buffer space for requests and replies."""
        if self.stream is None or self.stream.is_closing():
            return
        wanted = not (self.congested or self._deferred or self._held or self._unparsed)
        if self._is_client and self._backlog.count(self) > CLIENT_HIGH_WATER:
            wanted = wanted and self._backlog.admit(self)
        if wanted != self._is_reading:
            self._is_reading = wanted
            (self.stream.resume_reading if wanted else self.stream.pause_reading)()
        if not wanted and self._is_client and self._pong_timer is None:
            self._pong_timer = self.loop.call_later(CHECK_INTERVAL, self._pong)

    def _pong(self) -> None:
        """Show a waiting client that this member is alive, because its pings are not read."""
        self._pong_timer = None
        if not self.ended and not self.is_awaited():
            self.send(frames.PONG, 0, b"")
            self._regulate()

    def held_bytes(self) -> tuple[int, int]:
        """Return the bytes of an unfinished large request, and the bytes of unsent replies."""
        return self._parser.held_bytes, self.buffered_bytes()

    def is_awaited(self) -> bool:
        """Return whether this member waits for the peer to send or to read."""
        return self.congested or self._is_reading or self.buffered_bytes() >= PROGRESS_BYTES

    def drop(self, reason: str) -> None:
        """Disconnect a client that makes no progress."""
        self.context.clients_dropped.add()
        self.context.warn("rpc.client_dropped peer=%s: %s", self.peer_name(), reason)
        self.end(ConnectionEnd(reason))

    # -- serving -----------------------------------------------------------------------------------

    def _receive_rare(self, kind: int, request_id: int, body: bytes) -> None:
        if kind == frames.ONE_WAY:
            self._take_one_way(request_id, body)
        elif kind == frames.PING:
            self.send(frames.PONG, request_id, b"")
            self._send_echo(ECHO_INTERVAL_MIN)
        elif kind == frames.ECHO and self._echoes:
            self._proven_at = self._echoes.pop(0)
        else:
            raise RemoteProtocolError(f"frame of kind {kind} from the calling side")

    def _take_one_way(self, request_id: int, body: bytes) -> None:
        if request_id:
            raise RemoteProtocolError(f"a one-way message has the request id {request_id}")
        message = decode_one_way(body)
        handler = self._one_way_handlers.get(type(message))
        if handler is None:
            self.context.one_way_unserved.add()
            return
        self.context.one_way_served.add()
        try:
            handler(message, self.peer)
        except Exception:
            logger.exception("rpc.notice_failed notice=%s", type(message).__name__)

    def _spawn(self, request_id: int, request: object, result: Awaitable[Reply]) -> None:
        try:
            task = self.context.scope.spawn(
                self._finish(request_id, request, result), name=f"rpc.{type(request).__name__}"
            )
        except RuntimeError:
            self._waiting_count -= 1
            _discard(result)
            self._fail(request_id, ClosedError("this member is closing"))
        else:  # A task that is cancelled before its first step never awaits the handler.
            task.add_done_callback(lambda _: _discard(result))

    def _deliver(self, request_id: int, reply: Reply) -> None:
        self._waiting_count -= 1
        self._reply(request_id, reply, is_urgent=not self._is_client)

    def _future_done(self, request_id: int, request: object, future: asyncio.Future[Reply]) -> None:
        self._waiting_count -= 1
        error: BaseException | None
        if future.cancelled():
            error = asyncio.CancelledError()
        else:
            error = future.exception()
        if error is None:
            self._reply(request_id, future.result())
        else:
            self._fail(request_id, for_caller(request, error))

    async def _finish(self, request_id: int, request: object, result: Awaitable[Reply]) -> None:
        try:
            reply = await result
        except asyncio.CancelledError as error:
            self._fail(request_id, for_caller(request, error))
            raise
        except Exception as error:  # noqa: BLE001 - the root of a task
            self._fail(request_id, for_caller(request, error))
        else:
            self._reply(request_id, reply)
        finally:
            self._waiting_count -= 1

    def _reply(
        self, request_id: int, reply: Reply, *, may_wait: bool = False, is_urgent: bool = False
    ) -> None:
        if self.ended:
            return
        try:
            body = encode_message(reply)
            if (size := len(body)) > self._body_bytes_max:
                limit = self._body_bytes_max
                raise CodecError(f"a reply is over limits.frame_bytes_max: {size} > {limit}")
        except CodecError as error:
            logger.exception("rpc.reply_failed reply=%s", type(reply).__name__)
            self._fail(request_id, IndeterminateError(str(error)))
            return
        is_counted = self._is_client and size > SMALL_BYTES
        if is_counted and not self._admit_reply(request_id, reply, size, may_wait=may_wait):
            return
        if is_urgent:
            self.send_now(frames.REPLY, request_id, body)
        else:
            self.send(frames.REPLY, request_id, body, is_lone=not self._waiting_count)
        if is_counted:
            self._turns.charge(self, size // COPIED_STEP_BYTES)
            self._backlog.count(self)

    def _admit_reply(self, request_id: int, reply: Reply, size: int, *, may_wait: bool) -> bool:
        """Return whether a client's reply may be sent now. Otherwise defer it, or report it as lost.

        An awaited reply cannot wait, because thousands may follow it, each with a value of its own.
        """
        self._backlog.count(self)
        if (self._backlog.admit if may_wait else self._backlog.has_reserve)(self, size):
            return True
        if may_wait:
            self._deferred = request_id, reply
        else:
            self.context.overloads.add()
            text = "no buffer space for the reply (limits.send_buffer_bytes_max)"
            self._fail(request_id, IndeterminateError(text))
        return False

    def _fail(self, request_id: int, error: CacheError) -> None:
        self.context.failures.add()
        if not self.ended:
            self.send(frames.REPLY, request_id, encode_message(WireError.of(error)))


def for_caller(request: object, error: BaseException) -> CacheError:
    """Return a handler's error as its caller should see it: with the answer to "was it applied?".

    The timeouts and connections of this member are not the caller's, and a foreign text may have user values.
    """
    for kind, seen_as in _SEEN_AS.items():
        if isinstance(error, kind):
            return seen_as(str(error))
    if not isinstance(error, (CacheError, asyncio.CancelledError)):
        logger.error("rpc.handler_failed request=%s", type(request).__name__, exc_info=error)
    return IndeterminateError(f"internal error: {type(error).__name__}")


def _discard(result: Awaitable[Reply]) -> None:
    if asyncio.iscoroutine(result):
        result.close()
