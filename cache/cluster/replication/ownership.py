"""An owner's state for each partition: the members that must confirm writes, and the unconfirmed writes.

`sending.py` sends the writes, and `repair.py` fills new replicas. Rules:

* Every write goes to the `holders`: the backups, and the joining members whose replicas are being filled.
  The owner acknowledges a write when all of them, or `needed` of them, have confirmed it.
* A joining member that misses a write is removed from `holders`, and its transfer restarts. Only a newer
  table can remove a backup, because the backup must not be promoted without the write.
* A migration may drop the only backup that has a write. From the moment a new replica is complete until the
  old one is dropped, writes therefore wait for all holders, whatever the quorum. The same holds from the
  moment a backup retires until it is gone, and while the partition has more replicas than the lowest
  `replica_count` of the members allows. `lag.py` also makes writes wait while a holder is far behind.
* A write that times out is *overdue*. Its waiters fail, but it stays pending and is still resent. No later
  write can pass it, so a confirmation implies that the holder has every earlier write and its record.
  The partition admits no new writes meanwhile, because they would only pile up in memory.
* Plain writes of one message with the same holders form one `PendingBatch`. Before anything but a
  confirmation happens to one of them, the batch is split, because each write has its own outcome.
"""

from __future__ import annotations

import asyncio
import itertools
import math
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from typing import Final, TypeVar, Union

from cache.cluster.ids import MemberId
from cache.cluster.partitions.table import Row
from cache.cluster.replication.differences import Key
from cache.cluster.replication.entries import Entry
from cache.cluster.replication.messages import KeyVersion, OperationRecord
from cache.cluster.replication.operations import key_written_by, with_keys
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.settling import Settling
from cache.errors import CacheError, IndeterminateError, NoQuorumError, UnavailableError

T = TypeVar("T")

REPEATS_MAX: Final = 3
"""How often a write is resent after a slow confirmation. The next confirmation counts, however slow."""

BATCH_MAX: Final = 256
"""Maximum number of writes in one message. Larger messages would delay others and save nothing."""

BATCH_BYTES_MAX: Final = 64 * 1024
"""Bytes of values that fill a message. A larger value is sent by itself."""

_SERIALS: Final = itertools.count(1, BATCH_MAX)
"""Numbers the writes in the order in which they are applied. Each step has room for the parts of a batch.

The members of a process can share it, because only the order of one member's serials matters.
"""

Change = tuple[str, bytes, Entry]
"""(map name, key, entry)."""

Ended = Callable[[CacheError | None], None]
"""Receives the error of a write, or None if the write was confirmed."""

Unconfirmed = Union["PendingWrite", "PendingBatch"]

ServingHook = Callable[[int, PartitionReplica | None, PartitionReplica | None], None]
"""Receives a partition, the replica served before and the replica served now. None means not served."""


class PendingWrite:
    """A write that the owner has applied and that other replicas have yet to confirm.

    Args:
        ownership: the state of the partition.
        changes: the changes that the owner has applied.
        before: the entry that each change replaced, for a rollback.
        needed: how many of the other holders must confirm; None means all.
        deadline: the instant at which the write becomes overdue.
        ended: called once, with this write, when its outcome is known.
        operations: completed operations that the holders record with the write.
        merging: whether the changes are versions created earlier, see `Commits.commit`.
        evicted: entries that the owner evicted and that every holder must evict, too.
        operation: the operation number of a plain write, otherwise 0.
    """

    __slots__ = (
        "_ended",
        "_watchers",
        "applied",
        "before",
        "carried",
        "changes",
        "deadline",
        "error",
        "evicted",
        "is_imported",
        "is_over",
        "merging",
        "needed",
        "operation",
        "operations",
        "ownership",
        "pinned",
        "read",
        "records_before",
        "repeats",
        "serial",
        "waiting",
        "waits_for_all",
    )

    def __init__(
        self,
        ownership: Ownership,
        changes: Sequence[Change],
        before: Sequence[Entry | None],
        needed: int | None,
        deadline: float,
        ended: Callable[[PendingWrite], None],
        operations: Sequence[OperationRecord] = (),
        merging: bool = False,
        evicted: Sequence[KeyVersion] = (),
        operation: int = 0,
    ) -> None:
        self.ownership = ownership
        self.serial = next(_SERIALS)
        self.changes = self.applied = changes
        """`applied` is what a rollback undoes. `changes` is what is sent, and may become a later entry."""
        self.before = before
        self.operations = operations
        self.operation = operation
        self.carried: Sequence[OperationRecord] = ()
        """The unsent records that were added to `operations`; see `Operations.remember_unchanged`."""
        self.waiting = ownership.holders.copy()
        self.needed = needed
        """Confirmations of replicas still needed, or None for all of `waiting`."""
        self.waits_for_all = needed is None or ownership.waits_for_all
        self.deadline = deadline
        self.repeats = 0
        self.evicted = evicted
        self.pinned: Sequence[Key] = ()
        """The keys that must not be evicted while this write is pending; see `pins.py`."""
        self.read: Sequence[Key] = ()
        """The keys that a transaction has read. If it stays in effect, so must their earlier writes."""
        self.merging = merging
        self.is_imported = False
        """Whether the changes are from a replica or a dump. Another owner may have acknowledged them."""
        self.records_before: Sequence[OperationRecord] = ()
        """The owner's earlier records of imported `operations`, for a rollback."""
        self.is_over = False
        """Whether the outcome is known. Holders beyond the quorum may still be in `waiting`."""
        self.error: CacheError | None = None
        """The error of a write that has failed, or that is overdue."""
        self._ended = ended
        self._watchers: list[Ended] = []

    @property
    def is_overdue(self) -> bool:
        """Whether the write has timed out, and may still be confirmed or rolled back."""
        return self.error is not None and not self.is_over

    def watch(self, ended: Ended) -> None:
        """Call `ended` once, as soon as the write is over or overdue, which may be immediately."""
        if self.is_over or self.error is not None:
            ended(self.error)
        else:
            self._watchers.append(ended)

    def watch_overdue(self, ended: Ended) -> None:
        """Call `ended` when this overdue write is confirmed after all, or fails for good."""
        assert self.is_overdue, "`watch` takes the others"
        self._watchers.append(ended)

    @property
    def future(self) -> asyncio.Future[None]:
        """A new future that resolves when enough replicas have the write, or raises `IndeterminateError`.

        Each waiter gets its own, because a cancelled task cancels the future that it awaits.
        """
        return after(None, self)

    def time_out(self, error: CacheError) -> None:
        """Make the write overdue: fail its present and future waiters, but keep it pending."""
        assert self.error is None, "a write times out at most once"
        self.error = error
        self.ownership.overdue_count += 1
        watchers, self._watchers = self._watchers, []
        for ended in watchers:
            ended(error)

    def _end(self, error: CacheError | None) -> None:
        if self.error is not None:
            self.ownership.overdue_count -= 1
        self.is_over, self.error = True, error
        self._ended(self)
        for ended in self._watchers:
            ended(error)

    def applied_keys(self) -> list[Key]:
        """Return the keys of `applied`."""
        return [(name, key) for name, key, _ in self.applied]

    def changes_key(self, map_name: str, key: bytes) -> bool:
        """Return whether this write changes `key`. Merges of earlier versions do not count."""
        for name, changed, _ in self.changes:
            if changed == key and name == map_name:
                return not self.merging
        return False

    def replace_before(self, index: int, entry: Entry | None) -> None:
        """Let a rollback restore `entry` for the change at `index`."""
        self.before = [*self.before[:index], entry, *self.before[index + 1 :]]

    def rebase(self, undone: Sequence[PendingWrite]) -> None:
        """Keep this write's rollback from restoring the writes in `undone`, which lists the newest first."""
        indices = {(name, key): index for index, (name, key, _) in enumerate(self.applied)}
        for write in undone:
            for (name, key, entry), before in zip(write.applied, write.before, strict=True):
                index = indices.get((name, key))
                if index is not None and _has_version_of(self.before[index], entry):
                    self.replace_before(index, before)

    def discards(self, map_name: str, key: bytes | None, now: float) -> bool:
        """Return whether this write has evicted or expired `key` by `now`. None stands for any key."""
        for victim in self.evicted:
            if key in (None, victim.key) and victim.map == map_name:
                return True
        return self.merging and any(
            key in (None, changed)
            and name == map_name
            and (entry.value is None or entry.expires_at <= now)
            for name, changed, entry in self.changes
        )

    def evicted_since(self) -> list[KeyVersion]:
        """Return the changes whose keys the owner has evicted since this write.

        A repetition of the write must evict them again. A holder that has already evicted a later version
        would otherwise keep the overwritten value. An earlier version on the owner also shows an eviction,
        because a value that a store loads for an absent key loses to every write.
        """
        replica = self.ownership.replica
        return [
            KeyVersion(map_name, key, *entry.version)
            for map_name, key, entry in self.changes
            if (held := replica.entry(map_name, key)) is None or held.version < entry.version
        ]

    def may_repeat(self) -> bool:
        """Count a slow confirmation; return whether the remaining times to live should be resent."""
        self.repeats += 1
        return self.repeats <= REPEATS_MAX and bool(self.expiring_keys())

    def expiring_keys(self) -> list[Key]:
        """Return the keys whose new entries are live and have a time to live."""
        return [
            (map_name, key)
            for map_name, key, entry in self.changes
            if entry.value is not None and entry.expires_at != math.inf
        ]

    def confirm(self, holder: MemberId) -> None:
        """Record that `holder` has the write."""
        if holder not in self.waiting:
            return
        del self.waiting[holder]
        if self.needed is not None and holder in self.ownership.row.replicas:
            self.needed -= 1  # A joining replica does not count, because it may be discarded.
        self.settle()
        if not self.waiting:
            self.ownership.remove_pending(self)

    def release(self, holder: MemberId) -> None:
        """Stop waiting for `holder`, which no longer holds a replica."""
        if self.waiting.pop(holder, self) is self:
            return
        self.settle()

    def settle(self) -> None:
        """Complete the write if it has enough confirmations; fail it if it can no longer get them."""
        if self.is_over:
            return
        if self.waiting and self.waits_for_all:
            return
        if self.needed is None or self.needed <= 0:
            self._end(None)
        elif not self.waiting:
            self.fail(IndeterminateError("fewer replicas than write_quorum were left to confirm"))

    def fail(self, error: CacheError) -> None:
        """Stop waiting for confirmations, and fail with `error` unless the outcome is already known."""
        self.waiting.clear()
        if not self.is_over:
            self._end(error)


Overdue = dict[bytes, tuple[PendingWrite, int]]
"""For each key of a map: its first overdue write, and the index of the key among that write's changes."""


class PendingBatch:
    """Plain writes to one map that the owner has applied and that wait for the same holders.

    The batch represents its writes in `Ownership.pending` of all their partitions. A holder confirms the
    whole batch or, after `take_apart`, each write.

    Args:
        map_name: the map of all writes.
        holders: the members that must confirm, which are the same for every partition in the batch.
        expires_at: the instant at which the entries expire.
        deadline: the instant at which the writes become overdue.
        ended: called with this batch when it is confirmed or, after a split, with each finished part.
        split: called with this batch and its parts when it is split.
        first: the operation number of the request's first write; see `places`.
    """

    __slots__ = (
        "_ended",
        "_left",
        "_split",
        "_watchers",
        "before",
        "deadline",
        "entries",
        "error",
        "expires_at",
        "first",
        "is_full",
        "is_over",
        "keys",
        "map",
        "ownerships",
        "partitions",
        "parts",
        "places",
        "serial",
        "size_bytes",
        "waiting",
    )

    def __init__(
        self,
        map_name: str,
        holders: Sequence[MemberId],
        expires_at: float,
        deadline: float,
        ended: Callable[[Unconfirmed], None],
        split: Callable[[PendingBatch, Sequence[PendingWrite]], None],
        first: int = 1,
    ) -> None:
        self.map = map_name
        self.first = first
        self.serial = next(_SERIALS)
        self.waiting = dict.fromkeys(holders)
        self.expires_at = expires_at
        self.deadline = deadline
        self.places: list[int] = []
        """The index of each write in its request."""
        self.partitions: list[int] = []
        self.ownerships: list[Ownership] = []
        self.keys: list[bytes] = []
        self.entries: list[Entry] = []
        self.before: list[Entry | None] = []
        """The entry that each write replaced, for a rollback."""
        self.size_bytes = 0
        """Bytes of the values."""
        self.is_full = False
        """Whether the next write needs another batch."""
        self.is_over = False
        """Whether every write is over or overdue."""
        self.parts: Sequence[PendingWrite] | None = None
        """The individual writes, once the batch has been split."""
        self._left = 0
        self._ended = ended
        self._split = split
        self._watchers: list[Ended] = []
        self.error: CacheError | None = None
        """The error of the first write that failed."""

    def add(
        self,
        place: int,
        ownership: Ownership,
        key: bytes,
        entry: Entry,
        before: Entry | None,
    ) -> None:
        """Add a write that was applied to a partition with the batch's holders."""
        self.places.append(place)
        self.partitions.append(ownership.partition)
        self.ownerships.append(ownership)
        self.keys.append(key)
        self.entries.append(entry)
        self.before.append(before)
        self.size_bytes += len(entry.value or b"")
        self.is_full = len(self.keys) >= BATCH_MAX or self.size_bytes >= BATCH_BYTES_MAX
        ownership.pending[self] = None

    def watch(self, ended: Ended) -> None:
        """Call `ended` as soon as the outcome of every write is known, which may be immediately."""
        if self.is_over:
            ended(self.error)
        else:
            self._watchers.append(ended)

    def changes_key(self, map_name: str, key: bytes) -> bool:
        """Return whether one of the writes changes `key`."""
        return map_name == self.map and key in self.keys

    def confirm(self, holder: MemberId) -> None:
        """Record that `holder` has all writes of the batch."""
        if self.parts is not None:
            for part in self.parts:
                part.confirm(holder)
        elif self.waiting.pop(holder, self) is None and not self.waiting:
            for place, ownership in enumerate(self.ownerships):
                (pending := ownership.pending).pop(self, None)
                if pending and next(iter(pending)).serial < self.serial:
                    ownership.note_confirmed_early(
                        self.serial + place, (self.map, self.keys[place])
                    )
            self._ended(self)
            self._end()

    def take_apart(self) -> Sequence[PendingWrite]:
        """Split the batch into individual writes, which replace it everywhere; return them."""
        if self.parts is None:
            assert not self.is_over, "a finished batch cannot be split"
            self._left = len(self.keys)
            self.parts = [self._part(place) for place in range(self._left)]
            of_partition: dict[Ownership, dict[Unconfirmed, None]] = {}
            for part in self.parts:
                of_partition.setdefault(part.ownership, {})[part] = None
            for ownership, parts in of_partition.items():
                ownership.replace(self, parts)
            self._split(self, self.parts)
        return self.parts

    def _part(self, place: int) -> PendingWrite:
        change = (self.map, self.keys[place], self.entries[place])
        part = PendingWrite(
            self.ownerships[place],
            (change,),
            (self.before[place],),
            None,
            self.deadline,
            self._ended,
            operation=self.first + self.places[place],
        )
        part.serial, part.waiting = self.serial + place, self.waiting.copy()
        part.watch(self._part_ended)
        return part

    def _part_ended(self, error: CacheError | None) -> None:
        self.error = self.error or error
        self._left -= 1
        if not self._left:
            self._end()

    def _end(self) -> None:
        self.is_over = True
        for ended in self._watchers:
            ended(self.error)


def apart(writes: Iterable[Unconfirmed]) -> Iterator[PendingWrite]:
    """Split all batches and yield each write, because the outcomes may differ."""
    for pending in writes:
        if isinstance(pending, PendingBatch):
            yield from pending.take_apart()
        else:
            yield pending


def after(result: T, *writes: Unconfirmed) -> asyncio.Future[T]:
    """Return a future that gives `result` once all `writes` are confirmed, and fails if one of them fails."""
    response: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    left = len(writes)

    def finish(error: CacheError | None) -> None:
        nonlocal left
        left -= 1
        if response.done():
            return
        if error is not None:
            response.set_exception(error)
            response.exception()  # Mark it as retrieved, because the caller may have left.
        elif not left:
            response.set_result(result)

    for write in writes:
        write.watch(finish)
    return response


class Ownership:
    """State of one partition on its owner."""

    __slots__ = (
        "confirmed_early",
        "dropped_count",
        "epoch",
        "fence",
        "former_owner",
        "frozen",
        "held_by",
        "holders",
        "is_incomplete",
        "joined",
        "merged_maps",
        "overdue_count",
        "partition",
        "pending",
        "quorum_of",
        "removed_at",
        "replica",
        "replica_count_min",
        "retiring",
        "row",
        "settling",
        "skipped",
        "store_calls",
        "stores_resume_at",
        "unheard",
    )

    def __init__(self, partition: int, row: Row, replica: PartitionReplica) -> None:
        self.partition = partition
        self.replica = replica
        self.row = row
        self.epoch = row.epoch
        self.fence = 0
        """Latest epoch known to be in use for this partition. Above `epoch`, this owner was replaced."""
        self.former_owner: MemberId | None = None
        """The owner in this member's previous table, until the partition is first served."""
        self.merged_maps: tuple[str, ...] = ()
        """The maps that got entries during the settling, which emits no events. Serving resets this."""
        self.frozen = False
        """True during a handover, when the partition is not served."""
        self.settling: Settling | None = None
        """The comparison with other replicas that must end before this owner serves in its epoch."""
        self.is_incomplete = False
        """Whether this replica was promoted before it was filled, until the owner has queried all members."""
        self.skipped: tuple[MemberId, ...] = ()
        """The holders that died or left before `Settler` compared them. They may have had later writes."""
        self.unheard: tuple[MemberId, ...] = ()
        """The live holders for which the last comparison has stopped waiting."""
        self.held_by = row.replicas[1:]
        """The holders as a tuple, by which writes to different partitions are batched."""
        self.holders: dict[MemberId, None] = dict.fromkeys(self.held_by)
        self.joined: dict[MemberId, None] = {}
        """Joining members that were reported complete. They must confirm writes like backups."""
        self.retiring: tuple[MemberId, ...] = ()
        """Backups that are about to leave without a replacement."""
        self.pending: dict[Unconfirmed, None] = {}
        """Unconfirmed writes, in the order in which they were applied."""
        replica.pending = self.pending
        self.confirmed_early: deque[tuple[int, Key]] = deque()
        """The serial and each key of the writes that have left `pending` before an earlier one."""
        self.overdue_count = 0
        """Number of pending writes that have timed out."""
        self.dropped_count = 0
        """How often a member has stopped being one of the `holders`."""
        self.removed_at = 0
        """The latest timestamp of a `clear` or `invalidate_tags` that has found keys here."""
        self.store_calls = 0
        """Running writes to stores. A handover waits for them, because the next owner could overtake them."""
        self.stores_resume_at = 0.0
        """No write to a store starts before this instant, because a handover is waiting."""
        self.quorum_of: int | None = len(row.replicas)
        """The owner's `replica_count` if a backup may lag; None if all replicas serve reads."""
        self.replica_count_min = len(row.replicas)
        """The lowest `replica_count` of the members with data, whose settings differ during a deploy.

        Any of them may be the next coordinator, and drop the replicas above its setting at once.
        """

    @property
    def waits_for_all(self) -> bool:
        """Whether a write that has its quorum still waits for the other holders."""
        if self.quorum_of is None or self.joined or self.retiring:
            return True
        return len(self.row.replicas) > self.replica_count_min

    @property
    def can_spare_a_backup(self) -> bool:
        """Whether every holder has every acknowledged write, so that a new replica may replace any."""
        if self.is_incomplete:
            return False
        return self.quorum_of is None or (
            self.settled
            and not any(w.waiting and (w.merging or not w.waits_for_all) for w in self.writes())
        )

    @property
    def can_spare_retiring(self) -> bool:
        """Whether the retiring backups may leave.

        A backup that was removed for being slow has left `waiting`, but still lacks the writes.
        """
        staying = len({*self.row.replicas} - {*self.retiring})
        is_short = bool(self.row.joining) and staying < (self.quorum_of or 0)
        return self.can_spare_a_backup and not is_short

    @property
    def serving(self) -> bool:
        """Whether operations may run here now."""
        return self.settling is None and not self.frozen and self.fence <= self.epoch

    @property
    def settled(self) -> bool:
        """Whether no comparison with other replicas is outstanding."""
        return self.settling is None

    @property
    def only_settles(self) -> bool:
        """Whether this owner waits for the comparison with the other replicas, and is not fenced."""
        return not self.settled and self.fence <= self.epoch

    def check_quorum(self, setting: str, quorum: int) -> None:
        """Raise if the table lists fewer than `quorum` complete replicas. The error names `setting`.

        Raises:
            UnavailableError: the replicas that are being filled will reach the quorum, so callers retry.
            NoQuorumError: the table lists too few replicas, including those that are being filled.
        """
        if len(self.row.replicas) < quorum:
            if len(self.row.holders) >= quorum:
                raise UnavailableError(
                    f"partition {self.partition} is still being copied to reach {setting}={quorum}"
                )
            raise NoQuorumError(
                f"partition {self.partition} has {len(self.row.replicas)} of {setting}={quorum}"
                f" replicas; add members or lower {setting}"
            )

    def check_not_overdue(self) -> None:
        """Raise `UnavailableError`, which callers retry, while a write of this partition is overdue."""
        if self.overdue_count:
            raise UnavailableError(
                f"a backup of partition {self.partition} has yet to confirm a write that timed out"
            )

    def has_write_below(self, quorum: int, live: Container[MemberId]) -> bool:
        """Return whether an acknowledged write that is still pending has fewer than `quorum` live replicas.

        The write has had its quorum, so a backup that confirmed it is gone.
        """
        replicas = {one for one in self.row.replicas if one in live}
        return any(
            write.is_over and len(replicas.difference(write.waiting)) < min(quorum, len(replicas))
            for write in self.pending
        )

    def unsettle(self, ahead: Sequence[MemberId]) -> None:
        """Serve nothing until the holders in `ahead` have been compared. They may have later writes.

        A new comparison replaces a running one, because a rollback may have undone what that one merged.
        """
        if ahead:
            self.settling, self.unheard = Settling(ahead), ()

    def update(self, row: Row) -> None:
        """Follow a newer table in which this member still owns the partition."""
        self.row, self.epoch, self.frozen = row, row.epoch, False
        before, self.holders = self.holders, dict.fromkeys(row.replicas[1:])
        joined, self.joined = self.joined, {}
        for holder in before:
            if holder in row.joining:
                self.holders[holder] = None
                if holder in joined:
                    self.joined[holder] = None
        self.held_by = tuple(self.holders)
        if self.retiring:
            self.retiring = tuple(backup for backup in self.retiring if backup in row.holders)
        for holder in before:
            if holder not in self.holders:
                self.release(holder)

    def mark_retiring(self, backup: MemberId) -> None:
        """Let new writes wait for all holders until the table drops `backup`."""
        if backup in self.row.holders and backup not in self.retiring:
            self.retiring += (backup,)

    def activate(self, holder: MemberId) -> None:
        """Let new writes wait for a joining member. `Sender.activate` also sends it the pending ones."""
        self.holders[holder] = None
        self.held_by = tuple(self.holders)

    def deactivate(self, holder: MemberId) -> None:
        """Stop sending writes to a joining member that missed one, unless it was reported complete."""
        if holder in self.row.replicas or holder in self.joined:
            return
        if self.holders.pop(holder, self) is not self:
            self.held_by = tuple(self.holders)
            self.release(holder)

    def release(self, holder: MemberId) -> None:
        """Count a dropped holder, and stop waiting for it in every pending write."""
        self.dropped_count += 1
        for pending in self.writes():
            pending.release(holder)
            if not pending.waiting:
                self.remove_pending(pending)

    def remove_pending(self, write: PendingWrite, *, is_undone: bool = False) -> None:
        """Remove a write from `pending`, and end its pins. With `is_undone`, it protects no earlier write."""
        stays = self.pending.pop(write, self) is None and not is_undone
        if not self.pending:
            self.confirmed_early.clear()
        elif stays and next(iter(self.pending)).serial < write.serial:
            for key in (*write.applied_keys(), *write.read):
                self.note_confirmed_early(write.serial, key)
        if write.pinned and self.replica.pins is not None:
            self.replica.pins.remove(write.pinned)
            write.pinned = ()

    def note_confirmed_early(self, serial: int, key: Key) -> None:
        """Record that a write of `key` stays in effect, and has left `pending` before an earlier write."""
        oldest = next(iter(self.pending)).serial
        while self.confirmed_early and self.confirmed_early[0][0] < oldest:
            self.confirmed_early.popleft()
        self.confirmed_early.append((serial, key))

    def writes(self) -> list[PendingWrite]:
        """Split all pending batches, and return the pending writes."""
        for pending in list(self.pending):
            if isinstance(pending, PendingBatch):
                pending.take_apart()
        return [pending for pending in self.pending if isinstance(pending, PendingWrite)]

    def replace(self, batch: PendingBatch, parts: dict[Unconfirmed, None]) -> None:
        """Replace a pending batch with its `parts`, keeping the order."""
        before = list(self.pending)
        self.pending.clear()
        for pending in before:
            self.pending.update(parts if pending is batch else {pending: None})

    def note_replaced(self, map_name: str, key: bytes, old: Entry | None, new: Entry) -> None:
        """Let the rollback of the write that applied `old`, if it is pending, undo `new` instead."""
        for write in reversed(self.writes()):
            for index, (name, changed, entry) in enumerate(write.applied):
                is_own = entry is not write.before[index] and _has_version_of(old, entry)
                if is_own and (name, changed) == (map_name, key):
                    applied = write.applied
                    write.applied = [*applied[:index], (name, key, new), *applied[index + 1 :]]
                    return

    def last_write(self, map_name: str, key: bytes) -> Unconfirmed | None:
        """Return the last write of `key` if it is not confirmed yet."""
        for write in reversed(self.pending):
            if write.changes_key(map_name, key):
                return None if write.is_over else write
        return None

    def last_merge(self, map_name: str, key: bytes) -> PendingWrite | None:
        """Return the last unconfirmed merge or load of `key`, which `last_write` ignores."""
        for write in reversed(self.pending):
            if isinstance(write, PendingWrite) and write.merging and not write.is_over:
                if any(change[:2] == (map_name, key) for change in write.changes):
                    return write
        return None

    def last_discard(
        self, map_name: str, key: bytes | None = None, *, now: float
    ) -> PendingWrite | None:
        """Return the last unconfirmed write that has evicted or expired `key` (None: any key) by `now`."""
        for write in reversed(self.pending):
            if isinstance(write, PendingWrite) and write.discards(map_name, key, now):
                return None if write.is_over else write
        return None

    def unconfirmed(self, map_name: str) -> dict[bytes, PendingWrite]:
        """Return, for each key of a map, the latest write that `abandon` could still roll back."""
        latest: dict[bytes, PendingWrite] = {}
        for pending in self.writes():
            keys = [key for name, key, _ in pending.changes if name == map_name]
            if keys and not pending.is_over:
                latest |= dict.fromkeys(keys, pending)
        return latest

    def overdue(self, map_name: str) -> Overdue:
        """Return the overdue writes of values to a map that no acknowledged write of their key has followed.

        An overdue repetition for a retry is not returned, because it replaces nothing. `abandon` recognizes
        it by its unchanged `before`, and would otherwise discard the record of an acknowledged operation.
        """
        found: Overdue = {}
        if not self.overdue_count:
            return found
        followed_by = self._last_confirmed_early()
        for write in self.writes():
            for index, (name, key, entry) in enumerate(write.applied):
                if name != map_name or entry.value is None:
                    continue
                if followed_by.get((name, key), 0) > write.serial:
                    continue
                if write.is_overdue and entry is not write.before[index]:
                    found.setdefault(key, (write, index))
                elif write.is_over:
                    found.pop(key, None)
        return found

    def abandon(self, error: CacheError) -> None:
        """Roll back and fail all unconfirmed writes, because the partition has moved or its epoch is over.

        This also discards the unsent operation records, and ends the replication of acknowledged writes.
        """
        self.replica.operations.discard_unsent()
        for pending, is_revocable in self._newest_first():
            if is_revocable:
                self._undo(pending)
            pending.fail(error)
        for pending in self.writes():
            self.remove_pending(pending, is_undone=True)

    def roll_back(self) -> list[PendingWrite]:
        """Roll back the unacknowledged writes, and return them without notifying their waiters.

        Acknowledged and imported writes stay pending, so that lagging backups still receive them.
        The records of imported entries stay, even if a rolled back write has the same operation id.
        """
        imported, operations = self._imported_records(), self.replica.operations
        writes = [
            one
            for one, is_revocable in self._newest_first()
            if is_revocable and not one.is_imported
        ]
        for pending in writes:
            self._undo(pending)
            self.remove_pending(pending, is_undone=True)
        for merge in (one for one in self.writes() if one.is_imported):
            merge.rebase(writes)
            merge.records_before = [one for one in merge.records_before if operations.get(one.id)]
        for record in imported:
            operations.remember(record)
        return writes

    def _imported_records(self) -> list[OperationRecord]:
        """Return the records that pending merges have brought for the entries that they changed."""
        merges = [one for one in self.writes() if one.is_imported]
        changes = (change for one in merges for change in one.changes)
        keys = [key_written_by(name, key, entry.value) for name, key, entry in changes]
        ids = (record.id for one in merges for record in one.operations)
        records = self.replica.operations.without_unsent(ids)
        return with_keys(records, keys, (name for name, _ in keys))

    def _newest_first(self) -> Iterator[tuple[PendingWrite, bool]]:
        """Yield each pending write, with whether it may be rolled back.

        It may not if a later write of its key stays. It could take effect twice under a lower write quorum:

        1. An increment waits for all holders, because a backup lags.
        2. The lag shrinks. A second increment is acknowledged at once, and its value includes the first.
        3. The rollback discards the record of the first increment, so its retry runs it again.

        The later write need not be pending. Its confirmation can arrive while the earlier write is resent.
        It can also be the repetition for a retry, which acknowledges the earlier write itself.
        """
        staying: set[Key] = set()
        followed_by = self._last_confirmed_early()
        for pending in reversed(self.writes()):
            keys = pending.applied_keys()
            staying.update(key for key in keys if followed_by.get(key, 0) > pending.serial)
            is_acknowledged = pending.is_over and pending.error is None
            if stays := is_acknowledged or not staying.isdisjoint(keys):
                staying.update(keys, pending.read)
            yield pending, not (stays or pending.is_over)

    def _last_confirmed_early(self) -> dict[Key, int]:
        """Return the highest serial of each key in `confirmed_early`."""
        return {key: serial for serial, key in sorted(self.confirmed_early)}

    def _undo(self, pending: PendingWrite) -> None:
        """Restore the entries that a write replaced, and discard its operation records.

        The write was never acknowledged, and the new owner may have acknowledged another one since. This
        write could have the later timestamp, and would then win when the replicas are compared.

        The `carried` records are discarded even if the write changed nothing, because backups may lack them.
        """
        for record in pending.carried:
            self.replica.operations.discard(record.id)
        pairs = list(zip(pending.applied, pending.before, strict=True))
        if all(entry is before for (_, _, entry), before in pairs):
            return  # The write only resent the changes of an earlier one.
        for number in (pending.operation, *(operation.id for operation in pending.operations)):
            self.replica.operations.discard(number)
        for record in pending.records_before:
            self.replica.operations.remember(record)
        for (map_name, key, entry), before in pairs:
            held = self.replica.entry(map_name, key)  # It may have expired.
            if entry is not before and _has_version_of(held, entry):
                self.replica.restore(map_name, key, before)


def _has_version_of(held: Entry | None, entry: Entry) -> bool:
    return held is not None and held.version == entry.version
