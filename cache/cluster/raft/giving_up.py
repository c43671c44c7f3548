"""Recovery from quorum loss: discards a group on every member at an operator's request.

A log counts as lost only if a live member of its name reported that. An unreachable log may still return,
because a crash looks like a split. Only the operator can rule that out, with `assume_dead`.
A log on a disk outlives its process, so an unreachable one never counts as lost.

1. The operator calls any member. It queries all live members, and aborts if a voter follows a leader.
2. It sends all a trial request, which changes nothing. A member rejects it if the remaining logs are a
   majority in its own configuration.
3. It has all members discard the group permanently (`Witness.given_up`). One replica goes last.

If the caller dies in between, that replica prevents a new group. Another call resumes the work.
"""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from cache.cluster.ids import MemberId, member_name, replica_member
from cache.cluster.net.rpc import Peer, RpcEndpoint
from cache.cluster.raft.founding import NO_GROUP
from cache.cluster.raft.host import RaftHost
from cache.cluster.raft.hosted_group import HostedGroup
from cache.cluster.raft.messages import DiscardGroup, FindGroup, GroupView
from cache.errors import IndeterminateError, RejectedError, RemoteProtocolError
from cache.runtime.logs import GuardedLogger

logger = GuardedLogger(__name__)

Views = dict[MemberId, GroupView]


class GivingUp:
    """Gives up groups of one node. `host_count` is the number of hosts that may vote, if it is known."""

    def __init__(self, host: RaftHost, rpc: RpcEndpoint, host_count: int | None) -> None:
        self._host_count = host_count
        self._host = host
        self._directory = host.directory
        self._rpc = rpc

    def listen(self) -> None:
        """Start handling the requests of other members."""
        self._rpc.register(DiscardGroup, self._on_discard)

    async def give_up(self, name: str, uuid: str, *, assume_dead: bool) -> None:
        """See `Consistent.give_up`."""
        everyone = [one.id for one in self._directory.live().values()]
        found = await self._request_views(everyone, FindGroup(name))
        if missing := sorted({*everyone} - found.keys()):
            raise _rejected(name, f"{missing} do not respond")
        views = {one: view for one, view in found.items() if uuid and view.uuid.hex() == uuid}
        if not views:
            uuids = sorted({view.uuid.hex() for view in found.values() if view.uuid})
            raise _rejected(name, f"it has the uuid {' or '.join(uuids) or '(none)'}, not {uuid!r}")
        if self._host_count or any(view.has_disk for view in found.values()):
            advice = (
                "it is kept on disks: start its members with their data_dir, or under the same name"
                " with an empty one if it is lost, and pass assume_dead=True"
            )
            gone = self._lost_on_disks(name, found, views)
            if not assume_dead:
                raise _rejected(name, advice)
        else:
            advice = "if the processes of most voters have ended, pass assume_dead=True"
            gone = self._lost_in_memory(views, assume_dead=assume_dead)
            if not gone and not assume_dead:
                raise _rejected(name, f"no log is known to be lost; {advice}")
        for one, view in views.items():
            # Only voters notice that their leader does not respond.
            votes = member_name(one) in map(replica_member, view.voters)
            leader = self._directory.member_of(view.leader)
            is_outdated = leader and found.get(leader.id, view).leader != view.leader
            if votes and view.leader not in ("", *gone) and not is_outdated:
                raise _rejected(name, f"it has the leader {view.leader}")
        known = bytes.fromhex(uuid)
        if unconfirmed := await self._unconfirmed(everyone, DiscardGroup(name, known, gone, True)):
            raise _rejected(name, f"{unconfirmed} do not confirm that a majority is lost; {advice}")
        logger.warning("raft.give_up group=%s uuid=%s gone=%s", name, uuid, gone)
        voting = {one.id for one in self._directory.eligible_voters()}
        last = max(views, key=lambda one: (bool(views[one].voters), one in voting))
        for members in ({*everyone} - {last}, {last}):
            if unconfirmed := await self._unconfirmed(members, DiscardGroup(name, known, gone)):
                raise IndeterminateError(
                    f"group {name} is given up in part: {unconfirmed} did not confirm; call again"
                )

    def _lost_in_memory(self, views: Views, *, assume_dead: bool) -> list[str]:
        """Return the logs that were reported lost; with `assume_dead`, also those without a live member."""
        gone = {one for view in views.values() for one in view.gone}
        if assume_dead:
            voters = {one for view in views.values() for one in view.voters}
            gone |= {one for one in voters if self._directory.member_of(one) is None}
        return sorted(gone)

    def _lost_on_disks(self, name: str, found: Views, views: Views) -> list[str]:
        """Return the logs whose members run without them.

        Only replicas know the voters. If none is left, every host that may vote has to respond.
        """
        if not any(view.voters for view in views.values()):
            hosts = {one.name for one in self._directory.eligible_voters() if one.id in found}
            if self._host_count is None or len(hosts) < self._host_count:
                raise _rejected(
                    name,
                    "a member that is down may have it on its disk: start all members or hosts. If none"
                    " has its log, stop all, and start them with an empty data_dir",
                )
        gone = {one for view in views.values() for one in view.gone}
        members = {one: self._directory.member_of(one) for one in sorted(gone)}
        return [one for one, member in members.items() if member and member.id in found]

    async def _unconfirmed(
        self, ids: Collection[MemberId], request: DiscardGroup
    ) -> list[MemberId]:
        """Send `request`; return the members that keep the group or do not respond."""
        views = await self._request_views(ids, request)
        return sorted(one for one in ids if one not in views or views[one].uuid == request.uuid)

    async def _request_views(
        self, ids: Collection[MemberId], request: FindGroup | DiscardGroup
    ) -> Views:
        """Send `request` to members, which may include this one; return their views."""
        group = self._host.group(request.group)
        members = [one for one in self._directory.live().values() if one.id in ids]
        views = await self._directory.request_all(members, request, GroupView)
        if (me := self._directory.me) in ids:
            views[me] = (
                group.view() if isinstance(request, FindGroup) else await self._discard(request)
            )
        return views

    async def _on_discard(self, message: DiscardGroup, peer: Peer) -> GroupView:
        if peer.member is None:
            raise RemoteProtocolError("only members give up groups")
        return await self._discard(message)

    async def _discard(self, message: DiscardGroup) -> GroupView:
        group = self._host.group(message.group)
        async with group.changing:
            if group.witness.known == message.uuid and self._agrees(group, message.gone):
                if message.is_trial:
                    return replace(group.view(), uuid=NO_GROUP)
                await self._host.discard(group)
            elif group.witness.known == NO_GROUP and not message.is_trial:
                group.witness.give_up(message.uuid)
        return group.view()

    def _agrees(self, group: HostedGroup, gone: list[str]) -> bool:
        """Return whether the quorum of the local configuration is lost; True without a local replica."""
        status = group.status()
        if self._host.has_disk and group.replica and (status is None or group.me in gone):
            return False  # A halted log reports itself as gone, but returns after a repair.
        if status is None or not status.members.voters:
            return True
        return not group.leads and group.is_lost_without(gone)


def _rejected(name: str, reason: str) -> RejectedError:
    return RejectedError(f"group {name}: {reason}; nothing was given up")
