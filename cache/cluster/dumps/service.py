"""Dumps of one member: written when nobody is left to take its entries, loaded when a cluster starts.

In the order of a node's life:

1. `prepare` locks the dumps in the folder before the node joins, so that others see at once that it has some.
2. `load`: a node that begins the cluster puts their entries into its copies before it owns anything. So
   nobody ever reads a partition that is not loaded.
3. `open`: every other node brings the entries of its dumps to their owners. Then all wait until nobody loads
   any more. Until some member serves, the partitions refuse clients and other members, too.
4. A dump that was loaded is kept until this member serves, and until other members have copies if there are
   others. So the kill of its reader loses nothing. Members that serve look for dumps whose reader or writer
   was killed.
5. `write`: the last members stop serving and write what they hold; `note` says that the others have it.

Entries keep their versions. So it makes no difference which dump is loaded first, or twice.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

from cache.clock import Clock
from cache.cluster.config import ClusterConfig
from cache.cluster.discovery.finder import Finder
from cache.cluster.dumps.file import (
    FIRST_LINE,
    READ,
    TOO_OLD,
    WAITING,
    Block,
    End,
    Header,
    age_of,
    append,
    claim,
    create,
    dumps_in,
    is_dump,
    records,
)
from cache.cluster.dumps.rules import (
    UNSETTLED,
    Memory,
    StartState,
    is_merging,
    knows_last_run,
    may_open,
    reach_at_start,
)
from cache.cluster.environment import Environment
from cache.cluster.ids import GENERATION_SEPARATOR, Address
from cache.cluster.membership.members import Member
from cache.cluster.membership.service import MembershipService
from cache.cluster.partitions.table import epoch_of
from cache.cluster.replication.chunks import Cutter
from cache.cluster.replication.entries import entries_of, for_each
from cache.cluster.replication.repair import Repair
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.service import ReplicationService
from cache.cluster.transport.base import StreamPaths
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.messages import (
    NEVER,
    EntryRecord,
    FetchProgress,
    OperationRecord,
    Reply,
    StartProgress,
)
from cache.errors import CacheError, ConfigError
from cache.forks import watch
from cache.metrics import Metrics

logger = logging.getLogger(__name__)

BLOCK_BYTES: Final = 256 * 1024
"""Bytes written or read in one turn of the event loop: about a millisecond of work."""

BROUGHT_BYTES: Final = 1024 * 1024
BROUGHT_COUNT: Final = 256
"""Bytes, and pieces of partitions, that are under way to their owners at once. Most pieces are small, and
each waits for an answer of all copies."""

LOOK_INTERVAL: Final = 1.0
"""Seconds between two looks for dumps that nobody has."""

PROGRESS_INTERVAL: Final = 0.05
"""Seconds between two questions to members that load."""

PROGRESS_TIMEOUT: Final = 1.0

KEPT_SECONDS: Final = 60.0
"""Seconds for which a dump is kept at most after it was loaded. By then so much has changed that the old
entries would do harm."""

NO_DUMP: Final = (
    f"it does not begin with {FIRST_LINE!r}; it is damaged, or another version or program wrote it"
)

SETTLE_TIMEOUT: Final = 1.0
"""Seconds for writes under way to end before entries are written."""


@dataclass(slots=True)
class _Dump:
    """A dump that this member has locked."""

    path: Path
    file: BinaryIO
    header: Header
    written_at: float
    """Instant of this member's clock."""
    whole: Sequence[int] = ()
    """Partitions of which it has everything; known once it was read to its end."""

    def blocks(self) -> Iterator[Block]:
        """Yield its entries, from the beginning."""
        for record in _read(self.path, self.file):
            if isinstance(record, Block):
                yield record
            elif isinstance(record, End):
                self.whole = record.whole


def _read(path: Path, file: BinaryIO) -> Iterator[Header | Block | End]:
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
    """Return where a member's dumps are; None if it has none."""
    if config.dump_lifetime is None or not config.data:
        return None
    if config.dump_dir is not None:
        return Path(config.dump_dir).absolute()
    if config.data_dir is not None and environment.has_folders:
        return Path(config.data_dir).absolute()
    return finder.host_folder


class Dumps:
    """Writes and loads the dumps of one member.

    Args:
        folder: where they are; None: there are none.
        siblings: knows which members are processes of this host that share the folder; None: there are none.
        boot: names the start of this machine.
        clock: that of this machine, not what the cluster agreed on: the next start has nothing else.
    """

    def __init__(
        self,
        *,
        config: ClusterConfig,
        folder: Path | None,
        siblings: StreamPaths | None,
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
        self._siblings = siblings
        self._is_only_host = siblings is not None and not config.peers
        self._boot = boot
        self._membership = membership
        self._replication = replication
        self._repair = repair
        self._clock = clock
        self._memory = Memory()
        self._found: list[_Dump] = []
        self._ignored: set[Path] = set()
        """Files that are no dumps for this member. It looks at each of them once."""
        self._read: list[tuple[float, Path, BinaryIO]] = []
        """Dumps that were loaded and are kept, and since when."""
        self._whole: frozenset[int] | None = None
        self._owned: set[int] = set()
        """Partitions that the writers of the dumps owned."""
        self._is_open = self._is_dumping = False
        self._leaving_since: float = math.inf
        """Version of the table at which this member began to leave."""
        self._companions: set[Address] = set()
        """Members that served when this one joined, and siblings. Others may have formed another cluster."""
        self._saw_dumping = False
        """Whether another member was writing its dump during this start."""
        self._loaded = metrics.counter("dumps.entries_loaded")
        self._written = metrics.counter("dumps.entries_written")
        replication.rpc.register(FetchProgress, self._on_fetch_progress)
        watch(self, Dumps.close)

    # -- start -------------------------------------------------------------------------------

    def prepare(self) -> None:
        """Make sure that the folder can be used if it was configured, and lock the dumps in it.

        Raises:
            ConfigError: nothing can be written there. When a dump is needed it is too late to say so.
        """
        config, folder = self._config, self._folder
        if folder is not None and (config.dump_dir or config.data_dir) is not None:
            field = "data_dir" if config.dump_dir is None else "dump_dir"
            try:
                folder.mkdir(mode=0o700, parents=True, exist_ok=True)
                tempfile.TemporaryFile(dir=folder).close()
            except OSError as error:
                raise ConfigError(
                    f"{field}={str(folder)!r}: no dump can be written there ({error}); make it a folder that"
                    " this user may write to, or turn dumps off with dump_lifetime=None (in a URL: none)"
                ) from error
        self._replication.set_awaiting_dumps(awaits=config.dump_lifetime is not None)
        self.find()

    def find(self) -> None:
        """Lock the dumps that wait in the folder; remove those that are too old."""
        if self._folder is None:
            return
        paths: list[Path] = []
        with suppress(OSError):  # It is not there yet.
            paths = sorted(self._folder.iterdir())
        for path in paths:
            if path.suffix not in (WAITING, READ) or path in self._ignored:
                continue
            try:
                file = claim(path)
            except OSError as error:
                self._ignore(path, error)
            else:
                if file is not None:
                    self._open_dump(path, file)

    def _open_dump(self, path: Path, file: BinaryIO) -> None:
        """Take note of a locked file, if it is a dump that counts."""
        header = next(_read(path, file), None)
        age = age_of(file, header, self._boot, self._clock)
        expected = (self._config.cluster_name, self._config.partition_count)
        if age > self._lifetime and is_dump(path):
            logger.warning(TOO_OLD, path, age, self._lifetime)
            self._remove(path, file)
            return
        if not isinstance(header, Header):
            if is_dump(path, FIRST_LINE):  # What was in it may be on other hosts, too.
                self._whole = self._whole or frozenset()
                self._remove(path, file)
                return
            self._ignore(path, NO_DUMP)
        elif (header.cluster, header.partition_count) != expected:
            theirs = f"cluster_name={header.cluster!r} and partition_count={header.partition_count}"
            self._ignore(path, f"it has {theirs}, this member has other settings")
        else:
            self._owned.update(header.owned)
            self._found.append(_Dump(path, file, header, self._clock.monotonic() - age))
            return
        file.close()

    def _ignore(self, path: Path, reason: object) -> None:
        """Leave a file alone from now on, and say why."""
        self._ignored.add(path)
        logger.warning("dumps.ignored path=%s: not loaded, because %s", path, reason)

    def others_load(self) -> bool:
        """Return whether another process of this folder has dumps that it loads, or has loaded."""
        mine = {*self._ignored, *(dump.path for dump in self._found)}
        return self._folder is not None and any(one not in mine for one in dumps_in(self._folder))

    async def load(self) -> int:
        """Load all dumps into this member's copies: it begins the cluster, and owns nothing yet.

        Returns:
            How many entries there are; 0 if another host has to say first whether the dumps count.
        """
        if not knows_last_run([self._progress()]):
            return 0
        self._memory = self._memory_of_dumps()
        self._replication.budget.expect(self._config.partition_count)
        loaded = 0
        for dump in self._counting():
            count = 0
            for block in dump.blocks():
                count += self._put(block, dump.written_at)
                await asyncio.sleep(0)
            self._keep(dump, count)
            loaded += count
        return loaded

    def _memory_of_dumps(self, others: Sequence[StartProgress] = ()) -> Memory:
        """Return how far back a cluster remembers that begins now, with the dumps here and of `others`."""
        now = self._clock.monotonic()
        found = [(now - dump.written_at, dump.header.remembered) for dump in self._found]
        found += [(one.downtime, one.before - one.downtime) for one in others]
        return Memory(now, reach_at_start(found), min(found, default=(0.0,))[0])

    def _counting(self) -> list[_Dump]:
        """Return the dumps that were found and count; remove the others."""
        now = self._clock.monotonic()
        reach = self._memory.reach(now, self._config.tombstone_lifetime)
        for dump in [dump for dump in self._found if now - dump.written_at > reach]:
            logger.warning(
                "dumps.outlived path=%s age=%.0f: removed unread, because the cluster went on without it, and"
                " may have forgotten deletes since",
                *(dump.path, now - dump.written_at),
            )
            self._found.remove(dump)
            self._whole = self._whole or frozenset()
            self._remove(dump.path, dump.file)
        return list(self._found)

    def _put(self, block: Block, written_at: float) -> int:
        """Put entries into this member's copy; return how many."""
        replication, now = self._replication, self._clock.monotonic()
        if not replication.hlc.observe(max(block.hlcs), replication.clock.wall()):
            return 0  # Damaged: they would beat every write from now on.
        entries = entries_of(
            block.values,
            block.hlcs,
            [replication.shared_origin(origin) for origin in block.origins],
            self._left(block, written_at),
            now=now,
            tombstone_lifetime=self._config.tombstone_lifetime,
        )
        replica, start = replication.copy_of(block.partition), 0
        for name, count in zip(block.maps, block.counts, strict=True):
            end = start + count
            replica.fill(name, block.keys[start:end], entries[start:end])
            start = end
        replication.remember(replica, _operations(block))
        replication.budget.fit(replica)
        return len(entries)

    def _left(self, block: Block, written_at: float) -> Sequence[float]:
        """Return the seconds that entries have left.

        Deletes are remembered for the full `tombstone_lifetime` again if other hosts may start later.
        Entries expire if the dump is older than the `max_idle` of their map.
        """
        age, policies = self._clock.monotonic() - written_at, self._replication.policies
        idle = {name for name in block.maps if age >= policies.of(name).max_idle}
        if block.ttls == [NEVER] and not idle:
            return block.ttls

        def left(name: str, value: bytes | None, ttl: float) -> float:
            if value is None:
                return ttl if self._is_only_host else self._config.tombstone_lifetime
            if name in idle:
                return 0.0
            return ttl if ttl == NEVER else max(0.0, ttl - age)

        return list(map(left, _names(block), block.values, for_each(block.ttls, len(block.keys))))

    def _keep(self, dump: _Dump, count: int) -> None:
        """Keep a dump that was loaded until others have its entries."""
        self._found.remove(dump)
        self._loaded.add(count)
        self._whole = (self._whole or frozenset()).union(dump.whole)
        age = self._clock.monotonic() - dump.written_at
        logger.info("dumps.loaded path=%s entries=%d age=%.1f", dump.path, count, age)
        if self._memory.began_stale(dump.written_at - dump.header.remembered):
            logger.warning(
                "dumps.stale_start path=%s: the cluster began with the much older dump of another host, so"
                " keys that were deleted in between may be back. Clear the maps for which that matters",
                dump.path,
            )
        path = dump.path.with_suffix(READ)
        with suppress(OSError):
            dump.path.rename(path)
        self._read.append((self._clock.monotonic(), path, dump.file))

    async def open(self) -> None:
        """Bring the entries of all dumps to their owners; return when this member may serve.

        One without dumps waits for nobody: others may need it to find each other.
        """
        if self._config.dump_lifetime is None:
            self._is_open = True
            return
        config, started_at = self._config, self._clock.monotonic()
        self._companions = {member.address for member in self._others()}
        while True:
            is_late = self._clock.monotonic() >= started_at + config.join_timeout
            others = await self._ask_others(is_late=is_late)
            self.find()  # After the question: members that are gone by now have written theirs.
            await self._bring()
            members = [self._progress(), *others]
            is_moving = not self._is_only_host and is_merging(members)
            is_complete = may_open(members, config.partition_count) and not self._misses_member(
                members
            )
            if is_complete and not is_moving:
                break
            # Absent hosts may never come. Who loads will soon have done it, like one who leaves.
            is_loading = is_complete or any(one.is_loading for one in members)
            patience = config.join_timeout + is_loading * config.leave_timeout
            if self._clock.monotonic() >= started_at + patience:
                logger.warning(
                    "dumps.incomplete: entries of the last run may be missing, and no other host brought them"
                    " within %.0f s; serving without them. Other hosts join at their first call, unless they"
                    " use SyncCache.start() or `async with`",
                    patience,
                )
                break
            await asyncio.sleep(PROGRESS_INTERVAL)
        self._is_open = True
        self._replication.set_awaiting_dumps(awaits=False)
        if self._folder is not None:
            self._replication.scope.spawn(self._look(), name="dumps")

    def _misses_member(self, answers: Sequence[StartState]) -> bool:
        """Return whether nobody serves, and a process that has not answered may hold entries."""
        if any(one.is_open for one in answers):
            return False
        is_silent = len(self._others()) >= len(answers)  # One answer is this member's own.
        return is_silent or (all(one.whole is None for one in answers) and self.others_load())

    def _others(self) -> list[Member]:
        local = self._membership.local().id
        return [one for one in self._membership.members() if one.id != local and one.holds_data]

    async def _bring(self) -> None:
        """Bring the entries of the dumps that were found to their owners, as far as these answer."""
        if self._memory == Memory():
            return  # Nobody has said yet which dumps count. One that does not is removed.
        for dump in self._counting():
            try:
                self._keep(dump, await self._bring_one(dump))
            except CacheError as error:  # The next round begins anew.
                logger.info("dumps.put_off path=%s error=%s", dump.path, error)

    async def _bring_one(self, dump: _Dump) -> int:
        count = size = 0
        some: list[Block] = []
        for block in dump.blocks():
            some.append(block)
            size += sum(map(len, block.keys)) + sum(map(len, filter(None, block.values)))
            if size >= BROUGHT_BYTES or len(some) >= BROUGHT_COUNT:
                count += await self._bring_blocks(some, dump.written_at)
                some, size = [], 0
        return count + await self._bring_blocks(some, dump.written_at)

    async def _bring_blocks(self, blocks: Sequence[Block], written_at: float) -> int:
        await asyncio.gather(*(self._bring_block(block, written_at) for block in blocks))
        return sum(len(block.keys) for block in blocks)

    async def _bring_block(self, block: Block, written_at: float) -> None:
        """Bring entries to their owner; partitions move while members start, so that it tries again."""
        deadline = self._clock.monotonic() + self._config.operation_timeout
        while True:
            try:
                records = self._records(block, written_at)
                return await self._repair.bring(block.partition, records, _operations(block))
            except CacheError:
                if self._clock.monotonic() >= deadline:
                    raise
            await asyncio.sleep(PROGRESS_INTERVAL)

    def _records(self, block: Block, written_at: float) -> list[EntryRecord]:
        size = len(block.keys)
        columns = zip(
            *(_names(block), block.keys, block.values, block.hlcs),
            *(for_each(block.origins, size), for_each(self._left(block, written_at), size)),
            strict=True,
        )
        return [EntryRecord(*column) for column in columns]

    # -- what others ask ---------------------------------------------------------------------

    def _progress(self) -> StartState:
        was_last = len(self._owned) >= self._config.partition_count
        return StartState(
            self._is_open, bool(self._found), self._whole, was_last, self._settled_version()
        )

    def _on_fetch_progress(self, message: FetchProgress, peer: Peer) -> Reply:
        mine = self._progress()
        memory = self._memory_of_dumps() if self._memory == Memory() else self._memory
        # A leaver hands over to a newcomer that it knows of. Otherwise its entries may go to a dump.
        is_leaving = self._membership.local().leaving
        is_known = peer.member is not None and self._membership.member(peer.member) is not None
        may_dump = self._is_dumping or (is_leaving and not is_known)
        return StartProgress(
            is_open=mine.is_open and not may_dump,
            is_loading=mine.is_loading or may_dump,
            is_dumping=self._is_dumping or (is_leaving and self._lost_since_leaving()),
            settled_version=mine.settled_version,
            is_leaving=is_leaving,
            whole=None if mine.is_open or mine.whole is None else sorted(mine.whole),
            lived=self._clock.monotonic() - self._memory.began_at,
            before=memory.before,
            downtime=memory.downtime,
            was_last=mine.was_last,
        )

    def _lost_since_leaving(self) -> bool:
        """Return whether members that left together with this one had the only copies of a partition."""
        live = {member.id for member in self._membership.members()}
        rows = self._replication.partitions.table.rows
        return any(row.lost > self._leaving_since or live.isdisjoint(row.replicas) for row in rows)

    def _settled_version(self) -> int:
        table = self._replication.partitions.table
        is_moving = any(row.joining for row in table.rows) or self._repair.orphans()
        is_behind = any(one.id not in table.addresses for one in self._others())
        return UNSETTLED if is_moving or is_behind else epoch_of(table.id)

    async def _ask_others(self, *, is_late: bool) -> list[StartState]:
        """Ask all other members with data how far they are, and learn how far back the cluster remembers.

        `is_late` says that absent hosts are not awaited any more.
        """
        others = [member.address for member in self._others()]
        answers = await asyncio.gather(*map(self._ask, others))
        told = [answer for answer in answers if isinstance(answer, StartProgress)]
        if any(one.is_dumping for one in told):  # Its dump is awaited, whatever other leavers say.
            self._saw_dumping, self._whole = True, self._whole or frozenset()
        progress = [_progress_of(answer, trusts_leaver=not self._saw_dumping) for answer in told]
        if self._memory == Memory():
            now = self._clock.monotonic()
            if known := [answer for answer in told if answer.lived < math.inf]:
                self._memory = Memory(now - known[0].lived, known[0].before, known[0].downtime)
            elif len(told) == len(others) and (
                is_late or knows_last_run([self._progress(), *progress])
            ):
                self._memory = self._memory_of_dumps([one for one in told if one.is_loading])
        return progress

    async def _ask(self, address: Address) -> Reply | None:
        try:
            answer = await self._replication.rpc.call(
                address, FetchProgress(), timeout=PROGRESS_TIMEOUT
            )
        except CacheError as error:
            logger.debug("dumps.no_progress address=%s error=%s", address, error)
            return None
        assert isinstance(answer, StartProgress)
        version = epoch_of(self._replication.partitions.table.id)
        is_stranger = self._replication.awaits_dumps and address not in self._companions
        if not answer.is_open:
            (self._companions.add if self._is_only_host else self._companions.discard)(address)
        elif is_stranger and answer.settled_version != version:
            # It began a cluster of its own. The merge may make an empty copy here the owner's.
            return msgspec.structs.replace(answer, is_open=False, is_loading=True)
        elif not answer.is_leaving:
            self._replication.set_awaiting_dumps(awaits=False)  # This is an ordinary join.
        return answer

    # -- while it serves ---------------------------------------------------------------------

    async def _look(self) -> None:
        """Remove dumps whose entries others have, and load those whose reader or writer was killed."""
        while True:
            await asyncio.sleep(LOOK_INTERVAL)
            self.discard_copied()
            if not self._membership.local().leaving:
                self.find()
                if self._found:
                    await self._ask_others(is_late=True)
                    await self._bring()

    def discard_copied(self) -> None:
        """Remove the dumps that were loaded, once their entries have as many copies as there can be.

        For a member that is alone this is when it begins to serve. What changes from then on is nowhere else,
        and the next member would load the old entries over it: deleted keys would be back.
        """
        if not self._read:
            return
        possible = sum(one.holds_data for one in self._membership.members())
        copies = min(self._config.replica_count, possible)
        rows = self._replication.partitions.table.rows
        is_old = self._clock.monotonic() >= self._read[0][0] + KEPT_SECONDS
        if is_old or all(len(row.replicas) >= copies for row in rows):
            self.discard()

    def discard(self) -> None:
        """Remove the dumps that were loaded: others have their entries, or a new dump has."""
        while self._read:
            _, path, file = self._read.pop()
            self._remove(path, file)

    def _remove(self, path: Path, file: BinaryIO) -> None:
        with suppress(OSError):
            path.unlink()
        file.close()

    def close(self) -> None:
        """Unlock all dumps: another member may load them. Idempotent."""
        for file in (*(dump.file for dump in self._found), *(file for _, _, file in self._read)):
            file.close()
        self._found.clear()
        self._read.clear()

    # -- leave -------------------------------------------------------------------------------

    def begin_leave(self) -> None:
        """Record that this member begins to leave: from now on other leavers may write dumps."""
        self._leaving_since = self._replication.partitions.table.id.version

    async def write(self) -> int | None:
        """Stop serving, and write all that is held here; return how many entries, None without a dump.

        Whatever goes wrong with the disk is logged: a member that leaves has to leave.
        """
        if self._folder is None:
            return None
        self._is_dumping = True
        self._replication.retire()
        until = self._clock.monotonic() + SETTLE_TIMEOUT
        while self._replication.unconfirmed and self._clock.monotonic() < until:  # noqa: ASYNC110
            await asyncio.sleep(PROGRESS_INTERVAL)
        rows, member = self._replication.partitions.table.rows, self._replication.member
        whole = [partition for partition, row in enumerate(rows) if member in row.replicas]
        owned = [partition for partition in whole if rows[partition].owner == member]
        if self._is_only_host:  # All dumps are in this folder, so the next start waits for nobody.
            whole = owned = list(range(len(rows)))
        return await self._write(self._folder, whole, owned, self._replication.copies)

    async def note(self) -> None:
        """Leave word that members elsewhere have the entries: the next start here waits for them.

        Not while siblings stay, which use this folder, too. What members say of their hosts is no help: all
        containers of a machine say the same. If several hosts leave together, an empty dump says that the
        partitions here were empty.
        """
        others = self._others()
        staying = [member.address for member in others if not member.leaving]
        siblings = self._siblings
        has_sibling = self._is_only_host or (
            siblings is not None and any(map(siblings.of, staying))
        )
        if self._folder is not None and staying and not has_sibling:
            await self._write(self._folder, [], [], {})
        elif not staying and not self._is_only_host and (others or self._config.peers):
            await self.write()
        self.discard()

    async def _write(
        self,
        folder: Path,
        whole: list[int],
        owned: list[int],
        copies: Mapping[int, PartitionReplica],
    ) -> int | None:
        self.discard()  # It is older: it may not outlive what follows, also if that cannot be written.
        now, count = self._clock.monotonic(), 0
        name = self._replication.member.replace(GENERATION_SEPARATOR, ".")
        header = Header(
            cluster=self._config.cluster_name,
            partition_count=self._config.partition_count,
            boot=self._boot,
            monotonic=now,
            wall=self._clock.wall(),
            remembered=self._memory.reach(now, self._config.tombstone_lifetime),
            owned=owned,
        )
        try:
            with create(folder, name) as file:
                append(file, header)
                for partition, replica in list(copies.items()):
                    for block in _blocks(partition, replica, now):
                        append(file, block)
                        count += len(block.keys)
                        await asyncio.sleep(0)
                append(file, End(whole))
        except OSError as error:
            with suppress(OSError):
                (folder / f"{name}{WAITING}").unlink()
            logger.warning(
                "dumps.not_written folder=%s error=%s: the entries of this member are lost",
                folder,
                error,
            )
            return None
        self._written.add(count)
        return count


def _blocks(partition: int, replica: PartitionReplica, now: float) -> Iterator[Block]:
    """Yield the entries of a copy, deletes included; their times to live count from `now`."""
    cutter = Cutter(replica, replica.everything(), BLOCK_BYTES)
    done = [(one.id, one.map, one.key, one.result) for one in replica.operations.all()]
    while (cut := cutter.cut(partition, 0, now)) is not None:
        columns = (cut.keys, cut.values, cut.hlcs, cut.origins, cut.ttls)
        yield Block(partition, cut.maps, cut.counts, *columns, done)
        done = []


def _progress_of(answer: StartProgress, *, trusts_leaver: bool) -> StartState:
    whole = None if answer.whole is None else frozenset(answer.whole)
    is_open = answer.is_open and (trusts_leaver or not answer.is_leaving)
    return StartState(is_open, answer.is_loading, whole, answer.was_last, answer.settled_version)


def _names(block: Block) -> list[str]:
    """Return the name of the map of each entry."""
    pairs = zip(block.maps, block.counts, strict=True)
    return [name for name, count in pairs for _ in range(count)]


def _operations(block: Block) -> list[OperationRecord]:
    return [OperationRecord(*one) for one in block.done]
