"""`WorkLink`: the services that a node lends to the applications of `cache.durable`."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, Protocol

from cache.cluster.client.messages import Called, CallShard
from cache.cluster.consistent.access import GroupAccess
from cache.cluster.consistent.consistent import Consistent
from cache.cluster.environment import Environment
from cache.cluster.ids import Address, MemberId
from cache.cluster.membership.messages import StreamPing
from cache.cluster.membership.service import MembershipService
from cache.cluster.transport.rpc import Peer, RpcEndpoint
from cache.cluster.wire.messages import Done
from cache.errors import ConfigError, NotOwnerError

PING_TIMEOUT: Final = 1.0
"""Seconds in which a member that is not in the list can show that it is alive."""

ShardHandler = Callable[[bytes], Awaitable[Called]]


class ShardCalls:
    """Carries the requests between the members of applications, over one endpoint."""

    def __init__(self, rpc: RpcEndpoint) -> None:
        self.rpc = rpc
        self._handlers: dict[str, ShardHandler] = {}
        rpc.register(CallShard, self._on_call)

    def serve(self, application: str, handler: ShardHandler) -> None:
        """Pass the requests for `application` to `handler`.

        Raises:
            ConfigError: the application has a handler.
        """
        if application in self._handlers:
            raise ConfigError(
                f"an app named {application!r} already runs on this node; give one of them another name="
            )
        self._handlers[application] = handler

    def withdraw(self, application: str, handler: ShardHandler) -> None:
        """Undo `serve`. Idempotent."""
        if self._handlers.get(application) == handler:
            del self._handlers[application]

    def _on_call(self, call: CallShard, _: Peer) -> Awaitable[Called]:
        if (handler := self._handlers.get(call.application)) is None:
            raise NotOwnerError(f"the app {call.application!r} does not run at {self.rpc.address}")
        return handler(call.request)


class WorkSource(Protocol):
    """Durable work as the dashboard shows and changes it. A `ConfigError` means that there is none."""

    # Any: JSON values.

    async def read(self, name: str, query: Mapping[str, Any]) -> Any:
        """Return the response of the endpoint `name`."""

    async def change(self, action: str, body: Mapping[str, Any]) -> str:
        """Retry, cancel or signal runs; return a sentence on the result, or raise `ConfigError`."""


class WorkLink:
    """Gives an application the node's network, its Raft groups and its knowledge of deaths."""

    def __init__(
        self,
        environment: Environment,
        calls: ShardCalls,
        membership: MembershipService,
        consistent: Consistent,
    ) -> None:
        self.environment = environment
        """The node's environment, with the time that the members agree on as its wall clock."""
        self.calls = calls
        self.board: WorkSource | None = None
        """The work of the application that runs on this node, for the HTTP port."""
        self._membership = membership
        self._consistent = consistent
        self.next_number = itertools.count(1).__next__
        """Returns a number that no other member of an application on this node has."""

    def access(self, application: str) -> GroupAccess:
        """Return a handle of the group that stores an application's work."""
        return self._consistent._access("app", application)

    async def find_dead(self, members: Mapping[MemberId, Address]) -> set[MemberId]:
        """Return those of `members` that are not in the member list, and do not respond either.

        The list alone may be outdated: after a split has healed, it lacks the members of the other side.
        """
        listed, call = {one.id for one in self._membership.members()}, self.calls.rpc.call
        pings = {
            member: call(address, StreamPing(target=member), timeout=PING_TIMEOUT, anybody=True)
            for member, address in members.items()
            if member not in listed
        }
        replies = await asyncio.gather(*pings.values(), return_exceptions=True)
        return {one for one, reply in zip(pings, replies, strict=True) if reply != Done()}
