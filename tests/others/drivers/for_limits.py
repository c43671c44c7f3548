"""The tests of limits for storages, strategies and threads."""

import pytest
from limits.storage import RedisStorage
from target import IS_REDIS, URL

from cache.integrations.limits import Storage
from tests import utils

URI, KIND = (URL, RedisStorage) if IS_REDIS else (f"cachegrid+{URL}", Storage)
ONE = pytest.mark.parametrize(("uri", "args", "fixture"), [(URI, {}, None)], ids=["one"])
utils.all_storage = utils.moving_window_storage = utils.sliding_window_counter_storage = ONE

from tests.integration.test_concurrency import TestConcurrency  # noqa: F401
from tests.test_storage import TestConcreteStorages
from tests.test_strategy import *

TestConcreteStorages.pytestmark = [ONE]


@pytest.fixture(autouse=True)
def expected_instance():
    KIND(URI).reset()
    return KIND
