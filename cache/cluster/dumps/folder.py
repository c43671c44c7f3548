"""Finds and locks the dumps in a member's folder, and removes them when they are no longer needed."""

from __future__ import annotations

import errno
import math
import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Final

from cache.clock import Clock
from cache.cluster.config import ClusterConfig
from cache.cluster.discovery.finder import Finder
from cache.cluster.dumps.awaited import AwaitedDumps
from cache.cluster.dumps.counters import CounterGuard, folder_id
from cache.cluster.dumps.file import (
    FIRST_LINE,
    MAGIC,
    READ,
    TOO_OLD,
    WAITING,
    Block,
    End,
    Evicted,
    Header,
    Record,
    age_of,
    begins_with,
    dumps_in,
    headers_in,
    open_locked,
    records,
)
from cache.cluster.dumps.footprint import Footprint
from cache.cluster.dumps.messages import GuardState, Share
from cache.cluster.dumps.rules import DeleteHistory, Stop, history_at_start
from cache.cluster.environment import Environment
from cache.cluster.membership.members import Member
from cache.cluster.replication.comparing import CALL_TIMEOUT
from cache.cluster.replication.service import ReplicationService
from cache.descriptors import is_descriptor_limit
from cache.errors import ConfigError
from cache.file_owners import check_owners, make_folders
from cache.forks import watch
from cache.logs import GuardedLogger
from cache.metrics import Metrics

logger = GuardedLogger(__name__)

NO_DUMP: Final = (
    f"it does not begin with {FIRST_LINE!r}; it is damaged, or another version or program wrote it"
)


@dataclass(slots=True)
class Dump:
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


def _read(path: Path, file: BinaryIO) -> Iterator[Record]:
    """Yield the records of a dump, from the beginning; warn if its end cannot be reached."""
    reason = "its writer was killed, or it is damaged"
    intact_bytes = 0
    try:
        file.seek(0)
        for record in records(file):
            intact_bytes = file.tell()
            yield record
            if isinstance(record, End):
                return
    except OSError as error:
        reason = str(error)
    else:
        if not begins_with(file, FIRST_LINE):
            return
    logger.warning(
        "dumps.torn path=%s reason=%r: %d of %d bytes were read, and the dump's end is missing."
        " The entries after those bytes are lost, unless another dump or member has them",
        *(path, reason, intact_bytes, os.fstat(file.fileno()).st_size),
    )


def dump_folders(config: ClusterConfig, environment: Environment, finder: Finder) -> Sequence[Path]:
    """Return the folders from which a member loads dumps, if any. It writes its own to the first."""
    return _folders_of_host(config, environment, finder) if config.data else ()


def leaves_dumps_unread(config: ClusterConfig, environment: Environment, finder: Finder) -> bool:
    """Return whether a member holds no data, while its host has dumps that another member must load."""
    return not config.data and any(map(dumps_in, _folders_of_host(config, environment, finder)))


def has_recent_dump(config: ClusterConfig, environment: Environment, finder: Finder) -> bool:
    """Return whether this host has dumped partitions that nobody took over, within `tombstone_lifetime`.

    Other hosts still have the tombstones of everything that they have deleted since.
    """
    boot, clock = environment.clock_origin, environment.clock
    return any(
        header.was_owner and header.age(boot, clock) < config.tombstone_lifetime
        for folder in _folders_of_host(config, environment, finder)
        for header in headers_in(folder)
        if header.cluster == config.cluster_name
    )


def _folders_of_host(
    config: ClusterConfig, environment: Environment, finder: Finder
) -> Sequence[Path]:
    if config.dump_lifetime is None:
        return ()
    if folders := finder.dump_folders:
        return folders
    if config.dump_dir is not None:
        return (Path(config.dump_dir),)
    if config.data_dir is not None and environment.has_folders:
        return (Path(config.data_dir),)
    return ()


class DumpFolder:
    """The dumps that this member has locked, and what their headers say about the last run.

    A dump is `found`, then `kept` once it is loaded, and finally removed. Only one process locks it.

    Args:
        locate: returns the current `dump_folders`.
        boot: identifies the origin of the monotonic clock; see `Environment.clock_origin`.
        clock: the machine's clock, because the cluster's agreed time is unknown at the next start.
    """

    def __init__(
        self,
        *,
        config: ClusterConfig,
        locate: Callable[[], Sequence[Path]],
        boot: str,
        clock: Clock,
        replication: ReplicationService,
        metrics: Metrics,
    ) -> None:
        self._locate = locate
        self.path = next(iter(locate()), None)
        """The folder for this member's own dump; None if it has none."""
        self.boot = boot
        self.clock = clock
        self.found: list[Dump] = []
        """Locked dumps that are not loaded yet."""
        self.kept: list[tuple[float, Dump]] = []
        """Loaded dumps that are still kept, each with the instant from which `LOADED_LIFETIME` counts."""
        self.names: list[str] = []
        """Names of the dumps that were found. `Dumps` clears them while this member serves."""
        self.shares: list[Share] = []
        """Shares of the dumps that were loaded. `Dumps` clears them while this member serves."""
        self.owned: set[int] = set()
        """Partitions that the writers of the dumps owned."""
        self.footprint = Footprint()
        """The footprint with the most members among the dumps that the cluster has loaded."""
        self.awaited = AwaitedDumps()
        self.counters = CounterGuard(replication.guarded)
        self.last_run: list[str] = []
        """Names of the other dumps that the found ones mention, here or on another starting member."""
        self.expects_late_dumps = False
        """Whether a found dump has `Header.expects_late_dumps`."""
        self.uptime = 0.0
        """The longest `StartProgress.uptime` of this member and of those that it queried last."""
        self.awaits_time = False
        """Whether loading waits for the hosts to compare their clocks. `settle_time` ends the wait."""
        self._unconfirmed: dict[Path, Stop] = {}
        """Unlocked dumps that are too old only by this machine's clock. A majority may still outvote it."""
        self._time_settled_at = math.inf
        self._majority_offset: float | None = None
        """The majority's time minus the monotonic clock. A later change of the wall clock cannot shift it."""
        self._loaded_at: dict[str, float] = {}
        self._ignored: set[Path] = set()
        """Files that this member cannot load. It examines each of them once."""
        self._config = config
        self._lifetime = config.dump_lifetime or 0.0
        self._replication = replication
        self._loaded = metrics.counter("dumps.entries_loaded")
        watch(self, DumpFolder.unlock)

    def check(self) -> None:
        """Raise `ConfigError` if a configured folder is not writable, or another user could replace it."""
        config, folder = self._config, self.path
        if folder is not None and (given := config.dump_dir or config.data_dir) is not None:
            name = "data_dir" if config.dump_dir is None else "dump_dir"
            try:
                make_folders(folder)
                check_owners(folder)
                tempfile.TemporaryFile(dir=folder).close()
            except OSError as error:
                remedy = "make it a folder that this user may write to"
                if error.errno in (errno.ENOSPC, errno.EDQUOT):
                    remedy = "free some space or inodes"
                    # Another folder can take the dump. A missing `folder` has skipped `check_owners`.
                    if len(self._locate()) > 1 and folder.is_dir():
                        logger.warning("dumps.folder_full folder=%s: %s", folder, remedy)
                        return
                raise ConfigError(
                    f"{name}={given!r}: no dump can be written there ({error}); {remedy},"
                    " or turn dumps off with dump_lifetime=None (in a URL: none)"
                ) from error

    def relocate(self) -> Sequence[Path]:
        """Update `path`, because a sibling may have configured a folder since; return all `dump_folders`."""
        folders = self._locate()
        self.path = next(iter(folders), None)
        return folders

    def find(self) -> None:
        """Lock the dumps that wait in the folders; remove those that are too old."""
        self._unconfirmed.clear()
        for folder in self._locate():
            self._find_in(folder)

    def _find_in(self, folder: Path) -> None:
        try:
            paths = sorted(folder.iterdir())
        except OSError as error:
            is_temporary = isinstance(error, FileNotFoundError) or is_descriptor_limit(error)
            if not is_temporary and folder not in self._ignored:
                self._ignore(folder, error)
            return
        for path in paths:
            if path.suffix not in (WAITING, READ) or path in self._ignored:
                continue
            try:
                file = open_locked(path)
            except OSError as error:
                if not is_descriptor_limit(error):
                    self._ignore(path, error)
            else:
                if file is not None:
                    self._open_dump(path, file)

    def _open_dump(self, path: Path, file: BinaryIO) -> None:
        """Queue a locked file for loading if it is a usable dump; otherwise remove or ignore it."""
        header = next(_read(path, file), None)
        age = self._age(file, header)
        if (
            isinstance(header, Header)
            and self._needs_time(header)
            and self._majority_offset is None
        ):
            self.awaits_time = self._time_settled_at == math.inf
            doubts_until = self._time_settled_at + self._config.tombstone_lifetime
            if age > self._lifetime and self.clock.monotonic() < doubts_until:
                self._unconfirmed[path] = self._stop_of(header, age)
                file.close()
                return
        self.awaited.mark_found([path.stem])
        expected = (self._config.cluster_name, self._config.partition_count)
        if self._remove_if_too_old(path, file, age):
            return
        if not isinstance(header, Header):
            if begins_with(file, FIRST_LINE):
                self.names.append(path.stem)  # Its entries may also be on other hosts.
                self._remove(path, file)
                return
            self._ignore(path, NO_DUMP)
        elif (header.cluster, header.partition_count) != expected:
            theirs = f"cluster_name={header.cluster!r} and partition_count={header.partition_count}"
            self._ignore(path, f"it has {theirs}, this member has other settings")
        else:
            self.names.append(path.stem)
            self._replication.hlc.observe(header.hlc, self._replication.clock.wall())
            # This machine's clock may be behind that of hosts that start later. After a reboot the
            # age depends on that clock, and could put every member's versions ahead.
            if header.is_of_boot(self.boot):
                self._replication.hlc.next_timestamp(header.agreed + age)
            elif header.has_majority:  # See `Header.precedes`.
                self._replication.hlc.next_timestamp(header.agreed)
            self.owned.update(header.owned)
            self.last_run += header.others
            self.counters.note_dump(header.counters, header.agreed)
            self.expects_late_dumps |= header.expects_late_dumps
            self.awaited.merge(header.awaited, self.clock.monotonic())
            self.found.append(Dump(path, file, header, self.clock.monotonic() - age, []))
            return
        file.close()

    def _needs_time(self, header: Header) -> bool:
        """Return whether the time of most hosts gives a better age of a dump than this machine's clocks."""
        return header.has_majority and not header.is_of_boot(self.boot)

    def _age(self, file: BinaryIO, header: Record | None) -> float:
        is_corrected = self._majority_offset is not None
        if is_corrected and isinstance(header, Header) and self._needs_time(header):
            return max(self.wall() - header.agreed, 0.0)
        return age_of(file, header, self.boot, self.clock)

    @property
    def needs_vote(self) -> bool:
        """Whether a majority's time could still make a dump valid or expired."""
        return self.awaits_time or bool(self._unconfirmed)

    def wall(self) -> float:
        """Return the majority's time if `settle_time` has learned it, otherwise the machine's."""
        offset = self._majority_offset
        return self.clock.wall() if offset is None else self.clock.monotonic() + offset

    def _remove_if_too_old(self, path: Path, file: BinaryIO, age: float) -> bool:
        if is_too_old := age > self._lifetime and begins_with(file, MAGIC):
            logger.warning(TOO_OLD, path, age, self._lifetime)
            self._remove(path, file)
        return is_too_old

    def settle_time(self, clock_error: float | None) -> None:
        """Correct the ages of the dumps, and remove those that are too old.

        `clock_error` is the seconds by which this machine's clock is ahead, or None without a majority.
        """
        self.awaits_time, self._time_settled_at = False, self.clock.monotonic()
        if clock_error is not None:
            self._majority_offset = self.clock.wall() - clock_error - self._time_settled_at
        for dump in [one for one in self.found if self._needs_time(one.header)]:
            age = self._age(dump.file, dump.header)
            dump.written_at = self.clock.monotonic() - age
            if self._remove_if_too_old(dump.path, dump.file, age):
                self.found.remove(dump)
        self.find()
        for path in sorted(self._unconfirmed):
            logger.warning(
                "dumps.age_unconfirmed path=%s: not loaded, because it is older than dump_lifetime by this"
                " machine's clock. If that clock is wrong, set it or start two other hosts within %g s",
                *(path, self._config.tombstone_lifetime),
            )

    def _ignore(self, path: Path, reason: object) -> None:
        """Ignore a file from now on, and log the reason."""
        self._ignored.add(path)
        logger.warning("dumps.ignored path=%s: not loaded, because %s", path, reason)

    def is_busy(self) -> bool:
        """Return whether the folders have a dump that this member neither waits to load nor ignores."""
        return bool(self.other_names())

    def other_names(self) -> set[str]:
        """Return the names of the dumps in these folders, except found, unconfirmed and ignored ones.

        They can include `UNLISTED`, so that a wait for dumps outlasts a lack of file descriptors.
        """
        mine = {*self._ignored, *self._unconfirmed, *(dump.path for dump in self.found)}
        listed = {one for folder in self._locate() for one in dumps_in(folder)}
        return {one.stem for one in listed - mine}

    def all_names(self) -> set[str]:
        """Return the names of the dumps in these folders, except ignored and unconfirmed ones."""
        return self.other_names() | {dump.path.stem for dump in self.found}

    def guard_state(self, local: Member) -> GuardState:
        """Return the state of `counters` for the other members, or for a dump."""
        unread = self.all_names() - {dump.path.stem for _, dump in self.kept}
        return self.counters.state(folder_id(local, self.path), has_unread_dump=bool(unread))

    def possible_successors(self) -> list[str]:
        """Return the dumps of the last run whose writers may have run long enough to outlive a found one."""
        written_before = (
            self.clock.monotonic() + self._config.join_timeout - self._config.tombstone_lifetime
        )
        return [
            name
            for one in self.found
            if one.written_at < written_before
            for name in one.header.others
        ]

    def members_needed(self) -> int:
        """Return the number of members that held the dumped entries, or 1 if this one has room to spare."""
        sizes = [dump.header.footprint for dump in self.found]
        needs = [one.members_needed(self._config, replaced=one.member_count) for one in sizes]
        return max(needs, default=1)

    def delete_history(self) -> DeleteHistory:
        """Return the delete history of a cluster that starts now with the dumps here."""
        now = self.clock.monotonic()
        stops = [self._stop_of(one.header, now - one.written_at) for one in self.found]
        return history_at_start(now, stops or self._unconfirmed.values())

    def _is_age_exact(self, header: Header) -> bool:
        """Return whether the age of a dump comes from the monotonic clock, or from two majorities."""
        return header.is_of_boot(self.boot) or (
            header.has_majority and self._majority_offset is not None
        )

    def _stop_of(self, header: Header, age: float) -> Stop:
        span = header.known_span()
        if span is not None:
            was_needed = header.span is not None and header.span.is_needed
            span = span._replace(is_needed=was_needed or not self._is_age_exact(header))
        return Stop(age, header.remembered, header.runs, span)

    def is_outlived(self, dump: Dump, history: DeleteHistory, delay: float = 0.0) -> bool:
        """Return whether a key of the dump may lack its tombstone if it is offered `delay` seconds from now.

        A new dump can have old entries, if its writer ended right after a long pause. It is outlived if
        the cluster kept running, even across a deploy, like the replicas of a writer that had stayed.
        A shorter pause adds to the age.
        """
        lifetime, stalled = self._config.tombstone_lifetime, dump.header.stalled_seconds
        arrives_at = self.clock.monotonic() + delay + min(CALL_TIMEOUT, lifetime / 2)
        if dump.header.may_be_outlived:
            has_run_on = self.uptime >= self._replication.partitions.stalls.outliving_seconds
            was_running = history.is_known and history.began_at < dump.written_at
            paused_at = dump.written_at - stalled
            lacks_deletes = arrives_at - paused_at > history.reach(arrives_at, lifetime)
            if has_run_on or (was_running and lacks_deletes):
                return True
            stalled = 0.0  # All members may have been suspended together.
        agreed, is_age_exact = self._replication.clock.wall(), self._is_age_exact(dump.header)
        since = history.since(arrives_at, lifetime, agreed, is_age_exact=is_age_exact)
        if since is not None:
            precedes = dump.header.precedes(since.time + stalled, self.boot, self.clock)
            if precedes and since.time <= agreed:  # Otherwise the agreed time has moved back.
                return True
            if precedes is False and since.is_exact:  # A lower bound cannot prove that.
                return False
        return arrives_at - dump.written_at + stalled > history.reach(arrives_at, lifetime)

    def valid_dumps(self, history: DeleteHistory) -> list[Dump]:
        """Return the found dumps that are still valid, and remove the others."""
        for dump in [dump for dump in self.found if self.is_outlived(dump, history)]:
            # A host that handed over everything loses nothing.
            if any(block.keys for block in dump.blocks()):
                logger.warning(
                    "dumps.outlived path=%s age=%.0f: removed before it was completely loaded, because"
                    " the cluster may have discarded the tombstones of later deletes (tombstone_lifetime)",
                    *(dump.path, self.clock.monotonic() - dump.written_at),
                )
            self.found.remove(dump)
            self._remove(dump.path, dump.file)
        return list(self.found)

    def note_footprint(self, loaded: Footprint) -> None:
        """Record the footprint of a dump that this member or another one has loaded."""
        if loaded.member_count > self.footprint.member_count:
            self.footprint = loaded

    def keep(self, dump: Dump, count: int, history: DeleteHistory) -> None:
        """Mark a dump as loaded. Its file stays until other members have its entries."""
        self.found.remove(dump)
        self._loaded.add(count)
        self.shares += dump.shares
        self.counters.note_loaded(dump.shares, dump.header.agreed, self._replication.clock.wall())
        self.note_footprint(dump.header.footprint)
        age = self.clock.monotonic() - dump.written_at
        logger.info("dumps.loaded path=%s entries=%d age=%.1f", dump.path, count, age)
        ours, theirs = history.span, dump.header.known_span()
        is_continuous = (
            ours is not None
            and theirs is not None
            and theirs.since.is_exact
            and theirs.since.time <= ours.until.time
        )
        if not is_continuous and history.began_stale(dump.written_at - dump.header.remembered):
            logger.warning(
                "dumps.stale_start path=%s: the cluster began with the much older dump of another host, so"
                " keys that were deleted in between may be back. Clear the maps for which that matters",
                dump.path,
            )
        with suppress(OSError):
            dump.path = dump.path.rename(dump.path.with_suffix(READ))
        self.kept.append((self.clock.monotonic(), dump))
        self._loaded_at[dump.path.stem] = self.clock.monotonic()

    def loaded_since(self, instant: float) -> tuple[str, ...]:
        """Return the names of the dumps that were loaded after `instant`, and discard the earlier ones."""
        self._loaded_at = {name: at for name, at in self._loaded_at.items() if at > instant}
        return tuple(self._loaded_at)

    def load_again(self) -> None:
        """Queue the loaded dumps again."""
        self.found += [dump for _, dump in self.kept]
        self.kept, self.shares = [], []

    def discard(self) -> None:
        """Remove the loaded dumps, because other members or a new dump have their entries."""
        while self.kept:
            _, dump = self.kept.pop()
            self._remove(dump.path, dump.file)

    def _remove(self, path: Path, file: BinaryIO) -> None:
        with suppress(OSError):
            path.unlink()
        file.close()

    def unlock(self) -> None:
        """Unlock all dumps, so that another member can load them. Idempotent."""
        for dump in (*self.found, *(dump for _, dump in self.kept)):
            dump.file.close()
        self.found.clear()
        self.kept.clear()
        self.awaits_time = False
