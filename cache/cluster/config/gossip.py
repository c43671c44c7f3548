"""Timing of membership."""

from __future__ import annotations

from dataclasses import dataclass

from cache.errors import require
from cache.values.options import read_fields


@dataclass(frozen=True, slots=True, kw_only=True)
class GossipConfig:
    """Timing of membership (SWIM with Lifeguard). The defaults are those of a LAN."""

    probe_interval: float = 1.0
    """Seconds between two probes by one member; detection time is proportional to it."""

    probe_timeout: float = 0.5
    """Seconds to wait for a direct probe before probing indirectly. Keep it above the round-trip time."""

    gossip_interval: float = 0.2
    """Seconds between two gossip rounds while updates are queued."""

    gossip_fanout: int = 3
    """Recipients per gossip round. 3 reaches n members in approximately log4(n) rounds."""

    gossip_to_dead_time: float = 30.0
    """Seconds for which a member declared dead still receives gossip, so that it can refute that."""

    push_pull_interval: float = 30.0
    """Seconds between two full state exchanges with a random member; repairs what gossip missed."""

    suspicion_multiplier: int = 3
    """Suspicion lasts at least this many probe intervals (times log10 n), and at least 1.5 s. 3, not
    memberlist's 4: with `retransmit_multiplier` 6 it detects faster and has fewer false deaths."""

    suspicion_max_multiplier: int = 6
    """An unconfirmed suspicion lasts this many times the minimum (Lifeguard)."""

    retransmit_multiplier: int = 6
    """Each member sends each membership update this many times ceil(log10(n + 1))."""

    indirect_probes: int = 3
    """Members that relay a probe after the direct probe has timed out."""

    awareness_max: int = 8
    """Exclusive upper limit of the local health score, which stretches the probe interval (Lifeguard)."""

    rejoin_interval: float = 5.0
    """Seconds between two lookups of the peers, and between two attempts to reach a dead member.

    A peer that is not a member is tried at this interval, but at least once a second. Attempts never stop.
    """

    packet_bytes_max: int = 1400
    """Largest packet sent, below the usual MTU of 1500."""

    def __post_init__(self) -> None:
        read_fields(self, apart=["packet_bytes_max"])
        require(
            self.probe_timeout <= self.probe_interval,
            "probe_timeout",
            self.probe_timeout,
            f"must not be above probe_interval ({self.probe_interval})",
        )
        require(
            isinstance(self.packet_bytes_max, int) and 512 <= self.packet_bytes_max <= 65_000,
            "packet_bytes_max",
            self.packet_bytes_max,
            "must be from 512 to 65000 bytes",
        )
