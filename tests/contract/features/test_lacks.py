"""A cache that cannot offer a feature says so."""

import pytest

import cache
from tests.contract.features.conftest import URLS, listed, take


def test_redis_names_what_it_lacks():
    shop = cache.SyncCache("redis://127.0.0.1:1")
    for feature, call in {
        "locks": lambda: shop.lock("k").acquire(),
        "topics": lambda: shop.topic("t"),
        "entry events": shop.events,
        "indexes": lambda: shop.find(n=1),
        "entry processors": lambda: shop.execute("k", "f"),
        "keep_ttl": lambda: shop.set("k", 1, keep_ttl=True),
    }.items():
        with pytest.raises(cache.ConfigError, match=f"RedisCache has no .*{feature}"):
            call()
    shop.close()


async def test_a_client_has_everything_but_topics():
    async with cache.open(URLS["member"]) as member:
        client = cache.open(f"client://{member.node.address}/features")
        with pytest.raises(cache.ConfigError, match="lite member"):
            client.topic("t")
        async with client.lock("k"), client.events() as events:
            await client.add_index("n")
            await client.set("k", {"n": 1}, if_absent=True)
            assert await listed(client.find(n=1)) == [("k", {"n": 1})]
            assert [event.key for event in await take(events, 1)] == ["k"]
        await client.close()
