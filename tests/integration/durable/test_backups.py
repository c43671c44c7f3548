"""`cache backup` and `cache restore`."""

import asyncio
import json
import shutil

import pytest
from click.testing import CliRunner

import cache
from cache import ConfigError
from cache.cli.commands import cli
from cache.consistent.host_replica import HostReplica
from cache.durable import App, UnknownRunError


@pytest.fixture
def url(tmp_path):
    return f"cluster://siblings/shop?directory={tmp_path}/run&data_dir={tmp_path}/data"


async def command(*words):
    ran = await asyncio.to_thread(
        CliRunner().invoke, cli, list(map(str, words)), catch_exceptions=False
    )
    return ran.exit_code, ran.output


def declare(url):
    app = App(url)

    @app.task
    async def double(number: int) -> int:
        return 2 * number

    return app, double


@pytest.mark.parametrize("is_disk_lost", [False, True])
async def test_a_restore_has_the_state_of_the_backup_and_repeats_no_id(url, tmp_path, is_disk_lost):
    (app, double), saved = declare(url), tmp_path / "saved"
    async with cache.open(url) as shop:
        await app.start(worker=False)
        grid = shop.node.consistent
        await grid.counter("orders").add(5)
        await grid.ids("invoices").take(10)
        await shop.set("price", 3)
        early = await double.submit(1)
        async with grid.lock("ledger"):
            assert 0 == (await command("backup", saved, "--app", url))[0]
        late = await double.submit(2)
        await grid.counter("orders").add(5)
        await shop.delete("price")
        issued = [await grid.ids(name).take(1000) for name in ("invoices", "new")]
        async with grid.lock("ledger") as token:
            pass
        await app.close()

    for _ in range(2):  # A second restore of the same backup repeats nothing either.
        if is_disk_lost:
            for name in ("data", "run"):
                shutil.rmtree(tmp_path / name)
            assert "does not exist" in (await command("restore", saved, "--app", url))[1]
            (tmp_path / "data").mkdir()
        assert 0 == (await command("restore", saved, "--app", url))[0]
        async with cache.open(url) as shop, app:
            grid = shop.node.consistent
            assert (5, None) == (await grid.counter("orders").get(), await shop.get("price"))
            assert 2 == await app.run(early.id).result(30)
            with pytest.raises(UnknownRunError):
                await app.run(late.id).status()
            before, issued = (
                issued,
                [await grid.ids(name).take(1000) for name in ("invoices", "new")],
            )
            assert all(new.start >= old.stop for old, new in zip(before, issued, strict=True))
            async with grid.lock("ledger", wait=0) as later:
                assert later > token
                token = later


async def test_a_backup_that_stands_still_has_one_instant_of_all_groups(url, tmp_path, monkeypatch):
    url, loop, hold = f"{url}&consistent.groups=2", asyncio.get_running_loop(), HostReplica.hold
    names, pauses = [f"step{number}" for number in range(8)], iter([True])

    async def add_to_all():
        for name in names:
            await shop.node.consistent.counter(name).add(1)

    def hold_and_pause(replica):
        hold(replica)
        if next(pauses, False):
            asyncio.run_coroutine_threadsafe(add_to_all(), loop).result()

    monkeypatch.setattr(HostReplica, "hold", hold_and_pause)
    async with cache.open(url) as shop:
        await add_to_all()
        assert 0 == (await command("backup", tmp_path / "saved", "--app", url))[0]
    assert 0 == (await command("restore", tmp_path / "saved", "--app", url))[0]

    async with cache.open(url) as shop:
        assert [2] * 8 == [await shop.node.consistent.counter(name).get() for name in names]


async def test_an_interrupted_restore_is_refused_until_it_is_repeated(url, tmp_path, monkeypatch):
    (app, double), saved = declare(url), tmp_path / "saved"
    async with app:
        run = await double.submit(1)
        await command("backup", saved, "--app", url)
    with monkeypatch.context() as failing:
        failing.setattr("cache.durable.backups.RestoreBackup", None)
        with pytest.raises(TypeError):
            await command("restore", saved, "--app", url)

    with pytest.raises(ConfigError, match="has not finished"):
        await app.start()
    async with cache.open(url) as shop:
        with pytest.raises(ConfigError, match="has not finished"):
            await shop.node.consistent.counter("orders").get()
    await command("restore", saved, "--app", url)
    async with app:
        assert 2 == await app.run(run.id).result(30)


async def test_a_backup_needs_the_runtime_folder_of_the_application(tmp_path, monkeypatch):
    (own := tmp_path / "runtime").mkdir(0o700)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(own))
    url = f"cluster://siblings/{tmp_path.name}"
    async with declare(url)[0]:
        assert 0 == (await command("backup", tmp_path / "first", "--app", url))[0]
    monkeypatch.delenv("XDG_RUNTIME_DIR")

    assert "XDG_RUNTIME_DIR" in (await command("backup", tmp_path / "second", "--app", url))[1]
    shutil.rmtree(tmp_path / "cachegrid")
    assert "XDG_RUNTIME_DIR" in (await command("restore", tmp_path / "first", "--app", url))[1]


async def test_bad_input_is_refused_and_changes_nothing(url, tmp_path):
    (app, double), saved = declare(url), tmp_path / "saved"
    assert "has no jobs" in (await command("backup", saved, "--app", url))[1]
    async with app:
        await command("backup", saved, "--app", url)
        run = await double.submit(1)
        assert "stop them" in (await command("restore", saved, "--app", url))[1]
    assert "not an empty folder" in (await command("backup", saved, "--app", url))[1]
    assert "pg_dump" in (await command("backup", tmp_path / "new", "--app", "local://"))[1]
    assert "no whole backup.json" in (await command("restore", tmp_path, "--app", url))[1]
    assert (
        "not of blog"
        in (await command("restore", saved, "--app", url.replace("/shop", "/blog")))[1]
    )
    (tmp_path / "other").mkdir()
    elsewhere = url.replace("/data", "/other")
    assert "same absolute data_dir" in (await command("restore", saved, "--app", elsewhere))[1]
    manifest = json.loads((path := saved / "backup.json").read_text())
    for change, words in (
        ({"made_at": 1e10}, "clock"),
        ({"format": 2}, "format 2"),
        ({"jobs": {"work": "0"}}, "damaged"),
    ):
        path.write_text(json.dumps(manifest | change))
        code, text = await command("restore", saved, "--app", url)
        assert (True, True) == (code > 0, words in text)

    async with app:
        assert 2 == await app.run(run.id).result(30)
