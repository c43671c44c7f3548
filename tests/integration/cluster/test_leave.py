"""A graceful leave loses nothing, and restarts no time to live."""

import asyncio

from cache.testing import cluster_test

KEYS = {f"key-{number}": number for number in range(1000)}


@cluster_test(size=3, replica_count=1)
async def test_a_leave_with_one_copy_loses_nothing(cluster):
    await cluster.member(0).map("users").set_many(KEYS)
    receipt = await cluster.remove_member(1)
    assert (receipt["complete"], receipt["remaining"]) == (True, 0)
    assert receipt["keys"] > 250
    assert await cluster.member(2).map("users").get_many(list(KEYS)) == KEYS


@cluster_test(size=3)
async def test_peers_know_of_a_leave_at_once(cluster):
    staying = sorted(member.id for member in cluster.members[:2])
    await cluster.remove_member(2)
    assert [await member.members() for member in cluster.members] == [staying] * 2


@cluster_test(size=3)
async def test_the_coordinator_can_leave_and_a_crash_right_after_loses_nothing(cluster):
    await cluster.member(0).map("users").set_many(KEYS)
    assert (await cluster.remove_member(0))["complete"]
    await cluster.kill(1)
    assert await cluster.member(2).map("users").get_many(list(KEYS)) == KEYS


@cluster_test("simulated", "sockets", size=3, partition_count=64)
async def test_a_rolling_restart_under_load_fails_no_call(cluster):
    counter = (await cluster.client()).map("users")
    count, is_done = 0, False

    async def load():
        nonlocal count
        while not is_done:
            count += 1
            await counter.incr(count % 10)
            await cluster.sleep(0.002)

    loading = asyncio.ensure_future(load())
    for index in range(3):
        await cluster.remove_member(index)
        await cluster.restart(index)
        await cluster.wait_for_convergence(3)
    is_done = True
    await loading
    assert sum((await counter.get_many(range(10))).values()) == count


@cluster_test("simulated", size=4, partition_count=16)
async def test_members_that_leave_together_hand_everything_to_the_last(cluster):
    await cluster.member(0).map("users").set_many(KEYS)
    receipts = await asyncio.gather(*map(cluster.remove_member, range(3)))
    assert [one["complete"] for one in receipts] == [True] * 3
    assert await cluster.member(3).map("users").get_many(list(KEYS)) == KEYS


@cluster_test("simulated", size=3, partition_count=16)
async def test_members_that_all_leave_wait_for_nobody_and_report_the_loss(cluster):
    await cluster.member(0).map("users").set_many(KEYS)
    receipts = await asyncio.gather(*map(cluster.remove_member, range(3)))
    assert max(one["seconds"] for one in receipts) < 2
    assert not all(one["complete"] for one in receipts)


@cluster_test("simulated", size=3, partition_count=16)
async def test_a_leave_outlasts_a_frozen_coordinator(cluster):
    await cluster.member(0).map("users").set_many(KEYS)
    await cluster.pause(0)
    await cluster.remove_member(2)
    assert await cluster.member(1).map("users").get_many(list(KEYS)) == KEYS
    await cluster.resume(0)
    await cluster.wait_for_convergence(2)


@cluster_test("simulated", size=3, partition_count=16, leave_timeout=2.0)
async def test_a_leave_ends_at_its_timeout_and_says_what_is_left(cluster):
    await cluster.member(0).map("users").set_many(KEYS)
    cluster.isolate(2)
    receipt = await cluster.remove_member(2)
    assert not receipt["complete"]
    assert receipt["remaining"] == receipt["partitions"]
    assert receipt["seconds"] < 5
