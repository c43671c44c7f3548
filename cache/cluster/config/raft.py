"""Timing and limits of one Raft group."""

from __future__ import annotations

from dataclasses import dataclass

from cache.cluster.config.limits import KIB, MIB
from cache.errors import require
from cache.values.options import read_fields


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftConfig:
    """Timing and limits of one Raft group. The defaults suit processes on one host.

    All replicas of a group need the same `election_timeout_min` and `clock_drift_max`, because a leader's
    lease relies on the others not electing a new leader within that time.
    """

    election_timeout_min: float = 0.15
    """Minimum seconds without a leader before a follower campaigns: ten times a round trip plus an fsync."""

    election_timeout_max: float = 0.3
    """Maximum election timeout. Twice the minimum spreads the candidates of five voters (paper §9.3)."""

    heartbeat_interval: float = 0.05
    """Seconds between two heartbeats of a leader; a third of the minimum survives two lost ones."""

    clock_drift_max: float = 0.05
    """Largest relative error of any clock's rate. Quartz stays below 0.0002. Only lease reads rely on it."""

    append_bytes_max: int = 1 * MIB
    """Bytes of commands per message. A larger command is sent in a message of its own."""

    inflight_max: int = 64
    """Append messages in flight to one follower. Further entries wait and are batched."""

    uncommitted_bytes_max: int = 16 * MIB
    """Bytes of uncommitted commands in the leader's log. Further proposals are rejected."""

    waiting_max: int = 10_000
    """Requests of one kind (proposals, reads) that wait at one replica. Further ones are rejected."""

    snapshot_interval: int = 10_000
    """Entries applied between two snapshots; bounds the log, and the time a restart takes."""

    snapshot_interval_bytes: int = 32 * MIB
    """Bytes of entries applied between two snapshots, and kept below one; bounds a log of large entries. A
    larger snapshot raises it to its own size, so that snapshots cost no more than the entries do.
    """

    snapshot_trailing: int = 1_000
    """Entries kept below a snapshot, so that a follower that is a little late needs no snapshot."""

    snapshot_chunk_bytes: int = 256 * KIB
    """Bytes of a snapshot that are sent in one message; few enough not to delay heartbeats."""

    promotion_lag_max: int = 100
    """Entries that a learner may lack when it becomes a voter; fewer than a heartbeat brings."""

    def __post_init__(self) -> None:
        read_fields(self, apart=["clock_drift_max"])
        require(
            self.election_timeout_min < self.election_timeout_max,
            "election_timeout_max",
            self.election_timeout_max,
            f"must be above election_timeout_min ({self.election_timeout_min})",
        )
        require(
            self.heartbeat_interval * 2 <= self.election_timeout_min,
            "heartbeat_interval",
            self.heartbeat_interval,
            f"must be at most half of election_timeout_min ({self.election_timeout_min})",
        )
        require(
            0 <= self.clock_drift_max < 0.5,
            "clock_drift_max",
            self.clock_drift_max,
            "must be from 0 to below 0.5",
        )

    @classmethod
    def local(cls) -> RaftConfig:
        """Return the settings for processes on one host."""
        return cls()

    @classmethod
    def lan(cls) -> RaftConfig:
        """Return the settings for one data centre, where a pause of a process is the longest delay."""
        return cls(election_timeout_min=1.0, election_timeout_max=2.0, heartbeat_interval=0.2)

    @classmethod
    def wan(cls) -> RaftConfig:
        """Return the settings for voters in several regions."""
        return cls(election_timeout_min=3.0, election_timeout_max=6.0, heartbeat_interval=0.5)

    @property
    def lease_duration(self) -> float:
        """Seconds for which a lease lasts after a heartbeat was sent, by the leader's clock.

        A voter grants no vote for `election_timeout_min` of its own clock after it receives the heartbeat.
        With a drift of d, that is at least min/(1+d) real seconds, and a lease L is at most L/(1-d).
        """
        drift = self.clock_drift_max
        return self.election_timeout_min * (1 - drift) / (1 + drift)
