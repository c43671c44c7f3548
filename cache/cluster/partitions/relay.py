"""Sends requests about tables through a third member when the direct link is down.

Gossip routes around one broken link, so neither end is declared dead. If one end is the coordinator, the
other could neither report an unreachable backup nor receive a table, and its writes would fail.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from cache.cluster.ids import MemberId
from cache.cluster.membership.members import Member
from cache.cluster.membership.service import MembershipService
from cache.cluster.partitions.messages import RelayRequest
from cache.cluster.transport.rpc import Peer, RpcEndpoint
from cache.cluster.wire.encoding import decode_request, encode_message
from cache.cluster.wire.registry import Reply, Request
from cache.errors import CacheError, RemoteProtocolError, UnavailableError


class TableRelay:
    """Calls other members, and serves `handlers` to them, directly or through a third member."""

    def __init__(
        self,
        rpc: RpcEndpoint,
        membership: MembershipService,
        handlers: Mapping[type, Callable[[Any, Peer], Reply | Awaitable[Reply]]],  # Any: by its key
    ) -> None:
        self._rpc = rpc
        self._membership = membership
        self._me = membership.local().id
        self._handlers = handlers
        self._failures: dict[MemberId, int] = {}
        """Failed calls to each member. The count selects the route: direct, then each other member."""
        for kind, handler in handlers.items():
            rpc.register(kind, handler)
        rpc.register(RelayRequest, self._on_relay)

    async def call(self, member: Member, request: Request, timeout: float) -> Reply:
        """Send `request` once, and raise as `RpcEndpoint.call`. After a failure the next route is used."""
        address, failures = member.address, self._failures.get(member.id, 0)
        if self._rpc.is_connected(address):
            self._failures.pop(member.id, None)
            failures = 0
        elif failures:
            others = [
                one for one in self._membership.members() if one.id not in (self._me, member.id)
            ]
            if route := failures % (1 + len(others)):
                self._rpc.connect(address)  # The link may work again.
                address = others[route - 1].address
                request = RelayRequest(self._me, member.id, timeout, encode_message(request))
        try:
            return await self._rpc.call(address, request, timeout=timeout)
        except CacheError:
            known = self._membership.member
            self._failures = {one: count for one, count in self._failures.items() if known(one)}
            self._failures[member.id] = failures + 1
            raise

    def _on_relay(self, message: RelayRequest, peer: Peer) -> Reply | Awaitable[Reply]:
        if peer.member is None:
            raise RemoteProtocolError("only members may relay requests about tables")
        if message.to == self._me:
            request = decode_request(message.request)
            if type(request) not in self._handlers:
                raise RemoteProtocolError(f"{type(request).__name__} is not relayed")
            return self._handlers[type(request)](request, Peer(MemberId(message.sender), None))
        member = self._membership.member(MemberId(message.to))
        if member is None or peer.member != message.sender:  # A request is relayed at most once.
            raise UnavailableError(f"{self._me} cannot relay to {message.to}")
        return self._rpc.call(member.address, message, timeout=message.timeout)
