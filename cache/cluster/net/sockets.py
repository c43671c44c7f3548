"""Real sockets: UDP packets and TCP streams on one port number, on any event loop.

With TLS (`tls.py`), a stream reaches its protocol only after the certificates are verified. Packets always
use plain UDP.

Threads resolve host names. Packets to an unresolved name wait in a short queue, and overflow is dropped.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, cast

from cache.cluster.config import TlsConfig
from cache.cluster.ids import Address, format_address, parse_address
from cache.cluster.net.backlog import within_descriptors
from cache.cluster.net.inherited import let_go
from cache.cluster.net.names import Resolver
from cache.cluster.net.tls import TlsContexts
from cache.cluster.net.transport import PacketHandler, ProtocolFactory, abort_stream
from cache.runtime.forks import watch
from cache.runtime.logs import GuardedLogger
from cache.runtime.lookups import resolve, start_lookup
from cache.runtime.metrics import Metrics
from cache.runtime.scope import Scope
from cache.runtime.system.sockets import HasDescriptor, allow_quick_restart

logger = GuardedLogger(__name__)

CLOSING_ITERATIONS: Final = 5
"""Loop iterations until all sockets are closed. A stream accepted in the iteration of `close` needs three
more: to create its transport, to notify its protocol, which aborts it, and to close its socket.
"""

BIND_ATTEMPTS: Final = 32
"""Ports tried for port 0, because a free TCP port may be taken for UDP."""

RESOLVED_SECONDS: Final = 30.0
"""Seconds for which a resolved address is cached."""

PACKETS_IN_A_ROW_MAX: Final = 64
"""Packets that one callback reads. The limit keeps a flood from blocking the event loop."""

DATAGRAM_BYTES_MAX: Final = 65_535
"""The largest size that UDP allows."""

RESOLVED_MAX: Final = 4096
"""Maximum number of cached addresses."""

WAITING_PACKETS_MAX: Final = 8
"""Packets kept per name while it is being resolved."""

RESOLVING_NAMES_MAX: Final = 64
"""Names being resolved at once. Packets to further names are dropped. Membership updates can bring any names,
and each takes a thread.
"""

PACKET_BUFFER_BYTES_MAX: Final = 1024 * 1024
"""Bytes of packets the operating system has not taken yet; further ones are dropped."""

BACKLOG: Final = 512
"""Length of the operating system's queue of pending connections."""

ACCEPT_ROUNDS: Final = 16
"""Iterations of the event loop in which a port may accept its share of the descriptors."""

KEEPALIVE_SECONDS: Final = 60
"""Idle seconds before the kernel probes a stream, so that streams of vanished hosts do not pile up."""

TLS_HANDSHAKE_TIMEOUT: Final = 5.0
"""Seconds for the TLS handshake, the same as the default for the cluster's handshake after it."""

TLS_HANDSHAKES_MAX: Final = 256
"""Accepted streams in their TLS handshake. The event loop allocates 256 KiB for each."""

TLS_CLOSE_TIMEOUT: Final = 1.0
"""Seconds for the other end to confirm the end of TLS; asyncio's 30 would hold sockets for nothing."""

SocketAddress = tuple[Any, ...]
"""An address of the socket module: (host, port) or (host, port, flow, scope)."""


class SocketTransport:
    """`base.Transport` over the operating system's sockets.

    Args:
        bind: address to listen on, `host:port`. Port 0 chooses a port that is free for TCP and UDP.
        tls: certificates for streams, or None for plain streams.
        metrics: counts failed TLS handshakes (`tls.refused`).
        ports: candidates for port 0. By default the system chooses.
        resolver: resolves the hosts of outgoing streams. By default the transport has its own.
    """

    has_other_users = True

    def __init__(
        self,
        bind: Address,
        *,
        tls: TlsConfig | None = None,
        metrics: Metrics | None = None,
        ports: Sequence[int] = (),
        resolver: Resolver | None = None,
    ) -> None:
        self._resolver = resolver or Resolver()
        self._bind = bind
        self._ports = ports
        self._tls_config = tls
        self._tls: TlsContexts | None = None
        self._metrics = metrics if metrics is not None else Metrics()
        self._server: asyncio.Server | None = None
        self._packets: _Packets | None = None
        self._streams: dict[asyncio.Transport, None] = {}
        self._handshakes: dict[socket.socket, None] = {}
        self._inherited: list[object] = []
        """Keeps the parent's sockets from being finalized in a forked child.

        A daemon closes all descriptors after its fork, so a finalizer would close one of its new files.
        """
        self._scope = Scope("tls")
        watch(self, SocketTransport._forked)
        self._prune_at = 64
        self._closed = False
        self._binding = ""
        """Protocol of the port that is being bound, for errors."""

    async def listen(self, on_packet: PacketHandler, on_stream: ProtocolFactory) -> Address:
        """Bind packets and streams on one port and return the bound address.

        Raises:
            OSError: when the address cannot be bound; for one that is in use `filename` names it.
            ConfigError: a file of `tls` is bad.
        """
        self.load_tls()
        host, port = parse_address(self._bind)
        try:
            where = (await resolve(host))[0]
        except socket.gaierror as error:
            raise socket.gaierror(error.errno, f"bind={self._bind}: {error.strerror}") from error
        choices = [port] if port else self._ports or [0] * BIND_ATTEMPTS
        for choice in choices:
            try:
                return await self._bind_both(where, choice, on_packet, on_stream)
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    text = f"bind={self._bind} ({self._binding}): {error.strerror or error}"
                    raise OSError(error.errno, text) from error
                clash = error
        if port:
            text = f"{self._binding} port in use; end the process that has it if that one hangs,"
            text += " choose another port, or use siblings_config(APP)"
        elif self._ports:
            first, last = self._ports[0], self._ports[-1]
            text = f"all ports of port_range={first}-{last} are in use; allow more, because"
            text += " each cache and each App takes one, in scripts and old workers too"
        else:
            text = "no port was free for both packets and streams"
        raise OSError(errno.EADDRINUSE, text, self._bind) from clash

    def load_tls(self) -> TlsContexts | None:
        """Return the TLS contexts, or None without TLS. Reads the files once; `listen` and `connect` call it.

        Raises:
            ConfigError: a file cannot be read or used. The message names the field.
        """
        if self._tls is None and self._tls_config is not None:
            self._tls = TlsContexts(self._tls_config, self._metrics.counter("tls.refused"))
        return self._tls

    async def _bind_both(
        self, host: str, port: int, on_packet: PacketHandler, on_stream: ProtocolFactory
    ) -> Address:
        loop = asyncio.get_running_loop()
        factory: ProtocolFactory = partial(_Tracker, self._track, on_stream)
        if self._tls is not None:
            factory = partial(_Detacher, partial(self._accept_tls, self._tls.server, factory))
        self._binding = "TCP"
        server = await serve_tcp(factory, [host], port)
        bound: int = server.sockets[0].getsockname()[1]
        self._binding = "UDP"
        try:
            udp = _bound_udp_socket(host, bound)
            _, self._packets = await loop.create_datagram_endpoint(
                partial(_Packets, on_packet, udp, self._resolver), sock=udp
            )
        except BaseException:
            server.close()
            raise
        self._server = server
        return format_address(host, bound)

    def _accept_tls(
        self, context: ssl.SSLContext, factory: ProtocolFactory, accepted: socket.socket
    ) -> None:
        """Start a TLS handshake. At the limit, it replaces the oldest one."""
        if self._closed:
            accepted.close()
            return
        if len(self._handshakes) >= within_descriptors(TLS_HANDSHAKES_MAX):
            self._metrics.counter("tls.refused").add()
            self._end_handshake(next(iter(self._handshakes)))
        self._handshakes[accepted] = None
        self._scope.spawn(self._shake_hands(context, factory, accepted), name="handshake")

    async def _shake_hands(
        self, context: ssl.SSLContext, factory: ProtocolFactory, accepted: socket.socket
    ) -> None:
        if accepted not in self._handshakes:
            accepted.close()
            return
        loop = asyncio.get_running_loop()
        try:
            await loop.connect_accepted_socket(factory, accepted, **_secured(context))
        except OSError as error:  # `TlsContexts` reports failed handshakes.
            error.__traceback__ = None  # Its cycle would keep the buffer until a collection.
        finally:
            self._handshakes.pop(accepted, None)

    def _end_handshake(self, accepted: socket.socket) -> None:
        del self._handshakes[accepted]
        with suppress(OSError):
            accepted.shutdown(socket.SHUT_RDWR)  # The event loop owns the socket, and closes it.

    def send_packet(self, to: Address, payload: bytes) -> None:
        """Send one packet, best effort: never blocks, never raises for an unreachable peer."""
        if self._packets is not None:
            self._packets.send(self._resolver.route(to), payload)

    async def connect(self, to: Address, protocol_factory: ProtocolFactory) -> asyncio.Transport:
        """Open a stream to `to`: to each address of its host in turn.

        Raises:
            ConnectionRefusedError: nobody listens there, at any address of the host.
            OSError: any other failure, `ssl.SSLError` for one of TLS among them.
            ConfigError: a file of `tls` is bad.
        """
        if self._closed:
            raise ConnectionAbortedError("this transport is closed")
        host, port = parse_address(self._resolver.route(to))
        loop = asyncio.get_running_loop()
        tls = self.load_tls()
        name = self._resolver.certificate_name(to)
        secured = {} if tls is None else {**_secured(tls.client), "server_hostname": name}

        def factory() -> _Tracker:
            if tls is None:  # uvloop calls this function before it connects.
                return _Tracker(self._track, protocol_factory)
            protocol = protocol_factory()  # Before TLS, so the caller learns that somebody listens.
            return _Tracker(self._track, lambda: protocol)

        other_error: OSError | None = None
        answer = await self._resolver.resolve(host)
        for where in answer.hosts:
            try:
                if tls is None:
                    transport, _ = await loop.create_connection(factory, where, port)
                else:  # `factory` may run only once the peer has accepted.
                    sock = await _connect_socket(where, port)
                    transport, _ = await loop.create_connection(factory, sock=sock, **secured)
            except ConnectionRefusedError as error:
                refused = error
            except OSError as error:
                other_error = error
            else:
                return transport
        if answer.is_stale and other_error is None:  # The peer may run at a new address.
            raise OSError(f"DNS gives no address for {host}, and nobody listens at its last one")
        raise other_error or refused

    async def close(self) -> None:
        """Stop listening and abort every stream; idempotent."""
        self._closed = True
        servers = [] if self._server is None else [self._server]
        packets, self._packets, self._server = self._packets, None, None
        if packets is not None:
            packets.close()
        for accepted in list(self._handshakes):
            self._end_handshake(accepted)
        for listening in [one for server in servers for one in server.sockets]:
            with suppress(NotImplementedError):  # Windows' default loop accepts in another way.
                asyncio.get_running_loop().remove_reader(listening)
        try:  # asyncio leaks a socket accepted in this iteration if its server is closed before the next.
            await asyncio.sleep(0)
        finally:
            for server in servers:
                server.close()
            for stream in list(self._streams):
                abort_stream(stream)
            self._streams.clear()
        for _ in range(CLOSING_ITERATIONS):
            await asyncio.sleep(0)
        await self._scope.close()

    def _forked(self) -> None:
        """Release the parent's sockets in a forked child."""
        self._closed = True
        held: list[HasDescriptor] = [*self._handshakes]
        self._handshakes, self._scope = {}, Scope("tls")
        if self._server is not None:
            held.extend(self._server.sockets)
        if self._packets is not None:
            held.extend(self._packets.sockets())
        held.extend(stream.get_extra_info("socket") for stream in self._streams)
        let_go(held)
        self._inherited += [self._server, self._packets, *self._streams, *held]
        self._server = self._packets = None
        self._streams.clear()

    def _track(self, stream: asyncio.Transport) -> None:
        if self._closed:
            stream.abort()
            return
        self._streams[stream] = None
        if len(self._streams) >= self._prune_at:
            self._streams = {s: None for s in self._streams if not s.is_closing()}
            self._prune_at = max(64, 2 * len(self._streams))


async def _connect_socket(ip: str, port: int) -> socket.socket:
    """Return a TCP socket that is connected to an IP address."""
    sock = socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET)
    try:
        sock.setblocking(False)
        await asyncio.get_running_loop().sock_connect(sock, (ip, port))
    except BaseException:
        sock.close()
        raise
    return sock


def _secured(context: ssl.SSLContext) -> dict[str, Any]:  # Any: arguments of the event loop
    return {
        "ssl": context,
        "ssl_handshake_timeout": TLS_HANDSHAKE_TIMEOUT,
        "ssl_shutdown_timeout": TLS_CLOSE_TIMEOUT,
    }


class _Detacher(asyncio.Protocol):
    """Takes an accepted socket from the event loop, whose own TLS server cannot limit its handshakes."""

    def __init__(self, take: Callable[[socket.socket], None]) -> None:
        self._take = take

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        with suppress(OSError):  # No descriptor is left, so the stream is closed.
            self._take(transport.get_extra_info("socket").dup())
        cast("asyncio.Transport", transport).abort()  # as in `_Tracker`


class _Tracker(asyncio.Protocol):
    """Registers a new stream and then installs the real protocol, adding no cost to the data path."""

    def __init__(
        self, track: Callable[[asyncio.Transport], None], factory: ProtocolFactory
    ) -> None:
        self._track = track
        self._factory = factory

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # A cast, because event loops need not derive their transports from asyncio's class.
        stream = cast("asyncio.Transport", transport)
        tune(stream.get_extra_info("socket"))
        protocol = self._factory()
        secured = stream.get_extra_info("ssl_object") is not None
        stream.set_protocol(_Secured(protocol, stream) if secured else protocol)
        self._track(stream)
        protocol.connection_made(stream)


class _Secured(asyncio.Protocol):
    """Keeps data from reaching the protocol of a TLS stream after that protocol has closed the stream.

    1. The protocol closes the stream inside `data_received`.
    2. asyncio's TLS layer first reads the data that it has buffered.
    3. It calls the protocol again, in the middle of the close.

    `eof_received` is not forwarded, because TLS closes both directions and `connection_lost` follows.
    """

    def __init__(self, protocol: asyncio.Protocol, stream: asyncio.Transport) -> None:
        self._protocol = protocol
        self._stream = stream
        self.connection_lost = protocol.connection_lost  # type: ignore[method-assign]  # no detour
        self.pause_writing = protocol.pause_writing  # type: ignore[method-assign]
        self.resume_writing = protocol.resume_writing  # type: ignore[method-assign]

    def data_received(self, data: bytes) -> None:
        if not self._stream.is_closing():
            self._protocol.data_received(data)


def tune(tcp: socket.socket) -> None:
    """Send small frames at once, and notice in a few minutes that a host is gone."""
    tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    tcp.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if hasattr(socket, "TCP_KEEPIDLE"):
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_SECONDS)
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_SECONDS // 4)


async def serve_setting(
    factory: Callable[[], asyncio.BaseProtocol], setting: str, bind: Address
) -> tuple[asyncio.Server, Address]:
    """Listen on the address of a setting; return the server and the bound address.

    Raises:
        OSError: the address cannot be bound. The message names the setting.
    """
    host, port = parse_address(bind)
    try:
        server = await serve_tcp(factory, await resolve(host), port)
    except OSError as error:
        raise OSError(error.errno, f"{setting}={bind} (TCP): {error.strerror or error}") from error
    return server, format_address(host, server.sockets[0].getsockname()[1])


async def serve_tcp(
    factory: Callable[[], asyncio.BaseProtocol], hosts: Sequence[str], port: int
) -> asyncio.Server:
    """Listen on IP addresses with a long queue, but accept only a few connections at a time.

    asyncio accepts `backlog` connections in each iteration, and a surplus one closes four iterations later.
    A flood would take all descriptors of the process in between.
    """
    at_once = max(1, within_descriptors(BACKLOG * ACCEPT_ROUNDS) // ACCEPT_ROUNDS)
    loop = asyncio.get_running_loop()
    create = partial(loop.create_server, factory, backlog=at_once, start_serving=False)
    if len(set(hosts)) > 1:  # Only the loop can give one server several sockets.
        return await serve(await create(hosts, port))
    return await serve(await create(sock=_bound_tcp_socket(hosts[0], port)))


def _bound_tcp_socket(host: str, port: int) -> socket.socket:
    """Return a socket for streams, with the options that asyncio would set.

    uvloop's own binding starts libuv's thread pool, even for an IP address. A forked child would then crash
    at its exit, because libuv joins those threads there.

    Raises:
        OSError: it cannot be bound.
    """
    family, kind, protocol, _, address = socket.getaddrinfo(
        host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST
    )[0]
    listener = socket.socket(family, kind, protocol)  # asyncio needs the protocol for TCP_NODELAY.
    try:
        allow_quick_restart(listener)
        if family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, True)
        listener.bind(address)
    except BaseException:
        listener.close()
        raise
    return listener


async def serve(server: asyncio.Server) -> asyncio.Server:
    """Start a server that was created with `start_serving=False`, and close it if that fails.

    asyncio leaves the port open if `create_server` itself is cancelled while it starts to serve.

    Raises:
        OSError: another process that bound the same port began to listen first.
    """
    try:
        _listen(server)  # uvloop would close the socket and raise nothing.
        await server.start_serving()
        with suppress(OSError):  # The port also works with the queue that the loop has set.
            _listen(server)
    except BaseException:
        server.close()
        raise
    return server


def _listen(server: asyncio.Server) -> None:
    for listener in server.sockets:
        with listener.dup() as duplicate:  # The loop's wrapper has no `listen`.
            duplicate.listen(BACKLOG)


def _bound_udp_socket(host: str, port: int) -> socket.socket:
    """Return a socket for packets; uvloop's own binding would not say that a port is in use.

    Raises:
        OSError: it cannot be bound.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    packets = socket.socket(family, socket.SOCK_DGRAM)
    try:
        packets.setblocking(False)
        packets.bind((host, port))
    except BaseException:
        packets.close()
        raise
    return packets


class _Packets(asyncio.DatagramProtocol):
    """Sends and receives UDP packets, and resolves their destinations."""

    def __init__(self, on_packet: PacketHandler, udp: socket.socket, resolver: Resolver) -> None:
        self._on_packet = on_packet
        self._resolver = resolver
        self._socket = udp
        self._transport: asyncio.DatagramTransport | None = None
        self._sources: dict[SocketAddress, Address] = {}
        self._resolved: dict[Address, tuple[SocketAddress, float]] = {}
        self._waiting: dict[Address, list[bytes]] = {}
        self._family = socket.AF_INET

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.DatagramTransport", transport)  # as in `_Tracker`
        self._family = transport.get_extra_info("socket").family

    def datagram_received(self, data: bytes, addr: SocketAddress) -> None:
        """Deliver a packet, and those that wait behind it.

        asyncio reads one packet per iteration. A loop with slow iterations would fall further and further
        behind, miss its acknowledgements, and declare healthy members dead.
        """
        self._deliver(data, addr)
        for _ in range(PACKETS_IN_A_ROW_MAX - 1):
            try:
                data, addr = self._socket.recvfrom(DATAGRAM_BYTES_MAX)
            except OSError:  # Usually no packet is left.
                return
            self._deliver(data, addr)

    def _deliver(self, data: bytes, addr: SocketAddress) -> None:
        source = self._sources.get(addr)
        if source is None:
            if len(self._sources) >= RESOLVED_MAX:
                self._sources.clear()
            source = self._sources[addr] = format_address(addr[0], addr[1])
        self._on_packet(source, data)

    def error_received(self, exc: Exception) -> None:
        """Ignore the delivery error, because packets are best effort."""

    def send(self, to: Address, payload: bytes) -> None:
        now = asyncio.get_running_loop().time()
        known = self._resolved.get(to)
        waiting = self._waiting.get(to)
        if known is not None:  # An expired address is used until a lookup succeeds.
            self._send_resolved(known[0], payload)
            if known[1] <= now and waiting is None:
                self._look_up(to, [])
        elif waiting is None:
            self._look_up(to, [payload])
        elif len(waiting) < WAITING_PACKETS_MAX:
            waiting.append(payload)

    def _look_up(self, to: Address, packets: list[bytes]) -> None:
        numeric = socket.AI_NUMERICHOST
        try:
            host, port = parse_address(to)
            found = socket.getaddrinfo(host, port, self._family, socket.SOCK_DGRAM, 0, numeric)
        except ValueError:
            # An invalid address or host name (UnicodeError). A membership update may contain any text.
            return
        except OSError:
            # A host name: resolve it in a thread. This needs only a future, not a task.
            if len(self._waiting) >= RESOLVING_NAMES_MAX:
                return
            self._waiting[to] = packets
            start_lookup(host).add_done_callback(partial(self._looked_up, to))
            return
        self._use_address(to, found[0][4], packets)

    def _looked_up(self, to: Address, lookup: asyncio.Future[list[str]]) -> None:
        packets, is_ipv6 = self._waiting.pop(to, []), self._family == socket.AF_INET6
        host, port = parse_address(to)
        if lookup.exception() and to in self._resolved:
            return
        found = self._resolver.last_answer(host) if lookup.exception() else lookup.result()
        if hosts := [one for one in found if (":" in one) == is_ipv6]:
            self._use_address(to, (hosts[0], port), packets)

    def _use_address(self, to: Address, where: SocketAddress, packets: list[bytes]) -> None:
        if len(self._resolved) >= RESOLVED_MAX:
            self._resolved.clear()
        until = asyncio.get_running_loop().time() + RESOLVED_SECONDS
        self._resolved[to] = (where, until)
        for payload in packets:
            self._send_resolved(where, payload)

    def _send_resolved(self, where: SocketAddress, payload: bytes) -> None:
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        # asyncio and uvloop both have this method; only the type stubs lack it.
        buffered: int = transport.get_write_buffer_size()  # type: ignore[attr-defined]
        if buffered > PACKET_BUFFER_BYTES_MAX:
            return
        try:
            transport.sendto(payload, where)
        except (OSError, ValueError):
            # No route, too large, or another address family. Packets are best effort.
            return

    def sockets(self) -> list[HasDescriptor]:
        """Return the socket, if it is open."""
        return [] if self._transport is None else [self._transport.get_extra_info("socket")]

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()
            self._transport = None
