"""Corrects times to live for the time that a message spends in transit. Pure.

A time to live is sent as seconds remaining, so every delay extends it. Rules:

* The sender subtracts its round-trip time to the same member.
* If a message takes much longer, the sender resends it. The same version with less time left shortens the
  receiver's time to live.
* A time counts only if the next request is slow, too. A single one may include a stall of either member.
* The sender records unconfirmed keys, because a comparison sees versions but not expiry times.
  If it loses the partition, it sends the next owner the expiry of those keys.
* A member that fetches entries counts from the start of its request, so they never live too long.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterable
from itertools import chain, repeat
from typing import Final

from msgspec.structs import replace

from cache.cluster.ids import Address
from cache.cluster.replication.differences import Key
from cache.cluster.replication.entries import Entry, for_each
from cache.cluster.replication.messages import CopyEntries, EntryRecord
from cache.cluster.wire.messages import NEVER

TRANSIT_MAX: Final = 0.5
"""Tolerated seconds of transit beyond those that the sender subtracted."""

CORRECTED_TTL_MIN: Final = 0.05
"""Seconds that a corrected entry keeps, so that listeners see an expiry and not a removal."""


class DelayedTtls:
    """Keys whose time to live on another replica may be too long."""

    def __init__(self) -> None:
        self._keys: dict[tuple[int, Address], dict[Key, None]] = {}

    def note(self, partition: int, address: Address, keys: Iterable[Key]) -> None:
        """Record keys whose transit to `address` took too long, or an unknown time."""
        if mortal := dict.fromkeys(keys):
            self._keys.setdefault((partition, address), {}).update(mortal)

    def has(self, partition: int, address: Address) -> bool:
        """Return whether any keys of a partition must be resent to `address`."""
        return (partition, address) in self._keys

    def take(self, partition: int, address: Address) -> list[Key]:
        """Remove and return the keys that must be resent."""
        return list(self._keys.pop((partition, address), ()))

    def partitions(self) -> list[int]:
        """Return the partitions that have such keys."""
        return list(dict.fromkeys(partition for partition, _ in self._keys))

    def addresses(self, partition: int) -> list[Address]:
        """Return the addresses that have such keys of a partition."""
        return [address for one, address in self._keys if one == partition]

    def keep(self, partitions: Container[int]) -> None:
        """Keep only `partitions`. Addresses stay, because a member may return with its replica."""
        for pair in [pair for pair in self._keys if pair[0] not in partitions]:
            del self._keys[pair]


class RoundTrips:
    """Round-trip times of small requests to other members.

    The shorter of the last two counts, because a single measurement may include a stall. Requests that
    overlap count as one, because one stall delays them all.
    """

    def __init__(self) -> None:
        self._last: dict[Address, tuple[float, float, float]] = {}
        """For each address: the time that counts, the last measurement, and the instant of its end."""

    def note(self, address: Address, requested_at: float, now: float) -> None:
        """Record a request to `address` that was sent at `requested_at` and completed `now`."""
        seconds = now - requested_at
        counted, before, ended_at = self._last.get(address, (seconds, seconds, requested_at))
        if requested_at < ended_at:
            self._last[address] = (min(counted, seconds), min(before, seconds), ended_at)
        else:
            self._last[address] = (min(before, seconds), seconds, now)

    def to(self, address: Address | None) -> float:
        """Return the round-trip time in seconds, or 0 if it is unknown."""
        return self._last[address][0] if address in self._last else 0.0

    def keep(self, addresses: Iterable[Address]) -> None:
        """Discard the measurements of all other addresses."""
        known = dict.fromkeys(addresses)
        self._last = {address: last for address, last in self._last.items() if address in known}


def expiring_keys(message: CopyEntries) -> list[Key]:
    """Return the keys of the live entries that have a time to live."""
    names = chain.from_iterable(map(repeat, message.maps, message.counts))
    ttls = for_each(message.ttls, len(message.keys))
    columns = zip(names, message.keys, message.values, ttls, strict=True)
    return [(name, key) for name, key, value, ttl in columns if is_expiring(value, ttl)]


def lifetime_of(record: EntryRecord) -> EntryRecord:
    """Return a record without its value. Its `ttl` is the time that the value has left, or 0."""
    return replace(record, value=None, ttl=0.0 if record.value is None else record.ttl)


def shortened(held: Entry | None, lifetime: EntryRecord, now: float) -> Entry | None:
    """Return `held` with an expiry no later than that of `lifetime`, or None unless it is that version."""
    if held is None or held.value is None or held.version != (lifetime.hlc, lifetime.origin):
        return None
    left = math.inf if lifetime.ttl == NEVER else max(lifetime.ttl, CORRECTED_TTL_MIN)
    return Entry(held.value, *held.version, min(held.expires_at, now + left))


def is_expiring(value: bytes | None, ttl: float) -> bool:
    """Return whether an entry is live and expires. A tombstone that stays too long does no harm."""
    return value is not None and ttl != NEVER
