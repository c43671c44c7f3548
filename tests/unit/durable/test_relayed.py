"""Workers that are no members, and reach Raft and each other through the members of their hosts."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from cache.durable import AppConfig
from cache.durable.store import shard_of
from cache.errors import ConfigError
from tests.simulations.work import run_seed
from tests.unit.durable.test_cluster import Code, steps
from tests.unit.durable.worlds import Hosts, simulate_cluster, wait

pytestmark = pytest.mark.slow


def on_hosts(scenario):
    def test():
        events = []
        load = partial(Code, events, AppConfig(session_ttl=2))
        simulate_cluster(load, lambda hosts: scenario(hosts, events), kind=Hosts)

    return test


@on_hosts
async def test_calls_from_every_worker_reach_one_entity(hosts, events):
    workers = await hosts.start_all()

    replies = await asyncio.gather(*(one.run(one.code.counter.add(1)) for one in workers * 20))

    assert list(range(1, 121)) == sorted(replies)
    assert 3 == len(hosts.members.members[hosts.hosts[0]][1].members())


@on_hosts
async def test_large_arguments_and_results_pass(hosts, events):
    worker = (await hosts.start_all())[0]

    async def fill():
        held = await worker.code.hold.submit(bytes(2_000_000))
        await held.send("go")
        return len(await (await worker.code.fill.submit(await held.result())).result())

    assert [2_000_000] * 6 == await asyncio.gather(*(worker.run(fill()) for _ in range(6)))


@on_hosts
async def test_the_shards_of_killed_workers_move_at_once(hosts, events):
    workers = await hosts.start_all()

    for victim in (workers[0], workers[3]):  # The second one is the last of its host.
        victim.kill()

        assert await hosts.until(hosts.is_settled) < 0.2


@on_hosts
async def test_the_shards_of_a_killed_host_move_within_a_second(hosts, events):
    workers = await hosts.start_all()
    host = next(one for one in hosts.hosts if one != hosts.members.leader())

    hosts.members.kill_member(host)
    for worker in workers:
        if worker.process.host == host:
            worker.kill()

    assert await hosts.until(hosts.is_settled) < 1


@on_hosts
async def test_a_worker_that_died_with_its_member_is_found_after_the_restart(hosts, events):
    victim = (await hosts.start_all())[0]

    hosts.members.kill_member(victim.process.host)
    victim.kill()
    await hosts.members.start_member(victim.process.host)

    assert await hosts.until(hosts.is_settled) < 2


@on_hosts
async def test_workers_go_on_after_a_restart_of_their_member(hosts, events):
    await hosts.start_all()
    owner = hosts.owner(shard_of("one"))
    run = await owner.run(owner.code.flow.options(key="one").submit(1))
    await hosts.until(lambda: "one/2" in steps(events))

    hosts.members.kill_member(owner.process.host)
    await wait(0.5)
    await hosts.members.start_member(owner.process.host)

    assert 3 == len(await owner.run(run.result()))
    assert 1 == steps(events).count("one/1")
    await hosts.until(hosts.is_settled)


@on_hosts
async def test_the_dashboard_of_a_member_shows_and_changes_the_work_of_its_workers(hosts, events):
    worker = (await hosts.start_all())[0]
    run = await worker.run(worker.code.hold.submit(b""))
    process, node = hosts.members.members[worker.process.host]
    board = node.work_link.board

    assert run.id in str(await process.run(board.read("run", {"id": run.id})))
    assert f"{run.id} is cancelled." == await process.run(board.change("cancel", {"run": run.id}))
    with pytest.raises(ConfigError, match="nobody"):
        await process.run(board.change("cancel", {"run": "nobody"}))


@pytest.mark.parametrize("seed", range(2))
def test_the_ledger_is_clean_after_random_faults(seed):
    run_seed(seed, on_hosts=True)
