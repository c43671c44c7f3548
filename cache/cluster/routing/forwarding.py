"""Forwards requests through a third member when this process cannot reach their destination.

A firewall or a bad cable can separate two members that all others reach. Gossip routes around the fault, so
neither is declared dead and the table does not change. Map requests therefore need a detour, too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Container, Mapping
from typing import Final

from cache.clock import Clock
from cache.cluster.client.messages import ForwardRequest
from cache.cluster.ids import Address, MemberId
from cache.cluster.transport.rpc import Peer, RpcEndpoint
from cache.cluster.wire.encoding import decode_request
from cache.cluster.wire.registry import Reply
from cache.errors import OverloadedError, RemoteProtocolError, UnavailableError

CONNECT_INTERVAL: Final = 2.0
"""Seconds between two attempts to reach a member directly again, while there are requests for it."""


class Detours:
    """Tracks the members that this process cannot reach, and chooses forwarders for them.

    Args:
        on_change: called when a member becomes unreachable, or reachable again.
    """

    def __init__(self, rpc: RpcEndpoint, clock: Clock, on_change: Callable[[], None]) -> None:
        self._rpc = rpc
        self._clock = clock
        self._on_change = on_change
        self._members: Mapping[MemberId, Address] = {}
        self._unreachable: dict[Address, float] = {}
        """The instant of the next connection attempt for each unreachable member."""
        self._turn = 0
        rpc.on_unreachable = self._add

    def follow(self, members: Mapping[MemberId, Address]) -> None:
        """Use the members of a new table."""
        self._members = members
        listed = dict.fromkeys(members.values())
        self._unreachable = {a: at for a, at in self._unreachable.items() if a in listed}

    def needed(self, address: Address) -> bool:
        """Return whether requests to a member have to be forwarded."""
        return address in self._unreachable

    def forwarder(self, address: Address, me: MemberId) -> Address | None:
        """Return the forwarder of the next request to a member; None to send it directly.

        The forwarders take turns, because some of them may not reach the member either.
        """
        if address not in self._unreachable:
            return None
        if self._rpc.is_connected(address):
            del self._unreachable[address]
            self._on_change()
            return None
        now = self._clock.monotonic()
        if now >= self._unreachable[address]:
            self._unreachable[address] = now + CONNECT_INTERVAL
            self._rpc.connect(address)
        others = [
            other
            for member, other in self._members.items()
            if member != me and other not in self._unreachable
        ]
        if not others:
            return None
        self._turn += 1
        return others[self._turn % len(others)]

    def _add(self, address: Address) -> None:
        if address in self._members.values():
            is_news = address not in self._unreachable
            self._unreachable[address] = self._clock.monotonic() + CONNECT_INTERVAL
            if is_news:
                self._on_change()


def serve_forwarding(
    rpc: RpcEndpoint,
    address_of: Callable[[MemberId], Address | None],
    kinds: Container[type],
    check_current: Callable[[], None],
    in_flight_max: int,
) -> None:
    """Forward requests of the types in `kinds` to members of the table.

    `check_current` raises if this member was stalled. Otherwise a write could take effect twice:

    1. A request waits here while this member is paused.
    2. Its caller retries elsewhere and gets a response.
    3. Other callers write the key.
    4. This member resumes and forwards the old request.
    """
    forwarded: set[asyncio.Future[Reply]] = set()

    def forward(message: ForwardRequest, peer: Peer) -> Awaitable[Reply]:
        check_current()
        request = decode_request(message.request)
        if type(request) not in kinds:
            raise RemoteProtocolError(f"{type(request).__name__} is not forwarded")
        address = address_of(MemberId(message.to))
        if address is None:
            raise UnavailableError(f"{message.to} is not a member")
        if len(forwarded) > in_flight_max // 4:  # The rest is for this member's own requests.
            raise OverloadedError(
                "forwarded requests take a quarter of limits.in_flight_max already"
            )
        call = rpc.call(address, request, timeout=message.timeout)
        forwarded.add(call)
        call.add_done_callback(forwarded.discard)
        return call

    rpc.register(ForwardRequest, forward)
