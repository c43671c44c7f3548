"""Writes a member's dump when no other member can take its entries, and loads dumps when a cluster starts.

The steps, from start to shutdown:

1. `prepare` locks the dumps in the folder before the node joins, so that others see at once that it has some.
   `join` waits longer for a member that may have the entries.
2. `load`: a node that forms the cluster fills its replicas before it owns anything, so that nobody reads a
   partition that is not loaded.
3. `open`: every other node sends the entries of its dumps to their owners. All nodes then wait as `start.py`
   decides. Until some member serves, the partitions also reject clients and other members.
   After a reboot, the hosts first compare their clocks, see `vote.py`.
   A start waits below the member quorum, see `_awaits_quorum`. No other step depends on the quorum.
4. A loaded dump is kept until this member serves and other members, if any, have replicas, or for
   `LOADED_LIFETIME`. It is loaded again if a partition is lost before. Serving members look for dumps whose
   reader or writer was killed. After the loss of a partition, or if a dump has appeared during their own
   stall, they reject calls as `hold.py` decides.
5. `write`: the last members stop serving and write their replicas. `write_after_migration` records that
   others have the data.

Entries keep their versions, so dumps can be loaded in any order, and more than once. `folder.py` locks the
files, `loading.py` reads them, and `writing.py` writes them. `counters.py` decides whether a member that
serves without a dump may create counters.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from cache.cluster.discovery.finder import Finder
from cache.cluster.dumps.awaited import dump_name, names_of_peers
from cache.cluster.dumps.counters import folder_id
from cache.cluster.dumps.file import UNLISTED
from cache.cluster.dumps.folder import Dump, DumpFolder
from cache.cluster.dumps.footprint import is_crowded
from cache.cluster.dumps.hold import CallHold
from cache.cluster.dumps.loading import DumpLoader
from cache.cluster.dumps.messages import UNSETTLED, FetchProgress, GuardState, Stage, StartProgress
from cache.cluster.dumps.patience import Patience
from cache.cluster.dumps.rules import DeleteHistory
from cache.cluster.dumps.start import Phase, Start, common_history, history_of, knows_last_run
from cache.cluster.dumps.vote import ClockVote
from cache.cluster.dumps.writing import DumpWriter, other_data_members
from cache.cluster.hlc import wall_of
from cache.cluster.ids import Address, MemberId
from cache.cluster.membership.joining import JOIN_SECONDS
from cache.cluster.membership.members import Member, MemberState
from cache.cluster.membership.service import MembershipService
from cache.cluster.membership.suspicion import SUSPICION_MIN
from cache.cluster.partitions.service import QUORUM_WARNING_INTERVAL
from cache.cluster.partitions.stalls import STALL_LIMIT, TableCheck
from cache.cluster.partitions.table import Table, epoch_of
from cache.cluster.replication.ownership import PendingWrite
from cache.cluster.replication.repair import Repair
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.service import ReplicationService
from cache.cluster.timekeeping import Timekeeping
from cache.cluster.transport.rpc import Peer
from cache.cluster.waiters import wait_for_event
from cache.cluster.wire.registry import Reply
from cache.coroutines import run_at_once
from cache.errors import CacheError, ClosedError, IndeterminateError
from cache.logs import GuardedLogger

logger = GuardedLogger(__name__)

LOOK_INTERVAL: Final = 1.0
"""Seconds between two checks for unlocked dumps."""

PROGRESS_INTERVAL: Final = 0.05
"""Seconds between two progress requests to loading members."""

ROUND_TRIPS_PER_POLL: Final = 8
"""Minimum length of `Dumps._poll_interval` in round trips, up to `LOOK_INTERVAL`.
Every waiting member polls all others. On a busy host, a fixed rate would starve the one that loads.
"""

PROGRESS_TIMEOUT: Final = 1.0

STARTERS_TIMEOUT: Final = 1.0
"""Seconds after its start during which a member postpones its leave for others that are still starting."""

JOIN_GRACE: Final = 2 * JOIN_SECONDS
"""Maximum seconds by which joins extend a start. A host member joins first, and then its worker."""

HOST_WARNING_DELAY: Final = 3.0
"""Seconds of a start after which a wait for another host is logged. Hosts that start together need less."""

LOADED_LIFETIME: Final = 60.0
"""Maximum seconds for which a loaded dump is kept. After that, its entries are too stale to load again."""

LOAD_MARGIN: Final = 0.1
"""Fraction of `tombstone_lifetime` that a late host keeps for loading its dumps before they expire."""

PENDING_WRITES_TIMEOUT: Final = 1.0
"""Seconds for which a dump waits for pending writes."""


class Dumps:
    """Decides when one member loads and writes its dumps, and when it may serve.

    Args:
        worker: returns `StartProgress.worker`.
        invalidate_unfinished: see `WriteThrough.invalidate_unfinished`.
    """

    _poll_interval = PROGRESS_INTERVAL
    """Seconds between two requests for the others' progress. It grows with the time of the last response."""

    def __init__(
        self,
        folder: DumpFolder,
        loader: DumpLoader,
        writer: DumpWriter,
        membership: MembershipService,
        replication: ReplicationService,
        repair: Repair,
        *,
        finder: Finder,
        timekeeping: Timekeeping,
        worker: Callable[[], MemberId | None],
        invalidate_unfinished: Callable[[], None],
    ) -> None:
        self.folder = folder
        self.writer = writer
        self.is_closing = self.is_flushing = False
        """See `StartProgress`. Other closing members do not count on the memory of a closing one."""
        self.has_given_up_start = False
        """Whether `give_up_start` has finished, even if the disk failed. `Node` then tries no second dump."""
        self._loader = loader
        self._config = replication.config
        self._membership, self._replication = membership, replication
        self._repair = repair
        self._finder = finder
        self._vote = ClockVote(folder, membership, replication, timekeeping, self._fetch_progress)
        self._worker, self._invalidate_unfinished = worker, invalidate_unfinished
        self._clock = folder.clock
        self._awake = replication.partitions.stalls.awake_instant
        """The clock of all instants in `Start` and `CallHold`."""
        self._history = DeleteHistory()
        self._early_history = DeleteHistory()
        """The result of `learn_history`. Only a dump uses it, because it may be outdated by `open`."""
        self._loss_count = 0
        """How often a partition has lost its entries during the start."""
        self._stage = Stage.STARTING
        self._start: Start | None = None
        """The start in progress; None once this member serves. Leaving does not reset it."""
        self._opening: asyncio.Task[None] | None = None
        """Continues the start after `open` has returned."""
        self._has_warned_of_host = self._has_warned_of_load = False
        self._starters: set[MemberId] = set()
        """Members that were still starting when this one served."""
        self._members_changed = asyncio.Event()
        self._patience = Patience.of(self._config)
        self._hold = CallHold(self._patience)
        self._readers: dict[MemberId, tuple[str, ...]] = {}
        """The dumps that other starting members have loaded, until all partitions have their backups."""
        self._seen_dumps: set[str] = set()
        """The names of the dumps that were in the folder at the last check outside a stall."""
        self._held_since = math.inf
        """The beginning of the stall whose dumps the hold waits for."""
        self._hold_began = asyncio.Event()  # It wakes `_watch_folder`.
        replication.rpc.register(FetchProgress, self._on_fetch_progress)
        membership.subscribe(self._members_changed.set)
        replication.partitions.subscribe(self._on_table)
        replication.partitions.safe_stall = self._safe_stall

    # -- start -------------------------------------------------------------------------------

    def prepare(self) -> None:
        """Check that a configured folder is writable, and lock the dumps in it.

        Raises:
            ConfigError: the folder is not writable, which would be too late to report at shutdown; or another
                user could replace it.
        """
        self.folder.check()
        self._replication.set_awaiting_dumps(awaits=self._config.dump_lifetime is not None)
        self._replication.partitions.expects_dumps = self.folder.path is not None
        self._replication.uses_dumps = self.folder.path is not None
        self.folder.find()

    async def join(self) -> bool:
        """Join the cluster, or form one; return True in that case. See `MembershipService.join` for errors.

        A member that loads dumps may stall briefly. The join waits longer for it, because it has the data.
        """
        timeout = self._patience.timeout if self.folder.is_busy() else None
        return await self._membership.join(timeout)

    async def learn_history(self) -> None:
        """Request the cluster's delete history until a member knows it, or `open` begins.

        A start can end in a dump before `open`. Without the history, that dump would claim only
        `tombstone_lifetime` of it, and the next start would remove older dumps that are still valid.
        """

        async def learn_from(member: Member) -> None:
            response = await self._fetch_progress(member)
            if response is not None and not self._early_history.is_known:
                self._early_history = history_of(response, self._clock.monotonic())

        while (
            self.folder.path is not None and self._stage is Stage.STARTING and self._start is None
        ):
            await asyncio.gather(*map(learn_from, self._others()))
            if self._early_history.is_known:
                return
            await asyncio.sleep(PROGRESS_INTERVAL)

    async def load(self) -> int:
        """Load all dumps into the replicas of this member, which forms the cluster and owns nothing yet.

        Returns:
            The number of entries loaded; 0 if only other hosts can tell the age of the dumps or whether
            they are valid, or if they need the memory of several members.
        """
        needs_others = self._awaited_peers() or not knows_last_run([self._progress()])
        if needs_others or self.folder.members_needed() > 1:
            return 0
        self._history = self.folder.delete_history()
        self._replication.budget.expect(self._config.partition_count)
        loaded = 0
        for dump in self.folder.valid_dumps(self._history):
            count = await self._loader.fill(dump, self._history)
            self.folder.keep(dump, count, self._history)
            loaded += count
        return loaded

    def _has_capacity(self) -> bool:
        """Return whether the partitions are spread over enough members to take the found dumps."""
        needed, table = self.folder.members_needed(), self._replication.partitions.table
        replica_count = self._replication.partitions.replica_count()
        return (needed == 1 and not self._late_fill()) or (
            not self._is_short_of_members()
            and self._settled_version() != UNSETTLED
            and all(len(row.replicas) <= replica_count for row in table.rows)
        )

    def _lacks_members(self) -> bool:
        """Return whether the found dumps wait for further members."""
        return not self._must_load_now() and self._is_short_of_members()

    def _must_load_now(self) -> bool:
        """Return whether this member joins a serving cluster, and sends its dumps without waiting for room.

        A late host waits for its other workers, like one that is in time. That wait must not let its dumps
        expire, or extend a hold. A close ends the wait, because this member must hand over its new writes.
        """
        if self._start is None or not self._start.is_ordinary_join:
            return False
        if not self._late_dumps_seconds() or self._hold.is_active or self.is_closing:
            return True
        margin = LOAD_MARGIN * self._config.tombstone_lifetime
        return any(self.folder.is_outlived(one, self._history, margin) for one in self.folder.found)

    def _late_fill(self) -> float:
        """Return the `Footprint.fill` of the found dumps if they add to a serving cluster, otherwise 0."""
        if self._start is None or not self._start.is_ordinary_join:
            return 0.0
        return max(
            (one.header.footprint.fill(self._config) for one in self.folder.found), default=0
        )

    def _is_short_of_members(self) -> bool:
        """Return whether the cluster or one of its hosts has too few members for the found dumps."""
        needed, table = self.folder.members_needed(), self._replication.partitions.table
        if len(self._others()) + 1 < needed:
            return True
        if fill := self._late_fill():
            fill += self.writer.footprint().fill(self._config)
            if is_crowded(self._replication.member, table, fill):
                return True
        footprints = (dump.header.footprint for dump in self.folder.found)
        return needed > 1 and any(one.overloads_one(table, self._config) for one in footprints)

    def _is_late(self) -> bool:
        """Return whether a start in progress no longer waits for absent processes and hosts."""
        start = self._start
        return start is not None and self._awake() >= start.absent_deadline + start.grace

    def _warn_of_few_members(self) -> None:
        before = max(dump.header.footprint.member_count for dump in self.folder.found)
        logger.warning(
            "dumps.few_members members=%d before=%d: entries beyond their limits are evicted."
            " Start all members within join_timeout=%g s, or raise it."
            " Remove the limits from scripts that run between a stop and a start",
            *(len(self._others()) + 1, before, self._config.join_timeout),
        )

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
            if self._awaits_quorum() and not self.folder.found:
                self._opening = self._replication.scope.spawn(self._open_later(start), name="dumps")
                return
            start = await self._until_quorum(start)
            await self._run_round(start)
            if self._is_stuck():
                await self.give_up_start()
                raise ClosedError(f"node {self._replication.member} was closed during its start")
        self._serve(start)

    async def give_up_start(self) -> None:
        """Dump the entries that this member has received, and keep the dumps that it has found."""
        self.folder.unlock()  # First, because writing removes the loaded dumps that are still locked.
        await self.write()
        self.has_given_up_start = True

    async def _open_later(self, start: Start) -> None:
        """Continue a start that `open` has left below the member quorum. `begin_leave` ends it."""
        while not start.is_over:
            start = await self._until_quorum(start)
            await self._run_round(start)
        self._serve(start)
        self.discard_copied()

    def _begin_start(self, known: Sequence[MemberId]) -> Start:
        """Return a start whose timeouts count from now."""
        config, now = self._config, self._awake()
        self._start = Start(
            self._replication.member,
            known=known,
            partition_count=config.partition_count,
            absent_deadline=now + config.join_timeout,
            busy_deadline=now + self._patience.timeout,
            patience=self._patience,
            peers=self._awaited_peers(),
        )
        return self._start

    def _awaited_peers(self) -> Sequence[Address]:
        """Return the peers that a new start waits for, because this host has no dump."""
        if self.folder.path is None or self.folder.names:
            return ()
        return self._membership.peers()

    def _awaits_quorum(self) -> bool:
        """Return whether the start waits for the member quorum.

        A closing member does not wait inside `open`, because `Node.close` waits for `open` to return.
        """
        is_awaited = self.is_closing and self._opening is None
        return not (self._membership.standing().has_quorum or is_awaited)

    async def _until_quorum(self, start: Start) -> Start:
        """Wait for the member quorum; return the start to continue with.

        No owner accepts a dump below the quorum, and the member that completes it may bring one. All
        timeouts therefore restart after a wait. So does the delete history, unless tombstones age here.
        """
        if not self._awaits_quorum():
            return start
        warn_at = -math.inf
        self._replication.set_awaiting_dumps(awaits=True)
        while self._awaits_quorum():
            if not self._has_entries():
                self._history = self._early_history = DeleteHistory()
            self.folder.find()
            if self.folder.found and (now := self._clock.monotonic()) >= warn_at:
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
        is_in_time = self._awake() < start.absent_deadline
        start.grace = JOIN_GRACE if is_in_time or await self._is_any_joining() else 0.0
        is_late = self._is_late()
        responses = await self._query_others(is_late=is_late)
        self.folder.find()  # After the requests, because members that are gone by now have dumped.
        if self._lacks_members():
            # The first member's timeout applies, or that member would serve before the dumps are loaded.
            is_late = is_late or any(one.is_late for one in responses.values())
        if self._must_load_now() or self._has_capacity():
            await self._send_found()
        elif is_late and not self._is_stuck():
            if self._lacks_members():
                self._warn_of_few_members()
            await self._send_found()
        if not start.saw_entries:
            start.note_peers(await self._find_peers(start.absent_peers))
        start.dead = self._dead_holders()
        if not self._awaits_quorum():
            mine = self._progress()
            found = {name for one in (mine, *responses.values()) for name in one.dumps}
            start.advance(
                mine,
                self._awake(),
                others=[member.id for member in self._others()],
                has_unfound_dump=bool(self.folder.other_names() - found),
                last_loss=self._last_loss(),
            )
        if not start.is_over:
            self._warn_of_absent_host(start)
            self._warn_of_long_load(start)
            await asyncio.sleep(self._poll_interval)

    async def _find_peers(self, absent: Sequence[Address]) -> set[Address]:
        """Return the peers whose workers have joined, of `absent` and of those that a start has missed."""
        awaited = self.folder.awaited
        peers = list(dict.fromkeys((*absent, *awaited.peers(self._clock.monotonic()))))
        expand = self._finder.resolver.last_expansion
        hosts = list(dict.fromkeys(host for peer in peers for host in expand(peer)))
        # A peer's address may be a name that no member advertises.
        responses = await asyncio.gather(*(self._fetch_from(one, anybody=True) for one in hosts))
        present = {
            host
            for host, one in zip(hosts, responses, strict=True)
            if one and one.worker and self._membership.member(one.worker)
        }
        # A slow lookup may only now have shown that a name stands for several hosts.
        joined = {peer for peer in peers if present.issuperset(expand(peer))}
        awaited.mark_found(names_of_peers(sorted(joined.intersection(awaited.peers(-math.inf)))))
        return joined

    def _dead_holders(self) -> set[Address]:
        """Return the addresses of the data members that were declared dead; see `StartProgress.dead`."""
        dead = {one.address for one in self._membership.dead_members() if one.holds_data}
        return dead if self._start is None else dead | self._start.dead

    def _warn_of_dead_members(self, start: Start) -> None:
        """Log if this start has found no entries, because the members that may have had them are dead."""
        dead = start.dead.difference(self._membership.other_addresses())
        if dead and not (start.saw_entries or self.folder.names or self._has_entries()):
            logger.warning(
                "dumps.missing dead=%s: these members are dead or paused, and no other member has served"
                " during this start; the cache starts without the entries that only they had",
                sorted(dead),
            )

    def _warn_of_absent_host(self, start: Start) -> None:
        """Log once if the start waits for another host, because the application does not serve meanwhile."""
        # A host that did not stop last loads its dumps only after another one has said which are valid.
        awaits_history = self.folder.awaits_time or (
            bool(self.folder.found) and not self._history.is_known
        )
        if not (awaits_history or start.phase is Phase.AWAITING_HOST):
            return
        if self._elapsed(start) >= HOST_WARNING_DELAY and not self._has_warned_of_host:
            self._has_warned_of_host = True
            logger.warning(
                "dumps.awaits_host join_timeout=%g s: another host may have entries of the last run,"
                " or must confirm the time after a reboot. This is normal at a first start."
                " Start the other hosts now; after the timeout, this member serves without their entries",
                self._config.join_timeout,
            )

    def _warn_of_long_load(self, start: Start) -> None:
        """Log once if transfers have extended the start, because a supervisor may soon kill the process."""
        is_extended = self._awake() > start.busy_deadline + start.grace
        if is_extended and not self._has_warned_of_load:
            self._has_warned_of_load = True
            logger.warning(
                "dumps.still_loading seconds=%.0f: this member serves once the entries have arrived."
                " Give its process enough time to start",
                self._elapsed(start),
            )

    def _elapsed(self, start: Start) -> float:
        """Return the seconds since `_begin_start` created `start`."""
        return self._awake() - start.absent_deadline + self._config.join_timeout

    async def _is_any_joining(self) -> bool:
        """Return whether a node has just requested to join any member, and is no data member here yet.

        Lite members count on both sides. A host member receives the requests of other hosts, and its
        own request precedes that of its worker.
        """
        local = self._membership.local().id
        others = [one for one in self._membership.members() if one.id != local]
        responses = await asyncio.gather(*map(self._fetch_progress, others))
        joiners = [name for one in (self._progress(), *responses) if one for name in one.joiners]
        return not all(one and one.holds_data for one in map(self._membership.member, joiners))

    def _is_stuck(self) -> bool:
        """Return whether this member closes, and too few members are left to take its dumps."""
        return self.is_closing and self._lacks_members()

    def _serve(self, start: Start) -> None:
        """End the start, and open the partitions."""
        now = self._clock.monotonic()
        if start.phase is Phase.COMPLETE and not (self._history.is_known or start.saw_entries):
            self._history = self.folder.delete_history()  # No peer has brought a dump.
        self._warn_of_dead_members(start)
        self._await_dumps(names_of_peers(start.absent_peers))
        if start.phase is Phase.INCOMPLETE:
            self._await_dumps(self.folder.last_run)
            self._guard_counters(start.missing_partitions)
            _warn_of_incomplete_start(self._elapsed(start))
        may_lack_dumps = self._late_dumps_seconds() > 0 or self.folder.awaited.is_waiting(now)
        if start.phase is Phase.INCOMPLETE or (may_lack_dumps and not start.is_ordinary_join):
            self._expect_late_dumps(self._config.tombstone_lifetime)
        self._stage, self._start, self.writer.served_at = Stage.SERVING, None, now
        self._starters = start.starters
        self.folder.kept = [(now, dump) for _, dump in self.folder.kept]
        self._seen_dumps = {dump.path.stem for _, dump in self.folder.kept}
        self._replication.set_awaiting_dumps(awaits=False)
        self._replication.partitions.expects_dumps = False
        if self.folder.path is not None:
            self._replication.scope.spawn(self._watch_folder(), name="dumps")

    def _await_dumps(self, names: Sequence[str]) -> None:
        """Let later starts wait for the dumps that this one has not seen."""
        seconds = dict.fromkeys(names, self._config.tombstone_lifetime)
        self.folder.awaited.merge(seconds, self._clock.monotonic())

    def _give_up_hold(self, names: set[str]) -> None:
        """Keep expecting the dumps that a hold has not received, and create no counter that they may have."""
        if names:
            deadline = self._clock.monotonic() + self._config.tombstone_lifetime
            self.folder.awaited.renew(sorted(names), deadline)
            rows = self._replication.partitions.table.rows
            self._guard_counters({partition for partition, row in enumerate(rows) if row.lost})

    def _guard_counters(self, partitions: set[int]) -> None:
        if partitions:
            self._expect_late_dumps(self._config.tombstone_lifetime)
            self.folder.counters.begin(partitions, self._data_members())

    def _expect_folders(self, lost: Iterable[MemberId] = ()) -> None:
        """Record the folders of the live and `lost` members. The guard ends once all are searched."""
        is_waiting = self._stage is not Stage.SERVING or self._hold.is_active
        self.folder.counters.expect((*lost, *self._data_members()), keeps_earlier=is_waiting)

    def _note_folder(self, member: MemberId, folder: str) -> None:
        self.folder.counters.note_folder(member, folder, self._membership.member)

    def _data_members(self) -> list[MemberId]:
        return [one.id for one in self._membership.members() if one.holds_data]

    def _expect_late_dumps(self, seconds: float) -> None:
        """Let deletes of absent keys leave tombstones for `seconds`, or a late dump would undo them.

        This outlasts the wait in `AwaitedDumps`, which ends when a dump is found and not yet loaded.
        """
        until = self._clock.monotonic() + seconds
        self._replication.late_dumps_until = max(self._replication.late_dumps_until, until)

    def _late_dumps_seconds(self) -> float:
        """Return the seconds for which deletes of absent keys leave tombstones. A full restart renews them.

        A missing dump can expire earlier, see `DumpFolder.is_outlived`.
        """
        if self._stage is Stage.STARTING and self.folder.expects_late_dumps:
            return self._config.tombstone_lifetime
        return max(0.0, self._replication.late_dumps_until - self._clock.monotonic())

    def _has_entries(self) -> bool:
        return any(replica.entry_count for replica in self._replication.replicas.values())

    def _others(self) -> list[Member]:
        return other_data_members(self._membership)

    async def _send_found(self) -> None:
        """Send the entries of the found dumps to their owners, as far as the owners respond."""
        if not await self._announce_outdated():
            return
        may_change = self._replication.stalled and self._history_after_stall() is not self._history
        if self.folder.awaits_time or not self._history.is_known or may_change:
            return  # Valid dumps could be removed as outdated.
        for dump in self.folder.valid_dumps(self._history):
            try:
                loss_count = self._loss_count
                count = await self._loader.send(dump, self._history, partial(self._must_stop, dump))
                if loss_count == self._loss_count:
                    self.folder.keep(dump, count, self._history)
            except CacheError as error:  # The next round retries the whole dump.
                logger.info("dumps.put_off path=%s error=%s", dump.path, error)

    async def _announce_outdated(self) -> bool:
        """Send the timestamps of outdated dumps to every data member; return whether all have responded.

        Owners must receive those timestamps before the entries of a dump, or they increment outdated sums.
        """
        if not (self.folder.found and self._replication.guarded.partitions):
            return True
        return None not in await asyncio.gather(*map(self._fetch_progress, self._others()))

    def _must_stop(self, dump: Dump) -> bool:
        """Return whether the start lacks its quorum, or the rest of a dump could restore deleted keys.

        The age counts even while all members wait, because the tombstones of other dumps expire meanwhile.
        """
        return self._awaits_quorum() or self.folder.is_outlived(dump, self._history)

    def _on_table(self, old: Table, new: Table) -> None:
        """Get lost partitions from the dumps that are still there.

        A starting member queues its loaded dumps again. A serving member does not, because the partition
        could have lost a later delete. It waits only for the dumps that `hold.py` describes. So does a
        starting member, if it serves as soon as it has met a serving member.
        """
        lost = [p for p in new.changed_since(old) if new.rows[p].lost > old.rows[p].lost]
        if not lost:
            return
        self.folder.counters.note_lost(lost)
        is_joining = bool(self._start and self._start.is_ordinary_join)
        may_hold = self._stage is Stage.SERVING or (self._stage is Stage.STARTING and is_joining)
        # The first table also shows losses whose hold is over. `_query` follows a hold that is not.
        if may_hold and self.folder.path is not None and old.id.version:
            self._hold_for({holder for p in lost for holder in old.rows[p].replicas})
        if self._stage is Stage.STARTING and self._start and not self._start.is_ordinary_join:
            self._loss_count += 1
            self.folder.load_again()

    def _hold_for(self, holders: set[MemberId]) -> None:
        """Begin a hold if a dump may have the entries of the partitions that only `holders` had."""
        dumps: list[str] = []
        for holder in holders:
            member = self._membership.member(holder)
            if member is not None and member.leaving and member.state is not MemberState.DEAD:
                dumps.append(dump_name(holder))
            else:
                dumps += self._readers.pop(holder, ())
        if dumps or self.folder.found or self.folder.is_busy():
            self._expect_folders(holders)
            now = self._awake()
            self._hold.begin(now + self._patience.timeout, holders)
            self._hold.expect(dumps, now)
            self._apply_hold()

    def resume(self, check: TableCheck) -> bool:
        """End a stall. Wait for the dumps that may have later entries.

        Returns:
            Whether a substitute may have served unnoticed. One without entries leaves no dump.
        """
        if self._stage is Stage.SERVING and self.folder.path is not None:
            if check.has_silent_holder:  # A silent host may have dumped and left.
                self._expect_late_dumps(self._config.tombstone_lifetime)
        if not check.is_outlived:
            self._history = self._history_after_stall()
        self._hold_after_stall(check)
        self._warn_of_silent_substitutes(check)
        return self._replication.rejects_all_calls

    def _warn_of_silent_substitutes(self, check: TableCheck) -> None:
        """Log if others may have replaced this member, and neither a member nor a dump has their writes."""
        seconds = self._replication.partitions.stalls.seconds + STALL_LIMIT
        is_covered = check.has_serving_responder or self._held_since < math.inf
        may_be_replaced = self._config.data and check.has_silent_holder and seconds >= SUSPICION_MIN
        if may_be_replaced and not is_covered:
            logger.warning(
                "replication.may_be_stale stalled=%.1f s: the members that may have replaced this one do not"
                " respond. If they were killed, their writes are lost, and this member serves older entries."
                " Check whether those processes still run",
                seconds,
            )

    def _idle_since(self) -> float:
        """Return the instant at which a stalled member last served. A hold joins consecutive stalls."""
        return min(self._held_since, self._replication.validity.until - STALL_LIMIT)

    def _safe_stall(self) -> float:
        """Return the longest stall of another member after which its entries restore no deleted key."""
        if not (self._config.data and self._history.is_known):
            return math.inf
        lifetime = self._config.tombstone_lifetime
        merge_seconds = lifetime - self._replication.partitions.stalls.outliving_seconds
        return (
            self._history.reach(self._clock.monotonic() + merge_seconds, lifetime) - merge_seconds
        )

    def _history_after_stall(self) -> DeleteHistory:
        now, stalls = self._clock.monotonic(), self._replication.partitions.stalls
        if (seconds := now - self._idle_since()) <= stalls.outliving_seconds + STALL_LIMIT:
            return self._history
        return self._history.after_stall(now, seconds)

    def _hold_after_stall(self, check: TableCheck) -> None:
        """Begin a hold if a dump has appeared during a stall.

        Its writer may have replaced this member, acknowledged writes and left. No table shows that.
        A leaving member loads no dump, and other hosts cannot see this folder. If they have members, the
        leaving one relies on their tables instead.
        """
        if self._stage is Stage.MIGRATING:
            may_hold = not self._others()
        else:
            may_hold = self._stage is Stage.SERVING
        # Only a silent holder can have left a dump that no responding member knows.
        seen = self._seen_dumps if check.has_silent_holder else self._seen_dumps | {UNLISTED}
        if may_hold and self.folder.path is not None and self.folder.all_names() - seen:
            self._hold.begin(self._awake() + self._patience.timeout, ())
            self._held_since = self._idle_since()
            self._apply_hold()

    # -- progress of the start ---------------------------------------------------------------

    def _progress(self, *, knows_requester: bool = True) -> StartProgress:
        history = self._history if self._history.is_known else self.folder.delete_history()
        stage, is_leaving = self._stage, self._stage is Stage.MIGRATING
        # A leaving member migrates its entries to a joining member that it knows. Otherwise it may dump.
        may_dump = stage is Stage.DUMPING or (is_leaving and not knows_requester)
        saw_dumping = self._start is not None and self._start.saw_dumping
        # Members that left together with this one may have dumped all replicas of a partition.
        lacks_entries = is_leaving and self._last_loss() > self.writer.version_at_leave
        expects_vote = stage is Stage.SERVING and self._vote.expects_host()
        reports_dead = stage is Stage.STARTING or not self._config.data
        return StartProgress(
            stage=Stage.DUMPING if lacks_entries else stage,
            is_loading=bool(self.folder.found) or may_dump or expects_vote,
            lived=self._clock.monotonic() - self._history.began_at,
            before=history.before,
            downtime=history.downtime,
            was_last=len(self.folder.owned) >= self._config.partition_count,
            expects_dumps=stage is Stage.STARTING and (bool(self.folder.names) or saw_dumping),
            dumps=tuple(self.folder.names),
            shares=tuple(self.folder.shares),
            settled_version=self._settled_version(),
            awaited=self.folder.awaited.report(self._clock.monotonic()),
            is_closing=self.is_closing,
            is_flushing=self.is_flushing,
            runs=history.runs,
            span=history.span,
            successors=tuple(self.folder.possible_successors()),
            version_at_leave=int(self.writer.version_at_leave) if is_leaving else None,
            joiners=tuple(self._membership.joiners()),
            uptime=self._replication.partitions.stalls.uptime,
            dead=tuple(sorted(self._dead_holders())) if reports_dead else (),
            kept=tuple(dump.path.stem for _, dump in self.folder.kept),
            hold_seconds=self._hold.seconds_left(self._awake()),
            lost_holders=tuple(sorted(self._hold.lost_holders)),
            worker=self._worker(),
            loaded=self.folder.loaded_since(self._clock.monotonic() - LOADED_LIFETIME),
            hold_dumps=tuple(sorted(self._hold.awaited)),
            wall=self._vote.own_time(),
            awaits_time=self.folder.awaits_time,
            since_transfer=self._clock.monotonic() - self._replication.transferred_at,
            lacks_members=self._lacks_members(),
            is_late=self._is_late(),
            footprint=self.folder.footprint,
            late_dumps_seconds=self._late_dumps_seconds(),
            counters=self.folder.guard_state(self._membership.local()),
            last_run=tuple(self.folder.last_run) if stage is Stage.STARTING else (),
        )

    def _on_fetch_progress(self, message: FetchProgress, peer: Peer) -> Reply:
        self._replication.partitions.stalls.check_not_outlived()  # `resume` may change the history.
        if peer.member is not None:
            self._note_folder(peer.member, message.folder)
            news = GuardState(
                outdated_hlc=message.outdated_hlc, outdated_load=message.outdated_load
            )
            self.folder.counters.merge(news, is_starting=False)
        return self._progress_for(peer)

    def _progress_for(self, peer: Peer) -> Reply:
        is_known = peer.member is not None and self._membership.member(peer.member) is not None
        is_listed = peer.member in self._replication.partitions.table.addresses
        progress = self._progress(knows_requester=is_known)
        return replace(progress, may_await_merge=self._repair.may_have_unmerged or not is_listed)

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

    async def _query_others(self, *, is_late: bool) -> dict[MemberId, StartProgress]:
        """Return the progress of the other data members that respond, and learn the cluster's delete history.

        It first settles the time, which can remove dumps. If `is_late`, absent hosts are no longer awaited.
        """
        if self.folder.needs_vote:
            await self._vote.compare_clocks(is_late=is_late)
        others, mine, queried_at = self._others(), self._progress(), self._clock.monotonic()
        pairs = zip(others, await asyncio.gather(*map(self._query, others)), strict=True)
        by_member = {member.id: one for member, one in pairs if one is not None}
        responses = list(by_member.values())
        self.folder.uptime = max(
            [self._replication.partitions.stalls.uptime, *(one.uptime for one in responses)]
        )
        self._note_folder(self._replication.member, mine.counters.folder)
        reports = {**by_member, self._replication.member: mine}
        self.folder.counters.advance(reports, may_arrive=self._late_dumps_seconds() > 0)
        if not self._history.is_known and len(responses) == len(others):
            members, start = [mine, *responses], self._start
            # A history that began now would age during the wait, and outlive the dumps of the peers.
            awaits_peers = start is not None and start.absent_peers and not start.saw_entries
            if is_late or (knows_last_run(members) and not awaits_peers):
                self._history = common_history(members, queried_at)
        return by_member

    async def _fetch_progress(self, member: Member) -> StartProgress | None:
        return await self._fetch_from(member.address, anybody=False)

    async def _fetch_from(self, address: Address, *, anybody: bool) -> StartProgress | None:
        """Return a member's progress, or None if it is not received within `PROGRESS_TIMEOUT`.

        A stall of this member counts as a timeout, because the times in the response are then outdated.
        """
        sent_at = self._clock.monotonic()
        folder = folder_id(self._membership.local(), self.folder.path)
        guarded = self._replication.guarded
        request = FetchProgress(folder, guarded.outdated_hlc, guarded.outdated_load)
        try:
            response = await self._replication.rpc.call(
                address, request, timeout=PROGRESS_TIMEOUT, anybody=anybody
            )
        except CacheError as error:
            logger.debug("dumps.no_progress address=%s error=%s", address, error)
            return None
        assert isinstance(response, StartProgress)
        seconds = self._clock.monotonic() - sent_at
        self._poll_interval = min(
            max(ROUND_TRIPS_PER_POLL * seconds, PROGRESS_INTERVAL), LOOK_INTERVAL
        )
        return response if seconds <= PROGRESS_TIMEOUT else None

    async def _query(self, member: Member) -> StartProgress | None:
        """Fetch the progress of a data member. A starting member passes it to its start and its hold."""
        if (response := await self._fetch_progress(member)) is None:
            return None
        if not self._history.is_known:
            self._history = history_of(response, self._clock.monotonic())
        self.folder.awaited.merge(response.awaited, self._clock.monotonic())
        self.folder.awaited.mark_found(response.dumps)
        self._note_folder(member.id, response.counters.folder)
        if self.folder.path is not None:
            self.folder.counters.merge(response.counters, is_starting=self._start is not None)
        if self._start is not None:
            self._readers[member.id] = response.kept
            self.folder.note_footprint(response.footprint)
            self._expect_late_dumps(response.late_dumps_seconds)
            if self.folder.path is not None:
                self.folder.last_run = sorted({*self.folder.last_run, *response.last_run})
                self._hold.follow(response, self._awake())
                self._apply_hold()
            version = epoch_of(self._replication.partitions.table.id)
            self._start.receive(member.id, response, version=version)
            self._replication.set_awaiting_dumps(awaits=not self._start.is_ordinary_join)
        return response

    # -- while serving -----------------------------------------------------------------------

    async def _watch_folder(self) -> None:
        """Remove dumps whose entries others have, and load those whose reader or writer was killed."""
        while True:
            self.folder.names, self.folder.shares = [], []
            await wait_for_event(self._hold_began, LOOK_INTERVAL)
            self._hold_began.clear()
            if not self._replication.stalled:
                self._seen_dumps = self.folder.all_names() - {UNLISTED}
            await self._load_while_held()
            self.discard_copied()
            is_old = self._clock.monotonic() >= self.writer.served_at + LOADED_LIFETIME
            if self._readers and (is_old or self._has_all_replicas()):
                self._readers.clear()
            if self._stage is Stage.SERVING:
                self.folder.find()
                is_waiting = self.folder.awaited.is_waiting(self._clock.monotonic())
                is_waiting |= bool(self._replication.guarded.partitions)
                if self.folder.found or self.folder.needs_vote or is_waiting:
                    await self._query_others(is_late=True)
                    await self._send_found()
                    await self._find_peers(())

    def _apply_hold(self) -> None:
        """Reject calls and wake `_watch_folder` during a hold; accept them after it."""
        self._replication.hold_partitions(None if self._hold.is_active else frozenset())
        if self._hold.is_active:
            self._hold_began.set()
        else:
            self._held_since = math.inf

    async def _load_while_held(self) -> None:
        """Load the dumps that no process has locked, and wait for the members that load the others."""
        while self._hold.is_active:
            self._hold.begin_round()
            if self._stage is Stage.SERVING:
                self.folder.find()
            responses = await self._query_others(is_late=True)
            await self._send_found()
            members = {one.id: responses.get(one.id) for one in self._others()}
            members[self._replication.member] = self._progress()
            # List the dumps last, because a sibling writes its dump before it exits.
            dumps, remote = self.folder.other_names(), set(self._hold.awaited)
            has_timed_out = self._hold.advance(members, self._awake(), dumps=dumps)
            if has_timed_out:
                self._give_up_hold(remote)
                self._expect_late_dumps(self._config.tombstone_lifetime)
                _warn_of_missing_entries(dumps | remote)
            self._apply_hold()
            if self._hold.is_active:
                self._members_changed.clear()
                await wait_for_event(self._members_changed, self._poll_interval)

    def discard_copied(self) -> None:
        """Remove the loaded dumps once their entries are merged, and have as many replicas as possible.

        A lone member removes them when it starts serving. Its later changes exist nowhere else, so loading
        the old dump again after a crash would restore deleted keys.
        """
        if not self.folder.kept or self._stage is Stage.STARTING:
            return
        rows = self._replication.partitions.table.rows
        is_old = self._clock.monotonic() >= self.folder.kept[0][0] + LOADED_LIFETIME
        # After a pause of this member, the listed replicas may be empty until it has merged its entries.
        # Unlike `Repair.orphans`, this includes the partitions that the member is rejoining.
        is_merging = any(
            replica.entry_count and self._replication.member not in rows[partition].replicas
            for partition, replica in self._replication.replicas.items()
        )
        if is_old or (not is_merging and self._has_all_replicas()):
            self.folder.discard()

    def _has_all_replicas(self) -> bool:
        """Return whether every partition has as many replicas as the members allow."""
        table = self._replication.partitions.table
        possible = sum(one.holds_data for one in self._membership.members())
        wanted = min(self._replication.partitions.replica_count(), possible)
        return all(len(row.replicas) >= wanted for row in table.rows)

    # -- leave -------------------------------------------------------------------------------

    async def closing_members(self) -> dict[MemberId, StartProgress]:
        """Query the other data members, and return the responses of those that are about to leave."""
        others = self._others()
        responses = zip(others, await asyncio.gather(*map(self._query, others)), strict=True)
        return {one.id: response for one, response in responses if response and response.is_closing}

    async def until_starters_serve(self, deadline: float) -> None:
        """Wait for the members that have started together with this one.

        They rely on this member's shares until they see it serve with their table. A leave changes the
        table, so they would wait for these shares until `join_timeout`.
        """
        deadline = min(deadline, self.writer.served_at + STARTERS_TIMEOUT)
        while self._starters and self._clock.monotonic() < deadline:
            starters = [one for one in self._others() if one.id in self._starters]
            responses = await asyncio.gather(*map(self._query, starters))
            if not any(one is not None and one.stage is Stage.STARTING for one in responses):
                return
            await asyncio.sleep(PROGRESS_INTERVAL)

    def begin_leave(self) -> None:
        """Record that this member begins to leave: from now on other leavers may write dumps."""
        if self._opening is not None and self._opening.cancel() and not self._progress().was_last:
            self._await_dumps(self.folder.last_run)
        self._expect_folders()
        self._stage = Stage.MIGRATING
        if self.folder.path is not None:
            self._replication.partitions.expects_dumps = True
        self.writer.follow_table()

    async def write(self) -> int | None:
        """Stop serving and dump all replicas; return the number of entries, or None if no dump was written.

        Disk errors are only logged, because they must not prevent the shutdown.
        """
        if self.folder.path is None:
            return None
        self._stage = Stage.DUMPING
        self._replication.retire()
        until = self._clock.monotonic() + (0.0 if self.writer.is_urgent else PENDING_WRITES_TIMEOUT)
        while self._replication.unconfirmed and self._clock.monotonic() < until:  # noqa: ASYNC110
            await asyncio.sleep(PROGRESS_INTERVAL)
        for write in self._roll_back():
            write.fail(
                IndeterminateError("the owner stopped before its backups confirmed the write")
            )
        return await self._write(self._replication.replicas)

    def write_without_loop(self) -> None:
        """Dump all replicas after the event loop has stopped, without notifying any task or member."""
        self._replication.isolate()
        self._roll_back()
        if self._stage is Stage.STARTING and self._opening is None:
            self.folder.unlock()  # The found dumps stay, as in `give_up_start`.
        elif self._stage not in (Stage.MIGRATING, Stage.DUMPING):
            self.writer.measure()
            self._expect_folders()
            self.writer.follow_table()
        self._stage, self.writer.is_urgent = Stage.DUMPING, True
        run_at_once(self._write(self._replication.replicas))

    def _roll_back(self) -> list[PendingWrite]:
        """Roll back and return the unacknowledged writes, because a substitute may serve without them.

        A delete of an absent key leaves no tombstone, so such a write in a dump would restore the key.
        Merged entries stay, because their source may have seen them here and dropped its replica.
        """
        writes = [write for one in self._replication.owned.values() for write in one.roll_back()]
        self._invalidate_unfinished()  # Last, because a rollback can restore an intent.
        return writes

    async def write_after_migration(self) -> None:
        """Write a dump after a complete migration, so that the next start here waits for the other hosts.

        The dump is empty if another member stays. The last member writes one if its timestamps are ahead of
        the clock, to keep versions rising.
        """
        if self._start is not None:  # The successor may die before it serves, so the dumps stay.
            self.folder.unlock()
        others = self._others()
        is_last = all(member.leaving for member in others)
        is_ahead = wall_of(self._replication.hlc.last) > self._clock.wall()
        if is_last and is_ahead:
            await self.write()
        elif self.folder.path is not None:
            if not is_last:
                await self._write({})
            elif others or self.writer.this_run or self._config.peers or self._late_dumps_seconds():
                await self.write()
        self.folder.discard()

    async def _write(self, replicas: Mapping[int, PartitionReplica]) -> int | None:
        if self._start is not None and not self._has_entries():
            self.folder.unlock()  # This member has never served, so a new dump would claim too much.
            return 0
        self._give_up_hold(self._hold.awaited)
        history = self._history_after_stall() if self._history.is_known else self._early_history
        return await self.writer.write(replicas, history, self._stage)


def _warn_of_incomplete_start(seconds: float) -> None:
    """Log that a start has timed out."""
    logger.warning(
        "dumps.incomplete: entries of the last run may be missing, and no other host brought them"
        " within %.3g s; serving without them, so counters can restart. Raise join_timeout to wait"
        " longer. Other hosts join at their first call, unless they use SyncCache.start() or `async with`",
        seconds,
    )


def _warn_of_missing_entries(dumps: set[str]) -> None:
    """Log that a wait has timed out."""
    logger.warning(
        "dumps.reader_absent dumps=%s: serving although their entries may still be missing."
        " No member started on their host within join_timeout, a worker was paused, or a load or"
        " merge made no progress for join_timeout + leave_timeout",
        sorted(dumps),
    )
