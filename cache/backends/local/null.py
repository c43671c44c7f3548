"""`NullCache` stores nothing. It switches caching off without changes to the calling code."""

from __future__ import annotations

from cache.api import V
from cache.backends.local.cache import LocalCache
from cache.backends.local.store import Store
from cache.values.keys import Key


class _EmptyStore(Store[V]):
    def put(self, *args: object, **kwargs: object) -> None:
        self.sets += 1


class NullCache(LocalCache[V]):
    """A `LocalCache` in which every key is always absent.

    It validates, counts and discards writes, so that code which works here works with other caches.
    Concurrent callers of `get_or_set` still share one load, and locks and topics work.
    """

    _store_type = _EmptyStore

    def __init__(self) -> None:
        super().__init__()

    def __repr__(self) -> str:
        return f"<NullCache {'closed' if self._closed else 'open'}>"

    async def _reserve(self, key: Key, tags: tuple[str, ...]) -> object:
        return None  # A transaction would reuse its result.
