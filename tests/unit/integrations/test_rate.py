"""The rate limiter, in one process and in a simulated cluster."""

from __future__ import annotations

import asyncio
import math
from concurrent.futures import ThreadPoolExecutor
from random import Random
from threading import Barrier

import pytest

from cache import ConfigError, SyncCache, ValueType
from cache import open as open_cache
from cache.features.sliding_window import SLOT_COUNT, Hits, HitVerdict, slide
from cache.integrations.rate import Limiter, SyncLimiter
from cache.testing import TestCluster, run_cluster
from tests.support.clocks import ManualClock

URLS = {
    "local": "local://",
    "null": "null://",
    "cluster": "cluster://127.0.0.1:0/rates?preset=local&partitions=16",
}


@pytest.mark.parametrize(("limit", "slack"), [(7, 0), (100, 0), (400, 1)])
def test_the_window_agrees_with_a_complete_log(limit: int, slack: int) -> None:
    rng, now = Random(limit), 0.0
    hits: Hits = ()
    log: list[float] = []
    for _ in range(1000):
        now, cost = now + rng.expovariate(limit / 100), rng.randint(1, 3)
        verdict, changed = slide(hits, now, limit=limit, window=100, cost=cost)
        if verdict:
            hits, log = changed, log + [now] * cost
            assert sum(now < at + 100 for at in log) <= limit
        else:
            assert sum(now < at + 100 + slack for at in log) + cost > limit
            assert slide(
                hits, now + verdict.retry_after + 1e-6, limit=limit, window=100, cost=cost
            )[0]
        assert len(hits) <= SLOT_COUNT + 1


async def test_limiters_share_counts_only_if_name_and_rate_are_equal() -> None:
    cache = open_cache("local://", clock=ManualClock())
    await Limiter(cache, "2/h", name="a").hit("ada")

    others = [("2/hour", "a"), ("2/h", "b"), ("2/m", "a"), ("3/h", "a")]
    verdicts = [await Limiter(cache, rate, name=name).hit("ada", cost=0) for rate, name in others]

    assert [1, 2, 2, 3] == [verdict.remaining for verdict in verdicts]


async def test_hits_bypass_the_value_type_of_a_strict_cache_as_in_a_cluster() -> None:
    limiter = Limiter(
        open_cache("local://", strict=True, serializer=ValueType(HitVerdict)), "2/10s"
    )

    assert [True, True, False] == [bool(await limiter.hit("ada")) for _ in range(3)]


async def test_each_hit_leaves_the_window_at_its_own_time() -> None:
    clock = ManualClock()
    limiter = Limiter(open_cache("local://", clock=clock, jitter=0.9, rng=Random(0)), "2/10s")
    await limiter.hit("ada")
    await clock.advance(6)

    assert HitVerdict(True, 0, 0, 4) == await limiter.hit("ada")
    assert HitVerdict(False, 0, 4, 4) == await limiter.hit("ada")
    assert math.inf == (await limiter.hit("bob", cost=3)).retry_after
    await clock.advance(4)
    assert HitVerdict(True, 0, 0, 6) == await limiter.hit("ada")


@pytest.mark.parametrize("rate", ["5", "0/s", "-1/s", "5/0s", "5/10", "x/s", "5/month"])
def test_a_malformed_rate_is_rejected(rate: str) -> None:
    with pytest.raises(ConfigError, match="5/10s"):
        Limiter(open_cache("local://"), rate)


@pytest.mark.parametrize(("kind", "allowed"), [("local", 5), ("cluster", 5), ("null", 20)])
def test_threads_share_a_limit(kind: str, allowed: int) -> None:
    with SyncCache.open(URLS[kind]) as cache:
        limiter, start = SyncLimiter(cache, "5/h"), Barrier(20)

        with ThreadPoolExecutor(20, initializer=start.wait) as pool:
            assert allowed == sum(map(bool, pool.map(limiter.hit, ["ada"] * 20)))
        limiter.reset("ada")
        assert limiter.hit("ada")


def test_members_share_a_limit_that_survives_a_crash() -> None:
    async def scenario(cluster: TestCluster) -> None:
        async def hit(index: int, key: int) -> HitVerdict:
            return await cluster.member(index).run(
                lambda node: Limiter(node.map("m"), "2/h").hit(key)
            )

        for key in range(12):
            assert 2 == sum(map(bool, await asyncio.gather(*(hit(n, key) for n in range(3)))))

        await cluster.kill(0)
        await cluster.wait_for_convergence()

        for key in range(12):
            assert 3500 < (await hit(1, key)).retry_after < 3600

    run_cluster(scenario, world="simulated", replica_count=2, partition_count=16)


@pytest.mark.parametrize(
    ("rate", "seconds"),
    [("1/second", 1), ("1/minute", 60), ("1/2 hours", 7200), ("1/day", 86_400), ("1/500ms", 0.5)],
)
async def test_a_unit_may_be_a_word(rate: str, seconds: float) -> None:
    limiter = Limiter(open_cache("local://", clock=ManualClock()), rate)
    await limiter.hit("ada")

    assert seconds == (await limiter.hit("ada")).retry_after


def test_a_key_of_any_length_is_counted() -> None:
    """A caller chooses the length of a header."""
    with SyncCache.open(URLS["cluster"]) as cache:
        limiter, long = SyncLimiter(cache, "1/h"), "k" * 70_000

        assert [True, True, False] == [limiter.hit(long + end).allowed for end in "aba"]
        limiter.reset(long + "a")
        assert limiter.hit(long + "a")
