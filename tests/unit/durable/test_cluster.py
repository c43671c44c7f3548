"""Workers on several hosts, each with a node that keeps their database in Raft."""

import asyncio
import itertools
from functools import partial

import apsw
import pytest

from cache.cluster import LimitsConfig
from cache.cluster.config.consistent import ConsistentConfig
from cache.cluster.config.raft import RaftConfig
from cache.cluster.raft.files import File
from cache.database.jobs.requests import CancelRun
from cache.database.raft import messages
from cache.durable import App, AppConfig, Entity, call_id, signal, token
from cache.errors import IndeterminateError, NoQuorumError, OverloadedError, RemoteProtocolError
from tests.support.simulations.work import run_seed
from tests.unit.durable.clusters import simulate_cluster
from tests.unit.durable.worlds import wait

pytestmark = pytest.mark.slow

MIB = 1024 * 1024
SHORT_LOG = ConsistentConfig.local(
    raft=RaftConfig(snapshot_interval=20, snapshot_trailing=2, snapshot_chunk_bytes=20_000)
)


class Counter(Entity):
    value: int = 0

    async def add(self, by: int) -> int:
        self.value += by
        return self.value


class Code:
    """`events` gets the call id of each start of a step, or "up" or "down" for the singleton."""

    def __init__(self, events, config):
        app = self.app = App("local://", config)

        @app.task
        async def step(seconds: float) -> int:
            events.append((call_id(), self))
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
            events.append(("up", self))
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                events.append(("down", self))
                raise

        self.flow, self.hold, self.fill = flow, hold, fill
        self.counter = app.entity(Counter)["a"]


def on_cluster(config=None, **settings):
    def decorate(scenario):
        def test():
            events = []
            load = partial(Code, events, config or AppConfig())
            simulate_cluster(load, lambda cluster: scenario(cluster, events), **settings)

        return test

    return decorate


def steps(events):
    return [name for name, _ in events if name not in ("up", "down")]


async def executor(cluster, events, name):
    """Wait for an event, and return the worker that had it last."""
    await cluster.until(lambda: name in dict(events))
    return next(one for one in cluster.workers if one.code is dict(events)[name])


def rows_of(worker):
    """Return all rows of a voter's database."""
    connection = worker.node._part.services.consensus.host.group("main").files.get("app").connection
    tables = connection.execute("SELECT name FROM sqlite_schema WHERE type = 'table'").fetchall()
    return {name: set(connection.execute(f"SELECT * FROM {name}")) for (name,) in tables}


@on_cluster()
async def test_calls_from_every_member_reach_one_entity(cluster, events):
    workers = await cluster.start_all()

    replies = await asyncio.gather(*(one.run(one.code.counter.add(1)) for one in workers * 33))

    assert list(range(1, 100)) == sorted(replies)
    await cluster.until(lambda: rows_of(workers[0]) == rows_of(workers[1]) == rows_of(workers[2]))


@on_cluster()
async def test_every_worker_lists_the_same_workers(cluster, events):
    workers = await cluster.start_all()

    views = [await one.run(one.code.app.workers()) for one in workers]

    assert [views[0]] * 3 == views
    assert {one.node.address for one in workers} == {name.partition("/")[0] for name in views[0]}


@on_cluster()
async def test_a_worker_starts_before_the_group_exists(cluster, events):
    first = await cluster.start()

    with pytest.raises(NoQuorumError, match="waits for 3 members, sees 1"):
        await first.run(first.code.counter.add(10))

    await cluster.start_all()
    assert 1 == await first.run(first.code.counter.add(1))


@on_cluster()
async def test_an_idle_cluster_writes_nothing(cluster, events):
    await cluster.start_all()
    await wait(2)
    before = cluster.leader().node.consistent.info()["main"].applied

    await wait(10)

    assert before == cluster.leader().node.consistent.info()["main"].applied


@on_cluster()
async def test_the_run_of_a_killed_worker_goes_on_within_a_second(cluster, events):
    for key in "abcdef":  # Some of these workers also lead the group.
        caller = (await cluster.start_all())[0]
        events.clear()
        await caller.run(caller.code.flow.options(key=key).submit(3))
        victim = await executor(cluster, events, f"{key}/2")
        election = 0.3 * (victim is cluster.leader())

        victim.kill()

        assert await cluster.until(lambda: len(steps(events)) == 3) <= 1 + election
        other = cluster.running[0]
        first, second, third = await other.run(other.code.flow.run(key).result())
        assert first < second == third
        assert [f"{key}/{place}" for place in (1, 2, 2, 3)] == steps(events)


@on_cluster()
async def test_a_paused_host_stores_nothing_after_its_successor(cluster, events):
    caller = (await cluster.start_all())[0]
    await caller.run(caller.code.flow.options(key="k").submit(1))
    victim = await executor(cluster, events, "k/2")
    other = cluster.other_than(victim)

    victim.process.pause()
    tokens = await other.run(other.code.flow.run("k").result())
    victim.process.resume()
    await cluster.settle()

    assert tokens[0] < tokens[1] == tokens[2]
    assert tokens == await victim.run(victim.code.flow.run("k").result())
    assert ["k/1", "k/2", "k/2", "k/3"] == steps(events)


@on_cluster(AppConfig(session_ttl=2))
async def test_a_minority_stops_its_singleton_and_refuses_calls(cluster, events):
    await cluster.start_all()
    owner = await executor(cluster, events, "up")
    other = cluster.other_than(owner)
    events.clear()

    cluster.isolate(owner)
    # If its own member leads, that confirms its pulses until the leader's lease has ended.
    lease = ConsistentConfig.local().raft.lease_duration
    assert await cluster.until(lambda: ("down", owner.code) in events) <= 2 + lease
    await wait(15)

    with pytest.raises(NoQuorumError):
        await owner.run(owner.code.counter.add(10))
    assert 1 == await other.run(other.code.counter.add(1))
    cluster.world.network.heal()
    await cluster.settle()
    assert 2 == await owner.run(owner.code.counter.add(1))
    assert ["down", "up"] == [name for name, _ in events]


@on_cluster()
async def test_a_split_without_a_majority_interrupts_no_body(cluster, events):
    one, *_ = await cluster.start_all()
    run = await one.run(one.code.flow.options(key="k").submit(10))
    await executor(cluster, events, "k/2")

    cluster.world.network.partition([[host] for host in cluster.hosts])
    await wait(20)
    cluster.world.network.heal()
    await cluster.settle()

    assert 1 == len(set(await one.run(run.result())))
    assert ["k/1", "k/2", "k/3"] == steps(events)


@on_cluster()
async def test_the_loss_of_the_leader_interrupts_no_body_elsewhere(cluster, events):
    await cluster.start_all()
    leader = cluster.leader()
    other = cluster.other_than(leader)
    await leader.run(leader.code.app.close())
    run = await other.run(other.code.flow.options(key="k").submit(10))
    await executor(cluster, events, "k/2")

    cluster.isolate(leader)

    assert 1 == len(set(await other.run(run.result())))
    assert ["k/1", "k/2", "k/3"] == steps(events)


@on_cluster(consistent=SHORT_LOG)
async def test_work_survives_a_power_cut_of_all_hosts(cluster, events):
    one, *_ = await cluster.start_all()
    await one.run(one.code.flow.options(key="k").submit(10))
    await executor(cluster, events, "k/2")
    for _ in range(17):  # Some of these are only in a flushed file, and some only in the log.
        await one.run(one.code.counter.add(1))

    for worker in cluster.running:
        worker.kill()
    one, *_ = await cluster.start_all()

    assert 17 == await one.run(one.code.counter.add(0))
    await one.run(one.code.flow.run("k").result())
    assert ["k/1", "k/2", "k/2", "k/3"] == steps(events)


@pytest.mark.parametrize("data_dir", ["/data", None])
def test_a_voter_that_missed_the_log_gets_the_file_and_can_lead(data_dir):
    async def scenario(cluster):
        await cluster.start_all()
        first = cluster.leader()
        late = cluster.other_than(first)
        late.kill()
        for number in range(30):
            await first.run(first.code.hold.options(key=f"k{number}").submit(bytes(5000)))

        late = (await cluster.start_all())[-1]
        await cluster.until(lambda: late.node.consistent.info()["main"].role == "follower")
        await cluster.until(lambda: late.node.consistent.info()["main"].applied > 30)
        await cluster.until(lambda: rows_of(late) == rows_of(first))
        await wait(5)
        first.kill()

        for number in range(30):
            await late.run((run := late.code.hold.run(f"k{number}")).send("go"))
            assert 5000 == await late.run(run.result())

    load = partial(Code, [], AppConfig())
    simulate_cluster(load, scenario, consistent=SHORT_LOG, data_dir=data_dir)


def test_a_copy_that_loses_its_leader_is_made_from_the_next_one(caplog):
    async def scenario(cluster):
        await cluster.start_all()
        first = cluster.leader()
        late = cluster.other_than(first)
        late.kill()
        for number in range(30):
            await first.run(first.code.hold.options(key=f"k{number}").submit(bytes(30_000)))
        cluster.world.network.set_link(first.process.host, late.process.host, bandwidth=3e5)

        late = await cluster.start()
        await cluster.until(lambda: first.node._part.services.consensus.host._copies._exports)
        first.kill()

        await late.run((run := late.code.hold.run("k29")).send("go"))
        assert 30_000 == await late.run(run.result())

    caplog.set_level("INFO", "cache.cluster.raft.copies")
    simulate_cluster(partial(Code, [], AppConfig()), scenario, consistent=SHORT_LOG)
    assert ["raft.copy_failed", "raft.copied"] == [
        line.split()[0] for line in caplog.messages if line.startswith("raft.cop")
    ]


@pytest.mark.parametrize("fault", ["full disk", "lost file"])
def test_a_voter_whose_database_fails_halts_and_the_work_goes_on(fault, monkeypatch, caplog):
    async def scenario(cluster):
        await cluster.start_all()
        victim = cluster.leader()
        for _ in range(30):
            await victim.run(victim.code.counter.add(1))
        if fault == "full disk":
            broken, change = (
                victim.node._part.services.consensus.host.group("main").files,
                File.change,
            )

            def fail(file, index, rows):
                if file is broken.get("app"):
                    raise apsw.FullError("database or disk is full")
                change(file, index, rows)

            monkeypatch.setattr(File, "change", fail)
        else:
            victim.kill()
            cluster.world.disk(victim.process.host, "/data").flushed.clear()
            victim = (await cluster.start_all())[-1]

        assert [31, 32] == [await victim.run(victim.code.counter.add(1)) for _ in range(2)]

    simulate_cluster(partial(Code, [], AppConfig()), scenario, consistent=SHORT_LOG)
    assert 1 == sum("raft.halted" in line for line in caplog.messages)
    assert ("make room" if fault == "full disk" else "missing or outdated") in caplog.text


@on_cluster(AppConfig(raft_bytes_max=3_000_000))
async def test_a_full_group_refuses_new_work_and_finishes_the_old(cluster, events):
    one, *_ = await cluster.start_all()
    runs = [await one.run(one.code.hold.submit(bytes(2_000_000))) for _ in range(2)]

    with pytest.raises(OverloadedError, match="over raft_bytes_max=3,000,000; let runs end"):
        await one.run(one.code.flow.submit(0))

    for run in runs:
        await one.run(run.send("go"))
        assert 2_000_000 == await one.run(run.result())
    assert 1 == await one.run(one.code.counter.add(1))


@on_cluster(limits=LimitsConfig(value_bytes_max=MIB, frame_bytes_max=2 * MIB))
async def test_a_payload_may_be_larger_than_a_frame(cluster, events):
    await cluster.start_all()
    caller = cluster.other_than(cluster.leader())

    held = await caller.run(caller.code.hold.submit(bytes(3 * MIB)))
    await caller.run(held.send("go"))
    filled = await caller.run(caller.code.fill.submit(await caller.run(held.result())))

    assert 3 * MIB == len(await caller.run(filled.result()))


@on_cluster()
async def test_a_burst_of_large_results_on_narrow_links_interrupts_no_work(cluster, events):
    """A mebibyte takes longer on these links than the election timeout."""
    one, *_ = await cluster.start_all()
    for source, target in itertools.permutations(cluster.hosts, 2):
        cluster.world.network.set_link(source, target, bandwidth=3e6)
    await executor(cluster, events, "up")
    events.clear()

    runs = [await one.run(one.code.fill.submit(500_000)) for _ in range(24)]

    assert [500_000] * 24 == [len(await one.run(run.result())) for run in runs]
    assert [] == events


@on_cluster()
async def test_a_leader_without_a_quorum_neither_acknowledges_nor_keeps_a_write(cluster, events):
    await cluster.start_all()
    leader = cluster.leader()
    await leader.run(leader.code.hold.options(key="k").submit(b""))
    database = await leader.database()

    await leader.run(database.apply([CancelRun("other")], 5))
    cluster.isolate(leader)

    with pytest.raises((IndeterminateError, NoQuorumError)):
        await leader.run(database.apply([CancelRun("k")], 5))
    cluster.world.network.heal()
    await leader.run((run := leader.code.hold.run("k")).send("go"))
    assert 0 == await leader.run(run.result())


@on_cluster()
async def test_a_delayed_batch_takes_no_effect_after_a_later_one(cluster, events):
    one, *_ = await cluster.start_all()
    run = await one.run(one.code.hold.options(key="k").submit(b""))
    database = await one.database()
    await one.run(database.apply([CancelRun("other")], 5))
    piece = messages.Upload(1, 0, messages.encode_batch([CancelRun("k")]))
    delayed = messages.encode(messages.ApplyBatch(piece, database.seed, database._ticket, None))

    await one.run(database.apply([CancelRun("other")], 5))
    await one.run(database._call(delayed, 5))

    await one.run(run.send("go"))
    assert 0 == await one.run(run.result())


@on_cluster()
async def test_malformed_requests_are_refused(cluster, events):
    one, *_ = await cluster.start_all()
    database = await one.database()
    batches = [b"\xc1", messages.encode([("Nothing", [])]), messages.encode([("CancelRun", [1])])]
    requests = [messages.ApplyBatch(messages.Upload(1, 0, one), 1, None, None) for one in batches]

    for data in (b"", *map(messages.encode, requests)):
        with pytest.raises(RemoteProtocolError):
            await one.run(database._call(data, 5))

    assert 1 == await one.run(one.code.counter.add(1))


def test_the_ledger_is_clean_after_random_faults():
    run_seed(1, on_cluster=True)


def test_every_operation_and_its_result_can_be_decoded():
    for name, kind in messages.operation_types().items():
        assert messages._operation_decoder(name)
        assert messages._result_decoder(kind)
