"""The `timeout` of `cached` limits each request to a cluster, and never a load. Time is virtual."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import patch

import pytest

from cache.cluster.loads.owner import WAIT_SECONDS
from cache.errors import CodecError, NoQuorumError, OperationTimeoutError, UnavailableError
from cache.local import LocalCache
from cache.testing import TestCluster, cluster_test
from tests.integration.inside import node_of, run_on
from tests.unit.decorator.support import AlwaysMissing

KEY = "user:ada"
TIMEOUT = 0.1
LATENCY = 0.05


class Source:
    """A function that counts its calls, and waits until it is released."""

    def __init__(self) -> None:
        self.released = asyncio.Event()
        self.load_count = 0

    async def read(self, name: str) -> str:
        self.load_count += 1
        await self.released.wait()
        return name

    def cached_on(self, cluster: TestCluster, index: int) -> Any:  # Any: a cached function
        users = AlwaysMissing(node_of(cluster, index).map("users"))
        return users.cached(key="user:{name}", timeout=TIMEOUT)(self.read)


async def _members(cluster: TestCluster) -> tuple[int, int]:
    """Return the key's owner and another member."""
    owner = await cluster.owner_of(node_of(cluster, 0).map("users").partition_of(KEY))
    return owner, (owner + 1) % 3


def _start(
    cluster: TestCluster, index: int, function: Callable[[str], Awaitable[object]]
) -> asyncio.Future[Any]:
    return asyncio.ensure_future(run_on(cluster, index, lambda: function("ada")))


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_hung_owner_delays_a_load_by_the_timeout(cluster: TestCluster) -> None:
    owner, caller = await _members(cluster)
    source = Source()
    source.released.set()
    read = source.cached_on(cluster, caller)
    await cluster.pause(owner)

    call = _start(cluster, caller, read)
    await cluster.sleep(TIMEOUT + LATENCY)

    assert call.result() == "ada"
    assert (1, 1) == (source.load_count, read.cache_info().failures)
    await cluster.resume(owner)


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_lease_that_is_granted_after_the_timeout_is_released(cluster: TestCluster) -> None:
    """`refresh` begins with the request for the lease, and raises because the old value stays."""
    owner, caller = await _members(cluster)
    source = Source()
    source.released.set()
    read = source.cached_on(cluster, caller)
    await cluster.pause(owner)

    refresh = _start(cluster, caller, read.refresh)
    await cluster.sleep(TIMEOUT + LATENCY)

    assert isinstance(refresh.exception(), UnavailableError)
    await cluster.resume(owner)
    call = _start(cluster, caller, read)
    await cluster.sleep(LATENCY)
    assert (True, 1) == (call.done(), read.cache_info().failures)


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_hung_owner_delays_a_result_by_the_timeout(cluster: TestCluster) -> None:
    """All calls that share the load get its result."""
    owner, caller = await _members(cluster)
    source = Source()
    read = source.cached_on(cluster, caller)
    calls = asyncio.gather(_start(cluster, caller, read), _start(cluster, caller, read))
    await cluster.sleep(LATENCY)
    await cluster.pause(owner)

    source.released.set()
    await cluster.sleep(TIMEOUT + LATENCY)

    assert list(calls.result()) == ["ada", "ada"]
    assert (1, 1) == (source.load_count, read.cache_info().failures)
    await cluster.resume(owner)


@cluster_test("simulated", size=3, partition_count=8)
async def test_the_warning_about_a_late_result_names_the_timeout(cluster: TestCluster) -> None:
    owner, caller = await _members(cluster)
    source = Source()
    call = _start(cluster, caller, source.cached_on(cluster, caller))
    await cluster.sleep(LATENCY)
    await cluster.pause(owner)

    with patch("cache.unusable_values.logger") as logger:
        source.released.set()
        await call

    assert "no response from the cache within 0.1 s" == str(logger.warning.call_args.args[-1])
    await cluster.resume(owner)


@cluster_test("simulated", size=3, partition_count=8)
async def test_the_timeout_limits_neither_a_load_nor_the_wait_for_it(cluster: TestCluster) -> None:
    source = Source()
    reads = [source.cached_on(cluster, index) for index in range(3)]
    calls = asyncio.gather(*(_start(cluster, index, reads[index]) for index in [0, 1, 2] * 2))

    await cluster.sleep(3 * WAIT_SECONDS)
    source.released.set()

    assert await calls == ["ada"] * 6
    assert (1, [0, 0, 0]) == (source.load_count, [read.cache_info().failures for read in reads])


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_function_does_not_pass_the_timeout_to_its_own_requests(
    cluster: TestCluster,
) -> None:
    owner, caller = await _members(cluster)
    users = node_of(cluster, caller).map("users")

    @LocalCache[str]().cached(key="{name}", timeout=TIMEOUT)
    async def read(name: str) -> Any:
        return await users.get_or_set(KEY, lambda: name)

    await cluster.pause(owner)
    call = _start(cluster, caller, read)
    await cluster.sleep(3 * TIMEOUT)

    assert not call.done()
    await cluster.resume(owner)
    assert await call == "ada"


@cluster_test("simulated", size=3, partition_count=8)
async def test_each_refresh_that_shares_an_unstored_load_raises(cluster: TestCluster) -> None:
    """A plain call that shares the load still gets the value."""
    owner, caller = await _members(cluster)
    source = Source()
    read = source.cached_on(cluster, caller)

    async def refresh_twice(name: str) -> object:
        return await asyncio.gather(read.refresh(name), read.refresh(name), return_exceptions=True)

    refreshes, call = [_start(cluster, caller, one) for one in (refresh_twice, read)]
    await cluster.sleep(LATENCY)
    await cluster.pause(owner)

    source.released.set()
    await cluster.sleep(TIMEOUT + LATENCY)

    assert [OperationTimeoutError] * 2 == [type(error) for error in refreshes.result()]
    assert ("ada", 1) == (call.result(), source.load_count)
    await cluster.resume(owner)


@cluster_test("simulated", size=3, partition_count=8, replica_count=3)
async def test_a_refresh_whose_write_is_confirmed_late_reports_an_unknown_outcome(
    cluster: TestCluster,
) -> None:
    """The owner has stored the value and waits for a backup, so a `RejectedError` would be wrong."""
    owner, backup = await _members(cluster)
    source = Source()
    refresh = _start(cluster, owner, source.cached_on(cluster, owner).refresh)
    await cluster.sleep(LATENCY)
    await cluster.pause(backup)

    source.released.set()
    await cluster.sleep(TIMEOUT + LATENCY)
    await cluster.resume(backup)

    assert "ada" == await cluster.member(owner).map("users").get(KEY)
    assert isinstance(refresh.exception(), OperationTimeoutError)


@cluster_test("simulated", size=3, partition_count=8, replica_count=3)
async def test_a_refresh_whose_removal_is_confirmed_late_reports_an_unknown_outcome(
    cluster: TestCluster,
) -> None:
    owner, backup = await _members(cluster)
    users, released = node_of(cluster, owner).map("users"), asyncio.Event()
    await cluster.member(owner).map("users").set(KEY, "old")

    @users.cached(key="user:{name}", timeout=TIMEOUT, skip_none=True)
    async def find(name: str) -> None:
        await released.wait()

    refresh = _start(cluster, owner, find.refresh)
    await cluster.sleep(LATENCY)
    await cluster.pause(backup)
    released.set()
    await cluster.sleep(TIMEOUT + LATENCY)
    await cluster.resume(backup)

    assert await cluster.member(owner).map("users").get(KEY) is None
    assert isinstance(refresh.exception(), OperationTimeoutError)


@cluster_test("simulated", size=1, partition_count=8)
async def test_only_a_refresh_raises_for_a_shared_unstorable_result(cluster: TestCluster) -> None:
    """It makes no difference which of the two callers began the load."""
    unstorable, released = object(), asyncio.Event()

    @node_of(cluster, 0).map("users").cached(key="user:{name}")
    async def read(name: str) -> Any:
        await released.wait()
        return unstorable

    for first, second in ((read, read.refresh), (read.refresh, read)):
        released.clear()
        calls = []
        for function in (first, second):
            calls.append(_start(cluster, 0, function))
            await cluster.sleep(LATENCY)
        released.set()
        await asyncio.wait(calls)

        call, refresh = calls if first is read else calls[::-1]
        assert isinstance(refresh.exception(), CodecError)
        assert unstorable is call.result()
    assert read.cache_info().loads == 3, "only the later refresh shares no load"


@cluster_test("simulated", size=2, partition_count=8, replica_count=2, write_quorum=2)
async def test_a_rejected_result_is_a_failure_that_refresh_raises(cluster: TestCluster) -> None:
    source = Source()
    source.released.set()
    read = source.cached_on(cluster, 0)
    await cluster.kill(1)
    await cluster.sleep(30)

    assert await _start(cluster, 0, read) == "ada"
    with pytest.raises(NoQuorumError):
        await _start(cluster, 0, read.refresh)

    assert (2, 2) == (source.load_count, read.cache_info().failures)
