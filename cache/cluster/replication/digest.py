"""Digests of a partition. Replicas with equal digests are equal, except for a hash collision.

    digest = sum of hash(map, key) * (1 + hlc + origin * _ORIGIN_FACTOR) over all entries, modulo PRIME

The sum is linear in the version, so an overwrite updates it with one hash and one product. Values are not
hashed, because equal versions have equal values. 64 buckets by key narrow down a difference. Their digests
are computed on request, so that writes do not pay for them.

The top bits of a key's hash select its bucket, and its remainder selects the partition. With 1024 partitions
that leaves 48 random bits, so at most one difference in 2^48 goes unnoticed.

The owner removes an entry without a new version when it is idle or has reached its store
(`Rules.ends_early`). A replica that missed this has the same version, so the digest of such a map also covers
whether the entry is a tombstone.

Source: Carter and Wegman, Universal Classes of Hash Functions, 1979.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import repeat
from operator import mul
from typing import Final, Literal

from xxhash import xxh3_64_intdigest

from cache.cluster.partitions.table import KeyHasher, map_seed
from cache.cluster.replication.entries import Entry

BUCKET_COUNT: Final = 64

_BUCKET_SHIFT: Final = 58
"""Shifts a hash to a number below `BUCKET_COUNT`."""

PRIME: Final = 2**64 - 59

_ORIGIN_FACTOR: Final = 0x9E3779B97F4A7C15
"""2^64 divided by the golden ratio. It keeps the versions of different origins far apart."""

seed_of: Final = lru_cache(maxsize=256)(map_seed)
"""Returns the seed with which a map's keys are hashed."""


def bucket_of(map_name: str, key: bytes) -> int:
    """Return the bucket of a key."""
    return xxh3_64_intdigest(key, seed_of(map_name)) >> _BUCKET_SHIFT


def entry_digest(map_name: str, key: bytes, hlc: int, origin: int) -> int:
    """Return the term of one entry in the sum, which does not depend on its value or expiry."""
    return xxh3_64_intdigest(key, seed_of(map_name)) * (1 + hlc + origin * _ORIGIN_FACTOR)


class Digest:
    """Digest of one partition."""

    __slots__ = ("_sum",)

    def __init__(self) -> None:
        self._sum = 0

    @property
    def total(self) -> int:
        """The digest of all entries, in 64 bits."""
        return self._sum % PRIME

    def count(self, map_name: str, key: bytes, hlc: int, origin: int, sign: Literal[1, -1]) -> None:
        """Add an entry to the digest, or remove it if `sign` is -1."""
        self._sum += sign * entry_digest(map_name, key, hlc, origin)

    def replace(self, key_hash: int, old: Entry | None, new: Entry) -> None:
        """Replace one version of an entry, or None, with another. Faster than calling `count` twice."""
        if old is None:
            self._sum += key_hash * (1 + new.hlc + new.origin * _ORIGIN_FACTOR)
        else:
            self._sum += key_hash * (new.hlc - old.hlc + (new.origin - old.origin) * _ORIGIN_FACTOR)

    def add(self, map_name: str, keys: Sequence[bytes], entries: Sequence[Entry]) -> None:
        """Add many entries of one map. Faster than calling `count` for each."""
        self._sum += sum_of_digests(keys, entries, seed_of(map_name), xxh3_64_intdigest)


def sum_of_digests(
    keys: Sequence[bytes], entries: Sequence[Entry], seed: int, hasher: KeyHasher, /
) -> int:
    """Return the digest of entries of the map with this `seed`."""
    versions = [1 + entry.hlc + entry.origin * _ORIGIN_FACTOR for entry in entries]
    total: int = sum(map(mul, map(hasher, keys, repeat(seed)), versions))
    return total % PRIME


def add_to_buckets(
    buckets: list[int],
    map_name: str,
    keys: Iterable[bytes],
    hlcs: Iterable[int],
    origins: Iterable[int],
) -> None:
    """Add entries of one map to the digests of their buckets."""
    hashes = map(xxh3_64_intdigest, keys, repeat(seed_of(map_name)))
    for hashed, hlc, origin in zip(hashes, hlcs, origins, strict=True):
        buckets[hashed >> _BUCKET_SHIFT] += hashed * (1 + hlc + origin * _ORIGIN_FACTOR)
    buckets[:] = [total % PRIME for total in buckets]
