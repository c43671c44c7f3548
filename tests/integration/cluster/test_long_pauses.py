"""A member that was paused for longer than `tombstone_lifetime` restores no deleted key."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import permutations
from pathlib import Path

import pytest

from cache.cluster.ids import parse_address
from cache.cluster.partitions.service import LONG_SEARCH_TIMEOUT
from cache.cluster.partitions.stalls import MERGE_SECONDS
from cache.testing import TestCluster, run_cluster
from tests.integration.inside import node_of

LIFETIME = 20.0
KEYS = dict.fromkeys(range(60), "old")
DELETED = range(0, 60, 2)
KEPT = {key: value for key, value in KEYS.items() if key not in DELETED}


async def read_all(cluster: TestCluster, member: int) -> object:
    """Return the entries once the cluster has had time to merge and repair everything."""
    await cluster.wait_for_convergence()
    await cluster.sleep(2 * LIFETIME)
    return await cluster.member(member).map("m").get_many(list(KEYS))


async def delete_during_pause(cluster: TestCluster, paused: Sequence[int]) -> None:
    """Pause members, and let the last one delete keys until their tombstones are gone."""
    entries = cluster.members[-1].map("m")
    await entries.set_many(KEYS)
    for member in paused:
        await cluster.pause(member)
    await cluster.sleep(10.0)
    await entries.set_many(KEYS)
    await entries.delete_many(list(DELETED))
    await cluster.sleep(3 * LIFETIME)


@pytest.mark.parametrize("paused", [0, 2], ids=["coordinator", "other"])
@pytest.mark.parametrize("size", [3, 4])
@pytest.mark.parametrize("seconds", [LIFETIME - 8, LIFETIME - 3, LIFETIME + 10, 10 * LIFETIME])
def test_deleted_keys_stay_deleted_after_a_pause(paused: int, size: int, seconds: float) -> None:
    async def scenario(cluster: TestCluster) -> None:
        entries = cluster.member(1).map("m")
        await entries.set_many(KEYS)
        await cluster.pause(paused)
        resume_at = cluster.now() + seconds
        await cluster.sleep(1.0)
        await entries.delete_many(list(DELETED))
        await cluster.sleep(resume_at - cluster.now())

        await cluster.resume(paused)

        assert KEPT == await read_all(cluster, paused)

    run_cluster(scenario, size=size, seed=1, partition_count=16, tombstone_lifetime=LIFETIME)


def test_deleted_keys_stay_deleted_after_a_pause_during_which_members_came_and_went() -> None:
    async def scenario(cluster: TestCluster) -> None:
        entries = cluster.member(1).map("m")
        await entries.set_many(KEYS)
        await cluster.pause(0)
        await cluster.sleep(10.0)
        await entries.delete_many(list(DELETED))
        for _ in range(30):
            added = await cluster.add_member()
            await cluster.sleep(2.0)
            await cluster.remove_member(added.index)

        await cluster.resume(0)

        assert KEPT == await read_all(cluster, 0)

    run_cluster(scenario, size=3, seed=1, partition_count=16, tombstone_lifetime=LIFETIME)


@pytest.mark.parametrize("deploy", ["rolling", "restart"])
def test_deleted_keys_stay_deleted_after_a_pause_that_spans_a_deploy(
    tmp_path: Path, deploy: str
) -> None:
    """The new members have run only briefly, but lack the tombstones that the old ones discarded."""

    async def scenario(cluster: TestCluster) -> None:
        await delete_during_pause(cluster, [0])
        addresses = (cluster.member(1).address, cluster.member(2).address)
        for group in [[1], [2]] if deploy == "rolling" else [[1, 2]]:
            await asyncio.gather(*map(cluster.remove_member, group))
            await asyncio.gather(*(cluster.restart(one, peers=addresses) for one in group))
            await cluster.sleep(2.0)

        await cluster.resume(0)

        assert KEPT == await read_all(cluster, 0)

    run_cluster(
        scenario, size=3, partition_count=16, tombstone_lifetime=LIFETIME, dump_dir=str(tmp_path)
    )


@pytest.mark.parametrize("count", [1, 2, 3])
def test_paused_members_restore_no_key_that_an_empty_replacement_has_deleted(count: int) -> None:
    """An application deletes a key after it has changed its source, even if the cache lacks that key."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.add_member(data=False)
        await cluster.member(0).map("m").set_many(KEYS)
        for member in range(count):
            await cluster.pause(member)
        await cluster.sleep(LIFETIME + 10)
        replacement = await cluster.add_member()
        await cluster.sleep(2 * LIFETIME)
        await replacement.map("m").delete_many(list(DELETED))
        await cluster.sleep(3 * LIFETIME)

        for member in range(count):
            await cluster.resume(member)

        assert {} == await read_all(cluster, replacement.index)

    run_cluster(scenario, size=count, partition_count=16, tombstone_lifetime=LIFETIME)


@pytest.mark.parametrize("gap", [0.0, 6.0])
def test_members_that_were_suspended_together_keep_their_entries(gap: float) -> None:
    """The first one to resume declares the others dead, but it has not run for long without them."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("m").set_many(KEYS)
        await cluster.sleep(2 * LIFETIME)
        for member in range(3):
            await cluster.pause(member)
        await cluster.sleep(5 * LIFETIME)

        for member in range(3):
            await cluster.resume(member)
            await cluster.sleep(gap)

        assert KEYS == await read_all(cluster, 0)

    run_cluster(scenario, size=3, seed=1, partition_count=16, tombstone_lifetime=LIFETIME)


@pytest.mark.parametrize("order", list(permutations(range(3))), ids=str)
@pytest.mark.parametrize("stagger", [0.5, 1.5])
def test_members_that_were_suspended_in_turn_keep_their_entries(
    order: tuple[int, ...], stagger: float
) -> None:
    """The last one has served briefly without the others, so they count as outlived."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("m").set_many(KEYS)
        await cluster.sleep(2 * lifetime)
        for member in range(3):
            await cluster.pause(member)
            await cluster.sleep(stagger)
        await cluster.sleep(2 * lifetime)

        for member in order:
            await cluster.resume(member)
            await cluster.sleep(LONG_SEARCH_TIMEOUT + 10)

        assert KEYS == await read_all(cluster, 0)

    lifetime = 10 * LIFETIME
    run_cluster(scenario, size=3, seed=1, partition_count=16, tombstone_lifetime=lifetime)


@pytest.mark.parametrize("lived", [LIFETIME - 3, 2 * LIFETIME])
def test_a_safe_stall_leaves_time_for_the_merge(tmp_path: Path, lived: float) -> None:
    """The first tombstones expire during a merge that begins just before `tombstone_lifetime`."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.sleep(lived)

        assert LIFETIME - MERGE_SECONDS == node_of(cluster, 0)._services.partitions.safe_stall()

    run_cluster(scenario, size=1, tombstone_lifetime=LIFETIME, dump_dir=str(tmp_path))


def test_a_resumed_member_waits_for_the_only_one_that_knows_that_it_is_outlived() -> None:
    """The coordinator responds first, but a pause has reset its uptime, and it has no delete history."""

    async def scenario(cluster: TestCluster) -> None:
        await delete_during_pause(cluster, [0])
        await cluster.pause(1)
        await cluster.sleep(LIFETIME / 2)
        await cluster.resume(1)
        await cluster.sleep(3.0)

        await cluster.pause(2)
        await cluster.resume(0)
        await cluster.sleep(0.7)
        await cluster.resume(2)

        assert KEPT == await read_all(cluster, 0)

    run_cluster(
        scenario,
        size=3,
        seed=1,
        partition_count=16,
        tombstone_lifetime=LIFETIME,
        dump_lifetime=None,
    )


def test_a_member_without_data_outlives_nobody() -> None:
    """It took no delete, so the only replicas stay."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.add_member(data=False)
        await cluster.member(0).map("m").set_many(KEYS)
        await cluster.pause(0)
        await cluster.sleep(5 * LIFETIME)

        await cluster.resume(0)

        assert KEYS == await read_all(cluster, 0)

    run_cluster(scenario, size=1, seed=1, partition_count=16, tombstone_lifetime=LIFETIME)


@pytest.mark.parametrize("paused", [0, 2], ids=["coordinator", "other"])
def test_a_member_that_leaves_as_it_resumes_restores_no_deleted_key(paused: int) -> None:
    """A paused process receives its SIGTERM only when it resumes."""

    async def scenario(cluster: TestCluster) -> None:
        entries = cluster.member(1).map("m")
        await entries.set_many(KEYS)
        await cluster.pause(paused)
        await cluster.sleep(1.0)
        await entries.delete_many(list(DELETED))
        await cluster.sleep(3 * LIFETIME)

        await cluster.resume(paused)
        await cluster.remove_member(paused)
        await cluster.restart(paused)

        assert KEPT == await read_all(cluster, 1)

    run_cluster(scenario, size=3, seed=1, partition_count=16, tombstone_lifetime=LIFETIME)


@pytest.mark.parametrize("offline", [1.0, 3.0])
def test_a_coordinator_that_resumes_before_its_network_restores_no_deleted_key(
    offline: float,
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        entries = cluster.member(1).map("m")
        await entries.set_many(KEYS)
        await cluster.pause(0)
        await cluster.sleep(1.0)
        await entries.delete_many(list(DELETED))
        await cluster.sleep(5 * LIFETIME)

        cluster.isolate(0)
        await cluster.resume(0)
        await cluster.sleep(offline)
        cluster.heal()

        assert KEPT == await read_all(cluster, 1)

    run_cluster(scenario, size=3, seed=1, partition_count=16, tombstone_lifetime=LIFETIME)


def test_a_member_that_was_paused_during_an_offer_restores_no_deleted_key() -> None:
    async def scenario(cluster: TestCluster) -> None:
        entries, repair = cluster.member(1).map("m"), node_of(cluster, 2)._services.leaving._repair
        cluster.isolate(2)
        await cluster.sleep(10.0)
        await cluster.member(2).map("m").set_many(KEYS)
        cluster.heal()
        while not repair.orphans():
            await cluster.sleep(0.0002)
        await cluster.sleep(0.001)
        await cluster.pause(2)
        await cluster.sleep(8.0)
        await entries.set_many(KEYS)
        await entries.delete_many(list(DELETED))
        await cluster.sleep(5 * LIFETIME)

        await cluster.resume(2)

        assert KEPT == await read_all(cluster, 1)

    run_cluster(scenario, size=3, seed=1, partition_count=16, tombstone_lifetime=LIFETIME)


@pytest.mark.parametrize("paused", [0, 1], ids=["coordinator", "other"])
def test_a_restarted_coordinator_does_not_hide_a_member_that_ran_on(paused: int) -> None:
    """The restarted member responds first, at its old address, and has run only briefly."""

    async def scenario(cluster: TestCluster) -> None:
        await delete_during_pause(cluster, [paused])
        await cluster.remove_member(1 - paused)
        await cluster.restart(1 - paused, peers=(cluster.member(2).address,))
        await cluster.sleep(3.0)
        cluster.link(2, paused, latency=0.1)

        await cluster.resume(paused)

        assert KEPT == await read_all(cluster, 2)

    run_cluster(scenario, size=3, seed=1, partition_count=16, tombstone_lifetime=LIFETIME)


@pytest.mark.parametrize("seed", [6, 7])
def test_a_coordinator_that_resumes_as_its_substitute_dies_restores_nothing(seed: int) -> None:
    """Its check waits for the substitute. A table that it published meanwhile would list its old replicas."""

    async def scenario(cluster: TestCluster) -> None:
        await delete_during_pause(cluster, [0])
        await cluster.kill(1)

        await cluster.resume(0)

        assert KEPT == await read_all(cluster, 2)

    run_cluster(scenario, size=3, seed=seed, partition_count=8, tombstone_lifetime=LIFETIME)


@pytest.mark.parametrize("paused", [0, 1], ids=["coordinator", "other"])
@pytest.mark.parametrize("seconds", [6.0, 25.0])
def test_a_member_whose_network_starts_late_restores_nothing(paused: int, seconds: float) -> None:
    """It declares all others dead meanwhile."""

    async def scenario(cluster: TestCluster) -> None:
        await delete_during_pause(cluster, [paused])
        await cluster.sleep(LIFETIME)
        cluster.isolate(paused)
        await cluster.resume(paused)
        await cluster.sleep(seconds)

        cluster.heal()

        assert KEPT == await read_all(cluster, 2)

    run_cluster(scenario, size=3, seed=1, partition_count=16, tombstone_lifetime=3.5 * LIFETIME)


def test_a_member_that_finds_nobody_after_a_long_pause_serves_its_entries() -> None:
    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("m").set_many(KEYS)
        await cluster.pause(0)
        await cluster.kill(1)
        await cluster.sleep(3 * LIFETIME)

        await cluster.resume(0)

        assert KEYS == await read_all(cluster, 0)

    run_cluster(scenario, size=2, seed=1, partition_count=16, tombstone_lifetime=LIFETIME)


@pytest.mark.parametrize("seconds", [1.0, 3.0])
def test_a_coordinator_whose_network_returns_late_restores_no_deleted_key(seconds: float) -> None:
    """It declares a member dead in that time. Its own table must not win over that of the others."""

    async def scenario(cluster: TestCluster) -> None:
        await delete_during_pause(cluster, [0])
        cluster.isolate(0)

        await cluster.resume(0)
        await cluster.sleep(seconds)
        cluster.heal()

        assert KEPT == await read_all(cluster, 0)

    run_cluster(scenario, size=4, seed=1, partition_count=16, tombstone_lifetime=LIFETIME)


def test_a_paused_member_also_waits_for_the_members_that_respond_slowly() -> None:
    """The coordinator responds first, but it has been paused, too."""

    async def scenario(cluster: TestCluster) -> None:
        await delete_during_pause(cluster, [0])
        await cluster.pause(1)
        await cluster.sleep(0.6 * LIFETIME)
        await cluster.resume(1)
        await cluster.sleep(3.0)
        for other in (2, 3):
            cluster.link(0, other, latency=0.1)

        await cluster.resume(0)

        assert KEPT == await read_all(cluster, 0)

    run_cluster(scenario, size=4, seed=1, partition_count=16, tombstone_lifetime=LIFETIME)


def test_a_short_operation_timeout_does_not_end_the_wait_for_the_member_that_kept_running() -> None:
    async def scenario(cluster: TestCluster) -> None:
        await delete_during_pause(cluster, [0, 1])
        cluster.isolate(2)

        await asyncio.gather(cluster.resume(0), cluster.resume(1))
        await cluster.sleep(1.0)
        cluster.heal()

        assert KEPT == await read_all(cluster, 0)

    run_cluster(
        scenario,
        size=3,
        seed=1,
        partition_count=16,
        tombstone_lifetime=LIFETIME,
        replica_count=3,
        operation_timeout=0.3,
    )


async def dump_after_missed_deletes(cluster: TestCluster, *, has_deploy: bool = False) -> None:
    """Pause member 0 during its leave, delete keys, and let it dump when it resumes."""
    entries = cluster.member(1).map("m")
    await entries.set_many(KEYS)
    leave = asyncio.ensure_future(cluster.remove_member(0))
    await cluster.sleep(0.002)
    await cluster.pause(0)
    await cluster.sleep(10.0)
    await entries.delete_many(list(DELETED))
    await cluster.sleep(3 * LIFETIME)
    if has_deploy:
        addresses = (cluster.member(1).address, cluster.member(2).address)
        await asyncio.gather(cluster.remove_member(1), cluster.remove_member(2))
        await asyncio.gather(*(cluster.restart(one, peers=addresses) for one in (1, 2)))
        await cluster.sleep(2.0)
    await cluster.resume(0)
    assert (await leave)["dumped"]


@pytest.mark.parametrize("has_deploy", [False, True])
def test_a_member_that_dumps_as_it_resumes_restores_no_deleted_key(
    tmp_path: Path, *, has_deploy: bool
) -> None:
    """Its `leave_timeout` has passed during the pause, so it dumps before it has checked its table."""

    async def scenario(cluster: TestCluster) -> None:
        await dump_after_missed_deletes(cluster, has_deploy=has_deploy)

        assert KEPT == await read_all(cluster, 1)

    run_cluster(
        scenario,
        size=3,
        seed=1,
        partition_count=16,
        tombstone_lifetime=LIFETIME,
        dump_dir=str(tmp_path),
    )


def test_a_shorter_pause_before_a_dump_adds_to_its_age(tmp_path: Path) -> None:
    """Neither the pause nor the downtime alone outlasts the tombstones."""

    async def scenario(cluster: TestCluster) -> None:
        for index in range(3):
            await cluster.add_member(dump_dir=f"{tmp_path}/{index}", leave_timeout=5.0)
        await cluster.wait_for_convergence()
        await dump_after_missed_deletes(cluster)
        await cluster.sleep(3 * LIFETIME)

        await cluster.restart(0)

        assert KEPT == await read_all(cluster, 1)

    run_cluster(scenario, size=0, seed=1, partition_count=16, tombstone_lifetime=5 * LIFETIME)


def test_the_dump_of_a_member_that_was_suspended_with_the_others_is_loaded(tmp_path: Path) -> None:
    """It has the only replicas of its entries, and nobody has run without it."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(1).map("m").set_many(KEYS)
        await cluster.sleep(2 * LIFETIME)
        leave = asyncio.ensure_future(cluster.remove_member(0))
        await cluster.sleep(0.002)
        for member in range(2):
            await cluster.pause(member)
        await cluster.sleep(3 * LIFETIME)

        for member in range(2):
            await cluster.resume(member)

        assert (await leave)["dumped"]
        assert KEYS == await read_all(cluster, 1)

    run_cluster(
        scenario,
        size=2,
        seed=1,
        partition_count=16,
        replica_count=1,
        tombstone_lifetime=LIFETIME,
        dump_dir=str(tmp_path),
    )


def test_a_member_does_not_wait_for_the_network_if_it_knew_only_its_own_host() -> None:
    async def scenario(cluster: TestCluster) -> None:
        host = parse_address(cluster.member(0).address)[0]
        sibling = await cluster.add_member(bind=f"{host}:0")
        assert host == parse_address(sibling.address)[0]
        await cluster.wait_for_convergence()
        await cluster.member(0).map("m").set_many(KEYS)
        await cluster.pause(0)
        await cluster.kill(sibling.index)
        await cluster.sleep(3 * LIFETIME)

        await cluster.resume(0)

        assert KEYS == await cluster.member(0).map("m").get_many(list(KEYS))

    run_cluster(scenario, size=1, seed=1, partition_count=16, tombstone_lifetime=LIFETIME)


@pytest.mark.parametrize(
    ("size", "member_quorum", "paused"),
    [(3, 2, (0, 1)), (3, 2, (1, 2)), (5, 3, (0, 1, 2)), (5, 3, (2, 3, 4))],
)
@pytest.mark.parametrize("gap", [0.0, 1.0, 6.0])
def test_no_entry_is_lost_if_a_pause_leaves_the_others_below_their_quorum(
    size: int, member_quorum: int, paused: tuple[int, ...], gap: float
) -> None:
    """The members that ran on lack some entries, and have taken no delete."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("m").set_many(KEYS)
        for member in paused:
            await cluster.pause(member)
        await cluster.sleep(2 * LIFETIME)

        for member in paused:
            await cluster.resume(member)
            await cluster.sleep(gap)

        assert KEYS == await read_all(cluster, 0)

    run_cluster(
        scenario,
        size=size,
        seed=1,
        partition_count=16,
        member_quorum=member_quorum,
        tombstone_lifetime=LIFETIME,
    )


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_a_paused_owner_copies_nothing_to_a_cluster_that_has_restarted(
    tmp_path: Path, seed: int
) -> None:
    """The new cluster has lower epochs, so a member at the address of the backup would accept the copy."""

    async def scenario(cluster: TestCluster) -> None:
        for other in (1, 2):
            await cluster.remove_member(other)
            await cluster.restart(other)
            await cluster.wait_for_convergence()
        await cluster.member(0).map("m").set_many(KEYS)
        addresses = (cluster.member(1).address, cluster.member(2).address)
        await cluster.pause(0)
        await cluster.sleep(10.0)
        await asyncio.gather(cluster.remove_member(1), cluster.remove_member(2))
        await asyncio.gather(*(cluster.restart(other, peers=addresses) for other in (1, 2)))
        await cluster.member(1).map("m").delete_many(list(DELETED))
        await cluster.sleep(3 * LIFETIME)

        await cluster.resume(0)

        assert KEPT == await read_all(cluster, 1)

    run_cluster(
        scenario,
        size=3,
        seed=seed,
        partition_count=16,
        tombstone_lifetime=LIFETIME,
        dump_dir=str(tmp_path),
    )


@pytest.mark.parametrize("paused", [(0, 1), (1, 2)], ids=str)
def test_no_entry_is_lost_if_a_pause_leaves_the_others_below_their_write_quorum(
    paused: tuple[int, int],
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("m").set_many(KEYS)
        await asyncio.gather(*map(cluster.pause, paused))
        await cluster.sleep(2 * LIFETIME)

        await asyncio.gather(*map(cluster.resume, paused))

        assert KEYS == await read_all(cluster, 0)

    run_cluster(
        scenario, size=3, seed=1, partition_count=16, write_quorum=2, tombstone_lifetime=LIFETIME
    )


@pytest.mark.parametrize("member_quorum", [1, 2])
def test_a_lost_partition_that_others_have_served_restores_no_deleted_key(
    member_quorum: int,
) -> None:
    """With a quorum, the others lack it at first, and then serve for longer than `tombstone_lifetime`."""

    async def scenario(cluster: TestCluster) -> None:
        entries = cluster.member(3).map("m")
        await entries.set_many(KEYS)
        await asyncio.gather(cluster.pause(0), cluster.pause(1))
        await cluster.sleep(10.0)
        await cluster.pause(2)
        await cluster.sleep(LIFETIME)
        await cluster.resume(2)
        await cluster.sleep(5.0)
        assert any(row.lost for row in node_of(cluster, 3).partition_table().rows)
        await entries.delete_many(list(KEYS))
        await cluster.sleep(3 * LIFETIME)

        await asyncio.gather(cluster.resume(0), cluster.resume(1))

        assert {} == await read_all(cluster, 3)

    run_cluster(
        scenario,
        size=4,
        seed=1,
        partition_count=32,
        member_quorum=member_quorum,
        tombstone_lifetime=LIFETIME,
    )


def test_a_loss_before_the_pause_keeps_no_outlived_replica() -> None:
    """The others have a write outage, so the member would keep a partition that is lost during its pause."""

    async def scenario(cluster: TestCluster) -> None:
        await asyncio.gather(cluster.kill(3), cluster.kill(4))
        await cluster.wait_for_convergence()
        await cluster.sleep(1.0)
        assert any(row.lost for row in node_of(cluster, 0).partition_table().rows)
        await delete_during_pause(cluster, [0])
        await asyncio.gather(cluster.pause(1), cluster.pause(2))
        await cluster.sleep(LIFETIME / 2)
        await asyncio.gather(cluster.resume(1), cluster.resume(2))
        await cluster.sleep(2.0)

        await cluster.resume(0)

        assert KEPT == await read_all(cluster, 1)

    run_cluster(scenario, size=5, seed=1, partition_count=32, tombstone_lifetime=LIFETIME)


@pytest.mark.parametrize("secret", [None, "s" * 32], ids=["open", "secret"])
@pytest.mark.parametrize("seed", range(3))
def test_a_resumed_member_does_not_split_a_cluster_that_has_restarted(
    seed: int, secret: str | None
) -> None:
    """It reports their former instances as alive, and those have higher seniorities."""
    others = [0, 1, 3]

    async def scenario(cluster: TestCluster) -> None:
        await restart_during_pause(cluster, others)
        events: list[str] = []
        for one in others:
            listeners = node_of(cluster, one)._services.membership.note_listeners
            listeners.append(lambda event, _: events.append(event))

        await cluster.resume(2)
        await cluster.sleep(5.0)
        await cluster.wait_for_convergence()

        assert ["member.joined"] * len(others) == events

    run_cluster(scenario, size=4, seed=seed, partition_count=8, secret=secret)


@pytest.mark.parametrize("delay", [0.0002, 0.001])
@pytest.mark.parametrize("seed", range(4))
def test_a_transfer_that_a_long_pause_interrupted_restores_no_deleted_key(
    seed: int, delay: float
) -> None:
    """The others have restarted at their addresses, so they accept the old, higher epochs."""
    others = [0, 1, 3]

    async def scenario(cluster: TestCluster) -> None:
        addresses = tuple(cluster.member(one).address for one in others)
        await cluster.member(0).map("m").set_many(KEYS)
        await cluster.sleep(1.0)
        leave = asyncio.ensure_future(cluster.remove_member(2))
        await cluster.sleep(delay)
        await cluster.pause(2)
        await cluster.sleep(10.0)
        await asyncio.gather(*map(cluster.remove_member, others))
        await asyncio.gather(*(cluster.restart(one, peers=addresses) for one in others))
        await cluster.sleep(2 * LIFETIME)

        await cluster.resume(2)
        await leave

        assert {} == await read_all(cluster, 0)

    run_cluster(scenario, size=4, seed=seed, partition_count=8, tombstone_lifetime=LIFETIME)


async def restart_during_pause(cluster: TestCluster, others: Sequence[int]) -> None:
    """Pause member 2, and restart the others together, so that their seniorities are lower than before."""
    addresses = tuple(cluster.member(one).address for one in others)
    for one in others:
        await cluster.remove_member(one)
        await cluster.restart(one)
        await cluster.wait_for_convergence()
    await cluster.pause(2)
    await cluster.sleep(6.0)
    await asyncio.gather(*map(cluster.remove_member, others))
    await asyncio.gather(*(cluster.restart(one, peers=addresses) for one in others))
    await cluster.sleep(3.0)


def watch_deaths(cluster: TestCluster, running: Sequence[int]) -> list[str]:
    """Return a list that receives each of these members that one of them declares dead."""
    ids, deaths = {cluster.member(one).id for one in running}, list[str]()

    def note(event: str, member: str) -> None:
        if event == "member.dead" and member in ids:
            deaths.append(member)

    for one in running:
        node_of(cluster, one)._services.membership.note_listeners.append(note)
    return deaths


def test_a_member_that_stalls_briefly_is_not_replaced_by_its_former_instance() -> None:
    """The stall outlasts `probe_timeout`, but is too short for the member to check its table."""

    async def scenario(cluster: TestCluster) -> None:
        await restart_during_pause(cluster, [0, 1, 3])
        deaths = watch_deaths(cluster, [0, 1, 3])

        await cluster.pause(3)
        await cluster.resume(2)
        await cluster.sleep(0.7)
        await cluster.resume(3)
        await cluster.wait_for_convergence()

        assert [] == deaths

    run_cluster(scenario, size=4, seed=0, partition_count=8)


def test_a_node_that_joins_through_a_resumed_member_declares_no_running_one_dead() -> None:
    """It adopts the longest list, which is the running members', and then merges the outdated one."""

    async def scenario(cluster: TestCluster) -> None:
        await restart_during_pause(cluster, [0, 1, 3])
        running = tuple(cluster.member(one).address for one in (0, 1, 3))
        for _ in range(6):
            await cluster.remove_member((await cluster.add_member(peers=running)).index)
        deaths = watch_deaths(cluster, [0, 1, 3])

        peers = (*running, cluster.member(2).address)
        join = asyncio.ensure_future(cluster.add_member(peers=peers))
        await cluster.sleep(0.5)
        await cluster.resume(2)
        await join
        await cluster.wait_for_convergence()

        assert [] == deaths

    run_cluster(scenario, size=4, seed=0, partition_count=8)
