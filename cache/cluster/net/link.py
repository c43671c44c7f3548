"""The calling end of a stream: one link per peer address, shared by all calls to it.

A link is connecting, then open, then ended. The next call creates a new one. Calls wait for the handshake.
When a link ends, a call's error depends on whether it was *sent*, because only an unsent call is known not to
have been applied.

A connection to a paused or unplugged process looks alive to the kernel for minutes. So if nothing arrives
while calls are pending, the link sends a PING, and ends if still nothing arrives. One-way messages get no
reply, so a PING carries their count, and the link is monitored until a PONG confirms that count.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Final, NoReturn

from cache.cluster.ids import Address
from cache.cluster.net import frames
from cache.cluster.net.callbacks import Receiver
from cache.cluster.net.connection import Connection, ConnectionContext, ConnectionEnd
from cache.cluster.net.greetings import Hello
from cache.cluster.net.handshake import Handshake
from cache.cluster.net.messages import (
    OneWayMessage,
    Reply,
    Request,
    WireError,
    decode_reply,
    encode_message,
    fits_reserve,
)
from cache.cluster.net.signing import Signer
from cache.cluster.net.throughput import Throughput
from cache.cluster.net.transport import Transport, reset_stream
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
from cache.runtime.asyncio_cleanup import time_limit

SILENCE_BEFORE_PING: Final = 0.5
"""Seconds without data from the peer, while calls are pending, before a ping is sent."""

SILENCE_AFTER_PING: Final = 3.0
"""Seconds without data after a ping before the link is closed."""

SILENCE_BEFORE_SEARCH: Final = 0.1
"""Seconds, beyond the round trip, for which a ping or a new link waits before other routes are tried. A
tunnel must open before an owner reports its backup, which it does after one second.
"""

CONNECT_TIMEOUT: Final = 2.0
"""Seconds for the stream to open. The kernel retransmits a lost SYN after 1, 3, 7 … s, so after an outage a
new attempt succeeds much sooner than an old one.
"""

ELSEWHERE: Final = "a member that advertises another address listens here"

CONGESTION_BYTES: Final = 1024 * 1024
"""Size below which the transport's write buffer is not measured for each call."""


class ReroutedError(ConnectionLostError):
    """The route of a link was lost or replaced. This is no evidence against the peer."""


class UnresponsivePeerError(UnavailableError):
    """A process listens at the address, but did not complete the handshake in time."""


class Link(Connection):
    """One outgoing stream and the calls that wait on it.

    Args:
        on_ended: called with this link when it has ended.
        tunnel: the address of a relay and the handshake with it; None for a direct link.
    """

    def __init__(
        self,
        context: ConnectionContext,
        handshake: Handshake,
        address: Address,
        on_ended: Callable[[Link], None],
        tunnel: tuple[Address, Handshake] | None = None,
    ) -> None:
        limits = context.limits
        high_water = min(CONGESTION_BYTES, limits.send_buffer_bytes_max)
        self.relay: Address | None
        self.relay, first = tunnel or (None, handshake)
        super().__init__(context, first, high_water)
        self._peer_handshake = handshake
        self.on_open: Callable[[], None] = lambda: None
        self.opening_time = 0.0
        """Seconds that the stream and the handshakes took."""
        self.round_trip = 0.0
        """Estimated seconds of a round trip to the peer or the relay; 0 until the stream is open."""
        self.confirmed_at = -math.inf
        """When the peer last completed the handshake or responded to a ping."""
        self._started_at = context.clock.monotonic()
        self._search_at = self._started_at + SILENCE_BEFORE_SEARCH
        self.address = address
        self._body_bytes_max = limits.frame_bytes_max - frames.ENVELOPE_BYTES
        self._in_flight_max = limits.in_flight_max
        self._buffer_bytes_max = limits.send_buffer_bytes_max
        self._on_ended = on_ended
        self.was_refused = False
        """Whether the peer's operating system refused the stream. Set before the link ends."""
        self.has_failed_to_open = False
        self._timeout_error = UnavailableError
        self._open = False
        self.is_elsewhere = False
        """Whether the member that responds at this address advertises a different one, or none yet."""
        self._opened: asyncio.Future[None] | None = None
        self._connecting: asyncio.Task[None] | None = None
        self._pending: dict[int, tuple[asyncio.Future[Reply] | Receiver, float]] = {}
        """Calls that wait for their responses, with their deadlines."""
        self._unsent: dict[int, tuple[bytes, bool]] = {}
        """Calls that wait for the handshake: the body and the `anybody` flag."""
        self._unsent_one_way: list[bytes] = []
        self._unsent_bytes = 0
        self._one_way_count = 0
        self._arrived_count = 0
        """Number of one-way messages that a PONG has confirmed."""
        self._echoes_allowed = 0
        """Pings minus echoes. A ping or request allows one ECHO, so a peer cannot fill the write buffer."""
        self._last_id = 0
        self._last_contact_at = 0.0
        self._pinged_at: float | None = None
        self._unwritten_bytes = 0
        self.throughput = Throughput(self._started_at)
        self._overdue = False
        """Whether nothing has arrived since a call timed out or was cancelled.

        New calls then keep `_last_contact_at`, so the silence adds up over calls that give up early.
        """

    def start(self, transport: Transport) -> None:
        """Begin to connect.

        Raises:
            RuntimeError: the scope was closed.
        """
        name = f"rpc.connect.{self.address}"
        self._connecting = self.context.scope.spawn(self._connect(transport), name=name)

    async def _connect(self, transport: Transport) -> None:
        """Open the stream and complete the handshake, or end this link."""
        self._opened = asyncio.get_running_loop().create_future()
        ending = ConnectionEnd("closed while connecting")
        try:
            async with time_limit(self.context.limits.handshake_timeout):
                async with time_limit(CONNECT_TIMEOUT):
                    await transport.connect(self.relay or self.address, self._on_accepted)
                self.round_trip = self.context.clock.monotonic() - self._started_at
                await self._opened
        except ConnectionRefusedError as error:
            self.was_refused = True
            ending = ConnectionEnd(f"connection refused ({error})")
        except TimeoutError:
            ending = ConnectionEnd(
                "the connection or its handshake timed out", unsent=self._timeout_error
            )
        except (OSError, ValueError) as error:
            ending = ConnectionEnd(f"cannot connect: {error}")
        finally:
            if not self._open:
                self.end(ending)

    def _on_accepted(self) -> Link:
        if self.relay is None:
            self._timeout_error = UnresponsivePeerError
        return self

    # -- calls -------------------------------------------------------------------------------------

    def call(
        self,
        request: Request,
        outcome: asyncio.Future[Reply] | Receiver,
        deadline: float,
        now: float,
        *,
        anybody: bool,
    ) -> None:
        """Send a request, or queue it until the handshake is complete.

        With `anybody`, the request may go to a member that advertises another address.

        Raises:
            UnavailableError: the peer advertises another address, and `anybody` is False.
            OverloadedError: too many calls or bytes are pending.
            CodecError: the request cannot be encoded or is over the frame limit.
        """
        if self.is_elsewhere and not anybody:
            self._reject_elsewhere()
        body, waiting = encode_message(request), len(self._pending)
        self._admit(request, len(body), waiting, now)
        self._last_id = request_id = self._last_id + 1
        self._pending[request_id] = outcome, deadline
        if not self._open:
            self._unsent[request_id] = body, anybody
            self._unsent_bytes += len(body)
        elif type(outcome) is Receiver:
            self.send_now(frames.REQUEST, request_id, body)
        else:
            self.send(frames.REQUEST, request_id, body, is_lone=not waiting)

    def notify(self, message: OneWayMessage, now: float) -> None:
        """Send a one-way message, or queue it until the link is open. It is lost if the link fails.

        Raises:
            OverloadedError: too many messages or bytes are queued.
            CodecError: the message cannot be encoded or is over the frame limit.
            UnavailableError: the peer advertises another address.
        """
        if self.is_elsewhere:
            self._reject_elsewhere()
        body = encode_message(message)
        self._admit(message, len(body), len(self._unsent_one_way), now)
        self._one_way_count += 1
        if self._open:
            self.send(frames.ONE_WAY, 0, body)
        else:
            self._unsent_one_way.append(body)
            self._unsent_bytes += len(body)

    def _reject_elsewhere(self) -> NoReturn:
        """Raise `UnavailableError` and end this link, so that a retry dials the address again.

        The right member may listen there by now, while an attacker keeps this stream to another one open.
        """
        self.abandon()
        raise self._error(UnavailableError, ELSEWHERE)

    def _too_large(self, size: int) -> CacheError:
        return CodecError(
            f"message of {size} bytes is over limits.frame_bytes_max ({self._body_bytes_max})"
        )

    def _overload(self, reason: str) -> CacheError:
        self.context.overloads.add()
        return self._error(OverloadedError, reason)

    def _admit(self, message: Request | OneWayMessage, size: int, waiting: int, now: float) -> None:
        """Check a message against the limits. On an idle link, start to measure the peer's silence."""
        if self.ended:
            raise self._error(ReroutedError, "the route is changing")
        if size > self._body_bytes_max:
            raise self._too_large(size)
        limit = self._in_flight_max
        if waiting >= limit and not fits_reserve(message, waiting, limit):
            raise self._overload(f"{waiting} messages are pending (limits.in_flight_max)")
        buffered = self.buffered_bytes() if self.congested else self.batch_bytes
        buffered += self._unsent_bytes
        # A half-empty buffer takes any message, because a large value could otherwise never be replicated.
        if buffered + size > self._buffer_bytes_max and 2 * buffered > self._buffer_bytes_max:
            raise self._overload(
                f"{buffered} bytes wait to be written (limits.send_buffer_bytes_max)"
            )
        if not self._pending and not self._overdue and self._arrived_count == self._one_way_count:
            self._last_contact_at = now
            self._pinged_at = None

    def enter_tunnel(self, to: Address, keys: tuple[bytes, bytes] | None) -> None:
        """Start the handshake with the peer, now that the relay passes it on."""
        self._is_relayed = True
        self._signer = None if keys is None else Signer(keys[0])
        self.begin(self._peer_handshake)

    def established(self, peer: Hello) -> None:
        """Send the calls and one-way messages that waited for the handshake."""
        self._open = True
        if peer.frame_bytes_max:  # A client's limit may differ from the member's.
            theirs = peer.frame_bytes_max - frames.ENVELOPE_BYTES
            self._body_bytes_max = min(self._body_bytes_max, theirs)
        self.is_elsewhere = bool(peer.member) and peer.address != self.address
        self.context.links_opened.add()
        self._last_contact_at = self.confirmed_at = self.context.clock.monotonic()
        self.opening_time = self._last_contact_at - self._started_at
        # A lost packet may have delayed the stream, and a stalled peer the handshake.
        self.round_trip = min(self.round_trip, self.opening_time - self.round_trip)
        self._send_unsent()
        self._wake_connect()
        if not self.is_elsewhere:
            self.on_open()

    def _send_unsent(self) -> None:
        now = self.context.clock.monotonic()
        for request_id in [one for one in self._unsent if self._pending[one][1] <= now]:
            self._time_out(request_id)  # After a pause, the link may open before the next sweep.
        for request_id, (body, anybody) in self._unsent.items():
            if self.is_elsewhere and not anybody:
                error = self._error(UnavailableError, ELSEWHERE)
            elif len(body) > self._body_bytes_max:
                error = self._too_large(len(body))
            else:
                self.send(frames.REQUEST, request_id, body)
                continue
            if not (future := self._pending.pop(request_id)[0]).done():
                future.set_exception(error)
        if self.is_elsewhere:
            self._drop_one_way()
        for body in self._unsent_one_way:
            self.send(frames.ONE_WAY, 0, body)
        self._unsent.clear()
        self._unsent_one_way.clear()
        self._unsent_bytes = 0

    def handle(self, received: list[frames.Frame]) -> None:
        """Settle the calls to which these replies belong."""
        for kind, request_id, body in received:
            if self.ended:
                return
            if kind != frames.REPLY:
                self._receive_rare(kind, request_id, body)
                continue
            reply = decode_reply(body)
            entry = self._pending.pop(request_id, None)
            if entry is None or entry[0].done():
                self.context.late_replies.add()
            elif type(reply) is WireError:
                entry[0].set_exception(reply.error())
            else:
                entry[0].set_result(reply)

    def _receive_rare(self, kind: int, request_id: int, body: bytes) -> None:
        if kind == frames.PONG and request_id <= self._one_way_count:
            self._arrived_count = max(self._arrived_count, request_id)
            self.confirmed_at = self.context.clock.monotonic()
        elif kind == frames.ECHO and self._echoes_allowed + self._last_id > 0:
            self._echoes_allowed -= 1
            self.send(frames.ECHO, 0, b"")
        else:
            raise RemoteProtocolError(f"frame of kind {kind} from the serving side")

    # -- time --------------------------------------------------------------------------------------

    def sweep(self, now: float) -> float:
        """Time out calls and check that the peer responds. Return the next sweep's deadline, or infinity."""
        soonest = math.inf
        over: list[int] = []
        if self._pending:
            self.throughput.measure(now, self.traffic())
        for request_id, (future, deadline) in self._pending.items():
            if deadline <= now or future.done():
                over.append(request_id)
            elif deadline < soonest:
                soonest = deadline
        for request_id in over:
            self._time_out(request_id)
        is_one_way_pending = self._arrived_count < self._one_way_count
        if self._open and (self._pending or over or is_one_way_pending):
            self._watch_silence(now)
        return min(soonest, now + SILENCE_BEFORE_PING) if is_one_way_pending else soonest

    def _time_out(self, request_id: int) -> None:
        future, _ = self._pending.pop(request_id)
        unsent = self._unsent.pop(request_id, None)
        if unsent is not None:
            self._unsent_bytes -= len(unsent[0])
        else:
            self._overdue = True
        if future.done():  # cancelled by its caller, or failed
            return
        self.context.timeouts.add()
        if unsent is None:
            future.set_exception(OperationTimeoutError(f"{self.address}: no response in time"))
        else:
            future.set_exception(self._error(self._timeout_error, "not connected in time"))

    def keep_alive(self) -> None:
        """Ping the peer, or end an idle link that reached another address, as an attacker can arrange."""
        if self.is_elsewhere and not self._pending:
            self.abandon()
        self.ping()

    def ping(self) -> None:
        """Send a PING if the link is open."""
        if self._open:
            self._echoes_allowed += 1
            self.send(frames.PING, self._one_way_count, b"")

    def _watch_silence(self, now: float) -> None:
        # A shrinking buffer is a sign of life too: on a slow line a large request takes long to
        # leave, and the ping waits behind it.
        unwritten = self.buffered_bytes() if self.congested else 0
        is_busy = now < self.throughput.busy_until
        if self.has_received or is_busy or unwritten < self._unwritten_bytes:
            self.has_received = False
            self._overdue = False
            self._last_contact_at = now
            self._pinged_at = None
        elif self._pinged_at is None:
            if now - self._last_contact_at >= SILENCE_BEFORE_PING:
                self._pinged_at = now
                self._search_at = now + self.round_trip + SILENCE_BEFORE_SEARCH
                self.ping()
        elif now - self._pinged_at >= SILENCE_AFTER_PING:
            self.context.links_silent.add()
            self.end(ConnectionEnd(f"not responding for {now - self._last_contact_at:.1f} s"))
        self._unwritten_bytes = unwritten

    @property
    def is_open(self) -> bool:
        """Whether the handshake was completed and the link has not ended."""
        return self._open

    # -- routes ------------------------------------------------------------------------------------

    @property
    def is_unresponsive(self) -> bool:
        """Whether the member at `address` has yet to respond to the handshake or to a ping."""
        awaits_pong = self._pinged_at is not None and not self.has_received
        return not self._open or self.is_elsewhere or awaits_pong

    def is_search_due(self, now: float) -> bool:
        """Return whether to try other routes now. Returns True repeatedly until the peer responds."""
        if now < self._search_at or not self.is_unresponsive:
            return False
        self._search_at = now + SILENCE_BEFORE_PING
        return True

    def hand_over(self, new: Link) -> None:
        """End this link, which never opened, and send its messages on the unused link `new`."""
        new._pending, self._pending = self._pending, {}
        new._unsent, self._unsent = self._unsent, {}
        new._unsent_one_way, self._unsent_one_way = self._unsent_one_way, []
        new._last_id, new._one_way_count = self._last_id, self._one_way_count
        new._send_unsent()
        self.abandon()

    def abandon(self) -> None:
        """End this link in favour of another route. It does not count as lost."""
        self._open = False
        self.end(ConnectionEnd("the route has changed", sent=ReroutedError))

    # -- closing -----------------------------------------------------------------------------------

    def abort(self, stream: asyncio.Transport) -> None:
        """Reset the stream, because its requests may be retried elsewhere."""
        reset_stream(stream)

    def on_end(self, ending: ConnectionEnd) -> None:
        """Fail every call that waits."""
        if self._open:
            self.context.links_lost.add()
        else:
            self.has_failed_to_open = ending.sent is not ReroutedError
        if self.relay is not None and ending.sent is ConnectionLostError:
            ending = ConnectionEnd(f"{ending.text} (through {self.relay})", sent=ReroutedError)
        self._on_ended(self)
        pending, self._pending = self._pending, {}
        is_rejected = ending.unsent is JoinRefusedError or (
            ending.unsent is OverloadedError and self._handshake.is_member
        )
        for request_id, (future, _) in pending.items():
            if not future.done():
                kind = ending.sent
                if request_id in self._unsent:
                    _, anybody = self._unsent[request_id]
                    # A rejection is not authenticated. It shows only that the member is out of reach.
                    kind = UnavailableError if is_rejected and not anybody else ending.unsent
                future.set_exception(self._error(kind, ending.text))
        self._drop_one_way()
        self._unsent.clear()
        self._unsent_bytes = 0
        self._open = False
        self._wake_connect()
        task = self._connecting
        if self.stream is None and task is not None and task is not asyncio.current_task():
            task.cancel()

    def _drop_one_way(self) -> None:
        self.context.one_way_dropped.add(len(self._unsent_one_way))
        self._unsent_one_way.clear()

    def _error(self, kind: type[CacheError], text: str) -> CacheError:
        return kind(f"{self.address}: {text}")

    def _wake_connect(self) -> None:
        if self._opened is not None and not self._opened.done():
            self._opened.set_result(None)
