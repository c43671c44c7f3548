"""An update is retried on an owner that has to load the row, and lacks the first attempt's record."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final
from unittest.mock import patch

import pytest

from cache.cluster import GossipConfig, Node, StoreConfig
from cache.cluster.replication import sending
from cache.cluster.replication.repair import Repair
from cache.cluster.stores.held_rows import MERGE_SECONDS
from cache.errors import ResultLostError
from cache.testing import MapHandle, RecordingStore, TestCluster, run_cluster
from tests.integration.inside import node_of, replicas_of_first

pytestmark = [pytest.mark.sim, pytest.mark.parametrize("write", ["through", "behind"])]

SLOW_PROBES: Final = GossipConfig(probe_interval=5.0, probe_timeout=3.0)

Mode = Any  # Any: a value of `StoreConfig.write`
Call = Callable[[Node], Coroutine[None, None, object]]


async def _increment(node: Node) -> object:
    return await node.map("users").incr("ada")


async def _increment_twice(node: Node) -> object:
    users = node.map("users")
    return sorted(await asyncio.gather(users.incr("ada"), users.incr("ada")))


async def _increment_in_pipeline(node: Node) -> object:
    async with node.map("users").pipeline() as pipeline:
        total = pipeline.incr("ada")
    return total.result()


async def _pop(node: Node) -> object:
    return await node.map("users").pop("ada")


async def _add_and_delete(node: Node) -> object:
    async with node.map("users").pipeline() as pipeline:
        results = pipeline.add("ada", 7), pipeline.delete("ada")
    return [one.result() for one in results]


OUTCOMES: Final[dict[Call, tuple[object, int | None]]] = {
    _increment: (101, 101),
    _increment_twice: ([101, 102], 102),
    _increment_in_pipeline: (101, 101),
    _pop: (100, None),
    _add_and_delete: ([False, True], None),
}
"""The result of each call, and the row afterwards. The row is 100 at first."""


class Rows(RecordingStore):
    """Has one row, whose first load takes `load_seconds`."""

    def __init__(self, load_seconds: float = 0.02, *, compares: bool = True) -> None:
        super().__init__(compares=compares)
        self.rows["ada"], self.before = 100, load_seconds

    async def load_many(self, keys: list[Any]) -> Any:  # Any: keys and rows
        rows = await super().load_many(keys)
        self.before = 0.0
        return rows

    def settings(
        self, write: Mode, **more: Any
    ) -> dict[str, Any]:  # Any: arguments of `run_cluster`
        stores = {"users": StoreConfig(store=self, write=write, delay=0.1)}
        return {"size": 3, "partition_count": 1, "stores": stores, **more}


def _roles(cluster: TestCluster) -> tuple[int, int, int]:
    """Return the owner, the backup and the third member."""
    owner, backup = replicas_of_first(cluster)
    return owner, backup, ({0, 1, 2} - {owner, backup}).pop()


async def _merge(cluster: TestCluster) -> None:
    await cluster.sleep(10.0)
    cluster.heal()
    await cluster.wait_for_convergence()
    await cluster.sleep(1.0)


@pytest.mark.parametrize("call", OUTCOMES)
@pytest.mark.parametrize("isolated", ["owner", "backup"])
def test_an_update_takes_effect_once_if_its_owner_drops_the_backup(
    write: Mode, isolated: str, call: Call
) -> None:
    rows = Rows()

    async def scenario(cluster: TestCluster) -> None:
        owner, backup, caller = _roles(cluster)
        calling = asyncio.ensure_future(cluster.member(caller).run(call))
        await cluster.sleep(0.01)

        cluster.isolate(owner if isolated == "owner" else backup)
        result = await calling
        await _merge(cluster)

        assert OUTCOMES[call] == (result, rows.rows.get("ada"))

    run_cluster(scenario, **rows.settings(write))


@pytest.mark.parametrize("load_seconds", [0.8, 1.3])
def test_an_increment_counts_once_if_the_backup_is_dropped_during_its_load(
    write: Mode, load_seconds: float
) -> None:
    """A write of another map makes the owner drop the backup, long before a probe fails."""
    rows = Rows(load_seconds)

    async def scenario(cluster: TestCluster) -> None:
        owner, _, caller = _roles(cluster)
        counting = asyncio.ensure_future(cluster.member(caller).run(_increment))
        await cluster.sleep(0.01)

        cluster.isolate(owner)
        await cluster.member(owner).map("other").set("key", 1)

        assert 101 == await counting
        await _merge(cluster)
        assert 101 == rows.rows["ada"]

    run_cluster(scenario, **rows.settings(write), gossip=SLOW_PROBES, operation_timeout=60.0)


def test_an_isolated_owner_restores_no_row_that_was_deleted_after_the_retry(write: Mode) -> None:
    rows = Rows(compares=False)

    async def scenario(cluster: TestCluster) -> None:
        owner, _, caller = _roles(cluster)
        users = cluster.member(caller).map("users")
        counting = asyncio.ensure_future(users.incr("ada"))
        await cluster.sleep(0.01)

        cluster.isolate(owner)
        assert [101, True] == [await counting, await users.delete("ada")]
        await _merge(cluster)

        assert ({}, None) == (rows.rows, await users.get("ada"))

    run_cluster(scenario, **rows.settings(write))


@pytest.mark.parametrize("call", [_increment, _increment_in_pipeline, _pop])
@pytest.mark.parametrize("write_quorum", [None, 1])
def test_a_retry_reports_at_once_that_its_record_may_be_lost(
    write: Mode, write_quorum: int | None, call: Call
) -> None:
    """All replicas fail, or `write_quorum` of them."""
    rows = Rows()

    async def scenario(cluster: TestCluster) -> None:
        *replicas, caller = _roles(cluster)
        for index in (replicas[1], caller) if write_quorum else (caller,):
            cluster.cut(replicas[0], index)
        calling = asyncio.ensure_future(cluster.member(caller).run(call))
        await cluster.sleep(0.4)

        await asyncio.gather(*map(cluster.kill, replicas[:write_quorum]))
        cluster.heal()

        with pytest.raises(ResultLostError, match="were lost during its update"):
            await calling
        assert OUTCOMES[call][1] == await cluster.member(caller).map("users").get("ada")

    run_cluster(scenario, **rows.settings(write), write_quorum=write_quorum)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("write_quorum", [None, 2])
def test_a_retry_is_not_repeated_if_a_split_takes_the_owner_and_a_backup(
    write: Mode, write_quorum: int | None, seed: int
) -> None:
    """The seeds differ in whether one table removes both, and in whether the promoted backup waits."""
    rows = Rows()

    async def scenario(cluster: TestCluster) -> None:
        replicas = replicas_of_first(cluster)
        side, others = [replicas[0], replicas[1 + seed % 2]], sorted({*range(5)} - {*replicas})
        counting = asyncio.ensure_future(cluster.member(others[0]).run(_increment))
        await cluster.sleep(0.01)

        cluster.partition(side, sorted({*range(5)} - {*side}))

        with pytest.raises(ResultLostError):
            await counting
        await _merge(cluster)
        assert 101 == rows.rows["ada"]

    settings = rows.settings(write, size=5, replica_count=3, operation_timeout=20.0)
    run_cluster(scenario, seed=seed, write_quorum=write_quorum, **settings)


@pytest.mark.parametrize(("fault", "write_quorum", "row"), [("pause", None, 100), ("kill", 2, 101)])
def test_a_retry_is_not_repeated_if_the_backup_with_its_record_has_failed_before_the_owner(
    write: Mode, fault: str, write_quorum: int | None, row: int
) -> None:
    """The table still lists a paused backup, and has dropped a killed one."""
    rows = Rows()

    async def scenario(cluster: TestCluster) -> None:
        owner, lagging, backup = replicas_of_first(cluster)
        caller = await cluster.add_member(data=False)
        await cluster.wait_for_convergence()
        await caller.map("users").set("other", 1)
        for index in (lagging, caller.index):
            cluster.cut(owner, index)
        counting = asyncio.ensure_future(caller.run(_increment))
        await cluster.sleep(0.4)

        await getattr(cluster, fault)(backup)
        await cluster.sleep(0.05)
        await cluster.kill(owner)
        cluster.heal()
        await cluster.add_member()

        with pytest.raises(ResultLostError):
            await counting
        assert row == rows.rows["ada"]

    settings = rows.settings(write, replica_count=3, operation_timeout=20.0)
    if fault == "pause":
        settings["gossip"] = SLOW_PROBES
    run_cluster(scenario, write_quorum=write_quorum, **settings)


def test_a_write_that_has_waited_for_its_key_ends_no_hold(write: Mode) -> None:
    """The owner is no coordinator, so it drops the backup only once it counts as dead."""
    rows = Rows()

    async def scenario(cluster: TestCluster) -> None:
        node = (await cluster.add_member(weight=1000)).node
        await cluster.wait_for_convergence()
        partition = node.map("users").partition_of("ada")
        owner = await cluster.owner_of(partition)
        assert node is node_of(cluster, owner)
        counting = asyncio.ensure_future(cluster.members[0].run(_increment_twice))
        await cluster.sleep(0.01)

        cluster.isolate(owner)
        await cluster.sleep(20.0)

        assert [101, 102] == await counting
        assert rows.writes.count({"ada": 101}) <= 1  # The isolated owner has stored nothing.
        cluster.heal()

    run_cluster(scenario, **rows.settings(write, size=1, partition_count=8, operation_timeout=20.0))


def test_an_increment_counts_once_if_the_dropped_backup_is_leaving(write: Mode) -> None:
    rows = Rows()

    async def scenario(cluster: TestCluster) -> None:
        owner, backup, caller = _roles(cluster)
        with patch.object(Repair, "_bring_up", lambda *_: asyncio.Event().wait()):
            leaving = asyncio.ensure_future(cluster.remove_member(backup))
            await cluster.sleep(0.1)
        counting = asyncio.ensure_future(cluster.member(caller).run(_increment))
        await cluster.sleep(0.01)

        cluster.partition([owner], [backup, caller])

        assert 101 == await counting
        await leaving
        await _merge(cluster)
        assert 101 == rows.rows["ada"]

    run_cluster(scenario, **rows.settings(write))


@pytest.mark.parametrize("has_crashed", [False, True])
def test_a_write_without_a_retry_is_held_only_if_its_backup_may_still_run(
    write: Mode, *, has_crashed: bool
) -> None:
    """The caller is the backup. After the hold, the map and the store agree in either case."""
    rows = Rows()

    async def scenario(cluster: TestCluster) -> None:
        owner, backup, _ = _roles(cluster)
        counting = asyncio.ensure_future(cluster.member(backup).run(_increment))
        await cluster.sleep(0.01)
        await cluster.pause(backup)
        await cluster.sleep(0.1 if has_crashed else 10.0)

        await cluster.kill(backup)
        await cluster.sleep(5.0)

        assert (101 if has_crashed else 100) == rows.rows["ada"]
        await cluster.sleep(150.0)
        total = 101 if has_crashed or write == "behind" else 100
        assert (total, total) == (
            rows.rows["ada"],
            await cluster.member(owner).map("users").get("ada"),
        )
        await asyncio.gather(counting, return_exceptions=True)

    run_cluster(scenario, **rows.settings(write), tombstone_lifetime=150.0)


async def _delete_beside_a_hold(cluster: TestCluster) -> tuple[int, MapHandle]:
    """Cut off the owner during an increment, which the other side then repeats and deletes."""
    owner, _, caller = _roles(cluster)
    users = cluster.member(caller).map("users")
    counting = asyncio.ensure_future(users.incr("ada"))
    await cluster.sleep(0.01)
    cluster.isolate(owner)
    assert [101, True] == [await counting, await users.delete("ada")]
    return owner, users


@pytest.mark.parametrize("ending", ["merge", "stop"])
def test_a_held_write_overwrites_no_later_write_of_the_other_side(write: Mode, ending: str) -> None:
    rows = Rows(compares=False)

    async def scenario(cluster: TestCluster) -> None:
        owner, users = await _delete_beside_a_hold(cluster)

        await (cluster.sleep(200.0) if ending == "merge" else cluster.remove_member(owner))
        await _merge(cluster)

        assert ({}, None) == (rows.rows, await users.get("ada"))

    run_cluster(scenario, **rows.settings(write))


@pytest.mark.parametrize("seed", range(3))
def test_a_hold_outlasts_a_split_below_the_member_quorum(write: Mode, seed: int) -> None:
    """The owner gets no table below the quorum, so its last one may still list the backup."""
    rows = Rows(compares=False)

    async def scenario(cluster: TestCluster) -> None:
        _, users = await _delete_beside_a_hold(cluster)

        await cluster.sleep(MERGE_SECONDS + 20.0)
        await _merge(cluster)
        await cluster.sleep(MERGE_SECONDS + 20.0)

        assert ({}, None) == (rows.rows, await users.get("ada"))

    run_cluster(scenario, **rows.settings(write), member_quorum=2, seed=seed)


def test_a_hold_delays_no_acknowledged_write_and_ends_when_the_backup_returns(
    write: Mode,
) -> None:
    """The store is down until the hold has begun. The caller is the backup, so no retry arrives."""
    rows = Rows()

    async def scenario(cluster: TestCluster) -> None:
        owner, backup, _ = _roles(cluster)
        rows.is_down = write == "behind"
        await cluster.member(owner).map("users").set("ada", 1)
        cluster.link(backup, owner, latency=0.1)
        setting = asyncio.ensure_future(cluster.member(backup).map("users").set("ada", 2))
        await cluster.sleep(0.05)
        await cluster.pause(backup)
        await cluster.sleep(10.0)

        rows.is_down = False
        await cluster.sleep(40.0)
        assert 1 == rows.rows["ada"]
        assert (write == "behind") == (await cluster.member(owner).inspect("stats"))["stores.held"]

        await cluster.resume(backup)
        await asyncio.gather(setting, return_exceptions=True)
        await cluster.sleep(MERGE_SECONDS + 20.0)
        assert 2 == rows.rows["ada"] == await cluster.member(owner).map("users").get("ada")

    run_cluster(scenario, **rows.settings(write))


async def _store_then_pause(cluster: TestCluster, caller: int, backup: int) -> MapHandle:
    """Store the row 1, and pause the backup. Return the map of the caller."""
    users = cluster.member(caller).map("users")
    await users.set("ada", 1)
    await cluster.sleep(1.0)
    await cluster.pause(backup)
    return users


@pytest.mark.parametrize("is_back", [True, False])
def test_a_hold_ends_if_its_slow_backup_stays_a_member(write: Mode, is_back: bool) -> None:
    """The backup is dropped from the partition before any probe misses it. No retry arrives."""
    rows = Rows()

    async def scenario(cluster: TestCluster) -> None:
        owner, backup, caller = _roles(cluster)
        users = await _store_then_pause(cluster, caller, backup)
        setting = asyncio.ensure_future(users.set("ada", 2))
        await cluster.sleep(0.1)
        await cluster.kill(caller)
        await asyncio.gather(setting, return_exceptions=True)
        await cluster.sleep(sending.CONFIRM_TIMEOUT + 1.0)
        assert (write == "behind") == (await cluster.member(owner).inspect("stats"))["stores.held"]

        if is_back:
            await cluster.resume(backup)
        await cluster.sleep(MERGE_SECONDS + 20.0)

        assert (2 if is_back else 1) == rows.rows["ada"]

    run_cluster(scenario, **rows.settings(write), gossip=SLOW_PROBES)


def test_a_restart_of_the_backup_ends_no_hold(write: Mode) -> None:
    """The backup has stored the retry and a later sum. Its successor brings neither.

    Write-through abandons the held write. Write-behind stores it after `tombstone_lifetime`, and thus
    overwrites the row of a store without versions; docs/guarantees.md states that limit.
    """
    rows = Rows(compares=False)

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        users = cluster.member(backup).map("users")
        await users.set("ada", 100)
        await cluster.sleep(1.0)
        cluster.cut(owner, backup)
        counting = asyncio.ensure_future(users.incr("ada"))
        await cluster.sleep(0.05)
        cluster.isolate(owner)
        assert (101, 102) == (await counting, await users.incr("ada"))
        await cluster.sleep(10.0)

        await cluster.kill(backup)
        cluster.heal()
        await cluster.restart(backup)
        await cluster.sleep(3 * MERGE_SECONDS)

        assert 102 == rows.rows["ada"]

    run_cluster(scenario, **rows.settings(write, size=2))


@pytest.mark.parametrize("call", ["clear", "set_many"])
@pytest.mark.parametrize("seconds", [1.0, 2.8])
def test_an_acknowledged_retry_is_never_held(write: Mode, call: str, seconds: float) -> None:
    """The backup hangs. After `seconds` it is dropped, which is before or after the retry of a batch."""
    rows = Rows()

    async def scenario(cluster: TestCluster) -> None:
        _, backup, caller = _roles(cluster)
        users = await _store_then_pause(cluster, caller, backup)

        with patch.object(sending, "CONFIRM_TIMEOUT", seconds):
            await (users.clear(delete_rows=True) if call == "clear" else users.set_many({"ada": 2}))
        await cluster.sleep(1.0)

        assert ({} if call == "clear" else {"ada": 2}) == rows.rows
        await cluster.resume(backup)

    run_cluster(scenario, **rows.settings(write), gossip=SLOW_PROBES)


@pytest.mark.parametrize("isolated", range(3))
def test_a_stop_after_a_merge_stores_what_the_other_side_has_acknowledged(
    write: Mode, isolated: int
) -> None:
    """The backup has the first attempt. The store is down from then on, until the merge is over."""
    rows, values = Rows(), dict.fromkeys(range(30), 2)

    async def scenario(cluster: TestCluster) -> None:
        users = (await cluster.add_member(data=False)).map("users")
        await cluster.wait_for_convergence()
        await users.set_many(dict.fromkeys(values, 1))
        await cluster.sleep(1.0)
        rows.is_down = write == "behind"
        for other in {0, 1, 2} - {isolated}:
            cluster.link(isolated, other, latency=0.02)
        setting = asyncio.ensure_future(users.set_many(values))
        await cluster.sleep(0.01)
        cluster.isolate(isolated)
        await setting
        await _merge(cluster)
        rows.is_down = False

        await asyncio.gather(*map(cluster.remove_member, range(3)))

        assert values == {key: rows.rows[key] for key in values}

    run_cluster(scenario, **rows.settings(write, partition_count=12))


async def _clear_another_namespace(node: Node) -> object:
    return await node.map("users").namespace("other").clear()


async def _add(node: Node) -> object:
    return await node.map("users").add("ada", 5)


@pytest.mark.parametrize("call", [_clear_another_namespace, _add])
def test_a_call_that_does_not_write_the_key_ends_no_hold(write: Mode, call: Call) -> None:
    rows = Rows()

    async def scenario(cluster: TestCluster) -> None:
        owner, _, caller = _roles(cluster)
        counting = asyncio.ensure_future(cluster.member(caller).run(_increment))
        await cluster.sleep(0.01)
        cluster.isolate(owner)
        await cluster.sleep(0.05)
        await cluster.member(owner).map("other").set("key", 1)

        await cluster.member(owner).run(call)

        assert 101 == await counting
        cluster.heal()

    if write == "through" and call is _add:
        pytest.skip("write-through finishes a key's intent before any update")
    run_cluster(scenario, **rows.settings(write))


async def _hold(cluster: TestCluster, call: Call) -> int:
    """Let the owner hold the rows of a call that nobody retries, and return that owner."""
    owner, backup, _ = _roles(cluster)
    cluster.link(backup, owner, latency=0.1)
    calling = asyncio.ensure_future(cluster.member(backup).run(call))
    await cluster.sleep(0.05)
    await cluster.pause(backup)
    await cluster.sleep(10.0)
    await cluster.kill(backup)
    await asyncio.gather(calling, return_exceptions=True)
    await cluster.wait_for_convergence()
    return owner


def test_held_rows_do_not_fill_the_queue(write: Mode) -> None:
    rows = Rows()

    async def scenario(cluster: TestCluster) -> None:
        owner = await _hold(cluster, lambda node: node.map("users").set_many({1: 1, 2: 2}))

        await cluster.member(owner).map("users").set("other", 3)
        await cluster.sleep(1.0)

        assert {"ada": 100, "other": 3} == rows.rows

    stores = {"users": StoreConfig(store=rows, write=write, delay=0.1, queue_max=2)}
    run_cluster(scenario, **rows.settings(write, stores=stores))


def test_a_held_delete_does_not_block_a_factory(write: Mode) -> None:
    rows = Rows()

    async def read_row() -> object:
        return rows.rows.get("ada", "absent")

    async def scenario(cluster: TestCluster) -> None:
        owner = await _hold(cluster, lambda node: node.map("users").delete("ada"))
        assert "ada" in rows.rows

        value = await cluster.member(owner).run(
            lambda node: node.map("users").get_or_set("ada", read_row)
        )

        assert await read_row() == value

    run_cluster(scenario, **rows.settings(write))
