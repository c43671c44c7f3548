"""In-process caches: `LocalCache`, and `NullCache`, which stores nothing."""

from cache.local.cache import LocalCache
from cache.local.null import NullCache

__all__ = ["LocalCache", "NullCache"]
