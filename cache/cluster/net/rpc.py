"""The endpoint that owns every stream of a node: requests, replies and one-way messages (`OneWayMessage`).

Each peer address has one multiplexed link, opened or reopened on demand. Only registered message types are
served. One periodic sweep enforces the deadlines of all calls, so a call needs no timer.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Iterable
from functools import partial
from random import Random
from typing import Final, TypeVar

import msgspec

from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address, MemberId
from cache.cluster.net.backlog import Backlog, within_descriptors
from cache.cluster.net.callbacks import Postponed, Receiver
from cache.cluster.net.connection import Connection, ConnectionContext, ConnectionEnd
from cache.cluster.net.credentials import Credentials
from cache.cluster.net.detours import Detours
from cache.cluster.net.greetings import Hello, Traced
from cache.cluster.net.handshake import NONCE_BYTES, Handshake, StreamSide, derive_key, new_hello
from cache.cluster.net.inbound import Handler, InboundConnection, OneWayHandler, Peer
from cache.cluster.net.link import Link
from cache.cluster.net.messages import OneWayMessage, Reply, Request, decode_request
from cache.cluster.net.transport import Transport, abort_stream
from cache.cluster.net.tunnel import relay
from cache.errors import (
    CacheError,
    ClosedError,
    IndeterminateError,
    UnavailableError,
)
from cache.runtime.clock import Clock
from cache.runtime.loop_guard import LoopGuard
from cache.runtime.metrics import Metrics
from cache.runtime.scope import Scope

__all__ = ["Handler", "Peer", "RpcEndpoint"]

SWEEP_INTERVAL: Final = 0.05
"""Seconds between two sweeps while calls are pending."""

SWEEP_DELAY_MIN: Final = 0.001
SWEEP_LATENESS_MAX: Final = 0.1
"""Seconds a sweep may be late before it lets the loop read its sockets first, see `_sweep`."""

KEEPALIVE_INTERVAL: Final = 10.0
"""Seconds between two pings of a link. They let the peer prove that the stream is not stale."""

UNREACHABLE_SECONDS: Final = 15.0
"""Seconds after which failing connections to a live member cause a warning.

With the timings of `lan()`, a hung member is dead by then.
"""

CLOSE_TIME: Final = 0.25
"""Seconds that `close` gives to bytes still to be written."""

BACKLOG_BYTES: Final = 16 * 1024
"""Undelivered replies above this size delay a leave. The next owner still has smaller results."""

M = TypeVar("M", bound=msgspec.Struct)


class RpcEndpoint:
    """Calls other members and serves their calls.

    Args:
        member: this member's id; None for a client that only calls.
        rng: draws the nonces of handshakes.
    """

    def __init__(
        self,
        *,
        transport: Transport,
        config: ClusterConfig,
        member: MemberId | None,
        clock: Clock,
        rng: Random,
        metrics: Metrics,
        scope: Scope,
    ) -> None:
        self.address: Address | None = None
        """Advertised address, set by the node once it is bound."""
        self.in_flight_max = config.limits.in_flight_max
        self.frame_bytes_max = config.limits.frame_bytes_max
        self.guard: LoopGuard | None = None
        """Checks the thread and process of each call. A node sets it, and a client does not."""
        self.on_refused: Callable[[Address], None] | None = None
        """Called with an address when a connection to it is refused by the operating system."""
        self.on_lost: Callable[[Address], None] | None = None
        """Called with the address when an open link to it broke: a hint, not a proof."""
        self.on_closed: list[Callable[[Address], None]] = []
        """Called with the address when a member, or its kernel, has closed a direct link in order."""
        self.on_client_gone: list[Callable[[Peer], None]] = []
        """Called when the connection of a client has ended."""
        self.serve_traced: (
            Callable[[str, Handler, Request, Peer], Reply | Postponed | Awaitable[Reply]] | None
        ) = None
        """Runs a handler inside a child of the caller's span. `telemetry.instrument` sets it."""
        self._transport, self._config, self._member = transport, config, member
        self._credentials = Credentials(config, transport)
        self._secret = self._credentials.of_member() if member else None
        self._clock, self._rng = clock, rng
        self._context = ConnectionContext(config.limits, clock, scope, metrics)
        self.backlog = Backlog(config.limits)
        self._handlers: dict[type, Handler] = {Traced: self._on_traced}
        self._one_way_handlers: dict[type, OneWayHandler] = {}
        self._links: dict[Address, Link] = {}
        self._watches: dict[Address, Link] = {}
        self.detours = Detours(self._context, self._links, self._dial, rng)
        self._series = f"{member or rng.randbytes(NONCE_BYTES).hex()} "
        self._relayed: dict[InboundConnection, None] = {}
        """Inbound streams that are tunnels. Each takes a second descriptor, out of the clients' share."""
        self._dead: dict[Address, None] = {}
        """Addresses of dead members, see `set_dead`."""
        self._inbound: dict[InboundConnection, None] = {}
        self._handshaking: dict[InboundConnection, None] = {}
        """Inbound streams whose handshake is not complete, in the order of their arrival."""
        self._clients: dict[InboundConnection, None] = {}
        self._failing_since: dict[Address, float] = {}
        """The instant of the first failed connection to each live member."""
        self._closed = self._sweep_was_late = False
        self._keepalive_timer: asyncio.TimerHandle | None = None
        self._sweep_timer: asyncio.TimerHandle | None = None
        self._sweep_at = math.inf
        metrics.gauge("rpc.client_bytes", lambda: self.backlog.size_bytes)
        metrics.gauge("rpc.links", lambda: len(self._links))
        metrics.gauge("rpc.tunnels", lambda: sum(bool(one.relay) for one in self._links.values()))
        metrics.gauge("rpc.inbound_connections", lambda: len(self._inbound))

    # -- serving -----------------------------------------------------------------------------------

    def register(
        self,
        message_type: type[M],
        handler: Callable[[M, Peer], Reply | Postponed | Awaitable[Reply]],
    ) -> None:
        """Serve requests of one type. The handler runs on the loop, and its exceptions go to the caller."""
        assert message_type not in self._handlers, f"{message_type.__name__} has a handler already"
        self._handlers[message_type] = handler

    def register_one_way(self, message_type: type[M], handler: Callable[[M, Peer], None]) -> None:
        """Handle one-way messages of one type. The handler runs on the loop, and its exceptions are logged.

        The peer may be a client. The handler must ignore messages that only members may send.
        """
        name = message_type.__name__
        assert message_type not in self._one_way_handlers, f"{name} has a handler already"
        self._one_way_handlers[message_type] = handler

    def set_starting(self, *, is_starting: bool) -> None:
        """While `is_starting`, let clients retry the requests that have no handler yet."""
        self._context.is_starting = is_starting

    def _on_traced(self, message: Traced, peer: Peer) -> Reply | Postponed | Awaitable[Reply]:
        request = decode_request(message.request)
        handler = self._handlers.get(type(request))
        if handler is None or isinstance(request, Traced):
            raise self._context.unserved(request, is_client=peer.member is None)
        if self.serve_traced is None:
            return handler(request, peer)
        return self.serve_traced(message.parent, handler, request, peer)

    def accept(self) -> asyncio.Protocol:
        """Return the protocol for one accepted stream: the factory for `Transport.listen`."""
        handshake = self._handshake(None)
        connection = InboundConnection(
            self._context,
            handshake,
            self._handlers,
            self._one_way_handlers,
            self._remove_inbound,
            self.backlog,
        )
        handshake.admit = partial(self._admit, connection)
        connection.on_first_use = partial(self._end_replaced, connection)
        connection.on_tunnel = partial(self._relay, connection)
        if self._closed:
            connection.end(ConnectionEnd("this member is closed"))
            return connection
        if len(self._handshaking) >= within_descriptors(self._config.limits.connections_max):
            self._context.connections_rejected.add()
            self._context.warn("rpc.connection_rejected newcomers=%d", len(self._handshaking))
            next(iter(self._handshaking)).end(ConnectionEnd("too many streams without a handshake"))
        self._inbound[connection] = self._handshaking[connection] = None
        self._arm_keepalive()
        return connection

    def _admit(self, connection: InboundConnection, caller: Hello) -> str | None:
        """Admit an authenticated caller, or return which limit prevents that.

        Members have a separate limit. Otherwise clients, which retry as soon as they are rejected, would lock
        out a member that restarts.
        """
        limits = self._config.limits
        if caller.member:
            if (
                len(self._inbound) - len(self._handshaking) - len(self._clients)
                >= limits.members_max
            ):
                return f"{limits.members_max} members are connected (limits.members_max)"
        elif len(self._clients) + len(self._relayed) >= within_descriptors(limits.connections_max):
            return (
                f"{len(self._clients)} clients are connected (limits.connections_max, or a quarter of the"
                " member's ulimit -n)"
            )
        else:
            self._clients[connection] = None
        del self._handshaking[connection]
        return None

    def _end_replaced(self, connection: InboundConnection) -> None:
        """End the connections that the caller has replaced.

        Otherwise a request that waits in a paused relay, such as a `clear`, could arrive after its own
        repetition on another route, and after the calls that followed that.
        """
        for other in list(self._inbound):
            if other.series == connection.series and other is not connection:
                other.end(ConnectionEnd("the caller uses another connection"))

    def _relay(self, connection: InboundConnection, to: Address, key: bytes | None) -> None:
        if to not in self.detours.members():
            connection.end(ConnectionEnd("tunnels lead only to members"))
            return
        self._relayed[connection] = None
        self._context.scope.spawn_if_open(
            relay(connection, self._transport, to, key=key), name="rpc.relay"
        )

    # -- calling -----------------------------------------------------------------------------------

    def call(
        self,
        to: Address,
        request: Request,
        *,
        timeout: float,
        anybody: bool = False,
    ) -> asyncio.Future[Reply]:
        """Send `request` to the member at `to`. The future settles within approximately `timeout` seconds.

        A call fails at once if the target is dead or a different member responds at `to`. `anybody`
        turns both checks off, for finding members and for probing whether a dead one is back.

        The future never returns a `Failure`. It raises the handler's error, or:
            UnavailableError: not sent, because no connection opened in time, the member is dead, or a
                different member responds at its address.
            JoinRefusedError: one side rejected the other during the handshake. Without `anybody`, this
                is an `UnavailableError`, because another process may have taken the address.
            OverloadedError: not sent, because too many calls or bytes are pending for this peer, or the peer
                is at its connection limit. For a member, the latter counts as a rejection.
            CodecError: not sent, because the request is over the frame limit.
            ClosedError: this endpoint is closed.
            OperationTimeoutError, ConnectionLostError: sent, outcome unknown.

        Raises:
            WrongLoopError, ForkedProcessError: called from another thread or process; raised at once.
        """
        if self.guard is not None:
            self.guard.check()
        future: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self.send(to, request, timeout, future, anybody=anybody)
        return future

    def send(
        self,
        to: Address,
        request: Request,
        timeout: float,
        outcome: asyncio.Future[Reply] | Receiver,
        *,
        anybody: bool = False,
    ) -> None:
        """Like `call`, for a service on this endpoint's loop. A request with a `Receiver` leaves at once."""
        now = self._clock.monotonic()
        deadline = now + timeout
        self._context.calls.value += 1
        try:
            if self._dead and to in self._dead and not anybody:
                raise UnavailableError(f"{to}: the member is dead")
            link = self._links.get(to)
            if link is None:
                link = self._connect(to)
            link.call(request, outcome, deadline, now, anybody=anybody)
        except CacheError as error:
            outcome.set_exception(error)
            return
        if deadline < self._sweep_at:
            self._arm_sweep(now, deadline)

    def notify(self, to: Address, message: OneWayMessage) -> bool:
        """Send a one-way message to the member at `to`, best effort: no reply, no retry, no error.

        The messages of one loop iteration go out in order in one write. They may be lost if the link fails,
        even after the peer's system accepted them. A message opens a link if necessary and waits for it, up
        to `limits.in_flight_max` messages and `limits.send_buffer_bytes_max` bytes.

        Returns:
            False if the message was dropped here (`rpc.one_way_dropped`). True does not mean delivered.

        Raises:
            WrongLoopError, ForkedProcessError: called from another thread or process.
        """
        if self.guard is not None:
            self.guard.check()
        now = self._clock.monotonic()
        self._context.one_way_sent.add()
        try:
            link = self._links.get(to)
            if link is None:
                link = self._connect(to)
            link.notify(message, now)
        except CacheError as error:
            self._context.one_way_dropped.add()
            self._context.warn("rpc.notice_dropped to=%s error=%s", to, error)
            return False
        self._arm_sweep(now, now + SWEEP_INTERVAL)
        return True

    def is_responsive(self, to: Address) -> bool:
        """Return whether a link reaches the member that advertises `to`, and awaits no response to a ping."""
        return (link := self._links.get(to)) is not None and not link.is_unresponsive

    def connected(self) -> set[bytes]:
        """Return the `Peer.nonce` of each caller that is connected."""
        return {connection.peer.nonce for connection in self._inbound}

    def flush(self, to: Address) -> None:
        """Write the calls to `to` now, for a caller that has already batched an iteration's requests."""
        if (link := self._links.get(to)) is not None:
            link.flush()

    def disconnect(self, to: Address) -> None:
        """End the link to a peer that is known to be dead; its calls fail at once."""
        link = self._links.get(to)
        if link is not None:
            link.end(ConnectionEnd("the member is dead"))

    def watch(self, addresses: Collection[Address]) -> None:
        """Keep an idle link to each of these addresses, and to no other. Call it again to replace lost ones.

        The kernel of a killed process resets a stream that has unread bytes, and closes an idle one in order.
        """
        for link in [one for one in self._watches.values() if one.address not in addresses]:
            link.abandon()
        for address in addresses:
            if address not in self._watches and not self._closed:
                handshake = self._handshake(address, series=f"{self._series}watch {address}")
                link = Link(self._context, handshake, address, self._remove_watch)
                self._watches[address] = link
                link.start(self._transport)

    def set_dead(self, addresses: Iterable[Address]) -> None:
        """Fail pending calls to these addresses, and further ones until the next `set_dead`.

        A connection to a hung process still opens, and a call on it waits for its whole timeout. A retry
        before the next table names a new owner must therefore not reach the dead member.
        """
        known, self._dead = self._dead, dict.fromkeys(addresses)
        for address in self._dead:
            if address not in known:
                self.disconnect(address)

    async def close(self) -> None:
        """Fail every call, flush finished replies and close every stream. Idempotent.

        A call that was sent fails with `IndeterminateError`, and any other with `ClosedError`.
        """
        self._closed = True
        self.detours.members = tuple
        if self._keepalive_timer is not None:
            self._keepalive_timer.cancel()
        self._stop_sweep()
        connections: list[Connection] = [
            *self._links.values(),
            *self._watches.values(),
            *self._inbound,
        ]
        ending = ConnectionEnd(
            "this endpoint was closed", sent=IndeterminateError, unsent=ClosedError
        )
        for connection in connections:
            connection.end(ending, flushing=True)
        if writing := [c.gone for c in connections if c.gone is not None]:
            await asyncio.wait(writing, timeout=CLOSE_TIME)
        for connection in connections:
            if connection.stream is not None:
                abort_stream(connection.stream)

    async def until_replies_are_sent(self, deadline: float) -> None:
        """Wait while a backlog of replies shrinks, at most until the instant `deadline`."""
        before = math.inf
        while BACKLOG_BYTES < (waiting := sum(c.traffic().waiting for c in self._inbound)) < before:
            if (seconds := deadline - self._clock.monotonic()) <= 0:
                return
            before = waiting
            await asyncio.sleep(min(seconds, CLOSE_TIME))

    def _connect(self, to: Address) -> Link:
        link = self._links[to] = self._dial(to, None)
        return link

    def _dial(self, to: Address, via: Address | None) -> Link:
        if self._closed:
            raise ClosedError("this endpoint was closed")
        handshake = self._handshake(to, series=self._series + to)
        tunnel = None if via is None else (via, self._handshake(via, tunnel_to=to, relay=via))
        link = Link(self._context, handshake, to, self._remove_link, tunnel)
        try:
            link.start(self._transport)
        except RuntimeError as error:
            raise ClosedError("this endpoint's scope was closed") from error
        self._arm_keepalive()
        return link

    def _handshake(self, to: Address | None, **route: str) -> Handshake:
        """Return the handshake of a stream to `to`, or with None of an accepted one."""
        hello = new_hello(
            cluster_name=self._config.cluster_name,
            partition_count=self._config.partition_count if self._member else 0,
            member=self._member or "",
            address=self.address or "",
            nonce=self._rng.randbytes(NONCE_BYTES),
        )
        limit = self._config.limits.frame_bytes_max if self._member else 0
        hello = msgspec.structs.replace(hello, frame_bytes_max=limit, **route)
        secret = self._secret if self._member or to is None else self._credentials.of_client(to)
        return Handshake(
            StreamSide.ACCEPTOR if to is None else StreamSide.INITIATOR,
            hello,
            derive_key(secret),
            wall=self._clock.wall if self._member else None,
            client_key=lambda: derive_key(self._credentials.for_own_clients()),
        )

    def _remove_inbound(self, connection: InboundConnection) -> None:
        if connection in self._clients and not self._closed:
            for listener in self.on_client_gone:
                listener(connection.peer)
        for held in (self._inbound, self._handshaking, self._clients, self._relayed):
            held.pop(connection, None)

    def _remove_link(self, link: Link) -> None:
        if self._links.get(link.address) is not link:
            return
        del self._links[link.address]
        if self._closed:
            return
        self._report_end(link)
        if link.has_failed_to_open or link.is_elsewhere:
            self.detours.search(link)
            self._warn_if_unreachable(link.address)
        else:
            self._failing_since.pop(link.address, None)

    def _remove_watch(self, link: Link) -> None:
        del self._watches[link.address]
        if not self._closed:
            self._report_end(link)

    def _report_end(self, link: Link) -> None:
        if link.is_open and link.was_closed_in_order and not (link.relay or link.is_elsewhere):
            for listener in self.on_closed:
                listener(link.address)
        if link.is_open and self.on_lost is not None:
            self.on_lost(link.address)
        if link.was_refused and self.on_refused is not None:
            self.on_refused(link.address)

    def _warn_if_unreachable(self, to: Address) -> None:
        """Report a member that responds to probes but accepts no connection, because nothing replaces it."""
        now, members = self._clock.monotonic(), self.detours.members()
        self._failing_since = {
            one: since
            for one, since in self._failing_since.items()
            if now < since + 2 * UNREACHABLE_SECONDS  # Discard a failure that has not recurred.
        }
        if to in members and now >= self._failing_since.setdefault(to, now) + UNREACHABLE_SECONDS:
            self._failing_since[to] = now
            self._context.warn(
                "rpc.unreachable member=%s: it counts as alive, but accepts no connection, so calls for its"
                " keys fail. Check its firewall and its file descriptors, or stop it",
                to,
            )

    # -- deadlines ---------------------------------------------------------------------------------

    def _arm_keepalive(self) -> None:
        if self._keepalive_timer is None:
            loop = asyncio.get_running_loop()
            self._keepalive_timer = loop.call_later(KEEPALIVE_INTERVAL, self._keep_alive)

    def _keep_alive(self) -> None:
        """Ping every link, and end the stale streams of links. A blocking caller sends nothing while idle."""
        self._keepalive_timer = None
        for link in [*self._links.values(), *self._watches.values()]:
            link.keep_alive()
        for connection in [one for one in self._inbound if one.series and one not in self._relayed]:
            connection.end_if_stale()
        if self._links or self._inbound:
            self._arm_keepalive()

    def _arm_sweep(self, now: float, deadline: float) -> None:
        at = min(max(deadline, now + SWEEP_DELAY_MIN), now + SWEEP_INTERVAL)
        if at >= self._sweep_at:
            return
        self._stop_sweep()
        self._sweep_at = at
        self._sweep_timer = asyncio.get_running_loop().call_later(at - now, self._sweep)

    def _stop_sweep(self) -> None:
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
            self._sweep_timer = None
        self._sweep_at = math.inf

    def _sweep(self) -> None:
        """Time out calls on every link.

        A late sweep first lets the loop read, because it could otherwise time out calls that have a reply:

        1. The loop stalls (a long callback, a paused process).
        2. Replies arrive during the stall.
        3. The loop runs timers before it reads sockets.

        It defers only once, so that calls still time out on a loop that is always late.
        """
        now = self._clock.monotonic()
        late = now - self._sweep_at > SWEEP_LATENESS_MAX
        self._sweep_timer = None
        self._sweep_at = math.inf
        if late and not self._sweep_was_late:
            self._sweep_was_late = True
            self._arm_sweep(now, now)
            return
        self._sweep_was_late = False
        soonest = math.inf
        for link in list(self._links.values()):
            soonest = min(soonest, link.sweep(now))
            if link.is_search_due(now):
                self.detours.search(link)
        if soonest < math.inf:
            self._arm_sweep(now, soonest)
