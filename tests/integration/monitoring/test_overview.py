"""The overview is judged against what calls and restarts really do, in simulated clusters."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest

from cache.cluster import LimitsConfig, MapStore, StoreConfig
from cache.cluster.monitoring.overview import overview as overview_of
from cache.errors import CacheError, OverloadedError
from cache.testing import TestCluster, cluster_test, run_cluster
from cache.values.keys import Key
from tests.support.inside import node_of, run_on

pytestmark = pytest.mark.slow

# Any: settings of clusters and JSON values, in this whole module.

KEYS = range(16)
SETUPS: dict[str, dict[str, Any]] = {
    "one copy": {"size": 3, "replica_count": 1},
    "lite": {"size": 2, "lite": 1},
    "write_quorum": {"size": 3, "write_quorum": 2},
    "read_quorum": {"size": 3, "lite": 1, "replica_count": 3, "read_quorum": 2},
    "member_quorum": {"size": 3, "lite": 1, "member_quorum": 3},
    "min_members": {"size": 3, "min_members": 3},
    "group": {"size": 3, "locks": True},
    "group and lite": {"size": 3, "lite": 1, "locks": True, "write_quorum": 2},
    "group of four": {"size": 4, "locks": True},
    "group too small": {"size": 2, "lite": 1, "locks": True},
}


async def overview_at(cluster: TestCluster, index: int = 0) -> Any:
    return await run_on(cluster, index, lambda: node_of(cluster, index).observer().overview())


async def count(cluster: TestCluster, index: int = 0) -> Any:
    counter = node_of(cluster, index).consistent.counter("n")
    return await run_on(cluster, index, lambda: counter.add(1))


async def failures(cluster: TestCluster, index: int, *, locks: bool) -> list[str]:
    """Return the errors of a write, a read and, with `locks`, a consistent write on one member."""
    probe, found = cluster.member(index).map("probe"), []
    calls: list[Callable[[], Awaitable[object]]] = [
        lambda: probe.set_many(dict.fromkeys(KEYS, 1)),
        lambda: probe.get(0),
        *[lambda: count(cluster, index)] * locks,
    ]
    for call in calls:
        try:
            await call()
        except CacheError as error:
            found.append(repr(error))
    return found


def is_ready(cluster: TestCluster, index: int) -> bool:
    status = node_of(cluster, index).inspect("status")
    return not status["refusal"] and not status["missing_members"]


@pytest.mark.parametrize("fault", ["none", "kill one", "kill two", "split"])
@pytest.mark.parametrize("setup", SETUPS)
def test_the_overview_promises_only_what_holds(setup: str, fault: str) -> None:
    config = dict(SETUPS[setup])
    lite, locks = config.pop("lite", 0), config.pop("locks", False)

    async def scenario(cluster: TestCluster) -> None:
        for _ in range(lite):
            await cluster.add_member(data=False)
        await cluster.wait_for_convergence()
        await failures(cluster, 0, locks=locks)  # This creates the group.
        await cluster.sleep(2)
        # The last member observes. The faults hit the oldest ones, which coordinate and vote.
        *others, seer = (member.index for member in cluster.members)
        for index in others[: {"kill one": 1, "kill two": 2}.get(fault, 0)]:
            await cluster.kill(index)
        if fault == "split":
            cluster.partition(others[:-1], [others[-1], seer])
        await cluster.sleep(2 if fault == "none" else 20)

        failed = await failures(cluster, seer, locks=locks)
        overview = await overview_at(cluster, seer)

        problems, restart = overview["problems"], overview["restart"]
        urgent = [one for one in problems if one["level"] == "act" and "lost" not in one["title"]]
        assert bool(failed or not is_ready(cluster, seer)) == bool(urgent), (failed, problems)
        if urgent:
            assert not restart["safe"]
            assert not any(w in str(problems) for w in ("Nothing to do", "carry everything"))
        if restart["safe"]:
            (index,) = (one.index for one in cluster.members if one.name == restart["next"])
            await cluster.member(seer).map("kept").set_many(dict.fromkeys(KEYS, 1))
            before = await count(cluster, seer) if locks else 0
            await cluster.remove_member(index)
            seer = others[-1] if index == seer else seer
            assert [] == await failures(cluster, seer, locks=locks)
            assert len(KEYS) == len(await cluster.member(seer).map("kept").get_many(KEYS))
            assert not locks or before + 2 == await count(cluster, seer)

    run_cluster(scenario, partition_count=4, **config)


async def problem_at(cluster: TestCluster, word: str) -> Any:
    (found,) = (one for one in (await overview_at(cluster))["problems"] if word in one["title"])
    return found


@cluster_test("simulated", partition_count=4)
async def test_following_the_remedy_replaces_a_lost_group(cluster: TestCluster) -> None:
    await count(cluster)
    await cluster.wait_for_voters(3)
    for index in (1, 2):
        await cluster.kill(index)
    await cluster.sleep(20)
    todo = (await problem_at(cluster, "No consistent locks"))["todo"]
    assert ("Start m1 and m2 again" in todo, "give_up" in todo) == (True, True)

    for index in (1, 2):
        await cluster.restart(index)
    await cluster.sleep(20)
    todo = (await problem_at(cluster, "No consistent locks"))["todo"]
    assert ("Start m" in todo, "give_up" in todo) == (False, True)

    consistent = node_of(cluster, 0).consistent
    await run_on(cluster, 0, lambda: consistent.give_up("main", consistent.info()["main"].uuid))
    assert 1 == await count(cluster)
    assert "No consistent locks" not in str((await overview_at(cluster))["problems"])


@cluster_test("simulated", size=1, partition_count=4, limits=LimitsConfig(memory_bytes_max=2**20))
async def test_full_memory_is_a_problem(cluster: TestCluster) -> None:
    """Messages of reliable topics are never evicted."""

    async def fill() -> None:
        topic = node_of(cluster, 0).topic("orders", reliable=True)
        for _ in range(200):
            await topic.publish(b"x" * 10_000)

    with pytest.raises(OverloadedError):
        await run_on(cluster, 0, fill)

    assert "act" == (await problem_at(cluster, "memory of m0"))["level"]


@cluster_test("simulated", size=2, partition_count=4, write_quorum=2)
async def test_a_stop_that_breaks_a_quorum_is_not_called_harmless(cluster: TestCluster) -> None:
    await cluster.sleep(2)
    picture = await run_on(cluster, 0, lambda: node_of(cluster, 0).observer().picture())
    picture.seed["members"][1]["leaving"] = True

    (problem,) = overview_of(picture)["problems"]

    assert ("Stopping m1.", "Start a replacement.") == (problem["title"], problem["todo"])


class Database(MapStore):
    """Answers every read, and rejects writes while it `is_down`."""

    is_down = True

    async def load(self, key: Key) -> None:
        return None

    async def store(self, key: Key, value: object, version: int) -> None:
        if self.is_down:
            raise ConnectionError

    async def delete(self, key: Key, version: int) -> None:
        return None


def test_a_store_is_a_problem_while_it_fails() -> None:
    database = Database()

    async def scenario(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        for key in range(5):
            with suppress(CacheError):
                await users.set(key, 1)
        await cluster.sleep(20)
        await users.get("absent")
        assert "users" in (await problem_at(cluster, "store of"))["title"]
        assert "act" == (await problem_at(cluster, "queue of"))["level"]

        database.is_down = False
        await cluster.sleep(60)
        await users.set(0, 1)
        await cluster.sleep(5)
        assert ["note"] == [one["level"] for one in (await overview_at(cluster))["problems"]]

    stores = {"users": StoreConfig(store=database, write="behind", queue_max=2, batch_max=2)}
    run_cluster(scenario, size=1, partition_count=4, stores=stores)
