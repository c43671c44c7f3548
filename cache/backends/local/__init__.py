"""In-process caches: `LocalCache`, and `NullCache`, which stores nothing."""

from cache.backends.local.cache import LocalCache
from cache.backends.local.null import NullCache

__all__ = ["LocalCache", "NullCache"]
