"""Extends a wait for dumps while their entries keep moving. Pure.

No fixed timeout fits every size of cache. A member that served during the load would restart counters, and
its deletes would miss the keys that arrive later.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from cache.cluster.config import ClusterConfig
from cache.cluster.dumps.messages import StartProgress


@dataclass(frozen=True, slots=True)
class Patience:
    """The limits of a wait for dumps.

    Args:
        host_timeout: seconds for which a host may take to start a member.
        timeout: seconds without a transfer after which the wait ends.
        extension_max: seconds by which the end can be postponed. A failed transfer can repeat indefinitely.
    """

    host_timeout: float
    timeout: float
    extension_max: float

    @classmethod
    def of(cls, config: ClusterConfig) -> Patience:
        """Return the limits that follow from a member's settings."""
        timeout = config.join_timeout + config.leave_timeout
        return cls(config.join_timeout, timeout, config.tombstone_lifetime)

    def extended(self, deadline: float, members: Iterable[StartProgress], now: float) -> float:
        """Return the end of a wait that would end at `deadline` without the transfers of `members`."""
        ends = [now - one.since_transfer + self.timeout for one in members]
        return min(max([deadline, *ends]), deadline + self.extension_max)
