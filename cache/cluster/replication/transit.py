"""Times to live on the way: they are told as seconds remaining, so they grow by as long as the message takes.

Whoever sends takes off what a question to the same member took just before. What took much longer is sent
again: an equal version with less time left shortens the other copy's. What was not confirmed is remembered,
because equal versions look the same to a comparison, whatever their expiry. Whoever asks counts from the
question, so that nothing it is told lives longer. Pure.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain, repeat
from typing import Final

from cache.cluster.ids import Address
from cache.cluster.replication.differences import Key
from cache.cluster.replication.entries import for_each
from cache.cluster.wire.messages import NEVER, CopyEntries

TRANSIT_MAX: Final = 0.5
"""Seconds by which entries may be longer on the way than was taken off for it."""


class DelayedTtls:
    """Keys whose time to live on another copy may be too long."""

    def __init__(self) -> None:
        self._keys: dict[tuple[int, Address], dict[Key, None]] = {}

    def note(self, partition: int, address: Address, keys: Iterable[Key]) -> None:
        """These were long on the way to `address`, or it is not known how long."""
        if mortal := dict.fromkeys(keys):
            self._keys.setdefault((partition, address), {}).update(mortal)

    def has(self, partition: int, address: Address) -> bool:
        """Return whether something is to be sent again."""
        return (partition, address) in self._keys

    def take(self, partition: int, address: Address) -> list[Key]:
        """Return what is to be sent again; it is forgotten here."""
        return list(self._keys.pop((partition, address), ()))

    def keep(self, partitions: Iterable[int]) -> None:
        """Forget what belongs to other partitions. A member that is gone may come back with its copy."""
        kept = dict.fromkeys(partitions)
        for pair in [pair for pair in self._keys if pair[0] not in kept]:
            del self._keys[pair]


class RoundTrips:
    """Seconds that other members take to answer a small question.

    The lesser of the last two answers counts, because one alone may tell of a member that stood still.
    """

    def __init__(self) -> None:
        self._last: dict[Address, tuple[float, float]] = {}

    def note(self, address: Address, seconds: float) -> None:
        """An answer from there took so long."""
        _, before = self._last.get(address, (seconds, seconds))
        self._last[address] = (before, seconds)

    def to(self, address: Address | None) -> float:
        """Return how long the way there and back is, 0 if it is not known."""
        return min(self._last.get(address, (0.0,))) if address is not None else 0.0

    def keep(self, addresses: Iterable[Address]) -> None:
        """Forget all other addresses."""
        known = dict.fromkeys(addresses)
        self._last = {address: last for address, last in self._last.items() if address in known}


def mortal(message: CopyEntries) -> list[Key]:
    """Return the keys of those entries that live and will end."""
    names = chain.from_iterable(map(repeat, message.maps, message.counts))
    ttls = for_each(message.ttls, len(message.keys))
    columns = zip(names, message.keys, message.values, ttls, strict=True)
    return [(name, key) for name, key, value, ttl in columns if is_mortal(value, ttl)]


def is_mortal(value: bytes | None, ttl: float) -> bool:
    """Return whether an entry lives and will end: a delete that is remembered for too long does no harm."""
    return value is not None and ttl != NEVER
