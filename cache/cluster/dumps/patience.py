"""Extends a wait for dumps while their entries keep moving. Pure.

No fixed timeout fits every size of cache. A member that served during the load would restart counters, and
its deletes would miss the keys that arrive later.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from cache.cluster.dumps.messages import StartProgress


@dataclass(frozen=True, slots=True)
class Patience:
    """The limits of a wait for live members.

    Args:
        timeout: seconds without a transfer after which the wait ends.
        extension_max: seconds by which transfers can postpone the end, because one may repeat forever.
    """

    timeout: float
    extension_max: float

    def extend(self, deadline: float, members: Iterable[StartProgress], now: float) -> float:
        """Return the end of a wait that would end at `deadline` without the transfers of `members`."""
        ends = [now - one.since_transfer + self.timeout for one in members]
        return min(max([deadline, *ends]), deadline + self.extension_max)
