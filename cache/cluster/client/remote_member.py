"""`RemoteMember`: a client's requests to one chosen member. `gateway.py` handles them there.

The command line, the demo and the test cluster use it to see the cluster as that member does. They need to
reach no other member.
"""

from __future__ import annotations

from typing import Any, Final, Literal

import msgpack

from cache.cluster.client.messages import Called, CallMap, Drain, Inspect, Inspected
from cache.cluster.ids import Address
from cache.cluster.membership.join_messages import ReviewJoins
from cache.cluster.net.messages import Request
from cache.cluster.net.rpc import RpcEndpoint
from cache.cluster.placement.messages import Forget
from cache.errors import CodecError, ConfigError, RemoteProtocolError
from cache.values.msgpack_extensions import pack as pack_value
from cache.values.msgpack_extensions import unpack as unpack_value

CALL_TIMEOUT: Final = 10.0
"""Seconds a call may take. This exceeds a member's default `operation_timeout`, so that its error arrives."""

DRAIN_TIMEOUT: Final = 35.0
"""Seconds to wait for a drain result. This exceeds a member's default `leave_timeout`."""


class RemoteMember:
    """One member, as a client calls it; get one from `ClusterClient.member`.

    Methods raise the member's errors (`RejectedError`: not applied; `IndeterminateError`: may have been
    applied). They raise `UnavailableError` if the member cannot be reached, and `JoinRefusedError` if the
    cluster name, secret or protocol version differs.
    """

    def __init__(self, rpc: RpcEndpoint, address: Address, timeout: float) -> None:
        self.address = address
        self._rpc = rpc
        self._timeout = timeout

    def __repr__(self) -> str:
        return f"<RemoteMember {self.address}>"

    async def call(self, map_name: str, method: str, **arguments: object) -> Any:
        """Run a method of `Cache` on the member. Omitted arguments take the member's defaults."""
        # Any: what the map's method returns.
        return await self._request(
            CallMap(map_name, method, pack(arguments)), Called, self._timeout
        )

    async def inspect(self, what: str) -> Any:
        """Return a report of the member about itself. `Node.inspect` lists the values of `what`."""
        # Any: MessagePack values.
        return await self._request(Inspect(what), Inspected, self._timeout)

    async def review_joins(
        self, action: Literal["pending", "approve", "reject"], name: str = ""
    ) -> Any:  # Any: a bool, or the fields of each `JoinRequest`
        """Call `Node.pending`, `Node.approve` or `Node.reject` on the member.

        Raises:
            ConfigError: the member does not have `admit="ask"`.
        """
        try:
            return await self._request(ReviewJoins(action, name), Inspected, self._timeout)
        except RemoteProtocolError as error:
            raise ConfigError(f'{self.address} has no requests: it needs admit="ask"') from error

    async def drain(self, *, timeout: float = DRAIN_TIMEOUT) -> dict[str, Any]:
        """Make the member migrate its data and leave; return the drain result.

        Raises:
            UnavailableError: the member that responds advertises another address, or rejects this client.
            NoQuorumError: the other members would lose their quorum.
        """
        # Any: the fields of `DrainReceipt`.
        result: dict[str, Any] = await self._request(Drain(), Inspected, timeout)
        return result

    async def forget(self, address: str, *, keep_entries: bool = False) -> None:
        """Call `Node.forget` on the member."""
        request = Forget(Address(address), keep_entries)
        await self._rpc.call(self.address, request, timeout=DRAIN_TIMEOUT, anybody=True)

    async def _request(
        self, request: Request, expected: type[Called | Inspected], timeout: float
    ) -> Any:
        # An operator may use a host name or a forwarded port, but must not drain the wrong member.
        anybody = not isinstance(request, Drain)
        reply = await self._rpc.call(self.address, request, timeout=timeout, anybody=anybody)
        if not isinstance(reply, expected):
            raise RemoteProtocolError(
                f"{self.address} responded to {type(request).__name__} with {type(reply).__name__}"
            )
        return unpack(reply.result)


def pack(value: object) -> bytes:
    """Encode the arguments or the result of a request."""
    try:
        return pack_value(value)
    except (TypeError, ValueError, OverflowError) as error:
        raise CodecError(f"a value cannot be encoded as MessagePack: {error}") from error


def unpack(packed: bytes) -> Any:  # Any: MessagePack values
    """Decode the output of `pack`."""
    try:
        return unpack_value(packed)
    except (TypeError, ValueError, msgpack.exceptions.UnpackException) as error:
        raise RemoteProtocolError(f"the peer sent invalid MessagePack: {error}") from error
