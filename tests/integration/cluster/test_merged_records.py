"""A merge brings the record of an operation that the owner already has. A rollback must not lose it."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

import pytest

from cache.cluster.replication.messages import EntryRecord, OperationRecord
from cache.cluster.replication.ownership import Ownership
from cache.errors import IndeterminateError
from cache.testing import TestCluster, run_cluster
from tests.integration.inside import node_of, run_on

pytestmark = pytest.mark.sim

MERGED_ID = 1


def _abandon(ownership: Ownership) -> None:
    ownership.abandon(IndeterminateError("the epoch is over"))


def _roll_back_and_abandon(ownership: Ownership) -> None:
    """A new table arrives during the dump."""
    ownership.roll_back()
    _abandon(ownership)


@pytest.mark.parametrize(
    ("is_confirmed", "is_later", "roll_back", "expected"),
    [
        (True, True, _abandon, ["increment"]),
        (True, False, _abandon, ["increment"]),
        (False, True, _abandon, []),
        (False, False, _abandon, []),
        (True, True, Ownership.roll_back, ["increment", "merged"]),
        (True, False, Ownership.roll_back, ["increment"]),
        (False, True, Ownership.roll_back, ["increment", "merged"]),
        (False, False, Ownership.roll_back, []),
        (True, True, _roll_back_and_abandon, ["increment"]),
        (False, True, _roll_back_and_abandon, []),
        (False, False, _roll_back_and_abandon, []),
    ],
)
def test_a_record_stays_exactly_if_its_effect_does(
    *,
    is_confirmed: bool,
    is_later: bool,
    roll_back: Callable[[Ownership], object],
    expected: list[str],
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        owner = await cluster.owner_of(0)
        services = node_of(cluster, owner)._services
        ownership = services.replication.owned[0]
        operations = ownership.replica.operations
        if not is_confirmed:
            await cluster.pause(1 - owner)
        call = asyncio.gather(cluster.member(owner).map("shop").incr("n"), return_exceptions=True)
        await cluster.sleep(0.01)

        def merge_and_roll_back() -> list[str]:
            [first] = operations.all()
            second = OperationRecord(MERGED_ID, first.map, first.key, b"2")
            hlc = services.replication.next_timestamp()
            later = EntryRecord(first.map, first.key, b"2", hlc, 1, math.inf)
            same = ownership.replica.records_for([(first.map, first.key)], cluster.now())
            entries, records = ([later], [first, second]) if is_later else (same, [first])
            services.repair.merger.merge(ownership, entries, records, cluster.now(), is_offer=True)
            roll_back(ownership)
            assert bool(expected) == (ownership.replica.entry(first.map, first.key) is not None)
            names = {first.id: "increment", second.id: "merged"}
            return sorted(names[one.id] for one in operations.all())

        assert expected == await run_on(cluster, owner, merge_and_roll_back)
        await asyncio.gather(cluster.kill(0), cluster.kill(1), call)

    run_cluster(scenario, size=2, partition_count=1)
