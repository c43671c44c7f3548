"""A store stays within its limit and its policies, and eviction spares what is used."""

import asyncio
import time

import pytest

import cache
from cache import CodecError, ConfigError, SyncCache
from cache.cluster import MapPolicy
from cache.integrations.rate import SyncLimiter
from tests.integration.host.workers import until

LIMIT = "&limits.memory_bytes_max="
MIB = 1 << 20


def bytes_of_rows(folder):
    """Return the size of the files that grow with the entries."""
    paths = [*folder.rglob("*.sqlite*"), *folder.rglob("large/*")]
    return sum(path.stat().st_blocks * 512 for path in paths)


@pytest.mark.parametrize("size", [20, 1000, 3000, 100_000])
def test_the_files_stay_near_the_limit(url, folder, size):
    with SyncCache.open(f"{url}{LIMIT}8MiB") as shop:
        count = max(1, 25_000 // (size + 150))
        for batch in range(500):
            shop.set_many({f"{batch}:{number}": bytes(size) for number in range(count)})

        assert 4 * MIB < bytes_of_rows(folder) < 12 * MIB
        assert shop.stats().evictions > 0


def test_eviction_spares_what_is_read_or_counted(url):
    with SyncCache.open(f"{url}{LIMIT}8MiB") as shop:
        attempts = SyncLimiter(shop, "5/1h", name="logins")
        shop.set("session", {"user": 1})
        allowed = 0
        for number in range(3000):
            shop.set(f"page:{number}", bytes(10_000))
            if number % 10 == 0:
                allowed += attempts.hit("user").allowed
                assert number // 10 + 1 == shop.incr("visits")
                assert {"user": 1} == shop.get("session")

        assert 5 == allowed
        assert shop.size() < 1000


def test_a_value_over_the_limit_is_refused_and_evicts_nothing(url):
    with SyncCache.open(f"{url}{LIMIT}16MiB") as shop:
        shop.set_many({f"key{number}": number for number in range(2000)})

        with pytest.raises(CodecError, match=r"memory_bytes_max"):
            shop.set("key1", bytes(20_000_000))

        assert (2000, 1) == (shop.size(), shop.get("key1"))


def test_expired_entries_give_their_memory_to_later_ones(url, folder):
    with SyncCache.open(url) as shop:
        sizes = []
        for round_ in range(6):
            items = {f"{round_}:{number}": bytes(2000) for number in range(5000)}
            shop.set_many(items, ttl=0.3)
            until(lambda items=items: not shop.get_many(items))
            sizes.append(bytes_of_rows(folder))

        assert max(sizes) < 48 * MIB  # One round takes 22, and the write-ahead logs 18.
        assert 0 == shop.size()


def lapse_locks(shop):
    for number in range(12_000):
        shop.lock(f"job:{number}", lease=0.1, renew=False).acquire()


def invalidate_beside_loads(shop, depth=0):
    if depth < 40:
        return shop.get_or_set(f"load:{depth}", lambda: invalidate_beside_loads(shop, depth + 1))
    return [shop.invalidate_tags(f"{number:0200}") for number in range(600)]


def write_beside_a_reader(shop):
    with shop.events():
        for number in range(400):
            shop.set(f"page:{number % 40}", bytes(10_000))


@pytest.mark.parametrize("work", [lapse_locks, invalidate_beside_loads, write_beside_a_reader])
def test_the_records_of_features_leave_the_limit_to_the_entries(url, work):
    items = {f"key:{number}": number for number in range(3000)}

    with SyncCache.open(f"{url}{LIMIT}2MiB") as shop:
        work(shop)

        until(lambda: shop.set_many(items) or shop.get_many(items) == items)


def fill(shop):
    for number in range(1500):
        shop.set(f"page:{number}", bytes(10_000))
    return shop.size()


def test_a_script_adopts_the_limit_of_the_workers_while_they_live(start):
    worker, script = start(f"{LIMIT}4MiB"), start()
    worker.get("key")
    assert script.run(fill) < 400

    worker.kill()

    until(lambda: script.run(fill) == 1500)


def test_the_limit_of_the_newest_process_holds_for_all(start):
    old = start(f"{LIMIT}4MiB")
    assert old.run(fill) < 400

    start(f"{LIMIT}64MiB").get("key")

    until(lambda: old.run(fill) == 1500)


def test_a_script_adopts_the_policies_of_the_workers(start):
    start(maps={"sh*": MapPolicy(ttl="1h", max_entries=100)}).get("key")
    script = start()

    assert 90 <= script.run(fill) <= 100
    assert 3500 < script.ttl("page:1499") <= 3600


def test_max_bytes_bounds_one_map_and_spares_the_others(url):
    with (
        SyncCache.open(url, maps={"shop": MapPolicy(max_bytes=MIB)}) as shop,
        SyncCache.open(url.replace("/shop?", "/shop/other?")) as other,
    ):
        assert 1500 == fill(other)
        assert 50 < fill(shop) < 105
        assert 1500 == other.size()


def test_max_idle_keeps_only_what_is_read(url):
    with SyncCache.open(url, maps={"shop": MapPolicy(max_idle=2)}) as shop:
        shop.set_many({"read": 1, "unread": 2})
        ends_at = time.monotonic() + 3
        until(lambda: shop.get("read") != 1 or time.monotonic() > ends_at)

        assert {"read": 1} == shop.get_many(["read", "unread"])


def test_a_new_max_idle_applies_to_existing_entries(start):
    old = start()
    old.set("session", 1)
    assert 1 == old.get("session")

    start(maps={"shop": MapPolicy(max_idle=1)}).start()

    until(lambda: old.size() == 0)
    assert old.get("session") is None


async def test_a_burst_of_loads_stores_every_result(url):
    all_begun = asyncio.Barrier(5000)
    async with cache.open(url) as shop:

        @shop.cached(key="item:{number}", ttl="1h")
        async def item(number: int) -> int:
            await all_begun.wait()
            return number

        assert list(range(5000)) == await asyncio.gather(*map(item, range(5000)))
        assert 5000 == await shop.size()


@pytest.mark.parametrize("option", ["member_quorum", "min_members", "write_quorum", "read_quorum"])
def test_a_quorum_that_one_host_cannot_reach_is_refused(url, option):
    with pytest.raises(ConfigError, match=option):
        cache.open(f"{url}&{option}=2")
