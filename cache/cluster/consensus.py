"""The consensus service of a node: its groups, their callers and the storage of their logs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from cache.cluster.config import ClusterConfig
from cache.cluster.consistent.caller import GroupCaller
from cache.cluster.consistent.earlier_log import (
    reject_earlier_log,
    reject_other_folder,
    reject_other_host_folder,
)
from cache.cluster.consistent.group import Group
from cache.cluster.consistent.shared_group import SharedGroup
from cache.cluster.membership.service import MembershipService
from cache.cluster.raft.giving_up import GivingUp
from cache.cluster.raft.host import RaftHost, group_of
from cache.cluster.raft.reports import digests, info, members
from cache.cluster.raft.status import GroupInfo


class ConsensusService:
    """Hosts and calls the groups of one node.

    Raft replicates the groups, unless all members are processes of this host. Those share a log, and their
    `callers` are `SharedGroup`s.
    """

    def __init__(
        self,
        *,
        host: RaftHost,
        giving_up: GivingUp,
        callers: Mapping[str, GroupCaller | SharedGroup],
        membership: MembershipService,
        log_folder: Path | None,
        log_link: Path | None,
        peers: Sequence[str],
        host_member: ClusterConfig | None,
    ) -> None:
        self._peers = peers
        self._host_name = (host_member and host_member.name) or ""
        self._has_vote = bool(host_member and host_member.consistent.votes)
        self._log_link = log_link
        self._unchecked_folder = log_folder
        self.host = host
        self._giving_up = giving_up
        self._callers = callers
        self._membership = membership
        self._shared = {name: one for name, one in callers.items() if isinstance(one, SharedGroup)}
        if self._shared:
            membership.subscribe(self._look_for_other_hosts)

    async def open(self) -> None:
        """Load the stored logs and start handling requests.

        Raises:
            StorageError: the store cannot be read.
        """
        await self.host.load()
        self.host.listen()
        self._giving_up.listen()

    def start(self) -> None:
        """Start maintaining the groups. Call it after this member has joined."""
        if not self._shared:
            self.host.start()

    def stop(self) -> None:
        """Stop all replicas and fail the calls in progress."""
        for caller in self._callers.values():
            caller.stop()
        self.host.close()

    def group(self, name: str) -> Group:
        """Return the group that holds the object `name`."""
        if self._unchecked_folder is not None:
            if self._log_link is not None:
                if self._peers:
                    reject_other_host_folder(self._unchecked_folder, self._log_link)
                reject_other_folder(self._unchecked_folder, self._log_link)
            reject_earlier_log(
                self._unchecked_folder, self._peers, self._host_name, has_vote=self._has_vote
            )
            self._unchecked_folder = None
        return self._callers[group_of(name, list(self.host.groups))]

    def _look_for_other_hosts(self) -> None:
        """Reject calls while another host has members, because those cannot see the log or its locks."""
        members, own = self._membership.members(), self._membership.local().host
        others = (one.name for one in members if one.holds_data and one.host != own)
        remote = next(others, None)
        for group in self._shared.values():
            group.reject_calls(
                remote
                and (
                    f"{remote} on another host cannot share its log; give all processes the same `peers`"
                )
            )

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
        if group in self._shared:
            await self._shared[group].give_up(uuid)
        else:
            await self._giving_up.give_up(group, uuid, assume_dead=assume_dead)

    def info(self) -> dict[str, GroupInfo]:
        """Return this node's view of each group, by name."""
        if self._shared:
            return {name: group.info() for name, group in self._shared.items()}
        return info(self.host)

    def digests(self) -> dict[str, list[int]]:
        """Return `[index, digest]` of the applied state of each replica here, by group."""
        if self._shared:
            return {name: list(group.digest()) for name, group in self._shared.items()}
        return digests(self.host)

    def members(self) -> dict[str, list[Any]]:
        """Return `[replica, voters, outgoing]` of each local replica, by group."""
        # Any: a name, and two lists of names
        return members(self.host)
