"""Carries evictions through a dump, so that an older dump cannot restore what they replaced. Pure.

A watermark stops only the old entries that arrive after it. Dumps load in any order, so `Evictions` also
removes those that arrived before. It lists the old entries that its replica kept, such as often read ones.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from xxhash import xxh3_64_intdigest

from cache.cluster.replication.entries import Entry, is_loaded
from cache.cluster.replication.messages import Evictions, KeyVersion
from cache.cluster.replication.replica import PartitionReplica
from cache.store.policies import HIDDEN

KEPT_MAX: Final = 16_384
"""Approximate number of hashes in one message, which then is smaller than a block of a dump."""


def evictions_of(replica: PartitionReplica) -> Iterator[Evictions]:
    """Yield the evictions of a complete replica."""
    for mark in replica.watermarks():
        keys, entries = old_keys(replica, mark.map, mark.hlc), replica.entries(mark.map)
        parts: list[list[int]] = [[] for _ in range(len(keys) // KEPT_MAX + 1)]
        for key in keys:
            hashed, entry = xxh3_64_intdigest(key), entries[key]
            parts[hashed % len(parts)].append(
                _loaded_hash(key, entry) if is_loaded(entry) else hashed
            )
        for part, kept in enumerate(parts):
            yield Evictions(mark.map, mark.hlc, part, len(parts), kept)


def _loaded_hash(key: bytes, entry: Entry) -> int:
    """Return a hash that keeps only the entries of `key` with this timestamp.

    A row that is loaded after an eviction has a lower version than the overwritten values, so it cannot
    replace them in a merge.
    """
    return xxh3_64_intdigest(key, seed=entry.hlc + 1)


def victims_of(evictions: Evictions, replica: PartitionReplica) -> list[KeyVersion]:
    """Return the watermark and the entries that `replica` must drop to repeat `evictions`."""
    name, kept = evictions.map, frozenset(evictions.kept)
    victims = [KeyVersion(name, b"", evictions.hlc, 0)]
    for key in old_keys(replica, name, evictions.hlc):
        hashed = xxh3_64_intdigest(key)
        if hashed % evictions.part_count != evictions.part or hashed in kept:
            continue
        if _loaded_hash(key, replica.entries(name)[key]) not in kept:
            victims.append(KeyVersion(name, key, *replica.version(name, key)))
    return victims


def old_keys(replica: PartitionReplica, name: str, hlc: int) -> list[bytes]:
    """Return the keys whose values are no later than `hlc`. Hidden maps lose no values."""
    entries = {} if name[:1] == HIDDEN else replica.entries(name)
    return [key for key, entry in entries.items() if entry.hlc <= hlc and entry.value is not None]
