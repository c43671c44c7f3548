"""`Readers`: the owner's side of local reads. A write waits until no host can read the row it replaces.

A *session* is an unbroken lease under one table. Every `ReadsGranted` carries all invalidations so far, and
the next request confirms them. A partition counts a record as confirmed only after those of its rows, so
whatever has seen that record waits, too. Source: Burrows, "The Chubby lock service", 2006, section 2.7.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Any, Final

from cache.cluster.ids import MemberId
from cache.cluster.net.callbacks import Postponed
from cache.cluster.net.messages import Done, Reply
from cache.cluster.net.rpc import Peer
from cache.cluster.placement.service import Placement
from cache.cluster.replication.owned import OwnedPartition
from cache.cluster.replication.read_messages import CloseReads, OpenReads, ReadsGranted, RenewReads
from cache.errors import RemoteProtocolError
from cache.runtime.metrics import Metrics
from cache.runtime.system.files import private_memory
from cache.store.header import SHARD_STAMPS, STAMP_MASK, STAMP_SHIFT
from cache.store.store import Store

STAMPS_MAX: Final = 8192
CLIENT_STAMPS_MAX: Final = 2048
"""Invalidations that may gather for a member, and for a client. More end its session."""

CLIENTS_MAX: Final = 1024
CLIENT_SECONDS: Final = 120.0
"""The sessions of clients, and how long each is kept without a request: twice the longest bound."""

SLOW_SHARE: Final = 0.1
SLOW_MAX: Final = 3
BARRED_SECONDS: Final = 30.0
"""A member gets no lease for this long once so many confirmations in a row took such a share of a lease."""

_OVER: Final = Done()


class Invalidations:
    """The invalidations of one response, and the partitions that wait for their confirmation."""

    __slots__ = ("partitions", "stamps")

    def __init__(self) -> None:
        self.stamps: set[int] = set()
        self.partitions: list[OwnedPartition] = []


class _ReaderSession:
    __slots__ = (
        "asked_at",
        "id",
        "mask",
        "member",
        "policies",
        "queued",
        "sent",
        "sent_at",
        "slow_count",
        "table_id",
        "until",
        "waiting",
    )

    def __init__(
        self, request: OpenReads, member: MemberId | None, table_id: int, policies: object
    ) -> None:
        self.id, self.mask = request.session, 1 << request.reader - 1
        self.member, self.table_id = member, table_id
        self.policies = policies
        """Those under which its copies got their ends. A new `max_idle` moves these without a write."""
        self.queued, self.sent = Invalidations(), Invalidations()
        self.sent_at, self.slow_count = -math.inf, 0
        self.until = self.asked_at = -math.inf
        """When its lease ends, and when its last request arrived."""
        self.waiting: Postponed | None = None


class Readers:
    """The hosts and clients that have copies of this member's keys. Instants are monotonic."""

    def __init__(self, store: Store, placement: Placement, metrics: Metrics) -> None:
        self._store = store
        self._placement = placement
        self._now = placement.clock.monotonic
        self.listed = memoryview(private_memory(8 * SHARD_STAMPS)).cast("Q")
        """For each stamp: the bits of the readers that have asked for one of its keys."""
        self.unconfirmed: dict[int, list[Invalidations]] = {}
        """The batches with a stamp that members have yet to confirm."""
        self.serves_until = -math.inf
        """Until when this member may serve all of its partitions."""
        self.due: dict[_ReaderSession, None] = {}
        """The sessions with news for the next `flush`."""
        self._sessions: dict[int, _ReaderSession] = {}
        self._clients: dict[_ReaderSession, None] = {}
        self._by_mask: dict[int, dict[_ReaderSession, None]] = {}
        self._barred: dict[MemberId, float] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._invalidations = metrics.counter("copies.invalidations")
        self._lapses = metrics.counter("copies.lapses")
        metrics.gauge("copies.sessions", lambda: len(self._sessions))
        self.handlers: dict[type, Callable[[Any, Peer], Reply | Postponed]] = {  # Any: that request
            OpenReads: self._on_open,
            RenewReads: self._on_renew,
            CloseReads: self._on_close,
        }

    @property
    def hosts(self) -> set[MemberId]:
        """The members with a session."""
        return {one.member for one in self._sessions.values() if one.member is not None}

    # -- writes --------------------------------------------------------------------------------

    def has_copies(self, spot: int) -> bool:
        """Return whether anybody may have a copy of a key."""
        stamp = spot >> STAMP_SHIFT & STAMP_MASK
        return bool(self.listed[stamp]) or stamp in self.unconfirmed

    def invalidate(self, owned: OwnedPartition, stamp: int) -> None:
        """Queue the invalidation of a stamp, and let the partition's last record wait for it.

        A replica that is in sync needs none, because the record itself replaces its stamp. It stays listed
        for the other keys of that stamp.
        """
        left, kept = self.listed[stamp], 0
        while left:
            left ^= (mask := left & -left)
            for session in self._by_mask.get(mask, ()):
                if session.member in owned.assignment.replicas:
                    kept |= mask
                elif stamp not in (batch := session.queued).stamps:
                    batch.stamps.add(stamp)
                    self.due[session] = None
                    if session.member is not None:
                        self.unconfirmed.setdefault(stamp, []).append(batch)
        self.listed[stamp] = kept
        for batch in self.unconfirmed.get(stamp, ()):
            if batch not in owned.invalidating:
                owned.invalidating[batch] = owned.history.number
                batch.partitions.append(owned)

    def flush(self) -> None:
        """Send the new invalidations to the members that wait for them."""
        due, self.due = self.due, {}
        for session in due:
            if session.member is not None:
                self._respond(session)
            elif len(session.queued.stamps) > CLIENT_STAMPS_MAX:
                self._end(session)

    # -- requests ------------------------------------------------------------------------------

    def _on_open(self, request: OpenReads, peer: Peer) -> Reply:
        is_member = request.table_id is not None
        if is_member and peer.member is None:
            raise RemoteProtocolError("writes wait only for members")
        if (
            table := self._placement.lease_state.effective
        ) is None or request.session in self._sessions:
            return _OVER
        session = _ReaderSession(
            request,
            peer.member if is_member else None,
            request.table_id or table.id,
            self._store.files.settings.stated_policies,
        )
        session.asked_at = self._now()
        if (granted := self._grant(session)) is _OVER:
            return granted
        self._sessions[session.id] = session
        self._by_mask.setdefault(session.mask, {})[session] = None
        if not is_member:
            self._clients[session] = None
            if len(self._clients) > CLIENTS_MAX:
                self._end(next(iter(self._clients)))
        return granted

    def _on_renew(self, request: RenewReads, peer: Peer) -> Reply | Postponed:
        session = self._sessions.get(request.session)
        if session is None or session.waiting is not None:
            return _OVER
        session.asked_at = self._now()
        if request.used:
            reads, moment = self._store.files.header.reads, self._store.monotonic()
            for slot in request.used:
                reads[slot] = moment
        if session.member is not None and session.sent.stamps:
            self._judge(session, session.member)
        self._release(session.sent)
        if session.member is not None and not session.queued.stamps:
            session.waiting = Postponed()
            return session.waiting
        if (granted := self._grant(session)) is _OVER and session.member is None:
            self._end(session)
        return granted

    def _judge(self, session: _ReaderSession, member: MemberId) -> None:
        """Bar a member that keeps writes waiting. It reads at the owner instead, which delays only itself."""
        is_slow = session.asked_at - session.sent_at > SLOW_SHARE * self._placement.timing.lease
        session.slow_count = session.slow_count + 1 if is_slow else 0
        if session.slow_count >= SLOW_MAX:
            self._barred[member] = session.asked_at + BARRED_SECONDS

    def _on_close(self, request: CloseReads, peer: Peer) -> Reply:
        if (session := self._sessions.get(request.session)) is not None:
            self._end(session)
        return _OVER

    def _respond(self, session: _ReaderSession) -> None:
        if (waiting := session.waiting) is not None:
            session.waiting = None
            waiting.deliver(self._grant(session))

    def _grant(self, session: _ReaderSession) -> Reply:
        """Extend a lease. It never outlasts this member's own, because a successor waits only for that."""
        lease_state, now = self._placement.lease_state, self._now()
        until = min(now + self._placement.timing.lease, self.serves_until)
        table, batch = lease_state.effective, session.queued
        if (
            table is None
            or table is not lease_state.stored
            or table.id != session.table_id
            or until <= now
            or session.member in self._barred
            or session.policies != self._store.files.settings.stated_policies
            or len(batch.stamps) > STAMPS_MAX
        ):
            return _OVER
        session.until = max(session.until, until) if session.member else now + CLIENT_SECONDS
        session.queued, session.sent, session.sent_at = session.sent, batch, now
        self._invalidations.value += len(batch.stamps)
        return ReadsGranted(until - session.asked_at, list(batch.stamps))

    def _release(self, batch: Invalidations) -> None:
        """Let the writes go on that wait for a batch, and empty it."""
        if not batch.stamps:
            return
        for stamp in batch.stamps:
            if batch in (batches := self.unconfirmed.get(stamp, [])):
                batches.remove(batch)
                if not batches:
                    del self.unconfirmed[stamp]
        partitions, batch.partitions, batch.stamps = batch.partitions, [], set()
        for owned in partitions:
            del owned.invalidating[batch]
            if not owned.has_ended:
                owned.advance()

    # -- time ----------------------------------------------------------------------------------

    def on_tick(self) -> None:
        """Renew the leases of the members that wait."""
        now = self._now()
        self._barred = {member: until for member, until in self._barred.items() if until > now}
        for session in list(self._sessions.values()):
            self._respond(session)
        self._end_lapsed()

    def _end_lapsed(self) -> None:
        """End the sessions whose leases have ended. Their readers may miss invalidations from now on."""
        now = self._now()
        for session in [one for one in self._sessions.values() if one.until <= now]:
            self._lapses.value += bool(session.member)
            self._end(session)
        if self._timer is not None:
            self._timer.cancel()
        left = min((one.until for one in self._sessions.values()), default=math.inf) - now
        if left < self._placement.timing.tick:
            self._timer = asyncio.get_running_loop().call_later(left + 0.001, self._end_lapsed)

    def _end(self, session: _ReaderSession) -> None:
        del self._sessions[session.id], self._by_mask[session.mask][session]
        self._clients.pop(session, None)
        self.due.pop(session, None)
        self._release(session.sent)
        self._release(session.queued)
        if (waiting := session.waiting) is not None:
            session.waiting = None
            waiting.deliver(_OVER)

    def close(self) -> None:
        """Grant no more leases."""
        self.serves_until = -math.inf
        if self._timer is not None:
            self._timer.cancel()
