"""`Owner`: the one write path. It runs an operation, logs the changed rows, and sends them to the holders."""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping
from typing import Any, Final

from msgspec.msgpack import encode

from cache.cluster.config import ClusterConfig
from cache.cluster.ids import MemberId
from cache.cluster.net.rpc import RpcEndpoint
from cache.cluster.placement.service import Placement
from cache.cluster.placement.table import Assignment, Table
from cache.cluster.placement.timing import DRIFT
from cache.cluster.replication.feed import BackupFeed
from cache.cluster.replication.history import UNKNOWN
from cache.cluster.replication.messages import Record, WriteId
from cache.cluster.replication.owned import BackupLink, OwnedPartition
from cache.cluster.replication.quorums import lacking_quorum
from cache.cluster.replication.readers import Readers
from cache.cluster.replication.replicas import Replicas
from cache.cluster.replication.rows import EndLoads, by_shard
from cache.errors import CodecError
from cache.features.entries.operations import Edits, Put, Remove
from cache.store.addresses import SLOT_SHIFT, spans_of
from cache.store.changes import Change, EntryChange, Sweep, mark_of, size_of
from cache.store.header import STAMP_MASK, STAMP_SHIFT
from cache.store.operation import Operation

BUSY_SECONDS: Final = 0.05
"""Seconds after a call in which copies go in small steps."""

LAG_LEASES: Final = 1.5
"""A replica that has not responded for the length of so many leases leaves the partitions of this owner."""

RESPONSE_BYTES: Final = 48 << 10
"""The room in a frame for all of a response but its first result."""


class Owner:
    """The partitions that one member owns."""

    def __init__(
        self,
        config: ClusterConfig,
        replicas: Replicas,
        readers: Readers,
        placement: Placement,
        rpc: RpcEndpoint,
    ) -> None:
        self._config = config
        self._readers = readers
        self._replicas = replicas
        self._member_store = replicas.member_store
        self._store = replicas.store
        self._placement = placement
        self._rpc = rpc
        self._numbers = itertools.count(1)
        self.partitions: dict[int, OwnedPartition] = {}
        self.feeds: dict[MemberId, BackupFeed] = {}
        self._due: dict[BackupFeed, None] = {}
        """The feeds with new records."""
        self.called_at = -math.inf
        self._taken: Table | None = None
        """The last table that all its partitions follow. Readers get leases only under that."""
        self._groups: tuple[object, object, list[list[OwnedPartition]]] = None, None, []

    # -- writes --------------------------------------------------------------------------------

    def run(
        self, operation: Operation[Any], owned: OwnedPartition, caller: int, call: WriteId | None
    ) -> bytes:
        """Run a caller's operation, and return its encoded result. `flush` then sends the records.

        `owned` is the partition of its key, which keeps the result of a `call`.
        """
        self._member_store.caller = caller
        result = self._encode(self._replicas.attempt(operation, self._encode))
        if call is not None:
            owned.history.remember(call, result, self.called_at)
        if self._store.files.committed:
            self._log({owned: (call, result)} if call else {})
        return result

    def run_together(
        self, edits: Mapping[OwnedPartition, tuple[Put | Remove, WriteId]], caller: int
    ) -> list[bytes]:
        """Like `run`, for edits of one shard, in one transaction. Each has a partition to itself."""
        self._member_store.caller, operations = caller, [one for one, _ in edits.values()]
        if operations[1:]:
            results = list(map(encode, self._replicas.attempt(Edits(operations[0].at, operations))))
        else:  # It may need no transaction.
            lone: Operation[Any] = operations[0]
            results = [encode(self._replicas.attempt(lone))]
        calls = {}
        for (owned, (_, call)), result in zip(edits.items(), results, strict=True):
            owned.history.remember(call, result, self.called_at)
            calls[owned] = call, result
        self._log(calls)
        return results

    def _encode(self, result: object) -> bytes:
        """Return the bytes of a result. The limit also holds for this member's own calls, as keys move."""
        encoded, limit = encode(result), self._rpc.frame_bytes_max
        if len(encoded) > limit - RESPONSE_BYTES:
            raise CodecError(
                f"a reply of {len(encoded)} bytes does not fit limits.frame_bytes_max={limit}, so"
                " nothing was changed; ask for fewer items at a time, or raise that limit"
            )
        return encoded

    def note_sweep(self, owned: OwnedPartition, name: str) -> None:
        """Log that a map was swept. Once in an epoch is enough, because each split begins a new one."""
        sweep = Sweep(name, b"", spans_of(owned.partition, self._member_store.count)[0][0])
        if not owned.history.has_in_epoch(mark_of(sweep), owned.assignment.epoch):
            self._append(owned, [sweep], None, b"")

    def log_own_changes(self) -> None:
        """Log and send what an operation of the member itself has changed, as by an eviction."""
        self._log({})
        self.flush()

    def _log(self, calls: Mapping[OwnedPartition, tuple[WriteId, bytes]]) -> None:
        files, count = self._store.files, self._member_store.count
        changes, files.committed = files.committed, []
        records: dict[int, list[Change]] = {}
        for change in changes:
            records.setdefault((change.spot >> SLOT_SHIFT) * count >> 16, []).append(change)
        for partition, some in records.items():
            if (owned := self.partitions.get(partition)) is not None:
                self._append(owned, some, *calls.get(owned, (None, b"")))

    def _append(
        self, owned: OwnedPartition, changes: list[Change], call: WriteId | None, result: bytes
    ) -> None:
        epoch, readers, size = owned.assignment.epoch, self._readers, len(result)
        number = owned.history.append(epoch, changes)
        self._replicas.save(owned.replica)
        self._member_store.cells.readable[owned.partition] = 0.0
        for change in changes:
            size += size_of(change)
            stamp = change.spot >> STAMP_SHIFT & STAMP_MASK
            if type(change) is EntryChange and (
                readers.listed[stamp] or stamp in readers.unconfirmed
            ):
                readers.invalidate(owned, stamp)
        record, waits = (
            Record(owned.partition, epoch, number, changes, call, result),
            False,
        )
        for link in owned.links.values():
            waits |= link.is_required
            if link.is_live:
                link.feed.put(link, record, size)
                self._due[link.feed] = None
        if not waits:
            owned.advance()

    def is_busy(self) -> bool:
        """Return whether callers are being served."""
        return self._store.now() - self.called_at < BUSY_SECONDS

    def flush(self) -> None:
        """Send the new records and invalidations."""
        while self._due:
            self._due.popitem()[0].flush()
        if self._readers.due:
            self._readers.flush()

    # -- tables --------------------------------------------------------------------------------

    def release(self, table: Table | None) -> None:
        """Stop owning what a table takes away."""
        me = self._placement.member
        for partition, owned in list(self.partitions.items()):
            assignment = table.assignments[partition] if table is not None else Assignment()
            if (
                assignment.owner != me
                or assignment.creation_epoch != owned.assignment.creation_epoch
            ):
                self.partitions.pop(partition).end()
                self._groups = None, None, []
        for member in self.feeds.keys() - (table.present.keys() if table else ()):
            feed = self.feeds.pop(member)
            feed.close()
            for link in list(feed.links):
                feed.remove(link)

    def take(self, table: Table) -> None:
        """Own what a table gives, and follow its rows."""
        assigned = table.owned_by(self._placement.member)
        # A load must not outlast an invalidation that another owner, or another side, has seen.
        gained = [
            one for one in assigned if one not in self.partitions or table.assignments[one].healing
        ]
        for at, some in by_shard(gained, self._member_store.count):
            self._replicas.run(EndLoads(at, some))
        for partition in assigned:
            assignment = table.assignments[partition]
            if (owned := self.partitions.get(partition)) is None:
                owned = self.partitions[partition] = self._own(partition, assignment)
            elif owned.assignment == assignment and not assignment.joining:
                continue
            self._follow(owned, assignment, table)
        self._taken = table
        for feed in self.feeds.values():
            feed.flush()

    def _own(self, partition: int, assignment: Assignment) -> OwnedPartition:
        replica = self._replicas.get(partition)
        replica.source = replica.doomed = None
        self._groups = None, None, []
        if replica.history.position == UNKNOWN:  # Others may be unknown, too, and yet differ.
            replica.history.append(assignment.epoch, ())
            self._replicas.save(replica)
        return OwnedPartition(replica, assignment, self._member_store)

    def _follow(self, owned: OwnedPartition, assignment: Assignment, table: Table) -> None:
        earlier, owned.assignment = owned.assignment, assignment
        holders = [member for member in assignment.holders[1:] if member in table.present]
        for member, link in list(owned.links.items()):
            is_demoted = member in earlier.replicas and member not in assignment.replicas
            if member not in holders or is_demoted or link not in link.feed.links:
                link.feed.remove(owned.links.pop(member))
        for member in holders:
            if member not in owned.links:
                link = owned.links[member] = BackupLink(owned, self._feed(member, table))
                link.feed.add(link)
            owned.links[member].is_required |= member in assignment.replicas
        owned.advance()

    def _feed(self, member: MemberId, table: Table) -> BackupFeed:
        if member not in self.feeds:
            self.feeds[member] = BackupFeed(
                table.addresses[member],
                self._rpc,
                self._replicas,
                self._numbers,
                self.is_busy,
                self._placement.ask_for_round,
                self._placement.timing.lease,
            )
        return self.feeds[member]

    def on_leases(self) -> None:
        """Publish until when each partition may be served. Those with equal rows share the answer."""
        lease_state, readable = self._placement.lease_state, self._member_store.cells.readable
        table, coming, groups = self._groups
        if table is not lease_state.effective or coming is not lease_state.stored:
            found: dict[object, list[OwnedPartition]] = {}
            for partition, owned in self.partitions.items():
                found.setdefault(
                    (
                        owned.assignment,
                        lease_state.stored and lease_state.stored.assignments[partition],
                    ),
                    [],
                ).append(owned)
            self._groups = (
                lease_state.effective,
                lease_state.stored,
                (groups := list(found.values())),
            )
        origin = self._store.now() - self._placement.clock.monotonic()
        # Workers outlive this member, and a sole replica needs no lease.
        latest = self._store.now() + DRIFT * self._placement.timing.lease
        earliest = math.inf
        for group in groups:
            until = min(lease_state.serves_until(group[0].partition) + origin, latest)
            if lacking_quorum(
                self._config, self._placement.table, group[0].assignment, writes=False
            ):
                until = -math.inf
            earliest = min(earliest, until)
            for owned in group:
                owned.until = until
                readable[owned.partition] = (
                    until if owned.confirmed == owned.history.number else 0.0
                )
        may_grant = groups and self._taken is lease_state.effective
        self._readers.serves_until = earliest - origin if may_grant else -math.inf

    # -- reports -------------------------------------------------------------------------------

    def caught_up(self) -> dict[MemberId, list[int]]:
        """Return the partitions of each joining member that has all acknowledged writes."""
        found: dict[MemberId, list[int]] = {}
        for partition, owned in self.partitions.items():
            for member in owned.assignment.joining:
                link = owned.links.get(member)
                if link is not None and link.is_required and link.acked >= link.needs:
                    found.setdefault(member, []).append(partition)
        return found

    def lagging(self) -> list[MemberId]:
        """Return the members for which writes or leases have waited too long."""
        since = self._store.now() - LAG_LEASES * self._placement.timing.lease
        silent = self._placement.silent_members(LAG_LEASES)
        return [
            member
            for member, feed in self.feeds.items()
            if (
                min(feed.waits_since, feed.fails_since, feed.blocks_since) < since
                or member in silent
            )
            and any(one.is_required for one in feed.links)
        ]

    def excuse_lagging_joiners(self) -> None:
        """Stop waiting for joining replicas that lag. A round has just ended, so no table lists them."""
        for member in self.lagging():
            for link in list(self.feeds[member].links):
                if link.is_required and member not in link.owned.assignment.replicas:
                    link.is_required = False
                    link.feed.add(link)
                    link.owned.advance()
            self.feeds[member].flush()
