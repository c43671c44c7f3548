"""Work moves between stores whole and once, whatever happens to the move."""

from __future__ import annotations

import asyncio
import itertools
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import pytest

from cache import ConfigError
from cache.cluster import ClusterConfig, ConsistentConfig, Node
from cache.database.host.database import HostDatabase
from cache.database.jobs import moving
from cache.durable import App, AppConfig, Entity, MovedError, Workers, signal, token
from cache.runtime.clock import SystemClock
from tests.integration.releases.states import reaches
from tests.support.postgres_server import MISSING, PROGRAMS, postgres_server

pytestmark = pytest.mark.timeout(60)


class Killed(BaseException):
    pass


class Account(Entity):
    balance: int = 0

    async def add(self, amount: int) -> int:
        self.balance += amount
        return self.balance

    async def fence(self) -> int:
        return token()


class Shop:
    def __init__(self, where: Any, *tags: str) -> None:
        self.app = app = App(where, AppConfig(tags=tags))
        self.accounts = app.entity(Account)
        self.calls: list[str] = []

        async def work(name: str) -> str:
            self.calls.append(name)
            return name

        self.step = step = app.task(name="step")(work)
        pack = app.task(name="pack", on=Workers(tags=["packer"]))(work)

        @app.task(name="order")
        async def order() -> list[str]:
            return [await step("pay"), await pack("pack"), await signal("note", str)]

        self.order = order


async def fill(where: Any) -> None:
    shop = Shop(where)
    async with shop.app as app:
        await (await shop.step.options(key="done").submit("done")).result()
        await shop.step.options(key="later", delay="1h").submit("later")
        await reaches(await shop.order.options(key="order").submit(), "run")
        await app.run("order").send("note", "fragile")
        await shop.accounts.options(key="deposit")["ada"].add(100)
        await app.schedules.add("nightly", "0 3 1 1 *", shop.step, ["nightly"])


async def check(where: Any) -> None:
    shop = Shop(where, "packer")
    async with shop.app as app:
        assert ["pay", "pack", "fragile"] == await app.run("order").result()
        assert "done" == await (await shop.step.options(key="done").submit("done")).result()
        assert "delay" == (await app.run("later").status()).why
        assert 100 == await shop.accounts.options(key="deposit")["ada"].add(100)
        assert 101 == await shop.accounts["ada"].add(1)
        assert ["nightly"] == [one.name for one in (await app.report()).schedules()]
        assert "new" == await (await shop.step.submit("new")).result()
    assert ["pack", "new"] == shop.calls


@asynccontextmanager
async def submitter(where: Any) -> AsyncIterator[Shop]:
    await (shop := Shop(where)).app.start(worker=False)
    try:
        yield shop
    finally:
        await shop.app.close()


async def serves(where: Any) -> bool:
    try:
        await App(where).counts()
    except MovedError:
        return False
    return True


@contextmanager
def killed_after(count: int) -> Iterator[None]:
    """End a move after this many transactions."""
    apply, numbers = HostDatabase.apply, itertools.count(1)

    async def apply_and_die(*arguments: Any) -> Any:
        outcomes = await apply(*arguments)
        if next(numbers) == count:
            raise Killed
        return outcomes

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(HostDatabase, "apply", apply_and_die)
        yield


@pytest.fixture
def host(tmp_path: Path) -> Callable[[str], str]:
    return lambda name: f"cluster://siblings/{name}?directory={tmp_path}/run&data_dir={tmp_path}"


async def test_the_source_says_where_its_work_went(host: Callable[[str], str]) -> None:
    await fill(host("a"))

    async with submitter(host("a")) as shop:
        moved = await shop.app.move_to(App(host("b")))
        calls = (
            shop.step.submit("lost"),
            shop.step.options(key="done").submit("done"),
            shop.app.run("order").result(),
            shop.app.run("order").cancel(),
            shop.accounts["ada"].add(1),
            App(host("a")).start(),
            shop.app.move_to(App(host("c"))),
        )
        for call in calls:
            with pytest.raises(MovedError, match=r"has moved to cluster://siblings/b "):
                await call

    assert (4, 1, 1) == (moved.runs, moved.entities, moved.schedules)
    await check(host("b"))


async def test_work_moves_back_in_place_of_its_old_rows(host: Callable[[str], str]) -> None:
    await fill(host("a"))
    await App(host("a")).move_to(App(host("b")))
    async with submitter(host("b")) as shop:
        await shop.app.run("later").cancel()

    await App(host("b")).move_to(App(host("a")))

    async with submitter(host("a")) as shop:
        assert "cancelled" == (await shop.app.run("later").status()).state
    assert not await serves(host("b"))


async def test_a_killed_move_leaves_at_most_one_store_serving_and_can_be_repeated(
    host: Callable[[str], str],
) -> None:
    await fill(host("0"))
    for count in itertools.count(1):
        source, target = host(str(count - 1)), host(str(count))
        try:
            with killed_after(count):
                await App(source).move_to(App(target))
        except Killed:
            if await serves(target):
                assert not (await App(target).counts() and await serves(source))
            else:
                with pytest.raises(MovedError, match="being moved from"):
                    await App(target).start()
            await App(source).move_to(App(target))
        else:
            break

    assert count > 20
    await check(target)


async def test_an_interrupted_move_can_be_given_up_and_begun_again(
    host: Callable[[str], str],
) -> None:
    await fill(host("a"))
    async with submitter(host("a")) as shop, submitter(host("b")):
        await (stale := await shop.step.submit("stale")).cancel()
        with killed_after(8), pytest.raises(Killed):
            await shop.app.move_to(App(host("b")))

        await shop.app.move_to(shop.app)
        assert 1 == await shop.app.runs(key=stale.id).purge()
        assert not await serves(host("b"))
        await shop.app.move_to(App(host("b")))

    assert "cancelled" not in (await App(host("b")).counts())["step"]
    await check(host("b"))


async def test_of_two_moves_at_once_only_one_target_serves(host: Callable[[str], str]) -> None:
    await fill(host("a"))

    moves = (App(host("a")).move_to(App(host(name))) for name in "bc")
    outcomes = await asyncio.gather(*moves, return_exceptions=True)

    (winner,) = [
        name for name, one in zip("bc", outcomes, strict=True) if not isinstance(one, MovedError)
    ]
    await check(host(winner))
    loser = host("c" if winner == "b" else "b")
    assert not await serves(loser) or not await App(loser).counts()


@pytest.mark.parametrize(("busy", "side"), [("a", "source"), ("b", "target")])
async def test_a_running_worker_stops_the_move(
    busy: str, side: str, host: Callable[[str], str]
) -> None:
    await fill(host("a"))

    async with App(host(busy)):
        with pytest.raises(ConfigError, match=f"the {side} has running workers"):
            await App(host("a")).move_to(App(host("b")))

    await check(host("a"))


@pytest.mark.parametrize(("target", "text"), [("a", "the same store"), ("b", "of its own")])
async def test_a_target_with_work_is_refused(
    target: str, text: str, host: Callable[[str], str]
) -> None:
    await fill(host("a"))
    await fill(host("b"))

    with pytest.raises(ConfigError, match=text):
        await App(host("a")).move_to(App(host(target)))

    await check(host("a"))
    await check(host("b"))


async def test_tokens_rise_although_the_clock_of_the_target_is_behind(
    host: Callable[[str], str], monkeypatch: pytest.MonkeyPatch
) -> None:
    initialize = HostDatabase.__init__

    class Ahead(SystemClock):
        def wall(self) -> float:
            return time.time() + 3600

    def with_clock(self: Any, folder: Path, clock: Any, *rest: Any) -> None:
        initialize(self, folder, Ahead() if folder.parent.name == "a" else clock, *rest)

    monkeypatch.setattr(HostDatabase, "__init__", with_clock)
    async with (shop := Shop(host("a"))).app:
        before = await shop.accounts["ada"].fence()

    await App(host("a")).move_to(App(host("b")))

    async with (shop := Shop(host("b"))).app:
        assert await shop.accounts["ada"].fence() > before


async def test_a_backlog_moves_in_order_and_in_small_pages(
    host: Callable[[str], str], monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes, apply = [], moving.PutPage.apply
    monkeypatch.setattr(
        moving.PutPage,
        "apply",
        lambda put, tables: sizes.append(len(put.rows)) or apply(put, tables),
    )
    async with submitter(host("a")) as shop:
        await asyncio.gather(*(shop.step.submit(str(number)) for number in range(600)))
        for _ in range(4):
            await shop.step.submit("x" * moving.PAGE_BYTES)
        before = [one.id for one in (await shop.app.report()).runs()]

    await App(host("a")).move_to(App(host("b")))

    assert [500, 101, 1, 1, 1] == sizes
    assert before == [one.id for one in (await App(host("b")).report()).runs()]


WORKER = """
import asyncio, os, sys
from cache.durable import App
app = App(sys.argv[1])
@app.task(name="step")
async def step(name: str) -> str:
    os._exit(9)
async def main():
    async with app:
        await (await step.options(key="held").submit("held")).result()
asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["host", "postgres"])
def test_the_command_moves_the_run_of_a_killed_worker(
    kind: str, host: Callable[[str], str], request: pytest.FixtureRequest
) -> None:
    source = host("a")
    if kind == "postgres":
        source = request.getfixturevalue("postgres")
        with pytest.importorskip("psycopg").connect(source, autocommit=True) as connection:
            connection.execute("CREATE DATABASE killed")
        source = f"{source.rpartition('/')[0]}/killed"
    assert 9 == subprocess.run([sys.executable, "-c", WORKER, source], check=False).returncode
    command = [sys.executable, "-m", "cache", "runs", "move", "--from", source, "--to", host("b")]

    assert "moved runs: 1, entities: 0, schedules: 0\n" == subprocess.check_output(
        command, text=True
    )

    async def result() -> str:
        async with Shop(host("b")).app as app:
            return await app.run("held").result()

    assert "held" == asyncio.run(result())


@pytest.fixture(scope="module")
def postgres() -> Iterator[str]:
    if PROGRAMS is None:
        pytest.skip(MISSING)
    with postgres_server() as server:
        yield server.url


@pytest.mark.slow
async def test_work_moves_through_all_kinds_of_stores(
    host: Callable[[str], str], postgres: str, tmp_path: Path
) -> None:
    alone = ConsistentConfig.local(expected_size=1)
    config = ClusterConfig.local(data_dir=f"{tmp_path}/voter", consistent=alone)
    await fill(host("a"))
    async with submitter(host("a")) as shop:
        await shop.step.options(key="large", delay="1h").submit("x" * 2_000_000)

    async with Node(config) as node:
        places = [host("a"), postgres, node, postgres, host("a"), node]
        for source, target in itertools.pairwise(places):
            assert 5 == (await App(source).move_to(App(target))).runs
            assert not await serves(source)
        async with App(node):
            with pytest.raises(ConfigError, match="the source has running workers"):
                await App(node).move_to(App(postgres))
        await App(node).move_to(App(postgres))

    await check(postgres)


@pytest.mark.slow
async def test_a_move_waits_for_a_submit_in_the_transaction_of_an_application(
    host: Callable[[str], str], postgres: str
) -> None:
    psycopg, app = pytest.importorskip("psycopg"), App(postgres, name="joined")

    @app.task
    async def mail() -> None: ...

    await app.start(worker=False)
    try:
        async with (
            await psycopg.AsyncConnection.connect(postgres) as early,
            await psycopg.AsyncConnection.connect(postgres) as late,
        ):
            await late.set_isolation_level(psycopg.IsolationLevel.REPEATABLE_READ)
            await late.execute("SELECT 1")
            await mail.options(connection=early).submit()
            move = asyncio.create_task(app.move_to(App(host("b"))))
            while not await (
                await early.execute("SELECT FROM pg_locks WHERE NOT granted")
            ).fetchall():
                assert not move.done()
            await early.commit()

            assert 1 == (await move).runs
            with pytest.raises(psycopg.errors.SerializationFailure):
                await mail.options(connection=late).submit()
            await late.rollback()
            with pytest.raises(MovedError):
                await mail.options(connection=late).submit()
    finally:
        await app.close()
