import os

from fastapi_cache import FastAPICache
from fastapi_cache.backends.redis import RedisBackend
from fastapi_cache.decorator import cache
from redis.asyncio import Redis

FastAPICache.init(RedisBackend(Redis.from_url(os.environ["QUEUE_URL"])), prefix="api")
calls = []


@cache(expire=600, namespace="prices")
async def price():
    calls.append(1)
    return len(calls)


async def once(number):
    assert [number, number] == [await price(), await price()]
    await FastAPICache.clear("prices")
