"""The promises of conditional writes, entry processors, pipelines and `clear`."""

import asyncio
import math
import time

import pytest

import cache
from cache import (
    BatchError,
    ClosedError,
    ConfigError,
    MapStore,
    StoreConfig,
    UnknownProcessorError,
    WrongTypeError,
)
from tests.integration.contract.features.conftest import listed


async def test_a_set_may_have_a_condition(shop):
    assert not await shop.set("k", 1, if_present=True)
    assert await shop.set("k", 2, if_absent=True)
    assert not await shop.set("k", 3, if_absent=True)
    version = (await shop.get_entry("k")).version
    assert (await shop.get_entry("k")).version == version
    assert await shop.set("k", 4, if_version=version)
    assert not await shop.set("k", 5, if_version=version)
    assert await shop.pop("k") == 4
    assert not await shop.set("k", 6, if_version=version)


async def test_a_set_keeps_or_ends_a_time_to_live(whole):
    shop = whole.namespace("a", ttl=500)
    await shop.set("k", 1, ttl=100)
    await shop.set("k", 2, keep_ttl=True)
    assert 90 < await shop.ttl("k") <= 100
    await shop.set("k", 3, expire_at=time.time() + 200)
    assert 190 < await shop.ttl("k") <= 201
    await shop.get_and_set("k", 4)
    assert 490 < await shop.ttl("k") <= 500
    await shop.set("k", 5, expire_at=time.time() - 1)
    assert not await shop.exists("k")


async def test_options_that_contradict_each_other_are_refused(shop):
    for options in (
        {"if_absent": True, "if_present": True},
        {"ttl": 1, "keep_ttl": True},
        {"ttl": 1, "expire_at": 2e9},
        {"if_version": "nonsense"},
    ):
        with pytest.raises(ConfigError, match=next(iter(options))):
            await shop.set("k", 1, **options)
    with pytest.raises(TypeError):
        await shop.set("k", 1, if_absnet=True)
    assert not await shop.exists("k")


async def test_values_are_compared_with_their_types(shop):
    assert not await shop.compare_and_set("k", None, 1)
    assert await shop.get_and_set("k", {"a": 1, "b": [2]}, ttl=100) is None
    for other in ({"a": True, "b": [2]}, {"a": 1, "b": [2.0]}, {"a": 1}):
        assert not await shop.compare_and_set("k", other, 0)
    assert await shop.compare_and_set("k", {"b": [2], "a": 1}, "new", keep_ttl=True)
    assert await shop.ttl("k") <= 100
    assert await shop.get_and_set("k", 0) == "new"


async def test_fractions_are_summed_and_the_time_to_live_stays(shop):
    await shop.incr("n", ttl=100)
    assert (await shop.incr("n", 0.5), await shop.decr("n", 0.25)) == (1.5, 1.25)
    assert await shop.ttl("n") <= 100
    for delta in (1, math.inf):
        with pytest.raises(WrongTypeError):
            await shop.incr("n", delta)


def append(entry, item):
    entry.set([*(entry.value or []), item])
    return len(entry.value)


def spoil(entry):
    entry.value.append("spoiled")
    entry.set("spoiled")
    raise ValueError("no")


def age(entry, ttl):
    before = entry.exists, entry.ttl
    entry.touch(ttl) if ttl else entry.delete()
    return list(before)


async def test_concurrent_processors_lose_no_step(shop):
    shop.register_processor("append", append)
    lengths = await asyncio.gather(*(shop.execute("k", "append", n) for n in range(30)))
    assert sorted(lengths) == list(range(1, 31))
    assert sorted(await shop.get("k")) == list(range(30))


async def test_a_processor_keeps_or_changes_the_lifetime_and_keeps_the_tags(shop):
    await shop.set("k", [], tags=["t"])
    shop.register_processor("append", append)
    shop.register_processor("age", age)
    assert await shop.execute("k", "age", 100) == [True, math.inf]
    await shop.execute("k", "append", 1)
    assert 90 < await shop.ttl("k") <= 100
    assert await shop.invalidate_tags("t") == 1
    await shop.set("k", None)
    assert await shop.execute("k", "age", 0) == [True, math.inf]
    assert await shop.execute("k", "age", 100) == [False, None]


async def test_a_processor_that_raises_changes_nothing(whole):
    whole.namespace("a").register_processor("spoil", spoil)
    await whole.set("k", [1])
    with pytest.raises(ValueError, match="no"):
        await whole.execute("k", "spoil")
    assert await whole.get("k") == [1]


async def test_names_of_processors_are_checked(whole):
    whole.register_processor("append", append)
    for name, function in (("", age), ("cache.x", age), ("append", age), ("a", asyncio.sleep)):
        with pytest.raises(ConfigError):
            whole.register_processor(name, function)
    with pytest.raises(UnknownProcessorError, match="absent"):
        await whole.execute("k", "absent")


async def test_a_pipeline_has_every_operation_on_one_key(shop):
    shop.register_processor("append", append)
    async with shop.pipeline() as batch:
        steps = [
            (batch.get("k", "default"), "default"),
            (batch.replace("k", 0), False),
            (batch.add("k", 1), True),
            (batch.set("k", 0, if_absent=True), False),
            (batch.incr("k", 5), 6),
            (batch.decr("k"), 5),
            (batch.compare_and_set("k", 5, 7), True),
            (batch.get_and_set("k", []), 7),
            (batch.execute("k", "append", "x"), 1),
            (batch.touch("k", 100), True),
            (batch.persist("k"), True),
            (batch.ttl("k"), math.inf),
            (batch.pop("k"), ["x"]),
            (batch.exists("k"), False),
            (batch.delete("k"), False),
        ]
        with pytest.raises(ClosedError, match="not sent"):
            steps[0][0].result()
    assert [pending.result() for pending, _ in steps] == [result for _, result in steps]


async def test_a_pipeline_refuses_an_operation_after_its_block(shop):
    async with shop.pipeline() as batch:
        batch.set("k", 1)
    with pytest.raises(ClosedError, match="inside its block"):
        batch.set("k", 2)
    async with batch:
        batch.incr("k")
    assert await shop.get("k") == 2


async def test_an_operation_that_fails_leaves_the_others(whole):
    batch = whole.pipeline()
    batch.set("text", "a")
    failing = batch.incr("text")
    for number in range(600):
        batch.set(number, number)
    with pytest.raises(BatchError) as raised:
        async with batch:
            pass
    assert list(raised.value.failed) == ["text"]
    with pytest.raises(WrongTypeError):
        failing.result()
    assert await whole.size() == 601


async def test_a_block_that_raises_sends_nothing(whole):
    async def fail():
        async with whole.pipeline() as batch:
            batch.set("k", 1)
            raise KeyError

    with pytest.raises(KeyError):
        await fail()
    assert not await whole.exists("k")


class Table(MapStore):
    def __init__(self):
        self.rows = {}

    async def load(self, key):
        return self.rows.get(key)

    async def store(self, key, value, version):
        self.rows[key] = value

    async def delete(self, key, version):
        self.rows.pop(key, None)


@pytest.mark.parametrize("backend", ["host", "member"])
@pytest.mark.parametrize("prefix", ["", "a"])
async def test_clear_deletes_rows_only_on_request(open_shop, prefix):
    table = Table()
    whole = open_shop(stores={"features": StoreConfig(store=table, write="through")})
    shop = whole.namespace(prefix) if prefix else whole
    await shop.set("k", 1)
    assert (await shop.clear(), await listed(shop.scan()), await shop.get("k")) == (1, [], 1)
    assert (await shop.clear(delete_rows=True), table.rows) == (1, {})


async def test_a_cache_that_stores_nothing_runs_updates():
    async with cache.open("null://") as shop:
        shop.register_processor("append", append)
        assert [await shop.execute("k", "append", 1) for _ in range(2)] == [1, 1]
        assert await shop.set("k", 1, if_absent=True)
        assert not await shop.set("k", 1, if_present=True)
        assert not await shop.compare_and_set("k", 1, 2)
        await shop.add_index("n")
        async with shop.events():
            assert await listed(shop.find(n=1)) == []
