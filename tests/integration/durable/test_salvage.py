"""A damaged file of a host is refused, and a salvage keeps all that can be read."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from cache import ConfigError
from cache.durable import App
from cache.errors import CorruptStorageError
from tests.integration.durable.test_moving import Shop, check, fill, submitter

# ruff: noqa: ASYNC240

pytestmark = pytest.mark.timeout(60)

PAGE = 4096
KEYS = [f"key-{number:03}" for number in range(300)]


@pytest.fixture
def url(tmp_path: Path) -> str:
    return f"cluster://siblings/shop?directory={tmp_path}/run&data_dir={tmp_path}"


@pytest.fixture
async def file(url: str, tmp_path: Path) -> Path:
    """A file with a backlog, and with all commits outside its write-ahead log."""
    async with submitter(url) as shop:
        await asyncio.gather(*(shop.step.options(key=key).submit(f"for {key}") for key in KEYS))
    with closing(apsw.Connection(str(path := tmp_path / "shop/work/jobs.sqlite"))) as connection:
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
    return path


def overwrite(path: Path, at: int, count: int) -> None:
    with path.open("r+b") as file:
        file.seek(at)
        file.write(b"\xff" * count)


async def stored(url: str) -> set[str]:
    return {run.id for run in (await App(url).report()).runs()}


async def test_a_whole_file_is_left_alone(url: str, file: Path) -> None:
    before = file.stat().st_ino

    assert [] == await App(url).salvage()

    assert (before, []) == (file.stat().st_ino, list(file.parent.glob("*salvag*")))


async def test_the_runs_of_a_damaged_page_are_named_and_all_others_run(
    url: str, file: Path
) -> None:
    overwrite(file, file.read_bytes().rindex(b"for key-150") // PAGE * PAGE, PAGE)
    damaged = file.read_bytes()
    with pytest.raises(CorruptStorageError, match="cache runs salvage"):
        await stored(url)

    report = await App(url).salvage()

    lost = {key for key in KEYS if f"a row of runs: {key}" in report}
    assert "key-150" in lost
    assert len(lost) < 50
    assert set(KEYS) - lost == await stored(url)
    assert [damaged] == [
        one.read_bytes() for one in file.parent.glob("before-salvage-*/jobs.sqlite")
    ]
    async with Shop(url).app as app:
        assert "for key-299" == await app.run("key-299").result()


@pytest.mark.parametrize("damage", ["first page", "truncated", "empty", "removed"])
async def test_a_damaged_file_is_refused_until_it_is_salvaged(
    damage: str, url: str, file: Path
) -> None:
    data = file.read_bytes()
    left = {"first page": bytes(PAGE) + data[PAGE:], "truncated": data[: -3 * PAGE]}
    file.write_bytes(left.get(damage, b""))
    if damage == "removed":
        file.unlink()

    for _ in range(2):
        with pytest.raises(CorruptStorageError, match="cache runs salvage"):
            await App(url).start()
    assert await App(url).salvage()

    assert len(await stored(url)) >= {"first page": 300, "truncated": 200}.get(damage, 0)
    assert [] == await App(url).salvage()


@pytest.mark.parametrize("at", [0, 1000, -2 * PAGE - 100, None])
async def test_damage_in_the_write_ahead_log_is_not_taken_for_its_end(
    at: int | None, url: str, file: Path
) -> None:
    async with submitter(url) as shop:
        for key in ("first", "last"):
            await shop.step.options(key=key).submit(key)
    log = Path(f"{file}-wal")
    if at is None:
        log.unlink()
    else:
        overwrite(log, at % log.stat().st_size, 8)

    with pytest.raises(CorruptStorageError, match="lacks changes that were acknowledged"):
        await App(url).start()

    assert any("the latest changes" in one for one in await App(url).salvage())
    assert set(KEYS) <= await stored(url)


async def test_steps_waits_and_entities_outlast_a_salvage(url: str, tmp_path: Path) -> None:
    await fill(url)
    (tmp_path / "shop/work/flushed").write_bytes(b"\x01" * 8)

    assert await App(url).salvage()

    await check(url)


async def test_a_copy_of_the_folder_of_a_live_process_is_whole(url: str, tmp_path: Path) -> None:
    async with submitter(url) as shop:
        await shop.step.options(key="kept").submit("kept")
        shutil.copytree(tmp_path / "shop", tmp_path / "copy")

    assert {"kept"} == await stored(url.replace("/shop?", "/copy?"))


@pytest.mark.usefixtures("file")
async def test_a_salvage_refuses_a_file_in_use_and_other_stores(url: str) -> None:
    async with submitter(url):
        with pytest.raises(ConfigError, match="stop them first"):
            await App(url).salvage()
    with pytest.raises(ConfigError, match="elsewhere"):
        await App("local://").salvage()
