"""The default load on members that read each other's entries from shared memory."""

from __future__ import annotations

from random import Random
from typing import Any, Final

from cache.cluster.config import LimitsConfig
from cache.testing.members import MemberHandle
from tests.simulations.campaign.load import Caller, Load

SIBLINGS: Final = "siblings"


def siblings_settings(seed: int) -> dict[str, Any]:  # Any: arguments of `run_cluster`
    """Draw the size of the shared memory. The smaller one overflows every few dozen entries."""
    size = Random(f"siblings/{seed}").choice((4096, 65_536))
    return {"shares_memory": True, "limits": LimitsConfig(shared_bytes_max=size)}


class SiblingLoad(Load):
    """Reads each key twice, because only a second read can find it in shared memory."""

    _shared_hits = 0

    async def read(self, key: str, member: Caller) -> bool:
        """Read one key through one member; return whether both reads succeeded."""
        return await super().read(key, member) and await super().read(key, member)

    async def check(self) -> list[str]:
        """Count the reads from shared memory under faults, then check as usual."""
        self._shared_hits = sum([await _hits_of(member) for member in self.targets()])
        return await super().check()

    def counts(self) -> dict[str, int]:
        """Return the number of operations by outcome, and the survivors' reads from shared memory."""
        return {**super().counts(), "shared": self._shared_hits}


async def _hits_of(member: MemberHandle) -> int:
    return int((await member.inspect("stats"))["shared.hits"])
