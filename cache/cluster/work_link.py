"""`WorkLink`: the services that a node lends to the applications of `cache.durable`."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, Final, Protocol

import msgspec

from cache.cluster.client.messages import Called, CallShard
from cache.cluster.config import ClusterConfig
from cache.cluster.consistent.consistent import Consistent
from cache.cluster.consistent.state.commands import EvictOwner
from cache.cluster.environment import Environment
from cache.cluster.ids import Address
from cache.cluster.membership.messages import StreamPing
from cache.cluster.membership.service import MembershipService
from cache.cluster.relay.inboxes import Inboxes
from cache.cluster.relay.messages import FindDead, FoundDead
from cache.cluster.transport.rpc import Peer, RpcEndpoint
from cache.errors import CacheError, ConfigError, NotOwnerError, RemoteProtocolError

PING_TIMEOUT: Final = 1.0
"""Seconds in which a member that is not in the list can show that it is alive."""

BOARD_TIMEOUT: Final = 60.0
"""Seconds in which a worker responds to the dashboard. It may have to read all stored work."""

ShardHandler = Callable[[bytes], Awaitable[Called]]


def split_address(address: Address) -> tuple[Address, str]:
    """Return the member's address and the name of a worker at `HOST:PORT/WORKER`. A node has no name here."""
    member, _, worker = address.partition("/")
    return Address(member), worker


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


class _WorkerBoard:
    """The `WorkSource` of a worker. A request names a method and its arguments."""

    # Any: JSON values.

    def __init__(self, inboxes: Inboxes, worker: str) -> None:
        self._inboxes = inboxes
        self._worker = worker

    async def read(self, name: str, query: Mapping[str, Any]) -> Any:
        return await self._call("read", name, dict(query))

    async def change(self, action: str, body: Mapping[str, Any]) -> str:
        return str(await self._call("change", action, dict(body)))

    async def _call(self, *request: object) -> Any:
        encoded = msgspec.json.encode(request)
        try:
            result = await self._inboxes.call(
                self._worker, encoded, BOARD_TIMEOUT, is_for_board=True
            )
        except RemoteProtocolError as error:  # A `ConfigError` arrives as this.
            raise ConfigError(str(error)) from error
        return msgspec.json.decode(result)


class WorkLink:
    """Gives the applications of a node and of its workers the network, Raft and the knowledge of deaths."""

    def __init__(
        self,
        config: ClusterConfig,
        environment: Environment,
        rpc: RpcEndpoint,
        membership: MembershipService,
        consistent: Consistent,
    ) -> None:
        self.config = config
        self.environment = environment
        self.consistent = consistent
        self.calls = ShardCalls(rpc)
        self.own_board: WorkSource | None = None
        """The work of the application that runs on this node."""
        self.listeners: list[Callable[[], None]] = []
        """Called when the members change."""
        self._membership = membership
        self._numbers = itertools.count(1)
        self._inboxes = Inboxes(
            rpc, environment.seed("calls"), config.limits.send_buffer_bytes_max, self._evict
        )
        rpc.register(FindDead, self._on_find_dead)
        membership.subscribe(self._members_changed)

    @property
    def board(self) -> WorkSource | None:
        """The work that the HTTP port shows: that of this node, or else that of one of its workers."""
        if self.own_board is None and (worker := self._inboxes.with_board()) is not None:
            return _WorkerBoard(self._inboxes, worker)
        return self.own_board

    def new_name(self) -> str:
        """Return a name for a member of an application on this node: its id, a slash and a number."""
        return f"{self._membership.local().id}/{next(self._numbers)}"

    async def find_dead(self, addresses: Mapping[str, Address]) -> list[str]:
        """Return the names of the dead among the members of an application, given their addresses.

        One is dead if its node is not in the member list, and does not respond either. The list alone may be
        outdated: after a split has healed, it lacks the members of the other side. A worker's node is
        whichever has its address, and only that node knows whether the worker itself has ended.
        """
        members, own = self._membership.members(), self._membership.local().address
        listed = {one.id for one in members} | {one.address for one in members}
        dead: list[str] = []
        unlisted: dict[tuple[Address, str], list[str]] = {}
        for name, full in addresses.items():
            (address, worker), node = split_address(full), name.rpartition("/")[0]
            if (node or address) not in listed:
                unlisted.setdefault((address, node), []).append(name)
            elif worker and address == own and worker not in self._inboxes:
                dead.append(name)
        responses = await asyncio.gather(*itertools.starmap(self._responds, unlisted))
        for names, has_responded in zip(unlisted.values(), responses, strict=True):
            dead += [] if has_responded else names
        return dead

    async def _responds(self, address: Address, node: str) -> bool:
        """Return whether `node` listens at `address`; with an empty `node`, whether any does."""
        try:
            await self.calls.rpc.call(address, StreamPing(node), timeout=PING_TIMEOUT, anybody=True)
        except CacheError as error:
            return not node and isinstance(error, RemoteProtocolError)
        return True

    async def _on_find_dead(self, message: FindDead, _: Peer) -> FoundDead:
        addresses = {name: Address(address) for name, address in message.addresses.items()}
        return FoundDead(await self.find_dead(addresses))

    def _evict(self, application: str, worker: str) -> None:
        """Free the shards of a worker whose connection has ended. If it is alive, it joins again."""
        with suppress(ConfigError):  # No application can have that name.
            access = self.consistent._access("app", application)
            access.context.settle(EvictOwner(access.name, worker))

    def _members_changed(self) -> None:
        self._inboxes.wake_all()
        for listener in self.listeners:
            listener()
