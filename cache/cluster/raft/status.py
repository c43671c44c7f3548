"""The initial state of a group, and the status reports of replicas and groups. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from cache.cluster.raft.messages import (
    Configuration,
    EntryKind,
    GroupId,
    LogEntry,
    ReplicaId,
    encode,
)
from cache.cluster.raft.outputs import HardState, Persisted, Role

NOT_CREATED: Final = "it is not created yet"
"""The start of `GroupInfo.waits_for` while callers wait for a group that does not exist."""


def bootstrap(voters: tuple[str, ...]) -> Persisted:
    """Return the state from which every initial voter of a new group starts.

    The configuration is an ordinary entry, so that replicas that join later find it in the log.
    """
    first = LogEntry(
        1, 1, kind=EntryKind.MEMBERS, data=encode(Configuration(tuple(sorted(voters))))
    )
    return Persisted(HardState(term=1), entries=(first,))


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaStatus:
    """The role, configuration and log positions of one replica."""

    group: GroupId
    replica: ReplicaId
    role: Role
    term: int
    leader: ReplicaId | None
    members: Configuration
    commit: int
    applied: int
    first_index: int
    last_index: int
    snapshot_index: int
    lag: Mapping[str, int]
    """On the leader, by replica: entries of its log that the replica is not known to hold."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupInfo:
    """One member's view of a group."""

    group: str
    uuid: str
    """Distinguishes groups of the same name; empty if the member knows none."""
    replica: str | None
    """Id of the member's replica, as `member/log`; None if it has none."""
    halted: str | None
    """The reason why the member's replica stopped, or None."""
    role: str | None
    """`follower`, `pre-candidate`, `candidate` or `leader`; None without a running replica."""
    leader: str
    """The replica that leads this term; empty if the member knows none."""
    term: int
    voters: list[str]
    learners: list[str]
    gone: list[str]
    """The voters and learners whose logs no longer exist."""
    commit: int
    """Index of the last entry that is known here to be committed."""
    applied: int
    """Index of the last entry that the state here contains."""
    first_index: int
    """Index of the oldest entry in the log; those before it are in the snapshot."""
    last_index: int
    snapshot_index: int
    """Index of the last entry in the snapshot."""
    lag: dict[str, int]
    """On the leader, by replica: entries of its log that the replica is not known to hold."""
    waits_for: str
    """The reason why the group does not exist yet; on its leader, also why it serves no calls yet."""
    other_groups: list[str]
    """The uuids of other groups of this name, created by members that started separately."""
    shared_log: str = ""
    """Path of the log that the processes of this host share; empty if Raft replicates the group."""
    flushed: int = 0
    """With a shared log, the index up to which the log is known to be on disk."""
