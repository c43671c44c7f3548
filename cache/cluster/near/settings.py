"""The settings and statistics of a near cache."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from cache.api import CacheStats
from cache.backends.local.cache import PolicyName
from cache.backends.local.eviction import POLICIES
from cache.errors import ConfigError
from cache.values.options import read_fields

BOUND_MIN: Final = 0.05
BOUND_MAX: Final = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class NearCache:
    """Caches entries that other members own: `node.map("users", near_cache=NearCache())`."""

    max_bytes: int = 64 * 1024 * 1024
    """Maximum size of the keys and encoded values, at least 1. The default of 64 MiB fits most hot sets and
    is small beside an application. Bookkeeping adds approximately 450 bytes per entry.
    """

    max_entries: int | None = None
    """Maximum number of entries, at least 1. By default only `max_bytes` limits the cache."""

    staleness_bound: float = 0.5
    """Seconds by which a read may lag behind the owner, 0.05 to 60. People do not notice the default of 0.5,
    and an idle owner is then polled only six times a second (three times per bound).
    """

    policy: PolicyName = "s3fifo"
    """The eviction policy: "s3fifo" (the default, because scans do not displace hot entries), "lru" or
    "wtinylfu".
    """

    def __post_init__(self) -> None:
        read_fields(self, apart=["staleness_bound"])
        bound = self.staleness_bound
        is_number = isinstance(bound, (int, float)) and not isinstance(bound, bool)
        if not (is_number and BOUND_MIN <= bound <= BOUND_MAX):
            raise ConfigError(
                f"staleness_bound={bound!r}: must be {BOUND_MIN} to {BOUND_MAX:g} seconds"
            )
        if self.policy not in POLICIES:
            raise ConfigError(f"policy={self.policy!r}: must be one of {', '.join(POLICIES)}")


@dataclass(frozen=True, slots=True, kw_only=True)
class MapStats(CacheStats):
    """`CacheStats` of a map, plus this member's near cache statistics, which are 0 without a near cache."""

    near_hits: int = 0
    """Reads that the near cache served; included in `hits`."""
    near_misses: int = 0
    """Reads of remote keys that were not in the near cache."""
    near_unverified: int = 0
    """Reads that went to the owner because the entry was not known to be fresh enough."""
    near_invalidations: int = 0
    """Entries removed because their owner reported a change."""
    near_overtaken: int = 0
    """Values fetched but not cached, because a change or a write by this member overtook them."""
    near_entries: int = 0
    """Entries in the near cache, including those too stale to read."""
    near_bytes: int = 0
    """Total size of the keys and values in the near cache."""
    near_gaps: int = 0
    """How often this member missed changes of an owner and discarded its entries, over all maps."""
