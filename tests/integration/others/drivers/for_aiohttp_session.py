"""The tests of aiohttp-session's Redis storage, except those of its constructor."""

import pytest
from redis.asyncio import from_url
from target import IS_REDIS, URL

import cache
from cache.integrations.aiohttp_session import Storage
from cache.integrations.stored import digest
from tests import test_redis_storage as theirs

OMITTED = ("create_pool", "not_redis", "aioredis")
for name, function in vars(theirs).items():
    if name.startswith("test_") and not any(word in name for word in OMITTED):
        globals()[name] = function


class Inspector:
    """Lets the tests read and write stored sessions by their Redis keys."""

    def __init__(self, opened):
        self.cache = opened

    def __getattr__(self, name):
        method = getattr(self.cache.namespace("AIOHTTP_SESSION"), name)
        return lambda key, *rest: method(digest(key.removeprefix("AIOHTTP_SESSION_")), *rest)


@pytest.fixture
async def redis():
    async with from_url(URL) if IS_REDIS else cache.open(URL) as opened:
        yield opened if IS_REDIS else Inspector(opened)


if not IS_REDIS:
    theirs.RedisStorage = lambda inspector, **options: Storage(inspector.cache, **options)
