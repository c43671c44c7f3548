"""Computes which entries two replicas of a partition must exchange. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from cache.cluster.replication.messages import KeyVersion
from cache.store.policies import INTENTS, QUEUE

VERSIONS_BATCH: Final = 2048
"""Approximate number of keys whose versions one message compares."""

Key = tuple[str, bytes]
"""(map, key)."""

Version = tuple[int, int]
"""(hlc, origin)."""


def difference(
    mine: Sequence[KeyVersion], theirs: Sequence[KeyVersion]
) -> tuple[list[Key], list[Key]]:
    """Return the keys that have a later version in `mine`, and those that have one in `theirs`."""
    here: dict[Key, Version] = {(v.map, v.key): (v.hlc, v.origin) for v in mine}
    there: dict[Key, Version] = {(v.map, v.key): (v.hlc, v.origin) for v in theirs}
    none: Version = (-1, -1)
    send = [key for key, version in here.items() if version > there.get(key, none)]
    fetch = [key for key, version in there.items() if version > here.get(key, none)]
    return send, fetch


def by_map(keys: Iterable[Key]) -> dict[str, list[bytes]]:
    """Return the keys of each map."""
    maps: dict[str, list[bytes]] = {}
    for name, key in keys:
        maps.setdefault(name, []).append(key)
    return maps


def in_fetch_order(keys: Sequence[Key]) -> list[Key]:
    """Move each key's queue entry and intent right behind it, because a fetch can end at any chunk.

    Neither a queue entry nor the tombstone of an intent carries the record of its write. A retry would run
    again on an owner that has only one of those.
    """
    groups: dict[Key, list[Key]] = {}
    for name, key in sorted(keys, key=lambda one: _rank(one[0])):
        own = name.removeprefix(QUEUE).removeprefix(INTENTS)
        groups.setdefault((own, key), []).append((name, key))
    return [key for group in groups.values() for key in group]


def _rank(map_name: str) -> int:
    return 1 if map_name.startswith(QUEUE) else 2 if map_name.startswith(INTENTS) else 0


def splits_write(keys: Sequence[Key], count: int) -> bool:
    """Return whether a cut after `count` keys separates an entry from its queue entry.

    An owner that has only the entry would acknowledge a retry, but never store its write.
    """
    if count >= len(keys):
        return False
    name, key = keys[count - 1]
    return keys[count] == (QUEUE + name, key)


def batches(buckets: Sequence[int], entry_count: int) -> Iterator[list[int]]:
    """Group the buckets so that one message compares approximately `VERSIONS_BATCH` keys."""
    parts = max(1, entry_count // VERSIONS_BATCH)
    size = max(1, len(buckets) // parts)
    for start in range(0, len(buckets), size):
        yield list(buckets[start : start + size])
