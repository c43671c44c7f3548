"""Collects what a new owner learns from the other replicas of a partition before it serves. Pure.

With a lower `write_quorum`, a quorum may have overwritten and evicted a key while other replicas kept the
old value. The only evidence is a complete replica that lacks the key and has a later watermark. A merge goes
to all replicas, so it would destroy that evidence. The owner therefore postpones its merges until it has
compared every complete replica. After that, it merges entries as they arrive. A burst of merges would delay
the confirmations of healthy backups, and the coordinator would remove those backups.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from cache.cluster.ids import MemberId
from cache.cluster.replication.differences import Key, Version
from cache.cluster.replication.evictions import old_keys
from cache.cluster.replication.messages import EntryRecord, KeyVersion, OperationRecord
from cache.cluster.replication.replica import PartitionReplica
from cache.store.policies import HIDDEN


class EvictionWitness(NamedTuple):
    """A complete replica, compared with the owner's replica before any merge."""

    watermarks: Sequence[KeyVersion]
    outdated: Collection[Key]
    """The keys that this replica lacks, or has in an earlier version than the owner."""
    written: Collection[Key]
    """The differing keys of which this replica has a written entry.

    A loaded value does not count. It has an earlier version than every write, even if it came later.
    """

    def has_evicted(self, record: EntryRecord) -> bool:
        """Return whether this replica has evicted a fetched value, or the replacement of that value."""
        if record.value is None or record.map[:1] == HIDDEN:
            return False
        is_old = any(mark.map == record.map and record.hlc <= mark.hlc for mark in self.watermarks)
        return is_old and (record.map, record.key) not in self.written


class Settling:
    """The state of one partition that its new owner does not serve yet."""

    def __init__(self, holders: Iterable[MemberId]) -> None:
        self.awaited = dict.fromkeys(holders)
        """The holders that the owner still waits for."""
        self.has_begun = False
        """Whether the owner has started to query them."""
        self.witnesses: dict[MemberId, EvictionWitness] = {}
        self.postponed: list[tuple[Sequence[EntryRecord], Sequence[OperationRecord], float]] = []
        """Fetched entries, their operations, and the instant from which their times to live count."""
        self.unshared: dict[Key, None] = {}
        """The keys of which the owner has a later version than a complete replica."""
        self._fetched: dict[Key, Version] = {}

    @property
    def fetched_count(self) -> int:
        """The number of keys that other holders have sent. It counts only with a lower `write_quorum`."""
        return len(self._fetched)

    def gone(self, members: Collection[MemberId]) -> list[MemberId]:
        """Return the awaited holders that have died or left.

        A live holder is awaited even if the table drops it from the partition; see `FormerHolders`.
        """
        return [one for one in self.awaited if one not in members]

    def awaits_witness(self, replicas: Collection[MemberId]) -> bool:
        """Return whether the owner has yet to compare one of the complete `replicas`."""
        return any(one in replicas and one not in self.witnesses for one in self.awaited)

    def postpone(
        self,
        records: Sequence[EntryRecord],
        operations: Sequence[OperationRecord],
        counted_from: float,
    ) -> None:
        """Keep entries and their operations for a later merge. Times to live count from `counted_from`."""
        self.postponed.append((records, operations, counted_from))
        self.note_fetched(records)

    def note_fetched(self, records: Iterable[EntryRecord]) -> None:
        """Record entries that the owner has received from other holders."""
        for one in records:
            key, version = (one.map, one.key), (one.hlc, one.origin)
            self._fetched[key] = max(version, self._fetched.get(key, version))

    def with_tombstones(self, records: Iterable[EntryRecord]) -> list[EntryRecord]:
        """Return `records`, with a tombstone just above each value that a witness has evicted.

        Evicting such a value after its merge is not enough, because the owner may die in between.
        """
        return [
            EntryRecord(one.map, one.key, None, one.hlc, one.origin + 1, math.inf)
            if any(witness.has_evicted(one) for witness in self.witnesses.values())
            else one
            for one in records
        ]

    def not_fetched(self, keys: Iterable[Key], versions: Iterable[KeyVersion]) -> list[Key]:
        """Return those of `keys` that have a later version in `versions` than in the fetched entries."""
        offered = {(one.map, one.key): (one.hlc, one.origin) for one in versions}
        return [key for key in keys if offered[key] > self._fetched.get(key, (-1, -1))]

    def missed_evictions(self, replica: PartitionReplica) -> list[KeyVersion]:
        """Return the watermarks and the entries that the owner must drop after the postponed merges."""
        victims: dict[KeyVersion, None] = {}
        for witness in self.witnesses.values():
            for mark in witness.watermarks:
                victims[mark] = None
                for name in old_keys(replica, mark.map, mark.hlc):
                    key = (mark.map, name)
                    differs = key in witness.outdated or key in self._fetched
                    if differs and key not in witness.written:
                        victims[KeyVersion(*key, *replica.version(*key))] = None
        return list(victims)
