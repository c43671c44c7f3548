"""Writes the dump of a leaving member, and records which partitions the next start may rely on."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from itertools import islice, zip_longest
from operator import attrgetter
from pathlib import Path
from typing import BinaryIO, Final

from msgspec.structs import replace

from cache.cluster.dumps.awaited import dump_name
from cache.cluster.dumps.file import WAITING, Block, End, Evicted, Header, append, create
from cache.cluster.dumps.folder import DumpFolder
from cache.cluster.dumps.footprint import Footprint, footprint_of
from cache.cluster.dumps.messages import GuardState, Share, Stage
from cache.cluster.dumps.rules import DeleteHistory
from cache.cluster.hlc import creation_timestamp
from cache.cluster.membership.members import Member
from cache.cluster.membership.service import MembershipService
from cache.cluster.partitions.table import Table
from cache.cluster.replication.chunks import Cutter
from cache.cluster.replication.evictions import evictions_of
from cache.cluster.replication.operations import with_keys
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.service import ReplicationService
from cache.cluster.timekeeping import Timekeeping
from cache.exits.deadline import ExitDeadline
from cache.logs import GuardedLogger
from cache.metrics import Metrics

logger = GuardedLogger(__name__)

Replicas = Mapping[int, PartitionReplica]
"""The replicas of a dump, by partition."""

BLOCK_BYTES: Final = 256 * 1024
"""Bytes written or read in one iteration of the event loop: approximately a millisecond of work."""


class DumpWriter:
    """Follows the table while this member leaves, and writes its replicas to `folder`.

    Args:
        announce: lets the next members of this host find a new dump.
    """

    def __init__(
        self,
        folder: DumpFolder,
        membership: MembershipService,
        replication: ReplicationService,
        metrics: Metrics,
        *,
        announce: Callable[[], None],
        timekeeping: Timekeeping,
    ) -> None:
        self.is_urgent = False
        """Whether a dump must be written without suspending, for example because the event loop ends."""
        self.served_at = -math.inf
        """The instant at which this member began to serve."""
        self.version_at_leave: float = math.inf
        """Version of the table at which this member began to leave."""
        self.this_run: set[str] = set()
        """Names of the dumps of the other members since this one began to leave."""
        self._config = replication.config
        self._folder = folder
        self._announce = announce
        self._timekeeping = timekeeping
        self._membership = membership
        self._replication = replication
        self._footprint = Footprint()
        """Measured when this member begins to leave."""
        self._held: dict[int, set[str]] = {}
        """Partitions held completely at some time in the leave, with the dumps that may have later writes."""
        self._written = metrics.counter("dumps.entries_written")

    def footprint(self) -> Footprint:
        """Estimate the size of the cluster's entries."""
        replication, table = self._replication, self._replication.partitions.table
        held = footprint_of(replication.member, table, replication.replicas)
        return held.with_all_backups(self._config)

    def measure(self) -> Footprint:
        """Return `footprint`, and keep the result for this member's dump."""
        measured = self.footprint()
        self._footprint = measured.inherit(self._folder.footprint, self._config)
        return measured

    def follow_table(self) -> None:
        """Record the replicas of this member from now on, because it leaves."""
        partitions = self._replication.partitions
        self.version_at_leave = partitions.table.id.version
        if self._folder.path is not None:
            partitions.subscribe(lambda old, new: self._follow(new))
            # `Settler` follows a table earlier, so `Ownership.skipped` is up to date for this subscriber.
            partitions.subscribe(self._note_leavers)
            self._follow(partitions.table)

    def _follow(self, table: Table) -> None:
        """Record the replicas of this leaving member. Stop serving if one replaces a dumped partition."""
        self.this_run.update(dump_name(one.id) for one in other_data_members(self._membership))
        for partition, row in enumerate(table.rows):
            if self._replication.member not in row.replicas:
                continue
            if row.lost > self.version_at_leave:
                self._replication.set_awaiting_dumps(awaits=True)
            else:
                self._held.setdefault(partition, set())

    def _note_leavers(self, old: Table, new: Table) -> None:
        """Record the replicas that leave a full stop before this backup. Stop serving if it is promoted.

        A backup may lack acknowledged writes: under a lower write quorum, or because the table that removed
        it has not arrived. Its own dump must therefore not count as the latest one. The same holds for a
        backup that was promoted after a crash, until it has queried the other replicas.
        """
        if not all(member.leaving for member in other_data_members(self._membership)):
            return
        me, gone = self._replication.member, old.addresses.keys() - new.addresses.keys()
        left = {one for one in gone if (member := self._membership.member(one)) and member.leaving}
        for partition, names in self._held.items():
            row, ownership = old.rows[partition], self._replication.owned.get(partition)
            ahead = left.intersection(row.replicas)
            if row.owner == me:
                ahead.intersection_update(ownership.skipped if ownership else ())
            if ahead:
                names.update(map(dump_name, ahead))
                if ownership is not None:
                    self._replication.set_awaiting_dumps(awaits=True)

    def _holdings(self, stage: Stage) -> tuple[list[int], End]:
        """Return the partitions that this host owns, and the last record of this member's dump."""
        table, me = self._replication.partitions.table, self._replication.member
        owned = [p for p in table.owned_by(me) if p in self._held and not self._held[p]]
        shares: dict[tuple[tuple[str, ...], str | None], list[int]] = {}
        for partition in sorted(self._held):
            row = table.rows[partition]
            if stage is Stage.DUMPING and me in row.replicas:
                names = (*map(dump_name, row.replicas), *sorted(self._held[partition]))
                shares.setdefault((names, None), []).append(partition)
            # The new owner of a lost partition lacks its entries. An earlier owner may have dumped them.
            if row.owner not in (me, None) and row.lost <= self.version_at_leave:
                shares.setdefault(((), row.owner), []).append(partition)
        return owned, End(
            [], [Share(held, list(dumps), heir) for (dumps, heir), held in shares.items()]
        )

    async def write(self, replicas: Replicas, history: DeleteHistory, stage: Stage) -> int | None:
        """Replace the loaded dumps with a new one; return its number of entries, or None if the disks fail.

        The dump goes to the first of the `dump_folders` that takes it.

        Args:
            replicas: empty if other members have taken everything.
            history: the delete history to pass on.
            stage: `DUMPING` if this member has stopped serving, so that its replicas are final.
        """
        folders = self._folder.relocate()
        self._folder.discard()  # Older dumps must go even if the new one cannot be written.
        now, name = self._folder.clock.monotonic(), dump_name(self._replication.member)
        owned, end = self._holdings(stage)
        header = self._header(history, now, owned, replicas)
        replicas = dict(replicas)  # `end` describes these, and a new table may remove some.
        for folder, fallback in zip_longest(folders, folders[1:]):
            try:
                with create(folder, name) as file:
                    self._announce()
                    append(file, header)
                    count = await self._append_replicas(file, replicas, now)
                    append(file, end)
            except OSError as error:
                with suppress(OSError):
                    (folder / f"{name}{WAITING}").unlink()
                effect = _effect_of_failure(fallback, has_entries=bool(replicas))
                logger.warning("dumps.not_written folder=%s error=%s: %s", folder, error, effect)
            else:
                self._written.add(count)
                return count
        return None

    async def _append_replicas(self, file: BinaryIO, replicas: Replicas, now: float) -> int:
        """Write the entries and evictions of the replicas; return the number of entries."""
        count = 0
        for partition, replica in replicas.items():
            for block in _blocks(partition, replica, now):
                append(file, block)
                count += len(block.keys)
                self._replication.note_transfer()
                ExitDeadline.postpone()
                if not self.is_urgent:
                    await asyncio.sleep(0)
            # An incomplete replica also lacks entries that were never evicted.
            for evictions in evictions_of(replica) if partition in self._held else ():
                append(file, Evicted(partition, evictions))
        return count

    def _header(
        self, history: DeleteHistory, now: float, owned: list[int], replicas: Replicas
    ) -> Header:
        clock, awaited = self._folder.clock, self._folder.awaited
        timestamp = self._replication.hlc.last
        remembered, runs = history.to_pass_on(now, self._config.tombstone_lifetime, timestamp)
        agreed, has_majority = self._replication.clock.wall(), self._timekeeping.has_majority
        stalls = self._replication.partitions.stalls
        return Header(
            cluster=self._config.cluster_name,
            partition_count=self._config.partition_count,
            boot=self._folder.boot,
            monotonic=now,
            wall=clock.wall(),
            remembered=remembered,
            owned=[] if awaited.is_waiting(now) else owned,
            was_owner=bool(owned),
            others=sorted(self.this_run),
            awaited=awaited.report(now),
            footprint=self._footprint if replicas else Footprint(),
            hlc=timestamp,
            runs=runs,
            agreed=agreed,
            may_be_outlived=stalls.may_be_outlived,
            stalled_seconds=max(0.0, stalls.seconds),
            has_majority=has_majority,
            expects_late_dumps=now < self._replication.late_dumps_until,
            counters=self._guard_state(history, now, agreed, replicas),
            span=history.span_at(
                now, self._config.tombstone_lifetime, agreed if has_majority else None
            ),
        )

    def _guard_state(
        self, history: DeleteHistory, now: float, agreed: float, replicas: Replicas
    ) -> GuardState:
        """Return the state of the `CounterGuard` for a dump. Its entries are outdated if a member stays."""
        is_long_run = history.is_known and now - history.began_at >= self._config.tombstone_lifetime
        state = replace(
            self._folder.guard_state(self._membership.local()),
            searched=self._folder.counters.inherited_ids(is_long_run=is_long_run),
        )
        if replicas:
            state = replace(
                state, last_hlc=self._replication.hlc.last, last_load=_last_load(replicas)
            )
        if replicas and not all(one.leaving for one in other_data_members(self._membership)):
            return replace(state, outdated_before=math.nextafter(agreed, math.inf))
        if self.served_at > -math.inf:
            return replace(state, outdated_before=agreed - (now - self.served_at))
        return state


def _last_load(replicas: Replicas) -> int:
    """Return the timestamp of the latest loaded or touched entry, or 0. The hybrid clock may be earlier.

    A backup's clock does not observe loads, and each `touch` adds a millisecond to an entry's version.
    """
    maps = (one.entries(name) for one in replicas.values() for name in one.map_names())
    origins = (max(map(attrgetter("origin"), entries.values())) for entries in maps)
    return creation_timestamp(0, max(origins, default=0))


def _effect_of_failure(fallback: Path | None, *, has_entries: bool) -> str:
    """Describe the consequence of a failed dump, for its warning."""
    if fallback is not None:
        return f"trying {fallback}, which may not survive a reboot or a new container"
    if has_entries:
        return "the entries of this member are lost"
    return "the next start here may not wait for the hosts that have the entries"


def _blocks(partition: int, replica: PartitionReplica, now: float) -> Iterator[Block]:
    """Yield the entries of a replica, tombstones included. Their times to live count from `now`.

    An operation stays with the entry of its key, because `Merger` accepts or rejects them together.
    """
    cutter = Cutter(replica, replica.everything(), BLOCK_BYTES)
    operations = replica.operations.to_pass_on(now)
    unwritten = {one.id: one for one in operations}
    places: dict[bytes, list[int]] = {}  # A scan of all operations for each block can take minutes.
    for place, one in enumerate(operations):
        places.setdefault(one.key, []).append(place)
    while (cut := cutter.cut(partition, 0, now)) is not None:
        columns = (cut.keys, cut.values, cut.hlcs, cut.origins, cut.ttls)
        keys, maps = iter(cut.keys), zip(cut.maps, cut.counts, strict=True)
        used = [(name, key) for name, count in maps for key in islice(keys, count) if key in places]
        wanted = {b"", *(key for _, key in used)}  # An operation on many keys has an empty key.
        candidates = sorted(place for key in wanted for place in places.get(key, ()))
        done = with_keys([operations[place] for place in candidates], used, cut.maps)
        for one in done:
            unwritten.pop(one.id, None)
        yield Block(partition, cut.maps, cut.counts, *columns, done)
    if unwritten:  # The entries of these operations were evicted or have expired.
        yield Block(partition, [], [], [], [], [], [], [], list(unwritten.values()))


def other_data_members(membership: MembershipService) -> list[Member]:
    """Return the live members that hold data, except this one."""
    local = membership.local().id
    return [one for one in membership.members() if one.id != local and one.holds_data]
