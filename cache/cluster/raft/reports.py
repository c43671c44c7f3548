"""Describes a node's groups, for operators and for timeout errors."""

from __future__ import annotations

from typing import Any

from cache.cluster.raft.founding import NO_GROUP
from cache.cluster.raft.host import RaftHost
from cache.cluster.raft.hosted_group import HostedGroup
from cache.cluster.raft.status import NOT_CREATED, GroupInfo


def explain_outage(host: RaftHost, name: str) -> str:
    """Return a text that explains why the group `name` does not respond."""
    group = host.group(name)
    status = group.status()
    if group.witness.known == NO_GROUP:
        if not group.is_wanted:
            return "it is created when it is first used"
        host.founder.note_obstacle(group)
        return f"{NOT_CREATED}: {group.waits_for or 'the members are being queried'}"
    call = f"call node.consistent.give_up({name!r}, {group.witness.known.hex()!r}"
    remedy = (
        "; start the voters that are down. Only if most voters have lost their logs for good, "
        f"{call}, assume_dead=True) to create an empty group"
    )
    if status is None:
        voting = [one.name for one in host.directory.eligible_voters()]
        text = f"no leader was found, and only {voting} are alive; more than half of the voters have to run"
        if group.replica is not None:
            text += f"; this member's replica stopped: {group.replica.halted}"
        return text + remedy
    if status.leader and not group.is_established:
        return f"it is new, and serves once {host.config.expected_size} members have stored it"
    voters = status.members.voters
    if not voters:
        return f"this member's replica is still empty, and no leader fills it{remedy}"
    gone = [voter for voter in voters if voter in group.gone]
    dead = [one for one in voters if one not in gone and host.directory.member_of(one) is None]
    text = f"{len(voters)} voters, unreachable: {dead or 'none'}, their log lost: {gone or 'none'}"
    if group.is_lost and host.has_disk:
        text += (
            "; a majority of its logs is lost, or stopped by their disks (raft.halted): "
            "start all members that stopped later than this one, or "
            f"repair the disks and restart those members with their data_dir{remedy}"
        )
    elif group.is_lost:
        text += (
            "; a majority of its logs is lost, and with it their data: "
            f"{call}) to create an empty group"
        )
    elif dead and 2 * (len(dead) + len(gone)) >= len(voters):
        text += remedy
    return text


def info(host: RaftHost) -> dict[str, GroupInfo]:
    """Return the node's view of each group, by name."""
    return {name: _info(host, group) for name, group in host.groups.items()}


def _info(host: RaftHost, group: HostedGroup) -> GroupInfo:
    status, replica = group.status(), group.replica
    view = group.view()
    is_created = view.uuid and (group.is_established or not group.leads)
    return GroupInfo(
        group=group.name,
        uuid=view.uuid.hex(),
        replica=None if replica is None else group.me,
        halted=None if replica is None else replica.halted,
        role=None if status is None else status.role.value,
        leader=view.leader,
        term=view.term,
        voters=view.voters,
        learners=view.learners,
        gone=list(group.gone),
        commit=view.commit,
        applied=0 if status is None else status.applied,
        first_index=0 if status is None else status.first_index,
        last_index=0 if status is None else status.last_index,
        snapshot_index=0 if status is None else status.snapshot_index,
        lag={} if status is None else dict(status.lag),
        waits_for="" if is_created else explain_outage(host, group.name),
        other_groups=[uuid.hex() for uuid in group.foreign],
    )


def digests(host: RaftHost) -> dict[str, list[int]]:
    """Return `[index, digest]` of the applied state of each replica here, by group.

    Replicas of one group that applied the same entries have equal digests. Takes a snapshot of each state.
    """
    found = {name: group.digest() for name, group in host.groups.items()}
    return {name: list(digest) for name, digest in found.items() if digest is not None}


def members(host: RaftHost) -> dict[str, list[Any]]:
    """Return `[replica, voters, outgoing]` of each running local replica, by group.

    `outgoing` is empty except in a joint configuration, which needs a majority of both lists.
    """
    # Any: a name, and two lists of names
    found = {name: group.status() for name, group in host.groups.items()}
    return {
        name: [status.replica, list(status.members.voters), list(status.members.outgoing)]
        for name, status in found.items()
        if status is not None
    }
