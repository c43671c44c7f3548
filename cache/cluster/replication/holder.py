"""The replica side of replication: stores what partition owners write, and lets others compare replicas.

A write carries the epoch in which its sender owns the partition. This member rejects an epoch that is older
than the latest one it knows, from the partition table or from a request it accepted. An owner that was
replaced and has not noticed can therefore change nothing.

After a stall, this member rejects writes with a time to live. The owner's next writes may already be on their
way, so it rejects those too, until the first one is resent. `Sender._send_later` says why the order matters.
On a single host, a stalled backup of a partition with three or more replicas rejects every write.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final, TypeVar

from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from cache.cluster.config.limits import payload_bytes_max
from cache.cluster.replication.chunks import first_chunk
from cache.cluster.replication.digest import seed_of
from cache.cluster.replication.entries import entries_of, for_each
from cache.cluster.replication.handover import Handover
from cache.cluster.replication.messages import (
    STORED,
    Buckets,
    CopyEntries,
    Digests,
    Entries,
    EntryRecord,
    FetchBuckets,
    FetchDigests,
    FetchEntries,
    FetchKeyVersions,
    FetchVersions,
    KeyVersion,
    KeyVersions,
    OperationRecord,
    OperationsFinished,
    Replicate,
    ReplicateBundle,
    Replicated,
    ReplicatedEach,
    ReplicateEach,
    Versions,
)
from cache.cluster.replication.operations import Numbers, fitted, fitting_count
from cache.cluster.replication.replica import PartitionReplica, apply_plain
from cache.cluster.replication.sending import CONFIRM_TIMEOUT
from cache.cluster.replication.service import ReplicationService
from cache.cluster.replication.transit import expiring_keys, is_expiring
from cache.cluster.transport.failures import exception_to_failure
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.encoding import encode_message
from cache.cluster.wire.messages import Failure
from cache.cluster.wire.registry import Reply
from cache.errors import (
    CacheError,
    NotOwnerError,
    OverloadedError,
    RemoteProtocolError,
)
from cache.metrics import Metrics

M = TypeVar("M")

WriteId = KeyVersion | None
"""The first change of a write, if it has one. Loads and finished intents repeat earlier timestamps."""

OUTDATED_TTL: Final = "{} was stalled, so the times to live in this request may be out of date"
OUT_OF_ORDER: Final = "{} waits for an earlier write that it rejected"
DAMAGED: Final = "a version is a century ahead of this member's clock, so it is corrupt"


class Holder:
    """Handles the replication requests of other members."""

    def __init__(
        self,
        replication: ReplicationService,
        handover: Handover,
        metrics: Metrics,
    ) -> None:
        self._replication = replication
        self._handover = handover
        self._bytes_max = payload_bytes_max(replication.config.limits)
        self._fences: dict[int, int] = {}
        """Latest accepted epoch of each partition. Requests with an older epoch are rejected."""
        self._awaited: dict[tuple[int, int], WriteId] = {}
        """For each (partition, epoch): the rejected write that must come next."""
        self._awaits_until = -math.inf
        """The instant at which `_awaited` ends, because the owner may have rolled the write back."""
        self._fenced = metrics.counter("replication.fenced")
        rpc = replication.rpc
        rpc.register(Replicate, _completing(self._on_replicate))
        rpc.register(ReplicateEach, _completing(self._on_replicate_each))
        rpc.register(ReplicateBundle, _completing(self._on_replicate_bundle))
        rpc.register(CopyEntries, self._on_copy_entries)
        rpc.register(FetchDigests, self._on_fetch_digests)
        rpc.register(FetchBuckets, self._on_fetch_buckets)
        rpc.register(FetchVersions, self._on_fetch_versions)
        rpc.register(FetchKeyVersions, self._on_fetch_key_versions)
        rpc.register(FetchEntries, self._on_fetch_entries)
        rpc.register_one_way(OperationsFinished, self._on_operations_finished)

    def _on_operations_finished(self, message: OperationsFinished, peer: Peer) -> None:
        if peer.member:
            self._replication.note_finished(message)
        else:
            self._replication.report_finished(message)

    def _on_replicate(self, message: Replicate, peer: Peer) -> Replicated:
        replication, partition, entries = self._replication, message.partition, message.entries
        self._check_partition(partition)
        if self._awaited or replication.stalled:
            expires = any(is_expiring(record.value, record.ttl) for record in entries)
            first = next((KeyVersion(e.map, e.key, e.hlc, e.origin) for e in entries), None)
            self._check_order(partition, message.epoch, first, expires=expires)
        self._check_epoch(partition, message.epoch, peer)
        self._raise_fence(partition, message.epoch)
        latest = 0
        for version in entries + message.evicted:
            latest = max(latest, version.hlc)
        if not replication.hlc.observe(latest, replication.clock.wall()):
            raise RemoteProtocolError(DAMAGED)
        replica = replication.replica_of(partition)
        if message.only_ttls:
            entries = _with_held_values(replica, entries)
        newer = replication.apply_records(replica, entries)
        for victim in message.evicted:
            replica.drop(victim)
        if message.finished_below:
            replication.callers.advance(message.finished_below)
        if message.plain and entries:
            replica.operations.recent[message.plain] = entries[0].key
        if message.operations:
            replication.remember(replica, message.operations)
        return Replicated(newer, self._operations(replica, newer)) if newer else STORED

    def _on_replicate_bundle(self, message: ReplicateBundle, peer: Peer) -> Reply:
        reply = ReplicatedEach([], [])
        for place, write in enumerate(message.writes):
            try:
                if (stored := self._on_replicate(write, peer)).newer:
                    reply.newer.append((place, stored))
            except CacheError as error:
                reply.rejected.append((place, exception_to_failure(error)))
        return reply

    def _on_replicate_each(self, message: ReplicateEach, peer: Peer) -> Reply:
        replication, name, seed = self._replication, message.map, seed_of(message.map)
        now, wall = replication.clock.monotonic(), replication.clock.wall()
        rejected: dict[int, Failure] = {}
        newer: list[tuple[int, Replicated]] = []
        # A timestamp too far ahead, or an outdated time to live, rejects a write and not its message.
        is_behind = self._awaited or now > replication.validity.until
        if is_behind or not replication.hlc.observe(max(message.hlcs or (0,)), wall):
            rejected = self._rejections(message, wall)
        entries = entries_of(
            message.values,
            message.hlcs,
            (message.origin,),
            message.ttls,
            now=now,
            tombstone_lifetime=replication.config.tombstone_lifetime,
        )
        table, owned, replicas = (
            replication.partitions.table,
            replication.owned,
            replication.replicas,
        )
        fences, rows, owners, owner = self._fences, table.rows, table.owners, peer.member
        replication.callers.advance(message.finished_below)
        places = zip(message.partitions, message.epochs, message.keys, entries, strict=True)
        for place, (partition, epoch, key, entry) in enumerate(places):
            if rejected and place in rejected:
                continue
            if (
                fences.get(partition) != epoch
                or partition in owned
                or rows[partition].epoch != epoch
                or owners[partition] != owner
            ):
                try:
                    self._check_partition(partition)
                    self._check_epoch(partition, epoch, peer)
                    self._raise_fence(partition, epoch)
                except CacheError as error:
                    rejected[place] = exception_to_failure(error)
                    continue
            replica = replicas.get(partition)
            if replica is None:
                replica = replication.replica_of(partition)
            if apply_plain(replica, name, key, entry, seed, xxh3_64_intdigest) is not False:
                continue
            if not replica.apply(name, key, entry) and replica.is_later(name, key, entry):
                held = replica.records_for([(name, key)], now)
                newer.append((place, Replicated(held, self._operations(replica, held))))
        numbers = _without(message, rejected) if rejected else message.operations
        replication.unsorted.add(numbers, message.partitions, message.keys)
        return ReplicatedEach(sorted(rejected.items()) if rejected else [], newer)

    def _rejections(self, message: ReplicateEach, wall: float) -> dict[int, Failure]:
        """Return failures by index, for writes that are out of order or have a timestamp too far ahead."""
        rejected: dict[int, Failure] = {}
        ttls = for_each(message.ttls, len(message.keys))
        columns = (message.partitions, message.epochs, message.hlcs, message.values, ttls)
        for place, (partition, epoch, hlc, value, ttl) in enumerate(zip(*columns, strict=True)):
            write = KeyVersion(message.map, message.keys[place], hlc, message.origin)
            try:
                self._check_order(partition, epoch, write, expires=is_expiring(value, ttl))
                if not self._replication.hlc.observe(hlc, wall):
                    raise RemoteProtocolError(DAMAGED)
            except CacheError as error:
                rejected[place] = exception_to_failure(error)
        return rejected

    def _check_order(self, partition: int, epoch: int, write: WriteId, *, expires: bool) -> None:
        """Reject a write whose time to live or epoch may be outdated, or that would overtake such a write."""
        replication, now = self._replication, self._replication.clock.monotonic()
        if now > self._awaits_until:
            self._awaited.clear()
        if self._awaited.get((partition, epoch), write) != write:
            raise OverloadedError(OUT_OF_ORDER.format(replication.member))
        if replication.stalled and expires:
            self._awaited[partition, epoch], self._awaits_until = write, now + CONFIRM_TIMEOUT
            raise OverloadedError(OUTDATED_TTL.format(replication.member))
        self._awaited.pop((partition, epoch), None)

    def _on_copy_entries(self, message: CopyEntries, peer: Peer) -> Reply:
        self._check_partition(message.partition)
        if self._replication.stalled and expiring_keys(message):
            raise OverloadedError(OUTDATED_TTL.format(self._replication.member))
        row = self._replication.partitions.table.rows[message.partition]
        if self._replication.member in row.replicas:  # A joining member restarts instead.
            self._check_order(message.partition, message.epoch, None, expires=False)
        self._check_epoch(message.partition, message.epoch, peer)
        self._raise_fence(message.partition, message.epoch)
        if not self._replication.hlc.observe(max(message.hlcs), self._replication.clock.wall()):
            raise RemoteProtocolError(DAMAGED)
        replica = self._replication.replica_of(message.partition)
        newer = self._fill(replica, message)
        return Replicated(newer=newer, operations=self._operations(replica, newer))

    def _fill(self, replica: PartitionReplica, message: CopyEntries) -> list[EntryRecord]:
        """Store the entries of `message`; return the later versions that this replica already has."""
        replication, now = self._replication, self._replication.clock.monotonic()
        entries = entries_of(
            message.values,
            message.hlcs,
            message.origins,
            message.ttls,
            now=now,
            tombstone_lifetime=replication.config.tombstone_lifetime,
        )
        newer: list[EntryRecord] = []
        start = 0
        for name, count in zip(message.maps, message.counts, strict=True):
            end = start + count
            for key, entry in replica.fill(name, message.keys[start:end], entries[start:end]):
                if replica.is_later(name, key, entry):
                    newer += replica.records_for([(name, key)], now)
            start = end
        return newer

    def _check_epoch(self, partition: int, epoch: int, peer: Peer) -> None:
        table = self._replication.partitions.table
        row = table.rows[partition]
        stale = epoch < row.epoch or epoch < self._fences.get(partition, 0)
        usurper = epoch == row.epoch and table.owners[partition] not in (None, peer.member)
        if stale or usurper:
            self._fenced.add()
            raise NotOwnerError(
                f"epoch {epoch} of partition {partition} is over: "
                f"the owner is {row.owner}, in epoch {row.epoch}"
            )

    def _raise_fence(self, partition: int, epoch: int) -> None:
        """Reject requests with an epoch older than `epoch` from now on, and set `has_received_entries`.

        If this member itself owns the partition in an older epoch, it stops serving it, fails the writes that
        are waiting for replicas, and requests the current table from the coordinator.
        """
        self._fences[partition] = epoch
        self._replication.has_received_entries = True
        ownership = self._replication.owned.get(partition)
        if ownership is not None and ownership.epoch < epoch:
            self._handover.fence(ownership, epoch)

    def reject_unfinished_writes(self) -> None:
        """End the epochs of the writes that began before a stall, because a substitute may have served.

        A substitute that has stopped leaves no table that would end them. An idle owner keeps its epoch,
        because below the member quorum it would get no new one, and could not flush its write-behind queue.
        """
        for partition, row in enumerate(self._replication.partitions.table.rows):
            if (ownership := self._replication.owned.get(partition)) is not None:
                if ownership.pending or ownership.store_calls:
                    self._handover.fence(ownership, row.epoch + 1)

    def _check_partition(self, partition: int) -> None:
        if not 0 <= partition < self._replication.config.partition_count:
            raise NotOwnerError(
                f"partition {partition} is outside 0..{self._replication.config.partition_count - 1}"
            )

    def _on_fetch_digests(self, message: FetchDigests, peer: Peer) -> Reply:
        """Return digests of the requested partitions, and reject older owners from now on.

        Without the second step, the owner could take two different replicas for equal:

        1. A split ends. This member still owns the partition by its old table. The new owner requests the
           digest.
        2. Both replicas are equal, so the new owner sends nothing and counts this one as complete.
        3. A client writes to this member, which accepts the write as the old owner. Now the replicas differ.
        """
        self._replication.partitions.stalls.check_not_outlived()
        places = list(zip(message.partitions, message.epochs, strict=True))
        for partition, epoch in places:
            self._check_partition(partition)
            self._check_epoch(partition, epoch, peer)
        for partition, epoch in places:
            self._replication.comparisons[partition] += 1
            self._raise_fence(partition, epoch)
        held = [
            (p, self._replication.replicas[p])
            for p in message.partitions
            if p in self._replication.replicas
        ]
        return Digests(digests=[(p, replica.entry_count, replica.digest()) for p, replica in held])

    def _on_fetch_buckets(self, message: FetchBuckets, peer: Peer) -> Reply:
        self._check_partition(message.partition)
        self._replication.comparisons[message.partition] += 1
        replica = self._replication.replica_of(message.partition)
        is_equal = message.equal_to == (replica.entry_count, replica.digest())
        return Buckets([] if is_equal else replica.bucket_digests(), replica.entry_count)

    def _on_fetch_versions(self, message: FetchVersions, peer: Peer) -> Reply:
        self._check_partition(message.partition)
        replica = self._replication.replica_of(message.partition)
        if message.watermarks:
            return Versions(replica.watermarks())
        reply = Versions(replica.versions(message.buckets))
        if len(message.buckets) > 1 and len(encode_message(reply)) > self._bytes_max:
            raise RemoteProtocolError("the versions exceed a frame; request fewer buckets")
        return reply

    def _on_fetch_key_versions(self, message: FetchKeyVersions, peer: Peer) -> Reply:
        versions = []
        for partition, key in zip(message.partitions, message.keys, strict=True):
            self._check_partition(partition)
            entry = self._replication.replica_of(partition).entry(message.map, key)
            versions.append(None if entry is None else entry.version)
        return KeyVersions(versions)

    def _on_fetch_entries(self, message: FetchEntries, peer: Peer) -> Reply:
        self._check_partition(message.partition)
        replica = self._replication.replica_of(message.partition)
        chunk_bytes, now = self._replication.config.chunk_bytes, self._replication.clock.monotonic
        entries = first_chunk(replica, message.keys, chunk_bytes, self._bytes_max, now())
        operations = self._operations(replica, entries)
        left = [one for one in operations if one.id > message.after_operation]
        left.sort(key=lambda one: one.id)
        count = fitting_count(left, entries, self._bytes_max)
        return Entries(entries=entries, operations=left[:count], has_more=count < len(left))

    def _operations(
        self, replica: PartitionReplica, entries: list[EntryRecord]
    ) -> list[OperationRecord]:
        """Return the operations on these entries, with their large results if they fit into a reply."""
        return fitted(replica.operations.about(entries), entries, self._bytes_max)


def reject_entries(replication: ReplicationService) -> None:
    """Reject all further entries that owners send to this member, because it stops without a leave.

    The coordinator could otherwise make it the only holder of entries that arrive while it stops.
    """

    def reject(message: object, peer: Peer) -> Reply:
        # `NotOwnerError` would tell the sender that its own epoch is over.
        raise OverloadedError(f"{replication.member} is stopping")

    for kind in (Replicate, ReplicateEach, ReplicateBundle, CopyEntries):
        replication.rpc.replace_handler(kind, reject)


def _without(message: ReplicateEach, rejected: Mapping[int, Failure]) -> Numbers:
    """Return the operation numbers of the writes, with 0 for each rejected one."""
    numbers = [first + place for first, places in message.operations for place in places]
    return [(0 if at in rejected else number, (0,)) for at, number in enumerate(numbers)]


def _completing(store: Callable[[M, Peer], Reply]) -> Callable[[M, Peer], Reply]:
    """Return a handler that repeats `store` if a signal handler raises in it. `store` must be idempotent.

    A dump could otherwise get a write's effect without its record, and a retry would repeat the write.
    """

    def handle(message: M, peer: Peer) -> Reply:
        try:
            return store(message, peer)
        except (SystemExit, KeyboardInterrupt):
            with suppress(Exception):  # The replica may be half changed, and the exit must go on.
                store(message, peer)
            raise

    return handle


def _with_held_values(
    replica: PartitionReplica, records: Sequence[EntryRecord]
) -> list[EntryRecord]:
    """Return those `records` whose versions `replica` has, each with its value from there."""
    pairs = ((one, replica.entry(one.map, one.key)) for one in records)
    return [
        replace(one, value=held.value)
        for one, held in pairs
        if held is not None and held.value is not None and held.version == (one.hlc, one.origin)
    ]
