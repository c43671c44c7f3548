"""Keys of one map in parallel lists, so that batch operations work on whole lists at a time."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Generic

import msgspec

from cache.cluster.ids import MemberId
from cache.cluster.partitions.table import KeyHasher, partitions_of
from cache.codec import encode_keys
from cache.keys import K

Fetched = tuple[list[K], list[bytes | None]]
"""Keys and their encoded values, in the same order. The value of an absent key is None."""


class Columns(msgspec.Struct, Generic[K], frozen=True):
    """Distinct keys, with their encodings and partitions in the same order."""

    keys: list[K]
    encoded: list[bytes]
    partitions: list[int]

    @staticmethod
    def of(keys: Iterable[K], seed: int, partition_count: int, hasher: KeyHasher) -> Columns[K]:
        """Return the columns of `keys`. `seed` is the hash seed of their map.

        Raises:
            CodecError: a key is invalid.
        """
        given = list(keys)
        encoded = encode_keys(given)
        if len(set(given)) < len(given):
            given = list(dict.fromkeys(given))
            encoded = encode_keys(given)
        return Columns(given, encoded, partitions_of(encoded, seed, partition_count, hasher))

    def by_owner(
        self, owners: Sequence[MemberId | None], limit: int
    ) -> list[tuple[MemberId | None, Columns[K]]]:
        """Split the columns by owner, into batches of at most `limit` keys."""
        groups = split_by_owner(owners, self.keys, self.encoded, self.partitions)
        parts = [(member, Columns(*lists)) for member, lists in groups.items()]
        if len(self.keys) <= limit:
            return parts
        return [
            (member, part.between(start, start + limit))
            for member, part in parts
            for start in range(0, len(part.keys), limit)
        ]

    def at(self, places: Sequence[int]) -> Columns[K]:
        """Return the columns of the keys at the indexes `places`."""
        return Columns(
            [self.keys[place] for place in places],
            [self.encoded[place] for place in places],
            [self.partitions[place] for place in places],
        )

    def between(self, start: int, end: int) -> Columns[K]:
        """Return the slice `start:end` of the columns."""
        if start == 0 and end >= len(self.keys):
            return self
        return Columns(self.keys[start:end], self.encoded[start:end], self.partitions[start:end])

    def places(self) -> dict[K, tuple[bytes, int]]:
        """Return the bytes and the partition of each key."""
        return dict(zip(self.keys, zip(self.encoded, self.partitions, strict=True), strict=True))


def split_by_owner(
    owners: Sequence[MemberId | None], keys: list[K], encoded: list[bytes], partitions: list[int], /
) -> dict[MemberId | None, tuple[list[K], list[bytes], list[int]]]:
    """Return the three columns of each owner. Owners and keys keep the order in which they first occur."""
    of_keys = [owners[partition] for partition in partitions]
    members = dict.fromkeys(of_keys)
    if len(members) == 1:
        return dict.fromkeys(members, (keys, encoded, partitions))
    groups: dict[MemberId | None, tuple[list[K], list[bytes], list[int]]]
    groups = {member: ([], [], []) for member in members}
    for owner, key, raw, partition in zip(of_keys, keys, encoded, partitions, strict=True):
        its_keys, its_encoded, its_partitions = groups[owner]
        its_keys.append(key)
        its_encoded.append(raw)
        its_partitions.append(partition)
    return groups
