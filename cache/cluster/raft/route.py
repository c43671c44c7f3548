"""`LeaderRoute`: the way from a caller to the leader of a group, and the route of a member."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, Protocol

from cache.cluster.ids import Address
from cache.cluster.net.rpc import RpcEndpoint
from cache.cluster.raft.calls import CallOutcome
from cache.cluster.raft.founding import NO_GROUP
from cache.cluster.raft.host import RaftHost
from cache.cluster.raft.messages import (
    CallDatabase,
    CallGroup,
    FindGroup,
    GroupReply,
    GroupRequest,
    GroupView,
    ReplicaId,
)
from cache.cluster.raft.reports import explain_outage
from cache.errors import (
    ClosedError,
    IndeterminateError,
    NoQuorumError,
    OverloadedError,
    RejectedError,
    RemoteProtocolError,
)

QUERIED_MAX: Final = 8
"""Number of members that one search for the leader queries."""


class LeaderRoute(Protocol):
    """Finds the leader of one group, and sends it single attempts. It has no session, and never retries."""

    @property
    def uuid(self) -> bytes:
        """The known group, or `NO_GROUP`."""
        ...

    def on_given_up(self, hook: Callable[[], object]) -> None:
        """Call `hook` when the known group is given up."""
        ...

    async def find(self, timeout: float) -> bool:
        """Return whether the group and its leader are known. If not, search for `timeout` seconds first."""
        ...

    async def send(
        self, request: GroupRequest, timeout: float, *, follows_hint: bool
    ) -> GroupReply:
        """Send `request` to the known leader, and return its reply.

        Args:
            request: the attempt.
            timeout: seconds to wait for the reply.
            follows_hint: whether to believe a former leader that names another one, instead of searching.

        Raises:
            RejectedError: the request was not applied.
            IndeterminateError, ClosedError: it may be applied.
        """
        ...

    async def await_leader(self, timeout: float) -> None:
        """Wait until the leader of a later term becomes known, at most `timeout` seconds."""
        ...

    def explain_outage(self) -> str:
        """Return a text that explains why the group does not respond."""
        ...


class LongPolls:
    """Counts the long polls that share a process's connections to the leaders."""

    def __init__(self) -> None:
        self.count = 0

    @contextmanager
    def holding(self, seconds: float) -> Iterator[None]:
        """Count a long poll of `seconds`. The leader continues it even if the caller is cancelled."""

        def release() -> None:
            self.count -= seconds > 0

        self.count += seconds > 0
        is_abandoned = False
        try:
            yield
        except asyncio.CancelledError:
            is_abandoned = seconds > 0
            raise
        finally:
            if is_abandoned:
                asyncio.get_running_loop().call_later(seconds, release)
            else:
                release()


class DirectRoute:
    """The `LeaderRoute` of a member, which knows the other members and may lead the group itself."""

    def __init__(self, name: str, host: RaftHost, rpc: RpcEndpoint) -> None:
        self._group = host.group(name)
        self._host = host
        self._rpc = rpc
        self._queried_count = 0

    @property
    def uuid(self) -> bytes:
        """See `LeaderRoute`."""
        return self._group.witness.known

    @property
    def address(self) -> Address | None:
        """The address of the known leader's member, if that is live."""
        leader = self._group.leader
        return None if leader is None else self._host.directory.address_of(leader)

    def on_given_up(self, hook: Callable[[], object]) -> None:
        """See `LeaderRoute`."""
        self._group.on_given_up = hook

    def explain_outage(self) -> str:
        """See `LeaderRoute`."""
        return explain_outage(self._host, self._group.name)

    async def await_leader(self, timeout: float) -> None:
        """See `LeaderRoute`."""
        await self._group.await_leader(timeout)

    async def find(self, timeout: float) -> bool:
        """See `LeaderRoute`."""
        group = self._group
        group.note_local_leader()
        if timeout > 0 and (group.leader is None or self.uuid == NO_GROUP):
            await self._search(timeout)
        return group.leader is not None and self.uuid != NO_GROUP

    async def send(
        self, request: GroupRequest, timeout: float, *, follows_hint: bool
    ) -> GroupReply:
        """See `LeaderRoute`."""
        group = self._group
        group.note_local_leader()
        if (leader := group.leader) is None:
            return GroupReply(CallOutcome.NOT_LEADER)
        try:
            reply = await self._send_to(leader, request, timeout)
        except (IndeterminateError, ClosedError, RejectedError) as error:
            if not isinstance(error, OverloadedError):
                group.discard_leader(leader)
            raise
        if reply.outcome in (CallOutcome.NOT_LEADER, CallOutcome.NO_GROUP):
            group.discard_leader(leader)
            if follows_hint and reply.leader and reply.leader != leader:
                group.redirect(ReplicaId(reply.leader))
        return reply

    async def _send_to(
        self, leader: ReplicaId, request: GroupRequest, timeout: float
    ) -> GroupReply:
        group = self._group
        if leader == group.me:
            if isinstance(request, CallGroup):
                return await group.call(request)
            if isinstance(request, CallDatabase):
                return await group.call_database(request)
            return await group.query(request)
        if (address := self.address) is None:
            raise NoQuorumError(f"the leader {leader} is not a live member")
        sent = self._rpc.call(address, request, timeout=timeout)
        with group.awaiting(leader, sent):
            reply = await sent
        if not isinstance(reply, GroupReply):
            raise RemoteProtocolError(f"expected a GroupReply, received {type(reply).__name__}")
        return reply

    async def _search(self, timeout: float) -> None:
        """Query some members for the leader; return when one names it or all have finished."""
        group = self._group
        status = group.status()
        if status is not None and status.leader is not None:
            group.note_leader(status.leader, status.term)
            return
        group.want()
        me = self._host.directory.me
        members = [one for one in self._host.directory.eligible_voters() if one.id != me]
        start = self._queried_count % max(1, len(members))
        self._queried_count += QUERIED_MAX
        queried = [*members[start:], *members[:start]][:QUERIED_MAX]
        if members and group.witness.known == NO_GROUP:
            founder = min(members, key=lambda one: one.id)
            queried = [founder, *(one for one in queried if one is not founder)]
        request = FindGroup(group.name, is_wanted=True)
        waiting = [self._rpc.call(one.address, request, timeout=timeout) for one in queried]
        try:
            while waiting and group.leader is None:
                with group.awaiting(None, *waiting):
                    await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
                for future in [one for one in waiting if one.done()]:
                    waiting.remove(future)
                    view = None if future.exception() is not None else future.result()
                    if isinstance(view, GroupView):
                        group.learn(view)
        finally:
            # Retrieve every error, even after a cancellation, because asyncio would log it otherwise.
            for future in waiting:
                if not future.cancel():
                    future.exception()
