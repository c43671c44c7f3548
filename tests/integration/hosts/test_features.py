"""The features whose code or state is in a worker, and not in its host's member."""

import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from cache import ConfigError, StoreConfig, SyncCache, UnknownProcessorError
from cache.cluster import NearCache
from cache.testing import RecordingStore
from tests.integration.host.workers import until
from tests.integration.hosts.conftest import is_settled

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses"),
]

KEYS = [f"key{number}" for number in range(20)]


def is_refused(shop, key):
    try:
        shop.set(key, "past the database")
    except ConfigError as error:
        return "writes to a database" in str(error)
    return False


def test_no_host_lets_a_script_write_past_the_database_of_another_hosts_worker(hosts, start):
    first, second = hosts(2)
    watcher, _ = start(first.url, second.url)
    until(lambda: watcher.run(is_settled, 2))
    database = RecordingStore()
    stores = {"shop": StoreConfig(store=database)}

    with SyncCache(first.url, stores=stores) as worker, SyncCache(second.url) as script:
        until(lambda: all(is_refused(script, key) for key in KEYS))
        worker.set_many(dict.fromkeys(KEYS, 1))

        assert database.rows == script.get_many(KEYS) == dict.fromkeys(KEYS, 1)
        with pytest.raises(UnknownProcessorError, match="register_processor"):
            script.execute("key0", "absent")


def test_the_threads_of_a_worker_share_a_near_cache_that_follows_other_hosts(hosts, start):
    first, second = hosts(2)
    _, writer = start(first.url, second.url)
    until(lambda: writer.run(is_settled, 2))

    def count(key):
        for _ in range(20):
            assert shop.incr(key) == shop.get(key) == shop.get(key)

    with SyncCache(first.url, near_cache=NearCache(staleness_bound=0.1)) as shop:
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(count, KEYS))
        assert shop.stats().near_hits > 20

        writer.clear()
        until(lambda: not any(map(shop.exists, KEYS)))
