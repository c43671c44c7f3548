"""Decides how long a member rejects calls while only a dump has some entries. Pure.

A lost partition's last holder has loaded a dump, and was then killed or paused. Or it has written the dump,
because its migration timed out. A counter would restart on the empty partition, and then win over its sum in
the dump. If the dump is on another host, a member must first start there, so that wait is shorter.
A stalled member also waits for the dumps of those that have served in its place and left.

A hold proceeds in rounds, like a `Start`. `service.py` calls `begin_round`, requests the progress of the
other data members, loads the dumps that it can lock, and calls `advance`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from cache.cluster.dumps.messages import UNSETTLED, StartProgress
from cache.cluster.dumps.patience import Patience
from cache.cluster.ids import MemberId


class CallHold:
    """One member's wait for the dumps that alone have the latest entries.

    Args:
        patience: postpones the deadline while a member loads a dump, or a lost holder has returned.
            Otherwise the hold waits for `awaited` only for its `host_timeout`.
    """

    def __init__(self, patience: Patience) -> None:
        self.is_active = False
        """Whether the member rejects calls."""
        self.lost_holders: set[MemberId] = set()
        """The last holders of the lost partitions. The hold waits for their merge."""
        self.awaited: set[str] = set()
        """The names of those holders' dumps that no member has loaded since. They may be on other hosts."""
        self._patience = patience
        self._deadline = self._first_deadline = self._host_deadline = 0.0
        self._is_round_outdated = False
        """Whether a loss has followed the beginning of this round."""

    def begin(self, deadline: float, lost_holders: Iterable[MemberId]) -> None:
        """Begin or extend the hold, because the partitions of `lost_holders` were lost, or after a stall."""
        self.is_active = self._is_round_outdated = True
        self._deadline = self._first_deadline = deadline
        self.lost_holders.update(lost_holders)

    def expect(self, dumps: Iterable[str], now: float) -> None:
        """Let an active hold wait for these dumps, too."""
        if new := set(dumps) - self.awaited:
            self.awaited |= new
            self._host_deadline = now + self._patience.host_timeout

    def follow(self, other: StartProgress, now: float) -> None:
        """Share the hold of another member, if it has one, because its lost partitions can move here.

        A new hold gets the other's deadline, and an active one keeps its own. Otherwise members that start
        in turn could extend a hold without end.
        """
        if other.hold_seconds <= 0:
            return
        if not self.is_active:
            self.begin(now + other.hold_seconds, ())
            self.expect(other.hold_dumps, now)
        self.lost_holders.update(other.lost_holders)

    def seconds_left(self, now: float) -> float:
        """Return the seconds until the deadline, or 0 without a hold."""
        return max(0.0, self._deadline - now) if self.is_active else 0.0

    def begin_round(self) -> None:
        """Record that the member requests the others' progress now."""
        self._is_round_outdated = False

    def advance(
        self,
        members: Mapping[MemberId, StartProgress | None],
        now: float,
        *,
        dumps: set[str],
    ) -> bool:
        """End the round. End the hold if the owners have all entries, or if the deadline has passed.

        Args:
            members: the progress of all live data members, including this one; None without a response.
            now: the current instant.
            dumps: the names of the dumps in the folder that this member does not wait to load.

        Returns:
            Whether a wait has timed out, so that entries may be missing.
        """
        if not self._is_round_outdated:
            self.awaited -= {name for one in members.values() if one for name in one.loaded}
        responses = [one for one in members.values() if one is not None]
        # Other transfers do not count, because each join would extend the wait for a paused process.
        is_loading = any(one.is_loading for one in responses)
        if is_loading or not self.lost_holders.isdisjoint(members):
            extended = self._patience.extended(self._first_deadline, responses, now)
            self._deadline = max(self._deadline, extended)
        if any(self.awaited.intersection(one.dumps) for one in responses if one.is_loading):
            self._host_deadline = now + self._patience.host_timeout  # The reader may be killed.
        waits = self._is_round_outdated or self._waits(members, dumps)
        awaits_host = bool(self.awaited)
        if (waits or (awaits_host and now < self._host_deadline)) and now < self._deadline:
            return False
        self.is_active = False
        self.lost_holders.clear()
        self.awaited.clear()
        return waits or awaits_host

    def _waits(self, members: Mapping[MemberId, StartProgress | None], dumps: set[str]) -> bool:
        responses = [one for one in members.values() if one is not None]
        if len(responses) < len(members) or any(one.is_loading for one in responses):
            return True
        if not dumps <= {name for one in responses for name in one.kept}:
            return True  # A process that is not a member has locked a dump.
        # A paused reader returns as a side of a split, so its entries arrive with the merge.
        versions = {one.settled_version for one in responses}
        is_moving = len(versions) > 1 or UNSETTLED in versions
        return is_moving and not self.lost_holders.isdisjoint(members)
