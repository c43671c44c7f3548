"""Cuts entries into chunks for a transfer. Each chunk reads its entries when it is built. Pure."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final

from cache.cluster.replication.differences import Key, splits_write
from cache.cluster.replication.entries import Entry, remaining, to_record
from cache.cluster.replication.messages import CopyEntries, EntryRecord, Offer
from cache.cluster.replication.operations import (
    fitted,
    in_chunks,
    size_of,
    size_of_entries,
    without_keys,
)
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.wire.messages import NEVER
from cache.codec import total_size

OVERHEAD_BYTES: Final = 48
"""Approximate bytes of an entry on the wire, besides its map, key and value."""

EntryColumns = tuple[list[bytes], list[bytes | None], list[int], list[int], list[float]]
"""The keys, values, timestamps, origins and instants of expiry of some entries."""


def chunks(
    replica: PartitionReplica, keys: Iterable[Key], chunk_bytes: int, now: Callable[[], float]
) -> Iterator[list[EntryRecord]]:
    """Yield the stored entries of `keys` in chunks of approximately `chunk_bytes`.

    Args:
        replica: the source of the entries, read when a chunk is requested.
        keys: (map, key) pairs.
        chunk_bytes: a chunk ends with the entry that reaches this size.
        now: returns the instant from which the times to live of a chunk count.
    """
    chunk: list[EntryRecord] = []
    size, at = 0, now()
    for map_name, key in keys:
        entry = replica.entry(map_name, key)
        if entry is None:
            continue
        chunk.append(to_record(map_name, key, entry, at))
        size += len(map_name.encode()) + len(key) + len(entry.value or b"") + OVERHEAD_BYTES
        if size >= chunk_bytes:
            yield chunk
            chunk, size, at = [], 0, now()
    if chunk:
        yield chunk


def first_chunk(
    replica: PartitionReplica, keys: Sequence[Key], chunk_bytes: int, bytes_max: int, now: float
) -> list[EntryRecord]:
    """Return the first of `chunks`, but keep an entry with its queue entry if both fit into `bytes_max`."""
    chunk: list[EntryRecord] = next(chunks(replica, keys, chunk_bytes, lambda: now), [])
    if not chunk or not splits_write(keys, count := keys.index((chunk[-1].map, chunk[-1].key)) + 1):
        return chunk
    longer = chunk + replica.records_for([keys[count]], now)
    return longer if size_on_wire(longer) <= bytes_max else chunk[:-1] or chunk


def size_on_wire(entries: Sequence[EntryRecord]) -> int:
    """Return the approximate bytes of these entries in a message."""
    return OVERHEAD_BYTES * len(entries) + size_of_entries(entries)


def in_frames(offer: Offer, bytes_max: int) -> Iterator[Offer]:
    """Yield an offer in parts of at most `bytes_max`. An operation stays with the entry of its key."""
    partition, entries, operations = offer.partition, offer.entries, offer.operations
    free_bytes = bytes_max - size_on_wire(entries)
    if size_of(operations) <= free_bytes:
        yield offer
    elif len(entries) > 1:
        for half in split_offer(offer):
            yield from in_frames(half, bytes_max)
    else:
        for some in [some for some, _ in in_chunks(operations, free_bytes // 2)] or [[]]:
            yield Offer(partition, entries, fitted(some, entries, bytes_max))


def split_offer(offer: Offer) -> tuple[Offer, Offer]:
    """Split the entries of an offer. An operation stays with the entry of its key."""
    middle = len(offer.entries) // 2
    first, second = offer.entries[:middle], offer.entries[middle:]
    of_first = without_keys(offer.operations, [(one.map, one.key) for one in second])
    taken = {one.id for one in of_first}
    of_second = [one for one in offer.operations if one.id not in taken]
    return Offer(offer.partition, first, of_first), Offer(offer.partition, second, of_second)


class Cutter:
    """Cuts the entries of a replica into `CopyEntries` messages.

    Args:
        replica: the source of the entries, read when a message is built.
        keys: the keys of each map. Keys that have been removed are skipped. None stands for all keys at the
            first cut. Listing them earlier would fetch them from main memory twice.
        chunk_bytes: the approximate size of a message. Only a single entry can exceed twice this size.
    """

    def __init__(
        self, replica: PartitionReplica, keys: Mapping[str, list[bytes]] | None, chunk_bytes: int
    ) -> None:
        self._replica = replica
        self._keys = None if keys is None else dict(keys)
        """The keys of the maps that are left to cut. The first one is the current map."""
        self._chunk_bytes = chunk_bytes
        self._at = 0
        """Index of the next key in the current map."""
        self._entry_bytes = OVERHEAD_BYTES + replica.size_bytes // max(1, replica.entry_count)
        """Estimated bytes of an entry, from those read last."""
        self.size_bytes = 0
        """Approximate bytes of the last message."""

    @property
    def is_done(self) -> bool:
        """Whether all keys have been cut."""
        return not (self._replica.entry_count if self._keys is None else self._keys)

    def cut(self, partition: int, epoch: int, now: float) -> CopyEntries | None:
        """Return the next message, or None at the end.

        Args:
            partition: the partition of the replica.
            epoch: the epoch of the sending owner.
            now: the instant from which times to live count.
        """
        if self._keys is None:
            self._keys = self._replica.everything()
        maps: list[str] = []
        counts: list[int] = []
        columns: EntryColumns = ([], [], [], [], [])
        left = self._chunk_bytes
        while left > 0 and self._keys:
            name = next(iter(self._keys))
            taken, size = self._take(name, self._keys[name], left)
            left -= size
            if taken[0]:
                left -= len(name.encode())
                maps.append(name)
                counts.append(len(taken[0]))
                for column, more in zip(columns, taken, strict=True):
                    column.extend(more)  # type: ignore[attr-defined]  # Both are the same kind of list.
            if self._at >= len(self._keys[name]):
                del self._keys[name]
                self._at = 0
        self.size_bytes = self._chunk_bytes - left
        keys, values, hlcs, origins, ends = columns
        if not keys:
            return None
        is_endless = ends[0] == math.inf and ends.count(ends[0]) == len(ends)
        return CopyEntries(
            partition,
            epoch,
            maps,
            counts,
            keys,
            values,
            hlcs,
            origins[:1] if origins.count(origins[0]) == len(origins) else origins,
            [NEVER] if is_endless else [remaining(end, now) for end in ends],
        )

    def _take(self, name: str, listed: list[bytes], space: int) -> tuple[EntryColumns, int]:
        """Take approximately `space` bytes of a map's entries; return them and their size.

        The entries are read in bulk and measured afterwards, because that is several times faster.
        """
        entries = self._replica.entries(name)
        count = max(1, space // self._entry_bytes)
        while True:
            keys = listed[self._at : self._at + count]
            columns = columns_of(entries, keys)
            present, values = columns[:2]
            size = OVERHEAD_BYTES * len(present) + total_size(present) + total_size(values)
            if size <= 2 * space or len(present) <= 1:
                break
            count = (len(keys) + 1) // 2
        self._at += len(keys)
        if present:
            self._entry_bytes = size // len(present)
        return columns, size


def columns_of(entries: dict[bytes, Entry], keys: Sequence[bytes], /) -> EntryColumns:
    """Return the columns of those of `keys` that are in `entries`."""
    try:
        found = list(map(entries.__getitem__, keys))
    except KeyError:
        keys = [key for key in keys if key in entries]
        found = list(map(entries.__getitem__, keys))
    return (
        list(keys),
        [entry.value for entry in found],
        [entry.hlc for entry in found],
        [entry.origin for entry in found],
        [entry.expires_at for entry in found],
    )
