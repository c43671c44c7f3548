"""The tests of limits for storages, strategies and threads."""

import time
from types import SimpleNamespace

import pytest
from limits.storage import RedisStorage
from target import IS_REDIS, URL

from cache.integrations.limits import Storage
from tests import utils

URI, KIND = (URL, RedisStorage) if IS_REDIS else (f"cachegrid+{URL}", Storage)
ONE = pytest.mark.parametrize(("uri", "args", "fixture"), [(URI, {}, None)], ids=["one"])
utils.all_storage = utils.moving_window_storage = utils.sliding_window_counter_storage = ONE

from tests.integration.test_concurrency import TestConcurrency
from tests.test_storage import TestConcreteStorages
from tests.test_strategy import *

TestConcreteStorages.pytestmark = [ONE]


@pytest.fixture(autouse=True)
def expected_instance():
    KIND(URI).reset()
    return KIND


@pytest.fixture(autouse=True)
def one_window(request, monkeypatch):
    """Stop the storage's clock for the tests of threads, because a new minute rightly allows a sixth hit."""
    if request.cls is TestConcurrency:
        now = time.time()
        monkeypatch.setattr("cache.integrations.limits.time", SimpleNamespace(time=lambda: now))
