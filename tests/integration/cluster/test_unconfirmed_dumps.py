"""An owner dumps while its backup lacks some changes. Each way to dump treats them alike."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from pathlib import Path

import pytest

from cache.cluster.replication.messages import EntryRecord, Offer
from cache.cluster.services import Services
from cache.errors import IndeterminateError
from cache.testing import TestCluster, run_cluster
from tests.integration.inside import node_of, run_on

pytestmark = pytest.mark.sim

DUMPS: dict[str, Callable[[Services], object]] = {
    "after a wait": lambda services: services.dumps.write(),
    "at once": lambda services: services.leaving.dump_at_once(),
    "without a loop": lambda services: services.leaving.dump_without_loop(),
    "during a start": lambda services: services.leaving.dump_unfinished_start(),
}


@pytest.mark.parametrize("way", DUMPS)
def test_a_dump_has_an_unconfirmed_merge_but_no_unconfirmed_write(tmp_path: Path, way: str) -> None:
    async def scenario(cluster: TestCluster) -> None:
        owner = await cluster.owner_of(0)
        shop, services = cluster.member(owner).map("shop"), node_of(cluster, owner)._services
        await shop.set("kept", 1)
        kept = services.replication.replicas[0].entry("shop", b"skept")
        assert kept is not None
        offer = Offer(0, [EntryRecord("shop", b"smerged", kept.value, *kept.version, math.inf)], [])
        await cluster.pause(1 - owner)
        pending = asyncio.gather(
            shop.set_many({"kept": 2, "written": 2}),
            run_on(cluster, owner, lambda: services.repair.bring(offer)),
            return_exceptions=True,
        )
        await cluster.sleep(0.01)

        await run_on(cluster, owner, lambda: DUMPS[way](services))

        await asyncio.gather(cluster.kill(0), cluster.kill(1), pending)
        shop = (await cluster.add_member()).map("shop")
        assert {"kept": 1, "merged": 1} == await shop.get_many(["kept", "merged", "written"])

    run_cluster(scenario, size=2, partition_count=1, dump_dir=str(tmp_path))


def test_an_offer_fails_if_it_has_lost_to_a_write_that_is_rolled_back(tmp_path: Path) -> None:
    """Its sender would otherwise remove the dump with the only acknowledged value."""

    async def scenario(cluster: TestCluster) -> None:
        owner = await cluster.owner_of(0)
        shop, services = cluster.member(owner).map("shop"), node_of(cluster, owner)._services
        offer = Offer(0, [EntryRecord("shop", b"skey", b"old", 1, 1, math.inf)], [])
        await cluster.pause(1 - owner)
        writing = asyncio.gather(shop.set("key", "new"), return_exceptions=True)
        await cluster.sleep(0.01)
        offering = asyncio.create_task(run_on(cluster, owner, lambda: services.repair.bring(offer)))
        await cluster.sleep(0.01)

        await run_on(cluster, owner, services.leaving.dump_at_once)

        with pytest.raises(IndeterminateError):
            await offering
        await asyncio.gather(cluster.kill(0), cluster.kill(1), writing)

    run_cluster(scenario, size=2, partition_count=1, dump_dir=str(tmp_path))
