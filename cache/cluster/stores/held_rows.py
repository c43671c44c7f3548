"""Keeps an owner that may have been replaced from storing a write which its caller retries elsewhere.

A store keeps no operation records, so an increment could count twice:

1. The owner is cut off during the increment. It drops its last backup, and stores the sum.
2. The backup is promoted. It loads that sum, and runs the caller's retry.

An owner that loses its last backup therefore fails its unconfirmed writes, and *holds* their rows. The
writes stay applied, but no background task stores them. The caller's retry ends the hold, because it
comes from this side of the split. So do the key's next write, a `clear`, a change of owner, and a factory
that waits for a held delete.

A hold outlasts the call's timeout, because the row would otherwise overwrite the other side's later writes.
It ends `MERGE_SECONDS` after the backup's return, or at a stop in that time. The other side may have
acknowledged the same write. A slow backup may stay a member, so its return to the partition counts, too.
A listed backup may still be cut off, because an owner below the member quorum gets no new table.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from cache.cluster.ids import MemberId
from cache.cluster.partitions.table import Table
from cache.cluster.replication.differences import Key
from cache.cluster.replication.entries import Entry
from cache.cluster.replication.ownership import Ownership, PendingWrite
from cache.cluster.replication.service import ReplicationService
from cache.errors import IndeterminateError
from cache.store.policies import INTENTS, QUEUE

MERGE_SECONDS: Final = 60.0
"""Seconds for which a hold outlasts the return of its backup, so that later writes can arrive."""


@dataclass(slots=True)
class HeldRow:
    """A queued write or an intent that must not reach its store."""

    ownership: Ownership
    version: tuple[int, int]
    replaced: Entry | None
    """The confirmed queue entry that the write has replaced, until the store has it."""
    backups: Sequence[MemberId]
    until: float
    has_merged: bool = False


class HeldRows:
    """The holds of one member, by the name of the queue or of the intents, and the key."""

    def __init__(self, replication: ReplicationService) -> None:
        self._now = replication.clock.monotonic
        self._lifetime = replication.config.tombstone_lifetime
        self._holds: dict[Key, HeldRow] = {}
        replication.on_left_alone = self._hold
        replication.on_table(self._on_table)

    def __bool__(self) -> bool:
        return bool(self._holds)

    def _hold(self, ownership: Ownership) -> None:
        now, backups = self._now(), ownership.row.replicas[1:]
        self._holds = {key: hold for key, hold in self._holds.items() if hold.until > now}
        until = now + self._lifetime
        confirmed: dict[Key, Entry | None] = {}
        writes = [write for write in ownership.writes() if not write.is_over]
        for write in writes:
            for key, entry, before in _unstored(write):
                replaced = confirmed.setdefault(key, before)
                self._holds[key] = HeldRow(ownership, entry.version, replaced, backups, until)
        # This includes the repetition for a retry, which would otherwise acknowledge a held write.
        for write in writes:
            if write.error is None and any(change[:2] in confirmed for change in write.changes):
                write.time_out(IndeterminateError("the owner lost its backup during the write"))

    def _on_table(self, old: Table, new: Table) -> None:
        for hold in self._holds.values():
            if any(_has_returned(one, hold.ownership.partition, old, new) for one in hold.backups):
                hold.until, hold.has_merged = min(hold.until, self._now() + MERGE_SECONDS), True

    def find(self, ownership: Ownership, name: str, key: bytes) -> HeldRow | None:
        """Return the hold of a key in the queue or the intents `name`. Discard one that has ended."""
        if (hold := self._holds.get((name, key))) is None:
            return None
        entry = ownership.replica.entry(name, key)
        is_same = entry is not None and entry.value is not None and entry.version == hold.version
        if is_same and hold.ownership is ownership and self._now() < hold.until:
            return hold
        del self._holds[name, key]
        return None

    def release(self, map_name: str, key: bytes) -> None:
        """End the hold of a key, if it has one."""
        if self._holds:
            self._holds.pop((QUEUE + map_name, key), None)
            self._holds.pop((INTENTS + map_name, key), None)

    def release_queue(self, ownership: Ownership, map_name: str, starts: tuple[bytes, ...]) -> None:
        """End the holds of one partition's queued writes whose keys begin with one of `starts`."""
        for key in ownership.replica.entries(QUEUE + map_name) if self._holds else ():
            if key.startswith(starts):
                self.release(map_name, key)

    def release_merged(self) -> None:
        """End the holds whose backups have returned."""
        self._holds = {key: hold for key, hold in self._holds.items() if not hold.has_merged}

    def count(self, name: str) -> int:
        """Return approximately how many writes of the queue `name` are held."""
        now = self._now()
        return sum(key[0] == name and hold.until > now for key, hold in self._holds.items())


def _has_returned(backup: MemberId, partition: int, old: Table, new: Table) -> bool:
    """Return whether the table `new` adds a backup to the cluster, or to the replicas of its partition."""
    if backup not in old.addresses:
        return backup in new.addresses
    return backup in new.rows[partition].replicas and backup not in old.rows[partition].replicas


def _unstored(write: PendingWrite) -> list[tuple[Key, Entry, Entry | None]]:
    """Return the queue entries and intents of an unconfirmed write, each with the entry that it replaced."""
    return [
        ((name, key), entry, before)
        for (name, key, entry), before in zip(write.applied, write.before, strict=True)
        if not write.merging
        if entry.value is not None and name.startswith((QUEUE, INTENTS))
    ]
