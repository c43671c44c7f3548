"""Workers on several hosts, with a Raft group as their store."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any

import pytest

from cache.cluster import LimitsConfig
from cache.durable import App, AppConfig, Entity, call_id, signal, token
from cache.durable.errors import FencedError
from cache.durable.store import SHARD_COUNT, ShardWrite, shard_of
from cache.errors import ConfigError, IndeterminateError, NoQuorumError, OverloadedError
from tests.simulations.work import run_seed
from tests.unit.durable.worlds import Cluster, Worker, simulate_cluster, wait

pytestmark = pytest.mark.slow

Events = list[tuple[str, int]]
"""The call id and the token of each start of a step, and "up" or "down" for the singleton."""


class Counter(Entity):
    value: int = 0

    async def add(self, by: int) -> int:
        self.value += by
        return self.value


class Code:
    def __init__(self, events: Events, config: AppConfig) -> None:
        app = self.app = App("local://", config)

        @app.task
        async def step(seconds: float) -> int:
            events.append((call_id(), token()))
            await wait(seconds)
            return token()

        @app.task
        async def flow(seconds: float) -> list[int]:
            return [await step(0), await step(seconds), await step(0)]

        @app.task
        async def hold(data: bytes) -> int:
            await signal("go")
            return len(data)

        @app.task
        async def fill(size_bytes: int) -> bytes:
            await wait(1)
            return bytes(size_bytes)

        @app.singleton
        async def only() -> None:
            events.append(("up", token()))
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                events.append(("down", token()))
                raise

        @app.task
        async def delegate(data: bytes) -> int:
            await signal("go")
            await self.counter.add(1)
            child = await hold.submit(data)
            await child.send("early")
            await child.send("go")
            return await child.result()

        self.flow, self.hold, self.delegate, self.fill = flow, hold, delegate, fill
        self.counters = app.entity(Counter)
        self.counter = self.counters["a"]


Scenario = Callable[[Cluster[Code], Events], Coroutine[Any, Any, None]]


def on_cluster(size: int = 3, **settings: Any) -> Callable[[Scenario], Callable[[], None]]:
    def decorate(scenario: Scenario) -> Callable[[], None]:
        def test() -> None:
            events: Events = []
            load = partial(Code, events, AppConfig(session_ttl=2, **settings))
            simulate_cluster(load, lambda cluster: scenario(cluster, events), size=size)

        return test

    return decorate


def steps(events: Events) -> list[str]:
    return [name for name, _ in events if name not in ("up", "down")]


def other_than(cluster: Cluster[Code], worker: Worker[Code]) -> Worker[Code]:
    return next(one for one in cluster.running if one is not worker)


@on_cluster()
async def test_calls_from_every_member_reach_one_entity(
    cluster: Cluster[Code], events: Events
) -> None:
    workers = await cluster.start_all()

    replies = await asyncio.gather(*(one.run(one.code.counter.add(1)) for one in workers * 33))

    assert list(range(1, 100)) == sorted(replies)


@on_cluster()
async def test_every_member_names_the_owner_of_each_shard_and_entity(
    cluster: Cluster[Code], events: Events
) -> None:
    workers = await cluster.start_all()
    await workers[0].run(workers[0].code.counter.add(1))
    await wait(2)

    async def look(app: App) -> tuple[list[str | None], dict[str, int]]:
        return app.owners(), (await app.report()).entities()

    views = [await one.run(look(one.code.app)) for one in workers]

    owners, entities = views[0]
    assert [views[0]] * 3 == views
    assert {"Counter/a": shard_of("Counter/a")} == entities
    assert [f"{cluster.owner(shard).process.host}:7400" for shard in range(SHARD_COUNT)] == owners


@on_cluster()
async def test_a_worker_starts_before_the_group_exists(
    cluster: Cluster[Code], events: Events
) -> None:
    first = await cluster.start()

    with pytest.raises(NoQuorumError, match="waits for 3 members, sees 1"):
        await first.run(first.code.counter.add(10))

    await cluster.start_all()
    assert 1 == await first.run(first.code.counter.add(1))


@on_cluster()
async def test_a_killed_owner_is_replaced_within_a_second(
    cluster: Cluster[Code], events: Events
) -> None:
    await cluster.start_all()
    for key in "abcdef":  # Some of these owners also lead the group.
        owner = cluster.owner(shard_of(key))
        caller = other_than(cluster, owner)
        events.clear()
        run = await caller.run(caller.code.flow.options(key=key).submit(3))
        await wait(1)

        owner.kill()

        assert await cluster.until(lambda: len(steps(events)) == 3) <= 1
        first, second, third = await caller.run(run.result())
        assert first < second == third
        assert [f"{key}/{place}" for place in (1, 2, 2, 3)] == steps(events)
        await cluster.start_all()


@on_cluster()
async def test_a_paused_owner_stores_nothing_after_its_successor(
    cluster: Cluster[Code], events: Events
) -> None:
    await cluster.start_all()
    owner = cluster.owner(shard_of("k"))
    caller = other_than(cluster, owner)
    run = await caller.run(caller.code.flow.options(key="k").submit(1))
    await wait(0.5)

    owner.process.pause()
    tokens = await caller.run(run.result())
    owner.process.resume()
    await wait(1)
    await cluster.until(cluster.is_settled)

    assert tokens[0] < tokens[1] == tokens[2]
    assert ["k/1", "k/2", "k/2", "k/3"] == steps(events)
    assert tokens == await owner.run(owner.code.app.run("k").result())


@on_cluster()
async def test_a_minority_stops_its_singleton_and_refuses_calls(
    cluster: Cluster[Code], events: Events
) -> None:
    await cluster.start_all()
    owner = cluster.owner(shard_of("only"))
    other, before = other_than(cluster, owner), owner.owned()[shard_of("only")]
    events.clear()

    cluster.isolate(owner)
    assert await cluster.until(lambda: ("down", before) in events) <= 2
    await cluster.until(lambda: len(events) == 2)
    await wait(6)

    assert {} == owner.owned()
    with pytest.raises(NoQuorumError):
        await owner.run(owner.code.counter.add(10))
    assert 1 == await other.run(other.code.counter.add(1))
    cluster.world.network.heal()
    await cluster.until(cluster.is_settled)
    assert 2 == await owner.run(owner.code.counter.add(1))
    assert ["down", "up"] == sorted(name for name, _ in events)


@on_cluster()
async def test_work_resumes_after_a_split_without_any_majority(
    cluster: Cluster[Code], events: Events
) -> None:
    one, *_others = await cluster.start_all()
    assert 1 == await one.run(one.code.counter.add(1))
    before = one.owned()

    cluster.world.network.partition([[host] for host in cluster.hosts])
    await wait(20)
    assert [{}] * 3 == [worker.owned() for worker in cluster.running]
    cluster.world.network.heal()

    assert 2 == await one.run(one.code.counter.add(1))
    await cluster.until(cluster.is_settled)
    assert not before.items() & one.owned().items()


@on_cluster()
async def test_the_loss_of_the_leader_interrupts_no_body_elsewhere(
    cluster: Cluster[Code], events: Events
) -> None:
    workers = await cluster.start_all()
    (leader,) = (
        one for one in workers if one.node and one.node.consistent.info()["main"].role == "leader"
    )
    other = other_than(cluster, leader)
    key = next(key for key in "abcdefghij" if shard_of(key) in other.owned())
    run = await other.run(other.code.flow.options(key=key).submit(10))

    cluster.isolate(leader)

    assert 1 == len(set(await other.run(run.result())))
    assert [f"{key}/{place}" for place in (1, 2, 3)] == steps(events)


@on_cluster(size=4)
async def test_a_join_moves_shards_without_interrupting_a_body(
    cluster: Cluster[Code], events: Events
) -> None:
    workers = [await cluster.start() for _ in range(3)]
    await cluster.until(cluster.is_settled)
    one, keys = workers[0], [f"k{number}" for number in range(20)]
    runs = [await one.run(one.code.flow.options(key=key).submit(5)) for key in keys]
    before = [set(worker.owned()) for worker in workers]

    new = await cluster.start()

    busy = {shard_of(name) for name in (*keys, "only")}
    members = [worker.code.app._caller.member for worker in workers]
    await cluster.until(new.owned)
    await wait(2)
    assert all(member and busy.issuperset(member.store.unwanted()) for member in members)
    assert [1] * 20 == [len(set(await one.run(run.result()))) for run in runs]
    assert 60 == len(steps(events))
    assert all(set(worker.owned()) <= held for worker, held in zip(workers, before, strict=True))
    assert SHARD_COUNT == sum(len(worker.owned()) for worker in cluster.running)


@pytest.mark.parametrize("seed", range(3))
def test_all_shards_are_in_balance_within_two_seconds_of_a_join_a_leave_or_a_kill(
    seed: int,
) -> None:
    """In balance, each shard is served once, and each worker has its even share, give or take a third."""

    async def scenario(cluster: Cluster[Code]) -> list[float]:
        one, *_others = [await cluster.start() for _ in range(3)]
        await cluster.until(cluster.is_settled)
        for number in range(20):
            await one.run(one.code.hold.options(key=f"k{number}").submit(b""))

        async def seconds_to_balance(change: Callable[[], Awaitable[object]]) -> float:
            began_at = cluster.world.now
            await change()
            await cluster.until(cluster.is_settled)
            shares = [len(worker.owned()) * len(cluster.running) for worker in cluster.running]
            assert [pytest.approx(SHARD_COUNT, rel=1 / 3)] * len(shares) == shares
            return cluster.world.now - began_at

        async def kill() -> None:
            cluster.running[0].kill()

        changes = (cluster.start, one.close, cluster.start, kill)
        return [await seconds_to_balance(change) for change in changes]

    load = partial(Code, [], AppConfig())
    assert max(seconds := simulate_cluster(load, scenario, size=4, seed=seed)) <= 2, seconds


@on_cluster()
async def test_work_survives_a_power_cut_of_all_hosts(
    cluster: Cluster[Code], events: Events
) -> None:
    one, *_ = await cluster.start_all()
    await one.run(one.code.flow.options(key="k").submit(3))
    await wait(1)
    await one.run(one.code.counter.add(7))

    for worker in cluster.running:
        worker.kill()
    one, *_ = await cluster.start_all()

    assert 7 == await one.run(one.code.counter.add(0))
    await one.run(one.code.app.run("k").result())
    assert ["k/1", "k/2", "k/2", "k/3"] == steps(events)


@on_cluster()
async def test_an_app_that_closes_leaves_its_node_running(
    cluster: Cluster[Code], events: Events
) -> None:
    one, two, _three = await cluster.start_all()
    await one.run(one.code.counter.add(1))
    member = two.code.app._caller.member
    assert member is not None
    late = ShardWrite(*min(two.owned().items()), {b"late": b""})

    for worker in (one, two):
        await worker.run(worker.code.app.close())
    with pytest.raises(FencedError):  # The group has evicted that member, although its node runs.
        await two.run(member.store.write([late]))
    await one.run(one.code.app.start())

    assert 2 == await one.run(one.code.counter.add(1))
    assert {} == (await two.run(two.code.app.report())).counts()
    twin = App(one.node or "")
    with pytest.raises(ConfigError, match="an app named 'app' already runs on this node"):
        await one.run(twin.start())
    assert 3 == await one.run(one.code.counter.add(1))


@on_cluster()
async def test_an_app_that_closed_during_a_split_is_evicted_afterwards(
    cluster: Cluster[Code], events: Events
) -> None:
    one, two, three = await cluster.start_all()
    assert one.node is not None
    await one.run(one.node.consistent.lock("keeps the session").acquire())

    cluster.isolate(one)
    await one.run(one.code.app.close())
    cluster.world.network.heal()

    await cluster.until(lambda: len(two.owned()) + len(three.owned()) == SHARD_COUNT)


@on_cluster(raft_bytes_max=3_000_000)
async def test_a_full_group_refuses_new_work_and_finishes_the_old(
    cluster: Cluster[Code], events: Events
) -> None:
    one, *_others = await cluster.start_all()
    runs = await asyncio.gather(
        *(one.run(one.code.hold.submit(bytes(2_000_000))) for _ in range(2))
    )
    await wait(1)

    with pytest.raises(OverloadedError, match="over raft_bytes_max=3,000,000; let runs end"):
        await one.run(one.code.flow.submit(0))
    with pytest.raises(OverloadedError):
        await one.run(one.code.counter.add(1))

    for run in runs:
        await one.run(run.send("go"))
        assert 2_000_000 == await one.run(run.result())
    assert 1 == await one.run(one.code.counter.add(1))


@on_cluster(raft_bytes_max=100_000)
async def test_the_steps_of_stored_runs_may_fill_twice_the_limit(
    cluster: Cluster[Code], events: Events
) -> None:
    one, *_others = await cluster.start_all()
    fits = await one.run(one.code.delegate.submit(bytes(110_000)))
    await wait(1)
    await one.run(fits.send("go"))
    assert 110_000 == await one.run(asyncio.wait_for(fits.result(), 5))

    await wait(1)
    too_large = await one.run(one.code.delegate.submit(bytes(210_000)))
    await wait(1)
    await one.run(too_large.send("go"))
    await wait(1)

    assert {"delegate": {"done": 1, "running": 1}, "hold": {"done": 1}} == (
        await one.run(one.code.app.report())
    ).counts()


@on_cluster(raft_bytes_max=100_000)
async def test_a_full_group_remembers_no_further_keys(
    cluster: Cluster[Code], events: Events
) -> None:
    one, *_others = await cluster.start_all()
    old, new = (one.code.counters.options(key=key)["a"] for key in ("old", "new"))
    await one.run(old.add(1))
    await one.run(one.code.hold.submit(bytes(110_000)))
    await wait(1)

    with pytest.raises(OverloadedError):
        await one.run(new.add(1))

    assert 1 == await one.run(old.add(1))
    assert 1 == await one.run(one.code.counter.add(0))


@on_cluster()
async def test_a_write_without_a_quorum_is_not_acknowledged(
    cluster: Cluster[Code], events: Events
) -> None:
    await cluster.start_all()
    owner = cluster.owner(shard_of("Counter/a"))

    cluster.isolate(owner)

    with pytest.raises(IndeterminateError):
        await owner.run(owner.code.counter.add(1))


def test_waiting_for_results_does_not_crowd_out_the_signal_that_ends_the_wait() -> None:
    async def scenario(cluster: Cluster[Code]) -> list[int]:
        workers = await cluster.start_all()
        caller = next(one for one in workers if shard_of("k") not in one.owned())

        async def wait_and_send() -> list[int]:
            run = await caller.code.hold.options(key="k").submit(b"abc")
            results = asyncio.gather(*(run.result() for _ in range(100)))
            await wait(1)
            await run.send("go")
            return await results

        return await caller.run(wait_and_send())

    load = partial(Code, [], AppConfig())
    assert [3] * 100 == simulate_cluster(load, scenario, limits=LimitsConfig(in_flight_max=64))


@pytest.mark.parametrize("seed", range(2))
def test_the_ledger_is_clean_after_random_faults(seed: int) -> None:
    run_seed(seed, on_cluster=True)


@on_cluster()
async def test_a_burst_of_large_results_on_narrow_links_interrupts_no_work(
    cluster: Cluster[Code], events: Events
) -> None:
    """A mebibyte takes longer on these links than the election timeout."""
    one, *_others = await cluster.start_all()
    for source, target in itertools.permutations(cluster.hosts, 2):
        cluster.world.network.set_link(source, target, bandwidth=3e6)
    await wait(1)
    events.clear()

    runs = [await one.run(one.code.fill.submit(500_000)) for _ in range(24)]
    await wait(10)

    assert [] == events
    for run in runs:
        assert "done" == (await one.run(run.status())).state
