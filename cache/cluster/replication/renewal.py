"""`Renewal`: the reading side of local reads. A member keeps a session with each owner that its host reads.

It ends all sessions before it accepts another table. A table takes effect only when each member has accepted
it, or has been without a renewal for a whole lease. So a new owner never meets a copy from an earlier one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from random import Random
from typing import Any, Final

from cache.cluster.ids import MemberId
from cache.cluster.net.callbacks import Postponed, Receiver
from cache.cluster.net.messages import Reply
from cache.cluster.net.rpc import Peer, RpcEndpoint
from cache.cluster.placement.service import Placement
from cache.cluster.placement.table import Table
from cache.cluster.placement.timing import DRIFT
from cache.cluster.replication.member_store import MemberStore
from cache.cluster.replication.read_leases import READER, ReadLeases
from cache.cluster.replication.read_messages import (
    MEMBER_BITS,
    USED_MAX,
    CloseReads,
    OpenReads,
    ReadsGranted,
    RenewReads,
)
from cache.errors import CacheError

IDLE_SECONDS: Final = 30.0
"""Seconds without a read after which a session ends, so that an idle host sends nothing."""

_IGNORED: Final = Receiver(lambda _: None)


class _OwnerSession:
    receiver: Receiver

    def __init__(self, number: int, owner: MemberId, table: Table, leases: ReadLeases) -> None:
        self.number, self.owner, self.leases = number, owner, leases
        self.address = table.addresses[owner]
        self.partitions = table.owned_by(owner)
        self.cell = leases.take_cell()
        self.is_granted = False
        self.asked_at = self.used_at = 0.0
        self.used: list[int] = []
        self.next_slot = 0


class Renewal:
    """The sessions of one member.

    Args:
        own: the handlers of this member as an owner. It has a session with itself, too.
    """

    def __init__(
        self,
        member_store: MemberStore,
        placement: Placement,
        rpc: RpcEndpoint,
        own: Mapping[type, Callable[[Any, Peer], Reply | Postponed]],  # Any: that request
        rng: Random,
    ) -> None:
        self._member_store = member_store
        self._placement = placement
        self._rpc = rpc
        self._own = own
        self._rng = rng
        self._now = member_store.store.monotonic
        self._table: Table | None = None
        self._sessions: dict[MemberId, _OwnerSession] = {}

    def follow_table(self) -> None:
        """End all sessions unless their table is the last one, and has taken effect."""
        lease_state = self._placement.lease_state
        table = lease_state.effective if lease_state.effective is lease_state.stored else None
        if table is not self._table:
            self.close()
            self._table = table

    def on_tick(self) -> None:
        """Open the sessions that processes want, and end those that none uses."""
        if (table := self._table) is None:
            return
        leases, now = self._member_store.cells.leases, self._now()
        for session in list(self._sessions.values()):
            used = leases.take_used(session.cell, session.next_slot, USED_MAX - len(session.used))
            if used:
                session.used += used
                session.used_at, session.next_slot = now, used[-1]
            elif now - session.used_at > IDLE_SECONDS:
                self._end(session)
        for owner in dict.fromkeys(map(table.owner, leases.take_wanted(len(table.assignments)))):
            if owner is not None and owner in table.present and owner not in self._sessions:
                self._open(owner, table, leases)

    def _open(self, owner: MemberId, table: Table, leases: ReadLeases) -> None:
        if leases.is_spent:
            self.close()
            self._member_store.store.files.header.replace_stamps()
            leases.start_over()
        reader = list(table.present).index(self._placement.member) % MEMBER_BITS + 1
        leases.numbers[READER] = reader
        session = self._sessions[owner] = _OwnerSession(
            self._rng.getrandbits(62), owner, table, leases
        )
        session.receiver = Receiver(partial(self._on_response, session))
        session.used_at = self._now()
        self._ask(session, OpenReads(session.number, reader, table.id), session.receiver)

    def _ask(
        self,
        session: _OwnerSession,
        request: OpenReads | RenewReads | CloseReads,
        receiver: Receiver,
    ) -> None:
        session.asked_at = self._now()
        if session.owner != self._placement.member:
            self._rpc.send(session.address, request, self._placement.timing.lease, receiver)
            return
        response = self._own[type(request)](request, Peer(session.owner, session.address))
        if isinstance(response, Postponed):
            response.deliver = receiver.set_result
        else:
            receiver.set_result(response)

    def _on_response(self, session: _OwnerSession, response: Reply | CacheError) -> None:
        if self._sessions.get(session.owner) is not session:
            return
        if type(response) is not ReadsGranted:
            self._end(session)
            return
        header, leases = self._member_store.store.files.header, session.leases
        for stamp in response.stamps:
            header.stamps[stamp] = header.new_stamp()
        # The response may be old. The owner's lease began no sooner than the request.
        leases.until[session.cell] = session.asked_at + response.seconds * DRIFT
        if not session.is_granted:
            session.is_granted = True
            for partition in session.partitions:
                leases.cell_of[partition] = session.cell
        used, session.used = session.used, []
        self._ask(session, RenewReads(session.number, used), session.receiver)

    def _end(self, session: _OwnerSession) -> None:
        del self._sessions[session.owner]
        session.leases.until[session.cell] = 0.0
        for partition in session.partitions:
            session.leases.cell_of[partition] = 0
        self._ask(session, CloseReads(session.number), _IGNORED)

    def close(self) -> None:
        """End all sessions."""
        for session in list(self._sessions.values()):
            self._end(session)
