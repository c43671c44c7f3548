"""Distributes the partition table, and runs the coordinator's work on the oldest member.

The pure rules are in `coordinator.py`. This shell does the I/O:

* Every member handles pushes and fetches, and notifies its subscribers of each adopted table.
* The coordinator runs `_round` after every change. It collects the tables that it has not seen, computes the
  next table, pushes it until every member confirms, and requests releases from owners.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import combinations
from typing import Final, NamedTuple, TypeVar

from cache.asyncio_cleanup import FutureWaiters, time_limit
from cache.clock import Clock
from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address, MemberId, parse_address
from cache.cluster.membership.members import Member, MemberState, quorum_count
from cache.cluster.membership.service import MembershipService
from cache.cluster.partitions.coordinator import Coordinator, count_unspread, elect
from cache.cluster.partitions.messages import (
    CaughtUp,
    CheckTable,
    Fenced,
    FetchTable,
    PushTable,
    Released,
    ReleasePartitions,
    TableChanges,
    TableId,
    TableRecord,
    TableReply,
    Unreachable,
)
from cache.cluster.partitions.stalls import Stalls, TableCheck
from cache.cluster.partitions.table import Table, TableVersion
from cache.cluster.scope import Scope
from cache.cluster.transport.rpc import Peer, RpcEndpoint
from cache.cluster.waiters import wait_for_event
from cache.cluster.wire.messages import Done
from cache.cluster.wire.registry import Reply
from cache.errors import CacheError
from cache.logs import GuardedLogger
from cache.metrics import Metrics
from cache.retries import Backoff

logger = GuardedLogger(__name__)

WERE_LEAVING: Final = ": their holders were leaving, so dumps may have the entries"
WERE_SILENT: Final = ": their entries return if a holder was only paused or cut off, or from a dump"

CALL_TIMEOUT: Final = 1.0
"""Timeout of one table request in seconds. Failed requests are retried."""

PUSH_TIMEOUTS: Final = Backoff(first=CALL_TIMEOUT, longest=30.0)
"""Seconds that a member has to confirm a table. They double, because retries would fill a narrow link."""

SHARE_TIMEOUT: Final = 0.25
"""Seconds that a leave waits for responses to its table. A stalled member reads the table when it resumes."""

RETRY_INTERVAL: Final = 0.1
"""Seconds between two attempts to reach a member that did not respond."""

VOTE_ATTEMPTS: Final = 3
"""Number of requests for a member's table before a merge.
The first request may time out on a connection attempt that began during the split.
"""

UPTIME_TIMEOUT: Final = 5.0
"""Minimum seconds for which a member that may be outlived waits for one that has run throughout."""

LONG_SEARCH_TIMEOUT: Final = 30.0
"""Replaces `SEARCH_TIMEOUT` if other hosts may have outlived the member, whose network may start late.
A short `tombstone_lifetime` shortens it, because the dumps of members that have just left expire meanwhile.
"""

SEARCH_TIMEOUT: Final = 3.0
"""Seconds after a stall in which a member may search for the successors of the members that it knew.
The wait until those count as dead uses up the same time.
"""

QUORUM_WARNING_INTERVAL: Final = 10.0
"""Seconds between two warnings of a start that waits for the member quorum."""

COORDINATOR_WARNING_INTERVAL: Final = 10.0
"""Seconds before each warning of a start that the coordinator delays."""

BATCH_INTERVAL: Final = 0.005
"""Seconds in which reports are gathered before the next table is computed."""

COMPARE_INTERVAL: Final = 1.0
"""Seconds between two comparisons of a member's table with the coordinator's."""

SPREAD_DELAY: Final = 60.0
"""Seconds for which replicas may share a host or be missing; see `Coordinator._place`."""

RELEASE_WAIT: Final = 0.5
"""Seconds for which the next table waits for releases, unless a member has joined or died."""

RELEASE_BATCH: Final = 64
"""Partitions handed over at once by one owner; bounds how many are briefly unserved."""

DECODED_MAX: Final = 4
"""Number of received tables that a member keeps, so that it neither requests nor decodes them again.
On an overloaded host, all members stall and query each other. Whole tables would cause the next stall.
"""

M = TypeVar("M", CaughtUp, Unreachable, Fenced)

TableListener = Callable[[Table, Table], None]
Releaser = Callable[[list[int]], Awaitable[list[int]]]


class _Fetched(NamedTuple):
    """The response of a member to `FetchTable`."""

    table: Table
    is_stalled: bool
    has_outlived: bool
    """Whether the responder may lack the tombstones of deletes that this member has missed."""
    had_write_outage: bool
    awaits_entries: bool
    awaited_siblings: tuple[Address, ...]

    @property
    def is_serving(self) -> bool:
        return not (self.is_stalled or self.awaits_entries)


class PartitionService:
    """Holds the current partition table. On the coordinator, it also publishes the next one."""

    def __init__(
        self,
        *,
        config: ClusterConfig,
        membership: MembershipService,
        rpc: RpcEndpoint,
        clock: Clock,
        metrics: Metrics,
        scope: Scope,
    ) -> None:
        self._config = config
        self._membership = membership
        self._rpc = rpc
        self._scope = scope
        self._me = membership.local().id
        self._coordinator = Coordinator(
            self._me, partition_count=config.partition_count, replica_count=config.replica_count
        )
        self._coordinator.may_defer_backups = config.defer_backups
        self.lost: dict[int, int] = {}
        """Partitions that lost all replicas, also on the other side of a split, with the table version."""
        self.just_lost: list[int] = []
        """Partitions whose last replicas the latest table has given up."""
        self.expects_dumps = False
        """Whether this member starts or leaves with dumps. Then only the start shows what was lost."""
        self.awaits_entries = False
        """See `TableReply.awaits_entries`."""
        self.awaited_siblings: tuple[Address, ...] = ()
        """See `TableReply.awaited_siblings`."""
        self.safe_stall: Callable[[], float] = lambda: math.inf
        """Returns `TableReply.safe_stall`."""
        self.stalls = Stalls(config, clock.monotonic)
        self._listeners: list[TableListener] = []
        self._releaser: Releaser | None = None
        self._wake = asyncio.Event()
        self._adopted = asyncio.Event()
        self._seen: dict[MemberId, None] = {}
        self._confirmed: dict[MemberId, Table] = {}
        self._pushing: dict[MemberId, None] = {}
        self._updates = _TableUpdates()
        self._decoded: dict[TableId, Table] = {}
        self._releasing: dict[MemberId, None] = {}
        self._spreading: asyncio.Task[None] | None = None
        self._spread_due: float | None = None
        """The instant at which a deferred spread must begin. None while the replicas are spread."""
        self._refreshing: FutureWaiters[None] | None = None
        self._tables_adopted = metrics.counter("partitions.tables_adopted")
        self._partitions_lost = metrics.counter("partitions.lost")
        self._forks_merged = metrics.counter("partitions.forks_merged")
        rpc.register(PushTable, self._on_push)
        rpc.register(TableChanges, self._on_push)
        rpc.register(FetchTable, self._on_fetch)
        rpc.register(CaughtUp, self._on_caught_up)
        rpc.register(Unreachable, self._on_unreachable)
        rpc.register(ReleasePartitions, self._on_release)
        rpc.register(CheckTable, self._on_check)
        rpc.register(Fenced, self._on_fenced)

    @property
    def table(self) -> Table:
        """The table that this member uses."""
        return self._coordinator.table

    def subscribe(self, listener: TableListener) -> None:
        """Call `listener(old, new)` after each adopted table."""
        self._listeners.append(listener)

    def set_releaser(self, releaser: Releaser) -> None:
        """Set the function that stops serving partitions and returns those that are ready to move."""
        self._releaser = releaser

    def set_fill_gauge(self, measure_fill: Callable[[], float]) -> None:
        """Set `Coordinator.measure_fill`."""
        self._coordinator.measure_fill = measure_fill

    def start(self) -> None:
        """Start following the coordinator, and coordinate whenever this member is elected."""
        self._membership.subscribe(self._wake.set)
        self._wake.set()
        self._scope.spawn(self._coordinate(), name="coordinate")
        self._scope.spawn(self._compare_with_coordinator(), name="compare_tables")

    def found(self) -> None:
        """Become the owner of every partition, because only this member has loaded the dumps.

        Members that joined during the load receive their replicas from this one, like any later member.
        """
        old = self.table
        if self._coordinator.advance([self._membership.local()]).table is not None:
            self._announce(old)

    async def wait_ready(self, *, awaits_quorum: bool) -> None:
        """Wait until this member has a table that lists it. See `_is_minority` for a long wait.

        Args:
            awaits_quorum: False ends the wait without such a table if the cluster is below its quorum.
        """
        quorum, warn_at = self._config.member_quorum, 0.0
        now = asyncio.get_running_loop().time
        check_at = now() + COORDINATOR_WARNING_INTERVAL
        while self._me not in self.table.addresses:
            self._adopted.clear()
            if not await wait_for_event(self._adopted, RETRY_INTERVAL):
                count = quorum_count(self._membership.members())
                if count < quorum and not awaits_quorum:
                    return
                if count < quorum and now() >= warn_at:
                    warn_at = now() + QUORUM_WARNING_INTERVAL
                    logger.warning(
                        "node.awaits_quorum members=%d member_quorum=%d: a cluster that has lost members"
                        " adds none until it has its quorum again; start the others now, or stop"
                        " all members and start them with a lower member_quorum",
                        count,
                        quorum,
                    )
                await self.refresh()
                if now() >= check_at and self._me not in self.table.addresses:
                    check_at = now() + COORDINATOR_WARNING_INTERVAL
                    await self._warn_about_coordinator()

    async def _warn_about_coordinator(self) -> None:
        """Log a warning if the coordinator does not respond to a request, or seems to lack its quorum.

        A member without free file descriptors accepts no connection. It still gossips, so it stays the
        coordinator.
        """
        member = self._membership.member(self.coordinator_id())
        if member is None or member.id == self._me:
            return
        try:
            await self._rpc.call(member.address, FetchTable(), timeout=CALL_TIMEOUT)
        except CacheError as error:
            logger.warning(
                "node.awaits_coordinator coordinator=%s error=%s: this start waits until it responds;"
                " check that it has free file descriptors and can be reached, or restart it",
                member.id,
                error,
            )
            return
        members = self._membership.members()
        count, quorum = quorum_count(members), self._config.member_quorum
        if count >= quorum and self._has_lost_members(members):
            logger.warning(
                "node.awaits_quorum members=%d member_quorum=%d: the cluster has lost members, and its"
                " coordinator %s may have a higher member_quorum; start the others now, or stop all"
                " members and start them with the lower setting",
                *(count, quorum, member.id),
            )

    def coordinator_id(self) -> MemberId:
        """Return the member that publishes tables, see `elect`."""
        elected = elect(self._membership.members())
        return self._me if elected is None else elected.id  # None once this one left.

    def is_in_view(self, member: MemberId) -> bool:
        """Return whether `member` is live in this member's view, whatever the table says."""
        return any(one.id == member for one in self._membership.members())

    def has_seen_failure(self, since: float) -> bool:
        """Return whether this member has resumed from a stall or seen a failure after an instant."""
        return max(self.stalls.checked_at, self._membership.failure_noted_at) > since

    def replica_count(self) -> int:
        """Return the coordinator's `replica_count`. This member's own may differ during a deploy."""
        elected = elect(self._membership.members())
        return self._config.replica_count if elected is None else elected.replica_count

    def unsettled(self) -> int:
        """Count the partitions that still have to move. Only the coordinator knows all of them."""
        is_coordinator = self.coordinator_id() == self._me
        return self._coordinator.unsettled() if is_coordinator else self._count_unspread()

    def _count_unspread(self) -> int:
        return count_unspread(self.table, self._membership.members(), self.replica_count())

    # -- reports from owners -----------------------------------------------------------------

    async def report_caught_up(self, pairs: list[tuple[int, MemberId]]) -> None:
        """Report complete joining replicas to the coordinator. The caller repeats a lost report."""
        records = [(partition, str(member)) for partition, member in pairs]
        await self._report(CaughtUp(id=self._table_id(), pairs=records), self._on_caught_up)

    async def report_unreachable(self, replica: MemberId, partitions: list[int]) -> None:
        """Request the removal of the backup on `replica`, so that writes need not wait for it."""
        message = Unreachable(id=self._table_id(), replica=replica, partitions=partitions)
        await self._report(message, self._on_unreachable)

    async def report_fenced(self, partitions: list[int]) -> None:
        """Request a later epoch for partitions that the table assigns to this member."""
        await self._report(Fenced(id=self._table_id(), partitions=partitions), self._on_fenced)

    async def _report(self, message: M, handler: Callable[[M, Peer], Reply]) -> None:
        member = self._membership.member(self.coordinator_id())
        if self.coordinator_id() == self._me:
            handler(message, Peer(self._me, None))
        elif member is not None:
            try:
                await self._rpc.call(member.address, message, timeout=CALL_TIMEOUT)
            except CacheError as error:
                logger.debug("partitions.report_failed coordinator=%s error=%s", member.id, error)

    # -- handlers ----------------------------------------------------------------------------

    def _on_push(self, message: PushTable | TableChanges, peer: Peer) -> Reply:
        mine = self.table
        if isinstance(message, PushTable):
            table = self._decode(message.table)
        elif message.base == self._table_id():
            table = mine.with_changes(message)
        else:
            return TableReply(message.table.id == self._table_id(), self._table_id(), None)
        if table.id != mine.id and table.descends_from(mine.id) and not self._is_dubious(table):
            self._adopt(table)
        accepted = self.table.id == table.id
        own_record = None if accepted else self._updates.record(self.table)
        return TableReply(accepted, self._table_id(), own_record)

    def _is_dubious(self, table: Table) -> bool:
        """Return whether a coordinator that is suspect or dead here has removed a live member.

        Adopting such a table could lose acknowledged writes through a single failure:

        1. The coordinator can send but not receive, so it declares a healthy backup dead.
        2. The others declare the coordinator dead. Its partitions now have no listed replica.
        3. Their new owners serve them empty, and a counter restarts.

        A healthy coordinator refutes the suspicion, and repeats its push.
        """
        sender = self._membership.member(table.id.coordinator)
        if sender is None or sender.state in (MemberState.ALIVE, MemberState.LEFT):
            return False
        removed = self.table.addresses.keys() - table.addresses.keys()
        return any(member.id in removed for member in self._membership.members())

    def _on_fetch(self, message: FetchTable, peer: Peer) -> Reply:
        record = None if self._table_id() in message.known else self._updates.record(self.table)
        return TableReply(
            not self.stalls.is_stalled,
            self._table_id(),
            record,
            self.stalls.uptime,
            self.awaits_entries,
            self.awaited_siblings,
            math.inf if self.stalls.is_stalled else self.safe_stall(),
            self.stalls.had_write_outage,
        )

    def _on_caught_up(self, message: CaughtUp, peer: Peer) -> Reply:
        pairs = [
            (partition, MemberId(member))
            for partition, member in message.pairs
            if 0 <= partition < self._config.partition_count
            and self.table.rows[partition].owner == peer.member
        ]
        by = TableVersion(message.id.version, MemberId(message.id.coordinator))
        self._coordinator.caught_up(pairs, by)
        self._wake.set()
        return Done()

    def _on_unreachable(self, message: Unreachable, peer: Peer) -> Reply:
        partitions = self._owned_by(peer.member, message.partitions)
        self._coordinator.strike(partitions, MemberId(message.replica))
        self._wake.set()
        return Done()

    def _on_fenced(self, message: Fenced, peer: Peer) -> Reply:
        if message.id == self._table_id():  # Otherwise the sender must update its table first.
            self._coordinator.renew(self._owned_by(peer.member, message.partitions))
            self._wake.set()
        return Done()

    def _owned_by(self, owner: MemberId | None, partitions: list[int]) -> list[int]:
        count = self._config.partition_count
        return [p for p in partitions if 0 <= p < count and self.table.rows[p].owner == owner]

    def _on_check(self, message: CheckTable, peer: Peer) -> Reply:
        theirs = TableVersion(message.id.version, MemberId(message.id.coordinator))
        if theirs != self.table.id and peer.member is not None:
            self._confirmed.pop(peer.member, None)
            if not self.table.descends_from(theirs):
                self._seen.pop(peer.member, None)  # Fetch it: it may be another branch.
            self._wake.set()
        accepted = theirs == self.table.id
        return TableReply(accepted=accepted, id=self._table_id(), table=None)

    async def _on_release(self, message: ReleasePartitions, peer: Peer) -> Reply:
        if message.id != self._table_id() or self._releaser is None:
            return Released(partitions=[])
        count = self._config.partition_count
        valid = [partition for partition in message.partitions if 0 <= partition < count]
        return Released(partitions=await self._releaser(valid))

    def _table_id(self) -> TableId:
        return TableId(version=self.table.id.version, coordinator=self.table.id.coordinator)

    def _known_tables(self) -> dict[TableId, Table]:
        return {**self._decoded, self._table_id(): self.table}

    def _decode(self, record: TableRecord) -> Table:
        """Return the table of `record`, and keep it; see `DECODED_MAX`."""
        if (table := self._known_tables().get(record.id)) is None:
            table = self._decoded[record.id] = Table.from_record(
                record, self._config.partition_count
            )
            if len(self._decoded) > DECODED_MAX:
                del self._decoded[next(iter(self._decoded))]
        return table

    # -- adopting ----------------------------------------------------------------------------

    def _adopt(self, table: Table) -> None:
        old = self.table
        self._coordinator.adopt(table)
        self._announce(old)
        self._wake.set()  # If this member coordinates, it continues from this table.

    def _announce(self, old: Table) -> None:
        self._follow_spread()
        new = self.table
        self._tables_adopted.add()
        if old.id.version:  # A member that just joined did not witness what was lost before.
            self._note_losses(old, new)
        logger.debug(
            "partitions.table version=%d coordinator=%s", new.id.version, new.id.coordinator
        )
        for listener in self._listeners:
            listener(old, new)
        self._adopted.set()

    def _note_losses(self, old: Table, new: Table) -> None:
        """Log and count the partitions that lost all replicas. Every member does this."""
        marked = [p for p in new.changed_since(old) if new.rows[p].lost > old.rows[p].lost]
        self.lost.update((partition, new.rows[partition].lost) for partition in marked)
        # After a split, a table also marks the losses of the other side, whose holders are on this one.
        # Such a table may not list this member, and neither may the one before it.
        here = new.addresses if self._me in new.addresses else old.addresses
        lost = [p for p in marked if not any(holder in here for holder in old.rows[p].replicas)]
        self.just_lost = lost
        if lost:
            self._partitions_lost.add(len(lost))
            # A member that left gracefully has logged the fate of its entries, which may be in a dump.
            holders = dict.fromkeys(holder for p in lost for holder in old.rows[p].replicas)
            known = filter(None, map(self._membership.member, holders))
            were_leaving = all(one.leaving for one in known)
            hint = WERE_LEAVING if were_leaving else WERE_SILENT
            is_quiet = self.expects_dumps or all(map(self.has_left, holders))
            if not self._config.data:  # It cannot know of dumps, so the data members report.
                is_quiet |= were_leaving or any(
                    one.holds_data for one in self._membership.members()
                )
            level = logging.DEBUG if is_quiet else logging.WARNING
            logger.log(
                level, "partitions.lost count=%d partitions=%s%s", len(lost), lost[:16], hint
            )

    def has_left(self, member: MemberId) -> bool:
        """Return whether a member has left or is leaving. A table can arrive before the leave message."""
        known = self._membership.member(member)
        if known is None:
            return True  # It was gone before this member joined; those who saw it die have warned.
        return known.state is MemberState.LEFT or (known.live and known.leaving)

    def may_be_cut_off(self, member: MemberId) -> bool:
        """Return whether a member that a table has dropped may still run, on the other side of a split."""
        return not self._membership.has_ended(member)

    async def share_table(self) -> None:
        """Send this member's table to the other leaving members, because no coordinator stays to do that.

        A stalled member could otherwise miss that it is no longer a backup, outlast the others, and flush
        its outdated write-behind queue over their later writes.
        """
        others = [one for one in self._membership.members() if one.id != self._me and one.leaving]
        # Send the whole table. A stalled member reads the unconfirmed pushes first, and would then reject
        # the changes since its last confirmed table.
        self._confirmed.clear()
        with suppress(TimeoutError):
            async with time_limit(SHARE_TIMEOUT):
                await asyncio.gather(*map(self._push_once, others))

    async def deliver_table(self, recipients: Collection[MemberId], timeout: float) -> None:
        """Send the table to those of `recipients` that are live. Wait until each has responded or is gone."""

        async def deliver(member: Member) -> None:
            with suppress(CacheError):
                message = self._updates.message(self.table, None)
                await self._rpc.call(member.address, message, timeout=timeout)

        await asyncio.gather(
            *(deliver(one) for one in self._membership.members() if one.id in recipients)
        )

    async def refresh(self) -> None:
        """Fetch the coordinator's table. Concurrent callers share one request."""
        if self._refreshing is not None:
            await self._refreshing.wait()
            return
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._refreshing = FutureWaiters(done)
        try:
            await self._refresh()
        finally:
            self._refreshing = None
            if not done.get_loop().is_closed():  # The garbage collector may end this call.
                done.set_result(None)

    async def _refresh(self) -> None:
        member = self._membership.member(self.coordinator_id())
        if member is None or member.id == self._me:
            return
        fetched = await self._fetch(member)
        if fetched is not None and fetched.table.id != self.table.id:
            if fetched.table.descends_from(self.table.id):
                self._adopt(fetched.table)

    async def confirm(self, timeout: float) -> bool:
        """Check with the coordinator that this table is current, and adopt a newer one.

        Returns:
            Whether this member now uses a table that was current at some instant during the call.
        """
        member = self._membership.member(self.coordinator_id())
        if member is None or member.id == self._me:
            return member is not None and self.table.id.coordinator == self._me
        try:
            async with time_limit(timeout):
                request = CheckTable(id=self._table_id())
                response = await self._rpc.call(member.address, request, timeout=timeout)
                assert isinstance(response, TableReply)
                if response.id.coordinator != member.id:
                    return False  # A new coordinator, which does not know all tables yet.
                if response.id != self._table_id():
                    await self._refresh()
        except (CacheError, TimeoutError) as error:
            logger.debug("partitions.confirm_failed coordinator=%s error=%s", member.id, error)
            return False
        return (
            self.table.id.coordinator == member.id and self.table.id.version >= response.id.version
        )

    async def _fetch(self, member: Member, timeout: float = CALL_TIMEOUT) -> _Fetched | None:
        try:
            known = self._known_tables()
            request = FetchTable(tuple(known))
            response = await self._rpc.call(member.address, request, timeout=timeout)
            assert isinstance(response, TableReply)
            if (table := known.get(response.id)) is None:
                if response.table is None:
                    return None
                table = self._decode(response.table)
            return _Fetched(
                table,
                is_stalled=not response.accepted,
                has_outlived=self.stalls.is_outlived_by(response.uptime, response.safe_stall),
                had_write_outage=response.had_write_outage,
                awaits_entries=response.awaits_entries,
                awaited_siblings=response.awaited_siblings,
            )
        except CacheError as error:
            logger.debug("partitions.fetch_failed member=%s error=%s", member.id, error)
            return None

    async def revalidate(self, before: Table) -> TableCheck:
        """Bring the table up to date after a stall. `before` is a table from just before the stall.

        If all known members are gone, search for others, which may have replaced them during the stall.
        After a long stall, a member that was alone searches, too, because others may have started without it.
        """
        now, may_be_outlived = asyncio.get_running_loop().time, self.stalls.may_be_outlived
        known = self._membership.other_addresses()
        hosts = {parse_address(one.address)[0] for one in self._membership.members()}
        awaits_network = may_be_outlived and len(hosts) > 1
        longest = (
            min(LONG_SEARCH_TIMEOUT, self.stalls.outliving_seconds / 2) if awaits_network else 0.0
        )
        search_until = now() + max(SEARCH_TIMEOUT, longest)
        # `before` may lack a member that joined just before the stall.
        holders = (_holders(before) | _holders(self.table)) - {self._me}
        addresses = {**before.addresses, **self.table.addresses}
        responses: dict[MemberId, _Fetched] = {}
        tables: dict[Address, Table] = {}
        own_tables: list[Table] = []
        awaited: set[Address] = set()
        had_write_outage = False

        def note_response(member: Member, fetched: _Fetched) -> None:
            nonlocal had_write_outage
            had_write_outage |= fetched.had_write_outage and member.holds_data
            awaited.update(fetched.awaited_siblings)
            # Only the first response counts, because a stalled member may end its own check meanwhile.
            if member.holds_data and member.id not in responses:
                responses[member.id], tables[member.address] = fetched, fetched.table
                own_tables.append(self.table)

        check = partial(self._check_with_members, note_response, may_be_outlived=may_be_outlived)
        is_outlived = await check()
        while (known or may_be_outlived) and not self._membership.other_addresses():
            with suppress(TimeoutError):
                async with time_limit(search_until - now()):
                    await self._membership.meet_peers(known)
                    if awaits_network:
                        await asyncio.sleep(RETRY_INTERVAL)
            is_outlived = await check()
            if not awaits_network or now() >= search_until:
                break
        serving = {member for member, one in responses.items() if one.is_serving}
        distinct = {table.id: table for table in (*own_tables, *tables.values())}.values()
        has_fork = any(_are_forks(*pair) for pair in combinations(distinct, 2))
        return TableCheck(
            is_outlived=is_outlived,
            had_write_outage=had_write_outage,
            version_before=before.id.version,
            same_branch=[] if has_fork else list(tables),
            awaited_by_others=awaited,
            has_serving_responder=bool(serving),
            has_silent_holder=serving.isdisjoint(holders) and not holders.issubset(responses),
            silent=[at for one, at in addresses.items() if one in holders and one not in responses],
        )

    async def _check_with_members(
        self, on_response: Callable[[Member, _Fetched], None], *, may_be_outlived: bool
    ) -> bool:
        """Request the table of every member, absorb the responses, and return whether this one is outlived.

        Waits until all others have responded or count as dead, because a missing response proves nothing. The
        member that would coordinate without this one suffices, unless it has stalled, too, or nobody serves.
        Any other member may have missed the same tables, so it suffices only after `operation_timeout`. Until
        then, a member that `may_be_outlived` also waits for a response that says so, because a restarted
        member may respond first.

        No request waits for another, and each response counts until the end. Members that stall in turns
        would otherwise wait for each other whenever they run, and never serve.
        """
        limit, now = self._config.operation_timeout, asyncio.get_running_loop().time
        deadline = now() + (max(limit, UPTIME_TIMEOUT) if may_be_outlived else limit)
        fetched: dict[MemberId, _Fetched] = {}
        fetching: dict[MemberId, asyncio.Task[None]] = {}

        async def fetch(member: Member, timeout: float) -> None:
            if (one := await self._fetch(member, timeout)) is not None:
                fetched[member.id] = one
                on_response(member, one)

        def vouches(member: Member | None) -> bool:
            return member is not None and member.id in fetched and not fetched[member.id].is_stalled

        def is_outlived() -> bool:
            return may_be_outlived and any(one.has_outlived for one in fetched.values())

        while others := [one for one in self._membership.members() if one.id != self._me]:
            for member in others:
                last = fetching.get(member.id)
                if last is None or (last.done() and not vouches(member)):
                    timeout = CALL_TIMEOUT if last is None or fetched else limit
                    fetching[member.id] = self._scope.spawn(
                        fetch(member, timeout), name="fetch_table"
                    )
            await asyncio.wait(fetching.values(), timeout=RETRY_INTERVAL)
            # Members may have joined meanwhile. One that is left out could pass for a substitute.
            ids = {one.id for one in (*others, *self._membership.members())} - {self._me}
            is_complete = ids <= fetched.keys()
            is_any_serving = any(one.is_serving for one in fetched.values())
            is_vouched = (
                vouches(elect(others)) and is_any_serving and (is_outlived() or not may_be_outlived)
            )
            if is_complete or is_vouched or (fetched and now() >= deadline):
                break
            await asyncio.sleep(RETRY_INTERVAL)
        self._take_in(list(fetched.values()))
        return is_outlived()

    async def _fetch_all(self, members: Iterable[Member], *, attempts: int = 1) -> list[_Fetched]:
        async def fetch(member: Member) -> _Fetched | None:
            for _ in range(attempts):
                fetched = await self._fetch(member)
                if fetched is not None or not self.is_in_view(member.id):
                    return fetched
            return None

        return [one for one in await asyncio.gather(*map(fetch, members)) if one is not None]

    def _take_in(self, fetched: Sequence[_Fetched]) -> None:
        """Absorb the tables of other members. Between two branches, prefer the one that more members use.

        A stalled member has no vote. Others may have served without it, and it has served nothing, even if it
        has published tables since. If some of the others serve, it counts only their votes.
        A member that may lack entries itself counts the stalled ones, because they may have those.
        """
        tables = [one.table for one in fetched]
        serving = [one.table for one in fetched if one.is_serving]
        awake = [one.table for one in fetched if not one.is_stalled]
        if self.stalls.is_stalled:
            voters = serving or tables
        elif self.awaits_entries:
            voters = [*tables, self.table]
        else:
            voters = [*awake, self.table]
        used = Counter(table.id for table in voters)
        by_id = {table.id: table for table in (*tables, self.table)}

        def votes(table: Table) -> int:
            return sum(count for one, count in used.items() if not _are_forks(by_id[one], table))

        like_mine = [table for table in tables if table.descends_from(self.table.id)]
        forks = [table for table in tables if _are_forks(table, self.table)]
        for table in (*like_mine, *forks):
            if not (self.stalls.is_stalled and self._needs_merge(table)):
                self._absorb(table, lead=votes(table) - votes(self.table))
            self._wake.set()

    def _needs_merge(self, other: Table) -> bool:
        """Return whether adopting `other` would hide the writes of this member's branch.

        1. This member replaces a paused coordinator, acknowledges writes, and stalls.
        2. The former coordinator resumes, and publishes a table that still lists this member as a backup.
        3. This member adopts it. Nobody sees a split, so the owners serve their old entries.
        """
        return (
            _are_forks(other, self.table)
            and other.id.coordinator not in self.table.addresses
            and any(self._me in row.replicas for row in other.rows)
        )

    async def _compare_with_coordinator(self) -> None:
        """Periodically send the id of this member's table to the coordinator.

        A coordinator that was stalled or cut off does not know that others published tables without it.
        """
        while True:
            await asyncio.sleep(COMPARE_INTERVAL)
            await self._compare()

    async def _compare(self) -> None:
        member = self._membership.member(self.coordinator_id())
        if member is not None and member.id != self._me:
            try:
                request = CheckTable(id=self._table_id())
                await self._rpc.call(member.address, request, timeout=CALL_TIMEOUT)
            except CacheError as error:
                logger.debug("partitions.check_failed coordinator=%s error=%s", member.id, error)

    # -- coordinating ------------------------------------------------------------------------

    async def _coordinate(self) -> None:
        while True:
            await self._wake.wait()
            if len(self._membership.members()) > 1:  # Else there is nobody to wait for.
                await self._gather_reports()
            self._wake.clear()
            if self.coordinator_id() == self._me:
                await self._round()
            else:
                self._seen.clear()
                self._confirmed.clear()
                if self.table.id.coordinator != self.coordinator_id():
                    # The coordinator is new, or has returned and missed the tables of its substitute.
                    self._scope.spawn(self._compare(), name="compare_tables_now")

    async def _gather_reports(self) -> None:
        """Wait for further reports, and for releases under way, because a new table would cancel them."""
        for _ in range(round(RELEASE_WAIT / BATCH_INTERVAL)):
            await asyncio.sleep(BATCH_INTERVAL)
            live = {member.id for member in self._membership.members()}
            if not self._releasing or live != self.table.addresses.keys():
                return

    async def _round(self) -> None:
        if not self.stalls.may_be_outlived:  # Its own table must not count when branches meet.
            await self._collect(self._membership.members())
        members = self._membership.members()
        if self.coordinator_id() != self._me or self._is_minority(members):
            return
        if self._must_defer_table(members):
            await asyncio.sleep(RETRY_INTERVAL)
            self._wake.set()
            return
        old = self.table
        plan = self._coordinator.advance(members)
        if plan.table is not None:
            self._announce(old)
        self._push_to_all(members)
        self._limit_deferral()
        for owner, partitions in plan.releases.items():
            if owner not in self._releasing:
                self._releasing[owner] = None
                self._scope.spawn(
                    self._release(owner, partitions[:RELEASE_BATCH]), name=f"release.{owner}"
                )

    def _limit_deferral(self) -> None:
        """Start or cancel the timer of a deferred spread."""
        if self._coordinator.deferred_spread is None:
            if self._spreading is not None:
                self._spreading.cancel()
            self._spreading = None
        elif self._spreading is None or self._spreading.done():
            self._spreading = self._scope.spawn(self._spread_later(), name="spread_later")

    def _follow_spread(self) -> None:
        """Record when a deferral must end. Every member does so, because it may become the coordinator."""
        if not self._count_unspread():
            self._spread_due = None
        elif self._spread_due is None:
            self._spread_due = asyncio.get_running_loop().time() + SPREAD_DELAY

    async def _spread_later(self) -> None:
        logger.info(
            "partitions.spread_deferred: replicas are missing or share a host, to avoid evictions"
        )
        now = asyncio.get_running_loop().time()
        await asyncio.sleep(
            SPREAD_DELAY if self._spread_due is None else max(0, self._spread_due - now)
        )
        if self.coordinator_id() == self._me and self._coordinator.spread_now():
            logger.warning(
                "partitions.uneven_hosts: entries may be evicted, because the cluster, a host or a zone"
                " still has too few members for its replicas. Start the other workers, or raise the limits"
            )
            self._wake.set()

    def _must_defer_table(self, members: list[Member]) -> bool:
        """Return whether a new table could replace the entries of members that do not respond yet."""
        if self.stalls.may_be_outlived:
            return True  # A new epoch would let this member copy deleted keys to the others.
        return self.stalls.is_stalled and len(members) == 1  # `revalidate` may still find others.

    def _is_minority(self, members: list[Member]) -> bool:
        """Return whether the cluster has lost members and is below its quorum. Nothing may move then."""
        is_below = quorum_count(members) < self._config.member_quorum
        return is_below and self._has_lost_members(members)

    def _has_lost_members(self, members: list[Member]) -> bool:
        """Return whether the table lists a member that is not among `members`."""
        live = {member.id: None for member in members}
        return any(member not in live for member in self.table.addresses)

    async def _collect(self, members: list[Member]) -> None:
        """Fetch the tables of the members that this one has not queried since it became coordinator."""
        queried = [one for one in members if one.id != self._me and one.id not in self._seen]
        fetched = await self._fetch_all(queried)
        if sides := [one.table for one in fetched if self._is_of_other_side(one.table)]:
            await self._meet_members_of(sides)
            members = self._membership.members()
            queried = [one for one in members if one.id != self._me]
            fetched = await self._fetch_all(queried, attempts=VOTE_ATTEMPTS) or fetched
        self._seen.update(dict.fromkeys(member.id for member in queried))
        self._take_in(fetched)
        live = {member.id: None for member in members}
        for gone in [member for member in self._seen if member not in live]:
            del self._seen[gone]
            self._confirmed.pop(gone, None)

    def _is_of_other_side(self, table: Table) -> bool:
        """Return whether the members of `table` have continued without this one."""
        mine = self.table
        if mine.descends_from(table.id):
            return False
        has_dropped_me = self._me in mine.addresses and self._me not in table.addresses
        return has_dropped_me or not table.descends_from(mine.id)

    async def _meet_members_of(self, tables: Sequence[Table]) -> None:
        """Bring the members of `tables` into this member's view, as far as they respond in time.

        The other side of a split returns one member at a time. Its first member alone would lose the vote
        between the branches, and the next table would drop the others with their entries.
        """
        live = {member.id for member in self._membership.members()}
        absent = {
            at: None for one in tables for id_, at in one.addresses.items() if id_ not in live
        }
        absent.pop(self._membership.local().address, None)
        with suppress(TimeoutError):
            async with time_limit(CALL_TIMEOUT):
                await self._membership.meet(list(absent))  # They learn that they count as dead.
                await self._membership.meet(list(absent))  # Their lists refute that.

    def _absorb(self, table: Table, *, lead: int) -> None:
        old = self.table
        live = [member.id for member in self._membership.members()]
        if not self._coordinator.absorb(table, live, lead=lead):
            return
        if not table.descends_from(old.id):
            self._forks_merged.add()
            logger.info("partitions.fork_merged mine=%s theirs=%s", old.id, table.id)
        if self.table.id != old.id:
            self._announce(old)

    def _push_to_all(self, members: list[Member]) -> None:
        for member in members:
            behind = self._confirmed.get(member.id) is not self.table
            if behind and member.id != self._me and member.id not in self._pushing:
                self._pushing[member.id] = None
                self._scope.spawn(self._push(member), name=f"push.{member.id}")

    async def _push(self, member: Member) -> None:
        attempt = 1
        try:
            while self._confirmed.get(member.id) is not self.table:
                current = self._membership.member(member.id)
                if current is None or self.coordinator_id() != self._me:
                    return
                if not self.is_in_view(member.id):
                    return
                if await self._push_once(current, PUSH_TIMEOUTS.pause(attempt)):
                    attempt = 1
                else:
                    attempt += 1
                    await asyncio.sleep(RETRY_INTERVAL)
        finally:
            self._pushing.pop(member.id, None)

    async def _push_once(self, member: Member, timeout: float = CALL_TIMEOUT) -> bool:
        """Send the table to a member: only the changes if its current table is known, otherwise all."""
        table, base = self.table, self._confirmed.get(member.id)
        message = self._updates.message(table, base)
        try:
            response = await self._rpc.call(member.address, message, timeout=timeout)
        except CacheError as error:
            logger.debug("partitions.push_failed member=%s error=%s", member.id, error)
            return False
        assert isinstance(response, TableReply)
        if response.accepted:
            self._confirmed[member.id] = table
            return True
        if response.table is not None:  # A fork. The next round fetches every member's table.
            self._seen.clear()
            self._wake.set()
        self._confirmed.pop(member.id, None)
        return base is not None and await self._push_once(member, timeout)

    async def _release(self, owner: MemberId, partitions: list[int]) -> None:
        table = self.table
        try:
            released = await self._release_once(owner, partitions)
        except CacheError as error:
            logger.debug("partitions.release_failed owner=%s error=%s", owner, error)
            released = []
        finally:
            self._releasing.pop(owner, None)
        if not released:
            await asyncio.sleep(RETRY_INTERVAL)
        elif self.table.id == table.id:  # With a newer table, the owner serves again.
            self._coordinator.released(owner, released)
        self._wake.set()

    async def _release_once(self, owner: MemberId, partitions: list[int]) -> list[int]:
        if owner == self._me:
            return await self._releaser(partitions) if self._releaser is not None else []
        member = self._membership.member(owner)
        if member is None:
            return []
        table = self.table
        if self._confirmed.get(owner) is not table and not await self._push_once(member):
            return []
        if self.table.id != table.id:
            # `_release` would discard the response, and the owner would wait for a table that may not come.
            return []
        message = ReleasePartitions(id=self._table_id(), partitions=partitions)
        response = await self._rpc.call(member.address, message, timeout=2 * CALL_TIMEOUT)
        assert isinstance(response, Released)
        return response.partitions


class _TableUpdates:
    """Caches the messages that update members to the latest table, one for each previous table."""

    def __init__(self) -> None:
        self._target: Table | None = None
        self._made: dict[TableVersion | None, PushTable | TableChanges] = {}

    def message(self, table: Table, base: Table | None) -> PushTable | TableChanges:
        """Return the changes from `base` to `table`, or the whole table if `base` is None."""
        if self._target is not table:
            self._target = table
            self._made.clear()
        known = None if base is None else base.id
        message = self._made.get(known)
        if message is None:
            message = PushTable(table.to_record()) if base is None else table.changes_record(base)
            self._made[known] = message
        return message

    def record(self, table: Table) -> TableRecord:
        """Return the wire form of the whole `table`."""
        return self.message(table, None).table


def _holders(table: Table) -> set[MemberId]:
    """Return the members that hold a partition."""
    return table.addresses.keys() & {one for row in table.rows for one in row.holders}


def _are_forks(one: Table, other: Table) -> bool:
    """Return whether two tables lie on different branches."""
    return not one.descends_from(other.id) and not other.descends_from(one.id)
