"""Workers that are no members, and reach Raft through the members of their hosts."""

import asyncio
from functools import partial

import pytest

from cache.durable import AppConfig
from cache.errors import ConfigError
from tests.unit.durable.clusters import Hosts
from tests.unit.durable.test_cluster import executor, on_cluster, steps
from tests.unit.durable.worlds import wait

pytestmark = pytest.mark.slow

on_hosts = partial(on_cluster, kind=Hosts)


async def begin(hosts, events, seconds):
    """Submit the run "k", and return the worker that is in its second step."""
    caller = (await hosts.start_all())[0]
    await caller.run(caller.code.flow.options(key="k").submit(seconds))
    return await executor(hosts, events, "k/2")


@on_hosts()
async def test_calls_from_every_worker_reach_one_entity(hosts, events):
    workers = await hosts.start_all()

    replies = await asyncio.gather(*(one.run(one.code.counter.add(1)) for one in workers * 5))

    assert list(range(1, 31)) == sorted(replies)
    assert 3 == len(hosts.members.members[hosts.hosts[0]][1].members())


@on_hosts()
async def test_large_arguments_and_results_pass(hosts, events):
    worker = (await hosts.start_all())[0]

    async def fill():
        held = await worker.code.hold.submit(bytes(2_000_000))
        await held.send("go")
        return len(await (await worker.code.fill.submit(await held.result())).result())

    assert [2_000_000] * 6 == await asyncio.gather(*(worker.run(fill()) for _ in range(6)))


@on_hosts()
async def test_the_run_of_a_killed_worker_goes_on_within_a_second(hosts, events):
    (await begin(hosts, events, 10)).kill()

    assert await hosts.until(lambda: len(steps(events)) == 3) < 1


@on_hosts(AppConfig(session_ttl=10))
async def test_a_silent_worker_keeps_its_run_for_its_session(hosts, events):
    (await begin(hosts, events, 100)).process.pause()

    assert 9 < await hosts.until(lambda: len(steps(events)) == 3) < 12


@on_hosts()
async def test_the_run_of_a_killed_host_goes_on_within_a_second_and_an_election(hosts, events):
    host = (await begin(hosts, events, 10)).process.host

    hosts.members.kill_member(host)
    for worker in hosts.running:
        if worker.process.host == host:
            worker.kill()

    assert await hosts.until(lambda: len(steps(events)) == 3) < 1.3


@on_hosts()
async def test_a_worker_that_died_with_its_member_is_found_after_the_restart(hosts, events):
    victim = (await hosts.start_all())[0]

    hosts.members.kill_member(victim.process.host)
    victim.kill()
    await hosts.members.start_member(victim.process.host)

    assert await hosts.settle() < 2


@on_hosts()
async def test_workers_go_on_after_a_restart_of_their_member(hosts, events):
    owner = await begin(hosts, events, 1)

    hosts.members.kill_member(owner.process.host)
    await wait(2)
    await hosts.members.start_member(owner.process.host)

    assert 3 == len(await owner.run(owner.code.flow.run("k").result()))
    assert 1 == steps(events).count("k/1")
    await hosts.settle()


@on_hosts()
async def test_the_dashboard_of_a_member_shows_and_changes_the_work(hosts, events):
    worker = (await hosts.start_all())[0]
    run = await worker.run(worker.code.hold.submit(b""))
    process, node = hosts.members.members[worker.process.host]
    board = node.work_link.board

    assert run.id in str(await process.run(board.read("run", {"id": run.id})))
    assert f"{run.id} is cancelled." == await process.run(board.change("cancel", {"run": run.id}))
    with pytest.raises(ConfigError, match="nobody"):
        await process.run(board.change("cancel", {"run": "nobody"}))
