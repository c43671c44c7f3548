"""The promises of scans, indexes and `Cache.find`."""

import datetime as dt

import pytest

from cache import AtLeast, AtMost, Between, ConfigError, LessThan, MoreThan
from tests.integration.contract.features.conftest import listed, until

USERS = {
    "ada": {"age": 36, "home": {"city": "London"}},
    "kari": {"age": 28.0, "home": {"city": "Oslo"}},
    7: {"age": 17, "home": {"city": "Oslo"}},
    "text": {"age": "28"},
    "flag": {"age": True},
    "none": {"age": None},
    "born": {"age": dt.date(2000, 1, 1)},
    "list": [28],
}


async def found(shop, **conditions):
    return {key for key, _ in await listed(shop.find(**conditions))}


async def test_a_scan_takes_a_pattern_and_gives_values(shop):
    await shop.set_many({"user:1": None, b"user:2": 2, "other": 3, 12: 4})
    assert set(await listed(shop.scan(match="*[12]"))) == {"user:1", b"user:2", 12}
    assert await listed(shop.scan("user:", match="u*1")) == ["user:1"]
    assert dict(await listed(shop.items("user:"))) == {"user:1": None, b"user:2": 2}
    assert await listed(shop.items(match="1?")) == [(12, 4)]
    with pytest.raises(ConfigError, match="match"):
        await listed(shop.scan(match=""))


async def test_entries_are_found_by_their_fields(shop):
    await shop.add_index("age")
    await shop.set_many(USERS)
    await shop.add_index("home.city", name="city")
    for condition, keys in [
        (28, {"kari"}),
        (1, set()),
        (True, {"flag"}),
        (None, {"none"}),
        (Between(17, 28), {7, "kari"}),
        (AtLeast(28), {"kari", "ada"}),
        (MoreThan(28), {"ada"}),
        (AtMost(28), {7, "kari"}),
        (LessThan(28), {7}),
        (AtLeast(""), {"text"}),
        (LessThan(dt.date(2001, 1, 1)), {"born"}),
    ]:
        assert await found(shop, age=condition) == keys, condition
    assert await listed(shop.find(city="Oslo", age=AtLeast(18))) == [("kari", USERS["kari"])]
    assert [len(await found(shop, city="Oslo", limit=n)) for n in range(4)] == [0, 1, 2, 2]


async def test_a_find_sees_every_change_and_gives_each_entry_once(whole):
    await whole.set_many({number: {"n": number % 2} for number in range(1200)})
    await whole.add_index("n")
    await whole.set(0, {"n": 1})
    await whole.delete(2)
    await whole.touch(4, 0.01)

    async def has_expired():
        return not await whole.exists(4)

    await until(has_expired)
    assert sorted(key for key, _ in await listed(whole.find(n=0))) == list(range(6, 1200, 2))


@pytest.mark.parametrize("count", [30, 1300])
async def test_a_find_gives_short_and_long_values_among_few_and_many_matches(whole, count):
    texts = {0: "x" * 40_000, 1: "x" * 2000, 2: "x" * 1000}
    entries = {number: {"n": 1, "text": texts.get(number, "")} for number in range(count)}
    await whole.add_index("n")
    await whole.set_many(entries)

    assert sorted(await listed(whole.find(n=1))) == list(entries.items())


async def test_indexes_are_listed_and_removed(shop):
    await shop.add_index("home.city")
    await shop.add_index("home.city")
    assert await shop.indexes() == {"home_city": "home.city"}
    with pytest.raises(ConfigError, match="home_city"):
        await found(shop, age=1)
    with pytest.raises(ConfigError, match="home_city"):
        await shop.add_index("other", name="home_city")
    assert [await shop.remove_index("home_city") for _ in range(2)] == [True, False]
    await shop.set_many(USERS)
    await shop.add_index("home.city")
    assert await found(shop, home_city="London") == {"ada"}


async def test_bad_queries_are_refused(shop):
    await shop.add_index("age")
    for bad in ({}, {"age": [1]}, {"age": Between(1, "2")}, {"age": 1, "limit": -1}):
        with pytest.raises(ConfigError):
            await found(shop, **bad)
    with pytest.raises(ConfigError, match="empty name"):
        await shop.add_index("a..b")
    with pytest.raises(ConfigError, match="another name="):
        await shop.add_index("limit")


async def test_namespaces_share_indexes_and_find_only_their_keys(whole):
    await whole.namespace("a").add_index("n")
    await whole.set_many({**{f"a:{n}": {"n": 1} for n in range(50)}, "b:k": {"n": 1}, 5: {"n": 1}})
    assert await found(whole.namespace("b"), n=1, limit=1) == {"k"}
    assert await listed(whole.namespace("b").items()) == [("k", {"n": 1})]
