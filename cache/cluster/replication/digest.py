"""Digests of a partition. Replicas with equal digests are equal, except for one accident in 2^64.

A digest is the XOR of a 64-bit hash of each (map, key, version), updated with every change. Values are not
hashed, because equal versions have equal values. 64 buckets by key narrow down a difference. Their digests
are computed on request, so that writes do not pay for them.

The hash of map and key seeds the hash of the version, and its top bits select the bucket. Its remainder
selects the partition.

The owner removes an entry without a new version when it is idle or has reached its store
(`Rules.ends_early`). A replica that missed this has the same version, so the digest of such a map also covers
whether the entry is a tombstone.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import lru_cache, reduce
from itertools import repeat
from operator import xor
from struct import Struct
from typing import Final

from xxhash import xxh3_64_intdigest

from cache.cluster.partitions.table import map_seed
from cache.cluster.replication.entries import Entry

BUCKET_COUNT: Final = 64

_BUCKET_SHIFT: Final = 58
"""Shifts a hash to a number below `BUCKET_COUNT`."""

_pack: Final = Struct("<QQ").pack
_seed_of: Final = lru_cache(maxsize=256)(map_seed)


def key_hash(map_name: str, key: bytes) -> int:
    """Return the hash of a key of a map."""
    return xxh3_64_intdigest(key, _seed_of(map_name))


def bucket_of(map_name: str, key: bytes) -> int:
    """Return the bucket of a key."""
    return key_hash(map_name, key) >> _BUCKET_SHIFT


def entry_digest(map_name: str, key: bytes, hlc: int, origin: int) -> int:
    """Return the digest of one entry, which does not depend on its value or expiry."""
    return xxh3_64_intdigest(_pack(hlc, origin), key_hash(map_name, key))


def _key_hashes(map_name: str, keys: Iterable[bytes]) -> Iterator[int]:
    """Return `key_hash` of each key, without a Python call for each."""
    return map(xxh3_64_intdigest, keys, repeat(map_seed(map_name)))


def _entry_digests(
    hashes: Iterable[int], hlcs: Iterable[int], origins: Iterable[int]
) -> Iterator[int]:
    """Return `entry_digest` of each entry from its key hash, without a Python call for each."""
    return map(xxh3_64_intdigest, map(_pack, hlcs, origins), hashes)


class Digest:
    """Digest of one partition."""

    __slots__ = ("total",)

    def __init__(self) -> None:
        self.total = 0

    def toggle(self, map_name: str, key: bytes, hlc: int, origin: int) -> None:
        """Add an entry to the digest, or remove it if it is included."""
        self.total ^= entry_digest(map_name, key, hlc, origin)

    def replace(self, map_name: str, key: bytes, old: Entry, new: Entry) -> None:
        """Replace one version of an entry with another. Faster than calling `toggle` twice."""
        hashed = xxh3_64_intdigest(key, _seed_of(map_name))
        before, after = _pack(old.hlc, old.origin), _pack(new.hlc, new.origin)
        self.total ^= xxh3_64_intdigest(before, hashed) ^ xxh3_64_intdigest(after, hashed)

    def add(
        self, map_name: str, keys: Iterable[bytes], hlcs: Iterable[int], origins: Iterable[int]
    ) -> None:
        """Add many entries of one map. Faster than calling `toggle` for each."""
        digests = _entry_digests(_key_hashes(map_name, keys), hlcs, origins)
        self.total = reduce(xor, digests, self.total)


def add_to_buckets(
    buckets: list[int],
    map_name: str,
    keys: Iterable[bytes],
    hlcs: Iterable[int],
    origins: Iterable[int],
) -> None:
    """Add entries of one map to the digests of their buckets."""
    hashes = list(_key_hashes(map_name, keys))
    digests = _entry_digests(hashes, hlcs, origins)
    for hashed, digest in zip(hashes, digests, strict=True):
        buckets[hashed >> _BUCKET_SHIFT] ^= digest
