"""A cache that cannot offer a feature says so."""

import pytest

import cache


def test_redis_names_what_it_lacks():
    shop = cache.SyncCache("redis://127.0.0.1:1")
    for feature, call in {
        "locks": lambda: shop.lock("k").acquire(),
        "topics": lambda: shop.topic("t"),
        "collections": lambda: shop.list("k").append(1),
        "entry events": shop.events,
        "indexes": lambda: shop.find(n=1),
        "entry processors": lambda: shop.execute("k", "f"),
        "keep_ttl": lambda: shop.set("k", 1, keep_ttl=True),
    }.items():
        with pytest.raises(cache.ConfigError, match=f"RedisCache has no .*{feature}"):
            call()
    shop.close()
