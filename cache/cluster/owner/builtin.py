"""The built-in entry processors: conditional writes, exchange, float sums, rates, index definitions. Pure."""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final

from cache.cluster.owner.processors import MutableEntry, Processor
from cache.codec import decode_counter, decode_value, untagged
from cache.errors import CodecError, ConfigError, RemoteProtocolError, WrongTypeError
from cache.features.entries.operations import is_same_value
from cache.sliding_window import COUNT_HIT, slide

SET: Final = "cache.set"
EXCHANGE: Final = "cache.exchange"
ADD_FLOAT: Final = "cache.add_float"
ADD_INDEX: Final = "cache.add_index"
REMOVE_INDEX: Final = "cache.remove_index"

INCREMENTS: Final = (ADD_FLOAT, "cache.resp.incrby", "cache.resp.incrbyfloat")
"""The processors that add to a counter, including those of the Redis port."""

INDEXES_MAX: Final = 16
"""Maximum number of indexes of one map."""

IF_ABSENT: Final = "absent"
IF_PRESENT: Final = "present"
IF_VERSION: Final = "version"
IF_EQUAL: Final = "equal"
ALWAYS: Final = "always"


def set_if(
    entry: MutableEntry,
    raw: bytes,
    condition: str,
    expected: Any,  # Any: a version or an encoded value
    keep_ttl: bool,
) -> bool:
    """Store an encoded value if a condition holds; return whether it did."""
    if not _holds(entry, condition, expected):
        return False
    ends_at = entry.kept_ends_at if keep_ttl else entry.default_ends_at
    entry.set_raw(raw, ends_at, keep_tags=False)
    return True


def _holds(entry: MutableEntry, condition: str, expected: Any) -> bool:  # Any: see `set_if`
    if condition == ALWAYS:
        return True
    if condition == IF_ABSENT:
        return not entry.exists
    if condition == IF_PRESENT:
        return entry.exists
    if condition == IF_VERSION:
        return entry.version is not None and list(entry.version) == expected
    if condition == IF_EQUAL:
        return entry.raw is not None and is_same(entry.raw, expected)
    raise RemoteProtocolError(f"unknown condition {condition!r}")


def exchange(entry: MutableEntry, raw: bytes, keep_ttl: bool) -> bytes | None:
    """Store an encoded value; return the previous one, or None if the key was absent."""
    before = entry.raw
    set_if(entry, raw, ALWAYS, None, keep_ttl)
    return before


def add_float(entry: MutableEntry, delta: float, initial: float | None) -> float | None:
    """Add to a number; return the sum, or None for an absent key without `initial`. The time to live stays.

    Raises:
        WrongTypeError: the key holds something else, or the sum is not finite.
    """
    if initial is None and not entry.exists:
        return None
    start = initial if (raw := entry.raw) is None else decode_counter(raw)
    if isinstance(start, bool) or not isinstance(start, (int, float)):
        raise WrongTypeError(f"incr needs a number, the key holds {type(start).__name__}")
    total = float(start) + delta if abs(start) <= sys.float_info.max else math.inf
    if not math.isfinite(total):
        raise WrongTypeError("incr would leave the range of finite numbers; nothing was changed")
    entry.set(total)
    return total


def count_hit(entry: MutableEntry, limit: int, window: float, cost: int) -> list[float]:
    """Count a hit in a sliding window; return the fields of its `Verdict`.

    Instants count from the entry's first hit. The time to live shows how long ago the last hit was, so a new
    owner needs no clock in common with the old one.
    """
    hits = entry.value or ()
    now = hits[-1][0] + max(0.0, window - (entry.ttl or 0.0)) if hits else 0.0
    verdict, hits = slide(hits, now, limit=limit, window=window, cost=cost)
    if hits:
        entry.set([list(hit) for hit in hits], window)
    return [verdict.allowed, verdict.remaining, verdict.retry_after, verdict.reset_after]


def add_index(entry: MutableEntry, name: str, path: str) -> None:
    """Add an index, if absent, to the map that the entry's key names.

    Raises:
        ConfigError: an index of that name has another path, or the map has too many indexes.
    """
    indexes = entry.value or {}
    if indexes.setdefault(name, path) != path:
        raise ConfigError(
            f"index {name!r} of map {entry.key!r} is on {indexes[name]!r}: give another name"
        )
    if len(indexes) > INDEXES_MAX:
        raise ConfigError(f"map {entry.key!r} has {INDEXES_MAX} indexes: remove one first")
    if indexes != entry.value:
        entry.set(indexes)


def remove_index(entry: MutableEntry, name: str) -> bool:
    """Remove an index from the map that the entry's key names; return whether the index existed."""
    indexes = entry.value or {}
    if name not in indexes:
        return False
    del indexes[name]
    if indexes:
        entry.set(indexes)
    else:
        entry.delete()
    return True


def is_same(raw: bytes, expected: bytes) -> bool:
    """Return whether two encoded values are equal, including their types. The order of a dict is ignored."""
    if raw == untagged(expected):
        return True
    try:
        return is_same_value(decode_value(raw), decode_value(expected))
    except CodecError:
        return False  # The owner does not know the serializer, so only equal bytes count.


BUILTIN: Final[Mapping[str, Processor]] = MappingProxyType(
    {
        SET: set_if,
        EXCHANGE: exchange,
        ADD_FLOAT: add_float,
        COUNT_HIT: count_hit,
        ADD_INDEX: add_index,
        REMOVE_INDEX: remove_index,
    }
)
