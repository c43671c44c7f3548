"""A rate limiter with a sliding window. In a cluster, a hit is one atomic call on the key's owner."""

from __future__ import annotations

from typing import Any, Final  # The cache may hold other values, too.

from cache.api import Cache
from cache.errors import ConfigError
from cache.features.limits import count_hit
from cache.features.sliding_window import HitVerdict
from cache.integrations.stored import digest
from cache.sync import SyncCache
from cache.values.durations import parse_rate
from cache.values.keys import Key

KEY_LENGTH_MAX: Final = 1024
"""A longer key is hashed, because a caller may choose it."""


class Limiter:
    """Allows each key a number of hits in any period of a given length. Denied hits do not count.

    Args:
        cache: a local or cluster cache.
        rate: the number and the period, such as "5/10s" or "100/hour".
        name: limiters with the same name and rate share their counts.
    """

    def __init__(self, cache: Cache[Any], rate: str, *, name: str = "") -> None:
        self._limit, self._window = parse_rate(rate)
        self._cache = cache.namespace(f"rate:{name!r}:{self._limit}/{self._window}")

    async def hit(self, key: Key, *, cost: int = 1) -> HitVerdict:
        """Count a hit if the limit allows it. A `cost` of 0 only reads.

        Raises:
            NoQuorumError: the period exceeds 2 minutes, and a late host's dump may have the key's hits.
        """
        return await count_hit(self._cache._view, _short(key), self._limit, self._window, cost)

    async def reset(self, key: Key) -> None:
        """Discard the hits of `key`."""
        await self._cache.delete(_short(key))


class SyncLimiter:
    """The blocking version of `Limiter`."""

    def __init__(self, cache: SyncCache[Any], rate: str, *, name: str = "") -> None:
        if not isinstance(cache, SyncCache):
            raise ConfigError("SyncLimiter needs a SyncCache; use Limiter with an async cache")
        self._limiter = Limiter(cache.cache, rate, name=name)
        self._run = cache._run

    def hit(self, key: Key, *, cost: int = 1) -> HitVerdict:
        """Count a hit if the limit allows it. A `cost` of 0 only reads.

        Raises:
            NoQuorumError: the period exceeds 2 minutes, and a late host's dump may have the key's hits.
        """
        return self._run(self._limiter.hit, key, cost=cost)

    def reset(self, key: Key) -> None:
        """Discard the hits of `key`."""
        self._run(self._limiter.reset, key)


def _short(key: Key) -> Key:
    return digest(key) if isinstance(key, str | bytes) and len(key) > KEY_LENGTH_MAX else key
