"""Remembers the holders that recent tables have dropped, because they may have an owner's last writes. Pure.

An owner sends to a dropped holder until it receives the table. If it dies in that time, its successor must
compare that holder, too. Otherwise:

1. A write reaches only the former backup. Its timestamp comes from a clock that is slightly ahead.
2. The successor acknowledges the retry and another write of the key. Both get earlier timestamps.
3. The former backup offers its entry, which replaces the acknowledged one.
"""

from __future__ import annotations

from typing import Final

from cache.cluster.config import GossipConfig
from cache.cluster.ids import MemberId
from cache.cluster.partitions.table import Table

FORMER_SECONDS: Final = 10.0
"""Seconds for which a dropped holder counts. An owner gets a table or is declared dead in less time.

Backups also serve no reads for this long after a change of coordinator; see `may_have_lost_table`.
The value applies to the default `GossipConfig`; see `former_seconds`.
"""


def former_seconds(gossip: GossipConfig) -> float:
    """Return `FORMER_SECONDS`, stretched by the factor by which `gossip` slows the detection of a death."""
    default = GossipConfig()
    suspicion = gossip.suspicion_multiplier * gossip.probe_interval
    factor = suspicion / (default.suspicion_multiplier * default.probe_interval)
    return FORMER_SECONDS * max(1.0, factor)


class FormerHolders:
    """The members that the table no longer lists for a partition."""

    def __init__(self, seconds: float = FORMER_SECONDS) -> None:
        self._seconds = seconds
        self._dropped_at: dict[int, dict[MemberId, float]] = {}

    def follow(self, old: Table, new: Table, now: float) -> None:
        """Record the holders that `new` drops."""
        for partition in new.changed_since(old):
            holders = new.rows[partition].holders
            if dropped := [one for one in old.rows[partition].holders if one not in holders]:
                recent = self._recent(partition, now)
                self._dropped_at[partition] = recent | dict.fromkeys(dropped, now)

    def of(self, partition: int, table: Table, now: float) -> list[MemberId]:
        """Return the recently dropped holders of a partition that are alive in `table`."""
        return [one for one in self._recent(partition, now) if one in table.addresses]

    def _recent(self, partition: int, now: float) -> dict[MemberId, float]:
        dropped_at = self._dropped_at.get(partition, {})
        return {one: at for one, at in dropped_at.items() if now < at + self._seconds}
