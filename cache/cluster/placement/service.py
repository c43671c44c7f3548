"""`Placement`: responds in rounds, renews leases, and tells the rest of the member what it may serve."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

from msgspec.structs import replace

from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address, MemberId
from cache.cluster.membership.joining import JOIN_SECONDS
from cache.cluster.membership.members import MemberState
from cache.cluster.membership.service import MembershipService
from cache.cluster.net.messages import Done, Reply
from cache.cluster.net.rpc import Peer, RpcEndpoint
from cache.cluster.placement.lease_state import LeaseState
from cache.cluster.placement.messages import (
    Accept,
    Accepted,
    Commit,
    MemberReport,
    Prepare,
    Renewed,
    RenewLease,
    Wish,
)
from cache.cluster.placement.table import Assignment, MemberEntry, Table
from cache.cluster.placement.timing import Timing
from cache.cluster.placement.voters import LEASED_VOTERS_MAX
from cache.errors import NotOwnerError, RemoteProtocolError, UnavailableError
from cache.runtime.asyncio_cleanup import time_limit
from cache.runtime.clock import Clock
from cache.runtime.logs import GuardedLogger
from cache.store.store import Store

logger = GuardedLogger(__name__)

CLOSE_SECONDS: Final = 0.01
"""Seconds in which the other connections and the port of a killed process close, too."""

UNAPPROVED: Final = "the member waits for approval to join (`cache approve`)"


class Holder(Protocol):
    """The part of a member that has its replicas."""

    def on_table(self, table: Table | None) -> None:
        """Act by another table, or by none."""

    def on_leases(self) -> None:
        """Take note that `LeaseState.serves_until` has changed."""

    def on_commit(self) -> None:
        """Take note that a round has dealt with all earlier reports."""

    def on_tick(self, now: float) -> None:
        """Do what is due."""

    def add_news(self, report: MemberReport) -> MemberReport:
        """Return a report with the progress of the replicas."""


class TableStore(Protocol):
    """The store of a member, with its last table."""

    id: str
    """Identifies the rows. It changes when some of them are lost."""
    is_kept: bool
    store: Store
    promised: int
    """The highest version that a member with this store has promised."""

    def refresh(self) -> bool:
        """Return whether the store has lost rows since the last call. It then has no table."""

    def table(self) -> tuple[Table, bool] | None:
        """Return the last table, and whether it has taken effect."""

    def keep(self, table: Table) -> None:
        """Store a table."""

    def mark_effective(self) -> None:
        """Note that the last table has taken effect."""


class Placement:
    """One member's place in the cluster."""

    def __init__(
        self,
        config: ClusterConfig,
        member_store: TableStore,
        membership: MembershipService,
        rpc: RpcEndpoint,
        clock: Clock,
    ) -> None:
        self._config = config
        self._member_store = member_store
        self._membership = membership
        self._rpc = rpc
        self.clock = clock
        self.member = membership.local().id
        self.timing = Timing(max(1.0, 2 * config.gossip.probe_timeout))
        self._tick = self.timing.tick
        """The time between two renewals. A grantor with other settings can shorten it."""
        self.lease_state = self._new_lease_state()
        self.table = Table(assignments=(Assignment(),) * config.partition_count)
        """The last table that has taken effect here."""
        self.wish: Wish = "stay"
        self._wished_at = math.inf
        self.is_started = False
        self.strays: Callable[[], tuple[tuple[str, int], ...]] = tuple
        self.needs_round_since = math.inf
        self.need = asyncio.Event()
        """Set when `needs_round_since` has changed."""
        self.forgotten: dict[Address, bool] = {}
        """The addresses that an operator has given up since the last table; see `MemberReport.forgotten`."""
        self.starts_until = clock.monotonic() + config.join_timeout
        """Before this instant, a member that has never served is only waiting for the others to start."""
        self._warned: str | None = None
        self._reported_forgotten: dict[Address, bool] = {}
        self._listeners: list[Callable[[Table, Table], None]] = []
        self._grantors: list[MemberId] = []
        self._may_renew = asyncio.Event()
        self._renewing: set[MemberId] = set()
        self._granted_at: dict[MemberId, float] = {}
        self._holder: Holder
        for kind, handler in self.handlers().items():
            rpc.register(kind, handler)
        membership.subscribe(self._on_members)
        rpc.on_closed.append(self._on_closed)

    def start(self, holder: Holder) -> None:
        """Begin to take part in rounds. Call it once this member has joined."""
        self._holder, self.is_started = holder, True
        # Members that start together beside a silent peer also end their searches together.
        grace = min(self._config.join_timeout, JOIN_SECONDS)
        self.starts_until = max(self.starts_until, self.clock.monotonic() + grace)

    def stop(self) -> None:
        """Take part in no more rounds, and grant no more leases."""
        self.is_started = False

    def handlers(self) -> dict[type, Callable[..., Reply]]:
        """Return the handlers by type of request. This member's coordinator calls them, too."""
        return {
            Prepare: self._on_prepare,
            Accept: self._on_accept,
            Commit: self._on_commit,
            RenewLease: self._on_renew,
        }

    def _new_lease_state(self) -> LeaseState:
        kept = self._member_store
        return LeaseState(self.member, kept.table(), kept.promised, self.timing)

    def subscribe(self, listener: Callable[[Table, Table], None]) -> None:
        """Call `listener` with the old and the new table whenever one takes effect."""
        self._listeners.append(listener)

    @property
    def has_left(self) -> bool:
        """Whether the cluster has gone on without this member, as it wished."""
        lease_state = self.lease_state
        return self.wish != "stay" and lease_state.is_effective and lease_state.effective is None

    @property
    def is_last(self) -> bool:
        """Whether a round has heard this member's wish to leave, and has found nobody to take its place."""
        has_heir = (
            any(not entry.is_draining for entry in self.table.data_members) and self.wish == "drain"
        )
        return self.lease_state.committed_at >= self._wished_at and not has_heir

    def leave(self, wish: Wish) -> None:
        """Ask the cluster to go on without this member."""
        self.wish, self._wished_at = wish, self.clock.monotonic()
        self.ask_for_round()

    def forget(self, address: Address, *, keep_entries: bool) -> None:
        """Ask the cluster to do without the vote of the member at an address."""
        self.forgotten[address] = keep_entries
        self.ask_for_round()

    def ask_for_round(self) -> None:
        """Have a coordinator look at the cluster soon."""
        if self.needs_round_since == math.inf:
            self.needs_round_since = self.clock.monotonic()
            self.need.set()

    def note_refusal(self, address: Address) -> None:
        """Note that a connection to an address was refused."""
        self.lease_state.note_refusal(address, self.clock.monotonic())

    def _on_closed(self, address: Address) -> None:
        """Find out soon whether that member has ended, while its lease still runs."""
        self.lease_state.note_close(address, self.clock.monotonic())
        if address in self.table.addresses.values():
            self._may_renew.set()

    def _on_members(self) -> None:
        for member in self.table.present:
            known = self._membership.member(member)
            if known is not None and known.state is MemberState.LEFT:
                self.lease_state.note_end(member, self.clock.monotonic())

    # -- rounds --------------------------------------------------------------------------------

    def _on_prepare(self, message: Prepare, peer: Peer) -> Reply:
        self._require_member(peer)
        if self.has_left:
            raise UnavailableError("this member has left")
        self._check_store()
        now, lease_state = self.clock.monotonic(), self.lease_state
        listing = self._membership.listing()
        report = lease_state.prepare(
            message, self._entry(), listing, now, self._member_store.store.now()
        )
        self._member_store.promised = lease_state.promised[0]
        if lease_state.prepared_at == now:
            self.needs_round_since = math.inf
        self._reported_forgotten = dict(self.forgotten)
        report = replace(report, wish=self.wish, forgotten=self._reported_forgotten)
        report = self._holder.add_news(report)
        if report.caught_up:
            lease_state.note_caught_up(report.caught_up)
            self._holder.on_leases()
        return report

    def _entry(self) -> MemberEntry:
        local, kept = self._membership.local(), self._member_store
        limit = kept.store.files.settings.limit
        return MemberEntry(
            *(local.id, kept.id, local.address, local.weight, local.host, local.zone),
            limit=limit
            >> (limit.bit_length() - 5)
            << (limit.bit_length() - 5),  # Free space varies.
            replica_count=self._config.replica_count,
            is_kept=kept.is_kept,
            is_draining=self.wish == "drain",
            strays=self.strays(),
            stores=tuple(
                (name, one.read) for name, one in self._config.stores.items() if one is not None
            ),
            backed=tuple(sorted(kept.store.files.settings.backed)),
        )

    def check_entry(self) -> None:
        """Ask for a round if workers have changed which maps write to a database."""
        entry = self.table.present.get(self.member)
        if entry is not None and self._member_store.store.files.settings.backed != frozenset(
            entry.backed
        ):
            self.ask_for_round()

    def _on_accept(self, message: Accept, peer: Peer) -> Reply:
        self._require_member(peer)
        lease_state, had_table = self.lease_state, self.lease_state.effective is not None
        table = lease_state.table_after(message.table)
        if table is not None and len(table.assignments) != self._config.partition_count:
            raise RemoteProtocolError(f"a table of {len(table.assignments)} partitions")
        if table is None or not lease_state.accept(table):
            raise NotOwnerError("another round has overtaken this one")
        if lease_state.effective is not None:
            self.follow_time(message.now)
        else:
            if had_table:
                self._holder.on_table(None)
            self._member_store.store.set_time(message.now)
        self._holder.on_leases()
        self._member_store.keep(table)
        return Accepted(self.timing.lease)

    def _on_commit(self, message: Commit, peer: Peer) -> Reply:
        self._require_member(peer)
        lease_state, before = self.lease_state, self.lease_state.effective
        if self._membership.awaits_approval:  # It began alone, and the real cluster has found it.
            message = replace(message, refusal=UNAPPROVED)
        if not lease_state.commit(message):
            raise NotOwnerError("another round has overtaken this one")
        if lease_state.refusal is not None:
            if lease_state.refusal != self._warned and self.clock.monotonic() >= self.starts_until:
                self._warned = lease_state.refusal
                logger.warning("cluster.no_quorum %s", lease_state.refusal)
        else:
            self._warned, self.starts_until = None, -math.inf
            for address in self._reported_forgotten:
                self.forgotten.pop(address, None)
            if lease_state.stored is not None and lease_state.stored is not self.table:
                self._take(lease_state.stored, has_changed=lease_state.effective is not before)
            self._holder.on_commit()
        self._holder.on_leases()
        return Done()

    def _take(self, table: Table, *, has_changed: bool) -> None:
        old, self.table = self.table, table
        self._member_store.mark_effective()
        backups = {
            one
            for assignment in set(table.assignments)
            if assignment.owner == self.member
            for one in assignment.holders
        }
        backups |= {voter.member for voter in table.voters[:LEASED_VOTERS_MAX]}
        self._grantors = [one for one in table.present if one in backups and one != self.member]
        now = self.clock.monotonic()
        self._granted_at = {one: self._granted_at.get(one, now) for one in self._grantors}
        if has_changed:
            self._holder.on_table(self.lease_state.effective)
        self._renew(now, only_lapsed=True)
        self._watch_voters()
        for listener in self._listeners:
            listener(old, table)

    def follow_time(self, now: float) -> None:
        """Keep up with the time of another member. It never goes back, so no copy lives longer for that."""
        if now > self._member_store.store.now():
            self._member_store.store.set_time(now)

    # -- leases --------------------------------------------------------------------------------

    async def run(self) -> None:
        """Renew the leases, and give the replicas their turn, until cancelled."""
        while True:
            now, lease_state = self.clock.monotonic(), self.lease_state
            self._check_store()
            self._renew(now)
            self._watch_voters()
            self._holder.on_tick(now)
            is_overdue = now - lease_state.committed_at > 2 * self.timing.confirm
            if (
                is_overdue
                or lease_state.effective is not lease_state.stored
                or self.silent_members()
            ):
                self.ask_for_round()
            with suppress(TimeoutError):
                async with time_limit(self._tick):
                    await self._may_renew.wait()
                await asyncio.sleep(CLOSE_SECONDS)
                self._may_renew.clear()

    def _watch_voters(self) -> None:
        """Keep an idle connection to each voter whose end could leave exactly half of them."""
        voters = self.table.voters if self.lease_state.effective else ()
        can_tie = len(voters) % 2 == 0 and len(voters) <= LEASED_VOTERS_MAX
        others = (one for one in voters if can_tie and one.member not in ("", self.member))
        self._rpc.watch([one.addresses[0] for one in others])

    def silent_members(self, leases: float = 1.0) -> list[MemberId]:
        """Return the members that have granted no lease for the length of so many."""
        since = self.clock.monotonic() - leases * self.timing.lease
        return [member for member, at in self._granted_at.items() if at < since]

    def doubted_addresses(self) -> set[Address]:
        """Return the members for which a round waits less, because they have already missed a whole lease."""
        silent, live = self.silent_members(), {one.id for one in self._membership.members()}
        is_own_fault = len(silent) == len(self._granted_at)  # This member may have been paused.
        return {self.table.addresses[one] for one in silent if not is_own_fault or one not in live}

    def _check_store(self) -> None:
        if self._member_store.refresh():
            logger.warning("store.dropped: this member has lost rows, and catches up as a new one")
            self.lease_state = self._new_lease_state()
            self._holder.on_table(None)
            self._holder.on_leases()

    def _renew(self, now: float, *, only_lapsed: bool = False) -> None:
        if (table := self.lease_state.effective) is None:
            return
        for member in self._grantors:
            if member in self._renewing or (
                only_lapsed and self.lease_state.holds_lease_of(member, now)
            ):
                continue
            self._renewing.add(member)
            call = self._rpc.call(
                table.addresses[member],
                RenewLease(table.version),
                timeout=self.timing.lease,
                anybody=True,
            )
            call.add_done_callback(partial(self._on_renewed, member, now))

    def _on_renewed(self, member: MemberId, asked_at: float, call: asyncio.Future[Reply]) -> None:
        self._renewing.discard(member)
        if call.cancelled() or call.exception() or not isinstance(reply := call.result(), Renewed):
            return
        if reply.member != member and reply.address == self.table.addresses.get(member):
            self.lease_state.note_end(member, self.clock.monotonic())
        if reply.member != member or not reply.is_granted:
            self.ask_for_round()
        elif self.lease_state.effective is not None and member in self._granted_at:
            self._granted_at[member] = self.clock.monotonic()
            self.lease_state.take_lease(member, asked_at, reply.lease)
            if (tick := Timing(reply.lease).tick) < self._tick:
                self._tick = tick
                self._may_renew.set()
            self.follow_time(reply.now)
            self._holder.on_leases()

    def _on_renew(self, message: RenewLease, peer: Peer) -> Reply:
        is_granted = self.is_started and self.lease_state.grants(
            self._require_member(peer), message.version
        )
        return Renewed(
            self.member,
            self._membership.local().address,
            is_granted,
            self._member_store.store.now(),
            self.timing.lease,
        )

    def _require_member(self, peer: Peer) -> MemberId:
        if peer.member is None:
            raise RemoteProtocolError("only members take part in rounds")
        if not self.is_started:
            raise UnavailableError("this member is starting or stopping")
        return peer.member
