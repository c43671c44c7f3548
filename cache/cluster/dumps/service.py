"""Writes a member's dump when no other member can take its entries, and loads dumps when a cluster starts.

The steps, from start to shutdown:

1. `prepare` locks the dumps in the folder before the node joins, so that others see at once that it has some.
2. `load`: a node that forms the cluster fills its replicas before it owns anything, so that nobody reads a
   partition that is not loaded.
3. `open`: every other node sends the entries of its dumps to their owners. All nodes then wait as `start.py`
   decides. Until some member serves, the partitions also reject clients and other members.
   A start pauses below the member quorum, see `_is_paused`. No other step depends on the quorum.
4. A loaded dump is kept until this member serves and other members, if any, have replicas, or for
   `LOADED_LIFETIME`. It is loaded again if a partition is lost before. Serving members look for dumps whose
   reader or writer was killed.
5. `write`: the last members stop serving and write their replicas. `write_after_migration` records that
   others have the data.

Entries keep their versions, so dumps can be loaded in any order, and more than once.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

from cache.clock import Clock
from cache.cluster.config import ClusterConfig
from cache.cluster.config.maps import INTENTS, QUEUE
from cache.cluster.discovery.finder import Finder
from cache.cluster.dumps.awaited import AwaitedDumps
from cache.cluster.dumps.file import (
    FIRST_LINE,
    READ,
    TOO_OLD,
    WAITING,
    Block,
    End,
    Evicted,
    Header,
    Record,
    age_of,
    append,
    create,
    dumps_in,
    is_dump,
    open_locked,
    records,
)
from cache.cluster.dumps.footprint import Footprint, footprint_of
from cache.cluster.dumps.messages import UNSETTLED, FetchProgress, Share, Stage, StartProgress
from cache.cluster.dumps.rules import DeleteHistory, Runs, reach_at_start
from cache.cluster.dumps.start import Phase, Start, knows_last_run
from cache.cluster.environment import Environment
from cache.cluster.hlc import creation_timestamp, wall_of
from cache.cluster.ids import GENERATION_SEPARATOR, MemberId
from cache.cluster.membership.members import Member
from cache.cluster.membership.service import JOIN_SECONDS, MembershipService
from cache.cluster.partitions.service import QUORUM_WARNING_INTERVAL
from cache.cluster.partitions.table import Table, epoch_of
from cache.cluster.replication.budget import Placed
from cache.cluster.replication.chunks import Cutter
from cache.cluster.replication.entries import entries_of, for_each
from cache.cluster.replication.evictions import evictions_of, victims_of
from cache.cluster.replication.messages import EntryRecord, Offer, OperationRecord
from cache.cluster.replication.repair import Repair
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.sending import FRAME_RESERVE_BYTES
from cache.cluster.replication.service import ReplicationService
from cache.cluster.transport.rpc import Peer
from cache.cluster.waiters import wait_for_event
from cache.cluster.wire.messages import NEVER
from cache.cluster.wire.registry import Reply
from cache.coroutines import run_at_once
from cache.errors import CacheError, ClosedError, ConfigError
from cache.file_owners import check_owners
from cache.forks import watch
from cache.metrics import Metrics

logger = logging.getLogger(__name__)

BLOCK_BYTES: Final = 256 * 1024
"""Bytes written or read in one iteration of the event loop: approximately a millisecond of work."""

BROUGHT_BYTES: Final = 1024 * 1024
BROUGHT_COUNT: Final = 256
"""Limits on the bytes and the blocks in flight to their owners. Most blocks are small, and each waits for the
confirmation of all replicas.
"""

LOOK_INTERVAL: Final = 1.0
"""Seconds between two checks for unlocked dumps."""

PROGRESS_INTERVAL: Final = 0.05
"""Seconds between two progress requests to loading members."""

PROGRESS_TIMEOUT: Final = 1.0

STARTERS_TIMEOUT: Final = 1.0
"""Seconds after its start during which a member postpones its leave for others that are still starting."""

JOIN_GRACE: Final = 2 * JOIN_SECONDS
"""Maximum seconds by which joins extend a start. A host's own member joins first, and then its worker."""

LOADED_LIFETIME: Final = 60.0
"""Maximum seconds for which a loaded dump is kept. After that, its entries are too stale to load again."""

NO_DUMP: Final = (
    f"it does not begin with {FIRST_LINE!r}; it is damaged, or another version or program wrote it"
)

PENDING_WRITES_TIMEOUT: Final = 1.0
"""Seconds that pending writes get to finish before the dump is written."""


@dataclass(slots=True)
class _Dump:
    """A dump that this member has locked."""

    path: Path
    file: BinaryIO
    header: Header
    written_at: float
    """The instant of writing, on this member's monotonic clock."""
    shares: Sequence[Share] = ()
    """Read from the last record. A torn dump has none, unless no other host could complete it."""
    evicted: list[Evicted] = field(default_factory=list)
    """Collected by `blocks`. They apply last, because a watermark would stop the dump's own old entries."""

    def blocks(self) -> Iterator[Block]:
        """Yield the blocks of the dump from its beginning."""
        self.evicted.clear()
        for record in _read(self.path, self.file):
            if isinstance(record, Block):
                yield record
            elif isinstance(record, Evicted):
                self.evicted.append(record)
            elif isinstance(record, End):
                self.shares = [Share(record.whole), *record.shares]


def _expire_large(block: Block, bytes_max: int) -> None:
    """Expire the entries that cannot be replicated, because their partition would get no backup.

    Writes that wait for a store stay, because nothing else has them.
    """
    if max(map(len, block.keys)) + max(map(len, filter(None, block.values)), default=0) > bytes_max:
        block.ttls[:] = for_each(block.ttls, len(block.keys))
        for index, name in enumerate(_map_names(block)):
            size = len(block.keys[index]) + len(block.values[index] or b"")
            if size > bytes_max and not name.startswith((QUEUE, INTENTS)):
                block.values[index], block.ttls[index] = b"", 0.0
                logger.warning(
                    "dumps.too_large map=%r bytes=%d: discarded, see limits.frame_bytes_max",
                    *(name, size),
                )


def _expire_idle(block: Block, maps: set[str]) -> None:
    """Expire the entries of these maps, with a version just below their own.

    They replace older versions, but not a replica of the same one, which another host may have kept in use.
    """
    block.ttls[:] = for_each(block.ttls, len(block.keys))
    block.origins[:] = for_each(block.origins, len(block.keys))
    for index, name in enumerate(_map_names(block)):
        if name in maps and block.values[index] is not None:
            block.ttls[index], block.origins[index] = 0.0, max(0, block.origins[index] - 1)


def _renew_tombstones(block: Block, after: int, lifetime: float) -> None:
    """Give the tombstones whose timestamps are later than `after` their full lifetime."""
    if None in block.values:
        block.ttls[:] = for_each(block.ttls, len(block.keys))
        for index, origin in enumerate(for_each(block.origins, len(block.keys))):
            if (
                block.values[index] is None
                and creation_timestamp(block.hlcs[index], origin) > after
            ):
                block.ttls[index] = lifetime


def _read(path: Path, file: BinaryIO) -> Iterator[Record]:
    """Yield the records of a dump, from the beginning; warn if its end cannot be reached."""
    reason = "its writer was killed, or it is damaged"
    try:
        file.seek(0)
        for record in records(file):
            yield record
            if isinstance(record, End):
                return
    except OSError as error:
        reason = str(error)
    else:
        if not is_dump(path, FIRST_LINE):
            return
    logger.warning(
        "dumps.torn path=%s reason=%r: %d of %d bytes were read, the other entries are lost",
        *(path, reason, file.tell(), os.fstat(file.fileno()).st_size),
    )


def dump_folder(config: ClusterConfig, environment: Environment, finder: Finder) -> Path | None:
    """Return the folder for a member's dumps, or None if the member uses no dumps."""
    if config.dump_lifetime is None or not config.data:
        return None
    if finder.dump_folder is not None:
        return finder.dump_folder
    if config.dump_dir is not None:
        return Path(config.dump_dir)
    if config.data_dir is not None and environment.has_folders:
        return Path(config.data_dir)
    return None


class Dumps:
    """Writes and loads the dumps of one member.

    Args:
        folder: the folder of the dumps; None if this member has none.
        is_only_host: whether all members are siblings, because this host has no address for other hosts.
        boot: identifies the origin of the monotonic clock; see `Environment.clock_origin`.
        clock: the machine's clock, because the cluster's agreed time is unknown at the next start.
    """

    is_urgent = False
    """Whether the event loop is ending, so that a dump must be written without a pause."""

    _loop_ran_at = 0.0
    """The last instant at which the event loop is known to have run."""

    def __init__(
        self,
        *,
        config: ClusterConfig,
        folder: Path | None,
        is_only_host: bool,
        boot: str,
        clock: Clock,
        membership: MembershipService,
        replication: ReplicationService,
        repair: Repair,
        metrics: Metrics,
    ) -> None:
        self._config = config
        self._lifetime = config.dump_lifetime or 0.0
        self._folder = folder
        self._is_only_host = is_only_host
        self._boot = boot
        self._membership = membership
        self._replication = replication
        self._repair = repair
        self._clock = clock
        self._history = DeleteHistory()
        self._found: list[_Dump] = []
        self._ignored: set[Path] = set()
        """Files that this member cannot load. It examines each of them once."""
        self._kept: list[tuple[float, _Dump]] = []
        """Loaded dumps that are still kept, each with the instant since which it has been served."""
        self._loss_count = 0
        """How often a partition has lost its entries during the start."""
        self._dump_names: list[str] = []
        self._shares: list[Share] = []
        """The names and shares of the dumps that were found, until this member serves."""
        self._owned: set[int] = set()
        """Partitions that the writers of the dumps owned."""
        self._awaited = AwaitedDumps()
        self._last_run: list[str] = []
        """Names of the other dumps that the found ones mention."""
        self._this_run: set[str] = set()
        """Names of the dumps of the other members since this one began to leave."""
        self._stage = Stage.STARTING
        self.is_closing = False
        """Whether this member was asked to stop. Other closing members then do not count on its memory."""
        self._footprint = Footprint()
        """Measured when this member begins to leave."""
        self._start: Start | None = None
        """The start, until this member serves. It stays if the member leaves before."""
        self._opening: asyncio.Task[None] | None = None
        """Continues the start after `open` has returned."""
        self._served_at = -math.inf
        self._starters: set[MemberId] = set()
        """Members that were still starting at `_served_at`. Siblings without other hosts need no wait."""
        self._members_changed = asyncio.Event()
        self._version_at_leave: float = math.inf
        """Version of the table at which this member began to leave."""
        self._held: dict[int, set[str]] = {}
        """Partitions held completely at some time in the leave, with the dumps that may have later writes."""
        self._loaded = metrics.counter("dumps.entries_loaded")
        self._written = metrics.counter("dumps.entries_written")
        replication.rpc.register(FetchProgress, self._on_fetch_progress)
        membership.subscribe(self._members_changed.set)
        replication.partitions.subscribe(self._load_again_if_lost)
        watch(self, Dumps.close)

    # -- start -------------------------------------------------------------------------------

    def prepare(self) -> None:
        """Check that a configured folder is writable, and lock the dumps in it.

        Raises:
            ConfigError: the folder is not writable, which would be too late to report at shutdown; or another
                user could replace it.
        """
        config, folder = self._config, self._folder
        if folder is not None and (given := config.dump_dir or config.data_dir) is not None:
            name = "data_dir" if config.dump_dir is None else "dump_dir"
            try:
                folder.mkdir(mode=0o700, parents=True, exist_ok=True)
                check_owners(folder)
                tempfile.TemporaryFile(dir=folder).close()
            except OSError as error:
                raise ConfigError(
                    f"{name}={given!r}: no dump can be written there ({error}); make it a folder that"
                    " this user may write to, or turn dumps off with dump_lifetime=None (in a URL: none)"
                ) from error
        self._replication.set_awaiting_dumps(awaits=config.dump_lifetime is not None)
        self._replication.partitions.expects_dumps = folder is not None
        self._loop_ran_at = self._clock.monotonic()
        self.find()

    def find(self) -> None:
        """Lock the dumps that wait in the folder; remove those that are too old."""
        if self._folder is None:
            return
        paths: list[Path] = []
        with suppress(OSError):  # The folder may not exist yet.
            paths = sorted(self._folder.iterdir())
        for path in paths:
            if path.suffix not in (WAITING, READ) or path in self._ignored:
                continue
            try:
                file = open_locked(path)
            except OSError as error:
                self._ignore(path, error)
            else:
                if file is not None:
                    self._open_dump(path, file)

    def _open_dump(self, path: Path, file: BinaryIO) -> None:
        """Queue a locked file for loading if it is a usable dump; otherwise remove or ignore it."""
        self._awaited.mark_found([path.stem])
        header = next(_read(path, file), None)
        age = age_of(file, header, self._boot, self._clock)
        expected = (self._config.cluster_name, self._config.partition_count)
        if age > self._lifetime and is_dump(path):
            logger.warning(TOO_OLD, path, age, self._lifetime)
            self._remove(path, file)
            return
        if not isinstance(header, Header):
            if is_dump(path, FIRST_LINE):  # Its entries may also be on other hosts.
                self._dump_names.append(path.stem)
                self._remove(path, file)
                return
            self._ignore(path, NO_DUMP)
        elif (header.cluster, header.partition_count) != expected:
            theirs = f"cluster_name={header.cluster!r} and partition_count={header.partition_count}"
            self._ignore(path, f"it has {theirs}, this member has other settings")
        else:
            self._dump_names.append(path.stem)
            self._replication.hlc.observe(header.hlc, self._replication.clock.wall())
            # This machine's clock may be behind that of hosts that start later. After a reboot the
            # age depends on that clock, and could put every member's versions ahead.
            if header.is_of_boot(self._boot):
                self._replication.hlc.next_timestamp(header.agreed + age)
            self._owned.update(header.owned)
            self._last_run += header.others
            self._awaited.merge(header.awaited, self._clock.monotonic())
            shares = [Share(header.owned)] if self._is_only_host else []
            self._found.append(_Dump(path, file, header, self._clock.monotonic() - age, shares))
            return
        file.close()

    def _ignore(self, path: Path, reason: object) -> None:
        """Ignore a file from now on, and log the reason."""
        self._ignored.add(path)
        logger.warning("dumps.ignored path=%s: not loaded, because %s", path, reason)

    def others_load(self) -> bool:
        """Return whether another process of this folder has dumps that it loads, or has loaded."""
        mine = {*self._ignored, *(dump.path for dump in self._found)}
        return self._folder is not None and any(one not in mine for one in dumps_in(self._folder))

    async def load(self) -> int:
        """Load all dumps into the replicas of this member, which forms the cluster and owns nothing yet.

        Returns:
            The number of entries loaded; 0 if only another host can tell whether the dumps are valid, or
            if they need the memory of several members.
        """
        if not knows_last_run([self._progress()]) or self._members_needed() > 1:
            return 0
        self._history = self._history_of_dumps()
        self._replication.budget.expect(self._config.partition_count)
        loaded = 0
        for dump in self._valid_dumps():
            count = 0
            for block in self._blocks_of(dump):
                count += self._put(block, dump.written_at)
                await asyncio.sleep(0)
            for evicted in dump.evicted:
                self._evict(evicted)
                await asyncio.sleep(0)
            self._keep(dump, count)
            loaded += count
        return loaded

    def _members_needed(self) -> int:
        """Return the number of members that held the dumped entries, or 1 if they fit into this one."""
        sizes = [dump.header.footprint for dump in self._found]
        needs = [one.members_needed(self._config, replaced=one.member_count) for one in sizes]
        return max(needs, default=1)

    def _has_capacity(self) -> bool:
        """Return whether the partitions are spread over enough members to take the found dumps."""
        needed, table = self._members_needed(), self._replication.partitions.table
        return needed == 1 or (
            len(self._others()) + 1 >= needed
            and self._settled_version() != UNSETTLED
            and all(len(row.replicas) <= self._config.replica_count for row in table.rows)
        )

    def _warn_of_few_members(self) -> None:
        logger.warning(
            "dumps.few_members members=%d before=%d: entries beyond their limits are evicted."
            " Start all members within join_timeout=%g s, or raise it",
            *(len(self._others()) + 1, self._members_needed(), self._config.join_timeout),
        )

    def _history_of_dumps(self, others: Sequence[StartProgress] = ()) -> DeleteHistory:
        """Return the delete history of a cluster that starts now with the dumps here and of `others`."""
        now = self._clock.monotonic()
        found = [
            (now - one.written_at, one.header.remembered, one.header.runs) for one in self._found
        ]
        found += [(one.downtime, one.before - one.downtime, one.runs) for one in others]
        downtime, _, runs = min(found, default=(0.0, 0.0, Runs()))
        return DeleteHistory(now, reach_at_start(one[:2] for one in found), downtime, runs)

    def _valid_dumps(self) -> list[_Dump]:
        """Return the found dumps that are still valid, and remove the others."""
        now = self._clock.monotonic()
        reach = self._history.reach(now, self._config.tombstone_lifetime)
        for dump in [dump for dump in self._found if now - dump.written_at > reach]:
            # A host that handed over everything loses nothing.
            if any(isinstance(record, Block) for record in _read(dump.path, dump.file)):
                logger.warning(
                    "dumps.outlived path=%s age=%.0f: removed unread, because the cluster kept running"
                    " without it and may have discarded the tombstones of later deletes",
                    *(dump.path, now - dump.written_at),
                )
            self._found.remove(dump)
            self._remove(dump.path, dump.file)
        return list(self._found)

    def _blocks_of(self, dump: _Dump) -> Iterator[Block]:
        """Yield the blocks of a dump. An entry expires if it exceeds a frame or its map's `max_idle`.

        If other hosts may start later, the tombstones that are later than any valid dump are renewed.
        """
        after, lifetime = self._history.runs.history_timestamp, self._config.tombstone_lifetime
        for block in dump.blocks():
            if not self._is_only_host:
                _renew_tombstones(block, after, lifetime)
            _expire_large(block, self._config.limits.frame_bytes_max - FRAME_RESERVE_BYTES)
            age, policies = self._clock.monotonic() - dump.written_at, self._replication.policies
            if idle := {name for name in block.maps if age >= policies.of(name).max_idle}:
                _expire_idle(block, idle)
            yield block

    def _put(self, block: Block, written_at: float) -> int:
        """Store the entries of a block in this member's replica; return their number."""
        replication, now = self._replication, self._clock.monotonic()
        if not replication.hlc.observe(max(block.hlcs), replication.clock.wall()):
            return 0  # Damaged: they would beat every write from now on.
        entries = entries_of(
            block.values,
            block.hlcs,
            block.origins,
            self._ttls_left(block, written_at),
            now=now,
            tombstone_lifetime=self._config.tombstone_lifetime,
        )
        replica, start = replication.replica_of(block.partition), 0
        if replica.watermarks():
            rows = zip(_map_names(block), block.keys, entries, strict=True)
            entries = [replica.screen(*row, now) for row in rows]
        for name, count in zip(block.maps, block.counts, strict=True):
            end = start + count
            replica.fill(name, block.keys[start:end], entries[start:end])
            start = end
        replication.remember(replica, _operations(block, now - written_at))
        replication.budget.evict(block.partition, replica, self._placed, names=block.maps)
        return len(entries)

    def _evict(self, evicted: Evicted) -> None:
        replication = self._replication
        if replication.hlc.observe(evicted.evictions.hlc, replication.clock.wall()):
            replica = replication.replica_of(evicted.partition)
            for victim in victims_of(evicted.evictions, replica):
                replica.drop(victim)
            replication.budget.accounts.clear()

    def _placed(self) -> Placed:
        replication, partitions = self._replication, range(self._config.partition_count)
        return [(one, replication.replica_of(one), (replication.member,)) for one in partitions]

    def _ttls_left(self, block: Block, written_at: float) -> Sequence[float]:
        """Return the seconds that entries have left. Downtime does not count for tombstones."""
        if block.ttls == [NEVER]:
            return block.ttls
        age = self._clock.monotonic() - written_at

        def left(value: bytes | None, ttl: float) -> float:
            return ttl if value is None or ttl == NEVER else max(0.0, ttl - age)

        return list(map(left, block.values, for_each(block.ttls, len(block.keys))))

    def _keep(self, dump: _Dump, count: int) -> None:
        """Keep a dump that was loaded until others have its entries."""
        self._found.remove(dump)
        self._loaded.add(count)
        self._shares += dump.shares
        age = self._clock.monotonic() - dump.written_at
        logger.info("dumps.loaded path=%s entries=%d age=%.1f", dump.path, count, age)
        if self._history.began_stale(dump.written_at - dump.header.remembered):
            logger.warning(
                "dumps.stale_start path=%s: the cluster began with the much older dump of another host, so"
                " keys that were deleted in between may be back. Clear the maps for which that matters",
                dump.path,
            )
        with suppress(OSError):
            dump.path = dump.path.rename(dump.path.with_suffix(READ))
        self._kept.append((self._clock.monotonic(), dump))

    async def open(self) -> None:
        """Send the entries of all dumps to their owners, and wait until this member may serve.

        Below the member quorum, only a member with unloaded dumps waits here. Any other one returns and
        rejects all calls, and its start continues in the background. Workers that start in turn could
        otherwise never meet the quorum.

        A member with dumps turned off does not wait, because others may need it to find each other.

        Raises:
            ClosedError: this member is closing, and too few members are left to take its dumps.
        """
        if self._config.dump_lifetime is None:
            self._stage = Stage.SERVING
            return
        known = [member.id for member in self._others()]  # Later ones may have formed a cluster.
        start = self._begin_start(known)
        while not start.is_over:
            if self._is_paused() and not self._found:
                self._opening = self._replication.scope.spawn(self._open_later(start), name="dumps")
                return
            start = await self._until_quorum(start)
            await self._run_round(start)
            if self._is_stuck(start):
                await self.give_up_start()
                raise ClosedError(f"node {self._replication.member} was closed during its start")
        self._serve(start)

    async def give_up_start(self) -> None:
        """Dump the entries that this member has received, and keep the dumps that it has found."""
        self.close()  # First, because writing removes the loaded dumps that are still locked.
        await self.write()

    async def _open_later(self, start: Start) -> None:
        """Continue a start that `open` has left below the member quorum. `begin_leave` ends it."""
        while not start.is_over:
            start = await self._until_quorum(start)
            await self._run_round(start)
        self._serve(start)
        self.discard_copied()

    def _begin_start(self, known: Sequence[MemberId]) -> Start:
        """Return a start whose timeouts count from now."""
        config, now = self._config, self._clock.monotonic()
        self._start = Start(
            self._replication.member,
            known=known,
            partition_count=config.partition_count,
            is_only_host=self._is_only_host,
            absent_deadline=now + config.join_timeout,
            busy_deadline=now + config.join_timeout + config.leave_timeout,
        )
        return self._start

    def _is_paused(self) -> bool:
        """Return whether the member quorum is missing, unless `Node.close` waits for the end of `open`."""
        is_awaited = self.is_closing and self._opening is None
        return not (self._membership.standing().has_quorum or is_awaited)

    async def _until_quorum(self, start: Start) -> Start:
        """Wait while the start is paused; return the start to continue with.

        No owner accepts a dump below the quorum, and the member that completes it may bring one. All
        timeouts therefore restart after a wait. So does the delete history, unless tombstones age here.
        """
        if not self._is_paused():
            return start
        warn_at = -math.inf
        self._replication.set_awaiting_dumps(awaits=True)
        while self._is_paused():
            if not self._has_entries():
                self._history = DeleteHistory()
            self.find()
            if self._found and (now := self._clock.monotonic()) >= warn_at:
                warn_at, standing = now + QUORUM_WARNING_INTERVAL, self._membership.standing()
                logger.warning(
                    "node.awaits_quorum members=%d member_quorum=%d: the dumps are not loaded below the"
                    " quorum; start the others now, or lower member_quorum on all members",
                    *(standing.quorum_count, standing.member_quorum),
                )
            self._members_changed.clear()
            await wait_for_event(self._members_changed, PROGRESS_INTERVAL)
        return self._begin_start(start.known)

    async def _run_round(self, start: Start) -> None:
        """Request the others' progress, send the found dumps, and advance the start."""
        self._loop_ran_at = self._clock.monotonic()
        is_in_time = self._clock.monotonic() < start.absent_deadline
        start.grace = JOIN_GRACE if is_in_time or await self._is_any_joining() else 0.0
        is_late = self._clock.monotonic() >= start.absent_deadline + start.grace
        await self._query_others(is_late=is_late)
        self.find()  # After the requests, because members that are gone by now have dumped.
        if start.is_ordinary_join or self._has_capacity():
            await self._bring()
        elif is_late and not self._is_stuck(start):
            self._warn_of_few_members()
            await self._bring()
        if not self._is_paused():
            start.advance(
                self._progress(),
                self._clock.monotonic(),
                others=[member.id for member in self._others()],
                is_folder_busy=self.others_load(),
                last_loss=self._last_loss(),
            )
        if not start.is_over:
            await asyncio.sleep(PROGRESS_INTERVAL)

    async def _is_any_joining(self) -> bool:
        """Return whether a node has just requested to join any member, and is no data member here yet.

        Lite members count on both sides. A host's own member receives the requests of other hosts, and its
        own request precedes that of its worker.
        """
        local = self._membership.local().id
        others = [one for one in self._membership.members() if one.id != local]
        responses = await asyncio.gather(*map(self._fetch_progress, others))
        joiners = [name for one in (self._progress(), *responses) if one for name in one.joiners]
        return not all(one and one.holds_data for one in map(self._membership.member, joiners))

    def _is_stuck(self, start: Start) -> bool:
        """Return whether this member closes, and too few members are left to take its dumps."""
        is_short = len(self._others()) + 1 < self._members_needed()
        return self.is_closing and is_short and not start.is_ordinary_join

    def _serve(self, start: Start) -> None:
        """End the start, and open the partitions."""
        now = self._clock.monotonic()
        if start.phase is Phase.INCOMPLETE:
            self._await_last_run()
            logger.warning(
                "dumps.incomplete: entries of the last run may be missing, and no other host brought them"
                " within %g s; serving without them. Other hosts join at their first call, unless they"
                " use SyncCache.start() or `async with`",
                now - start.absent_deadline + self._config.join_timeout,
            )
        self._stage, self._start, self._served_at = Stage.SERVING, None, now
        self._starters = set() if self._is_only_host else start.starters
        self._kept = [(now, dump) for _, dump in self._kept]
        self._replication.set_awaiting_dumps(awaits=False)
        self._replication.partitions.expects_dumps = False
        if self._folder is not None:
            self._replication.scope.spawn(self._watch_folder(), name="dumps")

    def _await_last_run(self) -> None:
        """Let later starts wait for the dumps that this one has not seen."""
        seconds = dict.fromkeys(self._last_run, self._config.tombstone_lifetime)
        self._awaited.merge(seconds, self._clock.monotonic())

    def _has_entries(self) -> bool:
        return any(replica.entry_count for replica in self._replication.replicas.values())

    def _others(self) -> list[Member]:
        local = self._membership.local().id
        return [one for one in self._membership.members() if one.id != local and one.holds_data]

    async def _bring(self) -> None:
        """Send the entries of the found dumps to their owners, as far as the owners respond."""
        if not self._history.is_known:
            return  # Valid dumps could be removed as outdated.
        for dump in self._valid_dumps():
            try:
                loss_count, count = self._loss_count, await self._bring_one(dump)
                if loss_count == self._loss_count:
                    self._keep(dump, count)
            except CacheError as error:  # The next round retries the whole dump.
                logger.info("dumps.put_off path=%s error=%s", dump.path, error)

    def _load_again_if_lost(self, old: Table, new: Table) -> None:
        """Queue the loaded dumps again if a member has died with some of their entries.

        This ends when a member serves, because the partition could then have lost a later delete.
        """
        if self._stage is not Stage.STARTING or self._start is None or self._start.is_ordinary_join:
            return
        if any(new.rows[one].lost > old.rows[one].lost for one in new.changed_since(old)):
            self._loss_count += 1
            self._found += [dump for _, dump in self._kept]
            self._kept, self._shares = [], []

    async def _bring_one(self, dump: _Dump) -> int:
        count = size = 0
        some: list[Block] = []
        for block in self._blocks_of(dump):
            some.append(block)
            size += sum(map(len, block.keys)) + sum(map(len, filter(None, block.values)))
            if size >= BROUGHT_BYTES or len(some) >= BROUGHT_COUNT:
                count += await self._bring_blocks(some, dump.written_at)
                some, size = [], 0
        count += await self._bring_blocks(some, dump.written_at)
        for start in range(0, len(dump.evicted), BROUGHT_COUNT):
            batch = dump.evicted[start : start + BROUGHT_COUNT]
            await asyncio.gather(*(self._bring_block(one, dump.written_at) for one in batch))
        return count

    async def _bring_blocks(self, blocks: Sequence[Block], written_at: float) -> int:
        await asyncio.gather(*(self._bring_block(block, written_at) for block in blocks))
        return sum(len(block.keys) for block in blocks)

    async def _bring_block(self, block: Block | Evicted, written_at: float) -> None:
        """Send a block to its owner, with retries because partitions move while members start."""
        deadline = self._clock.monotonic() + self._config.operation_timeout
        while True:
            try:
                return await self._repair.bring(self._offer(block, written_at))
            except CacheError:
                if self._clock.monotonic() >= deadline or self._is_paused():
                    raise
            await asyncio.sleep(PROGRESS_INTERVAL)

    def _offer(self, block: Block | Evicted, written_at: float) -> Offer:
        if isinstance(block, Evicted):
            return Offer(block.partition, [], [], block.evictions)
        size = len(block.keys)
        columns = zip(
            *(_map_names(block), block.keys, block.values, block.hlcs),
            *(for_each(block.origins, size), for_each(self._ttls_left(block, written_at), size)),
            strict=True,
        )
        operations = _operations(block, self._clock.monotonic() - written_at)
        return Offer(block.partition, [EntryRecord(*one) for one in columns], operations)

    # -- progress of the start ---------------------------------------------------------------

    def _progress(self, *, knows_requester: bool = True) -> StartProgress:
        history = self._history if self._history.is_known else self._history_of_dumps()
        stage, is_leaving = self._stage, self._stage is Stage.MIGRATING
        # A leaving member migrates its entries to a joining member that it knows. Otherwise it may dump.
        may_dump = stage is Stage.DUMPING or (is_leaving and not knows_requester)
        saw_dumping = self._start is not None and self._start.saw_dumping
        # Members that left together with this one may have dumped all replicas of a partition.
        lacks_entries = is_leaving and self._last_loss() > self._version_at_leave
        return StartProgress(
            stage=Stage.DUMPING if lacks_entries else stage,
            is_loading=bool(self._found) or may_dump,
            lived=self._clock.monotonic() - self._history.began_at,
            before=history.before,
            downtime=history.downtime,
            was_last=len(self._owned) >= self._config.partition_count,
            expects_dumps=stage is Stage.STARTING and (bool(self._dump_names) or saw_dumping),
            dumps=tuple(self._dump_names),
            shares=tuple(self._shares),
            settled_version=self._settled_version(),
            awaited=self._awaited.report(self._clock.monotonic()),
            is_closing=self.is_closing,
            runs=history.runs,
            version_at_leave=int(self._version_at_leave) if is_leaving else None,
            joiners=tuple(self._membership.joiners()),
        )

    def _on_fetch_progress(self, message: FetchProgress, peer: Peer) -> Reply:
        is_known = peer.member is not None and self._membership.member(peer.member) is not None
        return self._progress(knows_requester=is_known)

    def _last_loss(self) -> float:
        """Return the version of the last table that lost a partition, or infinity if the next one will."""
        live = {member.id for member in self._membership.members()}
        rows = self._replication.partitions.table.rows
        return max(math.inf if live.isdisjoint(row.replicas) else row.lost for row in rows)

    def _settled_version(self) -> int:
        table = self._replication.partitions.table
        is_moving = any(row.joining for row in table.rows) or self._repair.orphans()
        live = {member.id for member in self._membership.members()}
        is_behind = any(one.id not in table.addresses for one in self._others())
        is_behind = is_behind or any(live.isdisjoint(row.replicas) for row in table.rows)
        return UNSETTLED if is_moving or is_behind else epoch_of(table.id)

    async def _query_others(self, *, is_late: bool) -> None:
        """Request the progress of all other data members, and learn the cluster's delete history.

        `is_late` means that absent hosts are no longer awaited.
        """
        others = self._others()
        responses = [
            one for one in await asyncio.gather(*map(self._query, others)) if one is not None
        ]
        if not self._history.is_known:
            now = self._clock.monotonic()
            if known := [response for response in responses if response.lived < math.inf]:
                one = known[0]
                self._history = DeleteHistory(now - one.lived, one.before, one.downtime, one.runs)
            elif len(responses) == len(others) and (
                is_late or knows_last_run([self._progress(), *responses])
            ):
                self._history = self._history_of_dumps([one for one in responses if one.is_loading])

    async def _fetch_progress(self, member: Member) -> StartProgress | None:
        try:
            response = await self._replication.rpc.call(
                member.address, FetchProgress(), timeout=PROGRESS_TIMEOUT
            )
        except CacheError as error:
            logger.debug("dumps.no_progress member=%s error=%s", member.id, error)
            return None
        assert isinstance(response, StartProgress)
        return response

    async def _query(self, member: Member) -> StartProgress | None:
        """Fetch the progress of a data member, and pass it to the start."""
        if (response := await self._fetch_progress(member)) is None:
            return None
        self._awaited.merge(response.awaited, self._clock.monotonic())
        self._awaited.mark_found(response.dumps)
        if self._start is not None:
            version = epoch_of(self._replication.partitions.table.id)
            self._start.receive(member.id, response, version=version)
            self._replication.set_awaiting_dumps(awaits=not self._start.is_ordinary_join)
        return response

    # -- while serving -----------------------------------------------------------------------

    async def _watch_folder(self) -> None:
        """Remove dumps whose entries others have, and load those whose reader or writer was killed."""
        while True:
            self._dump_names, self._shares = [], []
            self._loop_ran_at = self._clock.monotonic()
            await asyncio.sleep(LOOK_INTERVAL)
            self.discard_copied()
            if self._stage is Stage.SERVING:
                self.find()
                if self._found or self._awaited.is_waiting(self._clock.monotonic()):
                    await self._query_others(is_late=True)
                    await self._bring()

    def discard_copied(self) -> None:
        """Remove the loaded dumps once their entries have as many replicas as possible.

        A lone member removes them when it starts serving. Its later changes exist nowhere else, so loading
        the old dump again after a crash would restore deleted keys.
        """
        if not self._kept or self._stage is Stage.STARTING:
            return
        possible = sum(one.holds_data for one in self._membership.members())
        wanted = min(self._config.replica_count, possible)
        rows = self._replication.partitions.table.rows
        is_old = self._clock.monotonic() >= self._kept[0][0] + LOADED_LIFETIME
        if is_old or all(len(row.replicas) >= wanted for row in rows):
            self.discard()

    def discard(self) -> None:
        """Remove the loaded dumps, because other members or a new dump have their entries."""
        while self._kept:
            _, dump = self._kept.pop()
            self._remove(dump.path, dump.file)

    def _remove(self, path: Path, file: BinaryIO) -> None:
        with suppress(OSError):
            path.unlink()
        file.close()

    def close(self) -> None:
        """Unlock all dumps, so that another member can load them. Idempotent."""
        for dump in (*self._found, *(dump for _, dump in self._kept)):
            dump.file.close()
        self._found.clear()
        self._kept.clear()

    # -- leave -------------------------------------------------------------------------------

    def measure(self) -> Footprint:
        """Estimate the size of the cluster's entries, and keep the result for this member's dump."""
        replication = self._replication
        table = replication.partitions.table
        self._footprint = footprint_of(replication.member, table, replication.replicas)
        return self._footprint

    async def closing_members(self) -> set[MemberId]:
        """Query the other data members, and return those that are about to leave."""
        others = self._others()
        responses = zip(others, await asyncio.gather(*map(self._query, others)), strict=True)
        return {
            one.id for one, response in responses if response is not None and response.is_closing
        }

    async def until_starters_serve(self, deadline: float) -> None:
        """Wait for the members that have started together with this one.

        They rely on this member's shares until they see it serve with their table. A leave changes the
        table, so they would wait for these shares until `join_timeout`.
        """
        deadline = min(deadline, self._served_at + STARTERS_TIMEOUT)
        while self._starters and self._clock.monotonic() < deadline:
            starters = [one for one in self._others() if one.id in self._starters]
            responses = await asyncio.gather(*map(self._query, starters))
            if not any(one is not None and one.stage is Stage.STARTING for one in responses):
                return
            await asyncio.sleep(PROGRESS_INTERVAL)

    def begin_leave(self) -> None:
        """Record that this member begins to leave: from now on other leavers may write dumps."""
        partitions = self._replication.partitions
        if self._opening is not None and self._opening.cancel() and not self._progress().was_last:
            self._await_last_run()
        self._stage, self._version_at_leave = Stage.MIGRATING, partitions.table.id.version
        self._loop_ran_at = self._clock.monotonic()
        if self._folder is not None:
            partitions.expects_dumps = True
            partitions.subscribe(lambda old, new: self._follow(new))
            # `Repair` follows a table earlier, so `Ownership.skipped` is up to date for this subscriber.
            partitions.subscribe(self._note_leavers)
            self._follow(partitions.table)

    def _follow(self, table: Table) -> None:
        """Record the replicas of this leaving member. Stop serving if one replaces a dumped partition."""
        if not self._is_only_host:
            self._this_run.update(_dump_name(member.id) for member in self._others())
        for partition, row in enumerate(table.rows):
            if self._replication.member not in row.replicas:
                continue
            if row.lost > self._version_at_leave:
                self._replication.set_awaiting_dumps(awaits=True)
            else:
                self._held.setdefault(partition, set())

    def _note_leavers(self, old: Table, new: Table) -> None:
        """Record the replicas that leave a full stop before this backup. Stop serving if it is promoted.

        A backup may lack acknowledged writes: under a lower write quorum, or because the table that removed
        it has not arrived. Its own dump must therefore not count as the latest one. The same holds for a
        backup that was promoted after a crash, until it has queried the other replicas.
        """
        if not all(member.leaving for member in self._others()):
            return
        me, gone = self._replication.member, old.addresses.keys() - new.addresses.keys()
        left = {one for one in gone if (member := self._membership.member(one)) and member.leaving}
        for partition, names in self._held.items():
            row, ownership = old.rows[partition], self._replication.owned.get(partition)
            ahead = left.intersection(row.replicas)
            if row.owner == me:
                ahead.intersection_update(ownership.skipped if ownership else ())
            if ahead:
                names.update(map(_dump_name, ahead))
                if ownership is not None:
                    self._replication.set_awaiting_dumps(awaits=True)

    async def write(self) -> int | None:
        """Stop serving and dump all replicas; return the number of entries, or None if no dump was written.

        Disk errors are only logged, because they must not prevent the shutdown.
        """
        if self._folder is None:
            return None
        self._stage = Stage.DUMPING
        self._replication.retire()
        until = self._clock.monotonic() + (0.0 if self.is_urgent else PENDING_WRITES_TIMEOUT)
        while self._replication.unconfirmed and self._clock.monotonic() < until:  # noqa: ASYNC110
            await asyncio.sleep(PROGRESS_INTERVAL)
        return await self._write(self._folder, self._replication.replicas)

    def write_without_loop(self) -> None:
        """Dump all replicas after the event loop was closed, without notifying any task or member.

        Old replicas are not dumped, because they could restore keys whose tombstones are gone.
        """
        age_max = min(self._config.leave_timeout, self._config.tombstone_lifetime)
        if self._folder is None or self._clock.monotonic() > self._loop_ran_at + age_max:
            return
        if self._stage is Stage.STARTING and self._opening is None:
            self.close()  # The found dumps stay, as in `give_up_start`.
        elif self._stage not in (Stage.MIGRATING, Stage.DUMPING):
            table = self._replication.partitions.table
            self._version_at_leave = table.id.version
            self.measure()
            self._follow(table)
        self._stage, self.is_urgent = Stage.DUMPING, True
        run_at_once(self._write(self._folder, self._replication.replicas))

    async def write_after_migration(self) -> None:
        """Write a dump after a complete migration, so that the next start here waits for the other hosts.

        The dump is empty if another member stays. Siblings without other hosts write one only if their
        timestamps are ahead of the clock, to keep versions rising.
        """
        if self._start is not None:  # The successor may die before it serves, so the dumps stay.
            self.close()
        others = self._others()
        is_last = all(member.leaving for member in others)
        if is_last and wall_of(self._replication.hlc.last) > self._clock.wall():
            await self.write()
        elif self._folder is not None and not self._is_only_host:
            if not is_last:
                await self._write(self._folder, {})
            elif others or self._this_run or self._config.peers:
                await self.write()
        self.discard()

    def _holdings(self) -> tuple[list[int], End]:
        """Return the partitions that this host owns, and the last record of this member's dump."""
        table, me = self._replication.partitions.table, self._replication.member
        if self._is_only_host:  # All dumps are in this folder, so the next start waits for nobody.
            everything = list(range(len(table.rows)))
            return everything, End(everything)
        owned = [p for p in table.owned_by(me) if p in self._held and not self._held[p]]
        shares: dict[tuple[tuple[str, ...], str | None], list[int]] = {}
        for partition in sorted(self._held):
            row = table.rows[partition]
            if self._stage is Stage.DUMPING and me in row.replicas:
                names = (*map(_dump_name, row.replicas), *sorted(self._held[partition]))
                shares.setdefault((names, None), []).append(partition)
            if row.owner not in (me, None):
                shares.setdefault(((), row.owner), []).append(partition)
        return owned, End(
            [], [Share(held, list(dumps), heir) for (dumps, heir), held in shares.items()]
        )

    async def _write(self, folder: Path, replicas: Mapping[int, PartitionReplica]) -> int | None:
        if self._start is not None and not self._has_entries():
            self.close()  # This member has never served, so a new dump would claim too much.
            return 0
        self.discard()  # Older dumps must go even if the new one cannot be written.
        now, count = self._clock.monotonic(), 0
        name = _dump_name(self._replication.member)
        owned, end = self._holdings()
        timestamp = self._replication.hlc.last
        remembered, runs = self._history.to_pass_on(now, self._config.tombstone_lifetime, timestamp)
        header = Header(
            cluster=self._config.cluster_name,
            partition_count=self._config.partition_count,
            boot=self._boot,
            monotonic=now,
            wall=self._clock.wall(),
            remembered=remembered,
            owned=[] if self._awaited.is_waiting(now) else owned,
            others=sorted(self._this_run),
            awaited=self._awaited.report(now),
            footprint=self._footprint if replicas else Footprint(),
            hlc=timestamp,
            runs=runs,
            agreed=self._replication.clock.wall(),
        )
        try:
            with create(folder, name) as file:
                append(file, header)
                for partition, replica in list(replicas.items()):
                    for block in _blocks(partition, replica, now):
                        append(file, block)
                        count += len(block.keys)
                        if not self.is_urgent:
                            await asyncio.sleep(0)
                    # An incomplete replica also lacks entries that were never evicted.
                    for evictions in evictions_of(replica) if partition in self._held else ():
                        append(file, Evicted(partition, evictions))
                append(file, end)
        except OSError as error:
            with suppress(OSError):
                (folder / f"{name}{WAITING}").unlink()
            effect = "the next start here may not wait for the hosts that have the entries"
            if replicas:
                effect = "the entries of this member are lost"
            logger.warning("dumps.not_written folder=%s error=%s: %s", folder, error, effect)
            return None
        self._written.add(count)
        return count


def _blocks(partition: int, replica: PartitionReplica, now: float) -> Iterator[Block]:
    """Yield the entries of a replica, tombstones included. Their times to live count from `now`."""
    cutter = Cutter(replica, replica.everything(), BLOCK_BYTES)
    done = replica.operations.to_pass_on(now)
    while (cut := cutter.cut(partition, 0, now)) is not None:
        columns = (cut.keys, cut.values, cut.hlcs, cut.origins, cut.ttls)
        yield Block(partition, cut.maps, cut.counts, *columns, done)
        done = []


def _dump_name(member: MemberId) -> str:
    """Return the name of a member's dump, without the suffix."""
    return member.replace(GENERATION_SEPARATOR, ".")


def _map_names(block: Block) -> list[str]:
    """Return the name of the map of each entry."""
    pairs = zip(block.maps, block.counts, strict=True)
    return [name for name, count in pairs for _ in range(count)]


def _operations(block: Block, age: float) -> list[OperationRecord]:
    """Return the operations that may still be retried `age` seconds after the dump was written."""
    return [
        msgspec.structs.replace(one, ttl=one.ttl - age)
        for one in block.done
        if one.ttl is not None and one.ttl > age
    ]
