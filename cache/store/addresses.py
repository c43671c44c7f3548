"""The address of a key: its map, its bytes, and the hash that chooses its shard."""

from __future__ import annotations

import functools
from typing import Final

from xxhash import xxh3_64_intdigest

SHARDS: Final = 16
"""Files in a store, so that writers seldom meet."""

SHARD_SHIFT: Final = 40
IN_SHARD: Final = (1 << SHARD_SHIFT) - 1

TOPICS: Final = "\0topics"
DATABASE: Final = "resp:"
ONE_FILE: Final = (DATABASE, TOPICS)
"""Maps with these prefixes lie in one file. Redis clients mix any keys in a transaction, and a subscriber's
pattern may match any topic."""

SLOT_SHIFT: Final = 28
SLOTS: Final = 1 << 16
"""In a cluster, a spot's high bits are its *slot*, and a partition is a range of slots."""
IN_SLOT: Final = (1 << SLOT_SHIFT) - 1

At = tuple[str, bytes, int]
"""A map, an encoded key, and the *spot*: their hash, whose high bits choose the shard."""


def locate(name: str, key: bytes) -> At:
    """Return the address of an encoded key of the map `name`."""
    seed, kept, fixed = _hashing(name)
    return name, key, xxh3_64_intdigest(key, seed) >> 20 & kept | fixed


def parts(name: str) -> list[At]:
    """Return an address in each shard that can have keys of the map `name`."""
    return list(_parts(name))


def part_of(name: str, shard: int) -> At:
    """Return the address among `parts(name)` that lies in `shard`."""
    return name, b"", shard << SHARD_SHIFT | _hashing(name)[0] & IN_SHARD


def locate_in_cluster(name: str, key: bytes) -> At:
    """Return a key's address in a cluster. A map that has one file on a host has one slot there."""
    seed, kept, _ = _hashing(name)
    spot = xxh3_64_intdigest(key, seed) >> 20
    return name, key, spot if kept != IN_SHARD else _slot(seed) << SLOT_SHIFT | spot & IN_SLOT


def database_slot(name: str) -> int | None:
    """Return the slot of all keys of a Redis database, or None for another map."""
    return _slot(_hashing(name)[0]) if name.startswith(DATABASE) else None


def _slot(seed: int) -> int:
    return xxh3_64_intdigest(b"", seed) >> 20 + SLOT_SHIFT


def parts_in_cluster(name: str) -> list[At]:
    """Return an address in each shard that can have keys of the map `name`."""
    if (slot := database_slot(name)) is not None:
        return [part_of(name, slot << SLOT_SHIFT >> SHARD_SHIFT)]
    return [part_of(name, shard) for shard in range(SHARDS)]


def partition_of(spot: int, count: int) -> int:
    """Return the partition of a spot, among `count`."""
    return (spot >> SLOT_SHIFT) * count >> 16


def spans_of(partition: int, count: int) -> list[tuple[int, int]]:
    """Return a partition's first spot in each of its shards, and the spot after its last one there."""
    low, high = (-(-one * SLOTS // count) << SLOT_SHIFT for one in (partition, partition + 1))
    shards = range(low >> SHARD_SHIFT, (high - 1 >> SHARD_SHIFT) + 1)
    return [(max(low, one << SHARD_SHIFT), min(high, one + 1 << SHARD_SHIFT)) for one in shards]


@functools.lru_cache(64)
def _parts(name: str) -> list[At]:
    _, kept, fixed = _hashing(name)
    shards = [fixed >> SHARD_SHIFT] if kept == IN_SHARD else range(SHARDS)
    return [part_of(name, shard) for shard in shards]


@functools.lru_cache(4096)
def _hashing(name: str) -> tuple[int, int, int]:
    """Return a map's seed, the bits of a spot that its key chooses, and the other bits."""
    seed = xxh3_64_intdigest(name.encode())
    if name.startswith(ONE_FILE):
        return seed, IN_SHARD, seed % SHARDS << SHARD_SHIFT
    return seed, -1, 0
