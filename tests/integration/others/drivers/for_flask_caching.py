"""Flask-Caching's tests of backends, views, templates and memoized functions."""

import math
import sys
from pathlib import Path
from types import SimpleNamespace

import flask
import pytest
import redis
from target import IS_REDIS, URL

from cache import SyncCache

sys.path.insert(0, "tests")
import test_backend_cache
from conftest import cache, hash_method  # noqa: F401
from test_cache import *
from test_memoize import *
from test_templates import *
from test_view import *

del globals()["test_cache_unlink"]  # It starts its own Redis server.
server = redis.from_url(URL) if IS_REDIS else SyncCache.shared(URL)


@pytest.fixture
def app():
    server.flushdb() if IS_REDIS else server.clear()
    made = flask.Flask(__name__, template_folder=Path("tests").resolve())
    kind = "RedisCache" if IS_REDIS else "cache.integrations.flask.Cache"
    made.config.update(TESTING=True, CACHE_TYPE=kind, CACHE_URL=URL, CACHE_REDIS_URL=URL)
    return made


@pytest.fixture
def clock():
    def advance(seconds):
        for key in list(server.scan_iter() if IS_REDIS else server.scan()):
            left = server.pttl(key) / 1000 if IS_REDIS else server.ttl(key) or 0
            if 0 < left <= seconds:
                server.delete(key)
            elif 0 < left < math.inf and IS_REDIS:
                server.pexpire(key, int((left - seconds) * 1000))
            elif 0 < left < math.inf:
                server.touch(key, left - seconds)

    return SimpleNamespace(advance=advance)


class TestBackend(test_backend_cache.GenericCacheTests):
    @pytest.fixture
    def c(self, request):
        return request.getfixturevalue("cache").cache
