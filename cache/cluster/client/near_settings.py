"""The settings and statistics of a near cache."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from cache.backends.local.eviction import POLICIES, PolicyName
from cache.errors import ConfigError
from cache.values.entries import CacheStats
from cache.values.options import read_fields

BOUND_MIN: Final = 0.05
BOUND_MAX: Final = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class NearCache:
    """Lets a client keep copies that may lag: `client.map("users", near_cache=NearCache())`.

    The processes of a member have copies anyway, which never lag. For them, only `max_bytes` counts.
    """

    max_bytes: int = 64 * 1024 * 1024
    """Maximum size of the keys and encoded values, at least 1. The default of 64 MiB fits most hot sets and
    is small beside an application. Bookkeeping adds approximately 450 bytes per entry.
    """

    max_entries: int | None = None
    """Maximum number of entries, at least 1. By default only `max_bytes` limits the cache."""

    staleness_bound: float = 0.5
    """Seconds by which a read may lag behind the owner, 0.05 to 60. People do not notice the default of 0.5,
    and a client asks each owner at most once in this time.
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
    """`CacheStats` of a map, plus those of this process's copies: a member's, or a client's near cache."""

    near_hits: int = 0
    """Reads that needed no round trip."""
    near_misses: int = 0
    """Reads that went to the owner for lack of a copy."""
    near_unverified: int = 0
    """A client's reads that went to the owner because the copy was not known to be fresh enough."""
    near_invalidations: int = 0
    """A client's copies that were removed because their owner reported a change."""
    near_overtaken: int = 0
    """Values that a client fetched but did not keep, because another read or its own write overtook them."""
    near_entries: int = 0
    """The copies, including those that are too stale to read."""
    near_bytes: int = 0
    """Their size."""
    near_gaps: int = 0
    """How often a client lost its session with an owner, and so its copies, over all maps."""
