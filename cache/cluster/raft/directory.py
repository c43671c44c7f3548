"""Finds the member that has a replica.

Several members may have one name, as in a blue-green deploy. The id of a log names its member and that
member's store, so a vote belongs to one log on one machine. *Clones* have the same store, because a
`data_dir` was copied. Their logs take no part while more than one of them runs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final, TypeVar

from cache.cluster.config.consistent import ConsistentConfig
from cache.cluster.ids import STORE_DIGITS, Address, MemberId, member_name, replica_member
from cache.cluster.membership.members import Member
from cache.cluster.membership.service import MembershipService
from cache.cluster.net.messages import Reply, Request
from cache.cluster.net.rpc import RpcEndpoint
from cache.cluster.raft.messages import ReplicaId
from cache.errors import CacheError

REQUEST_TIMEOUT_MIN: Final = 1.0
"""Minimum timeout of a request to a member, in seconds. Long election timeouts raise it."""

R = TypeVar("R")


class MemberDirectory:
    """Finds the members that have replicas, and sends requests to them."""

    def __init__(
        self, config: ConsistentConfig, membership: MembershipService, rpc: RpcEndpoint
    ) -> None:
        self.timeout = request_timeout(config)
        """Timeout of one request, in seconds."""
        self.me = membership.local().id
        self._membership = membership
        self._rpc = rpc
        self._by_name: dict[str, list[Member]] | None = None
        """Cache of the live members by name, oldest first; None after a membership change."""
        self._disowned: dict[str, MemberId] = {}
        """For each replica, a member of the same name that declared the replica not to be its own."""
        membership.subscribe(self._members_changed)

    @property
    def my_name(self) -> str:
        """Name of this member."""
        return member_name(self.me)

    def live(self) -> dict[str, Member]:
        """Return the live members by id, oldest first."""
        return {member.id: member for member in self._membership.members()}

    def eligible_voters(self) -> list[Member]:
        """Return the live members that may vote and do not leave, oldest first."""
        voting = [one for one in self._membership.members() if one.votes and not one.leaving]
        return [one for one in voting if not any(map(one.is_clone_of, self.named(one.name)))]

    def member_of(self, replica: str) -> Member | None:
        """Return the live member that is responsible for `replica`; None if there is none, or it has clones.

        If no member has the replica's store, return the newest one of that name. It reports the log as gone.
        """
        named = self.named(replica_member(replica))
        if len(named) > 1:
            named = [one for one in named if one.store == replica_store(replica)] or named[-1:]
        if len(named) != 1 or named[0].id == self._disowned.get(replica):
            return None
        member = self._membership.member(named[0].id)
        return member if member is not None and member.live else None

    def disown(self, member: MemberId, replica: str) -> None:
        """Record that `replica` belongs not to `member` but to another member of the same name."""
        self._disowned[replica] = member

    def speaks_for(self, member: MemberId, replica: str) -> bool:
        """Return whether to accept messages from `member` about `replica`, even before gossip knows it."""
        name = member_name(member)
        if name != replica_member(replica):
            return False
        named = self.named(name)
        return not any(one.id != member and one.store == replica_store(replica) for one in named)

    def address_of(self, replica: ReplicaId) -> Address | None:
        """Return the address of the member that has `replica`; None if that member is not live."""
        member = self.member_of(replica)
        return None if member is None else member.address

    def named(self, name: str) -> list[Member]:
        """Return the live members of one name, oldest first."""
        if self._by_name is None:
            self._by_name = {}
            for member in self._membership.members():
                self._by_name.setdefault(member.name, []).append(member)
        return self._by_name.get(name, [])

    def _members_changed(self) -> None:
        self._by_name = None
        self._disowned.clear()

    async def request(self, member: Member, request: Request) -> Reply | None:
        """Send `request` to `member`; return the response, or None on any failure."""
        try:
            return await self._rpc.call(member.address, request, timeout=self.timeout)
        except CacheError:
            return None

    async def request_all(
        self, members: Iterable[Member], request: Request, kind: type[R]
    ) -> dict[MemberId, R]:
        """Send `request` to all `members` but this one; return the responses of type `kind` by member id."""
        others = {member.id: member for member in members if member.id != self.me}
        responses = await asyncio.gather(
            *(self.request(member, request) for member in others.values())
        )
        pairs = zip(others, responses, strict=True)
        return {member: response for member, response in pairs if isinstance(response, kind)}


def request_timeout(config: ConsistentConfig) -> float:
    """Return the timeout of one request to a member, in seconds."""
    return max(REQUEST_TIMEOUT_MIN, 2 * config.raft.election_timeout_max)


def replica_id(member_name: str, log_id: str) -> ReplicaId:
    """Return the id of the replica with the log `log_id` on a member."""
    return ReplicaId(f"{member_name}/{log_id}")


def replica_store(replica: str) -> str:
    """Return the `Member.store` of the member that has `replica`."""
    return replica.rpartition("/")[2][:STORE_DIGITS]
