"""The connections of a command to the members of a cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Literal

from cache.cli.options import Target
from cache.cluster.ids import STORE, Address
from cache.cluster.monitoring.observer import Observer
from cache.errors import ClosedError, IndeterminateError, JoinRefusedError, UnavailableError

if TYPE_CHECKING:
    from cache.cli.connections import MemberConnections
    from cache.cli.visit import Visit
    from cache.cluster.client.remote_member import RemoteMember
    from cache.values.keys import Key

# Any: MessagePack values, in this whole module.

MEMBER_TIMEOUT: Final = 3.0
"""Longest wait in seconds for one of several members, so that a frozen one does not delay the output."""

NO_RESPONSE: Final = (UnavailableError, IndeterminateError, JoinRefusedError)
"""The errors of a member that is absent, does not respond, or belongs to another cluster."""


class TargetMembers:
    """Reaches the member at `target.at`, or an application: its workers with `peers`, or else its store."""

    def __init__(self, target: Target, *, member_timeout: float = MEMBER_TIMEOUT) -> None:
        self._target = target
        self._member_timeout = min(member_timeout, target.timeout)
        self._connections: MemberConnections | None = None
        self._visit: Visit | None = None
        self.observer = Observer(self.inspect, self._seeds)

    async def first(self) -> RemoteMember | Visit:
        """Return the first member that responds.

        Raises:
            CacheError: the error of the last member: one of `NO_RESPONSE`, or `ClosedError` if it is starting
                or stopping.
        """
        problem: Exception = UnavailableError("no worker has joined")
        seeds, timeout = self._seeds(), self._target.timeout
        for address in seeds:
            member = self._member(
                address, timeout if address == seeds[-1] else self._member_timeout
            )
            try:
                await member.inspect("status")
            except (*NO_RESPONSE, ClosedError) as error:
                problem = error
            else:
                return self._member(address, timeout)
        raise problem

    async def review(self, action: Literal["pending", "approve", "reject"], name: str) -> Any:
        """List or decide requests to join, at any member that the observer knows."""
        await self.observer.first_status()
        member = self._member(self.observer.seed, self._target.timeout)
        return await member.review_joins(action, name)

    async def delete(self, map_name: str, key: Key) -> bool:
        """Delete an entry at the first member that responds; return whether it was there."""
        return bool(await (await self.first()).call(map_name, "delete", key=key))

    async def close(self) -> None:
        """Close the connections."""
        if self._connections is not None:
            await self._connections.close()

    def _seeds(self) -> list[Address]:
        return list(map(Address, self._target.find())) or [STORE] * self._target.is_on_host()

    async def inspect(self, address: Address, what: str) -> Any:
        """Return the report `what` of the member at `address`. Raises `CacheError` if it does not respond."""
        return await self._member(address, self._member_timeout).inspect(what)

    def _member(self, address: Address, timeout: float) -> RemoteMember | Visit:
        target = self._target
        if address == STORE and target.app is not None:
            from cache.cli.visit import Visit

            self._visit = self._visit or Visit(target.app, target.directory, target.timeout)
            return self._visit
        from cache.cli.connections import MemberConnections

        self._connections = self._connections or MemberConnections(
            cluster_name=target.cluster_name, secret=target.secret, tls=target.tls
        )
        return self._connections.member(address, timeout=timeout)
