"""A client's view of the cluster: the partition table, and the connections to members.

Members do not track clients, so a client long-polls for the next table, and also requests one when a call
fails. It queries members from its last table, its settings or its discovery. A client therefore survives the
replacement of all members that it started with.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from random import Random
from typing import Final

from cache.asyncio_cleanup import FutureWaiters
from cache.clock import Clock
from cache.cluster.client.following import follow
from cache.cluster.client.messages import ClusterView, FetchView
from cache.cluster.discovery.finder import Finder
from cache.cluster.ids import Address, MemberId
from cache.cluster.loop_guard import LoopGuard
from cache.cluster.partitions.messages import TableId
from cache.cluster.partitions.stalls import Validity
from cache.cluster.partitions.table import Table, empty_table
from cache.cluster.replication.messages import OperationsFinished
from cache.cluster.replication.recent import RecentReads
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.usage import MapUsage
from cache.cluster.scope import Scope
from cache.cluster.transport.rpc import RpcEndpoint
from cache.errors import (
    CacheError,
    ClosedError,
    JoinRefusedError,
    RemoteProtocolError,
    UnavailableError,
)
from cache.logs import GuardedLogger
from cache.metrics import Metrics

logger = GuardedLogger(__name__)

FOLLOWED: Final = 2
"""Number of members that are long-polled at once. One is not enough, because it may be the one that dies."""

NEWS_INTERVAL: Final = 0.2
"""Minimum seconds between two polled tables, because tables change rapidly during a migration."""

HOLD: Final = 5.0
"""Seconds a member holds a long-polling request. The client then chooses a member again."""

FOLLOW_INTERVAL: Final = 2.0
"""Approximate seconds to pause after a member had an older table, or if no other member is left to poll.
Jitter keeps clients from polling all at once.
"""

REQUEST_TIMEOUT: Final = 1.0
"""Seconds a member has to send its table."""

HEDGE_DELAY: Final = 0.25
"""Seconds a member has to send its table before the client queries the others, too."""

CONFIRM_TIMEOUT: Final = 0.5
"""Seconds a member has to confirm that its table is current, before the client tries another."""

CONFIRMERS_MAX: Final = 3
QUERIED_MAX: Final = 16
"""Maximum number of members, and of seeds, to query concurrently."""

UNRESPONSIVE_SECONDS: Final = 5.0
"""Seconds for which an unresponsive member is tried last."""

RETRY_INTERVAL: Final = 0.2
"""Seconds between two attempts to find a member, at the start."""


class ClientSite:
    """The `Site` and the `TableSource` of a client."""

    def __init__(
        self,
        *,
        finder: Finder,
        rpc: RpcEndpoint,
        clock: Clock,
        rng: Random,
        metrics: Metrics,
        scope: Scope,
        guard: LoopGuard,
    ) -> None:
        self.member = MemberId("")
        self.rpc = rpc
        rpc.detours.members = lambda: list(self.table.addresses.values())
        rpc.on_unresponsive = self._on_unresponsive
        self.scope = scope
        self.table = empty_table(0)
        self.serving: list[PartitionReplica | None] = []
        self.recent = RecentReads(0)
        self.validity = Validity(-math.inf)
        self.stalled = False  # A client never confirms a table by itself.
        self.replicas: dict[int, PartitionReplica] = {}
        self.on_view: Callable[[ClusterView], None] = lambda view: None
        """Called with each member's response. A `CacheError` discards the response."""
        self._finder = finder
        self.clock = clock
        self._rng = rng
        self._guard = guard
        self._hooks: list[Callable[[Table, Table], None]] = []
        self._unresponsive_until: dict[Address, float] = {}
        self._followed: dict[Address, asyncio.Task[None]] = {}
        """The long poll of each followed member."""
        self._refreshing: FutureWaiters[None] | None = None
        self._adopted = metrics.counter("client.tables_adopted")
        self._queried = metrics.counter("client.tables_asked")

    # -- the site --------------------------------------------------------------------------------

    def usage_of(self, map_name: str) -> MapUsage:
        """Return empty statistics, because a client holds no entries."""
        return MapUsage()

    def address_of(self, member: MemberId) -> Address | None:
        """Return where a member listens, if the table knows it."""
        return self.table.addresses.get(member)

    def check_member_quorum(self) -> None:
        """Raise unless called in the client's event loop and process. Members check the quorum."""
        self._guard.check()

    def report_finished(self, report: OperationsFinished) -> None:
        """Send `report` to one connected member, which passes it on. A client has no links to backups.

        The owner of the last received result comes first, because it has just responded.
        """
        table = self.table
        members = [*(table.owners[one] for one, _ in report.received[-1:]), *table.addresses]
        addresses = (table.addresses[one] for one in members if one is not None)
        if address := next(filter(self.rpc.is_responsive, addresses), None):
            self.rpc.notify(address, report)

    def on_table(self, hook: Callable[[Table, Table], None]) -> None:
        """Call `hook(old, new)` after each change of the table."""
        self._hooks.append(hook)

    # -- the table -------------------------------------------------------------------------------

    async def connect(self, timeout: float) -> ClusterView:
        """Adopt the seeds' table with the most members; return the response that has it.

        Raises:
            JoinRefusedError: every member that responded rejected this client.
            UnavailableError: no member responded within `timeout` seconds.
        """
        deadline = self.clock.monotonic() + timeout
        while True:
            seeds = self._next_to_query(await self._finder.find())
            views = await asyncio.gather(
                *(self._query(seed, timeout=REQUEST_TIMEOUT) for seed in seeds)
            )
            # A seed that restarted without peers, or is cut off, has a table with fewer members.
            for view in sorted(views, key=_member_count, reverse=True):
                if isinstance(view, ClusterView) and view.table is not None:
                    count = len(view.table.rows)
                    self.table = Table.from_record(view.table, count)
                    self.serving = [None] * count
                    self.rpc.partition_count = count
                    for seed, other in zip(seeds, views, strict=True):
                        if self._table_in(self.table, other) is None:
                            self.rpc.disconnect(seed)  # Its handshake compared no counts.
                    return view
            rejections = [view for view in views if isinstance(view, JoinRefusedError)]
            if rejections:
                raise rejections[0]
            if self.clock.monotonic() >= deadline:
                reasons = "; ".join(str(view) for view in views) or "no address is known"
                raise UnavailableError(f"no member responded within {timeout} s: {reasons}")
            await asyncio.sleep(RETRY_INTERVAL)

    def start(self) -> None:
        """Start polling for new tables."""
        for _ in range(FOLLOWED):
            self.scope.spawn(self._follow(), name="follow")

    async def _follow(self) -> None:
        """Long-poll one member after another for new tables."""
        while True:
            address = next((a for a in self._known() if a not in self._followed), None)
            if address is None:
                await self._pause()
                continue
            async with asyncio.TaskGroup() as group:
                poll = self._followed[address] = group.create_task(self._poll(address), name="poll")
            del self._followed[address]
            if poll.cancelled():
                await self.refresh()

    async def _poll(self, address: Address) -> None:
        mine = self.table
        view = await self._query(address, timeout=HOLD + REQUEST_TIMEOUT, hold=HOLD)
        table = self._table_in(mine, view)
        if table is None or not table.descends_from(mine.id):
            await self.refresh()
            if table is None and self._has_spare_member():
                # A rolling deploy could replace every known member during a full pause.
                await asyncio.sleep(NEWS_INTERVAL)
            else:
                await self._pause()
        elif table.id != mine.id:
            self._adopt(table)
            await asyncio.sleep(NEWS_INTERVAL)

    def _has_spare_member(self) -> bool:
        """Return whether the table has a member that is neither followed nor recently unresponsive."""
        now = self.clock.monotonic()
        return any(
            address not in self._followed and self._unresponsive_until.get(address, 0.0) <= now
            for address in self.table.addresses.values()
        )

    async def _pause(self) -> None:
        await asyncio.sleep(FOLLOW_INTERVAL * self._rng.uniform(0.75, 1.25))

    def _on_unresponsive(self, address: Address) -> None:
        """Move a long poll away from an unresponsive member, because all followed ones may hang at once."""
        self._unresponsive_until[address] = self.clock.monotonic() + UNRESPONSIVE_SECONDS
        if address in self._followed and len(self.table.addresses) > FOLLOWED:
            self._followed[address].cancel()

    async def refresh(self) -> None:
        """Request a newer table. Concurrent callers share one request."""
        if self._refreshing is None or self._refreshing.future.done():
            try:
                task = self.scope.spawn(self._refresh(), name="refresh")
            except RuntimeError as error:
                raise ClosedError("the client is closed") from error
            self._refreshing = FutureWaiters(task)
        await self._refreshing.wait()

    async def _refresh(self) -> None:
        """Request the table from one member, and from other members and seeds if that does not help."""
        mine = self.table
        known = self._known()
        tables: list[Table] = []
        queries: list[asyncio.Task[None]] = []

        async def query(address: Address) -> None:
            table = self._table_in(mine, await self._query(address, timeout=REQUEST_TIMEOUT))
            if table is not None:
                tables.append(table)
                if table.descends_from(mine.id):  # The other responses are not needed.
                    for task in queries:
                        task.cancel()

        async def query_others(first: list[asyncio.Task[None]]) -> None:
            if first:
                await asyncio.wait(first, timeout=HEDGE_DELAY)
            members = self._next_to_query(known[1:])
            queries.extend(group.create_task(query(address), name="query") for address in members)
            # Seeds have their own limit, because every address in a large table may be dead.
            seeds = [a for a in await self._finder.find() if a not in (*known[:1], *members)]
            queries.extend(
                group.create_task(query(a), name="query") for a in self._next_to_query(seeds)
            )

        async with asyncio.TaskGroup() as group:
            queries.extend(group.create_task(query(address), name="query") for address in known[:1])
            queries.append(group.create_task(query_others(queries.copy()), name="query_others"))
        self._adopt(follow(mine, tables), may_switch=self.table is mine)

    async def confirm(self, timeout: float) -> bool:
        """Adopt a table that a member confirms as current; return whether that succeeded."""
        deadline = self.clock.monotonic() + timeout
        for address in self._known()[:CONFIRMERS_MAX]:
            left = deadline - self.clock.monotonic()
            if left <= 0:
                break
            mine = self.table
            view = await self._query(address, confirm=True, timeout=min(left, CONFIRM_TIMEOUT))
            table = self._table_in(mine, view)
            if isinstance(view, ClusterView) and view.is_current and table is not None:
                self._adopt(table)
                return self.table.id == table.id
        return False

    def _known(self) -> list[Address]:
        """Return the members' addresses in random order, with recently unresponsive members last."""
        now = self.clock.monotonic()
        addresses = sorted(dict.fromkeys(self.table.addresses.values()))
        self._rng.shuffle(addresses)
        return sorted(
            addresses, key=lambda address: self._unresponsive_until.get(address, 0.0) > now
        )

    def _next_to_query(self, addresses: list[Address]) -> list[Address]:
        """Return up to `QUERIED_MAX` addresses. The latest to fail come last, so that each gets its turn."""
        return sorted(addresses, key=lambda a: self._unresponsive_until.get(a, 0.0))[:QUERIED_MAX]

    async def _query(
        self, address: Address, *, timeout: float, confirm: bool = False, hold: float = 0.0
    ) -> ClusterView | CacheError:
        self._queried.add()
        mine = self.table.id
        request = FetchView(TableId(mine.version, mine.coordinator), confirm, hold)
        try:
            view = await self.rpc.call(address, request, timeout=timeout, anybody=True)
            assert isinstance(view, ClusterView)
            self.on_view(view)
        except CacheError as error:
            logger.debug("client.not_answered member=%s error=%s", address, error)
            self._unresponsive_until[address] = self.clock.monotonic() + UNRESPONSIVE_SECONDS
            return error
        self._unresponsive_until.pop(address, None)
        return view

    def _table_in(self, mine: Table, view: ClusterView | CacheError) -> Table | None:
        """Return the table in a response, or None. `mine` is the table that the request named."""
        if isinstance(view, CacheError):
            return None
        if view.table is None:
            return mine
        try:
            return Table.from_record(view.table, len(mine.rows))
        except RemoteProtocolError as error:
            logger.warning("client.table_refused error=%s", error)
            return None

    def _adopt(self, table: Table, *, may_switch: bool = False) -> None:
        """Use a table that descends from the current one, or with `may_switch` one of another branch.

        A response may be late, and come from the other side of a split that the client has followed since.
        """
        old = self.table
        if table.id == old.id or not (may_switch or table.descends_from(old.id)):
            return
        self.table = table
        self._adopted.add()
        kept = dict.fromkeys(table.addresses.values())
        for address in old.addresses.values():
            if address not in kept:
                self.rpc.disconnect(address)
                self._unresponsive_until.pop(address, None)
        for hook in self._hooks:
            hook(old, table)


def _member_count(view: ClusterView | CacheError) -> int:
    """Return the number of members in a response's table, or 0 if it has none."""
    return 0 if isinstance(view, CacheError) or view.table is None else len(view.table.members)
