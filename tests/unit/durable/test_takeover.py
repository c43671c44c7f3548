"""A new owner continues from the records of a shard, over several turns of the event loop."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import pytest

from cache.durable import App, Entity, KeyConflictError, Workers, signal
from cache.durable.locations import InMemory
from cache.durable.member import Member
from cache.durable.owner.shard import Shard
from cache.durable.owner.stored_run import StoredRun
from cache.durable.pacing import REPLAYED_STEPS_PER_TURN
from cache.durable.records import ShardRecords, runs_first
from cache.durable.store import SHARD_COUNT, MemoryStore, shard_of
from cache.errors import IndeterminateError
from tests.unit.durable.worlds import crash, simulate, wait

PER_TURN = 4
COUNT = 10 * PER_TURN


@pytest.fixture(autouse=True)
def _short_turns() -> Iterator[None]:
    with (
        mock.patch("cache.durable.pacing.ITEMS_PER_TURN", PER_TURN),
        mock.patch("cache.durable.member.ITEMS_PER_TURN", PER_TURN),
    ):
        yield


class Tally(Entity):
    value: int = 0

    async def add(self) -> int:
        self.value += 1
        return self.value


class Code:
    """A queue whose runs wait for a worker that does not exist, and one entity."""

    def __init__(self) -> None:
        app = self.app = App("local://")

        @app.task(queue="q", on=Workers(tags=["gpu"]))
        async def render(number: int) -> None: ...

        self.render, self.tallies = render, app.entity(Tally)

    @property
    def member(self) -> Member:
        return self.app._caller.running()

    @property
    def store(self) -> MemoryStore:
        assert isinstance(self.app._location, InMemory)
        return self.app._location.store

    async def fill(self) -> None:
        for number in range(COUNT):
            await self.render.options(key=str(number)).submit(number)

    async def begin_takeover(self) -> None:
        """Return when some of the runs are restored."""
        self.store.renew()
        await turns_until(lambda: 0 < self.member._workplace.unfinished["q"] < COUNT)


async def turns_until(condition: Callable[[], bool]) -> None:
    for _ in range(1000):
        if condition():
            return
        await next_turn()
    raise AssertionError("the condition did not come true")


async def next_turn() -> None:
    passed = asyncio.Event()
    asyncio.get_running_loop().call_soon(passed.set)
    await passed.wait()


def spy(kind: type, method: str) -> Any:
    return mock.patch.object(kind, method, autospec=True, side_effect=getattr(kind, method))


@pytest.mark.parametrize(
    ("kind", "method"), [(ShardRecords, "add"), (StoredRun, "__init__"), (Shard, "at")]
)
def test_a_takeover_lets_heartbeats_pass_between_its_records_runs_and_replies(
    kind: type, method: str
) -> None:
    """A member that blocked its loop for `session_ttl` would lose the shard, and so would the next one."""
    code = Code()

    async def scenario() -> Counter[int]:
        await code.fill()
        for number in range(COUNT):
            await code.tallies.options(key=str(number))["a"].add()
        loop, per_turn = asyncio.get_running_loop(), Counter[int]()
        with spy(kind, method) as calls:

            def sample(turn: int) -> None:
                per_turn[turn] = calls.call_count - per_turn.total()
                if turn < 100:
                    loop.call_soon(sample, turn + 1)

            sample(0)
            await crash(code.app)
        return per_turn

    per_turn = simulate(code.app, scenario)

    assert COUNT <= per_turn.total()
    assert PER_TURN == max(per_turn.values())


def test_a_request_waits_until_the_last_run_is_restored() -> None:
    code = Code()

    async def scenario() -> None:
        await code.fill()
        await code.begin_takeover()

        with pytest.raises(KeyConflictError):
            await code.render.options(key=str(COUNT - 1)).submit(-1)

    simulate(code.app, scenario)


def test_a_shard_that_is_lost_during_its_takeover_leaves_no_run_behind() -> None:
    code = Code()

    async def scenario() -> int:
        await code.fill()
        await code.begin_takeover()
        await crash(code.app)
        return code.member._workplace.unfinished["q"]

    assert COUNT == simulate(code.app, scenario)


def test_a_takeover_does_not_write_the_runs_that_wait_for_a_worker_again() -> None:
    code = Code()

    async def scenario() -> int:
        await code.fill()
        with spy(StoredRun, "save") as saves:
            await crash(code.app)
        return int(saves.call_count)

    assert 0 == simulate(code.app, scenario)


def test_the_waiting_runs_of_a_lost_shard_are_freed_without_the_garbage_collector() -> None:
    """One collection of a whole backlog would block the loop for seconds."""
    code = Code()

    async def scenario() -> int:
        await code.fill()
        runs = code.member._owners[shard_of("q")].runs._runs
        seats = [weakref.ref(run.seat) for run in runs.values() if run.seat is not None]
        assert COUNT == len(seats)
        await crash(code.app)
        return sum(seat() is not None for seat in seats)

    gc.disable()
    try:
        assert 0 == simulate(code.app, scenario)
    finally:
        gc.enable()


def test_small_shards_do_not_wait_for_a_large_one() -> None:
    code = Code()

    async def scenario() -> int:
        await code.fill()
        await code.begin_takeover()
        return len(code.member._owners)

    assert SHARD_COUNT == simulate(code.app, scenario)


@pytest.mark.parametrize("is_entity", [True, False])
def test_a_retry_takes_effect_once_although_the_next_owners_clock_is_ahead(is_entity: bool) -> None:
    app, calls = App("local://"), []
    tally = app.entity(Tally)["ada"]

    @app.task
    async def note() -> None:
        calls.append(1)

    async def scenario() -> int:
        member: Any = app._caller.running()  # Any: its clock and its store are simulated.
        call_once = member._call_owner_once

        async def lose_answer(*arguments: object) -> None:
            await call_once(*arguments)
            await wait(1)
            member._call_owner_once = call_once
            member.clock.skew = 3600
            await crash(app)
            await wait(1)
            raise IndeterminateError("the owner died")

        member._call_owner_once = lose_answer
        await (tally.add() if is_entity else note.submit())
        await wait(1)
        assert 3600 == member.clock.skew
        return len(calls) + await tally.add() - 1

    assert 1 == simulate(app, scenario)


def test_a_takeover_lets_heartbeats_pass_between_its_replays() -> None:
    """A recorded step never yields, so the replays that begin together would block the loop together."""
    app, turn, per_turn = App("local://"), [0], Counter[int]()

    @app.task
    async def save() -> None: ...

    @app.task(queue="q")
    async def load() -> None:
        for _ in range(REPLAYED_STEPS_PER_TURN // 2):
            await save()
            per_turn[turn[0]] += 1
        await wait(100)

    def count_turn() -> None:
        turn[0] += 1
        if turn[0] < 100:
            asyncio.get_running_loop().call_soon(count_turn)

    async def scenario() -> None:
        for _ in range(6):
            await load.submit()
        await wait(1)
        per_turn.clear()
        assert isinstance(app._location, InMemory)
        app._location.store.renew()
        count_turn()
        await wait(1)

    simulate(app, scenario)

    assert [REPLAYED_STEPS_PER_TURN] * 3 == list(per_turn.values())


def test_unread_signals_keep_their_order_if_the_store_returns_them_in_another() -> None:
    app = App("local://")

    @app.task
    async def listen() -> list[str]:
        return [await signal("word", str) for _ in range(3)]

    async def scenario() -> list[str]:
        run = await listen.options(delay=10).submit()
        await run.send("word", "a")
        await run.send("word", "b")
        with mock.patch(
            "cache.durable.member.runs_first",
            lambda stored: runs_first(dict(reversed(stored.items()))),
        ):
            await crash(app)
            await run.send("word", "c")
        return await run.result()

    assert ["a", "b", "c"] == simulate(app, scenario)
