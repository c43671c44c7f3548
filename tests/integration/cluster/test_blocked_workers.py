"""Counters stay exact while simulated siblings are paused, stopped and started.

`tests/simulations/reloads/blocked.py` explains the steps of a history.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final
from unittest.mock import patch

import pytest

from cache.cluster import Node, StoreConfig
from cache.cluster.discovery.register import REPLACED
from cache.cluster.dumps.hold import CallHold
from cache.cluster.dumps.service import Dumps
from cache.cluster.leaving import STARTER_TIMEOUT, Leaving
from cache.cluster.membership.joining import EXCHANGE_TIMEOUT
from cache.cluster.membership.members import Member
from cache.cluster.partitions.service import PartitionService
from cache.testing import RecordingStore, TestCluster
from tests.simulations.reloads import blocked

pytestmark = [pytest.mark.sim, pytest.mark.slow]

TWO_WORKERS: Final = "+ 0.3 + 0.3 4 "

HISTORIES: Final = {
    "the only known sibling has stalled too": "p0 4 + 4 p1 4 1 p2 r0 r1 7 1",
    "the resumed worker hands over to a new one": "p0 4 1 p1 + 4 t0 r0 7 1",
    "the resumed worker dumps beside a new one": "p1 4 r1 p0 1.5 t1 0.3 p1 + 4 r1 4",
    "two resumed workers share a table": "+ 0.3 + 4 p1 4 p0 4 p2 0.3 r0 0.3 r1 0.3 0.3 t3 7",
    "the resumed coordinator has published tables": "p0 4 p1 + 4 r0 1.5 0",
    "the others have two branches": "+ 4 p0 1.5 p1 4 p2 r1 1.5 p1 2",
    "the exiting worker locks the later dump": "p1 2.7 t1 t0 3.5 r1 0.001 + 0.05 0.1",
    "a write is pending and the substitute has left": "0 p1 4 t0 0.3",
}


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("name", HISTORIES)
def test_a_resumed_worker_loses_no_increment(tmp_path: Path, name: str, seed: int) -> None:
    assert [] == blocked.play(TWO_WORKERS + HISTORIES[name], tmp_path, seed=seed)


def test_a_resumed_worker_waits_for_a_successor_that_has_formed_a_new_cluster(
    tmp_path: Path,
) -> None:
    """The successor waits for the paused worker only once, during its join."""
    history = TWO_WORKERS + "p0 4 t1 1 + 30 ! p2 r0 4 1"

    assert [] == blocked.play(history, tmp_path, leave_timeout=20.0)


@pytest.mark.parametrize(
    ("paused_seconds", "data"), [(0.1, True), *itertools.product([6.0, 120.0], [True, False])]
)
def test_a_restart_does_not_wait_for_a_paused_sibling_whose_entries_it_has(
    tmp_path: Path, paused_seconds: float, *, data: bool
) -> None:
    """The second restart follows a worker that has never met the paused sibling."""

    async def scenario(cluster: TestCluster) -> None:
        paused = await cluster.add_member(peers=(), data=data)
        await cluster.wait_for_convergence()
        await cluster.member(0).map("shop").set_many(dict.fromkeys(blocked.KEYS, 100))
        await cluster.pause(paused.index)
        await cluster.sleep(paused_seconds)
        running = [0, 1]
        for total in (101, 102):
            await asyncio.gather(*map(cluster.remove_member, running))
            began_at, worker = cluster.now(), await cluster.add_member(peers=())

            assert cluster.now() - began_at < EXCHANGE_TIMEOUT
            assert {total} == {await worker.map("shop").incr(key) for key in blocked.KEYS}
            running = [worker.index]

        await cluster.resume(paused.index)
        await cluster.wait_for_convergence()
        assert {103} == {await paused.map("shop").incr(key) for key in blocked.KEYS}

    blocked.run_on_workers(scenario, tmp_path)


@pytest.mark.parametrize("awaits_substitute", [False, True])
def test_only_a_worker_with_the_latest_entries_marks_a_sibling_as_replaced(
    tmp_path: Path, *, awaits_substitute: bool
) -> None:
    def count_marks() -> int:
        return len(list(tmp_path.glob(f"*/*{REPLACED}")))

    async def scenario(cluster: TestCluster) -> None:
        for index in (2, 0) if awaits_substitute else (2,):
            await cluster.pause(index)
            await cluster.sleep(6.0)
        if awaits_substitute:
            await cluster.pause(1)
            await cluster.resume(0)
            await cluster.sleep(6.0)

        await cluster.remove_member(0)

        assert (0 if awaits_substitute else 1) == count_marks()

    blocked.run_on_workers(scenario, tmp_path, count=3)


def test_a_replaced_sibling_does_not_hide_that_all_workers_were_killed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await cluster.pause(1)
        await cluster.sleep(6.0)
        await cluster.remove_member(0)
        await blocked.kill(cluster, (await cluster.add_member(peers=())).index)
        assert "dumps.missing" not in caplog.text

        await cluster.add_member(peers=())

        assert "dumps.missing" in caplog.text

    blocked.run_on_workers(scenario, tmp_path)


def test_a_replaced_sibling_does_not_delay_the_last_leave(tmp_path: Path) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await cluster.pause(1)
        await cluster.sleep(6.0)
        await cluster.remove_member(0)
        successor = await cluster.add_member(peers=())
        await successor.map("shop").set("key", 1)
        began_at = cluster.now()

        await cluster.remove_member(successor.index)

        assert cluster.now() - began_at < STARTER_TIMEOUT

    blocked.run_on_workers(scenario, tmp_path)


@pytest.mark.parametrize(
    "history",
    ["+ 4 p0 p1 7 t2 1 + 10 r0 r1 7", "p0 4 p1 r0 4 t0 1 + 10 r1 7", "p1 4 t0 2 r1 4 p1 + 10 r1 7"],
    ids=["only replicas", "later table", "paused again"],
)
def test_a_restart_waits_for_paused_siblings_whose_entries_no_dump_has(
    tmp_path: Path, history: str
) -> None:
    assert [] == blocked.play(TWO_WORKERS + history, tmp_path, partition_count=12)


@pytest.mark.parametrize("stalls_at", [0.3, 1.5])
def test_a_starter_that_stalls_forms_no_cluster_beside_a_resumed_worker(
    tmp_path: Path, stalls_at: float
) -> None:
    """Worker 0 has replaced worker 1. That is no reason for worker 2 to shorten its join."""
    history = f"+ 0.3 + 0.3 4 p1 4 t0 2 + {stalls_at} p2 0.05 r1 4 r2 ~ 4"

    assert [] == blocked.play(history, tmp_path, leave_timeout=20.0)


@pytest.mark.parametrize("seed", range(6))
def test_two_resumed_workers_do_not_outvote_their_successor(tmp_path: Path, seed: int) -> None:
    history = TWO_WORKERS + "+ 4 p2 7 p1 4 1 t0 0.3 + 1 r2 r1 + ~"

    assert [] == blocked.play(history, tmp_path, seed=seed)


@pytest.mark.parametrize("paused", range(3))
@pytest.mark.parametrize("seed", range(4))
def test_a_worker_that_resumes_while_its_successor_loads_waits_for_their_merge(
    tmp_path: Path, paused: int, seed: int
) -> None:
    stops = " ".join(f"t{one}" for one in range(3) if one != paused)
    history = TWO_WORKERS + f"+ 4 p{paused} 7 1 {stops} 3 s + 0.2 + 0.001 r{paused} 0.2 + ~ 0.5"

    assert [] == blocked.play(history, tmp_path, seed=seed)


def test_a_wait_that_has_timed_out_is_not_repeated_at_the_next_stall(tmp_path: Path) -> None:
    """Worker 1 has used many more tables than worker 0. The timeout itself loses increments."""
    history = TWO_WORKERS + "p0 4 + 4 t2 1 p1 r0 35 ! p0 2 r0 !"

    violations = blocked.play(history, tmp_path, leave_timeout=20.0)

    assert violations
    assert [] == [one for one in violations if "counted" not in one]


@pytest.mark.parametrize("seed", range(12))
def test_random_pauses_and_reloads_lose_no_increment(tmp_path: Path, seed: int) -> None:
    assert [] == blocked.run(seed, tmp_path, 8)


def test_a_resumed_coordinator_begins_no_branch_while_a_paused_sibling_is_ahead(
    tmp_path: Path,
) -> None:
    history = 4 * "+ 0.3 " + "4 p0 p1 7 p2 1.5 p3 4 r3 7 p3 r2 1.5 r0 1.5"

    assert [] == blocked.play(history, tmp_path, seed=3267)


@pytest.mark.parametrize(
    "changes",
    ["+ 4 t3 8 + 4 t4 8 + 4 t5 4", "+ 4 t0 8 + 4 t3 8 + 4 t4 4", "4 p1 6 r1 " * 8],
    ids=["scripts", "replacements", "stalls"],
)
def test_other_workers_do_not_extend_the_wait_for_a_paused_one(
    tmp_path: Path, changes: str
) -> None:
    history = TWO_WORKERS + f"+ 4 p1 p2 5 r1 {changes} !"

    assert [] == blocked.play(history, tmp_path, leave_timeout=20.0, partition_count=12)


def test_new_workers_begin_no_table_if_all_old_ones_block_during_their_join(tmp_path: Path) -> None:
    history = TWO_WORKERS + "0 + 3.01 0 p2 0.001 p0 0.3 0.0005 t0 0.001 + 1.5 p1 1.5 0 + 7 r2 4"

    assert [] == blocked.play(history, tmp_path, seed=10596)


def test_a_new_worker_waits_only_once_for_the_table_of_blocked_ones(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Worker 2 serves 25 s after its start, and restarts the counters."""
    history = TWO_WORKERS + "p0 + 0.5 p1 26 ! 100"

    violations = blocked.play(history, tmp_path, leave_timeout=20.0)

    assert violations[0].startswith("at 31.10 s, m2 counted key 0 to 1")
    assert 1 == sum(one.startswith("dumps.siblings_paused") for one in caplog.messages)


@pytest.mark.parametrize(
    ("history", "is_stale"),
    [
        ("p0 4 1 k1 r0 7", True),
        ("p0 4 1 p1 r0 7 k1 4", True),
        ("p0 4 1 k1 + 1 r0 7", True),
        ("p0 4 1 r0 7", False),
        ("p0 p1 4 r0 r1 7", False),
        ("p0 4 1 t1 1 r0 7", False),
        ("p0 4 + 4 t1 1 r0 7", False),
        ("p0 4 1 k0 7", False),
    ],
)
def test_a_resumed_worker_warns_if_its_substitute_is_killed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, history: str, *, is_stale: bool
) -> None:
    violations = blocked.play(TWO_WORKERS + history, tmp_path)

    assert is_stale == bool(violations) == ("replication.may_be_stale" in caplog.text)


@pytest.mark.parametrize("seed", [1, 6])
@pytest.mark.parametrize(
    "ending", ["3.3 t3 r0 r1 r3 ~", "4 r1 r0 0.05 0.3 1.5"], ids=["as an owner", "as a backup"]
)
def test_a_resumed_worker_serves_no_replica_of_a_waiting_one(
    tmp_path: Path, ending: str, seed: int
) -> None:
    """Worker 2 waits for worker 3, and copies its outdated entries to the workers that resume later."""
    history = 4 * "+ 0.3 " + f"4 p1 4 p0 3.01 p2 4 p3 3.01 r2 {ending}"

    assert [] == blocked.play(history, tmp_path, seed=seed)


@pytest.mark.parametrize("has_joined", [False, True])
def test_a_delete_holds_if_its_worker_has_started_without_the_blocked_ones(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, *, has_joined: bool
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("shop").set_many({"deleted": 1, "kept": 1})
        await cluster.pause(0)
        start = asyncio.create_task(cluster.add_member(peers=()))
        if has_joined:
            await cluster.sleep(0.5)
        await cluster.pause(1)
        shop = (await start).map("shop")

        await shop.delete("deleted")
        for index in (0, 1):
            await cluster.resume(index)
        await cluster.sleep(blocked.RECOVERY_SECONDS)

        assert {"kept": 1} == await shop.get_many(["deleted", "kept"])
        assert "dumps.siblings_paused" in caplog.text

    blocked.run_on_workers(scenario, tmp_path)


@pytest.mark.parametrize(
    "history",
    ["+ 4 p1 p2 7 f 2 F 2", "+ 4 f p1 p2 7 2", "p0 4 1 t1 1 f r0 7 1", "p0 4 1 p1 f r0 7 1 F 4 1"],
    ids=["during a wait", "before a wait", "beside a dump", "beside a substitute"],
)
def test_a_worker_without_file_descriptors_loses_no_increment(tmp_path: Path, history: str) -> None:
    assert [] == blocked.play(TWO_WORKERS + history, tmp_path)


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize(
    "history",
    ["p0 4 1 t1 1 c r0 4 1", "p0 4 1 p1 c r0 3 4 1", "p0 4 1 + 4 t1 1 p2 c r0 3 4 1"],
    ids=["beside a dump", "beside a substitute", "beside a new substitute"],
)
def test_threads_that_compete_for_descriptors_cost_no_increment(
    tmp_path: Path, history: str, seed: int
) -> None:
    assert [] == blocked.play(TWO_WORKERS + history, tmp_path, seed=seed)


def test_a_failed_listing_hides_no_dump(tmp_path: Path) -> None:
    assert [] == blocked.play(TWO_WORKERS + "p0 4 1 t1 1 l r0 4 1", tmp_path)


def test_a_worker_without_file_descriptors_serves_after_a_stall_if_the_others_respond(
    tmp_path: Path,
) -> None:
    assert [] == blocked.play(TWO_WORKERS + "f p0 1.5 r0 !", tmp_path)


@pytest.mark.parametrize("milliseconds", range(1, 16, 2))
def test_a_kill_of_the_outdated_worker_during_the_merge_loses_nothing(
    tmp_path: Path, milliseconds: int
) -> None:
    """Worker 1 first adopts the table of worker 0, which lists no backup."""

    async def scenario(cluster: TestCluster) -> None:
        items = dict.fromkeys(range(40), 1)
        await cluster.member(0).map("shop").set_many(items)
        await cluster.pause(0)
        await cluster.sleep(4.0)
        await cluster.pause(1)
        await cluster.resume(0)
        await cluster.sleep(4.0)

        await cluster.resume(1)
        await cluster.sleep(milliseconds / 1000)
        await blocked.kill(cluster, 0)
        await cluster.sleep(blocked.RECOVERY_SECONDS)

        assert items == await cluster.member(1).map("shop").get_many(list(items))

    blocked.run_on_workers(scenario, tmp_path)


@pytest.mark.parametrize("start", ["p0 + 0.5 p1", "p0 p1 +"], ids=["after its join", "in its join"])
def test_the_pause_of_a_new_worker_does_not_use_up_its_wait(tmp_path: Path, start: str) -> None:
    history = TWO_WORKERS + f"{start} 8 p2 20 r2 4 1"

    assert [] == blocked.play(history, tmp_path, leave_timeout=20.0)


def test_a_delete_holds_if_the_blocked_workers_resume_in_turn(tmp_path: Path) -> None:
    """Worker 0 gets partitions whose entries only the workers 1 and 2 have."""

    async def scenario(cluster: TestCluster) -> None:
        keys = list(range(40))
        await cluster.add_member(peers=())
        await cluster.wait_for_convergence()
        await cluster.member(0).map("shop").set_many(dict.fromkeys(keys, 1))
        for index in range(3):
            await cluster.pause(index)
        shop = (await cluster.add_member(peers=())).map("shop")
        await cluster.resume(0)
        await cluster.sleep(7.0)

        await shop.delete_many(keys)
        for index in (1, 2):
            await cluster.resume(index)
        await cluster.sleep(blocked.RECOVERY_SECONDS)

        assert {} == await shop.get_many(keys)

    blocked.run_on_workers(scenario, tmp_path)


def test_a_resumed_worker_does_not_time_a_suspicion_that_it_has_missed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    blocked.play(TWO_WORKERS + "+ 4 p0 p1 7 r0 1 r1 4", tmp_path)

    assert {"1.5 s"} == set(re.findall(r"no answer for another (\S+ \w+)", caplog.text))


def test_a_resumed_worker_flushes_its_queue_below_the_member_quorum(tmp_path: Path) -> None:
    table, rows = RecordingStore(), dict.fromkeys(range(20), 1)

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("shop").set_many(rows)
        await cluster.pause(0)
        await cluster.remove_member(1)
        await cluster.resume(0)
        await cluster.sleep(blocked.RECOVERY_SECONDS)

        assert rows == table.rows

    stores = {"shop": StoreConfig(store=table, write="behind")}
    blocked.run_on_workers(scenario, tmp_path, member_quorum=2, dump_lifetime=None, stores=stores)


@pytest.mark.parametrize("seed", range(3))
def test_a_lease_ends_although_a_worker_that_resumed_earlier_serves(
    tmp_path: Path, seed: int
) -> None:
    """Worker 2 deletes absent keys and stops, which leaves neither a table nor a dump."""
    keys = list(range(10))

    async def scenario(cluster: TestCluster) -> None:
        async def query() -> str:
            row = "old" if cluster.now() < changes_at else "new"
            await cluster.sleep(0.5)
            return row

        async def load_and_block(node: Node) -> None:
            loads = asyncio.gather(*(node.map("shop").get_or_set(key, query) for key in keys))
            await cluster.sleep(0.5)
            await asyncio.sleep(0)
            for index in (0, 1):
                await cluster.pause(index)
            await loads

        shop = (await cluster.add_member(peers=())).map("shop")
        await cluster.sleep(2.0)
        changes_at = cluster.now() + 0.6
        loading = asyncio.create_task(cluster.member(0).run(load_and_block))
        await cluster.sleep(0.6)
        outcomes = await asyncio.gather(*map(shop.delete, keys), return_exceptions=True)
        await cluster.remove_member(2)
        for index in (1, 0):
            await cluster.resume(index)
            await cluster.sleep(0.3)
        await loading

        deleted = [key for key in keys if outcomes[key] is False]
        assert deleted
        assert "old" not in (await cluster.member(0).map("shop").get_many(deleted)).values()

    blocked.run_on_workers(scenario, tmp_path, seed=seed)


def test_a_slow_load_makes_no_new_worker_count_as_a_substitute(tmp_path: Path) -> None:
    """The founder checks its table after the load. One of the workers that have joined responds late."""
    load, fetch = Dumps.load, PartitionService._fetch

    async def scenario(cluster: TestCluster) -> None:
        async def load_slowly(dumps: Dumps) -> int:
            await cluster.sleep(1.2)
            return await load(dumps)

        async def fetch_slowly(
            service: PartitionService, member: Member, *timeout: float
        ) -> object:
            response = await fetch(service, member, *timeout)
            await cluster.sleep(0.5 if member.name == "m4" and timeout else 0.0)
            return response

        await cluster.member(0).map("shop").set_many(dict.fromkeys(range(20), 1))
        await asyncio.gather(*map(cluster.remove_member, (0, 1)))
        with (
            patch.object(Dumps, "load", load_slowly),
            patch.object(PartitionService, "_fetch", fetch_slowly),
            patch.object(CallHold, "begin", autospec=True, side_effect=CallHold.begin) as begin,
        ):
            await asyncio.gather(*(cluster.add_member(peers=()) for _ in range(3)))
            await cluster.wait_for_convergence()

        assert [] == [call.kwargs for call in begin.call_args_list]

    blocked.run_on_workers(scenario, tmp_path)


@pytest.mark.parametrize("stall_count", [1, 2])
def test_a_forced_load_is_repeated_if_a_stall_has_ended_its_lease(
    tmp_path: Path, stall_count: int
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        keys, has_response, loading = itertools.count(), asyncio.Event(), []

        async def load(node: Node) -> None:
            reload = partial(node.map("shop").get_or_set, min_ttl=math.inf)
            await asyncio.gather(*(reload(next(keys), has_response.wait) for _ in range(20)))

        for sibling in range(1, stall_count + 1):
            loading.append(asyncio.create_task(cluster.member(0).run(load)))
            await cluster.sleep(0.2)
            await cluster.pause(0)
            await cluster.sleep(4.0)
            await cluster.remove_member(sibling)
            await cluster.resume(0)
            await cluster.sleep(blocked.RECOVERY_SECONDS)
            await cluster.add_member(peers=())
            await cluster.wait_for_convergence()
        has_response.set()
        await asyncio.gather(*loading)

        assert 20 * stall_count == await cluster.member(0).map("shop").size()

    blocked.run_on_workers(scenario, tmp_path)


@pytest.mark.parametrize("dump", [Leaving.dump_at_once, Leaving.dump_without_loop])
def test_a_worker_that_exits_as_it_resumes_dumps_no_unconfirmed_load(
    tmp_path: Path, dump: Callable[[Leaving], object]
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        keys, has_response = list(range(12)), asyncio.Event()

        async def load_and_block(node: Node) -> None:
            loads = (node.map("shop").get_or_set(key, has_response.wait) for key in keys)
            loading = asyncio.gather(*loads, return_exceptions=True)
            await cluster.sleep(0.1)
            has_response.set()
            while not node.stats().entries:  # noqa: ASYNC110  # One turn at a time.
                await asyncio.sleep(0)
            await cluster.pause(0)
            await asyncio.sleep(0)
            dump(node._services.leaving)
            loading.cancel()

        exiting = asyncio.create_task(cluster.member(0).run(load_and_block))
        await cluster.sleep(0.2)
        await cluster.member(1).map("shop").delete_many(keys)
        await cluster.remove_member(1)
        await cluster.resume(0)
        await exiting
        await cluster.kill(0)
        successor = await cluster.add_member(peers=())

        assert {} == await successor.map("shop").get_many(keys)

    blocked.run_on_workers(scenario, tmp_path, operation_timeout=20.0)
