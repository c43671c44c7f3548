"""Several workers on one journal: balance, deaths, pauses, moves and a full disk."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Coroutine
from functools import partial
from itertools import chain, repeat
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from cache.cluster.ids import Address
from cache.durable import App, AppConfig, Entity, call_id, token
from cache.durable.host.entries import Heartbeat
from cache.durable.host.files import LogFile
from cache.durable.host.presence import MemberFiles
from cache.durable.owner.owner import Owner
from cache.durable.placement import Offer, Rank
from cache.durable.store import SHARD_COUNT, ShardWrite, shard_of
from cache.errors import ConfigError, IndeterminateError, UnavailableError
from tests.simulations.work import run_seed
from tests.unit.durable.worlds import Host, Worker, simulate_host, wait

Starts = list[tuple[str, int, float]]
"""The call id, token and wall time of each start of a step."""


class Counter(Entity):
    value: int = 0

    async def add(self, by: int) -> int:
        self.value += by
        return self.value


class Code:
    def __init__(self, starts: Starts) -> None:
        app = self.app = App("local://", AppConfig(session_ttl=2))

        @app.task
        async def step(seconds: float) -> int:
            starts.append((call_id(), token(), app._caller.running().clock.wall()))
            await wait(seconds)
            return token()

        @app.task
        async def flow(seconds: float) -> list[int]:
            return [await step(0), await step(seconds), await step(0)]

        self.step, self.flow, self.counter = step, flow, app.entity(Counter)["a"]


Scenario = Callable[[Host[Code], Starts], Coroutine[Any, Any, None]]


def on_host(scenario: Scenario) -> Callable[[Path], None]:
    def test(tmp_path: Path) -> None:
        starts: Starts = []
        simulate_host(tmp_path, partial(Code, starts), lambda host: scenario(host, starts))

    test.__doc__ = scenario.__doc__
    return test


async def with_two_workers(host: Host[Code]) -> Worker[Code]:
    """Start two workers, and return a third member that only calls."""
    await host.start()
    await host.start()
    return await host.start(worker=False)


@on_host
async def test_workers_share_the_shards_and_a_caller_gets_none(
    host: Host[Code], starts: Starts
) -> None:
    caller = await host.start(worker=False)
    run = await caller.run(caller.code.flow.submit(0))
    await wait(1)
    assert "queue" == (await caller.run(run.status())).why

    workers = [await host.start() for _ in range(3)]
    await caller.run(run.result())
    await wait(1)
    before = [set(one.store.owned()) for one in workers]
    await workers[0].close()
    await wait(1)

    assert list(range(SHARD_COUNT)) == sorted(shard for own in before for shard in own)
    assert all(
        own < set(one.store.owned()) for own, one in zip(before[1:], workers[1:], strict=True)
    )
    assert {} == caller.store.owned()


class Stock(Entity):
    async def look(self) -> None:
        """Change nothing, so that no stored reply helps a caller that has stopped waiting."""
        await wait(2)


class Shop:
    def __init__(self, ended: list[int]) -> None:
        self.app = App("local://")
        stock = self.app.entity(Stock)["x"]

        @self.app.task
        async def order(number: int) -> None:
            await stock.look()
            ended.append(number)

        self.order = order


@pytest.mark.slow
def test_workflows_of_several_workers_that_queue_at_a_slow_entity_all_finish(
    tmp_path: Path,
) -> None:
    ended: list[int] = []

    async def scenario(host: Host[Shop]) -> None:
        first, *_ = [await host.start() for _ in range(3)]
        await wait(2)
        for number in range(40):
            await first.run(first.code.order.submit(number))
            await wait(0.25)
        await wait(40 * 2)

    simulate_host(tmp_path, partial(Shop, ended), scenario)

    assert list(range(40)) == sorted(ended)


@on_host
async def test_a_killed_owner_is_replaced_within_half_a_second(
    host: Host[Code], starts: Starts
) -> None:
    caller = await with_two_workers(host)
    run = await caller.run(caller.code.flow.options(key="k").submit(2))
    await wait(1)

    host.owner(shard_of("k")).kill()
    killed_at = caller.process.clock.wall()
    first, second, third = await caller.run(run.result())

    assert ["k/1", "k/2", "k/2", "k/3"] == [one[0] for one in starts]
    assert first == starts[1][1] < second == third
    assert starts[2][2] - killed_at < 0.5


@on_host
async def test_a_paused_owner_records_nothing_after_its_successor(
    host: Host[Code], starts: Starts
) -> None:
    caller = await with_two_workers(host)
    run = await caller.run(caller.code.flow.options(key="k").submit(2))
    await wait(1)

    paused = host.owner(shard_of("k"))
    paused.process.pause()
    # The successor is in the middle of the step, whose time is over for the paused one.
    await wait(3)
    paused.process.resume()
    first, second, third = await caller.run(run.result())

    assert ["k/1", "k/2", "k/2", "k/3"] == [one[0] for one in starts]
    assert first < second == third


@on_host
async def test_a_call_outlasts_a_paused_owner_which_then_answers_nothing_old(
    host: Host[Code], starts: Starts
) -> None:
    caller = await with_two_workers(host)
    await wait(1)
    assert 1 == await caller.run(caller.code.counter.add(1))
    paused = host.owner(shard_of("Counter/a"))

    paused.process.pause()
    assert 2 == await caller.run(caller.code.counter.add(1))
    assert 3 == await caller.run(caller.code.counter.add(1))
    paused.process.resume()

    assert 3 == await paused.run(paused.code.counter.add(0))


@on_host
async def test_a_call_that_may_have_been_applied_is_not_reported_as_rejected(
    host: Host[Code], starts: Starts
) -> None:
    one = await host.start()
    errors = chain([IndeterminateError("lost")], repeat(UnavailableError("down")))

    with mock.patch.object(Owner, "serve", side_effect=errors), pytest.raises(IndeterminateError):
        await one.run(one.code.counter.add(1))


class Account(Entity):
    balance: int = 0

    async def add(self, amount: int, may_raise: bool = False) -> int:
        if self.balance + amount >= 0:
            self.balance += amount
        elif may_raise:
            raise ValueError("overdrawn")
        return self.balance


class Bank:
    def __init__(self, how: str, hang: asyncio.Event) -> None:
        app = self.app = App("local://", AppConfig(session_ttl=2))
        accounts = app.entity(Account)
        self.account = accounts["ada"]
        self.pause: Callable[[], None] = lambda: None
        paying = (accounts.options(key="k") if how == "keyed" else accounts)["ada"]

        @app.task
        async def pay() -> int | str:
            if not hang.is_set():
                hang.set()
                self.pause()  # After a wait, the step would first find out that its shard is lost.
            try:
                return await paying.add(-30, may_raise=how != "unchanged")
            except ValueError:
                return "declined"

        self.pay = pay


@pytest.mark.slow
@pytest.mark.parametrize("how", ["failed", "unchanged", "keyed"])
def test_a_paused_owner_cannot_repeat_a_step_that_had_no_effect(tmp_path: Path, how: str) -> None:
    """The entity has no reply for such a step, and would accept it once its state has changed."""

    async def scenario(host: Host[Bank]) -> tuple[object, int]:
        await host.start()
        await host.start()
        caller = await host.start(worker=False)
        await wait(1)
        await caller.run(caller.code.account.add(0))
        other = host.owner(shard_of("Account/ada"))
        key = next(one for one in map(str, range(99)) if host.owner(shard_of(one)) is not other)
        paused = host.owner(shard_of(key))
        paused.code.pause = paused.process.pause

        run = await caller.run(caller.code.pay.options(key=key).submit())
        result = await caller.run(run.result())
        await caller.run(caller.code.account.add(100))
        paused.process.resume()
        await wait(1)
        return result, await caller.run(caller.code.account.add(0))

    outcome = simulate_host(tmp_path, partial(Bank, how, asyncio.Event()), scenario)

    assert (0 if how == "unchanged" else "declined", 100) == outcome


@on_host
async def test_a_pause_of_the_whole_host_moves_nothing(host: Host[Code], starts: Starts) -> None:
    workers = [await host.start(), await host.start()]
    await wait(1)
    before = [one.store.owned() for one in workers]

    for one in workers:
        one.process.pause()
    await wait(60)
    for one in workers:
        one.process.resume()
        await wait(0.5)

    assert before == [one.store.owned() for one in workers]


@on_host
async def test_a_join_interrupts_no_body(host: Host[Code], starts: Starts) -> None:
    first = await host.start()
    runs = [await first.run(first.code.flow.submit(2)) for _ in range(8)]

    second = await host.start()
    await wait(1)
    held_back = first.store.unwanted()
    for run in runs:
        await first.run(run.result())
    await wait(1)

    assert held_back, "no run was in a shard that had to move"
    assert set(held_back) < set(second.store.owned())
    assert 24 == len(starts)


@on_host
async def test_a_task_that_ends_during_a_shutdown_is_not_repeated(
    host: Host[Code], starts: Starts
) -> None:
    old = await host.start()
    await old.run(old.code.step.options(key="k").submit(2))
    new = await host.start()

    await old.close()
    await new.run(new.code.app.run("k").result())

    assert ["k"] == [one[0] for one in starts]


@pytest.mark.slow
@pytest.mark.parametrize("has_successor", [False, True])
def test_a_shutdown_does_not_count_as_a_crash(tmp_path: Path, has_successor: bool) -> None:
    async def scenario(host: Host[Code]) -> None:
        old = await host.start()
        await old.run(old.code.step.options(key="k").submit(100))
        for _ in range(6):
            new = await host.start() if has_successor else None
            await old.close()
            old = new or await host.start()
            await wait(1)
        assert 0 == (await old.run(old.code.app.report())).stored["k"].record.crashes

    simulate_host(tmp_path, partial(Code, []), scenario)


@on_host
async def test_a_full_disk_holds_bodies_and_calls_until_there_is_room(
    host: Host[Code], starts: Starts
) -> None:
    one = await host.start()
    run = await one.run(one.code.flow.options(key="k").submit(1))
    await wait(0.1)

    with mock.patch.object(LogFile, "append", side_effect=OSError(errno.ENOSPC, "No space left")):
        with pytest.raises(IndeterminateError, match="the store is slow or full"):
            await one.run(one.code.counter.add(1))
        with pytest.raises(UnavailableError, match=r"the journal in .*: No space left"):
            await one.run(one.code.counter.add(10))
        assert ["k/1", "k/2"] == [start[0] for start in starts]

    await one.run(run.result())
    assert 1 == await one.run(one.code.counter.add(0))
    assert ["k/1", "k/2", "k/3"] == [start[0] for start in starts]


@pytest.mark.slow
def test_a_worker_whose_journal_has_stopped_cancels_its_singleton(tmp_path: Path) -> None:
    tokens: list[int] = []

    def load() -> Code:
        code = Code([])

        @code.app.singleton
        async def only() -> None:
            tokens.append(token())
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                tokens.remove(token())
                raise

        return code

    async def scenario(host: Host[Code]) -> None:
        broken = await host.start()
        await wait(1)
        assert 1 == len(tokens)

        with (
            mock.patch.object(LogFile, "flush", side_effect=OSError(errno.EIO, "I/O error")),
            pytest.raises(IndeterminateError),
        ):
            await broken.run(broken.code.step.submit(0))
        successor = await host.start()
        await wait(5)

        assert [successor.owned()[shard_of("only")]] == tokens
        with pytest.raises(UnavailableError, match="restart this process"):
            await broken.run(broken.code.step.submit(0))

    simulate_host(tmp_path, load, scenario)


@on_host
async def test_the_calls_of_one_turn_of_the_loop_share_one_flush(
    host: Host[Code], starts: Starts
) -> None:
    one = await host.start()

    async def submit_all() -> None:
        await asyncio.gather(*(one.code.flow.options(delay=60).submit(0) for _ in range(50)))

    with mock.patch.object(LogFile, "flush") as flush:
        await one.run(submit_all())

    assert 1 == flush.call_count


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_the_ledger_is_clean_after_random_faults(seed: int) -> None:
    run_seed(seed)


@on_host
async def test_a_worker_keeps_looking_after_an_unexpected_error(
    host: Host[Code], starts: Starts
) -> None:
    one, two = await host.start(), await host.start()
    with mock.patch.object(one.store, "_observe", side_effect=ValueError("a bug")):
        await wait(0.5)

    two.kill()
    await wait(1)

    assert SHARD_COUNT == len(one.owned())


@on_host
async def test_an_unreadable_shard_does_not_hold_up_the_others(
    host: Host[Code], starts: Starts
) -> None:
    one = await host.start()
    await one.run(one.store.write([ShardWrite(0, one.owned()[0], {b"r": b"\xc1"})]))
    two = await host.start(worker=False)

    one.kill()

    assert 1 == await two.run(two.code.counter.add(1))


@on_host
async def test_an_unreadable_record_is_named_and_does_not_stop_the_start(
    host: Host[Code], starts: Starts
) -> None:
    one, shard = await host.start(), shard_of("a")
    await one.run(one.store.write([ShardWrite(shard, one.owned()[shard], {b"ra": b"\xc1"})]))
    await one.close()

    two = await host.start()

    assert 1 == await two.run(two.code.counter.add(1))
    with pytest.raises(UnavailableError, match="the key b'ra' cannot be decoded"):
        await two.run(two.code.app.run("a").status())
    report = await two.run(two.code.app.report())
    assert report.entities()
    assert "the key b'ra' cannot be decoded" in report.unreadable[0]
    assert report.unreadable == [one.text for one in await two.run(two.code.app.check())]
    await two.run(two.store.write([ShardWrite(shard, two.owned()[shard], {b"ra": None})]))
    await two.run(two.code.step.options(key="a").submit(0))


def test_a_late_heartbeat_does_not_revive_a_closed_member(tmp_path: Path) -> None:
    """The thread of a cancelled poll runs on. Others would wait `session_ttl` for that member's shards."""
    files = MemberFiles(tmp_path, "ada")

    files.close()
    files.beat(Heartbeat(Offer(Address("a:1"), Rank.LEAVING), 1))

    assert {} == files.living()


@pytest.mark.parametrize("content", [b"", bytes(64)], ids=["empty", "zeros"])
def test_a_damaged_secret_is_named(tmp_path: Path, content: bytes) -> None:
    (path := tmp_path / "secret").touch(0o600)
    path.write_bytes(content)

    with pytest.raises(ConfigError) as raised:
        MemberFiles(tmp_path, "ada").secret()

    assert f"{path} is damaged; stop all workers, and remove it" == str(raised.value)
