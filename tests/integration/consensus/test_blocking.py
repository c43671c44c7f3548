"""Blocking code has every consistent structure."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import cache

pytestmark = pytest.mark.smoke


@pytest.fixture(params=["one host", "raft"])
def shop(request, tmp_path):
    url = f"cluster://siblings/shop?directory={tmp_path}/run&data_dir={tmp_path}/data"
    if request.param == "raft":
        url = "cluster://127.0.0.1:0/shop?consistent.expected_size=1&preset=local"
    with cache.SyncCache.open(url) as opened:
        yield opened


def test_values_numbers_and_streams(shop):
    flags, seats = shop.consistent.map("flags"), shop.consistent.counter("seats")
    ids, audit = shop.consistent.ids("orders", block=2), shop.consistent.log("audit")

    with ThreadPoolExecutor(4) as pool:
        assert [*range(1, 21)] == sorted(pool.map(lambda _: seats.add(1), range(20)))
        assert 20 == len(set(pool.map(lambda _: ids.next(), range(20))))
    assert flags.set("dark", True) > 0
    assert [("dark", True)] == list(flags.items())
    assert next(flags.watch("dark")).value is True
    audit.append_many(["a", "b"])
    assert "b" == next(audit.subscribe(offset=1)).value


def test_a_block_holds_its_permits_until_it_ends(shop):
    exports = shop.consistent.semaphore("exports", permits=3)

    with pytest.raises(LookupError), exports.held(2):
        raise LookupError(exports.available())
    with exports.held(2), shop.consistent.election("scheduler").led("a"):
        assert 1 == exports.available()
        assert "a" == shop.consistent.election("scheduler").leader().value
    with shop.consistent.lock("ada") as token:
        assert token > 0

    assert 3 == exports.available()


def test_an_unknown_structure_is_named(shop):
    with pytest.raises(AttributeError, match="no consistent structure 'countr'"):
        shop.consistent.countr("seats")
