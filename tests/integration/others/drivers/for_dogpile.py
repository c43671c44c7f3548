"""The tests that dogpile.cache ships for backends, serializers and mutexes."""

import tomllib
from pathlib import Path

from dogpile.cache import register_backend
from dogpile.testing import fixtures
from target import IS_REDIS, URL

project = tomllib.loads((Path(__file__).parents[4] / "pyproject.toml").read_text())["project"]
register_backend("cachegrid", *project["entry-points"]["dogpile.cache"]["cachegrid"].split(":"))
CONFIG = {"arguments": {"url": URL, **({"distributed_lock": True} if IS_REDIS else {})}}


class Target:
    backend = "dogpile.cache.redis" if IS_REDIS else "cachegrid"
    config_args = CONFIG


class TestBackend(Target, fixtures._GenericSerializerTestSuite, fixtures._GenericBackendTestSuite):
    pass


class TestMutex(Target, fixtures._GenericMutexTestSuite):
    pass
