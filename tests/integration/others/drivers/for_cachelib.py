"""The tests that cachelib runs on all its backends."""

import sys

import cachelib
import redis
from target import IS_REDIS, URL

from cache.integrations.cachelib import Cache

sys.path.insert(0, "tests")
import test_redis_cache as theirs


class TestBackend(*theirs.TestRedisCache.__bases__):
    def cache_factory(self, **options):
        made = (
            cachelib.RedisCache(redis.from_url(URL), **options)
            if IS_REDIS
            else Cache(URL, **options)
        )
        made.clear()
        return made
