"""Orderly reloads of several simulated hosts lose nothing, and report no loss."""

from __future__ import annotations

import asyncio
import math
import shutil
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import permutations
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from cache.cluster import ClusterConfig, LimitsConfig, Node
from cache.cluster.dumps.file import dumps_in
from cache.cluster.dumps.folder import Dump, DumpFolder
from cache.cluster.dumps.loading import DumpLoader
from cache.cluster.dumps.messages import FetchProgress
from cache.cluster.dumps.service import LOADED_LIFETIME, Dumps
from cache.cluster.dumps.writing import BLOCK_BYTES
from cache.cluster.maps.messages import Modification, Modify
from cache.cluster.membership.joining import EXCHANGE_TIMEOUT
from cache.cluster.opened import ClusterCache
from cache.cluster.owner.replies import outcome
from cache.cluster.partitions.service import PartitionService
from cache.cluster.placement.table import Row
from cache.cluster.replication.messages import Offer
from cache.cluster.replication.repair import Repair
from cache.cluster.transport.rpc import Handler, Peer
from cache.cluster.wire.messages import NEVER
from cache.codec import encode_key, encode_value
from cache.errors import CacheError, ClosedError, NoQuorumError, UnavailableError
from cache.integrations.rate import count_hit
from cache.testing import TestCluster, run_cluster
from tests.integration.inside import add_hosts, node_of, run_on, run_on_workers
from tests.ports import free_port
from tests.simulations.reloads import outages, simulated

COUNTERS = {f"counter-{number}": 1 for number in range(30)}

SHORT_TIMEOUTS: dict[str, Any] = {
    "join_timeout": 1.0,
    "leave_timeout": 1.0,
    "tombstone_lifetime": 10.0,
}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_random_reloads_keep_everything_without_an_alarm(seed: int, tmp_path: Path) -> None:
    assert [] == simulated.run(seed, tmp_path, reload_count=2)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 12, 117])
def test_random_reloads_with_unusual_settings_keep_everything(seed: int, tmp_path: Path) -> None:
    """With seed 12, workers load their dumps below a `write_quorum` of 3. With 117, calls fill the links."""
    assert [] == simulated.run(seed, tmp_path, reload_count=2, is_unusual=True)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, 2, 756])
def test_random_outages_with_a_member_quorum_keep_everything(seed: int, tmp_path: Path) -> None:
    assert [] == outages.run(seed, tmp_path, outage_count=1)


async def fill_and_stop(
    cluster: TestCluster, folder: Path, count: int, values: Mapping[str, object]
) -> tuple[str, ...]:
    """Start `count` hosts, store `values`, and stop all hosts at once. Return their addresses."""
    await add_hosts(cluster, folder, count)
    await cluster.member(0).map("shop").set_many(values)
    peers = tuple(member.address for member in cluster.members)
    await asyncio.gather(*map(cluster.remove_member, range(count)))
    return peers


async def count_at_starts(
    cluster: TestCluster, first: int, second: int, key: str = "n"
) -> list[int]:
    """Restart two hosts 2 s apart, let each increment `key` when it serves, and return the sorted sums."""

    async def count(index: int, delay: float) -> int:
        await cluster.sleep(delay)
        return int(await (await cluster.restart(index)).map("shop").incr(key))

    return sorted(await asyncio.gather(count(first, 0.0), count(second, 2.0)))


def test_a_reload_replaces_a_value_that_a_late_dump_brings(tmp_path: Path) -> None:
    """The first host is so heavy that it keeps the partitions, and therefore the leases."""

    async def scenario(cluster: TestCluster) -> None:
        await fill_and_stop(cluster, tmp_path, 3, COUNTERS)
        await cluster.restart(0, weight=100)
        shop, has_merged = node_of(cluster, 0).map("shop"), asyncio.Event()

        async def load() -> int:
            await has_merged.wait()
            return 2

        async def reload() -> None:
            await asyncio.gather(*(shop.get_or_set(k, load, min_ttl=math.inf) for k in COUNTERS))

        reloading = asyncio.ensure_future(run_on(cluster, 0, reload))
        await cluster.sleep(0.1)
        await asyncio.gather(cluster.restart(1), cluster.restart(2))
        await cluster.sleep(3.0)
        assert COUNTERS == await cluster.member(0).map("shop").get_many(COUNTERS)

        await run_on(cluster, 0, has_merged.set)
        await reloading

        assert dict.fromkeys(COUNTERS, 2) == await cluster.member(0).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=8, replica_count=1)


def test_two_hosts_with_every_partition_wait_for_the_last_write_of_the_third(
    tmp_path: Path,
) -> None:
    """All stop together, and the owner acknowledges an increment after its backup has dumped."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 3)
        owner = await cluster.owner_of(node_of(cluster, 0).map("shop").partition_of("n"))
        others = [index for index in range(3) if index != owner]
        peers = tuple(member.address for member in cluster.members)
        for index in (*others, owner):
            await cluster.member(owner).map("shop").incr("n")
            dumps = node_of(cluster, index)._services.dumps
            await run_on(cluster, index, dumps.begin_leave)
            await run_on(cluster, index, dumps.write)
        for index in range(3):
            await cluster.kill(index)
            cluster._configs[index] = cluster._configs[index].with_changes(peers=peers)

        async def count(index: int) -> object:
            await cluster.sleep(3.0 if index == owner else 0.0)
            return await (await cluster.restart(index)).map("shop").incr("n")

        assert {4, 5, 6} == set(await asyncio.gather(*map(count, range(3))))

    run_cluster(scenario, world="simulated", size=0, partition_count=8)


def test_an_owner_leaves_only_when_a_leaving_backup_has_its_writes() -> None:
    """That backup is promoted, and serves until its own leave ends."""

    async def scenario(cluster: TestCluster) -> None:
        owner = await cluster.owner_of(0)
        backup = node_of(cluster, 1 - owner)
        cluster.link(owner, 1 - owner, bandwidth=2_000_000)
        for key in range(6):
            await cluster.member(owner).map("shop").set(key, bytes(1_000_000))
        await run_on(cluster, 1 - owner, backup._services.leaving._announce)
        await cluster.sleep(0.1)
        assert not await cluster.member(1 - owner).holds("shop", 5)

        await cluster.remove_member(owner)

        assert await cluster.member(1 - owner).holds("shop", 5)

    run_cluster(scenario, size=2, partition_count=1, write_quorum=1)


def test_a_full_stop_keeps_the_writes_that_a_backup_still_lacks(tmp_path: Path) -> None:
    """The slow backup starts first. If it had left last, as the owner, it would wait for no other dump."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        owner = await cluster.owner_of(0)
        backup, shop = 1 - owner, cluster.member(owner).map("shop")
        await shop.set("n", 0)
        await cluster.sleep(0.1)
        cluster.link(owner, backup, bandwidth=2_000_000)
        await shop.set("large", bytes(1_000_000))
        assert 1 == await shop.incr("n")
        assert not await cluster.member(backup).holds("shop", "large")

        receipts = await asyncio.gather(*map(cluster.remove_member, range(2)))
        assert receipts[owner]["complete"]

        assert [2, 3] == await count_at_starts(cluster, backup, owner)

    run_cluster(scenario, size=0, partition_count=1, write_quorum=1)


@pytest.mark.parametrize(
    "settings", [{}, {"write_quorum": 1, "operation_timeout": 0.5}], ids=["removed", "overdue"]
)
def test_a_backup_that_outlasts_its_owner_in_a_full_stop_waits_for_its_dump(
    settings: dict[str, Any], tmp_path: Path
) -> None:
    """The owner waits for that backup no longer, but the backup's own table still promotes it."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        owner = await cluster.owner_of(0)
        backup, shop = 1 - owner, cluster.member(owner).map("shop")
        node = node_of(cluster, backup)
        cluster.link(owner, backup, bandwidth=30_000)
        await shop.set("large", bytes(80_000))
        assert 1 == await shop.incr("n")
        await cluster.sleep(settings.get("operation_timeout", 0.0) + 0.1)

        await run_on(cluster, backup, node._services.dumps.begin_leave)
        await run_on(cluster, backup, node._services.membership.announce_leaving)
        with patch.object(PartitionService, "deliver_table"):  # As if it had timed out.
            await cluster.remove_member(owner)
        assert node.partition_table().rows[0].owner == node.id
        serving = [*node._services.replication.serving]
        await cluster.remove_member(backup)
        cluster.mend(owner, backup)

        assert [2, 3] == await count_at_starts(cluster, backup, owner)
        assert [None] == serving

    run_cluster(scenario, size=0, partition_count=1, **settings)


def test_a_promoted_backup_waits_for_the_dump_of_a_replica_that_it_could_not_query(
    tmp_path: Path,
) -> None:
    """The owner crashes just before a full stop. The slow backup is promoted, stops last and starts first."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 3)
        index_of = {member.id: member.index for member in cluster.members}
        owner, slow, fast = map(
            index_of.__getitem__, node_of(cluster, 0).partition_table().rows[0].replicas
        )
        shop, node = cluster.member(owner).map("shop"), node_of(cluster, slow)
        await shop.set("n", 0)
        await cluster.sleep(0.02)
        for source in (owner, fast):
            cluster.link(source, slow, bandwidth=40_000)
        await shop.set("large", bytes(70_000))
        assert 1 == await shop.incr("n")

        await cluster.kill(owner)
        await cluster.sleep(0.1)
        assert not node._services.replication.owned[0].settled
        await run_on(cluster, slow, node._services.dumps.begin_leave)
        await run_on(cluster, slow, node._services.membership.announce_leaving)
        await cluster.remove_member(fast)
        assert node.partition_table().rows[0].replicas == (node.id,)
        serving = [*node._services.replication.serving]
        await cluster.remove_member(slow)
        cluster.mend(fast, slow)

        assert [2, 3] == await count_at_starts(cluster, slow, fast)
        assert [None] == serving

    run_cluster(scenario, size=0, partition_count=1, replica_count=3, write_quorum=2)


def test_a_host_that_stalls_while_it_loads_is_awaited_beyond_join_timeout(tmp_path: Path) -> None:
    """It misses a progress request, but it stays a member."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        await cluster.member(1).map("shop").incr("n")
        for index in range(2):
            await cluster.remove_member(index)
        send = DumpLoader.send

        async def stall_and_send(
            loader: DumpLoader, dump: Dump, *rest: Any
        ) -> int:  # Any: passed on
            if dump.path.parent.name == "1":
                await cluster.sleep(0.5)
                cluster.cut(1, 0)
                await cluster.sleep(1.3)
                cluster.heal()
            return await send(loader, dump, *rest)

        with patch.object(DumpLoader, "send", stall_and_send):
            assert [2, 3] == await count_at_starts(cluster, 0, 1)

    run_cluster(scenario, size=0, partition_count=1, join_timeout=3.0)


def test_hosts_that_start_in_time_are_awaited_while_a_broken_link_delays_their_join(
    tmp_path: Path,
) -> None:
    """Each of the two late hosts waits for the other's response before it joins the first one."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 3)
        peers = tuple(member.address for member in cluster.members)
        await cluster.member(0).map("shop").set_many(COUNTERS)
        await asyncio.gather(*map(cluster.remove_member, range(3)))
        cluster.partition([1], [2])

        async def read(index: int, delay: float) -> object:
            await cluster.sleep(delay)
            return await (await cluster.restart(index, peers=peers)).map("shop").get_many(COUNTERS)

        assert [COUNTERS] * 3 == await asyncio.gather(*map(read, range(3), (0.0, 4.0, 4.0)))

    run_cluster(scenario, size=0, partition_count=16, replica_count=1, join_timeout=5.0)


def test_a_late_host_is_awaited_while_its_host_member_and_its_worker_join_in_turn(
    tmp_path: Path,
) -> None:
    """Only host members receive join requests, and a broken link delays both joins of a late host."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 3)
        for _ in range(3):
            await cluster.add_member(data=False, dump_lifetime=None)
        peers = tuple(member.address for member in cluster.members[3:])
        await cluster.member(0).map("shop").set_many(COUNTERS)
        await asyncio.gather(*map(cluster.remove_member, range(6)))
        cluster.partition([1, 4], [2, 5])

        async def read(index: int, delay: float) -> object:
            await cluster.sleep(delay)
            await cluster.restart(index + 3, peers=peers)
            return await (await cluster.restart(index, peers=peers)).map("shop").get_many(COUNTERS)

        assert [COUNTERS] * 3 == await asyncio.gather(*map(read, range(3), (0.0, 4.5, 4.5)))

    run_cluster(scenario, size=0, partition_count=16, replica_count=1, join_timeout=5.0)


def test_a_host_without_peers_and_entries_that_outlasts_a_full_stop_waits_for_the_dumps(
    tmp_path: Path,
) -> None:
    """The first host needs no `peers`, because the others name it."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        node, shop = node_of(cluster, 0), cluster.member(1).map("shop")
        assert not node.config.peers
        key = next(key for key in COUNTERS if node.map("shop").owner_of(key) != node.id)
        assert 1 == await shop.incr(key)

        await run_on(cluster, 0, node._services.dumps.begin_leave)
        await run_on(cluster, 0, node._services.membership.announce_leaving)
        await cluster.remove_member(1)
        await cluster.remove_member(0)

        assert [2, 3] == await count_at_starts(cluster, 0, 1, key)

    run_cluster(scenario, size=0, partition_count=2, replica_count=1)


def test_a_leave_is_incomplete_if_a_backup_lacks_a_write_after_a_timeout(tmp_path: Path) -> None:
    """Both stop, and the backup is slower. It is promoted without the write that the owner has dumped."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        owner = await cluster.owner_of(0)
        cluster.link(owner, 1 - owner, bandwidth=200_000)
        await cluster.member(owner).map("shop").set("large", bytes(1_000_000))

        backup = node_of(cluster, 1 - owner)._services.membership
        await run_on(cluster, 1 - owner, backup.announce_leaving)
        await cluster.sleep(0.1)
        receipt = await cluster.remove_member(owner)

        assert (False, 1, 1) == (receipt["complete"], receipt["remaining"], receipt["dumped"])

    run_cluster(scenario, size=0, partition_count=1, write_quorum=1, leave_timeout=0.5)


def test_a_leaving_owner_waits_for_no_backup_that_has_left(tmp_path: Path) -> None:
    """Below the member quorum, no table removes that backup."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        owner = await cluster.owner_of(0)
        cluster.link(owner, 1 - owner, bandwidth=200_000)
        await cluster.member(owner).map("shop").set("large", bytes(1_000_000))

        receipts = await asyncio.gather(*map(cluster.remove_member, range(2)))

        assert (True, 1) == (receipts[owner]["complete"], receipts[owner]["dumped"])

    run_cluster(scenario, size=0, partition_count=1, write_quorum=1, member_quorum=2)


@pytest.mark.parametrize("moved_min", [1, 4, 8])
def test_a_successor_waits_for_the_partitions_that_have_moved_to_a_dump(
    moved_min: int, tmp_path: Path
) -> None:
    """Both hosts reload. The first hands some partitions to the second, and the others to its successor."""

    async def scenario(cluster: TestCluster) -> None:
        for host in "abb":
            await cluster.add_member(host=host, dump_dir=str(tmp_path / host))
        await cluster.wait_for_convergence()
        first, peers = node_of(cluster, 0), tuple(one.address for one in cluster.members)
        await cluster.member(0).map("shop").set_many(COUNTERS)
        await cluster.member(0).map("large").set_many(dict.fromkeys(range(200), bytes(10_000)))
        for source, target in (0, 1), (0, 2), (1, 2), (2, 1):
            cluster.link(source, target, bandwidth=600_000)

        async def has_moved_some() -> bool:
            return len(first.partition_table().held_by(first.id)) <= 16 - moved_min

        async def restart_second_host() -> None:
            await cluster.sleep(3.0)
            await cluster.restart(1)

        # A starting sibling makes a leaving member wait for it.
        with patch.object(first._finder, "hold_starts", return_value=False):
            leaving = asyncio.ensure_future(cluster.remove_member(0))
            await cluster.eventually(has_moved_some, within=10.0)
            await asyncio.gather(*map(cluster.remove_member, (1, 2)))
            restarting = asyncio.ensure_future(restart_second_host())
            successor = await cluster.add_member(
                host="a", dump_dir=str(tmp_path / "a"), peers=peers
            )
            await leaving

        assert {2} == {await successor.map("shop").incr(key) for key in COUNTERS}
        await restarting

    run_cluster(scenario, size=0, partition_count=16, migration_parallelism=1)


def test_a_leaving_member_does_not_serve_a_partition_that_went_to_a_dump(tmp_path: Path) -> None:
    """The coordinator has promoted its incomplete replica, in which a counter would restart."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 1)
        node = node_of(cluster, 0)
        table = node.partition_table()
        later = replace(table.id, version=table.id.version + 1)
        rows = (Row(table.rows[0].epoch + 1, (node.id,), (), lost=later.version),)

        await run_on(cluster, 0, node._services.dumps.begin_leave)
        promoting = replace(table, id=later, rows=rows)
        await run_on(cluster, 0, lambda: node._services.partitions._adopt(promoting))

        with pytest.raises(CacheError):
            await cluster.member(0).map("shop").incr("n")

    run_cluster(scenario, world="simulated", size=0, partition_count=1)


@pytest.mark.parametrize("was_leaving", [False, True])
def test_a_member_without_data_warns_only_of_a_crash(
    was_leaving: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """A busy member can find the port of the last leaver closed before it reads the leave message."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.add_member(data=False)
        if was_leaving:
            await run_on(cluster, 0, node_of(cluster, 0)._services.membership.announce_leaving)
        await cluster.sleep(1.0)
        await cluster.kill(0)
        await cluster.sleep(10.0)
        assert node_of(cluster, 1).stats().readings["partitions.lost"]

    run_cluster(scenario, world="simulated", size=1, partition_count=8)

    assert was_leaving != ("partitions.lost" in caplog.text)


async def count_and_stop(cluster: TestCluster, folder: Path, *, pause: float) -> None:
    """Start three hosts, increment every counter, and stop the hosts `pause` seconds apart."""
    await add_hosts(cluster, folder, 3)
    peers = tuple(member.address for member in cluster.members)
    for key in COUNTERS:
        await cluster.member(0).map("shop").incr(key)

    async def stop(index: int) -> None:
        await cluster.sleep(index * pause)
        await cluster.remove_member(index)
        cluster._configs[index] = cluster._configs[index].with_changes(peers=peers)

    await asyncio.gather(*map(stop, range(3)))


@pytest.mark.slow
@pytest.mark.parametrize("pause", [0.0, 1.0])
@pytest.mark.parametrize("replica_count", [1, 2])
@pytest.mark.parametrize("scripts", [(0,), (0, 0), (0, 1), (2,), (0, 1, 2)], ids=str)
def test_a_host_still_waits_for_the_others_after_a_script_ran_alone(
    tmp_path: Path, pause: float, replica_count: int, scripts: tuple[int, ...]
) -> None:
    """The script's member gave up the wait, owned every partition, and replaced the host's dump."""

    async def scenario(cluster: TestCluster) -> None:
        await count_and_stop(cluster, tmp_path, pause=pause)
        for index in scripts:
            await cluster.restart(index)
            await cluster.remove_member(index)

        async def read(index: int) -> object:
            await cluster.sleep(1.5 * index)
            return await (await cluster.restart(index)).map("shop").get_many(list(COUNTERS))

        found = await asyncio.gather(*map(read, range(3)))
        await asyncio.gather(*map(cluster.remove_member, range(3)))
        assert [COUNTERS] * 3 == found

    run_cluster(scenario, size=0, partition_count=8, replica_count=replica_count)


@pytest.mark.parametrize(
    ("early_count", "delay", "warning_count"), [(1, 0.5, 0), (1, 20.0, 1), (2, 20.0, 2)]
)
def test_a_long_wait_for_another_host_is_logged_once_by_each_member(
    tmp_path: Path,
    early_count: int,
    delay: float,
    warning_count: int,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The application does not serve meanwhile, and only the operator can start that host."""

    async def scenario(cluster: TestCluster) -> None:
        await count_and_stop(cluster, tmp_path, pause=1.0)
        early = asyncio.gather(*map(cluster.restart, range(early_count)))
        await cluster.sleep(delay)
        await asyncio.gather(early, *map(cluster.restart, range(early_count, 3)))

    run_cluster(scenario, size=0, partition_count=8, join_timeout=60.0)

    assert warning_count == caplog.text.count("dumps.awaits_host")


def test_a_member_that_waits_for_another_host_does_not_advise_starting_it(tmp_path: Path) -> None:
    """`cache members` prints this error, and a restart would only begin the wait again."""

    async def scenario(cluster: TestCluster) -> None:
        await count_and_stop(cluster, tmp_path, pause=1.0)
        with patch.object(Node, "start", autospec=True, side_effect=Node.start) as start:
            early = asyncio.gather(cluster.restart(0))
            await cluster.sleep(5.0)

        with pytest.raises(ClosedError, match="is starting; wait until it serves"):
            start.call_args.args[0].inspect("view")
        await asyncio.gather(early, *map(cluster.restart, (1, 2)))

    run_cluster(scenario, size=0, partition_count=8, join_timeout=60.0)


def test_a_member_that_waits_for_dumps_does_not_log_that_it_serves(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "cache.cluster.membership")

    async def scenario(cluster: TestCluster) -> None:
        await count_and_stop(cluster, tmp_path, pause=1.0)
        caplog.clear()
        first = asyncio.gather(cluster.restart(0))
        await cluster.sleep(20)
        logged = [one.getMessage() for one in caplog.records if "member.alone" in one.msg]
        await asyncio.gather(first, cluster.restart(1), cluster.restart(2))

        assert logged
        assert [] == [line for line in logged if "serves" in line]

    run_cluster(scenario, size=0, partition_count=8, join_timeout=60.0)


@pytest.mark.slow
@pytest.mark.parametrize("others_return", [False, True])
def test_missing_dumps_are_awaited_until_they_arrive_or_are_outlived(
    tmp_path: Path, others_return: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await count_and_stop(cluster, tmp_path, pause=1.0)
        await cluster.restart(0)
        if others_return:
            await asyncio.gather(*map(cluster.restart, (1, 2)))
            await cluster.sleep(3.0)
            await asyncio.gather(*map(cluster.remove_member, (1, 2)))
        else:
            await cluster.sleep(61.0)
        await cluster.remove_member(0)
        await cluster.restart(0)

    run_cluster(scenario, size=0, partition_count=8, tombstone_lifetime=60.0)

    assert 1 == caplog.text.count("dumps.incomplete")


@pytest.mark.slow
@pytest.mark.parametrize(("delay", "is_loaded"), [(30.0, True), (90.0, False)])
def test_the_dump_of_a_late_host_is_loaded_only_while_deletes_are_remembered(
    tmp_path: Path, delay: float, is_loaded: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """This holds even for the host that stopped last, because its dump would restore a deleted key."""

    async def scenario(cluster: TestCluster) -> None:
        await count_and_stop(cluster, tmp_path, pause=1.0)
        shop = (await cluster.restart(0)).map("shop")
        await shop.set("counter-0", 2)
        await shop.delete("counter-0")
        await cluster.sleep(delay)
        await cluster.restart(2)
        found = await shop.get_many(["counter-0", "counter-1"])
        await cluster.remove_member(2)
        assert ({"counter-1": 1} if is_loaded else {}) == found

    run_cluster(scenario, size=0, partition_count=8, tombstone_lifetime=60.0)

    assert is_loaded != ("dumps.outlived" in caplog.text)


@pytest.mark.slow
def test_short_runs_do_not_keep_every_tombstone(tmp_path: Path) -> None:
    """Each run is shorter than `tombstone_lifetime`, like those of a script, and deletes one key."""
    dumped = []

    async def scenario(cluster: TestCluster) -> None:
        for number in range(16):
            shop = cluster.member(0).map("shop")
            await shop.set(number, 1)
            await shop.delete(number)
            await cluster.sleep(6.0)
            dumped.append((await cluster.remove_member(0))["dumped"])
            await cluster.restart(0)

    run_cluster(
        scenario, size=1, partition_count=2, tombstone_lifetime=10.0, dump_dir=str(tmp_path)
    )

    assert max(dumped[:8]) == max(dumped[8:])


@pytest.mark.slow
@pytest.mark.parametrize("run_count", [1, 3])
def test_a_restart_renews_the_tombstones_that_a_late_dump_needs(
    tmp_path: Path, run_count: int, caplog: pytest.LogCaptureFixture
) -> None:
    """The delete follows the old dump, and 80 s of running lie between the delete and that dump's return."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("shop").set("deleted", 1)
        await cluster.remove_member(0)
        (path,) = dumps_in(tmp_path)
        old = path.read_bytes()
        await (await cluster.restart(0)).map("shop").delete("deleted")
        for _ in range(run_count):
            await cluster.sleep(40.0 / run_count)
            await cluster.remove_member(0)
            await cluster.sleep(600.0)
            await cluster.restart(0)
        await cluster.sleep(40.0)

        path.write_bytes(old)
        await cluster.sleep(3.0)

        assert [] == dumps_in(tmp_path)
        assert not await cluster.member(0).map("shop").exists("deleted")

    run_cluster(
        scenario, size=1, partition_count=2, tombstone_lifetime=60.0, dump_dir=str(tmp_path)
    )


@pytest.mark.slow
def test_a_restart_renews_a_tombstone_from_before_the_clock_was_set_forward(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The tombstone's version is much older than the last one, although only 40 s lie between them."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("shop").set("deleted", 1)
        await cluster.sleep(90.0)
        await cluster.remove_member(0)
        (path,) = dumps_in(tmp_path)
        old = path.read_bytes()
        await cluster.sleep(600.0)
        shop = (await cluster.restart(0)).map("shop")
        cluster.clock(0, skew=-3600.0)
        await cluster.sleep(3.0)
        await shop.delete("deleted")
        cluster.clock(0, skew=0.0)
        await cluster.sleep(40.0)
        await shop.set("other", 1)
        await cluster.remove_member(0)
        await cluster.restart(0)
        await cluster.sleep(40.0)

        path.write_bytes(old)
        await cluster.sleep(3.0)

        assert [] == dumps_in(tmp_path)
        assert not await cluster.member(0).map("shop").exists("deleted")

    run_cluster(
        scenario, size=1, partition_count=2, tombstone_lifetime=60.0, dump_dir=str(tmp_path)
    )
    assert "dumps.outlived" not in caplog.text

    assert "dumps.outlived" not in caplog.text


@pytest.mark.parametrize("seed", range(3))
def test_a_simulated_restart_keeps_the_time_to_live(seed: int, tmp_path: Path) -> None:
    """The monotonic clock of each simulated process has its own origin."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("shop").set("k", 1, ttl=100)

        await cluster.remove_member(0)
        await cluster.sleep(30)
        await cluster.restart(0)

        assert pytest.approx(70, abs=1) == await cluster.member(0).map("shop").ttl("k")

    run_cluster(scenario, size=1, seed=seed, dump_dir=str(tmp_path))


@pytest.mark.parametrize("delay", [8.0, 25.0])
def test_hosts_below_the_member_quorum_keep_their_dumps(tmp_path: Path, delay: float) -> None:
    """The second host starts after all timeouts of a start, or even after `tombstone_lifetime`."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        await cluster.member(0).map("shop").set("n", 100)
        peers = tuple(member.address for member in cluster.members)
        await asyncio.gather(*map(cluster.remove_member, range(2)))

        async def count() -> object:
            shop = (await cluster.restart(0, peers=peers)).map("shop")
            while True:
                with suppress(NoQuorumError):
                    return await shop.incr("n")
                await cluster.sleep(0.002 if cluster.now() > ends_at else 0.1)

        ends_at = cluster.now() + delay - 0.2
        counting = asyncio.ensure_future(count())
        await cluster.sleep(delay)
        await cluster.restart(1, peers=peers)

        assert 101 == await counting

    run_cluster(scenario, size=0, partition_count=2, member_quorum=2, **SHORT_TIMEOUTS)


def test_hosts_below_the_write_quorum_load_their_dumps(tmp_path: Path) -> None:
    """Two of three hosts start. Each dump takes several batches, and the first must not fail."""

    async def scenario(cluster: TestCluster) -> None:
        peers = await fill_and_stop(cluster, tmp_path, 3, COUNTERS)

        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(2)))

        shop = cluster.member(0).map("shop")
        assert COUNTERS == await shop.get_many(COUNTERS)
        with pytest.raises(NoQuorumError):
            await shop.set("n", 1)

    quorum = {"replica_count": 3, "write_quorum": 3, **SHORT_TIMEOUTS}
    with patch("cache.cluster.dumps.loading.SENT_COUNT", 1):
        run_cluster(scenario, size=0, partition_count=4, **quorum)


@pytest.mark.slow
@pytest.mark.parametrize(("host_count", "partition_count"), [(2, 1), (3, 16)])
def test_dumps_are_loaded_over_narrow_links(
    host_count: int, partition_count: int, tmp_path: Path
) -> None:
    """Each dump takes longer to cross a link than a call may take."""
    values = {f"key-{number}": bytes(2000) for number in range(600)}
    hosts = range(host_count)

    async def are_loaded() -> bool:
        return not any(dumps_in(tmp_path / str(index)) for index in hosts)

    async def scenario(cluster: TestCluster) -> None:
        peers = await fill_and_stop(cluster, tmp_path, host_count, values)
        for source, target in permutations(hosts, 2):
            cluster.link(source, target, bandwidth=40_000)

        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in hosts))
        await cluster.eventually(are_loaded, within=90.0, what="the loading of the dumps")
        for source, target in permutations(hosts, 2):
            cluster.mend(source, target)

        assert values == await cluster.member(0).map("shop").get_many(values)

    run_cluster(scenario, size=0, partition_count=partition_count)


@pytest.mark.slow
@pytest.mark.parametrize("stops", [[[0, 1, 2]], [[0], [1], [2]]], ids=["together", "in turn"])
def test_no_host_serves_while_a_long_load_makes_progress(
    stops: list[list[int]], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 3)
        await cluster.member(0).map("shop").set_many(COUNTERS)
        await cluster.member(0).map("ballast").set_many(dict.fromkeys(range(3000), bytes(2000)))
        peers = tuple(member.address for member in cluster.members)
        for leavers in stops:
            await asyncio.gather(*map(cluster.remove_member, leavers))
        for source, target in permutations(range(3), 2):
            cluster.link(source, target, bandwidth=100_000)

        async def count(index: int) -> None:
            await cluster.sleep(float(index))
            shop = (await cluster.restart(index, peers=peers)).map("shop")
            await asyncio.gather(*map(shop.incr, COUNTERS))

        await asyncio.gather(*map(count, range(3)))

        assert dict.fromkeys(COUNTERS, 4) == await cluster.member(0).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=16, leave_timeout=10.0)

    assert "dumps.still_loading" in caplog.text
    assert "dumps.incomplete" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "seconds", "delay"), [(2, 45.0, 4.0), (1, 5.0, 17.0)], ids=["all", "the_reader"]
)
def test_a_pause_during_a_load_over_a_narrow_link_restarts_no_counter(
    count: int, seconds: float, delay: float, tmp_path: Path
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        await cluster.member(0).map("shop").set_many(COUNTERS)
        await cluster.member(0).map("ballast").set_many(dict.fromkeys(range(300), bytes(5000)))
        peers = tuple(member.address for member in cluster.members)
        for index in range(2):
            await cluster.remove_member(index)
        for source, target in permutations(range(2)):
            cluster.link(source, target, bandwidth=30_000)

        async def increment(index: int) -> None:
            shop = (await cluster.restart(index, peers=peers)).map("shop")
            await asyncio.gather(*map(shop.incr, COUNTERS))

        async def pause() -> None:
            await cluster.sleep(delay)
            processes = cluster._world.world._processes[-count:]  # type: ignore[attr-defined]  # Simulated.
            for process in processes:
                process.pause()
            await cluster.sleep(seconds)
            for process in processes:
                process.resume()

        await asyncio.gather(increment(0), increment(1), pause())

        assert dict.fromkeys(COUNTERS, 3) == await cluster.member(0).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=16, join_timeout=10.0, seed=102)


@pytest.mark.slow
def test_a_dump_is_loaded_again_if_a_partition_is_lost_during_its_load(tmp_path: Path) -> None:
    send = DumpLoader.send

    async def scenario(cluster: TestCluster) -> None:
        peers = await stop_in_turn(cluster, tmp_path, 2)
        world = cluster._world.world  # type: ignore[attr-defined]  # The world is the simulated one.
        victim = asyncio.ensure_future(cluster.restart(0, peers=peers))
        await cluster.sleep(1.0)
        doomed = [world._processes[-1]]

        async def send_and_kill(*arguments: Any) -> int:  # Any: those of `send`
            if (count := await send(*arguments)) and doomed:
                doomed.pop().kill()
                tables = arguments[0]._replication.partitions
                while not any(row.lost for row in tables.table.rows):
                    await cluster.sleep(0.1)
            return count

        with patch.object(DumpLoader, "send", send_and_kill):
            reader = await cluster.restart(1, peers=peers)

        assert not doomed
        assert COUNTERS == await reader.map("shop").get_many(COUNTERS)
        await asyncio.gather(victim, return_exceptions=True)

    run_cluster(scenario, size=0, partition_count=16, replica_count=1)


@pytest.mark.slow
@pytest.mark.parametrize("new_hosts", [0, 1, 2])
def test_a_longer_join_timeout_keeps_the_counters_of_hosts_that_start_far_apart(
    tmp_path: Path, new_hosts: int
) -> None:
    """The host with the only entries starts last, and later than `tombstone_lifetime`."""

    async def scenario(cluster: TestCluster) -> None:
        peers = await stop_in_turn(cluster, tmp_path, 3)
        await cluster.sleep(600.0)
        for index in range(new_hosts):
            shutil.rmtree(tmp_path / str(index))

        async def count(index: int) -> int:
            await cluster.sleep(15.0 * index)
            member = await cluster.restart(index, peers=peers, join_timeout=60.0)
            return int(await member.map("shop").incr("counter-0"))

        assert [2, 3, 4] == sorted(await asyncio.gather(*map(count, range(3))))

    run_cluster(scenario, size=0, partition_count=16, tombstone_lifetime=12.0)


@pytest.mark.slow
@pytest.mark.parametrize(("cuts", "minutes"), [([], 1), ([(0, 1)], 2)], ids=["refuses", "silent"])
def test_an_absent_host_delays_a_start_by_up_to_twice_join_timeout(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, cuts: list[tuple[int, int]], minutes: int
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        peers = await stop_in_turn(cluster, tmp_path, 2)
        cluster.set_cuts(cuts)
        began_at = cluster.now()

        await cluster.restart(0, peers=peers, join_timeout=60.0)

        assert pytest.approx(60 * minutes, abs=EXCHANGE_TIMEOUT) == cluster.now() - began_at
        assert len(cuts) == caplog.text.count(f"member.awaits_peers peers={[peers[1]]}")

    run_cluster(scenario, size=0, partition_count=16)


@pytest.mark.slow
@pytest.mark.parametrize("key_count", [1, 100])
def test_dumps_with_large_results_are_loaded_over_narrow_links(
    key_count: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The entries are small, but the results that a caller may still request need longer than a call."""

    async def set_and_pop(node: Node) -> None:
        async with node.map("shop").pipeline() as batch:
            for number in range(100):
                batch.set(f"key-{number % key_count}", bytes(3000))
                batch.pop(f"key-{number % key_count}")

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        await cluster.member(0).map("shop").set_many(COUNTERS)
        await cluster.member(0).run(set_and_pop)
        peers = tuple(member.address for member in cluster.members)
        await asyncio.gather(*map(cluster.remove_member, range(2)))
        for source, target in permutations(range(2)):
            cluster.link(source, target, bandwidth=40_000)

        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(2)))

        assert "dumps.incomplete" not in caplog.text
        assert COUNTERS == await cluster.member(0).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=1, leave_timeout=60.0)


@pytest.mark.sim
@pytest.mark.parametrize("size", [1, BLOCK_BYTES], ids=["one_block", "two_blocks"])
@pytest.mark.parametrize(("overwritten", "total"), [("first", 1), ("n", 11)])
def test_a_retry_after_a_late_dump_takes_effect_once(
    size: int, overwritten: str, total: int, tmp_path: Path
) -> None:
    """A record wins or loses with the entry of its key, whichever block of the dump has that entry."""
    increment = Modify(
        "shop", 0, encode_key("n"), 77, Modification.INCREMENT, encode_value(0), NEVER, 1
    )

    async def attempt(node: Node) -> None:
        await outcome(node._services.map_owner.dispatch(increment), None)

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 1)
        await cluster.member(0).map("shop").set("first", bytes(size))
        await cluster.member(0).run(attempt)
        await cluster.remove_member(0)
        await cluster.sleep(1.0)
        early = await cluster.add_member(dump_dir=str(tmp_path / "early"))
        await early.map("shop").set(overwritten, 10)
        await cluster.restart(0, peers=(early.address,))
        await cluster.wait_for_convergence()
        await cluster.sleep(2.0)  # The late host removes its loaded dump.

        await early.run(attempt)

        assert total == await early.map("shop").get("n")

    run_cluster(scenario, size=0, partition_count=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bandwidth", "timeouts"),
    [
        (20_000, {}),
        (40_000, {}),
        (40_000, {"leave_timeout": 60.0}),
        (20_000, {"tombstone_lifetime": 30.0}),
    ],
)
def test_a_dump_that_outlives_the_tombstones_while_it_loads_restores_no_deleted_key(
    bandwidth: int, timeouts: dict[str, Any], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The second host starts in time, but its dump needs longer than `tombstone_lifetime` to arrive.

    On the slower link, a batch that leaves just before that limit would arrive after it. A long
    `leave_timeout` does not postpone the limit. With the longer
    lifetime, the batches have time to fit the link, so no failure stops the loading.
    """
    values = {f"key-{number}": bytes(2000) for number in range(400)}

    async def is_removed() -> bool:
        return not dumps_in(tmp_path / "1")

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        await cluster.member(0).map("shop").set_many(values)
        await asyncio.gather(*map(cluster.remove_member, range(2)))
        shop = (await cluster.restart(0)).map("shop")
        assert len(values) == await shop.clear()
        cluster.link(1, 0, bandwidth=bandwidth)

        await cluster.restart(1)
        await cluster.eventually(is_removed, what="the removal of the dump")

        assert 0 == await shop.size()
        assert "dumps.outlived" in caplog.text

    run_cluster(scenario, size=0, partition_count=4, **(SHORT_TIMEOUTS | timeouts))


def test_a_dump_is_not_loaded_beyond_tombstone_lifetime_after_the_wait_for_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The hosts start together, but the first one ends its wait and serves while the second still loads."""
    values = {f"key-{number}": bytes(2000) for number in range(400)}

    async def scenario(cluster: TestCluster) -> None:
        peers = await fill_and_stop(cluster, tmp_path, 2, values)
        for source, target in permutations(range(2)):
            cluster.link(source, target, bandwidth=40_000)

        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(2)))

        assert "dumps.outlived" in caplog.text

    run_cluster(scenario, size=0, partition_count=4, **SHORT_TIMEOUTS)


def test_a_failed_batch_of_a_dump_is_sent_again(tmp_path: Path) -> None:
    values = {f"key-{number}": bytes(2000) for number in range(100)}
    send_offer, attempts = DumpLoader._send_offer, []

    async def fail_once(loader: DumpLoader, *rest: Any) -> None:
        attempts.append(loader)
        if attempts.count(loader) == 4:  # The batches have grown by then.
            raise NoQuorumError("planted")
        await send_offer(loader, *rest)

    async def scenario(cluster: TestCluster) -> None:
        peers = await fill_and_stop(cluster, tmp_path, 2, values)

        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(2)))

        assert len(values) == await cluster.member(0).map("shop").size()

    with patch.object(DumpLoader, "_send_offer", fail_once):
        run_cluster(scenario, size=0, partition_count=4)


def test_a_slow_dump_for_which_all_hosts_wait_restores_no_key_that_a_later_dump_deletes(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The tombstones of the later dump expire during the wait."""
    values = {f"key-{number}": bytes(2000) for number in range(200)}

    async def scenario(cluster: TestCluster) -> None:
        peers = await fill_and_stop(cluster, tmp_path, 2, values)
        assert len(values) == await (await cluster.restart(0)).map("shop").clear()
        await cluster.remove_member(0)
        for source, target in permutations(range(2)):
            cluster.link(source, target, bandwidth=40_000)

        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(2)))

        assert 0 == await cluster.member(0).map("shop").size()
        assert "dumps.outlived" in caplog.text

    run_cluster(scenario, size=0, partition_count=4, tombstone_lifetime=5.0)


@pytest.mark.slow
def test_a_dump_is_loaded_at_full_speed_after_an_early_batch_has_failed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Small batches would outlast the start, and the hosts would serve without their entries."""
    values = {f"key-{number}": bytes(10_000) for number in range(600)}
    calls: dict[Repair, list[float]] = {}
    bring = Repair.bring

    async def bring_after_outage(repair: Repair, offer: Offer) -> None:
        instants = calls.setdefault(repair, [])
        instants.append(asyncio.get_running_loop().time())
        if len(instants) > 2 and instants[-1] < instants[2] + 6.0:
            raise UnavailableError("the owner rejects offers for longer than operation_timeout")
        await bring(repair, offer)

    async def scenario(cluster: TestCluster) -> None:
        peers = await fill_and_stop(cluster, tmp_path, 2, values)
        for source, target in permutations(range(2), 2):
            cluster.link(source, target, latency=0.04)

        with patch.object(Repair, "bring", bring_after_outage):
            await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(2)))

        assert "dumps.incomplete" not in caplog.text
        assert values == await cluster.member(0).map("shop").get_many(values)

    run_cluster(scenario, size=0, partition_count=16)


def test_the_last_host_keeps_its_loaded_dump_until_the_member_quorum_is_met(tmp_path: Path) -> None:
    """It rejects every call before, so a kill must cost nothing. Afterwards the dump is stale."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        await cluster.member(0).map("shop").set("n", 100)
        peers = tuple(member.address for member in cluster.members)
        await cluster.remove_member(1)
        await cluster.remove_member(0)
        await cluster.restart(0, peers=peers)
        await cluster.sleep(LOADED_LIFETIME + 2.0)

        await cluster.kill(0)
        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(2)))

        assert 101 == await cluster.member(0).map("shop").incr("n")
        await cluster.sleep(3.0)
        assert [] == dumps_in(tmp_path / "0")

    run_cluster(scenario, size=0, partition_count=2, member_quorum=2, join_timeout=1.0)


@pytest.mark.parametrize("second_joins", [False, True])
def test_a_first_worker_below_the_member_quorum_keeps_its_dump_until_it_has_backups(
    tmp_path: Path, *, second_joins: bool
) -> None:
    entries = dict.fromkeys(range(30), "kept")

    async def scenario(cluster: TestCluster) -> None:
        before = list(cluster.members)
        await cluster.member(0).map("shop").set_many(entries)
        await asyncio.gather(cluster.remove_member(0), cluster.remove_member(1))
        first = await cluster.add_member()
        await cluster.sleep(5.0)
        if second_joins:
            await cluster.add_member()

        folder = node_of(cluster, first.index)._services.dumps.folder.path
        assert folder is not None
        await cluster.kill(first.index)
        peers = tuple(one.address for one in (*before, *cluster.members))
        workers = await asyncio.gather(*(cluster.restart(one, peers=peers) for one in (0, 1)))

        await cluster.wait_for_convergence()
        assert entries == await workers[0].map("shop").get_many(list(entries))
        await cluster.sleep(3.0)
        assert [] == dumps_in(folder)

    run_on_workers(scenario, tmp_path, member_quorum=2)


async def test_a_call_does_not_wait_without_end_for_the_member_quorum(tmp_path: Path) -> None:
    """The start goes on after the call has failed, so that it counts towards the quorum."""
    config = ClusterConfig.local(partition_count=2, member_quorum=2)

    def host(index: int, **settings: Any) -> ClusterCache[int]:  # Any: field values
        own = config.with_changes(dump_dir=str(tmp_path / str(index)), **settings)
        return ClusterCache(own, "shop")

    async with host(0) as first, host(1, peers=(first.node.address,)) as second:
        await second.set("n", 100)
        await first.close()
    address = f"127.0.0.1:{free_port()}"
    first, second = host(0, bind=address, operation_timeout=0.05), host(1, peers=(address,))
    try:
        with pytest.raises(NoQuorumError, match="1 of 2 members"):
            await asyncio.wait_for(first.get("n"), 5.0)
        for call in (first.get("n"), first.namespace("a").clear(), count_hit(first, "a", 1, 1, 1)):
            with pytest.raises(NoQuorumError, match="1 of 2 members"):
                call.send(None)  # It does not wait at all.

        assert 101 == await second.incr("n")
    finally:
        await asyncio.gather(first.close(), second.close())


def test_a_host_waits_again_if_the_quorum_is_lost_before_its_dump_is_loaded(tmp_path: Path) -> None:
    """The second host dies during a long load. It returns after all timeouts of a start."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        await cluster.member(0).map("shop").set("n", 100)
        peers = tuple(member.address for member in cluster.members)
        await asyncio.gather(*map(cluster.remove_member, range(2)))

        with patch.object(Dumps, "_send_found", AsyncMock()) as bring:
            first = asyncio.ensure_future(cluster.restart(0, peers=peers))
            await cluster.sleep(2.0)
            second = asyncio.ensure_future(cluster.restart(1, peers=peers, dump_dir=None))
            await cluster.sleep(0.5)
            assert bring.called
            second.cancel()
        await cluster.sleep(12.0)

        assert not first.done()
        await asyncio.gather(first, cluster.restart(1, peers=peers))
        assert 101 == await cluster.member(0).map("shop").incr("n")

    run_cluster(scenario, size=0, partition_count=2, member_quorum=2, **SHORT_TIMEOUTS)


@pytest.mark.parametrize("order", [(0, 1, 2), (1, 0, 2)])
def test_a_host_without_a_dump_costs_no_dump_below_the_member_quorum(
    tmp_path: Path, order: tuple[int, ...], caplog: pytest.LogCaptureFixture
) -> None:
    """Host 0 was killed before the full stop. The last host starts after all timeouts of a start."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 3)
        await cluster.member(0).map("shop").set("n", 100)
        peers = tuple(member.address for member in cluster.members)
        await cluster.kill(0)
        await asyncio.gather(*map(cluster.remove_member, (1, 2)))

        starts = {}
        for index, delay in zip(order, (2.0, 8.0, 0.0), strict=True):
            starts[index] = asyncio.ensure_future(cluster.restart(index, peers=peers))
            await cluster.sleep(delay)
        await asyncio.gather(*starts.values())

        assert 101 == await cluster.member(2).map("shop").incr("n")
        await cluster.sleep(3.0)  # The loaded dumps are removed.

    timeouts: dict[str, Any] = {
        "join_timeout": 1.0,
        "leave_timeout": 1.0,
        "tombstone_lifetime": 5.0,
    }
    run_cluster(scenario, size=0, partition_count=2, member_quorum=3, **timeouts)
    assert "rpc.malformed" not in caplog.text


def test_a_host_that_meets_the_member_quorum_by_a_merge_waits_for_the_entries(
    tmp_path: Path,
) -> None:
    """Both hosts start before the network is up. Host 1 handed over everything, so its dump is empty."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        await cluster.member(0).map("shop").set("n", 100)
        peers = tuple(member.address for member in cluster.members)
        for index in (1, 0):
            await cluster.remove_member(index)
        cluster.partition([0], [1])
        empty = asyncio.ensure_future(cluster.restart(1, peers=peers))
        await cluster.sleep(0.5)
        await cluster.restart(0, peers=peers)
        cluster.heal()

        assert 101 == await (await empty).map("shop").incr("n")
        await cluster.sleep(3.0)  # The loaded dumps are removed.

    run_cluster(scenario, size=0, partition_count=2, member_quorum=2, join_timeout=1.0)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_host_without_a_dump_waits_for_the_dump_that_meets_its_member_quorum(
    tmp_path: Path, is_restarted: bool
) -> None:
    """Host 0 was killed, and starts long before host 1. A stop below the quorum leaves no dump."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        await cluster.member(0).map("shop").set("n", 100)
        peers = tuple(member.address for member in cluster.members)
        await cluster.kill(0)
        await cluster.remove_member(1)
        await cluster.restart(0, peers=peers)
        if is_restarted:
            await cluster.remove_member(0)
            assert [] == dumps_in(tmp_path / "0")
            await cluster.restart(0, peers=peers)
        await cluster.sleep(12.0)

        with patch.object(Dumps, "_send_found", AsyncMock()):
            second = asyncio.ensure_future(cluster.restart(1, peers=peers))
            await cluster.sleep(0.3)
            counting = asyncio.ensure_future(cluster.member(0).map("shop").incr("n"))
            await cluster.sleep(0.3)

        assert 101 == await counting
        await second
        await cluster.sleep(3.0)  # The loaded dump is removed.

    run_cluster(scenario, size=0, partition_count=2, member_quorum=2, **SHORT_TIMEOUTS)


async def crash_after_loading(
    cluster: TestCluster, folder: Path
) -> tuple[asyncio.Future[Any], tuple[str, ...]]:  # Any: a member
    """Stop three hosts, start two, and kill host 1. Return the start of host 0, and all addresses."""
    await add_hosts(cluster, folder, 3)
    peers = tuple(member.address for member in cluster.members)
    await cluster.member(0).map("shop").set_many(COUNTERS)
    await cluster.remove_member(1)  # The dump of host 0 gets partitions that host 1 will own again.
    await asyncio.gather(*map(cluster.remove_member, (0, 2)))
    with patch.object(DumpFolder, "keep", autospec=True, side_effect=DumpFolder.keep) as keep:
        starts = [asyncio.ensure_future(cluster.restart(index, peers=peers)) for index in (0, 1)]
        await cluster.sleep(0.7)
    assert {"0", "1"} == {call.args[0].path.name for call in keep.call_args_list}
    assert starts[1].cancel()
    return starts[0], peers


def test_a_host_that_has_loaded_its_dump_does_not_time_out_below_the_member_quorum(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """It rejects calls, and still waits for the missing dump when the quorum is met again."""

    async def scenario(cluster: TestCluster) -> None:
        start, peers = await crash_after_loading(cluster, tmp_path)
        shop = (await start).map("shop")
        await cluster.sleep(5.0)

        with pytest.raises(NoQuorumError):
            await shop.get("n")
        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in (1, 2)))
        assert COUNTERS == await shop.get_many(COUNTERS)
        await cluster.sleep(3.0)  # The loaded dumps are removed.

    run_cluster(scenario, size=0, partition_count=8, member_quorum=2, **SHORT_TIMEOUTS)
    assert "dumps.incomplete" not in caplog.text


@pytest.mark.parametrize("member_quorum", [1, 2])
def test_dumps_are_loaded_again_if_a_starting_member_dies_with_their_entries(
    tmp_path: Path, member_quorum: int
) -> None:
    """Host 1 owns partitions of the dump of host 0, and dies while both wait for host 2."""

    async def scenario(cluster: TestCluster) -> None:
        start, peers = await crash_after_loading(cluster, tmp_path)
        await cluster.sleep(0.1)

        await asyncio.gather(start, *(cluster.restart(index, peers=peers) for index in (1, 2)))

        assert COUNTERS == await cluster.member(2).map("shop").get_many(COUNTERS)
        await cluster.sleep(3.0)  # The loaded dumps are removed.

    run_cluster(scenario, size=0, partition_count=8, replica_count=1, member_quorum=member_quorum)


def test_members_that_have_dumped_serve_no_reads_from_their_backups(tmp_path: Path) -> None:
    """The next run loads the dumps and accepts writes while the last members are still closing."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("m").set("k", 96)
        old = [node_of(cluster, index) for index in (0, 1)]
        maps = [node.map("m") for node in old]
        for node in old:  # A sibling waits here for the lock, which its successor has taken.
            patch.object(node._finder, "withdraw", partial(asyncio.sleep, 2.0)).start()

        async with asyncio.TaskGroup() as group:
            for index in (0, 1):
                group.create_task(cluster.remove_member(index))
            await cluster.sleep(0.5)
            successor = await cluster.add_member(peers=())
            assert 97 == await successor.map("m").incr("k")

            reads = [run_on(cluster, index, partial(maps[index].get, "k")) for index in (0, 1)]
            outcomes = await asyncio.gather(*reads, return_exceptions=True)

        assert [] == [one for one in outcomes if not isinstance(one, CacheError)]

    run_cluster(scenario, size=2, partition_count=4, host="h", dump_dir=str(tmp_path))


def test_an_owner_without_a_dump_stops_serving_before_it_leaves() -> None:
    """Its backup takes over at the first leave message, and the owner gets no further table."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("m").set("k", 96)
        owner = await cluster.owner_of(node_of(cluster, 0).map("m").partition_of("k"))
        backup, leaving = 1 - owner, node_of(cluster, owner).map("m")
        await run_on(
            cluster, backup, node_of(cluster, backup)._services.membership.announce_leaving
        )
        await cluster.sleep(0.5)

        async with asyncio.TaskGroup() as group:
            closing = group.create_task(cluster.remove_member(owner))
            await cluster.sleep(0.01)
            assert 97 == await cluster.member(backup).map("m").incr("k")

            assert (False, None) == (closing.done(), leaving.read_here("k", None))

    run_cluster(scenario, size=2, partition_count=4)


@pytest.mark.parametrize("leaver_count", [1, 3])
def test_a_host_that_leaves_as_soon_as_it_serves_delays_no_start(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, leaver_count: int
) -> None:
    """The others may never see it serve, because it leaves between two of their requests."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 3)
        peers = tuple(member.address for member in cluster.members)
        await cluster.member(0).map("shop").set_many(COUNTERS)
        await asyncio.gather(*map(cluster.remove_member, range(3)))

        async def run_briefly(index: int) -> None:
            await cluster.restart(index, peers=peers)
            if index < leaver_count:
                await cluster.remove_member(index)

        await asyncio.gather(*map(run_briefly, range(3)))
        await asyncio.gather(*(cluster.restart(one, peers=peers) for one in range(leaver_count)))

        assert COUNTERS == await cluster.member(0).map("shop").get_many(COUNTERS)

    run_cluster(scenario, world="simulated", size=0, partition_count=16)

    assert "dumps.incomplete" not in caplog.text


async def stop_in_turn(
    cluster: TestCluster, folder: Path, count: int, *, ttl: float | None = None
) -> tuple[str, ...]:
    """Start hosts, let them compare their clocks, store `COUNTERS`, and stop them. Return their addresses."""
    await add_hosts(cluster, folder, count)
    await cluster.sleep(10.0)
    await cluster.member(0).map("shop").set_many(COUNTERS, ttl=ttl)
    peers = tuple(member.address for member in cluster.members)
    for index in range(count):
        await cluster.remove_member(index)
    return peers


def set_clock_at_boot(
    cluster: TestCluster, index: int, skew: float, *, boot: str = "", host: str | None = None
) -> None:
    """Make the next processes of a member start with a wrong clock.

    Each simulated process has a boot of its own, unless several get the same `boot`.
    """
    world = cluster._world.world  # type: ignore[attr-defined]  # The world is the simulated one.
    create = world.process

    def create_with_skew(name: str, usual_host: str | None = None) -> object:
        is_member = name.partition(".")[0] == f"m{index}"
        process = create(name, host if is_member and host else usual_host)
        if is_member:
            process.clock.skew = skew
            if boot:
                process.loop._origin = now = world.kernel.now
                process.loop._anchor = (now, now)
                environment = process.environment
                process.environment = lambda: replace(environment(), clock_origin=boot)
        return process

    world.process = create_with_skew


@pytest.mark.parametrize("delay", [-2.0, 0.0, 2.0], ids=["last", "together", "first"])
@pytest.mark.parametrize("stop", ["in turn", "together"])
@pytest.mark.parametrize(
    ("at_stop", "at_boot"),
    [(0.0, 864_000.0), (0.0, 7200.0), (0.0, -864_000.0), (-864_000.0, 0.0), (7200.0, 0.0)],
)
def test_other_hosts_date_the_dump_of_a_host_with_a_wrong_clock(
    tmp_path: Path, at_stop: float, at_boot: float, stop: str, delay: float
) -> None:
    """In turn, that host stops last and has the only entries. `delay` says how much later the others boot."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 3)
        cluster.clock(2, skew=at_stop)
        await cluster.sleep(10.0)
        await cluster.member(0).map("shop").set_many(COUNTERS, ttl=3600.0)
        await cluster.member(0).map("shop").set("short", 1, ttl=200.0)
        peers = tuple(member.address for member in cluster.members)
        for leavers in [[0], [1], [2]] if stop == "in turn" else [[0, 1, 2]]:
            await asyncio.gather(*map(cluster.remove_member, leavers))
        await cluster.sleep(300.0)
        set_clock_at_boot(cluster, 2, at_boot)

        async def boot(index: int) -> object:
            await cluster.sleep(max(0.0, -delay if index == 2 else delay))
            member = await cluster.restart(index, peers=peers)
            return await member.map("shop").get_many([*COUNTERS, "short"])

        assert [COUNTERS] * 3 == await asyncio.gather(*map(boot, range(3)))

    run_cluster(scenario, size=0, partition_count=16, tombstone_lifetime=5.0)


def test_a_host_with_a_wrong_clock_keeps_its_dump_while_it_waits_for_the_quorum(
    tmp_path: Path,
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        peers = await stop_in_turn(cluster, tmp_path, 3)
        set_clock_at_boot(cluster, 2, 864_000.0)
        first = asyncio.ensure_future(cluster.restart(2, peers=peers, member_quorum=2))
        await cluster.sleep(60.0)

        await asyncio.gather(
            first, *(cluster.restart(i, peers=peers, member_quorum=2) for i in (0, 1))
        )

        assert COUNTERS == await cluster.member(0).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=16)


def test_a_host_with_a_wrong_clock_joins_a_single_host_without_waiting(tmp_path: Path) -> None:
    """Two hosts that disagree have no majority."""

    async def scenario(cluster: TestCluster) -> None:
        peers = await stop_in_turn(cluster, tmp_path, 2)
        await cluster.restart(1, peers=peers)
        set_clock_at_boot(cluster, 0, 864_000.0)
        began_at = cluster.now()

        await cluster.restart(0, peers=peers)

        assert cluster.now() - began_at < 1.0
        assert COUNTERS == await cluster.member(0).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=16)


@pytest.mark.parametrize("first", [0, 1])
def test_a_slow_clock_on_another_host_costs_the_last_host_no_dump(
    tmp_path: Path, first: int
) -> None:
    """The empty dump of that host seems to be the latest one."""

    async def scenario(cluster: TestCluster) -> None:
        peers = await stop_in_turn(cluster, tmp_path, 2)
        await cluster.sleep(900.0)
        set_clock_at_boot(cluster, 0, -900.0)
        starting = asyncio.ensure_future(cluster.restart(first, peers=peers))
        await cluster.sleep(1.5)

        await asyncio.gather(starting, cluster.restart(1 - first, peers=peers))

        assert COUNTERS == await cluster.member(0).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=16, tombstone_lifetime=8.0)


@pytest.mark.parametrize("skew", [-70.0, -50.0, 0.0, 50.0, 70.0])
def test_a_steady_clock_error_shifts_no_expiry_at_a_reboot(tmp_path: Path, skew: float) -> None:
    async def scenario(cluster: TestCluster) -> None:
        set_clock_at_boot(cluster, 2, skew)
        await add_hosts(cluster, tmp_path, 3)
        await cluster.sleep(10.0)
        await cluster.member(0).map("shop").set("key", 1, ttl=300.0)
        expires_at, peers = cluster.now() + 300.0, tuple(one.address for one in cluster.members)
        for index in range(3):
            await cluster.remove_member(index)
        await cluster.sleep(100.0)

        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(3)))

        ttl = await cluster.member(0).map("shop").ttl("key")
        assert pytest.approx(expires_at - cluster.now(), abs=1.0) == ttl

    run_cluster(scenario, size=0, partition_count=16)


@pytest.mark.parametrize("gap", [0.0, 2.5, 3.0, 3.5, 4.0])
@pytest.mark.parametrize("delay", [2.2, 2.9, 15.0])
def test_late_hosts_outvote_a_clock_by_which_the_only_dump_is_too_old(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, delay: float, gap: float
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        peers = await stop_in_turn(cluster, tmp_path, 3)
        set_clock_at_boot(cluster, 2, 864_000.0)
        await cluster.restart(2, peers=peers)
        if delay > 10.0:  # An earlier visit does not use up the wait.
            await cluster.restart(0, peers=peers)
            await cluster.remove_member(0)

        async def boot(index: int) -> object:
            await cluster.sleep(delay + index * gap)
            return await (await cluster.restart(index, peers=peers)).map("shop").get_many(COUNTERS)

        assert [COUNTERS] * 2 == await asyncio.gather(*map(boot, range(2)))

    run_cluster(scenario, size=0, partition_count=16)

    assert 1 == caplog.text.count("dumps.age_unconfirmed")


def test_a_host_whose_clock_was_outvoted_and_then_set_votes_for_the_right_time(
    tmp_path: Path,
) -> None:
    """Its vote makes the majority by which the dump of the late host is outlived."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 4)
        await cluster.sleep(10.0)
        await cluster.member(0).map("shop").set_many(COUNTERS)
        peers = tuple(member.address for member in cluster.members)
        await asyncio.gather(*map(cluster.remove_member, range(4)))
        set_clock_at_boot(cluster, 0, 7200.0)
        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(3)))
        cluster.clock(0, skew=0.0)
        await cluster.member(1).map("shop").delete_many(list(COUNTERS))
        await cluster.sleep(100.0)
        set_clock_at_boot(cluster, 3, -864_000.0)

        await cluster.restart(3, peers=peers)

        assert {} == await cluster.member(1).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=16, tombstone_lifetime=30.0)


def test_hosts_that_booted_with_one_wrong_time_vote_for_the_corrected_one(tmp_path: Path) -> None:
    async def scenario(cluster: TestCluster) -> None:
        peers = await stop_in_turn(cluster, tmp_path, 3)
        for index in range(2):
            set_clock_at_boot(cluster, index, 864_000.0)
        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(2)))
        for index in range(2):
            cluster.clock(index, skew=0.0)
        await cluster.sleep(20.0)

        await cluster.restart(2, peers=peers)

        assert COUNTERS == await cluster.member(0).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=16)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("first_run", [55.0, 70.0])
@pytest.mark.parametrize(("boot", "step"), [("", 0.0), ("same", 0.0), ("same", 3.0)])
def test_a_first_host_with_a_slow_clock_costs_late_hosts_no_dump(
    tmp_path: Path, boot: str, step: float, first_run: float, *, restarts: bool
) -> None:
    """By that clock, the cluster was down for no time at all. After 55 s, the next run cuts the history."""

    async def scenario(cluster: TestCluster) -> None:
        set_clock_at_boot(cluster, 2, 0.0, boot=boot)
        await add_hosts(cluster, tmp_path, 3)
        await cluster.sleep(first_run)
        await cluster.member(0).map("shop").set_many(COUNTERS)
        peers = tuple(member.address for member in cluster.members)
        for index in range(3):
            await cluster.remove_member(index)
        await cluster.sleep(900.0)
        set_clock_at_boot(cluster, 0, -900.0)
        set_clock_at_boot(cluster, 2, step, boot=boot)
        await cluster.restart(0, peers=peers)
        if restarts:
            await cluster.sleep(10.0)
            await cluster.remove_member(0)
            await cluster.restart(0, peers=peers)

        await cluster.restart(2, peers=peers)

        assert COUNTERS == await cluster.member(0).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=16, tombstone_lifetime=60.0)


def test_clocks_that_a_reboot_has_set_back_cost_no_later_dump(tmp_path: Path) -> None:
    """Host 2 stops within `tombstone_lifetime` of the start, and the others after it."""

    async def scenario(cluster: TestCluster) -> None:
        for index in range(3):
            set_clock_at_boot(cluster, index, 3600.0)
        await add_hosts(cluster, tmp_path, 3)
        await cluster.sleep(70.0)
        peers = tuple(member.address for member in cluster.members)
        await asyncio.gather(*map(cluster.remove_member, range(3)))
        for index in range(3):
            set_clock_at_boot(cluster, index, 0.0, boot=f"second of {index}")
        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(3)))
        await cluster.member(0).map("shop").set_many(COUNTERS)
        await cluster.sleep(50.0)
        await cluster.remove_member(2)
        await cluster.sleep(15.0)
        await asyncio.gather(*map(cluster.remove_member, range(2)))
        await cluster.restart(2, peers=peers)

        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(2)))

        assert COUNTERS == await cluster.member(0).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=16, tombstone_lifetime=60.0)


@pytest.mark.parametrize("runs_alone", [False, True])
@pytest.mark.parametrize("boot", ["", "same"])
def test_a_dump_from_before_the_clocks_were_set_back_outlives_no_later_one(
    tmp_path: Path, boot: str, *, runs_alone: bool
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        for index in range(3):
            set_clock_at_boot(cluster, index, 3600.0, boot="" if index else boot)
        await add_hosts(cluster, tmp_path, 3)
        await cluster.sleep(70.0)
        peers = tuple(member.address for member in cluster.members)
        await asyncio.gather(*map(cluster.remove_member, range(3)))
        if runs_alone:
            await cluster.restart(0, peers=peers)
            await cluster.sleep(130.0)
            await cluster.remove_member(0)
        for index in range(3):
            set_clock_at_boot(cluster, index, 0.0, boot="" if index else boot)
        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in (1, 2)))
        await cluster.sleep(10.0)
        await cluster.member(1).map("shop").set_many(COUNTERS)
        await asyncio.gather(*map(cluster.remove_member, (1, 2)))

        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(3)))

        assert COUNTERS == await cluster.member(0).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=16, tombstone_lifetime=60.0)


def test_a_dump_that_a_slow_clock_has_dated_does_not_precede_the_run_that_it_continues(
    tmp_path: Path,
) -> None:
    """The host runs alone with that clock, and reboots with a right one."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        await cluster.sleep(70.0)
        peers = tuple(member.address for member in cluster.members)
        for index in range(2):
            await cluster.remove_member(index)
        set_clock_at_boot(cluster, 1, -7200.0)
        await (await cluster.restart(1, peers=peers)).map("shop").set_many(COUNTERS)
        await cluster.remove_member(1)
        set_clock_at_boot(cluster, 1, 0.0)
        await cluster.restart(0, peers=peers)

        await cluster.restart(1, peers=peers)

        assert COUNTERS == await cluster.member(0).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=16, tombstone_lifetime=60.0)


@pytest.mark.parametrize("delays", [(0, 0, 0), (0, 0, 2), (0, 0.3, 0), (0, 0, 2, 0.7)], ids=str)
@pytest.mark.parametrize("reboots", [False, True])
def test_two_hosts_that_missed_the_runs_of_a_third_restore_no_deleted_key(
    tmp_path: Path, delays: tuple[float, ...], *, reboots: bool
) -> None:
    """No majority knows when the third host stopped last."""

    async def scenario(cluster: TestCluster) -> None:
        for index in range(3):
            set_clock_at_boot(cluster, index, 0.0, boot="" if reboots else f"of {index}")
        await add_hosts(cluster, tmp_path, 3)
        await cluster.sleep(10.0)
        await cluster.member(0).map("shop").set_many(COUNTERS)
        peers = tuple(member.address for member in cluster.members)

        async def stop(index: int) -> None:
            await cluster.sleep(0.0 if index == 2 else 0.01)
            await cluster.remove_member(index)

        await asyncio.gather(*map(stop, range(3)))
        shop = (await cluster.restart(2, peers=peers)).map("shop")
        await shop.set_many(COUNTERS)
        await shop.delete_many(list(COUNTERS))
        for _ in range(10):
            await cluster.sleep(20.0)
            await cluster.remove_member(2)
            await cluster.restart(2, peers=peers)
        await cluster.remove_member(2)

        async def boot(index: int) -> None:
            await cluster.sleep(delays[index])
            if index < 3:
                await cluster.restart(index, peers=peers)
            else:  # A second worker finds the dump of its host locked.
                await cluster.add_member(dump_dir=str(tmp_path / "0"), peers=peers)

        await asyncio.gather(*map(boot, range(len(delays))))

        assert {} == await cluster.member(0).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=16, tombstone_lifetime=60.0)


@pytest.mark.parametrize("restarts", [False, True])
def test_the_last_host_keeps_its_dump_if_it_alone_reboots_with_a_fast_clock(
    tmp_path: Path, *, restarts: bool
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        set_clock_at_boot(cluster, 0, 0.0, boot="same")
        await add_hosts(cluster, tmp_path, 2)
        await cluster.sleep(70.0)
        await cluster.member(0).map("shop").set_many(COUNTERS)
        peers = tuple(member.address for member in cluster.members)
        for index in range(2):
            await cluster.remove_member(index)
        await cluster.restart(0, peers=peers)
        if restarts:
            await cluster.remove_member(0)
            await cluster.restart(0, peers=peers)
        set_clock_at_boot(cluster, 1, 3600.0)

        await cluster.restart(1, peers=peers)

        assert COUNTERS == await cluster.member(0).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=16, tombstone_lifetime=60.0)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_long_run_outlives_the_dump_of_a_host_with_a_slow_clock(
    tmp_path: Path, *, restarts: bool
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        await cluster.sleep(10.0)
        await cluster.member(0).map("shop").set_many(COUNTERS)
        peers = tuple(member.address for member in cluster.members)
        await asyncio.gather(*map(cluster.remove_member, range(2)))
        await (await cluster.restart(0, peers=peers)).map("shop").delete_many(list(COUNTERS))
        await cluster.sleep(130.0)
        if restarts:
            await cluster.remove_member(0)
            await cluster.restart(0, peers=peers)
        set_clock_at_boot(cluster, 1, -130.0)

        await cluster.restart(1, peers=peers)

        assert {} == await cluster.member(0).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=16, tombstone_lifetime=60.0)


@pytest.mark.parametrize("skew", [0.0, 7200.0])
def test_short_runs_of_a_lone_host_after_a_reboot_outlive_the_dump_of_another(
    tmp_path: Path, skew: float
) -> None:
    """No majority says when these runs cut the history."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        await cluster.sleep(10.0)
        await cluster.member(0).map("shop").set_many(COUNTERS)
        peers = tuple(member.address for member in cluster.members)
        await cluster.remove_member(0)
        await cluster.sleep(30.0)
        await cluster.remove_member(1)
        shop = (await cluster.restart(0, peers=peers)).map("shop")
        await shop.set_many(COUNTERS)
        await shop.delete_many(list(COUNTERS))
        for run in range(10):
            await cluster.sleep(20.0)
            await cluster.remove_member(0)
            set_clock_at_boot(cluster, 0, skew if run == 9 else 0.0)
            await cluster.restart(0, peers=peers)

        await cluster.restart(1, peers=peers)

        assert {} == await cluster.member(0).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=16, tombstone_lifetime=60.0)


@pytest.mark.parametrize("skew", [7200.0, 864_000.0])
def test_a_first_host_with_a_fast_clock_admits_no_outlived_dump(
    tmp_path: Path, skew: float
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 3)
        await cluster.sleep(10.0)
        await cluster.member(0).map("shop").set_many(COUNTERS)
        peers = tuple(member.address for member in cluster.members)
        await asyncio.gather(*map(cluster.remove_member, range(3)))
        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(2)))
        await cluster.member(0).map("shop").delete_many(list(COUNTERS))
        await cluster.sleep(200.0)
        await asyncio.gather(*map(cluster.remove_member, range(2)))
        set_clock_at_boot(cluster, 0, skew)
        await cluster.restart(0, peers=peers)

        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in (1, 2)))

        assert {} == await cluster.member(0).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=16, tombstone_lifetime=60.0)


def test_a_lite_member_confirms_the_time_after_a_reboot(tmp_path: Path) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await cluster.add_member(data=False)
        for index in (1, 2):
            await cluster.add_member(dump_dir=str(tmp_path / str(index)))
        await cluster.sleep(10.0)
        await cluster.member(0).map("shop").set_many(COUNTERS)
        peers = tuple(member.address for member in cluster.members)
        for index in range(3):
            await cluster.remove_member(index)
        set_clock_at_boot(cluster, 2, 864_000.0)

        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(3)))

        assert COUNTERS == await cluster.member(1).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=16)


@pytest.mark.parametrize("pause_after", [0.004, 0.006, 0.01])
def test_a_host_with_a_slow_clock_restores_no_deleted_key_while_a_voter_stalls(
    tmp_path: Path, pause_after: float
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 3)
        await cluster.sleep(10.0)
        await cluster.member(0).map("shop").set_many(COUNTERS)
        peers = tuple(member.address for member in cluster.members)
        await asyncio.gather(*map(cluster.remove_member, range(3)))
        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(2)))
        await cluster.member(0).map("shop").delete_many(list(COUNTERS))
        await cluster.sleep(100.0)
        set_clock_at_boot(cluster, 2, -864_000.0)

        starting = asyncio.ensure_future(cluster.restart(2, peers=peers))
        await cluster.sleep(pause_after)
        await cluster.pause(1)
        await cluster.sleep(1.3)
        await cluster.resume(1)
        await starting

        assert {} == await cluster.member(0).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=16, tombstone_lifetime=30.0)


async def restart_with_stall(
    cluster: TestCluster, peers: tuple[str, ...], *, request: int, seconds: float
) -> None:
    """Restart member 2, and stall it just before it receives the response to its nth progress request."""
    world = cluster._world.world  # type: ignore[attr-defined]  # The world is the simulated one.
    is_paused, numbers = asyncio.Event(), iter(range(request + 1))

    def respond(handle: Handler, message: FetchProgress, peer: Peer) -> Any:  # Any: a reply
        if str(peer.member).startswith("m2") and next(numbers, None) == request:
            world._processes[-1].pause()
            is_paused.set()
        return handle(message, peer)

    for index in range(2):
        handlers = node_of(cluster, index)._rpc._handlers
        handlers[FetchProgress] = partial(respond, handlers[FetchProgress])
    starting = asyncio.ensure_future(cluster.restart(2, peers=peers))
    await asyncio.wait_for(is_paused.wait(), 5.0)
    await cluster.sleep(seconds)
    world._processes[-1].resume()
    await starting


@pytest.mark.slow
@pytest.mark.parametrize("request_number", range(6))
def test_a_stall_during_a_start_admits_no_outlived_dump(
    tmp_path: Path, request_number: int
) -> None:
    """The host starts within `tombstone_lifetime`, and resumes after it."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 3)
        await cluster.sleep(10.0)
        await cluster.member(0).map("shop").set_many(COUNTERS)
        peers = tuple(member.address for member in cluster.members)
        await asyncio.gather(*map(cluster.remove_member, range(3)))
        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(2)))
        await cluster.member(0).map("shop").delete_many(list(COUNTERS))
        await cluster.sleep(40.0)

        await restart_with_stall(cluster, peers, request=request_number, seconds=45.0)

        await cluster.sleep(10.0)
        assert {} == await cluster.member(0).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=16, tombstone_lifetime=60.0)


@pytest.mark.slow
@pytest.mark.parametrize("request_number", range(6))
def test_a_stall_during_a_start_shifts_no_expiry(tmp_path: Path, request_number: int) -> None:
    async def scenario(cluster: TestCluster) -> None:
        peers = await stop_in_turn(cluster, tmp_path, 3, ttl=100.0)
        expires_at = cluster.now() + 100.0
        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(2)))

        await restart_with_stall(cluster, peers, request=request_number, seconds=8.0)

        await cluster.sleep(10.0)
        ttl = await cluster.member(0).map("shop").ttl("counter-0")
        assert pytest.approx(expires_at - cluster.now(), abs=1.0) == ttl

    run_cluster(scenario, size=0, partition_count=16)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("paused_count", [1, 2])
def test_a_resumed_member_loads_the_dump_of_the_one_that_replaced_it(
    tmp_path: Path, paused_count: int, seed: int
) -> None:
    """The table does not show the writes of a member that has taken over and left."""

    async def scenario(cluster: TestCluster) -> None:
        for _ in range(paused_count + 1):
            last = await cluster.add_member(dump_dir=str(tmp_path))
        await cluster.wait_for_convergence()
        await last.map("shop").set_many({**COUNTERS, "deleted": 1})
        for index in range(paused_count):
            await cluster.pause(index)
        await cluster.sleep(10.0)
        await last.map("shop").set_many(dict.fromkeys(COUNTERS, 10))
        await last.map("shop").delete("deleted")
        await cluster.remove_member(last.index)

        for index in range(paused_count):
            await cluster.resume(index)
        shop = cluster.member(seed % paused_count).map("shop")
        results = await asyncio.gather(shop.get("deleted"), *map(shop.incr, COUNTERS))

        assert [None, *[11] * len(COUNTERS)] == results

    run_cluster(scenario, size=0, replica_count=3, partition_count=16, seed=seed)


def test_a_leaving_member_serves_after_a_stall_although_its_sibling_has_dumped(
    tmp_path: Path,
) -> None:
    """That dump is empty, and nobody on the host is left to load it."""

    async def scenario(cluster: TestCluster) -> None:
        for host in (0, 1, 2, 2):
            await cluster.add_member(dump_dir=f"{tmp_path}/{host}")
        await cluster.wait_for_convergence()
        shop = cluster.member(0).map("shop")
        await shop.set_many({**COUNTERS, **dict.fromkeys(range(2000), bytes(2000))})
        await cluster.remove_member(3)
        for other in (0, 1):
            cluster.link(2, other, bandwidth=100_000)
        leave = asyncio.ensure_future(cluster.remove_member(2))
        await cluster.sleep(0.01)
        await cluster.pause(2)
        await cluster.sleep(1.2)
        await cluster.resume(2)
        await cluster.sleep(0.5)

        assert {2} == set(await asyncio.gather(*map(shop.incr, COUNTERS)))
        assert not leave.done()
        assert (await leave)["complete"]

    run_cluster(scenario, size=0, partition_count=32, seed=1)


@pytest.mark.slow
def test_new_workers_of_a_lone_host_with_a_wrong_clock_keep_the_time_of_the_majority(
    tmp_path: Path,
) -> None:
    """Their dumps claim that time, so their own clock would make the dumps seem ten days old."""

    async def scenario(cluster: TestCluster) -> None:
        for index in (2, 3):
            set_clock_at_boot(cluster, index, -864_000.0, host="127.0.9.9")
        await add_hosts(cluster, tmp_path, 3)
        await cluster.add_member(dump_dir=str(tmp_path / "2"))
        await cluster.sleep(10.0)
        await cluster.member(0).map("shop").set_many(COUNTERS)
        peers = tuple(member.address for member in cluster.members)
        for index in (0, 1):
            await cluster.remove_member(index)
        for index in (2, 3):
            await cluster.remove_member(index)
            await cluster.restart(index, peers=peers)
            await cluster.sleep(10.0)
        await asyncio.gather(*map(cluster.remove_member, (2, 3)))

        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(3)))

        assert COUNTERS == await cluster.member(0).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=16)


def test_two_hosts_keep_their_entries_if_they_had_agreed_on_a_wrong_time(tmp_path: Path) -> None:
    """The first host's clock had set that time, and the reboot corrects it."""

    async def scenario(cluster: TestCluster) -> None:
        set_clock_at_boot(cluster, 0, -864_000.0)
        peers = await stop_in_turn(cluster, tmp_path, 2)
        set_clock_at_boot(cluster, 0, 0.0)

        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(2)))

        assert COUNTERS == await cluster.member(0).map("shop").get_many(COUNTERS)

    run_cluster(scenario, size=0, partition_count=16)


@pytest.mark.parametrize("count", [1, 3])
def test_dumps_that_are_too_old_by_every_clock_are_removed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, count: int
) -> None:
    """A host that starts alone trusts its own clock after `tombstone_lifetime`."""

    async def scenario(cluster: TestCluster) -> None:
        peers = await stop_in_turn(cluster, tmp_path, 3)
        await cluster.sleep(200.0)

        await asyncio.gather(
            *(cluster.restart(index, peers=peers, dump_lifetime=100.0) for index in range(count))
        )

        assert {} == await cluster.member(0).map("shop").get_many(COUNTERS)
        await cluster.sleep(35.0)

    run_cluster(scenario, size=0, partition_count=16, tombstone_lifetime=30.0)

    assert count == caplog.text.count("dumps.too_old")


def test_entries_expire_during_a_reboot_that_corrects_a_fast_clock(tmp_path: Path) -> None:
    """By the clock that wrote it, the dump lies in the future. A simulated restart is such a reboot."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 3)
        cluster.clock(0, jump=864_000.0)
        await cluster.sleep(4.0)
        shop = cluster.member(0).map("shop")
        short = [f"short-{number}" for number in range(30)]
        await shop.set_many(dict.fromkeys(short, 1), ttl=200.0)
        await shop.set_many(COUNTERS, ttl=400.0)
        peers = tuple(member.address for member in cluster.members)
        await asyncio.gather(*map(cluster.remove_member, range(3)))
        await cluster.sleep(300.0)

        shop = (await cluster.restart(0, peers=peers)).map("shop")

        assert {} == await shop.get_many(short)
        assert await shop.get_many(list(COUNTERS))

    run_cluster(scenario, size=0, partition_count=16)


@pytest.mark.slow
@pytest.mark.parametrize("delays", [(0, 20, 20), (0, 1, 20), (0, 25)], ids=str)
@pytest.mark.parametrize("folders", ["aaa", "abb"])
def test_dumps_stay_valid_while_they_wait_for_enough_members(
    delays: tuple[int, ...], folders: str, tmp_path: Path
) -> None:
    """The wait outlasts `tombstone_lifetime`. The entries need the memory of two members."""
    values = dict.fromkeys(range(2700), bytes(1000))

    async def scenario(cluster: TestCluster) -> None:
        peers = [
            (await cluster.add_member(dump_dir=str(tmp_path / one))).address for one in folders
        ]
        await cluster.wait_for_convergence()
        await cluster.member(0).map("shop").set_many(values)
        await asyncio.gather(*map(cluster.remove_member, range(3)))

        async def start(index: int) -> None:
            await cluster.sleep(delays[index])
            await cluster.restart(index, peers=tuple(peers), join_timeout=30.0)

        await asyncio.gather(*map(start, range(len(delays))))

        assert len(values) == len(await cluster.member(0).map("shop").get_many(values))

    limits = LimitsConfig(memory_bytes_max=4 * 1024 * 1024)
    run_cluster(scenario, size=0, partition_count=16, tombstone_lifetime=10.0, limits=limits)


@pytest.mark.parametrize(("seconds", "tombstone_count"), [(110, 1), (130, 0)])
def test_absent_keys_get_tombstones_only_while_a_late_dump_could_be_loaded(
    tmp_path: Path, seconds: float, tombstone_count: int
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        member = await cluster.add_member(dump_dir=str(tmp_path), peers=("10.9.9.9:7000",))
        await cluster.sleep(seconds)

        assert not await member.map("shop").delete("absent")

        replicas = node_of(cluster, 0)._services.replication.replicas.values()
        assert tombstone_count == sum(one.entry_count for one in replicas)

    run_cluster(scenario, size=0, partition_count=1, tombstone_lifetime=120.0)


@pytest.mark.slow
def test_a_restart_does_not_forget_the_late_dump_of_a_migration(tmp_path: Path) -> None:
    keys = range(50)

    async def scenario(cluster: TestCluster) -> None:
        leaver = await cluster.add_member(dump_dir=f"{tmp_path}/0")
        await leaver.map("shop").set_many(dict.fromkeys(keys, 1))
        with patch.object(Repair, "_bring_up", AsyncMock()):
            peers = (leaver.address, (await cluster.add_member(dump_dir=f"{tmp_path}/1")).address)
            assert (await cluster.remove_member(0))["dumped"]
        await cluster.sleep(30)
        await cluster.remove_member(1)
        survivor = await cluster.restart(1, peers=peers)

        assert 0 == await survivor.map("shop").delete_many(keys[1:])
        await cluster.restart(0, peers=peers)

        assert {0: 1} == await survivor.map("shop").get_many(keys)

    run_cluster(scenario, size=0, partition_count=8)


@pytest.mark.parametrize("write_quorum", [None, 1])
@pytest.mark.parametrize("join_at", [0.005, 0.012, 0.02, 0.04])
def test_a_member_that_joins_during_a_full_stop_serves_no_lagging_backup(
    tmp_path: Path, write_quorum: int | None, join_at: float
) -> None:
    """With the default quorum, the owner drops the backup, and the narrow link delays that table."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        await cluster.sleep(2.0)
        owner = await cluster.owner_of(0)
        shop = cluster.member(owner).map("shop")
        peers = (cluster.member(1 - owner).address, cluster.member(owner).address)
        folder = node_of(cluster, 1 - owner).config.dump_dir
        await shop.set("n", 0)
        cluster.link(owner, 1 - owner, bandwidth=32_000)
        await shop.set("large", bytes(80_000))
        await shop.incr("n")

        async def restart_owner() -> None:
            await cluster.sleep(0.01)
            await cluster.remove_member(owner)
            await cluster.sleep(1.0)
            await cluster.restart(owner, peers=peers)

        async def join() -> None:
            await cluster.sleep(join_at)
            member = await cluster.add_member(dump_dir=folder, peers=peers)
            assert 2 == await member.map("shop").incr("n")

        await asyncio.gather(restart_owner(), cluster.remove_member(1 - owner), join())

    run_cluster(scenario, size=0, partition_count=1, join_timeout=10.0, write_quorum=write_quorum)


@pytest.mark.slow
@pytest.mark.parametrize("gap", [0.05, 0.1, 0.2, 0.3])
def test_restarted_peers_wait_for_the_entries_of_an_unlisted_host(
    tmp_path: Path, gap: float
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 4)
        await cluster.sleep(2.0)
        peers, keys = tuple(one.address for one in cluster.members)[:3], list(range(30))
        await cluster.member(3).map("shop").set_many(dict.fromkeys(keys, 100))
        for source, target in permutations(range(4), 2):
            cluster.link(source, target, latency=0.02)
        await asyncio.gather(*map(cluster.remove_member, range(3)))

        async def start_and_count(index: int) -> None:
            await cluster.sleep(0.2 + index * gap)
            await cluster.restart(index, peers=peers)
            await asyncio.gather(*map(cluster.member(index).map("shop").incr, keys))

        await asyncio.gather(*map(start_and_count, range(3)))

        assert dict.fromkeys(keys, 103) == await cluster.member(3).map("shop").get_many(keys)

    run_cluster(scenario, size=0, seed=1, partition_count=64, join_timeout=10.0)
