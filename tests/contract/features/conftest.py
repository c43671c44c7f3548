"""The caches that have every feature: in a process, on a host and as a member; async and blocking."""

import asyncio

import pytest

import cache
from tests.contract.blocking import InThreads

URLS = {
    "local": "local://",
    "host": "cluster://siblings/features?directory={folder}",
    "member": "cluster://127.0.0.1:0/features?preset=local&partitions=16&leave_timeout=0.5",
}


@pytest.fixture(params=URLS)
def backend(request):
    return request.param


@pytest.fixture
def url(backend, tmp_path):
    return URLS[backend].format(folder=tmp_path)


@pytest.fixture(params=["async", "blocking"])
def driver(request):
    return request.param


@pytest.fixture
async def open_shop(url, driver):
    """Returns a cache that no call has opened yet."""
    made = []

    def open_shop(**options):
        is_async = driver == "async"
        made.append(
            cache.open(url, **options)
            if is_async
            else InThreads(cache.SyncCache.open(url, **options))
        )
        return made[-1]

    yield open_shop
    for one in made:
        await one.close()


@pytest.fixture
def whole(open_shop):
    return open_shop()


@pytest.fixture(params=["whole", "namespace"])
def shop(request, whole):
    return whole if request.param == "whole" else whole.namespace("inner")


async def listed(items):
    return [item async for item in items]


async def take(stream, count):
    return [await anext(stream) for _ in range(count)]


async def until(condition):
    """Wait until an async function returns something true."""
    async with asyncio.timeout(10):
        while not await condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
