"""A transport that routes the traffic of a member or client through the proxies of `Links`.

It dials the link's proxy instead of the member's address, and restores the real addresses on packets, so the
node never sees the proxy. A dial over a cut link hangs until the link heals, as if the SYN were lost. Only a
member that is known to have stopped refuses connections.
"""

from __future__ import annotations

import asyncio
import json
from typing import Any, Final, Protocol

from cache.cluster.ids import Address, parse_address
from cache.cluster.net.transport import PacketHandler, ProtocolFactory, Transport
from cache.runtime.asyncio_cleanup import time_limit
from cache.runtime.scope import Scope
from cache.testing.proxy.links import DialRoute, Links
from cache.testing.proxy.switch import unwrap, wrap

RECHECK_INTERVAL: Final = 0.05
"""Seconds between two checks of a blocked dial whether the cut has healed."""

RESPONSE_TIMEOUT: Final = 10.0
"""Seconds to wait for the test's process, which may be busy with other members."""

LINE_BYTES_MAX: Final = 4096


class Guide(Protocol):
    """Provides the routes of one member or client."""

    async def listening(self, address: Address) -> Address:
        """Register this member's address, and return the address of the packet switch."""
        ...

    async def route(self, to: Address, *, is_first: bool) -> DialRoute:
        """Return how to dial a member."""
        ...


class DetouringTransport:
    """A `Transport` that wraps another one and uses the routes of a `Guide`."""

    def __init__(self, inner: Transport, guide: Guide) -> None:
        self.has_other_users = inner.has_other_users
        self._inner = inner
        self._guide = guide
        self._switch: Address | None = None

    async def listen(self, on_packet: PacketHandler, on_stream: ProtocolFactory) -> Address:
        """Bind packets and streams, and register the address before any peer learns of it."""

        def receive(source: Address, packet: bytes) -> None:
            unwrapped = unwrap(packet) if source == self._switch else (source, packet)
            if unwrapped is not None:
                on_packet(*unwrapped)

        bound = await self._inner.listen(receive, on_stream)
        self._switch = await self._guide.listening(bound)
        return bound

    def send_packet(self, to: Address, payload: bytes) -> None:
        """Send one packet by way of the switch."""
        if self._switch is not None:
            self._inner.send_packet(self._switch, wrap(to, payload))

    async def connect(self, to: Address, protocol_factory: ProtocolFactory) -> asyncio.Transport:
        """Open a stream to `to` through the proxy of the link.

        Raises:
            ConnectionRefusedError: that member is known to be gone.
            OSError: any other failure.
        """
        route = await self._guide.route(to, is_first=True)
        while route.state == "wait":
            await asyncio.sleep(RECHECK_INTERVAL)
            route = await self._guide.route(to, is_first=False)
        if route.via is None:
            raise ConnectionRefusedError(f"the member at {to} has ended")
        return await self._inner.connect(route.via, protocol_factory)

    async def close(self) -> None:
        """Stop listening and abort every stream; idempotent."""
        await self._inner.close()


class LocalGuide:
    """A `Guide` for links in this process."""

    def __init__(self, links: Links, switch: Address, index: int) -> None:
        self._links = links
        self._switch = switch
        self._index = index

    async def listening(self, address: Address) -> Address:
        """Register this member's address, and return the address of the packet switch."""
        await self._links.listening(self._index, address)
        return self._switch

    async def route(self, to: Address, *, is_first: bool) -> DialRoute:
        """Return how to dial a member."""
        return await self._links.route(self._index, to, is_first=is_first)


class RemoteGuide:
    """A `Guide` for links in the test's process. Each request opens a connection to the `RouteServer`."""

    def __init__(self, server: Address, index: int) -> None:
        self._server = server
        self._index = index

    async def listening(self, address: Address) -> Address:
        """Register this member's address, and return the address of the packet switch."""
        return Address((await self._request(listening=address))["switch"])

    async def route(self, to: Address, *, is_first: bool) -> DialRoute:
        """Return how to dial a member."""
        return DialRoute(**await self._request(to=to, is_first=is_first))

    async def _request(self, **request: object) -> dict[str, Any]:  # Any: JSON
        line = json.dumps({"index": self._index, **request}).encode() + b"\n"
        async with time_limit(RESPONSE_TIMEOUT):
            reader, writer = await asyncio.open_connection(*parse_address(self._server))
            try:
                writer.write(line)
                response: dict[str, Any] = json.loads(await reader.readline())  # Any: JSON
            except ValueError as error:
                raise ConnectionAbortedError("the test that started this member is over") from error
            finally:
                writer.close()
        return response


class RouteServer:
    """Serves routes to members in other processes: one JSON line in each direction."""

    def __init__(self, links: Links, switch: Address) -> None:
        self._links = links
        self._switch = switch
        self._scope = Scope("links")
        self._server: asyncio.Server | None = None
        self._open: dict[asyncio.Transport, None] = {}

    async def open(self) -> Address:
        """Listen on loopback and return the address."""
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(lambda: _RouteRequest(self), "127.0.0.1", 0)
        host, port = self._server.sockets[0].getsockname()
        return Address(f"{host}:{port}")

    def opened(self, transport: asyncio.Transport) -> None:
        """Track a connection, so that `close` can abort it."""
        self._open[transport] = None

    def closed(self, transport: asyncio.Transport) -> None:
        """Stop tracking a connection."""
        self._open.pop(transport, None)

    def received(self, line: bytes, transport: asyncio.Transport) -> None:
        """Serve a request in a task."""
        self._scope.spawn(self._serve(json.loads(line), transport), name="serve")

    async def _serve(self, request: dict[str, Any], transport: asyncio.Transport) -> None:
        # Any: JSON
        guide = LocalGuide(self._links, self._switch, request["index"])
        response: dict[str, Any]  # Any: JSON
        if "listening" in request:
            response = {"switch": await guide.listening(Address(request["listening"]))}
        else:
            route = await guide.route(Address(request["to"]), is_first=request["is_first"])
            response = {"state": route.state, "via": route.via}
        transport.write(json.dumps(response).encode() + b"\n")
        transport.close()

    async def close(self) -> None:
        """Stop serving. Idempotent."""
        if self._server is not None:
            self._server.close()
            self._server = None
        await self._scope.close()
        for transport in list(self._open):
            transport.abort()
        await asyncio.sleep(0)  # The sockets close in the next loop iteration.


class _RouteRequest(asyncio.Protocol):
    """Reads one request from a member's connection."""

    def __init__(self, server: RouteServer) -> None:
        self._server = server
        self._line = b""
        self._transport: Any = None  # Any: event loops have their own classes

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self._server.opened(self._transport)

    def data_received(self, data: bytes) -> None:
        self._line += data
        if len(self._line) > LINE_BYTES_MAX:
            self._transport.abort()
        elif self._line.endswith(b"\n"):
            self._server.received(self._line, self._transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._server.closed(self._transport)
