"""Hybrid logical clock: version timestamps that follow wall time and never go back. Pure.

A timestamp has 48 bits of wall-clock milliseconds and a 16-bit counter. It is later than every timestamp
issued or observed before, even if the wall clock is set back.

The version of a write is its timestamp and its origin, a 32-bit hash of the member. A value loaded from a
store is not a write. It keeps the timestamp of the entry that it replaces (0 if none), and has an origin of
at least `LOADED`:

    1 | 42 bits: milliseconds of the load | 20 bits: hash of the loading member

A loaded value therefore wins over the entry that it replaces and over earlier loads. It loses to every write
after that entry, even one made long before the load on the other side of a split.

Source: Kulkarni, Demirbas et al., Logical Physical Clocks, OPODIS 2014.
"""

from __future__ import annotations

from typing import Final

from xxhash import xxh32_intdigest

COUNTER_BITS: Final = 16
DRIFT_MAX: Final = 100 * 365 * 86_400.0
"""Seconds that a timestamp may be ahead of the wall clock. This tolerates even a clock that started in 1970.
A timestamp further ahead is corrupt, and would leave no range for later ones.
"""

LOADED: Final = 1 << 62
"""The lowest origin of a loaded value. Origins stay below 2^63, because digests double them."""

_LOADER_BITS: Final = 20
_LOADED_AT_MAX: Final = (1 << 42) - 1


def wall_of(timestamp: int) -> float:
    """Return the wall time in seconds at which a timestamp was issued, or slightly later."""
    return (timestamp >> COUNTER_BITS) / 1000


def creation_timestamp(hlc: int, origin: int) -> int:
    """Return the timestamp at which a version was written or loaded."""
    return hlc if origin < LOADED else _loaded_at(origin) << COUNTER_BITS


def made_at(hlc: int, origin: int) -> float:
    """Return the wall time in seconds at which a version was written or loaded, or slightly later."""
    return wall_of(creation_timestamp(hlc, origin))


def is_before(hlc: int, origin: int, timestamp: int, loaded_until: int) -> bool:
    """Return whether a version precedes `timestamp`. A load must also be no later than `loaded_until`."""
    return hlc < timestamp and (
        origin < LOADED or _loaded_at(origin) <= loaded_until >> COUNTER_BITS
    )


def is_certainly_before(hlc: int, origin: int, timestamp: int) -> bool:
    """Return whether a version precedes `timestamp`. A load must be of an earlier millisecond."""
    return hlc < timestamp and (origin < LOADED or _loaded_at(origin) < timestamp >> COUNTER_BITS)


def _loaded_at(origin: int) -> int:
    return (origin >> _LOADER_BITS) & _LOADED_AT_MAX


def loaded_above(held: tuple[int, int] | None, timestamp: int, loader: int) -> tuple[int, int]:
    """Return the version for a value loaded from a store.

    Args:
        held: the version that the value replaces, or None.
        timestamp: a new timestamp of the loading member.
        loader: the origin of the loading member.
    """
    hlc, origin = held or (0, 0)
    loaded_at = timestamp >> COUNTER_BITS
    if origin >= LOADED:
        loaded_at = max(loaded_at, _loaded_at(origin) + 1)
    checksum = xxh32_intdigest(b"%d %d" % (timestamp, loader)) & ((1 << _LOADER_BITS) - 1)
    return hlc, LOADED | min(loaded_at, _LOADED_AT_MAX) << _LOADER_BITS | checksum


def origin_hash(member: str) -> int:
    """Return the 32-bit number that breaks ties between equal timestamps."""
    return xxh32_intdigest(member.encode())


class HybridClock:
    """Issues strictly increasing timestamps."""

    __slots__ = ("_last",)

    def __init__(self) -> None:
        self._last = 0

    @property
    def last(self) -> int:
        """The latest timestamp that was issued or observed; 0 if there is none."""
        return self._last

    def next_timestamp(self, wall: float) -> int:
        """Return a timestamp later than all previous ones. `wall` is the wall time in seconds."""
        physical = int(wall * 1000) << COUNTER_BITS
        # A sum or shift allocates a spare digit, which the entry would keep alive. `| 0` drops it.
        self._last = (physical if physical > self._last else self._last + 1) | 0
        return self._last

    def next_timestamps(self, wall: float, count: int) -> range:
        """Return `count` consecutive timestamps, later than all previous ones."""
        first = max(self._last + 1, int(wall * 1000) << COUNTER_BITS)
        self._last = first + count - 1
        return range(first, first + count)

    def observe(self, hlc: int, wall: float) -> bool:
        """Advance the clock to a received timestamp. Return False, and ignore it, if it is corrupt."""
        if hlc <= self._last:
            return hlc >= 0
        if hlc > int((wall + DRIFT_MAX) * 1000) << COUNTER_BITS:
            return False
        self._last = hlc
        return True
