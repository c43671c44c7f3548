"""The contract of `Cache` on every backend. Source: the docstrings of `cache/api.py`."""

from __future__ import annotations

import asyncio
import math
from decimal import Decimal
from fractions import Fraction
from typing import Any, cast

import pytest

from cache import CodecError, ConfigError, Loaded, WrongTypeError
from tests.integration.contract.conftest import Subject
from tests.support.loads import callers_of
from tests.support.waiting import eventually

KEYS: list[str | bytes | int] = ["a", b"a", 1, "1", -1, "", b"\xff", "ä", 2**70]
VALUES: list[Any] = [None, 0, "text", b"bytes", [1, [2]], {"a": None}, 1.5, False]  # Any: each type


async def turns(count: int = 5) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


async def joined(count: int) -> None:
    """Wait until so many callers share the load of "k"."""

    async def have_joined() -> bool:
        return callers_of("k") == count

    await eventually(have_joined, within=10, what="the joining", interval=0.002)


class Loader:
    """A factory that counts its calls and waits until it is released."""

    def __init__(self, value: object = "loaded") -> None:
        self.value = value
        self.count = 0
        self.cancelled = 0
        self.started = asyncio.Event()
        self.released = asyncio.Event()

    async def __call__(self) -> object:
        self.count += 1
        self.started.set()
        try:
            await self.released.wait()
        except asyncio.CancelledError:
            self.cancelled += 1
            raise
        if isinstance(self.value, Exception):
            raise self.value
        return self.value


# -- caches that keep -----------------------------------------------------------------------------


async def test_what_is_set_is_got(keeping: Subject) -> None:
    """A stored None is a value, too."""
    for key, value in enumerate(VALUES):
        await keeping.cache.set(key, value)

        assert await keeping.cache.get(key, "default") == value
        assert await keeping.cache.exists(key)


async def test_every_cache_reads_without_staleness(keeping: Subject) -> None:
    for cache in (keeping.cache, keeping.cache.namespace("a")):
        assert await cache.get("k", "absent", max_staleness=0) == "absent"
        for value in (1, None):
            await cache.set("k", value)
            assert await cache.get("k", "absent", max_staleness=0) == value
        for wrong in (-1, math.nan, "1s"):
            with pytest.raises(ConfigError, match="max_staleness="):
                await cache.get("k", max_staleness=wrong)


async def test_a_versioned_write_is_right_or_refused(
    keeping: Subject, request: pytest.FixtureRequest
) -> None:
    """Only Redis refuses. A version ends with any write, even of the same value."""
    cache = keeping.cache
    await cache.set("stock", 10)
    old = await cache.get_entry("stock")
    await cache.set("stock", 3)
    if "redis" in request.node.name:
        with pytest.raises(ConfigError, match="if_version"):
            await cache.set("stock", 9, if_version=old.version)
        assert await cache.get("stock") == 3
        return

    assert not await cache.set("stock", 9, if_version=old.version)
    entry = await cache.get_entry("stock")
    assert entry.value == 3
    assert await cache.set("stock", 3, if_version=entry.version)
    assert not await cache.set("stock", 2, if_version=entry.version)
    await cache.delete("stock")
    await cache.set("stock", 10)
    assert not await cache.set("stock", 9, if_version=old.version)
    assert await cache.get("stock") == 10


async def test_a_set_may_depend_on_the_entry_that_it_replaces(keeping: Subject) -> None:
    cache = keeping.cache

    assert not await cache.set("k", 1, if_present=True)
    assert await cache.set("k", 2, if_absent=True, ttl=100, tags=["t"])
    assert not await cache.set("k", 3, if_absent=True)
    assert await cache.get_and_set("k", 4, keep_ttl=True) == 2
    assert await cache.set("k", None, if_present=True, keep_ttl=True)
    assert pytest.approx(100, abs=keeping.elapsed) == await cache.ttl("k")
    assert await cache.invalidate_tags("t") == 0
    assert await cache.get_and_set("new", 5) is None
    assert {"k": None, "new": 5} == {key: value async for key, value in cache.items()}
    assert await cache.set("k", 6, expire_at=-1.0)
    assert await cache.set("new", 6, expire_at=-1.0, if_present=True)
    assert await cache.size() == 0


async def test_a_pipeline_gives_each_call_its_result(keeping: Subject) -> None:
    async with keeping.cache.pipeline() as batch:
        calls = [batch.set("k", 1), batch.incr("k", 2), batch.get("k", max_staleness=0)]
        calls += [batch.pop("k"), batch.get_entry("k")]

    assert [True, 3, 3, 3, None] == [call.result() for call in calls]


async def test_the_result_of_a_cached_function_can_be_read_and_counted(keeping: Subject) -> None:
    """The sum keeps the tags, and is no result of the function."""
    cache = keeping.cache
    visits = cache.cached(key="visits", tags=["t"])(lambda: 5)
    await visits()

    assert await cache.get("visits") == 5
    with pytest.raises(WrongTypeError):
        await cache.incr("visits", 2**63 - 1)
    assert (await visits(), visits.cache_info().loads) == (5, 1)
    assert await cache.incr("visits") == await cache.get("visits") == 6
    assert await cache.invalidate_tags("t") == 1


async def test_keys_of_different_types_are_different_keys(keeping: Subject) -> None:
    """Strings, bytes and integers are distinct keys, even if they look alike."""
    for place, key in enumerate(KEYS):
        await keeping.cache.set(key, place)

    assert {key: place for place, key in enumerate(KEYS)} == await keeping.cache.get_many(KEYS)
    assert len(KEYS) == await keeping.cache.size()


async def test_add_and_replace_look_first(keeping: Subject) -> None:
    """`add` requires an absent key and `replace` a present one. Both return whether they stored."""
    cache = keeping.cache

    assert not await cache.replace("k", 1)
    assert await cache.add("k", 2)
    assert not await cache.add("k", 3)
    assert await cache.get("k") == 2
    assert await cache.replace("k", 4)
    assert await cache.get("k") == 4


async def test_delete_and_pop_say_what_was_there(keeping: Subject) -> None:
    """The second call finds no entry."""
    cache = keeping.cache
    await cache.set_many({"a": 1, "b": None})

    assert await cache.delete("a")
    assert not await cache.delete("a")
    assert await cache.pop("b", "default") is None
    assert await cache.pop("b", "default") == "default"
    assert await cache.size() == 0


async def test_a_key_ends_with_its_time_to_live(keeping: Subject) -> None:
    """A key does not expire early, and `add` succeeds after it has expired."""
    cache = keeping.cache
    await cache.set("k", 1, ttl=10)

    await keeping.advance(9.5 - keeping.elapsed)
    assert await cache.get("k") == 1
    await keeping.advance(1 + keeping.elapsed)

    assert not await cache.exists("k")
    assert await cache.ttl("k") is None
    assert await cache.size() == 0
    assert await cache.add("k", 2)


async def test_ttl_touch_and_persist(keeping: Subject) -> None:
    """`ttl` returns the seconds left, infinity for a permanent key, and None for an absent one."""
    cache = keeping.cache
    await cache.set("k", 1, ttl="1m")

    assert pytest.approx(60, abs=keeping.elapsed) == await cache.ttl("k")
    assert await cache.touch("k", 5)
    assert pytest.approx(5, abs=keeping.elapsed) == await cache.ttl("k")
    assert await cache.persist("k")
    assert await cache.ttl("k") == math.inf
    assert await cache.ttl("absent") is None
    assert not await cache.touch("absent", 5)
    assert not await cache.persist("absent")


async def test_set_replaces_the_time_to_live(keeping: Subject) -> None:
    cache = keeping.cache
    await cache.set("k", 1, ttl=5)
    await cache.set("k", 2)

    await keeping.advance(6)

    assert await cache.get("k") == 2


async def test_counters_keep_the_life_they_were_made_with(keeping: Subject) -> None:
    """The time to live is set when the key is made."""
    cache = keeping.cache

    assert await cache.incr("k", 2, initial=10, ttl=10) == 12
    await keeping.advance(5)
    assert await cache.decr("k", 20, ttl=100) == -8
    assert pytest.approx(5, abs=keeping.elapsed) == await cache.ttl("k")


async def test_counting_what_is_no_number_changes_nothing(keeping: Subject) -> None:
    """`incr` rejects other types, and sums beyond 64 bits."""
    for held in ["1", None, 1.5, True, 2**63 - 1]:
        await keeping.cache.set("k", held)

        with pytest.raises(WrongTypeError):
            await keeping.cache.incr("k")

        assert await keeping.cache.get("k") == held


async def test_many_keys_at_once(keeping: Subject) -> None:
    """`get_many` returns only hits, and `delete_many` counts the keys that it deleted."""
    cache = keeping.cache
    await cache.set_many({"a": 1, "b": 2, "c": 3}, ttl=10)

    assert {"a": 1, "c": 3} == await cache.get_many(["a", "x", "c"])
    assert await cache.delete_many(["a", "x", "b"]) == 2
    assert await cache.size() == 1
    assert pytest.approx(10, abs=keeping.elapsed) == await cache.ttl("c")


async def test_scan_yields_each_key_once(keeping: Subject) -> None:
    """A prefix matches strings and bytes. A scan skips expired keys."""
    cache = keeping.cache
    items: dict[str | bytes | int, int] = {"user:1": 1, b"user:2": 2, "other": 3, 7: 4}
    await cache.set_many(items)
    await cache.set("user:ended", 5, ttl=1)
    await keeping.advance(2)

    assert {"user:1", b"user:2", "other", 7} == {key async for key in cache.scan()}
    assert {"user:1", b"user:2"} == {key async for key in cache.scan(prefix="user:")}


async def test_a_scan_survives_writes(keeping: Subject) -> None:
    """A scan yields every key that is present from its start to its end."""
    cache = keeping.cache
    await cache.set_many(dict.fromkeys(range(20), "v"))
    seen = []

    async for key in cache.scan():
        seen.append(key)
        await cache.set(f"new{key!r}", "v")
        await cache.delete(19)

    assert set(range(19)) <= set(seen)
    assert len(seen) == len(set(seen))


async def test_clear_removes_everything(keeping: Subject) -> None:
    """`clear` returns the number of removed entries."""
    items: dict[str | bytes | int, int] = {"a": 1, b"b": 2, 3: 3}
    await keeping.cache.set_many(items)

    assert await keeping.cache.clear() == 3
    assert await keeping.cache.size() == 0
    assert await keeping.cache.add("a", 1)


async def test_namespaces_are_apart(keeping: Subject) -> None:
    """Each namespace has its own keys. `clear` and `scan` stay inside it, and keys keep their types."""
    cache = keeping.cache
    users, items = cache.namespace("users", ttl=10), cache.namespace("items")
    await cache.set("k", 0)
    for key in KEYS:
        await users.set(key, "user")
        await items.set(key, "item")

    assert set(KEYS) == {key async for key in users.scan()}
    assert pytest.approx(10, abs=keeping.elapsed) == await users.ttl(1)
    assert await items.ttl(1) == math.inf
    assert len(KEYS) == await users.clear()
    assert await items.get("a") == "item"
    assert await cache.get("k") == 0
    assert await cache.namespace("items").namespace("x").size() == 0


async def test_stats_count(holding: Subject) -> None:
    """Hits, misses, writes, deletes and expiries."""
    cache = holding.cache
    await cache.set_many({"a": "x" * 100, "b": 2})
    await cache.set("c", 3, ttl=1)
    await cache.get_many(["a", "b", "absent"])
    await cache.get("a")
    await cache.delete("b")
    await holding.advance(2)

    async def has_expired() -> bool:  # Maps and Redis expire in the background.
        return await (holding.whole or cache).size() == 1 and cache.stats().expired > 0

    await eventually(has_expired, within=10, what="the expiry")

    stats = cache.stats()

    assert (stats.hits, stats.misses) == (3, 1)
    assert (stats.sets, stats.deletes, stats.expired, stats.evictions) == (3, 1, 1, 0)
    assert stats.entries == 1
    assert stats.bytes > 100


async def test_get_or_set_loads_once_and_stores(keeping: Subject) -> None:
    """A hit does not load, even if the value is None. A factory may be synchronous."""
    cache = keeping.cache

    assert await cache.get_or_set("k", lambda: None, ttl=10) is None
    assert await cache.get_or_set("k", lambda: "other") is None
    assert pytest.approx(10, abs=keeping.elapsed) == await cache.ttl("k")


async def test_a_write_during_the_load_wins(keeping: Subject) -> None:
    """Waiting callers receive the loaded value, but the cache keeps the written one."""
    cache, loader = keeping.cache, Loader()
    async with asyncio.TaskGroup() as group:
        caller = group.create_task(cache.get_or_set("k", loader))
        await loader.started.wait()

        await cache.set("k", "written")
        loader.released.set()

    assert caller.result() == "loaded"
    assert await cache.get("k") == "written"


async def test_a_delete_during_the_load_is_not_undone(keeping: Subject) -> None:
    """A value that was loaded before the delete may be stale."""
    cache, loader = keeping.cache, Loader()
    async with asyncio.TaskGroup() as group:
        group.create_task(cache.get_or_set("k", loader))
        await loader.started.wait()

        await cache.delete("k")
        loader.released.set()

    assert not await cache.exists("k")


async def test_an_entry_is_a_value_with_the_time_it_has_left(keeping: Subject) -> None:
    """A permanent entry has an infinite `ttl`. An absent key has no entry, but a stored None has one."""
    cache = keeping.cache
    await cache.set_many({"forever": None})
    await cache.set("k", 1, ttl=60)

    entry, forever = await cache.get_entry("k"), await cache.get_entry("forever")

    assert entry is not None
    assert entry.value == 1
    assert pytest.approx(60, abs=keeping.elapsed) == entry.ttl
    assert forever is not None
    assert (None, math.inf) == (forever.value, forever.ttl)
    assert await cache.get_entry("absent") is None


async def test_a_value_with_too_little_time_left_is_loaded_anew(keeping: Subject) -> None:
    """An entry with less than `min_ttl` left counts as absent."""
    cache = keeping.cache
    await cache.set("k", "old", ttl=60)

    assert await cache.get_or_set("k", lambda: "new", ttl=600, min_ttl=30) == "old"
    assert await cache.get_or_set("k", lambda: "new", ttl=600, min_ttl=120) == "new"
    assert await cache.get_or_set("k", lambda: "newer", min_ttl=120) == "new"
    assert pytest.approx(600, abs=keeping.elapsed) == await cache.ttl("k")


@pytest.mark.parametrize("ttl", [None, 60])
async def test_without_end_no_time_left_is_enough(keeping: Subject, ttl: float | None) -> None:
    """`min_ttl=math.inf` always loads, even if the entry never expires."""
    cache = keeping.cache
    await cache.set("k", "old", ttl=ttl)

    assert await cache.get_or_set("k", lambda: "new", ttl=ttl, min_ttl=math.inf) == "new"
    assert await cache.get_or_set("k", lambda: "newer", min_ttl=0) == "new"
    assert await cache.get_or_set("k", lambda: "newest", ttl=None, min_ttl=math.inf) == "newest"
    entry = await cache.get_entry("k")
    assert entry is not None
    assert entry[:2] == ("newest", math.inf)


@pytest.mark.parametrize("min_ttl", [120, math.inf])
async def test_concurrent_callers_each_get_their_own_min_ttl(
    keeping: Subject, min_ttl: float
) -> None:
    """The stored value that satisfies the first caller does not satisfy the second."""
    cache = keeping.cache
    await cache.set("k", "old", ttl=60)

    _, second = await asyncio.gather(
        cache.get_or_set("k", lambda: "new", min_ttl=1),
        cache.get_or_set("k", lambda: "new", min_ttl=min_ttl),
    )

    assert second == "new"


async def test_a_load_says_how_its_value_is_kept(keeping: Subject) -> None:
    """`Loaded` sets the time to live, adds tags, or prevents storing."""
    cache = keeping.cache

    loaded = await cache.get_or_set("k", lambda: Loaded(1, ttl=60, tags=("own",)), tags=["given"])
    passed = await cache.get_or_set("passed", lambda: Loaded(2, store=False))

    assert (loaded, passed) == (1, 2)
    assert pytest.approx(60, abs=keeping.elapsed) == await cache.ttl("k")
    assert not await cache.exists("passed")
    assert await cache.invalidate_tags("own") == 1
    await cache.get_or_set("k", lambda: Loaded(1, tags=("own",)), tags=["given"])
    assert await cache.invalidate_tags("given") == 1


async def test_tags_remove_every_key_that_bears_one(keeping: Subject) -> None:
    """Tags work with every kind of write and do not change values. A key with two tags counts once."""
    cache = keeping.cache
    await cache.set("a", b"bytes", tags=["red", "round"])
    await cache.add("b", {"n": 1}, tags=["red"])
    await cache.set_many({"c": 1, "d": 2}, tags=["round"])
    await cache.set("e", 1, tags=["green"])
    assert [b"bytes", {"n": 1}] == [await cache.get("a"), await cache.get("b")]

    assert await cache.invalidate_tags("red", "round") == 4

    assert ["e"] == [key async for key in cache.scan()]
    assert await cache.invalidate_tags("red", "none such") == 0
    assert await cache.namespace("inner").invalidate_tags("green") == 1


async def test_tags_go_with_the_value(keeping: Subject) -> None:
    """A new value has the new tags only; touch, persist and incr keep them."""
    cache = keeping.cache
    await cache.set_many({"a": 1, "b": 1, "c": 1}, tags=["old"])

    await cache.set("a", 2, tags=["new"])
    await cache.replace("b", 2)
    await cache.touch("c", 60)
    await cache.persist("c")
    assert await cache.incr("c") == 2

    assert await cache.invalidate_tags("old") == 1
    assert not await cache.exists("c")
    assert await cache.invalidate_tags("new") == 1
    assert await cache.get("b") == 2


async def test_an_invalidation_during_the_load_wins(keeping: Subject) -> None:
    """Invalidation also covers tags that the factory returns. Loads with other tags are stored."""
    cache = keeping.cache
    late, kept = Loader(Loaded("late", tags=("own",))), Loader("kept")
    early = Loader("early")
    async with asyncio.TaskGroup() as group:
        group.create_task(cache.get_or_set("early", early, tags=["given"]))
        group.create_task(cache.get_or_set("late", late))
        group.create_task(cache.get_or_set("kept", kept, tags=["other"]))
        for loader in (early, late, kept):
            await loader.started.wait()

        await cache.invalidate_tags("given", "own")
        for loader in (early, late, kept):
            loader.released.set()

    assert {"kept": "kept"} == await cache.get_many(["early", "late", "kept"])
    assert (early.count, late.count, kept.count) == (1, 1, 1)


# -- every cache ----------------------------------------------------------------------------------


async def test_absent_keys_give_the_default(every: Subject) -> None:
    """No operation reports an absent key as present."""
    cache = every.cache

    assert await cache.get("k") is None
    assert await cache.get("k", 5) == 5
    assert await cache.pop("k", 5) == 5
    assert not await cache.exists("k")
    assert not await cache.delete("k")
    assert await cache.get_many(KEYS) == {}
    assert await cache.size() == await cache.clear() == 0


async def test_concurrent_callers_share_one_load(every: Subject) -> None:
    """Single flight within the process."""
    loader = Loader()
    async with asyncio.TaskGroup() as group:
        callers = [group.create_task(every.cache.get_or_set("k", loader)) for _ in range(10)]
        await loader.started.wait()
        await turns()
        loader.released.set()

    assert ["loaded"] * 10 == [caller.result() for caller in callers]
    assert loader.count == 1


@pytest.mark.parametrize("old", ["old", LookupError("no row")])
async def test_a_refresh_does_not_take_an_earlier_load(every: Subject, old: object) -> None:
    """That load may have read the source before a change."""
    earlier = Loader(old)
    first = asyncio.ensure_future(every.cache.get_or_set("k", earlier))
    await earlier.started.wait()
    refresh = asyncio.ensure_future(every.cache.get_or_set("k", lambda: "new", min_ttl=math.inf))
    await turns()
    earlier.released.set()

    await asyncio.gather(first, return_exceptions=True)

    assert await refresh == "new"
    assert await every.cache.get("k", "new") == "new"


async def test_a_cancelled_caller_leaves_the_others_waiting(every: Subject) -> None:
    """The load continues even if the caller that started it is cancelled."""
    loader = Loader()
    callers = [asyncio.ensure_future(every.cache.get_or_set("k", loader)) for _ in range(3)]
    await loader.started.wait()
    await joined(3)

    callers[0].cancel()
    await turns()
    loader.released.set()
    results = await asyncio.gather(*callers, return_exceptions=True)

    assert isinstance(results[0], asyncio.CancelledError)
    assert results[1:] == ["loaded", "loaded"]
    assert (loader.count, loader.cancelled) == (1, 0)


async def test_the_last_caller_to_leave_ends_the_load(every: Subject) -> None:
    """A load without waiters is cancelled, and the next caller starts a new one."""
    first, second = Loader(), Loader()
    callers = [asyncio.ensure_future(every.cache.get_or_set("k", first)) for _ in range(2)]
    await first.started.wait()
    await joined(2)

    for caller in callers:
        caller.cancel()
    await asyncio.gather(*callers, return_exceptions=True)
    second.released.set()

    assert await every.cache.get_or_set("k", second) == "loaded"
    assert (first.cancelled, second.count) == (1, 1)


async def test_errors_reach_all_and_are_not_kept(every: Subject) -> None:
    """The next caller loads again."""
    loader = Loader(LookupError("gone"))
    callers = [asyncio.ensure_future(every.cache.get_or_set("k", loader)) for _ in range(3)]
    await loader.started.wait()
    await joined(3)

    loader.released.set()
    results = await asyncio.gather(*callers, return_exceptions=True)

    assert [LookupError] * 3 == [type(result) for result in results]
    assert loader.count == 1
    assert await every.cache.get_or_set("k", lambda: "fine") == "fine"


async def test_a_single_text_is_no_list_of_tags_of_a_load(keeping: Subject) -> None:
    """Its characters would be the tags, so an invalidation would miss the value."""
    with pytest.raises(CodecError, match="list of tags"):
        await keeping.cache.get_or_set("k", lambda: Loaded(1, tags=cast(Any, "red")))


@pytest.mark.parametrize("options", [{"tags": 5}, {"ttl": "soon"}])
async def test_a_load_with_invalid_options_does_not_hold_up_the_next(
    keeping: Subject,
    options: dict[str, Any],  # Any: wrong on purpose
) -> None:
    """Every exit of a load releases its lease, which would otherwise last ten seconds."""
    with pytest.raises((TypeError, ValueError)):
        await keeping.cache.get_or_set("k", lambda: Loaded("first", **options))

    async with asyncio.timeout(5):
        assert await keeping.cache.get_or_set("k", lambda: "next") == "next"


@pytest.mark.parametrize("write", ["set", "delete", "pop", "clear", "delete_many"])
async def test_who_comes_after_a_write_does_not_join_an_older_load(
    every: Subject, write: str
) -> None:
    """The older load may return the value from before the write."""
    cache, old, new = every.cache, Loader("old"), Loader("new")
    waiting = asyncio.ensure_future(cache.get_or_set("k", old))
    await old.started.wait()
    arguments = {"set": ("k", "written"), "clear": (), "delete_many": (["k"],)}.get(write, ("k",))

    await getattr(cache, write)(*arguments)
    new.released.set()
    async with asyncio.timeout(5):
        later = await cache.get_or_set("k", new)
    old.released.set()

    assert later in {"new", "written"}
    assert await waiting == "old"


async def test_what_is_no_tag_is_refused(every: Subject) -> None:
    """Invalid tags: a bare string, an empty tag, a number, a tag that is too long, too many tags."""
    for tags in ["red", [""], [1], ["x" * 257], [str(n) for n in range(65)]]:
        with pytest.raises(CodecError, match="tag"):
            await every.cache.set("k", 1, tags=tags)

        assert not await every.cache.exists("k")


async def test_a_single_text_is_no_list_of_keys(every: Subject) -> None:
    """A caller who passes a string does not mean its characters."""
    for keys in ["abc", b"abc"]:
        with pytest.raises(CodecError, match="list of keys"):
            await every.cache.get_many(keys)
        with pytest.raises(CodecError, match="list of keys"):
            await every.cache.delete_many(keys)


async def test_none_stands_for_no_tags_in_every_write(keeping: Subject) -> None:
    await keeping.cache.set("a", 1, tags=None)
    await keeping.cache.add("b", 2, tags=None)
    await keeping.cache.set_many({"c": 3}, tags=None)

    assert await keeping.cache.get_many(["a", "b", "c"]) == {"a": 1, "b": 2, "c": 3}


async def test_pairs_and_a_prefix_that_is_no_text_are_refused_with_a_remedy(every: Subject) -> None:
    with pytest.raises(CodecError, match=r"not list; for pairs, pass dict\(pairs\)"):
        await every.cache.set_many([("a", 1)])
    for prefix in (b"a", None, 5):
        with pytest.raises(ConfigError, match=r"prefix=.*must be text"):
            await anext(every.cache.scan(prefix))


async def test_a_value_is_no_factory(every: Subject) -> None:
    """Other caches accept a value here, so the error names the method to use."""
    with pytest.raises(TypeError, match="not int; to store a value itself, use add"):
        await every.cache.get_or_set("k", cast(Any, 5))  # Any: wrong on purpose


async def test_what_is_no_key_is_refused(every: Subject) -> None:
    """Reads reject an invalid key too, even if it equals a stored key."""
    await every.cache.set(1, "one")

    for key in [True, 1.0, None, ("a",), ["a"]]:
        for refuse in (every.cache.get, every.cache.delete, every.cache.exists, every.cache.ttl):
            with pytest.raises(CodecError):
                await refuse(key)
        with pytest.raises(CodecError):
            await every.cache.set(key, 1)


async def test_a_time_to_live_is_above_zero_and_finite(every: Subject) -> None:
    """A write with an invalid time to live stores nothing. Only None means no expiry."""
    for ttl in [0, -1, math.inf, "soon"]:
        with pytest.raises(ValueError, match="ttl="):
            await every.cache.set("k", 1, ttl=ttl)

        assert not await every.cache.exists("k")


# -- the cache that forgets -----------------------------------------------------------------------


async def test_the_null_cache_misses(forgetting: Subject) -> None:
    """Every read misses, and every write returns its result for an empty cache."""
    cache = forgetting.cache
    await cache.set("k", 1)

    assert await cache.get("k") is None
    assert await cache.add("k", 1)
    assert not await cache.replace("k", 1)
    assert not await cache.touch("k", 5)
    assert await cache.incr("k", 2, initial=3) == await cache.incr("k", 2, initial=3) == 5
    assert [key async for key in cache.scan()] == []
    assert await cache.get_or_set("k", lambda: 1) == 1
    assert await cache.get_or_set("k", lambda: 2) == 2
    assert (cache.stats().hits, cache.stats().entries) == (0, 0)


async def test_incr_without_an_initial_value_creates_no_key(every: Subject) -> None:
    with pytest.raises(KeyError):
        await every.cache.incr("n", initial=None)

    assert not await every.cache.exists("n")


async def test_incr_names_a_delta_that_it_cannot_add(every: Subject) -> None:
    for delta in [Decimal("1.5"), Fraction(1, 2), "1", None]:
        with pytest.raises(WrongTypeError, match=r"delta=.*: incr needs"):
            await every.cache.incr("n", delta)

        assert await every.cache.get("n") is None


async def test_incr_without_an_initial_value_changes_a_present_key(keeping: Subject) -> None:
    await keeping.cache.set("n", 0)

    assert 3 == await keeping.cache.incr("n", 3, initial=None)
    assert 2 == await keeping.cache.decr("n", initial=None)


async def test_a_number_beyond_64_bits_means_the_same_everywhere(keeping):
    cache = keeping.cache
    for options in ({"delta": 2**70}, {"delta": -(2**70)}, {"initial": 2**70}):
        with pytest.raises(WrongTypeError, match="64 bits"):
            await cache.incr("count", **options)
    assert not await cache.exists("count")
    await cache.set("kept", 1, ttl=2**70)
    assert await cache.get("kept") == 1


async def test_text_cannot_replace_an_integer_key_of_a_namespace(keeping):
    inner = keeping.cache.namespace("inner")
    await inner.set_many({1: "int", "\0one": "text"})

    with pytest.raises(CodecError, match="stand for an integer"):
        await inner.set("\x001", "text")

    assert await inner.get_many([1, "\0one"]) == {1: "int", "\0one": "text"}
