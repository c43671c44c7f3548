"""Maps with a database behind them, whose processes come and go."""

import asyncio
import os
import shutil
import signal
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

import cache
from cache import ConfigError, IndeterminateError, OverloadedError, StoreError, SyncCache
from cache.cluster import MapStore, StoreConfig
from tests.integration.host.test_node import with_peers
from tests.integration.host.workers import until


class Table(MapStore):
    """A database that all processes share. It rejects the value "bad"."""

    def __init__(self, path, *, is_down=False, dies_in_a_write=False):
        self.path, self.is_down, self.dies_in_a_write = path, is_down, dies_in_a_write
        self.loads = 0
        self.query("create table if not exists rows (key primary key, value)")

    def query(self, statement, *values):
        with closing(sqlite3.connect(self.path, isolation_level=None)) as database:
            database.execute("pragma synchronous = off")
            return database.execute(statement, values).fetchall()

    @property
    def rows(self):
        return dict(self.query("select * from rows"))

    async def load(self, key):
        self.loads += 1
        await asyncio.sleep(0)
        return self.rows.get(key)

    async def store(self, key, value, version):
        if self.is_down:
            raise ConnectionRefusedError
        if value == "bad":
            raise ValueError("a constraint fails")
        self.query("replace into rows values (?, ?)", key, value)
        if self.dies_in_a_write:
            os.kill(os.getpid(), signal.SIGKILL)

    async def delete(self, key, version):
        self.query("delete from rows where key = ?", key)


@pytest.fixture
def table(tmp_path):
    return Table(tmp_path / "rows.db")


def backed(table, write="through", **options):
    return {"stores": {"shop": StoreConfig(store=table, write=write, delay=0.02, **options)}}


async def test_reads_of_an_absent_key_share_one_query(url, table):
    table.query("insert into rows values ('one', 1), ('two', 2), ('three', 3)")

    async with cache.open(url, **backed(table)) as shop:
        assert [1] * 20 == await asyncio.gather(*(shop.get("one") for _ in range(20)))
        assert 1 == table.loads
        assert {"one": 1, "two": 2} == await shop.get_many(["one", "two", "four"])
        assert 4 == await shop.incr("three")
        assert not await shop.add("two", 20)


async def test_a_loaded_row_gets_the_ttl_of_the_cache(url, table):
    table.query("insert into rows values ('one', 1), ('two', 2), ('three', 3)")

    async with cache.open(url, ttl="5m", **backed(table)) as shop:
        await shop.get("one")
        await shop.get_many(["two", "three"])

        assert [5, 5, 5] == [round(await shop.ttl(key) / 60) for key in ("one", "two", "three")]


@pytest.mark.parametrize("write", ["through", "behind"])
def test_every_kind_of_write_reaches_the_database(url, table, write):
    with SyncCache.open(url, **backed(table, write)) as shop:
        shop.set_many({"set": 0, "deleted": 0, "popped": 0, "swapped": 0, "many": 0})
        shop.set("set", 1)
        shop.add("added", 2)
        shop.incr("counted", 3)
        shop.compare_and_set("swapped", 0, 4)
        shop.delete("deleted")
        shop.pop("popped")
        shop.delete_many(["many"])

    assert {"set": 1, "added": 2, "counted": 3, "swapped": 4} == table.rows


def test_a_write_that_the_database_rejects_is_never_visible(url, table):
    with SyncCache.open(url, **backed(table)) as shop:
        shop.set("key", "good")

        with pytest.raises(StoreError, match="a constraint fails"):
            shop.set("key", "bad")

        assert "good" == shop.get("key") == table.rows["key"]


def count(shop):
    for _ in range(50):
        shop.incr("visits")


@pytest.mark.parametrize("write", ["through", "behind"])
def test_the_database_ends_with_the_last_write_of_all_processes(start, table, write):
    workers = [start(**backed(table, write)) for _ in range(3)]
    for worker in workers:
        worker.begin(count)
    for worker in workers:
        worker.result()

    until(lambda: table.rows == {"visits": 150})
    assert 150 == workers[0].get("visits")


def test_queued_writes_outlast_the_kill_of_their_process(start, table):
    worker = start(**backed(Table(table.path, is_down=True), "behind"))
    worker.set_many({f"key{number}": number for number in range(100)})
    worker.kill()

    assert 1 == start(**backed(table, "behind")).get("key1")

    until(lambda: table.rows == {f"key{number}": number for number in range(100)})


async def test_a_move_is_refused_until_the_queue_is_flushed(start, url, table, tmp_path):
    worker = start(**backed(Table(table.path, is_down=True), "behind"))
    worker.set("key", 1)
    worker.kill()

    for moved in (with_peers(url), cache.open(f"{url}&data_dir={tmp_path}/data")):
        with pytest.raises(ConfigError, match="writes that their database lacks"):
            await moved.open()
        await moved.close()
    await (await cache.open(url, **backed(table, "behind")).open()).close()

    async with with_peers(url):
        assert {"key": 1} == table.rows


@pytest.mark.parametrize(("call", "expected"), [("get", {"plain": 1}), ("delete", {})])
def test_a_script_before_the_workers_of_a_reboot_loses_no_queued_write(
    start, url, table, folder, tmp_path, call, expected
):
    kept = f"&data_dir={tmp_path}/data"
    plain = url.replace("/shop?", "/shop/plain?")
    workers = [
        start(kept, **backed(Table(table.path, is_down=True), "behind")),
        start(kept, url=plain),
    ]
    for worker, key in zip(workers, ("queued", "plain"), strict=True):
        worker.set(key, 1)
        worker.kill()
    shutil.rmtree(next(folder.iterdir()))  # A reboot empties the folder in memory.

    getattr(start(url=plain), call)("plain")

    start(kept, **backed(table, "behind")).start()
    until(lambda: table.rows == {"queued": 1})
    assert expected == start(url=plain).get_many(["plain"])


def test_a_loop_that_ends_flushes_the_queue(url, table):
    shop = cache.open(url, **backed(table, "behind"))

    for number in range(3):
        asyncio.run(shop.set(number, number))
        assert number == table.rows[number]
    asyncio.run(shop.close())


def write_from_short_loops(shop):
    def write(key):
        with suppress(IndeterminateError):
            asyncio.run(shop.cache.set(key, key))

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(write, range(100)))


def test_threads_whose_loops_end_with_each_call_all_finish(start, table):
    worker = start(**backed(table))

    worker.run(write_from_short_loops)

    assert len(table.rows) > 80


async def test_a_row_that_changes_while_a_write_loads_it_is_not_cached(url, tmp_path):
    class Changing(Table):
        async def load(self, key):
            row = await super().load(key)
            if row == "old":
                self.query("update rows set value = 'new'")
                await shop.clear()
            return row

    table = Changing(tmp_path / "rows.db")
    table.query("insert into rows values ('key', 'old')")

    async with cache.open(url, **backed(table)) as shop:
        assert not await shop.add("key", "added")
        assert "new" == await shop.get("key")


def test_the_cache_learns_of_a_write_whose_process_died_in_the_database(start, table):
    other, dying = start(**backed(table)), start(**backed(Table(table.path, dies_in_a_write=True)))
    other.set("key", "old")

    with pytest.raises(EOFError):
        dying.set("key", "new")

    until(lambda: other.get("key") == "new")
    assert {"key": "new"} == table.rows


def test_a_full_queue_refuses_further_keys(url, table):
    table.is_down = True

    with SyncCache.open(
        f"{url}&operation_timeout=0.3", **backed(table, "behind", queue_max=5)
    ) as shop:
        for number in range(5):
            shop.set(number, number)
        with pytest.raises(OverloadedError, match="queue of 5"):
            shop.set(5, 5)
        assert shop.get(5) is None


def test_a_process_without_the_store_may_read_but_not_write(start, table):
    worker, script = start(**backed(table)), start()
    worker.set("key", 1)
    worker.kill()

    assert 1 == script.get("key")
    for call, arguments in {"set": ["key", 2], "incr": ["key"], "delete": ["key"]}.items():
        with pytest.raises(ConfigError, match="without its store"):
            getattr(script, call)(*arguments)
    assert {"key": 1} == table.rows


def test_a_process_that_only_reads_the_database_lifts_no_guard(start, table):
    start(**backed(table)).set("key", 1)
    reader = start(**backed(table, write=None))
    assert 1 == reader.get("key")

    for process in (reader, start()):
        with pytest.raises(ConfigError, match="writes to a database"):
            process.set("key", 2)


def test_a_process_can_say_that_a_map_has_no_database_any_more(start, table):
    worker = start(**backed(table))
    worker.set("key", 1)
    start(stores={"shop": None}).start()
    with pytest.raises(ConfigError, match="writes to a database"):
        start().set("key", 2)

    worker.kill()

    assert start().set("key", 2)
    assert {"key": 1} == table.rows


def test_clear_keeps_the_rows_unless_it_is_told_otherwise(url, table):
    with SyncCache.open(url, **backed(table)) as shop:
        shop.set("key", 1)

        assert 1 == shop.clear()
        assert (0, {"key": 1}) == (shop.size(), table.rows)
        assert 1 == shop.get("key")
        assert 1 == shop.clear(delete_rows=True)
        assert {} == table.rows
