"""Blocking code has every consistent structure."""

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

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


def test_a_thread_releases_its_own_permits_and_does_not_wait_for_itself(shop):
    exports = shop.consistent.semaphore("exports", permits=4)
    election = shop.consistent.election("scheduler")
    exports.acquire(1)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(exports.acquire, 3).result()

    exports.release()

    assert (exports.available(), exports.permits) == (1, 4)
    with election.led(), pytest.raises(cache.RejectedError, match="wait for itself"):
        election.campaign()


@contextmanager
def interrupted(event):
    """Raise at the first "call" or "return" of the function in which a blocking caller waits."""

    def hook(frame, seen, _):
        if (seen, frame.f_code.co_name) == (event, "wait_for"):
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):  # noqa: PT012
        sys.setprofile(hook)
        yield


@pytest.mark.parametrize("event", ["call", "return"])
def test_an_interrupted_call_holds_nothing_and_skips_nothing(shop, event):
    exports, audit = shop.consistent.semaphore("exports", permits=1), shop.consistent.log("audit")
    audit.append_many(["a", "b"])
    records = audit.subscribe(offset=0)

    with interrupted(event):
        exports.acquire()
    with interrupted(event):
        next(records)

    with exports.held(wait=20):
        assert [next(records).value, next(records).value] == ["a", "b"]


def test_a_lock_has_held_and_the_groups_have_info(shop):
    with shop.consistent.lock("ada").held(wait="10s"):
        assert shop.consistent.lock("ada").locked()
    assert not shop.consistent.lock("ada").locked()
    assert "main" in shop.consistent.info()


@pytest.mark.slow
async def test_a_holder_whose_loop_has_stood_learns_of_its_loss_at_its_first_look(tmp_path):
    url = f"cluster://siblings/shop?directory={tmp_path}/run&data_dir={tmp_path}/data"
    async with cache.open(url) as shop:
        for lock in (shop.node.consistent.lock("ada", lease=2), shop.lock("ada", lease=2)):
            token = await lock.acquire()
            assert not token.lost.is_set()
            deadline = time.monotonic() + 30
            while not token.lost.is_set():  # The loop gets no turn.
                assert time.monotonic() < deadline
