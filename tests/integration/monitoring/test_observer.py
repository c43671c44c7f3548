"""The data of the dashboard, in simulated clusters."""

from __future__ import annotations

import asyncio
import json
import logging
import math
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from itertools import permutations
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from cache.cluster import ConsistentConfig, LimitsConfig
from cache.cluster.ids import Address
from cache.cluster.monitoring.events import EVENTS_MAX, EventMemory
from cache.cluster.monitoring.observer import Observer
from cache.cluster.monitoring.status import RECENT, STEP, STEPS
from cache.errors import CacheError, ConfigError, RemoteProtocolError, UnavailableError
from cache.ports.http.dashboard import Dashboard
from cache.testing import TestCluster, cluster_test, run_cluster
from cache.values.codec import encode_key
from tests.support.inside import keys_of, node_of, run_on

pytestmark = pytest.mark.slow

# Any: JSON values, in this whole module.


async def look(cluster: TestCluster, what: str, *arguments: object, at: int = 0) -> Any:
    return await run_on(
        cluster, at, lambda: getattr(node_of(cluster, at).observer(), what)(*arguments)
    )


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    ours = (one for one in caplog.records if one.name.endswith("history"))
    return [one.getMessage() for one in ours if one.levelno == logging.WARNING]


@pytest.mark.sim
def test_no_member_may_restart_while_an_absent_one_has_the_deciding_vote() -> None:
    async def scenario(cluster: TestCluster) -> None:
        peers = tuple(member.address for member in cluster.members)
        for index in range(3):
            await cluster.kill(index)
            await cluster.restart(index, peers=peers)
            await cluster.wait_for_convergence()
        await cluster.kill(2)
        await cluster.sleep(45)

        restart = (await look(cluster, "overview"))["restart"]

        assert (False, True) == (restart["safe"], f"Start {peers[2]}" in restart["why"])

    run_cluster(scenario, size=3, partition_count=16)


@cluster_test("simulated")
async def test_a_healthy_cluster_may_restart_its_oldest_member(cluster: TestCluster) -> None:
    await cluster.sleep(2)

    overview = await look(cluster, "overview")

    assert [] == overview["problems"]
    assert (True, node_of(cluster, 0).name) == (
        overview["restart"]["safe"],
        overview["restart"]["next"],
    )
    assert {2} == set(map(len, (await look(cluster, "partitions"))["holders"]))


@cluster_test("simulated", partition_count=16)
async def test_following_the_advice_restarts_every_member_once(cluster: TestCluster) -> None:
    waiting = {member.name: member.index for member in cluster.members}

    while waiting:
        await cluster.sleep(2)
        name = (await look(cluster, "overview"))["restart"]["next"]

        assert name in waiting
        await cluster.remove_member(index := waiting.pop(name))
        await cluster.restart(index)
        await cluster.wait_for_convergence()


@cluster_test("simulated")
async def test_figures_of_a_map_add_up_over_the_members(cluster: TestCluster) -> None:
    assert [] == await look(cluster, "maps")
    await cluster.member(0).map("users").set_many(dict.fromkeys(range(90), b"x" * 1000))
    for member in cluster.members:
        await member.map("users").get_many(range(60, 100))
        for _ in range(100):
            await member.map("users").get(61)
    await cluster.sleep(1)

    (users,), keys = await look(cluster, "maps"), await look(cluster, "keys")

    assert (90, pytest.approx(130 / 140)) == (users["entries"], users["hits"])
    assert users["reads"] / users["writes"] == pytest.approx(420 / 90, rel=0.1)
    assert users["memory"] == sum(node_of(cluster, n).map("users").stats().bytes for n in range(3))
    assert ("users", "61") == (keys["hot"][0]["map"], keys["hot"][0]["key"])
    await cluster.sleep(2 * STEP)
    assert any((await look(cluster, "traffic"))["p99"])
    assert any((await look(cluster, "maps"))[0]["trend"])


@cluster_test("simulated", partition_count=16)
async def test_the_calls_of_clients_count_as_reads_and_writes(cluster: TestCluster) -> None:
    client = await cluster.client()
    await look(cluster, "maps")
    await client.map("users").set_many(dict.fromkeys(range(30), 1))
    await client.map("users").get_many(range(60))
    await cluster.sleep(1)

    (users,) = await look(cluster, "maps")

    assert users["reads"] == pytest.approx(2 * users["writes"], rel=0.1)
    assert users["hits"] is None
    await cluster.sleep(2 * STEP)
    (point,) = (await look(cluster, "maps"))[0]["trend"]
    assert point * 2 * STEP == pytest.approx(60, rel=0.1)


@cluster_test(
    "simulated", size=1, partition_count=16, limits=LimitsConfig(memory_bytes_max=150_000)
)
async def test_evictions_are_counted_before_the_first_look_and_are_not_recent(
    cluster: TestCluster,
) -> None:
    """The member has no handle of the map, because only a client uses it."""
    users, node = (await cluster.client()).map("users"), node_of(cluster, 0)
    for number in range(200):
        await users.set(number, b"x" * 1000)
    await cluster.sleep(5)

    report = await run_on(cluster, 0, lambda: node.inspect("metrics"))
    await users.get(0)
    await cluster.sleep(1)

    assert 0 < report["counters"]["replication.evicted"] == report["maps"]["users"]["evicted"]
    assert [0] == [one["evicted"] for one in await look(cluster, "maps")]


@cluster_test("simulated", size=2)
async def test_a_write_that_waits_for_its_backup_is_a_slow_key(cluster: TestCluster) -> None:
    await look(cluster, "keys")
    cluster.link(0, 1, latency=0.03)
    cluster.link(1, 0, latency=0.03)

    await cluster.member(0).map("users").set("ada", 1)
    await cluster.sleep(1)

    (slow,) = (await look(cluster, "keys"))["slow"]
    assert ("ada", "write", True) == (slow["key"], slow["call"], slow["longest"] >= 0.03)


@cluster_test("simulated", partition_count=16)
async def test_a_member_is_slow_only_in_comparison_with_calls_of_the_same_kind(
    cluster: TestCluster,
) -> None:
    """A write waits for the network and a read does not, so the owner of a counter is not slow."""
    await look(cluster, "overview")
    for one, other in permutations(range(3), 2):
        cluster.link(one, other, latency=0.015)
    users = (await cluster.client()).map("users")
    await users.get_many(range(30))
    await users.incr("visits")
    await cluster.sleep(1)
    assert [] == (await look(cluster, "overview"))["problems"]

    for one, other in permutations(range(3), 2):
        cluster.link(one, other, latency=0.015 if 2 in (one, other) else 0)
    await cluster.sleep(3 * STEP)
    last = node_of(cluster, 2).name
    for key in range(30):
        if last not in (await look(cluster, "explain", "users", str(key)))["copies"]:
            await cluster.member(0).map("users").set(str(key), 1)
    problems = (await look(cluster, "overview"))["problems"]
    assert [f"{last} is slow."] == [one["title"] for one in problems]


@cluster_test("simulated", size=1)
async def test_a_meter_runs_only_while_somebody_looks(cluster: TestCluster) -> None:
    server = node_of(cluster, 0)._part.services.server
    assert server.record is None

    await look(cluster, "overview")
    assert server.record is not None

    await cluster.sleep(STEP * (STEPS + 2))
    assert server.record is None


@cluster_test("simulated")
async def test_a_key_is_explained_by_its_owner(cluster: TestCluster) -> None:
    await cluster.member(0).map("a:b").set(7, "value", ttl=60)
    await cluster.sleep(10)
    holders = {node_of(cluster, index).name for index in await cluster.copies("a:b", 7)}

    for index in range(3):
        found = await look(cluster, "explain", "a:b", "7", at=index)

        assert holders == {found["owner"], *found["copies"]}
        assert [10, 50] == pytest.approx([found["age"], found["ttl"]], abs=1)
    assert not (await look(cluster, "explain", "a:b", "8"))["present"]


@cluster_test("simulated", size=1, partition_count=16)
async def test_the_text_of_any_integer_key_finds_that_key_and_no_other(
    cluster: TestCluster,
) -> None:
    await cluster.member(0).map("m").set_many(dict.fromkeys((2**62, -5, 7), 1))

    found = [await look(cluster, "explain", "m", text) for text in (str(2**62), "-5", "007")]

    assert [True, True, False] == [one["present"] for one in found]


@cluster_test("simulated", size=2, partition_count=16)
async def test_concurrent_readers_get_the_same_trends(cluster: TestCluster) -> None:
    """The page asks for `maps` and `traffic` at once."""
    await look(cluster, "maps")
    await cluster.sleep(2 * STEP)
    observer = node_of(cluster, 0).observer()

    one, other = await run_on(
        cluster, 0, lambda: asyncio.gather(observer.traffic(), observer.traffic())
    )

    assert [] != one["p50"] == other["p50"]


async def test_concurrent_readers_share_a_round_that_fails() -> None:
    """Otherwise each would wait for its own timeout in turn, and the requests of a page would pile up."""
    asked: list[str] = []

    async def ask(_: Address, what: str) -> None:
        asked.append(what)
        await asyncio.sleep(0)
        raise UnavailableError("frozen")

    observer = Observer(ask, lambda: [Address("127.0.0.1:1")])

    errors = await asyncio.gather(observer.overview(), observer.maps(), return_exceptions=True)

    assert (["host"], {UnavailableError}) == (asked, set(map(type, errors)))


def spoiled(report: Any) -> Iterator[Any]:
    """Yield copies of a report, each with one field missing or odd. The first item stands for a list."""
    yield from (None, b"odd", 0, math.nan, [])
    if isinstance(report, dict):
        for name, value in report.items():
            yield {other: report[other] for other in report if other != name}
            yield from (report | {name: odd} for odd in spoiled(value))
    elif isinstance(report, list | tuple) and report:
        yield report[1:]
        yield from ([odd, *report[1:]] for odd in spoiled(report[0]))


def replaying(reports: dict[str, Any]) -> Observer:
    async def ask(_: Address, what: str) -> Any:
        return reports[what.partition(":")[0]]

    return Observer(ask, lambda: [Address("127.0.0.1:1")])


async def test_no_odd_report_breaks_an_answer() -> None:
    """Each endpoint still returns valid JSON, or raises the error that becomes status 503."""
    readers = {
        "host": ("overview", "events", "maps", "functions", "groups", "keys", "traffic"),
        "table": ("partitions",),
        "explain": ("explain",),
    }
    reports: dict[str, Any] = {}

    async def record(cluster: TestCluster) -> None:
        await look(cluster, "maps")
        cluster.partition([0], [1])
        await cluster.sleep(30)
        for member in cluster.members:
            await member.map("m").set_many(dict.fromkeys("klmnop", 1))
            await cluster.sleep(1)
        cluster.heal()
        await cluster.wait_for_convergence()
        await cluster.kill(1)
        await cluster.wait_for_convergence()
        await cluster.member(0).map("m").get_many(range(40))
        await cluster.sleep(1)
        for topic in readers:
            what = f"explain:m:{encode_key('k').hex()}" if topic == "explain" else topic
            reports[topic] = await run_on(cluster, 0, partial(node_of(cluster, 0).inspect, what))

    await asyncio.to_thread(
        run_cluster, record, world="simulated", size=2, partition_count=2, member_quorum=1
    )
    assert all(reports.values())

    for topic, names in readers.items():
        for odd in spoiled(reports[topic]):
            observer = replaying(reports | {topic: odd})
            endpoints = Dashboard("shop", observer, AsyncMock(), lambda: None, AsyncMock()).reads
            for name in names:
                with suppress(CacheError):
                    json.dumps(await endpoints[name]({"map": "m", "key": "k"}), allow_nan=False)
            with suppress(CacheError):
                await observer.metrics()


@pytest.mark.parametrize("answer", [[{"older": 1}], RemoteProtocolError("cannot inspect")])
def test_a_member_of_another_release_is_named_and_not_suspected(answer: object) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await cluster.sleep(2)
        older = node_of(cluster, 2)
        with patch.object(older._part.services.monitoring, "report", side_effect=[answer]):
            overview = await look(cluster, "overview")

        (problem,) = overview["problems"]
        assert f"The report of {older.name} cannot be read." == problem["title"]
        assert ["alive"] * 3 == [one["state"] for one in overview["members"]]
        assert not overview["restart"]["safe"]

    run_cluster(scenario, world="simulated", partition_count=16)


@cluster_test("simulated", size=2, partition_count=16)
async def test_no_death_is_predicted_for_a_member_that_only_the_observer_misses(
    cluster: TestCluster,
) -> None:
    """Through a forwarded port, an operator reaches only one member."""
    await cluster.sleep(2)
    other = node_of(cluster, 1)

    with patch.object(other._part.services.monitoring, "report", side_effect=UnavailableError):
        restart = (await look(cluster, "overview"))["restart"]

    assert (False, False) == (restart["safe"], "declared dead" in restart["why"])
    assert other.address in restart["why"]


@cluster_test("simulated", size=2, partition_count=16)
async def test_no_restart_is_advised_without_the_history(cluster: TestCluster) -> None:
    """Only the history shows that partitions were just lost."""
    await cluster.sleep(2)
    oldest = node_of(cluster, 0)._part.services.monitoring._history

    with patch.object(oldest, "events", side_effect=UnavailableError("frozen")):
        overview = await look(cluster, "overview", at=1)

    assert ("suspect", False) == (overview["members"][0]["state"], overview["restart"]["safe"])


@cluster_test("simulated", size=2, partition_count=16)
async def test_a_member_is_not_asked_in_place_of_a_seed_that_fell_silent(
    cluster: TestCluster,
) -> None:
    """Its calls would count twice."""
    nodes = {node.address: node for node in (node_of(cluster, 0), node_of(cluster, 1))}
    (first, second), asked = nodes, []

    async def ask(address: Address, what: str) -> Any:
        asked.append((address, what))
        if address not in nodes:
            raise UnavailableError("frozen")
        return await run_on(
            cluster, [first, second].index(address), partial(nodes[address].inspect, what)
        )

    observer = Observer(ask, lambda: [first])
    await observer.picture()
    del nodes[first]
    await cluster.sleep(1)
    asked.clear()
    observer._picture.outdate()

    picture = await observer.picture()

    assert (1, [second]) == (asked.count((second, "host")), list(picture.addresses.values()))


@cluster_test("simulated", size=2, partition_count=16, replica_count=1)
async def test_a_new_seed_does_not_explain_a_key_in_the_name_of_the_old_one(
    cluster: TestCluster,
) -> None:
    """It would report the old one's keys as absent."""
    nodes = {node.address: node for node in (node_of(cluster, 0), node_of(cluster, 1))}
    first, second = nodes
    await cluster.member(0).map("m").set_many(dict.fromkeys(range(30), 1))
    key = next(key for key in range(30) if nodes[first].map("m").owner_of(key) == nodes[first].id)

    async def ask(address: Address, what: str) -> Any:
        if address not in nodes:
            raise UnavailableError("frozen")
        return await run_on(
            cluster, [first, second].index(address), partial(nodes[address].inspect, what)
        )

    observer = Observer(ask, lambda: [first])
    await observer.picture()
    del nodes[first]
    await observer.first_status()

    with pytest.raises(UnavailableError):
        await observer.explain("m", key)


def test_a_death_is_a_warning_with_its_cause_and_consequences(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        name = node_of(cluster, 2).name
        await cluster.kill(2)
        await cluster.wait_for_convergence()

        overview, (event, *_) = await look(cluster, "overview"), await look(cluster, "events")

        assert [f"{name} died."] == [one["title"] for one in overview["problems"]]
        assert ["alive", "alive", "dead"] == [one["state"] for one in overview["members"]]
        assert (f"{name} died", True) == (event["title"], event["owned"] > 0)
        assert "No partition was lost" in event["then"]
        assert any("cluster.member_died" in one and "refused" in one for one in warnings(caplog))
        assert any(
            "cluster.repaired" in one and "No partition was lost" in one for one in warnings(caplog)
        )
        await cluster.restart(2)
        await cluster.wait_for_convergence()
        assert [] == (await look(cluster, "overview"))["problems"]

    run_cluster(scenario)


@cluster_test("simulated", partition_count=16)
async def test_an_earlier_death_does_not_return_after_a_planned_stop(cluster: TestCluster) -> None:
    await cluster.kill(2)
    await cluster.wait_for_convergence()
    await cluster.restart(2)
    await cluster.wait_for_convergence()

    await cluster.remove_member(2)
    await cluster.wait_for_convergence()

    assert [] == (await look(cluster, "overview"))["problems"]


@cluster_test("simulated", size=2, partition_count=16)
async def test_a_member_without_data_does_not_replace_a_dead_one(cluster: TestCluster) -> None:
    await cluster.add_member(host="h")
    await cluster.sleep(5)
    await cluster.kill(2)
    await cluster.sleep(30)

    await cluster.add_member(host="h", data=False)
    await cluster.sleep(5)

    assert ["m2 died."] == [one["title"] for one in (await look(cluster, "overview"))["problems"]]


def test_a_planned_stop_is_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await cluster.remove_member(2)
        await cluster.wait_for_convergence()

        (event, *_) = await look(cluster, "events")

        assert ("left", ["No partition was lost"]) == (event["kind"], event["then"])
        assert ([], []) == (warnings(caplog), (await look(cluster, "overview"))["problems"])

    run_cluster(scenario)


@cluster_test("simulated", replica_count=1)
async def test_lost_partitions_are_the_worst_problem(cluster: TestCluster) -> None:
    owned = node_of(cluster, 0).partition_table().owned_by(node_of(cluster, 2).id)

    await cluster.kill(2)
    await cluster.wait_for_convergence()

    worst, next_one = (await look(cluster, "overview"))["problems"]
    assert ("act", "The others have taken over.") == (worst["level"], next_one["detail"])
    assert owned == (await look(cluster, "partitions"))["lost"]
    (death,) = (one for one in await look(cluster, "events") if one["kind"] == "died")
    assert "Some partitions had no other copy" in death["then"]


@cluster_test("simulated")
async def test_no_restart_while_a_member_is_silent_or_a_voter_is_missing(
    cluster: TestCluster,
) -> None:
    await run_on(cluster, 0, lambda: node_of(cluster, 0).consistent.counter("n").add(1))
    await cluster.wait_for_voters(3)
    assert 1 == (await look(cluster, "groups"))[0]["spare"]

    await cluster.pause(2)
    assert "does not answer" in (await look(cluster, "overview"))["restart"]["why"]

    await cluster.kill(2)
    await cluster.wait_for_convergence()
    assert "would have no majority" in (await look(cluster, "overview"))["restart"]["why"]


async def count(cluster: TestCluster, index: int) -> Any:
    return await run_on(
        cluster, index, lambda: node_of(cluster, index).consistent.counter("n").add(1)
    )


@pytest.mark.parametrize("full", [[2], [1, 2], [0, 1, 2]])
def test_replicas_that_a_full_disk_has_stopped_are_a_problem(full: list[int]) -> None:
    """A stopped replica reports no voters, like a group that nobody uses."""

    async def scenario(cluster: TestCluster) -> None:
        await count(cluster, 0)
        await cluster.wait_for_voters(3)
        for index in full:
            cluster.disk(index, full=True)
        with suppress(CacheError):
            await count(cluster, 0)
        await cluster.sleep(30)

        overview = await look(cluster, "overview")

        *worse, stopped = overview["problems"]
        assert ["No consistent locks can be acquired."] * (len(full) > 1) == [
            one["title"] for one in worse
        ]
        assert all(f"m{index}" in stopped["title"] for index in full)
        assert ("is full" in stopped["detail"], False) == (True, overview["restart"]["safe"])
        assert not any(one["todo"].startswith("Start") for one in worse)

    run_cluster(scenario, world="simulated", partition_count=16, data_dir="kept")


@cluster_test("simulated", size=5, partition_count=16, consistent=ConsistentConfig.local(voters=3))
async def test_a_group_whose_voters_all_died_is_not_taken_for_unused(cluster: TestCluster) -> None:
    await count(cluster, 0)
    assert ["m0", "m1", "m2"] == sorted(await cluster.wait_for_voters(3))
    with ExitStack() as silence:
        for index in range(3):
            monitoring = node_of(cluster, index)._part.services.monitoring
            silence.enter_context(patch.object(monitoring, "report", side_effect=UnavailableError))
        problems = (await look(cluster, "overview", at=3))["problems"]
        assert ["wait"] == [one["level"] for one in problems]  # Only the observer misses them.

    for index in range(3):
        await cluster.kill(index)
    await cluster.sleep(RECENT + 60)

    overview = await look(cluster, "overview", at=3)
    assert ["Too few members to serve.", "No consistent locks can be acquired."] == [
        one["title"] for one in overview["problems"]
    ]
    assert not overview["restart"]["safe"]


@cluster_test("simulated", size=6, partition_count=16)
async def test_two_groups_of_one_name_are_a_problem_until_one_is_gone(cluster: TestCluster) -> None:
    cluster.partition([0, 1, 2], [3, 4, 5])
    await cluster.sleep(30)
    assert [1, 1] == [await count(cluster, 0), await count(cluster, 3)]
    cluster.heal()
    await cluster.wait_for_convergence()

    (problem,) = (await look(cluster, "overview"))["problems"]
    assert ("act", "2 groups have the name main.") == (problem["level"], problem["title"])
    assert 2 == len(await look(cluster, "groups"))

    for index in (3, 4, 5):
        await cluster.kill(index)
    await cluster.sleep(30)
    assert "group" not in str((await look(cluster, "overview"))["problems"])


@cluster_test("simulated", partition_count=16, member_quorum=3)
async def test_no_restart_that_would_break_the_member_quorum(cluster: TestCluster) -> None:
    await cluster.sleep(2)

    restart = (await look(cluster, "overview"))["restart"]

    assert (False, True) == (restart["safe"], "member_quorum" in restart["why"])


@cluster_test("simulated", size=2, partition_count=16, member_quorum=2)
async def test_the_status_says_that_the_member_quorum_is_missing(cluster: TestCluster) -> None:
    await cluster.remove_member(1)
    await cluster.sleep(2)

    status = node_of(cluster, 0).inspect("status")

    assert "member_quorum" in status["unready"]


@pytest.mark.parametrize("quorum", ["write_quorum", "read_quorum"])
def test_a_quorum_of_replicas_forbids_a_restart_and_is_a_problem_when_lost(quorum: str) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await cluster.add_member(data=False)
        await cluster.sleep(2)
        assert (await look(cluster, "overview"))["restart"]["safe"]

        await cluster.remove_member(2)
        await cluster.sleep(2)
        overview = await look(cluster, "overview")
        assert ([], False) == (overview["problems"], overview["restart"]["safe"])

        await cluster.remove_member(1)
        await cluster.sleep(2)
        (problem,) = (await look(cluster, "overview"))["problems"]
        assert ("act", True) == (problem["level"], f"{quorum} is 2" in problem["detail"])

    config: dict[str, Any] = {quorum: 2}
    run_cluster(scenario, partition_count=16, **config)


@cluster_test("simulated", partition_count=16)
async def test_members_without_data_do_not_push_a_death_out_of_the_events(
    cluster: TestCluster,
) -> None:
    await cluster.kill(2)
    await cluster.sleep(30)
    for index in range(3, 3 + EVENTS_MAX // 2 + 1):
        await cluster.add_member(data=False)
        await cluster.remove_member(index)
    await cluster.sleep(2)

    kinds = [event["kind"] for event in await look(cluster, "events")]

    assert (EVENTS_MAX, "left", True) == (len(kinds), kinds[0], "died" in kinds)


@cluster_test("simulated", partition_count=16, limits=LimitsConfig(memory_bytes_max=150_000))
async def test_the_answer_on_a_restart_says_if_entries_would_be_evicted(
    cluster: TestCluster,
) -> None:
    for count, is_evicting in ((50, False), (150, True)):
        await cluster.member(0).map("users").set_many(dict.fromkeys(range(count), b"x" * 1000))
        await cluster.sleep(2)

        restart = (await look(cluster, "overview"))["restart"]

        assert (True, is_evicting) == (restart["safe"], "evict" in restart["why"])


@cluster_test("simulated", size=2, partition_count=16)
async def test_a_map_name_that_cannot_be_sent_is_refused_and_spoils_no_report(
    cluster: TestCluster,
) -> None:
    with pytest.raises(ConfigError, match="map name"):
        node_of(cluster, 1).map("caf\udce9")

    assert [] == (await look(cluster, "overview"))["problems"]


def test_a_healed_split_counts_the_keys_that_it_dropped(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: TestCluster) -> None:
        cluster.partition([0], [1])
        await cluster.sleep(30)
        for member in cluster.members:
            await member.map("m").set_many(dict.fromkeys([*range(20), member.name], 1))

        cluster.heal()
        await cluster.wait_for_convergence()

        (problem,) = (await look(cluster, "overview"))["problems"]
        assert "A split healed, and dropped 20 keys." == problem["title"]
        titles = [one["title"] for one in await look(cluster, "events")]
        assert ["A split healed: m1 is back", "m1 was cut off"] == titles[:2]
        assert any("cluster.split_healed" in one for one in warnings(caplog))
        assert 1 == (await cluster.member(0).inspect("stats"))["partitions.forks_merged"]

    run_cluster(scenario, size=2, partition_count=16, member_quorum=1)


@cluster_test("simulated", partition_count=16)
async def test_a_minority_says_that_it_serves_nothing(cluster: TestCluster) -> None:
    cluster.isolate(0)
    await cluster.sleep(30)

    overview, readings = await look(cluster, "overview"), await cluster.member(0).inspect("stats")

    assert ["act", "look"] == [one["level"] for one in overview["problems"]]
    assert "has no quorum" in overview["problems"][0]["detail"]
    assert (False, False) == (overview["copies"]["can_repair"], overview["restart"]["safe"])
    assert (0, 1) == (readings["partitions.serving"], readings["partitions.refusals"])
    assert "has no quorum" in (await cluster.member(0).inspect("status"))["unready"]
    assert (await cluster.member(1).inspect("status"))["unready"] is None


@cluster_test("simulated", partition_count=16)
async def test_the_readings_follow_a_backup_that_stalls(cluster: TestCluster) -> None:
    users = cluster.member(0).map("users")
    await users.set_many(dict.fromkeys(range(99), 1))
    before = await cluster.member(0).inspect("stats")

    await cluster.pause(2)
    await users.set_many(dict.fromkeys(range(99), 2))
    await cluster.sleep(30)
    after = await cluster.member(0).inspect("stats")
    await cluster.resume(2)

    risen = {name for name, value in after.items() if value > before.get(name, 0)}
    assert {"partitions.tables_adopted", "router.retries", "repair.keys_sent"} <= risen
    assert {"repair.copies_completed", "replication.overdue"} <= risen
    assert (0, 0) == (after["partitions.lost"], after["partitions.under_replicated"])


@pytest.mark.parametrize("stop", ["kill", "remove_member"])
def test_no_repair_is_promised_while_no_member_holds_data(stop: str) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await cluster.add_member(data=False)
        gone = [cluster.member(index).address for index in (0, 1)]
        for index in (0, 1):
            await getattr(cluster, stop)(index)
        for address in gone if stop == "kill" else ():
            await cluster.member(2).run(lambda node, address=address: node.forget(address))

        for seconds in (30, RECENT):
            await cluster.sleep(seconds)
            overview = await look(cluster, "overview", at=2)
            levels = {one["title"]: one["level"] for one in overview["problems"]}
            assert ("No member holds data.", "act") == next(iter(levels.items()))
            assert "wait" not in levels.values()
            assert not overview["copies"]["can_repair"]

        events = await look(cluster, "events", at=2)
        last = next(one for one in events if one["kind"] in ("died", "left"))
        assert (None, []) == (last["ended_at"], last["then"])

        await cluster.add_member()
        await cluster.sleep(30)
        assert all(one["ended_at"] for one in await look(cluster, "events", at=2))
        assert ["note"] == [
            one["level"] for one in (await look(cluster, "overview", at=2))["problems"]
        ]

    run_cluster(scenario, world="simulated", size=2, partition_count=16)


@cluster_test("simulated", partition_count=16)
async def test_a_rolling_restart_keeps_the_history_and_is_no_loss(cluster: TestCluster) -> None:
    await cluster.member(0).map("users").set_many(dict.fromkeys(range(30), 1))

    async def query(address, what):
        (index,) = [one.index for one in cluster.members if one.address == address] or [None]
        if index is None:
            raise UnavailableError("it has left")
        return await run_on(cluster, index, partial(node_of(cluster, index).inspect, what))

    observer = Observer(query, lambda: [one.address for one in cluster.members])
    first = (await observer.events())[-1]
    for index in range(3):
        await cluster.remove_member(index)
        await cluster.restart(index)
        await cluster.wait_for_convergence()
        await cluster.sleep(2)
        events = await observer.events()

    assert (first["at"], first["title"]) == (events[-1]["at"], events[-1]["title"])
    assert "emptied" not in {one["kind"] for one in events}
    assert len(events) == len({one["id"] for one in events})


@cluster_test("simulated", partition_count=16)
async def test_a_key_that_its_owner_reads_is_hot(cluster: TestCluster) -> None:
    users, key = cluster.member(0).map("users"), keys_of(cluster, 0)[0]
    await look(cluster, "keys")
    await users.set(key, 1)
    for number in range(1000):
        await users.get(key if number % 4 else f"absent{number}")
    await cluster.sleep(1)

    hottest = (await look(cluster, "keys"))["hot"][0]

    assert (key, pytest.approx(0.75, abs=0.2)) == (hottest["key"], hottest["share"])
    assert pytest.approx(0.75) == (await look(cluster, "overview"))["hits"]


@pytest.mark.parametrize("key_count", [2, 31, 100, 127])
@pytest.mark.parametrize("rounds", [1, 60])
def test_keys_that_are_read_evenly_are_not_hot(key_count: int, rounds: int) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await look(cluster, "keys")
        await cluster.member(0).map("users").set_many(dict.fromkeys(range(key_count), 1))
        for users in (cluster.member(0).map("users"), (await cluster.client()).map("users")):
            for _ in range(rounds):
                await users.get_many(range(key_count))
        await cluster.sleep(1)

        assert (await look(cluster, "maps"))[0]["reads"]
        assert [] == (await look(cluster, "keys"))["hot"]

    run_cluster(scenario, size=1, partition_count=4)


@cluster_test("simulated", partition_count=16)
async def test_a_search_finds_each_key_once_in_any_map_and_on_any_member(
    cluster: TestCluster,
) -> None:
    users, carts = map(cluster.member(0).map, ("users", "carts"))
    await users.set_many({f"user:{number}": "private" for number in range(400)})
    await carts.set("cart:User:7", b"x" * 100_000, ttl=60, tags=["eu"])
    await carts.set(7, 1)

    with patch("cache.cluster.monitoring.entries.KEYS_PER_REQUEST", 50):
        some, all_keys = [await look(cluster, "entries", text) for text in ("USER:7", "")]
        in_map = await look(cluster, "entries", "7", "carts")

    keys = ["user:7", *(f"user:7{number}" for number in range(10)), "cart:User:7"]
    assert (keys, True) == ([one["key"] for one in some["entries"]], some["is_complete"])
    cart = some["entries"][-1]
    assert (["eu"], 100_001, 60) == (cart["tags"], cart["bytes"], round(cart["ttl"]))
    assert (20, False) == (len(all_keys["entries"]), all_keys["is_complete"])
    assert ["7", "cart:User:7"] == [one["key"] for one in in_map["entries"]]
    assert "private" not in str(some)


@cluster_test("simulated", size=1, partition_count=4)
async def test_a_loss_is_taken_back_if_the_earlier_partitions_return(cluster: TestCluster) -> None:
    """The member that answered in between had begun alone, and has now met the others."""
    await cluster.member(0).map("users").set("ada", 1)
    old, memory = (await look(cluster, "picture")).seed, EventMemory()
    alone = {**old, "id": "another", "cluster": {**old["cluster"], "births": [1]}}

    seen = [memory.follow(*one) for one in ((old, 1), (alone, 0), (old, 1))]

    assert [0, 1, 0] == [sum(one["kind"] == "emptied" for one in events) for events in seen]
