"""`Placement`: responds in rounds, renews leases, and tells the rest of the member what it may serve."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from msgspec.structs import replace

from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address, MemberId
from cache.cluster.membership.service import MembershipService
from cache.cluster.placement import messages
from cache.cluster.placement.messages import (
    Commit,
    Gather,
    Renewed,
    RenewLease,
    Report,
    Stored,
    Wish,
)
from cache.cluster.placement.standing import Standing
from cache.cluster.placement.table import Row, Seat, Table
from cache.cluster.placement.timing import Timing
from cache.cluster.replication.shelf import Shelf
from cache.cluster.transport.rpc import Peer, RpcEndpoint
from cache.cluster.wire.messages import Done
from cache.cluster.wire.registry import Reply
from cache.errors import NotOwnerError, RemoteProtocolError, UnavailableError
from cache.runtime.clock import Clock
from cache.runtime.logs import GuardedLogger

logger = GuardedLogger(__name__)

WITNESSES: Final = 7
"""The oldest members grant a lease to everybody, so that a small cluster can tell deaths from splits."""

UNAPPROVED: Final = "the member waits for approval to join (`cache approve`)"


class Holder(Protocol):
    """The part of a member that has its replicas."""

    def on_table(self, table: Table | None) -> None:
        """Act by another table, or by none."""

    def on_leases(self) -> None:
        """Take note that `Standing.serves_until` has changed."""

    def on_commit(self) -> None:
        """Take note that a round has dealt with all earlier reports."""

    def on_tick(self, now: float) -> None:
        """Do what is due."""

    def add_news(self, report: Report) -> Report:
        """Return a report with the progress of the replicas."""


class Placement:
    """One member's place in the cluster."""

    def __init__(
        self,
        config: ClusterConfig,
        shelf: Shelf,
        membership: MembershipService,
        rpc: RpcEndpoint,
        clock: Clock,
    ) -> None:
        self._config = config
        self._shelf = shelf
        self._membership = membership
        self._rpc = rpc
        self.clock = clock
        self.member = membership.local().id
        self.timing = Timing(max(1.0, 2 * config.gossip.probe_timeout))
        self.standing = self._new_standing()
        self.table = Table(rows=(Row(),) * config.partition_count)
        """The last table that has taken effect here."""
        self.wish: Wish = "stay"
        self._wished_at = math.inf
        self.is_started = False
        self.has_dumps = False
        self.needs_round_since = math.inf
        self.need = asyncio.Event()
        """Set when `needs_round_since` has changed."""
        self.refused_at: dict[Address, float] = {}
        self._listeners: list[Callable[[Table, Table], None]] = []
        self._grantors: list[MemberId] = []
        self._renewing: set[MemberId] = set()
        self._granted_at: dict[MemberId, float] = {}
        self._holder: Holder
        for kind, handler in self.handlers().items():
            rpc.register(kind, handler)

    def start(self, holder: Holder) -> None:
        """Begin to take part in rounds. Call it once this member has joined."""
        self._holder, self.is_started = holder, True

    def handlers(self) -> dict[type, Callable[..., Reply]]:
        """Return the handlers by type of request. This member's coordinator calls them, too."""
        return {
            Gather: self._on_gather,
            messages.Store: self._on_store,
            Commit: self._on_commit,
            RenewLease: self._on_renew,
        }

    def _new_standing(self) -> Standing:
        return Standing(self.member, self._shelf.table(), self.timing, self.clock.monotonic())

    def subscribe(self, listener: Callable[[Table, Table], None]) -> None:
        """Call `listener` with the old and the new table whenever one takes effect."""
        self._listeners.append(listener)

    @property
    def has_left(self) -> bool:
        """Whether the cluster has gone on without this member, as it wished."""
        standing = self.standing
        return self.wish != "stay" and standing.is_effective and standing.effective is None

    @property
    def is_last(self) -> bool:
        """Whether a round has heard this member's wish to leave, and has found nobody to take its place."""
        has_heir = any(not seat.is_draining for seat in self.table.voters) and self.wish == "drain"
        return self.standing.committed_at >= self._wished_at and not has_heir

    def leave(self, wish: Wish) -> None:
        """Ask the cluster to go on without this member."""
        self.wish, self._wished_at = wish, self.clock.monotonic()
        self.ask_for_round()

    def ask_for_round(self) -> None:
        """Have a coordinator look at the cluster soon."""
        if self.needs_round_since == math.inf:
            self.needs_round_since = self.clock.monotonic()
            self.need.set()

    def note_refusal(self, address: Address) -> None:
        """Note that nobody listens at an address."""
        now = self.clock.monotonic()
        recent = {one: at for one, at in self.refused_at.items() if now - at < self.timing.confirm}
        self.refused_at = recent | {address: now}
        self.standing.note_end(address, now)

    # -- rounds --------------------------------------------------------------------------------

    def _on_gather(self, message: Gather, peer: Peer) -> Reply:
        self._require_member(peer)
        if self.has_left:
            raise UnavailableError("this member has left")
        self._check_store()
        now = self.clock.monotonic()
        report = self.standing.report(message, self._seat(), now, self._shelf.store.now())
        if self.standing.gathered_at == now:
            self.needs_round_since = math.inf
        return self._holder.add_news(
            replace(report, wish=self.wish, listed=self._membership.listed())
        )

    def _seat(self) -> Seat:
        local, shelf = self._membership.local(), self._shelf
        limit = shelf.store.files.settings.limit
        return Seat(
            *(local.id, shelf.id, local.address, local.weight, local.host, local.zone),
            limit=limit
            >> (limit.bit_length() - 5)
            << (limit.bit_length() - 5),  # Free space varies.
            replica_count=self._config.replica_count,
            is_kept=shelf.is_kept,
            has_workers=shelf.has_workers,
            is_draining=self.wish == "drain",
            has_dumps=self.has_dumps,
            stores=tuple(
                (name, one.read) for name, one in self._config.stores.items() if one is not None
            ),
            backed=tuple(sorted(shelf.store.files.settings.backed)),
        )

    def check_seat(self) -> None:
        """Ask for a round if workers have changed which maps write to a database."""
        seat = self.table.present.get(self.member)
        if seat is not None and self._shelf.store.files.settings.backed != frozenset(seat.backed):
            self.ask_for_round()

    def _on_store(self, message: messages.Store, peer: Peer) -> Reply:
        self._require_member(peer)
        if len(message.table.rows) != self._config.partition_count:
            raise RemoteProtocolError(f"a table of {len(message.table.rows)} partitions")
        standing, had_table = self.standing, self.standing.effective is not None
        if (wait := standing.store(message, self.clock.monotonic())) is None:
            raise NotOwnerError("another round has overtaken this one")
        for address in message.table.addresses.values():
            self.refused_at.pop(address, None)  # It may be from before that member's start.
        if standing.effective is not None:
            self.follow_time(message.now)
        else:
            if had_table:
                self._holder.on_table(None)
            self._shelf.store.set_time(message.now)
        self._holder.on_leases()
        self._shelf.keep(message.table)
        return Stored(wait)

    def _on_commit(self, message: Commit, peer: Peer) -> Reply:
        self._require_member(peer)
        standing, before, refusal = self.standing, self.standing.effective, self.standing.refusal
        if self._membership.awaits_approval:  # It began alone, and the real cluster has found it.
            message = replace(message, refusal=UNAPPROVED)
        if not standing.commit(message):
            raise NotOwnerError("another round has overtaken this one")
        if standing.refusal is not None:
            if standing.refusal != refusal:
                logger.warning("cluster.no_quorum %s", standing.refusal)
        else:
            if standing.stored is not None and standing.stored is not self.table:
                self._take(standing.stored, has_changed=standing.effective is not before)
            self._holder.on_commit()
        self._holder.on_leases()
        return Done()

    def _take(self, table: Table, *, has_changed: bool) -> None:
        old, self.table = self.table, table
        self._shelf.mark_effective()
        backups = {
            one for row in set(table.rows) if row.owner == self.member for one in row.holders
        }
        backups |= {seat.id for seat in table.voters[:WITNESSES]}
        self._grantors = [one for one in table.present if one in backups and one != self.member]
        now = self.clock.monotonic()
        self._granted_at = {one: self._granted_at.get(one, now) for one in self._grantors}
        if has_changed:
            self._holder.on_table(self.standing.effective)
        self._renew(now, only_lapsed=True)
        for listener in self._listeners:
            listener(old, table)

    def follow_time(self, now: float) -> None:
        """Keep up with the time of another member. It never goes back, so no copy lives longer for that."""
        if now > self._shelf.store.now():
            self._shelf.store.set_time(now)

    # -- leases --------------------------------------------------------------------------------

    async def run(self) -> None:
        """Renew the leases, and give the replicas their turn, until cancelled."""
        while True:
            now, standing = self.clock.monotonic(), self.standing
            standing.tick(now)
            self._check_store()
            self._renew(now)
            self._holder.on_tick(now)
            is_overdue = now - standing.committed_at > 2 * self.timing.confirm
            if is_overdue or standing.effective is not standing.stored or self.silent_members():
                self.ask_for_round()
            await asyncio.sleep(self.timing.tick)

    def silent_members(self, leases: float = 1.0) -> list[MemberId]:
        """Return the members that have granted no lease for the length of so many."""
        since = self.clock.monotonic() - leases * self.timing.lease
        return [member for member, at in self._granted_at.items() if at < since]

    def _check_store(self) -> None:
        if self._shelf.refresh():
            logger.warning("store.dropped: this member has lost rows, and catches up as a new one")
            self.standing = self._new_standing()
            self._holder.on_table(None)
            self._holder.on_leases()

    def _renew(self, now: float, *, only_lapsed: bool = False) -> None:
        if (table := self.standing.effective) is None:
            return
        for member in self._grantors:
            if member in self._renewing or (
                only_lapsed and self.standing.holds_lease_of(member, now)
            ):
                continue
            self._renewing.add(member)
            call = self._rpc.call(
                table.addresses[member],
                RenewLease(table.version),
                timeout=self.timing.lease,
                anybody=True,
            )
            call.add_done_callback(partial(self._on_renewed, member, table.addresses[member], now))

    def _on_renewed(
        self, member: MemberId, address: Address, asked_at: float, call: asyncio.Future[Reply]
    ) -> None:
        self._renewing.discard(member)
        if call.cancelled() or call.exception() or not isinstance(reply := call.result(), Renewed):
            return
        if reply.member != member:
            self.standing.note_end(address, self.clock.monotonic())
        if reply.member != member or not reply.is_granted:
            self.ask_for_round()
        elif self.standing.effective is not None and member in self._granted_at:
            self._granted_at[member] = self.clock.monotonic()
            self.standing.take_lease(member, asked_at)
            self.follow_time(reply.now)
            self._holder.on_leases()

    def _on_renew(self, message: RenewLease, peer: Peer) -> Reply:
        now = self.clock.monotonic()
        is_granted = self.is_started and self.standing.grant(
            self._require_member(peer), message.version, now
        )
        return Renewed(self.member, is_granted, self._shelf.store.now())

    def _require_member(self, peer: Peer) -> MemberId:
        if peer.member is None:
            raise RemoteProtocolError("only members take part in rounds")
        if not self.is_started:
            raise UnavailableError("this member is starting")
        return peer.member
