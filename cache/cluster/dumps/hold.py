"""Decides how long a member rejects calls after a partition was lost beside a dump. Pure.

The dump's reader has died or is paused, and the dump has the partition's entries. A counter would restart on
the empty partition, and then win over its sum in the dump.

A hold proceeds in rounds, like a `Start`. `service.py` calls `begin_round`, requests the progress of the
other data members, loads the dumps that it can lock, and calls `advance`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from cache.cluster.dumps.messages import UNSETTLED, StartProgress
from cache.cluster.ids import MemberId


class CallHold:
    """One member's wait for the dumps that have the entries of lost partitions."""

    def __init__(self) -> None:
        self.is_active = False
        """Whether the member rejects calls."""
        self._deadline = 0.0
        self._holders: set[MemberId] = set()
        """The last holders of the lost partitions."""
        self._is_round_outdated = False
        """Whether a loss has followed the beginning of this round."""

    def begin(self, deadline: float, holders: Iterable[MemberId] = ()) -> None:
        """Begin or extend the hold, because the partitions of `holders` were lost."""
        self.is_active, self._deadline, self._is_round_outdated = True, deadline, True
        self._holders.update(holders)

    def begin_round(self) -> None:
        """Record that the member requests the others' progress now."""
        self._is_round_outdated = False

    def advance(
        self, members: Mapping[MemberId, StartProgress | None], now: float, *, dumps: set[str]
    ) -> None:
        """End the round. End the hold if the owners have all entries, or if the deadline has passed.

        Args:
            members: the progress of all live data members, including this one; None without a response.
            now: the current instant.
            dumps: the names of the dumps in the folder that this member does not wait to load.
        """
        if now >= self._deadline or not (self._is_round_outdated or self._waits(members, dumps)):
            self.is_active = False
            self._holders.clear()

    def _waits(self, members: Mapping[MemberId, StartProgress | None], dumps: set[str]) -> bool:
        responses = [one for one in members.values() if one is not None]
        if len(responses) < len(members) or any(one.is_loading for one in responses):
            return True
        if not dumps <= {name for one in responses for name in one.kept}:
            return True  # A process that is not a member has locked a dump.
        # A paused reader returns as a side of a split, so its entries arrive with the merge.
        versions = {one.settled_version for one in responses}
        is_moving = len(versions) > 1 or UNSETTLED in versions
        return is_moving and not self._holders.isdisjoint(members)
