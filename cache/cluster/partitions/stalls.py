"""Judges the stalls of this member by their length.

After any stall, a member checks its table before it serves. After a stall of `tombstone_lifetime`, it may be
*outlived*: the others may have discarded the tombstones of deletes that it missed. Its replicas could restore
those keys, so it shares none of them until the check ends. If the others have run for as long, even across
a deploy, it then discards its replicas. It does so even if nobody else has their entries, because the others
have served those partitions, and have taken deletes for them. A *write outage* is a period in which the
others stall too, or lack a quorum. If it lasts half of `outliving_seconds`, the member keeps the replicas
of the partitions that were lost.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address
from cache.errors import OverloadedError

STALL_LIMIT: Final = 1.0
"""Seconds that the event loop may stall before the member must check its ownership again.
This is less than `SUSPICION_MIN`, the shortest time in which others can declare it dead and promote its
backups.
"""

MERGE_SECONDS: Final = 5.0
"""Seconds that a member's entries may need to reach their owners after a stall."""


class Validity:
    """The instant until which local reads are allowed. A stalled member may have been replaced as owner."""

    __slots__ = ("until",)

    def __init__(self, until: float) -> None:
        self.until = until


class TableCheck(NamedTuple):
    """The result of a member's check of its table after a stall."""

    is_outlived: bool
    """Whether others have run for so long that this member's replicas could restore deleted keys."""
    had_write_outage: bool
    """Whether `Stalls.had_write_outage` is true for any data member that has responded."""
    version_before: int
    """The version of a table that this member used just before the stall."""
    same_branch: Collection[Address]
    """The data members that have responded; none if their tables and this member's need a merge."""
    awaited_by_others: Collection[Address]
    """The blocked siblings for whose entries a responding member rejects all calls."""
    has_serving_responder: bool
    """Whether a data member has responded and serves. Its table then shows who has served."""
    has_silent_holder: bool
    """Whether a known holder may have served unnoticed, because it is silent and no known holder serves."""
    silent: Collection[Address]
    """The known holders that have not responded, even if another one serves."""


class Stalls:
    """The current stall of this member, which lasts until the member has checked its table.

    Args:
        now: returns the current instant, on a clock that counts suspended time.
    """

    def __init__(self, config: ClusterConfig, now: Callable[[], float]) -> None:
        self.validity = Validity(now() + STALL_LIMIT)
        """The instant until which this member may trust its table. `Upkeep` extends it."""
        lifetime = config.tombstone_lifetime
        self.outliving_seconds = lifetime - min(MERGE_SECONDS, lifetime / 2)
        """The length of a stall after which the tombstones of missed deletes may be gone at the merge."""
        self.checked_at = -math.inf
        """The instant at which the table check after the last stall ended."""
        self._holds_data = config.data
        self._now = now
        self._running_since = self._seen_at = self._writable_at = now()
        self._outage_at = -math.inf
        self._paused_seconds = 0.0

    def awake_instant(self) -> float:
        """Return the instant on a clock that stops while this member is paused or its event loop is blocked.

        A wait for other members uses it, because they may have been paused together with this one.
        `Upkeep` reads it regularly, so a gap of over `STALL_LIMIT` between two readings is a pause.
        """
        now = self._now()
        self._paused_seconds += max(0.0, now - self._seen_at - STALL_LIMIT)
        self._seen_at = now
        return now - self._paused_seconds

    @property
    def seconds(self) -> float:
        """The length of the current stall; not positive if there is none."""
        return self._now() - self.validity.until

    @property
    def is_stalled(self) -> bool:
        """Whether this member has stalled and has not checked its table since."""
        return self.seconds > 0

    @property
    def may_be_outlived(self) -> bool:
        """Whether the current stall is so long that the replicas could restore deleted keys."""
        return self.seconds > self.outliving_seconds

    @property
    def uptime(self) -> float:
        """Seconds for which this member has held data since its start, or since a stall reset the count."""
        if not self._holds_data or self._ends_uptime():
            return 0.0
        return self._now() - self._running_since

    @property
    def had_write_outage(self) -> bool:
        """Whether the cluster could take no write for half of `outliving_seconds`.

        It stays true for `outliving_seconds` after that.
        """
        return self._now() - self._outage_at < self.outliving_seconds

    def note_writable(self, *, is_writable: bool) -> None:
        """Record whether the cluster has the quorums for a write. Call this regularly outside stalls."""
        if is_writable:
            self._writable_at = self._now()
        elif self._now() - self._writable_at > self.outliving_seconds / 2:
            self._outage_at = self._now()

    def is_outlived_by(self, uptime: float, safe_stall: float) -> bool:
        """Return whether another member may lack the tombstones of deletes that this one has missed.

        A member with a short `uptime` can lack them, too, because it continues the cluster after a deploy.
        """
        return uptime >= self.outliving_seconds or safe_stall < self.seconds

    def check_not_outlived(self) -> None:
        """Raise `OverloadedError`, which does not count as a failure, while this member `may_be_outlived`."""
        if self.may_be_outlived:
            raise OverloadedError("the member was stalled for long, and is checking its table")

    def mark_checked(self, *, had_write_outage: bool = False) -> None:
        """Record that the check of the table is over. Call this before the validity is extended.

        Args:
            had_write_outage: whether the others could take no write either, as far as the check shows.
        """
        self.checked_at = self._now()
        if self._ends_uptime():
            self._running_since = self._now()
            if had_write_outage:
                self._outage_at = self._now()

    def _ends_uptime(self) -> bool:
        """Return whether the current stall resets `uptime`.

        Half of `outliving_seconds` suffices, because members that were suspended together resume in turns.
        """
        return self.seconds > self.outliving_seconds / 2
