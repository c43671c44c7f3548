"""A decorated function keeps working when its cache fails, rejects or does not respond."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

import pytest

from cache import Loaded, SyncCache
from cache.decorator import cached
from cache.errors import (
    CodecError,
    NoQuorumError,
    OperationTimeoutError,
    UnavailableError,
)
from cache.features.entries.operations import DropEntry
from cache.features.loads.operations import BeginOwnLoad, EndLoad
from cache.testing.sim import run_simulation
from cache.values.keys import TAGS_MAX
from tests.unit.decorator.support import (
    UNAVAILABLE,
    World,
    counts,
    reading,
    turns,
)

MINUTE = 60.0


@pytest.mark.parametrize("error", [UNAVAILABLE, NoQuorumError(), OperationTimeoutError()])
@pytest.mark.parametrize("stale", [None, "1m"])
async def test_a_failing_cache_is_gone_without(
    host: World, error: Exception, stale: str | None
) -> None:
    """The function works on; each failure is counted."""
    read = reading(host, ttl="1m", stale=stale)
    host.backend.read_error = error

    assert [await read(), await read()] == ["it#1", "it#2"]
    assert counts(read.cache_info()) == {"misses": 2, "loads": 2, "failures": 2}

    host.backend.read_error = None
    assert [await read(), await read()] == ["it#3", "it#3"]


async def test_without_the_cache_callers_at_once_still_share_a_load(host: World) -> None:
    """The source is spared just when it would get every call."""
    read = reading(host)
    host.backend.read_error = UNAVAILABLE
    host.source.open.clear()

    calls = [asyncio.ensure_future(read()) for _ in range(50)]
    await turns()
    calls[0].cancel()
    await turns()
    host.source.open.set()

    assert await asyncio.gather(*calls[1:]) == ["it#1"] * 49


async def test_what_is_invalidated_is_not_joined_when_the_cache_fails(host: World) -> None:
    """Also without the cache, who comes later gets what was loaded later."""
    read = reading(host)
    host.backend.read_error = UNAVAILABLE
    host.source.open.clear()
    first = asyncio.ensure_future(read())
    await turns()

    await read.invalidate()
    second = asyncio.ensure_future(read())
    await turns()
    host.source.open.set()

    assert [await first, await second] == ["it#1", "it#2"]


async def test_a_value_that_cannot_be_stored_is_given_all_the_same(host: World) -> None:
    """The function is not called a second time for it."""
    read = reading(host)
    host.backend.load_error = OperationTimeoutError()

    assert await read() == "it#1"
    assert counts(read.cache_info()) == {"misses": 1, "loads": 1, "failures": 1}


@pytest.mark.parametrize("error", [UNAVAILABLE, OperationTimeoutError("mine")])
async def test_an_error_of_the_function_is_not_one_of_the_cache(
    here: World, error: Exception
) -> None:
    """It may use another cache, which fails: its error is given on, to all who wait, and it runs once."""
    read = reading(here)
    here.source.error = error

    results = await asyncio.gather(read(), read(), return_exceptions=True)

    assert list(results) == [error, error]
    assert counts(read.cache_info()) == {"misses": 2, "loads": 1, "errors": 1}


async def test_a_caller_error_of_the_cache_is_raised(host: World) -> None:
    """A value that cannot be stored by its kind is a mistake to be seen."""
    read = reading(host)
    host.backend.read_error = CodecError("no")

    with pytest.raises(CodecError):
        await read()


async def test_failures_are_logged_once_a_minute(
    host: World, caplog: pytest.LogCaptureFixture
) -> None:
    """Thousands of calls may fail in a second; arguments are not in the log."""
    read = reading(host, clock=host.clock)
    host.backend.read_error = UnavailableError("of read:secret")
    with caplog.at_level(logging.WARNING, "cache.decorator"):
        for _ in range(10):
            await read("secret")
        await host.pass_time(MINUTE)
        await read("secret")

    messages = [record.getMessage() for record in caplog.records]
    assert len(messages) == 2
    assert messages[1].endswith("read error=UnavailableError failures=12")  # With one probe.
    assert "secret" not in "".join(messages)


def test_the_wait_for_a_silent_cache_is_bounded() -> None:
    """One second by default (virtual time), then the function; the wait is counted as a failure."""

    async def scenario(_: object) -> None:
        here = World("host")
        read, patient = reading(here), reading(here, timeout="1h")
        here.backend.is_silent = True
        loop = asyncio.get_running_loop()

        began_at = loop.time()
        assert await read() == "it#1"
        assert loop.time() - began_at == pytest.approx(1.0)
        assert counts(read.cache_info()) == {"misses": 1, "loads": 1, "failures": 1}

        call = loop.create_task(patient())
        await turns()
        call.cancel()  # It reaches what waits inside the cache.
        with pytest.raises(asyncio.CancelledError):
            await call

    run_simulation(1, scenario)


async def test_invalidate_does_not_hide_a_failure(host: World) -> None:
    """The old value may still be there: the caller has to know."""
    host.backend.errors[DropEntry] = UNAVAILABLE

    with pytest.raises(UnavailableError):
        await reading(host).invalidate()


@pytest.mark.parametrize("refused", [BeginOwnLoad, EndLoad])
async def test_refresh_does_not_hide_a_failure(host: World, refused: type) -> None:
    read = reading(host)
    host.backend.errors[refused] = UNAVAILABLE

    with pytest.raises(UnavailableError):
        await read.refresh()
    assert read.cache_info().failures == 1


async def test_a_call_goes_without_a_cache_that_refuses_the_lease(host: World) -> None:
    read = reading(host)
    host.backend.errors[BeginOwnLoad] = UNAVAILABLE

    assert await asyncio.gather(read(), read()) == ["it#1"] * 2
    assert counts(read.cache_info()) == {"misses": 2, "loads": 1, "failures": 2}


@pytest.mark.parametrize("tags", [["all"], []])
async def test_invalidate_all_outdates_a_load_without_the_cache(
    host: World, tags: list[str]
) -> None:
    read, host.backend.read_error = reading(host, tags=tags), UNAVAILABLE
    host.source.open.clear()
    first = asyncio.ensure_future(read())
    await turns()

    await read.invalidate_all()
    host.source.open.set()

    assert (await read(), await first) == ("it#2", "it#1")


@pytest.mark.parametrize("name", ["", "x" * 70_000, "\ud800"], ids=["empty", "long", "surrogate"])
async def test_an_argument_that_makes_an_unusable_tag_skips_the_cache(
    here: World, name: str
) -> None:
    read = reading(here, tags=["{name}"])
    blocking = SyncCache.open("local://").cached(key="{n}", tags=["{n}"])(lambda n: n)

    assert [await read(name), await read(name), blocking(name)] == [f"{name}#1", f"{name}#2", name]
    assert read.cache_info().failures == 2


def drain(numbers: list[int], *, options: dict[str, int]) -> int:
    return numbers.pop() + options.pop("extra", 0)


@pytest.mark.parametrize("is_blocking", [False, True])
async def test_a_function_that_changes_its_arguments_is_stored_under_their_key(
    here: World, is_blocking: bool
) -> None:
    total: Any = cached(SyncCache(here.cache) if is_blocking else here.cache)(drain)

    for _ in range(2):
        result = total([1, 2], options={"extra": 10})
        assert 12 == (result if is_blocking else await result)
    assert 1 == total.cache_info().loads


async def test_a_result_with_too_many_tags_is_returned_and_counted(here: World) -> None:
    def page(rows: int) -> Loaded[int]:
        return Loaded(rows, tags=tuple(f"row:{row}" for row in range(rows)))

    read = cached(here.cache)(page)
    blocking = SyncCache.open("local://").cached()(page)
    rows = TAGS_MAX + 1

    assert [await read(rows), await read(rows), blocking(rows)] == [rows] * 3
    assert (read.cache_info().failures, blocking.cache_info().failures) == (2, 1)
