"""An owner can keep its partitions in a merge, although another member owned them in between.

The larger side of a split does so. An owner that pauses together with the coordinator can do so, too.
"""

from __future__ import annotations

from typing import Final

from cache.cluster import MapPolicy
from cache.testing import TestCluster, cluster_test

KEYS: Final = range(24)
APART: Final = 2
"""The member that is cut off, and owns every partition on its side."""


@cluster_test(
    "simulated",
    size=3,
    replica_count=3,
    partition_count=8,
    maps={"sessions": MapPolicy(max_idle=30)},
)
async def test_an_owner_expires_nothing_that_was_read_at_its_substitute(
    cluster: TestCluster,
) -> None:
    sessions = cluster.member(APART).map("sessions")
    await sessions.set_many(dict.fromkeys(KEYS, 1))
    over_at = cluster.now() + 30
    cluster.isolate(APART)
    await cluster.sleep(15)
    assert len(KEYS) == len(await sessions.get_many(KEYS))

    cluster.heal()
    await cluster.wait_for_convergence(3)
    await cluster.sleep(over_at + 5 - cluster.now())

    assert len(KEYS) == len(await sessions.get_many(KEYS))
