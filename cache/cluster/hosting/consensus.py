"""The consensus service of a node: its groups, their callers and the storage of their logs."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from cache.cluster.config import ClusterConfig
from cache.cluster.config.siblings import Siblings
from cache.cluster.hosting.work_link import Attendance, Databases
from cache.cluster.membership.discovery.hosts import majority_of
from cache.cluster.membership.service import MembershipService
from cache.cluster.net.environment import Environment
from cache.cluster.net.rpc import RpcEndpoint
from cache.cluster.raft.files import files_of
from cache.cluster.raft.giving_up import GivingUp
from cache.cluster.raft.host import RaftHost, group_of
from cache.cluster.raft.relay import GroupRelay
from cache.cluster.raft.reports import info
from cache.cluster.raft.route import DirectRoute, LongPolls
from cache.cluster.raft.status import GroupInfo
from cache.consistent.caller import GroupCaller
from cache.consistent.consistent import Consistent
from cache.consistent.group import Group
from cache.consistent.machine import ConsistentMachine
from cache.runtime.metrics import Metrics
from cache.runtime.scope import Scope

if TYPE_CHECKING:
    from cache.cluster.raft.storage.base import MemberStorage


class ConsensusService:
    """Hosts and calls the Raft groups of one node, and relays the calls of its workers.

    Args:
        storage: the store for the logs; None keeps them in memory.
    """

    def __init__(
        self,
        *,
        config: ClusterConfig,
        environment: Environment,
        membership: MembershipService,
        rpc: RpcEndpoint,
        storage: MemberStorage | None,
        metrics: Metrics,
        scope: Scope,
    ) -> None:
        clock, rng, polls, logs = environment.clock, environment.seed("raft"), LongPolls(), None
        if storage is not None:
            from cache.cluster.raft.stored import StoredLogs  # noqa: PLC0415  a node in memory needs none of it

            logs = StoredLogs(storage)
        self.attendance = Attendance(rpc, membership)
        self.host = RaftHost(
            config=config.consistent,
            membership=membership,
            rpc=rpc,
            clock=clock,
            rng=rng,
            metrics=metrics,
            scope=scope,
            make_machine=ConsistentMachine,
            make_files=partial(files_of, environment, None if logs is None else config.data_dir),
            serve=Databases(config, environment, self.attendance, scope).serve,
            logs=logs,
        )
        routes: dict[str, DirectRoute] = {
            name: DirectRoute(name, self.host, rpc) for name in self.host.groups
        }
        self._callers = {
            name: GroupCaller(
                name,
                route=route,
                polls=polls,
                guard=rpc.guard,
                config=config,
                clock=clock,
                rng=rng,
                scope=scope,
            )
            for name, route in routes.items()
        }
        self._giving_up = GivingUp(self.host, rpc, _host_count(config))
        self._relay = GroupRelay(self.host, routes, polls, self._giving_up, rpc, rng)
        self.consistent = Consistent(self.group, clock, scope, info=self.info, give_up=self.give_up)

    async def open(self) -> None:
        """Load the stored logs and start handling requests.

        Raises:
            StorageError: the store cannot be read.
        """
        await self.host.load()
        self.host.listen()
        self._giving_up.listen()
        self._relay.listen()

    def start(self) -> None:
        """Start maintaining the groups. Call it after this member has joined."""
        self.host.start()

    def stop(self) -> None:
        """Stop all replicas and fail the calls in progress."""
        for caller in self._callers.values():
            caller.stop()
        self.host.close()

    def group(self, name: str) -> Group:
        """Return the group that holds the object `name`."""
        return self._callers[group_of(name, list(self.host.groups))]

    # -- leaving ---------------------------------------------------------------------------------

    async def close_sessions(self, timeout: float) -> None:
        """Close this node's sessions, which releases their locks at once."""
        for caller in self._callers.values():
            await caller.close(timeout)

    def voting(self, *, with_state: bool = False) -> list[str]:
        """Return the groups in which this node votes; `with_state`: only those with state in memory."""
        return self.host.voting(with_state=with_state)

    # -- for operators ---------------------------------------------------------------------------

    async def give_up(self, group: str, uuid: str, assume_dead: bool) -> None:
        """Give up a group that lost a majority of its logs; see `Consistent.give_up`."""
        await self._giving_up.give_up(group, uuid, assume_dead=assume_dead)

    def info(self) -> dict[str, GroupInfo]:
        """Return this node's view of each group, by name."""
        return info(self.host)


def _host_count(config: ClusterConfig) -> int | None:
    """Return the number of hosts that may vote, if this is the member of a host and `peers` lists each."""
    lists_hosts = (
        isinstance(config.discovery, Siblings) and config.peers and majority_of(config.peers)
    )
    return len(set(config.peers)) if lists_hosts else None
