"""Settings of the linearizable structures: creation of Raft groups, voters and timeouts."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final, Literal

from cache.cluster.config.checks import preset, require_at_most
from cache.cluster.config.raft import RaftConfig
from cache.errors import require
from cache.values.options import read_fields

GROUPS_MAX: Final = 64
VOTERS: Final = ("auto", 1, 3, 5, 7)


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsistentConfig:
    """The Raft groups of a cluster. The defaults are those of a LAN.

    `expected_size`, `groups` and `raft` have to be the same on every member.
    """

    expected_size: int = 3
    """Members that must be present, and know of no group, before they create one. Use more than half of the
    cluster's initial members, or two halves may each create a group. With 1, for development and tests, the
    first member creates the group alone.
    """

    found_at_start: bool = False
    """Whether to create the groups as soon as `expected_size` members are present, so that their first use
    waits for no election. By default a group is created on first use and costs nothing until then.
    """

    groups: int = 1
    """Number of Raft groups, 1 to 64. The name of an object determines its group. One group is enough until
    its leader's disk or processor becomes the bottleneck.
    """

    votes: bool | None = None
    """Whether this member may hold a Raft replica. Defaults to `ClusterConfig.data`."""

    voters: Literal["auto"] | int = "auto"
    """Voting replicas per group: 1, 3, 5 or 7. "auto" means 1 for a single member, 3 for up to 4 members,
    5 for up to 29, and 7 beyond. Two more voters survive one more crash, but each write waits for one more.
    """

    replace_after: float = 30.0
    """Seconds for which a voter's member must be dead before the voter is replaced. The default allows for a
    restart, because a replica that returns needs no snapshot.
    """

    session_ttl: float = 15.0
    """Seconds without a keep-alive after which a member's session expires and its locks are released. Must be
    above `raft.election_timeout_max`, because sessions cannot be renewed without a leader.
    """

    raft: RaftConfig = field(default_factory=RaftConfig.lan)
    """Timing and limits of each group."""

    def __post_init__(self) -> None:
        read_fields(self)
        require_at_most(self, groups=GROUPS_MAX)
        require(
            isinstance(self.votes, bool | None), "votes", self.votes, "must be True, False or None"
        )
        known = any(type(self.voters) is type(count) and self.voters == count for count in VOTERS)
        require(known, "voters", self.voters, 'must be "auto", 1, 3, 5 or 7')
        require(isinstance(self.raft, RaftConfig), "raft", self.raft, "must be a RaftConfig")
        longest = self.raft.election_timeout_max
        for name in ("replace_after", "session_ttl"):
            value = getattr(self, name)
            rule = f"must be above raft.election_timeout_max ({longest}): an election is no failure"
            require(value > longest, name, value, rule)

    @classmethod
    def local(cls, **overrides: Any) -> ConsistentConfig:  # Any: field values, checked by __init__
        """Return the settings for processes on one host."""
        return preset(cls, overrides, replace_after=2.0, session_ttl=5.0, raft=RaftConfig.local())

    @classmethod
    def lan(cls, **overrides: Any) -> ConsistentConfig:  # Any: field values, checked by __init__
        """Return the settings for one data centre; the defaults."""
        return preset(cls, overrides)

    @classmethod
    def wan(cls, **overrides: Any) -> ConsistentConfig:  # Any: field values, checked by __init__
        """Return the settings for members in several regions."""
        return preset(cls, overrides, replace_after=60.0, session_ttl=30.0, raft=RaftConfig.wan())
