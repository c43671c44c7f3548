"""Finds the keys that are read most among the reads that pass no owner, from a sample.

A process counts its sample in memory. It adds the top keys to a record of the store, with its calls.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import chain, islice, repeat
from random import Random
from typing import TYPE_CHECKING, Final

from msgspec.msgpack import decode, encode

from cache.store.policies import HIDDEN
from cache.values.codec import encode_key
from cache.values.keys import Key

if TYPE_CHECKING:
    from cache.store.rows import Rows

SAMPLE_EVERY: Final = 31
"""One read in so many is sampled."""

KEYS_MAX: Final = 256
KEYS_KEPT: Final = 16
"""Keys that a process tracks, and keys that a record has."""

KEY_BYTES_MAX: Final = 1024
"""Longer keys are not tracked, because records are never evicted."""

HOT: Final = "hot"
PERIOD: Final = 5
"""Seconds that one record covers. It lasts for three more periods, which exceeds the span of a rate."""

Place = tuple[str, bytes]
"""A map and an encoded key."""

Samples = Counter[tuple[bytes, Place]]
"""The sampled reads in a store, by period and key."""


def _turns() -> bytes:
    """Return a flag for each read of a round. Its gaps differ, so no loop over keys stays in step with it."""
    flags, rng = bytearray(), Random(0)
    for _ in range(127):
        shift = rng.randrange(SAMPLE_EVERY)
        flags += bytes(shift) + b"\1" + bytes(SAMPLE_EVERY - 1 - shift)
    return bytes(flags)


_TURNS: Final = _turns()


class ReadSample:
    """The sampled reads of one backend. It takes no lock, so threads may lose a count."""

    def __init__(self) -> None:
        self.turns: Iterator[int] = chain.from_iterable(repeat(_TURNS))
        """Says for each read whether to `add` it. All handles share it, because some make only one read."""
        self._counts = Counter[Place]()

    def shift(self, count: int) -> None:
        """Skip turns. Otherwise processes that read the same keys would all sample the same few."""
        bytes(islice(self.turns, count % len(_TURNS)))

    def add(self, name: str, key: Key) -> None:
        """Count a sampled read."""
        if HIDDEN not in name and len(encoded := encode_key(key)) <= KEY_BYTES_MAX:
            counts, place = self._counts, (name, encoded)
            counts[place] = counts.get(place, 0) + 1
            if len(counts) > KEYS_MAX:
                self._counts = Counter(_top(counts, KEYS_MAX // 4))

    def take(self) -> dict[Place, int]:
        """Return the samples of the keys that were read most since the last time."""
        counts, self._counts = self._counts, Counter()
        return _top(counts, KEYS_KEPT)


def add_samples(rows: Rows, now: float, samples: dict[Place, int]) -> None:
    """Add to the record of the current period."""
    period, counts = int(now // PERIOD), Counter(samples)
    if earlier := rows.records.get(HOT, key := b"%d" % period, now):
        counts.update(_decoded(earlier))
    record = encode(list(_top(counts, KEYS_KEPT).items()))
    rows.records.put(HOT, key, record, deadline=(period + 4) * PERIOD)


def samples_in(rows: Rows, now: float) -> Samples:
    """Return a shard's part of the samples. Within a period, they only rise."""
    records = rows.records.items(HOT, now)
    return Counter(
        {(period, place): n for period, one in records for place, n in _decoded(one).items()}
    )


def _decoded(record: bytes) -> dict[Place, int]:
    return dict(decode(record, type=list[tuple[Place, int]]))


def _top(counts: Counter[Place], size: int) -> dict[Place, int]:
    copy = dict(counts)  # Another thread may be adding.
    return {place: copy[place] for place in sorted(copy, key=copy.__getitem__, reverse=True)[:size]}
