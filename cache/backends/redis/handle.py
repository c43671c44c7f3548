"""`RedisHandle`: a map on Redis. It has entries, tags and loads, and no other feature."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator

from cache.backends.redis.backend import RedisBackend
from cache.backends.redis.layout import RedisValues
from cache.features.handle import Codec, Handle
from cache.store.rows import Totals
from cache.values.serializers import Serializer


class RedisHandle(Handle):
    """Its integers are stored as digits, so that the server can increment them."""

    backend: RedisBackend
    knows_ages = False
    values_at_once = 64
    first_pause = 0.005

    def __init__(self, backend: RedisBackend, prefix: str, serializer: Serializer | None) -> None:
        super().__init__(backend, prefix, serializer=serializer, key_bytes_max=math.inf)
        values = RedisValues(serializer, prefix)
        self.codec = Codec(values.encode, values.decode)
        # Only the async client takes a context of our own.
        self.runs_in_any_thread = backend.target.own_trust is None

    def has(self, feature: str) -> bool:
        """Return False."""
        return False

    def pages(self, prefix: str, limit: int) -> AsyncIterator[list[bytes]]:
        """Yield the keys of a scan. The servers examine all theirs, and this process remembers those seen."""
        return self.backend.pages(prefix)

    def totals(self) -> Totals:
        """Return the figures of the last `size`, because Redis does not count by prefix."""
        return self.backend.totals()
