"""`RelayedRoute`: a worker's way to the leader of a group, through its member."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from cache.cluster.ids import Address
from cache.cluster.raft.calls import Outcome
from cache.cluster.raft.founding import NO_GROUP
from cache.cluster.raft.messages import GroupReply, GroupRequest
from cache.cluster.relay.messages import GroupLocated, LocateGroup, RelayToLeader
from cache.cluster.wire.registry import Reply, Request
from cache.errors import ClosedError, IndeterminateError, RejectedError, RemoteProtocolError
from cache.runtime.retries import BACKGROUND
from cache.runtime.scope import Scope

Send = Callable[[Address | None, Request, float], Awaitable[Reply]]
"""Sends a request once, with a timeout in seconds. The address None means the member of this host."""

HOP_TIMEOUT: Final = 0.25
"""Seconds that a worker waits longer than its member, whose error says more than a timeout."""

WATCH_HOLD: Final = 10.0
"""Seconds that one long poll of a worker waits at its member."""

R = TypeVar("R")


def expect(reply: Reply, kind: type[R]) -> R:
    """Return `reply`, or raise `RemoteProtocolError` if it is not of that kind."""
    if not isinstance(reply, kind):
        raise RemoteProtocolError(f"expected a {kind.__name__}, received {type(reply).__name__}")
    return reply


class RelayedRoute:
    """The `Route` of a process that is no member."""

    def __init__(self, name: str, send: Send, scope: Scope) -> None:
        self.uuid = NO_GROUP
        """See `Route`. It stays while a member that has restarted knows no group."""
        self._name = name
        self._send = send
        self._scope = scope
        self._has_leader = self._is_watching = False
        self._outage = "this host's member does not respond"
        self._on_given_up: Callable[[], object] = lambda: None

    def on_given_up(self, hook: Callable[[], object]) -> None:
        """See `Route`."""
        self._on_given_up = hook

    def explain_outage(self) -> str:
        """See `Route`."""
        return self._outage

    async def find(self, timeout: float) -> bool:
        """See `Route`."""
        if not self._has_leader:
            await self._locate(0.0, max(0.0, timeout))
        return self._has_leader

    async def await_leader(self, timeout: float) -> None:
        """See `Route`."""
        if not await self._locate(timeout, 0.0):
            await asyncio.sleep(timeout)

    async def send(
        self, request: GroupRequest, timeout: float, *, follows_hint: bool
    ) -> GroupReply:
        """See `Route`. The member follows no hint, and searches instead."""
        try:
            reply = await self._send(None, RelayToLeader(request), timeout + HOP_TIMEOUT)
        except (RejectedError, IndeterminateError, ClosedError) as error:
            self._has_leader, self._outage = False, str(error)
            raise
        reply = expect(reply, GroupReply)
        if reply.outcome in (Outcome.NOT_LEADER, Outcome.NO_GROUP):
            self._has_leader = False
        return reply

    async def _locate(self, hold: float, timeout: float) -> bool:
        """Adopt the member's view of the group; return whether the member has responded."""
        request = LocateGroup(self._name, self.uuid, hold, timeout)
        try:
            reply = await self._send(None, request, hold + timeout + HOP_TIMEOUT)
        except (RejectedError, IndeterminateError, ClosedError) as error:
            self._has_leader, self._outage = False, f"this host's member does not respond: {error}"
            return False
        found = expect(reply, GroupLocated)
        is_over = found.is_given_up and request.uuid == self.uuid
        if is_over or found.uuid not in (NO_GROUP, self.uuid):
            self.uuid = found.uuid
            self._on_given_up()
        self._has_leader, self._outage = found.has_leader, found.outage
        if self.uuid != NO_GROUP and not self._is_watching:
            self._is_watching = True
            self._scope.spawn_if_open(self._watch(), name=f"watch.{self._name}")
        return True

    async def _watch(self) -> None:
        """Learn at once when the group is given up, because the next group may grant the same locks."""
        while True:
            if not await BACKGROUND.run(lambda: self._locate(WATCH_HOLD, 0.0)):
                await asyncio.sleep(BACKGROUND.longest)
