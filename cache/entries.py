"""The results that every cache returns: `CacheEntry` and `CacheStats`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Generic, NamedTuple

if TYPE_CHECKING:
    from typing_extensions import TypeVar

    V = TypeVar("V", default=Any)  # So that `LocalCache()` needs no annotation.
else:
    from typing import TypeVar  # Its `default` came with Python 3.13.

    V = TypeVar("V")


@dataclass(frozen=True, slots=True, kw_only=True)
class CacheStats:
    """Counts since the cache was made, and what it holds now."""

    hits: int
    """Keys found by get, get_many and get_or_set."""
    misses: int
    """Keys not found by them."""
    sets: int
    """Values stored, by whatever operation."""
    deletes: int
    """Keys removed by delete, delete_many, pop and clear."""
    evictions: int
    """Keys removed to make room; a value too large to be stored at all counts too."""
    expired: int
    """Keys removed because their time to live or idle time had passed."""
    entries: int
    """Keys held, ended ones that were not swept yet included."""
    bytes: int
    """Bytes held, as the cache weighs them."""


class CacheEntry(NamedTuple, Generic[V]):
    """A value and how long it lives on; a tuple, because decorated calls make one each."""

    value: V
    ttl: float
    """Seconds left; `math.inf` without end."""
    version: str | None = None
    """Of a map: which write stored it, for `set(…, if_version=…)`."""
    age: float | None = None
    """Of a map: seconds since it was written, by the clocks of two members."""
    size: int | None = None
    """Of a map: bytes of the encoded value, tags included."""
