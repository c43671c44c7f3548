"""The durable work of each release continues, whatever happens to the migration of 0.1's journal."""

from __future__ import annotations

import asyncio
import itertools
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cache import ConfigError
from cache.database.host.database import HostDatabase
from cache.database.jobs.holding import LoadRun
from cache.database.jobs.queries import ReadRuns
from cache.database.jobs.requests import Once, SendSignal, receipt_of
from cache.database.jobs.rows import StepKind
from cache.database.memory import InMemory
from cache.durable import App, AppConfig, KeyConflictError, RunCancelledError
from cache.errors import CorruptStorageError
from cache.runtime.system.locks import lock_file
from cache.upgrades.jobs import convert, journal
from cache.upgrades.jobs.records import OldRun, OldStep, raise_damage, shard_of
from cache.values.codec import encode_value
from tests.integration.releases.checks import check_work
from tests.integration.releases.fixtures import unpack
from tests.integration.releases.states import CHECKOUT, States, reaches, until
from tests.support.postgres_server import MISSING, PROGRAMS, postgres_server

# ruff: noqa: ASYNC240

pytestmark = pytest.mark.timeout(60)


class Killed(BaseException):
    pass


@pytest.fixture
def url(tmp_path: Path) -> str:
    return f"cluster://siblings/shop?directory={tmp_path}/run"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path / "state/cachegrid/shop/work"


def journal_files(folder: Path) -> set[str]:
    return {path.name for path in folder.iterdir() if path.suffix in (".log", ".base")}


def flip(path: Path, at: int) -> None:
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)


async def check_states(url: str, facts: dict[str, Any]) -> None:
    new = States(url, CHECKOUT)
    app = new.app
    await app.start(worker=False)
    try:
        words = {
            "sleeping": "sleep",
            "signalled": "signal",
            "failed": "failed",
            "changed": "changed",
        }
        for name, word in words.items():
            status = await app.run(name).status()
            assert word in (status.state, status.why)
        assert "no stock" in (await app.run("failed").status()).error
        assert await app.run("child_is_cancelled").cancel()
    finally:
        await app.close()

    async with app:
        assert ["before the kill by second", "at the kill by checkout"] == await app.run(
            "running"
        ).result()
        assert ["kept by first", "sent early"] == await app.run("changed").result()
        assert "late child by checkout" == await app.run("child_waits").result()
        assert "early child by second" == await app.run("child_ended").result()
        assert "q4 by checkout" == await app.run("queued::q4").result()
        assert await app.run("failed").retry()
        assert "paid by first" == await app.run("failed").result()
        await app.run("signalled").send("go", "now")
        assert ["now", "one", "two"] == await app.run("awaiting").result()
        with pytest.raises(RunCancelledError):
            await app.run("cancelled").result()
        await until(lambda: "refund" in new.calls)
        await reaches(app.run("sleeping"), "sleep")

        assert 100 == await new.accounts.options(key="deposit")["ada"].add(100)
        with pytest.raises(KeyConflictError):
            await new.accounts.options(key="deposit")["ada"].add(5)
        assert 101 == await new.accounts["ada"].add(0)
        await new.queued.options(key="q1").submit("q1")
        with pytest.raises(KeyConflictError):
            await new.queued.options(key="q1").submit("other")
        assert await new.tokens.get() > facts["token"]

    queue = [f"q{number}" for number in range(5)]
    assert queue == [name for name in new.calls if name in queue]
    assert sorted(["at the kill", "late child", "refund", *queue]) == sorted(new.calls)


async def test_every_state_of_a_run_continues(tmp_path: Path, url: str, folder: Path) -> None:
    await check_states(url, unpack("039c8336/journal_states", tmp_path))

    assert {"1.log"} == journal_files(folder)
    assert journal.is_stop(folder / "1.log")


async def test_every_state_of_a_run_of_a_killed_worker_continues_in_its_tables(
    tmp_path: Path, url: str
) -> None:
    await check_states(url, unpack("c91d1159/job_states", tmp_path))


async def test_a_migration_that_is_killed_after_each_transaction_completes(
    tmp_path: Path, url: str, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    facts, apply, left = unpack("039c8336/journal_states", tmp_path), HostDatabase.apply, 0

    async def apply_and_die(*arguments: Any) -> Any:
        nonlocal left
        outcomes, left = await apply(*arguments), left - 1
        if not left:
            raise Killed
        return outcomes

    with monkeypatch.context() as patch:
        patch.setattr(HostDatabase, "apply", apply_and_die)
        for count in itertools.count(1):
            left = count
            try:
                await (app := App(url)).start(worker=False)
            except Killed:
                assert journal.Journal(folder, raise_damage).shards
            else:
                await app.close()
                break

    assert count > 8
    await check_states(url, facts)


@pytest.mark.parametrize("count", range(3))
async def test_a_kill_during_the_removal_of_the_old_files_does_no_harm(
    count: int, tmp_path: Path, url: str, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unpack("039c8336/journal", tmp_path)
    unlink, removals = Path.unlink, itertools.count()

    def die_or_unlink(path: Path, **options: bool) -> None:
        if path.suffix in (".log", ".base") and next(removals) == count:
            raise Killed
        unlink(path, **options)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "unlink", die_or_unlink)
        with pytest.raises(Killed):
            await App(url).start(worker=False)

    await check_work(url)
    assert {"1.log"} == journal_files(folder)


async def test_a_write_behind_the_end_of_the_journal_does_not_count(
    tmp_path: Path, url: str, folder: Path
) -> None:
    unpack("039c8336/journal", tmp_path)
    journal.end(folder)

    late = journal.JournalEntry(writes=[(shard_of("done"), 2**62, {b"rdone": None})])
    with (folder / "2.log").open("r+b") as log:
        log.write(journal._frame(log.read()[: journal.MARK_BYTES], msgspec.msgpack.encode(late)))

    await check_work(url)


async def test_an_abandoned_step_cancels_its_run_and_a_sent_signal_is_not_sent_again() -> None:
    def run(name: str, sequence: int, **fields: Any) -> bytes:
        record = OldRun(name, name, 1, 0, None, True, 1.0, sequence, 0.0, **fields)
        return msgspec.msgpack.encode(record)

    step = OldStep(StepKind.CALL, "child", 7, run="child", is_abandoned=True)
    records = {
        b"rparent": run("parent", 1),
        b"rchild": run("child", 2, call_id="parent/1"),
        b"sparent\x001": msgspec.msgpack.encode(step),
        b"cparent\x00sent": msgspec.msgpack.encode([0, encode_value(True), 0.0, True]),
    }
    database = await InMemory().open(AppConfig(), is_worker=False)

    await convert.take_over(database, [records], 1)

    again = Once(receipt_of("parent", "sent"), 0.0, SendSignal("parent", "go", b"", 1000))
    assert [True] == await database.apply([again], 1)
    found, history = await database.apply([ReadRuns(["parent", "child"]), LoadRun(1)], 1)
    assert {"parent": "waiting", "child": "cancelled"} == {one.id: one.state for one in found.runs}
    assert ("", []) == (history.steps["1"].run, history.mail)


async def test_processes_that_start_together_all_find_the_work(tmp_path: Path, url: str) -> None:
    unpack("039c8336/journal", tmp_path)

    async def start() -> object:
        await (app := App(url)).start(worker=False)
        try:
            return await app.run("done").result()
        finally:
            await app.close()

    assert ["charged by the release"] * 4 == await asyncio.gather(*(start() for _ in range(4)))


async def test_a_start_beside_an_older_process_is_refused(
    tmp_path: Path, url: str, folder: Path
) -> None:
    unpack("039c8336/journal_states", tmp_path)
    before = (folder / "1.log").read_bytes()

    with next(folder.glob("members/*.member")).open("rb") as file:
        assert lock_file(file)
        with pytest.raises(ConfigError, match=r"1 processes of cachegrid 0\.1 .* stop them all"):
            await App(url).start()

    assert ({"1.log"}, before) == (journal_files(folder), (folder / "1.log").read_bytes())


async def test_a_journal_that_is_restored_beside_newer_work_is_kept(
    tmp_path: Path, url: str, folder: Path
) -> None:
    unpack("039c8336/journal", tmp_path)
    await check_work(url)
    unpack("039c8336/journal", tmp_path)

    with pytest.raises(ConfigError, match=r"both cachegrid 0\.1 and this release"):
        await App(url).start()

    assert {"1.base", "2.log"} <= journal_files(folder)


@pytest.mark.parametrize(
    ("name", "at", "damage"),
    [
        ("2.log", 0, "its beginning"),
        ("2.log", 60, "a flushed entry"),
        ("1.base", 500_000, "shard"),
        ("1.base", -1, "its index"),
    ],
)
async def test_a_damaged_journal_is_refused_until_it_is_salvaged(
    name: str, at: int, damage: str, tmp_path: Path, url: str, folder: Path
) -> None:
    unpack("039c8336/journal", tmp_path)
    flip(folder / name, at)

    for _ in range(2):
        with pytest.raises(CorruptStorageError, match=f"{name} is damaged: {damage}.*salvage"):
            await App(url).start()
    skipped = await App(url).salvage()

    assert any(f"{name}: {damage}" in one for one in skipped)
    assert any(folder.glob(f"before-salvage-*/{name}"))
    await (app := App(url)).start(worker=False)
    try:
        assert "signal" == (await app.run("order-17").status()).why
    finally:
        await app.close()


@pytest.mark.slow
@pytest.mark.skipif(PROGRAMS is None, reason=MISSING)
async def test_postgresql_refuses_beside_an_older_worker_and_then_keeps_it_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    psycopg = pytest.importorskip("psycopg")
    unpack("039c8336/postgres", tmp_path)

    with postgres_server() as server:
        with psycopg.connect(server.url) as connection:
            connection.execute((tmp_path / "database.sql").read_text("utf-8"))
        with psycopg.connect(server.url, autocommit=True) as old:
            heartbeat = msgspec.msgpack.encode([None, old.info.backend_pid, 0.0, 0])
            old.execute(
                "INSERT INTO cachegrid_members VALUES ('app', 'old', %s, 'infinity')", [heartbeat]
            )
            with pytest.raises(ConfigError, match=r"1 processes of cachegrid 0\.1"):
                await App(server.url).start()
            old.execute("DELETE FROM cachegrid_members")

            def die(*_: object) -> None:
                raise Killed

            with monkeypatch.context() as patch:
                patch.setattr("cache.upgrades.jobs.convert.next_tick", die)
                with pytest.raises(Killed):
                    await App(server.url).start()
            assert [(2,)] == old.execute("SELECT format FROM cachegrid_apps").fetchall()
            assert [(-1,)] == old.execute("SELECT shard FROM cachegrid_shards").fetchall()

            await asyncio.gather(App(server.url).report(), App(server.url).report())
            await check_work(server.url)
            assert [] == old.execute("SELECT FROM cachegrid_records").fetchall()
