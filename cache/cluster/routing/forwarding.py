"""Requests to members that this process cannot reach: another member forwards them.

A firewall or a bad cable separates two that everybody else reaches. Gossip finds a way round it, so nobody is
declared dead, the table stays, and the requests of maps have to find one, too.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Mapping
from typing import Final

from cache.clock import Clock
from cache.cluster.ids import Address, MemberId
from cache.cluster.transport.rpc import Peer, RpcEndpoint
from cache.cluster.wire.encoding import decode_request
from cache.cluster.wire.messages import ForwardRequest, Reply
from cache.errors import RemoteProtocolError, UnavailableError

CONNECT_INTERVAL: Final = 2.0
"""Seconds between two attempts to reach a member directly again, while there are requests for it."""


class Detours:
    """Knows which members cannot be reached from here, and who is to forward requests to them.

    Args:
        on_change: called when requests to some member have to take another way.
    """

    def __init__(self, rpc: RpcEndpoint, clock: Clock, on_change: Callable[[], None]) -> None:
        self._rpc = rpc
        self._clock = clock
        self._on_change = on_change
        self._members: Mapping[MemberId, Address] = {}
        self._unreachable: dict[Address, float] = {}
        """Members that the last connection did not reach, and when to connect again."""
        self._turn = 0
        rpc.on_unreachable = self._add

    def follow(self, members: Mapping[MemberId, Address]) -> None:
        """Go by the members of another table."""
        self._members = members
        listed = dict.fromkeys(members.values())
        self._unreachable = {a: at for a, at in self._unreachable.items() if a in listed}

    def needed(self, address: Address) -> bool:
        """Return whether requests to a member have to be forwarded."""
        return address in self._unreachable

    def forwarder(self, address: Address, me: MemberId) -> Address | None:
        """Return who forwards the next request to a member; None to send it directly.

        Each call names another forwarder, because that one may not reach the member either.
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
) -> None:
    """Forward requests of these types to members of the table.

    `check_current` raises if this member was stalled. Otherwise a write could take effect twice: 1. A request
    waits here while this member stands still. 2. Its caller repeats it elsewhere, and has the answer.
    3. Others write. 4. This member goes on.
    """

    def forward(message: ForwardRequest, peer: Peer) -> Awaitable[Reply]:
        check_current()
        request = decode_request(message.request)
        if type(request) not in kinds:
            raise RemoteProtocolError(f"{type(request).__name__} is not forwarded")
        address = address_of(MemberId(message.to))
        if address is None:
            raise UnavailableError(f"{message.to} is no member")
        return rpc.call(address, request, timeout=message.timeout)

    rpc.register(ForwardRequest, forward)
