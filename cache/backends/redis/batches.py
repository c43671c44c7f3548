"""Groups keys into commands by bucket, and limits their size and concurrency. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple, TypeVar

from cache.backends.redis.layout import LEASE, Layout
from cache.backends.redis.scripts import Script
from cache.values.keys import Key

T = TypeVar("T")

BATCH_KEYS_MAX: Final = 256
"""Maximum keys per command, because a server runs one command at a time."""
BATCH_BYTES_MAX: Final = 2**20
"""Maximum bytes of values per command, unless a single value is larger."""
ROUND_BATCHES_MAX: Final = 256
"""Maximum commands in flight for one call."""


class Batch(NamedTuple):
    """Keys of one bucket."""

    bucket: int
    base: bytes
    indexes: list[int]
    """The positions of the keys in the caller's list."""
    names: list[bytes]
    """The names of the keys on the server."""

    def run(self, script: Script, *arguments: bytes | str | int) -> tuple[bytes | str | int, ...]:
        """Return the command that runs a script on the keys and their leases."""
        cut = len(self.base)
        keys = [part for name in self.names for part in (name, self.base + LEASE + name[cut:])]
        return ("EVALSHA", script.digest, len(keys), *keys, self.base, *arguments)


def batches_of(
    layout: Layout, keys: Sequence[Key], sizes: Sequence[int] | None = None
) -> list[list[Batch]]:
    """Split `keys` into rounds of batches. `sizes` gives the bytes of each key's value."""
    grouped: dict[int, list[tuple[int, bytes]]] = {}
    for index, key in enumerate(keys):
        bucket, name = layout.locate(key)
        grouped.setdefault(bucket, []).append((index, layout.bases[bucket] + name))
    batches = []
    for bucket, own in grouped.items():
        weights = [0 if sizes is None else sizes[index] for index, _ in own]
        for part in _cut(own, weights, count=BATCH_KEYS_MAX, weight=BATCH_BYTES_MAX):
            indexes, names = [index for index, _ in part], [name for _, name in part]
            batches.append(Batch(bucket, layout.bases[bucket], indexes, names))
    return _cut(batches, [0] * len(batches), count=ROUND_BATCHES_MAX, weight=0)


def _cut(items: Sequence[T], weights: Sequence[int], *, count: int, weight: int) -> list[list[T]]:
    parts: list[list[T]] = []
    free = 0
    for item, own in zip(items, weights, strict=True):
        if not parts or len(parts[-1]) == count or free < own:
            parts.append([])
            free = weight
        parts[-1].append(item)
        free -= own
    return parts
