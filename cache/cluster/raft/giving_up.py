"""Recovery from quorum loss: discards an in-memory group on every member at an operator's request.

A log counts as lost only if a live member of its name reported that. An unreachable log may still return,
because a crash looks like a split. Only the operator can rule that out, with `assume_dead`.

1. The operator calls a member that has a replica and knows that the quorum is lost.
2. That member queries all live members, and aborts if one of them follows a leader.
3. It has all members discard the group permanently (`Witness.given_up`), itself last. A member rejects that
   if the remaining logs are a majority in its own configuration.

If the member dies in between, the members that still know the group prevent a new one. Another call resumes
the work.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from cache.cluster.ids import MemberId, member_name
from cache.cluster.raft.directory import replica_member
from cache.cluster.raft.founding import NO_GROUP
from cache.cluster.raft.group_replica import GroupReplica
from cache.cluster.raft.host import RaftHost
from cache.cluster.raft.messages import FindGroup, ForgetGroup, GroupView
from cache.cluster.transport.rpc import Peer, RpcEndpoint
from cache.cluster.wire.registry import Request
from cache.errors import RejectedError, RemoteProtocolError

logger = logging.getLogger(__name__)


class GivingUp:
    """Gives up groups of one node."""

    def __init__(self, host: RaftHost, rpc: RpcEndpoint) -> None:
        self._host = host
        self._directory = host.directory
        self._rpc = rpc

    def listen(self) -> None:
        """Start handling the requests of other members."""
        self._rpc.register(ForgetGroup, self._on_forget)

    async def give_up(self, name: str, uuid: str, *, assume_dead: bool) -> None:
        """See `Consistent.give_up`."""
        group = self._host.group(name)
        self._require_lost(group, uuid, assume_dead=assume_dead)
        known, gone = group.witness.known, [str(one) for one in group.gone]
        views = await self._ask(FindGroup(name))
        # A view that names this replica or a lost log as the leader is outdated.
        over = ("", group.me, *gone)
        if assume_dead:
            gone += self._absent_voters(group, views)
            # Only voters notice that their leader is silent.
            views = {
                one: view
                for one, view in views.items()
                if member_name(one) in map(replica_member, view.voters)
            }
        leading = [v.leader for v in views.values() if v.uuid == known and v.leader not in over]
        if leading or group.leads:
            leading = leading or [group.me]
            raise RejectedError(f"group {name} has a leader: {leading[0]}; nothing was given up")
        logger.warning("raft.give_up group=%s uuid=%s gone=%s", name, uuid, gone)
        views = await self._ask(ForgetGroup(name, known, gone))
        silent = self._silent(views)
        refusing = sorted(one for one, view in views.items() if view.uuid == known)
        if silent or refusing:
            raise RejectedError(
                f"group {name} is not given up: members that do not answer {silent}, members that "
                f"know of a majority that may still exist {refusing}; remove the cause and retry"
            )
        async with group.changing:
            await self._host.forget(group)

    def _require_lost(self, group: GroupReplica, uuid: str, *, assume_dead: bool) -> None:
        known = group.witness.known
        if known == NO_GROUP or known.hex() != uuid:
            raise RejectedError(
                f"group {group.name} has the uuid {known.hex() or '(none)'} here, not {uuid!r}"
            )
        if self._host.has_disk:
            raise RejectedError(
                f"group {group.name} is kept on disks: start its members with their data_dir"
            )
        if not group.is_lost and not assume_dead:
            raise RejectedError(
                f"group {group.name}: this member does not know that a majority of its logs is lost. "
                "If the processes of its unreachable voters have ended, pass assume_dead=True"
            )

    def _absent_voters(self, group: GroupReplica, views: dict[MemberId, GroupView]) -> list[str]:
        """Return the voters without a live member. Reject the call if the others may be a majority."""
        if silent := self._silent(views):
            raise RejectedError(f"group {group.name}: {silent} do not answer; nothing was given up")
        own = group.view()
        replicas = {
            one: view for one, view in views.items() if view.uuid == own.uuid and view.voters
        }
        if replicas and not own.voters:
            raise RejectedError(f"group {group.name}: ask {min(replicas)}, which has a replica")
        voters = sorted({voter for view in (own, *replicas.values()) for voter in view.voters})
        absent = [voter for voter in voters if self._directory.member_of(voter) is None]
        if not _is_lost(group, absent):
            raise RejectedError(
                f"group {group.name} may have a live majority; nothing was given up"
            )
        return absent

    def _silent(self, views: dict[MemberId, GroupView]) -> list[str]:
        return sorted(self._directory.live().keys() - {self._directory.me, *views})

    async def _ask(self, request: Request) -> dict[MemberId, GroupView]:
        """Send `request` to all other live members; return their views by member id."""
        return await self._directory.ask_all(self._directory.live().values(), request, GroupView)

    async def _on_forget(self, message: ForgetGroup, peer: Peer) -> GroupView:
        if peer.member is None:
            raise RemoteProtocolError("only members give up groups")
        group = self._host.group(message.group)
        async with group.changing:
            may_forget = not self._host.has_disk and _is_lost(group, message.gone)
            if group.witness.known == message.uuid and may_forget:
                await self._host.forget(group)
            elif group.witness.known == NO_GROUP:
                group.witness.give_up(message.uuid)
        return group.view()


def _is_lost(group: GroupReplica, gone: Iterable[str]) -> bool:
    """Return whether the quorum of the local configuration is lost; True without a local replica."""
    status = group.status()
    if status is None or not status.members.voters:
        return True
    return not group.leads and group.is_lost_without(gone)
