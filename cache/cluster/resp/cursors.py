"""Stateless cursors for `SCAN`, from which any member can continue.

A cursor is a partition and a position in the hash order of its keys. A key's partition and hash never change.
So a key that exists throughout a scan is returned exactly once, even if partitions move or each call reaches
another member. Cursors stay below 2^53, so that JavaScript clients can represent them.
"""

from __future__ import annotations

from typing import Final

from xxhash import xxh3_64_intdigest

PLACES: Final = 2**33
"""Places in one partition: 32 bits of hash, and one more for its end."""

SEED: Final = 0x5CA9
"""Differs from the seed for partitioning, under which the keys of one partition have similar hashes."""


def cursor_of(partition: int, place: int = 0) -> int:
    """Return the cursor of a place."""
    return partition * PLACES + place


def place_of(cursor: int) -> tuple[int, int]:
    """Return partition and place of a cursor."""
    return divmod(cursor, PLACES)


def cut(keys: list[bytes], place: int, count: int) -> tuple[list[bytes], int | None]:
    """Return approximately `count` keys from `place` on, and the next place (None at the partition's end).

    Keys with the same hash stay together, so the result may have a few more.
    """
    hashed = [(xxh3_64_intdigest(key, SEED) >> 32, key) for key in keys]
    ordered = sorted(pair for pair in hashed if pair[0] >= place)
    if len(ordered) <= count:
        return [key for _, key in ordered], None
    last = ordered[count - 1][0]
    taken = [key for digest, key in ordered if digest <= last]
    return taken, (None if len(taken) == len(ordered) else last + 1)
