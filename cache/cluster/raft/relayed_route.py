"""`RelayedRoute`: a worker's way to the leader of a group, which its member finds for it.

Commands and reads go straight to the address that the member has named. After a failure there they go through
the member, which thereby notices a lost leader and searches. So do long polls, which the member limits, and
requests for a database, which cannot be repeated.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from cache.cluster.ids import Address
from cache.cluster.net.messages import Reply, Request
from cache.cluster.raft.calls import CallOutcome
from cache.cluster.raft.founding import NO_GROUP
from cache.cluster.raft.messages import CallGroup, GroupReply, GroupRequest, QueryGroup
from cache.cluster.raft.relay_messages import GroupLocated, LocateGroup, RelayToLeader
from cache.errors import ClosedError, IndeterminateError, RejectedError, RemoteProtocolError
from cache.runtime.asyncio_cleanup import time_limit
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
        self._leader = ""
        """The latest address that the member has named."""
        self._is_direct = False
        """Whether to use that address."""
        self._direct_calls: dict[asyncio.Timeout, None] = {}
        """Each ends a pending call to that address."""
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
        is_brief = type(request) is CallGroup or (type(request) is QueryGroup and not request.wait)
        leader = self._leader
        try:
            if is_brief and self._is_direct:
                reply = await self._send_to_leader(request, timeout + HOP_TIMEOUT)
            else:
                reply = await self._send(None, RelayToLeader(request), timeout + HOP_TIMEOUT)
        except (RejectedError, IndeterminateError, ClosedError) as error:
            self._has_leader, self._outage = False, str(error)
            self._is_direct = self._is_direct and self._leader != leader
            raise
        reply = expect(reply, GroupReply)
        if reply.outcome in (CallOutcome.NOT_LEADER, CallOutcome.NO_GROUP):
            self._has_leader = False
            self._is_direct = self._is_direct and self._leader != leader
        return reply

    async def _send_to_leader(self, request: GroupRequest, timeout: float) -> Reply:
        """Stop waiting when the member names another leader, because the former one may hang."""
        limit = time_limit(None)
        try:
            async with limit:
                self._direct_calls[limit] = None
                return await self._send(Address(self._leader), request, timeout)
        except TimeoutError:
            if not limit.expired():
                raise
            raise IndeterminateError(f"the member at {self._leader} leads instead") from None
        finally:
            self._direct_calls.pop(limit, None)

    async def _locate(self, hold: float, timeout: float) -> bool:
        """Adopt the member's view of the group; return whether the member has responded."""
        request = LocateGroup(self._name, self.uuid, self._leader, hold, timeout)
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
        if found.leader not in ("", self._leader):
            self._leader, self._is_direct = found.leader, True
            while self._direct_calls:
                self._direct_calls.popitem()[0].reschedule(0)
        if self.uuid != NO_GROUP and not self._is_watching:
            self._is_watching = True
            self._scope.spawn_if_open(self._watch(), name=f"watch.{self._name}")
        return True

    async def _watch(self) -> None:
        """Learn at once of a new leader, or that the group is given up: the next may grant the same locks."""
        while True:
            if await BACKGROUND.run(lambda: self._locate(WATCH_HOLD, 0.0)):
                self._is_direct = bool(self._leader)  # An address that has failed gets another try.
            else:
                await asyncio.sleep(BACKGROUND.longest)
