"""The services that a node lends to the applications of `cache.durable`, which it loads on first use."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import TYPE_CHECKING, Final

from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address
from cache.cluster.membership.service import MembershipService
from cache.cluster.net.environment import Environment
from cache.cluster.net.rpc import Peer, RpcEndpoint
from cache.cluster.raft.hosted_group import HostedGroup
from cache.cluster.raft.messages import CallDatabase
from cache.cluster.raft.relay_messages import Attend, Attended, FindWorker, FoundWorker
from cache.consistent.consistent import Consistent
from cache.errors import CacheError, RemoteProtocolError
from cache.ports.http.work.source import WorkSource
from cache.runtime.scope import Scope

if TYPE_CHECKING:
    from cache.database.raft.leader import DatabaseLeader

PING_TIMEOUT: Final = 1.0
"""Seconds in which a member that is not in the list can show that it is alive."""


class Attendance:
    """Knows the living workers of this member, and asks other members for theirs.

    A worker's name begins with the address of its member and a slash.
    """

    def __init__(self, rpc: RpcEndpoint, membership: MembershipService) -> None:
        self.application: str | None = None
        """The application of the latest worker."""
        self._rpc, self._membership = rpc, membership
        self._connections: dict[str, str] = {}
        """The `Peer.key` of each worker. It is empty for those in this process."""
        rpc.register(Attend, lambda message, peer: Attended(self.attend(message, peer.key)))
        rpc.register(FindWorker, lambda find, _: FoundWorker(find.worker in self._connections))
        rpc.on_client_gone.append(self._on_client_gone)

    def attend(self, message: Attend, connection: str = "") -> Address:
        """Note that a worker lives or leaves; return the address of this member."""
        if message.is_leaving:
            self._connections.pop(message.worker, None)
        elif message.worker:
            self._connections[message.worker], self.application = connection, message.application
        return self._membership.local().address

    async def is_dead(self, worker: str) -> bool:
        """Return whether a worker's member lacks it, or is itself dead.

        A member is dead if it is not in the list, and does not respond either. The list alone may be
        outdated: after a split has healed, it lacks the members of the other side.
        """
        address = Address(worker.partition("/")[0])
        if address == self._membership.local().address:
            return worker not in self._connections
        try:
            reply = await self._rpc.call(
                address, FindWorker(worker), timeout=PING_TIMEOUT, anybody=True
            )
        except CacheError:
            return all(one.address != address for one in self._membership.members())
        return reply == FoundWorker(is_present=False)

    def _on_client_gone(self, peer: Peer) -> None:
        self._connections = {
            name: key for name, key in self._connections.items() if key != peer.key
        }


class Databases:
    """Serves the databases of the groups that this node leads."""

    def __init__(
        self, config: ClusterConfig, environment: Environment, attendance: Attendance, scope: Scope
    ) -> None:
        self._arguments = (
            config,
            environment,
            attendance.is_dead,
            environment.seed("tickets"),
            scope,
        )
        self._leaders: dict[str, DatabaseLeader] = {}

    def serve(self, group: HostedGroup, message: CallDatabase) -> Awaitable[bytes]:
        """See `HostContext.serve`."""
        leader = self._leaders.get(message.name)
        if leader is None or not leader.leads:
            from cache.database.raft.leader import DatabaseLeader  # noqa: PLC0415  Most nodes have no jobs.
            from cache.upgrades.jobs.convert import convert  # noqa: PLC0415

            self._leaders = {name: one for name, one in self._leaders.items() if one.leads}
            leader = self._leaders[message.name] = DatabaseLeader(
                group, message.name, *self._arguments, convert
            )
        if leader.group is not group:
            raise RemoteProtocolError(f"group {group.name} does not hold {message.name!r}")
        return leader.serve(message)


class WorkLink:
    """Connects an application in the process of a node to that node."""

    def __init__(
        self,
        config: ClusterConfig,
        environment: Environment,
        consistent: Consistent,
        attendance: Attendance,
        scope: Scope,
    ) -> None:
        self.config, self.environment, self.consistent = config, environment, consistent
        self.rng = environment.seed("jobs")
        self._attendance, self._scope = attendance, scope
        self._boards: dict[str, WorkSource] = {}

    async def attend(self, message: Attend, timeout: float) -> Address:
        """Tell the member that a worker lives or leaves; return the member's address."""
        return self._attendance.attend(message)

    @property
    def board(self) -> WorkSource | None:
        """The work that the HTTP port shows: that of the latest worker of this member."""
        if (name := self._attendance.application) is None:
            return None
        if name not in self._boards:
            from cache.ports.http.work.member_board import MemberBoard  # noqa: PLC0415  Most nodes have no jobs.

            self._boards[name] = MemberBoard(self, name, self._scope)
        return self._boards[name]
