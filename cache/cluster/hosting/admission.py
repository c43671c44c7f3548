"""Decides with which nodes this one exchanges member lists, and waits for its own approval.

A cluster's *ticket* is the uuid of its first group. Founders have it once they know the group, and other
nodes receive it when their name is admitted. Two nodes exchange member lists only if their tickets are equal,
or if neither has one. A list therefore contains only admitted members, and gossip needs no check of its own.

The gate never waits for the group, because the group may need the member that is at the gate.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import msgspec

from cache.cluster.config.cluster import NAME_PATTERN, ClusterConfig
from cache.cluster.hosting.approvals import Approvals
from cache.cluster.ids import Address, MemberId, member_name
from cache.cluster.membership.discovery.finder import Finder
from cache.cluster.membership.join_messages import JoinVerdict, RequestApproval
from cache.cluster.membership.joining import ADMIT_DIFFERS, EXCHANGE_TIMEOUT
from cache.cluster.membership.service import MembershipService
from cache.cluster.net.rpc import Peer, RpcEndpoint
from cache.cluster.raft.hosted_group import HostedGroup
from cache.cluster.raft.storage.base import MemberStorage, PutValue
from cache.errors import CacheError, JoinRefusedError, RemoteProtocolError, StorageError
from cache.runtime.clock import Clock
from cache.runtime.logs import GuardedLogger
from cache.runtime.scope import Scope

logger = GuardedLogger(__name__)

REQUEST_INTERVAL: Final = 0.5
"""Seconds between two rounds in which a waiting node requests its verdict."""

CONTACTS_MAX: Final = 8
"""Addresses that a waiting node remembers, in addition to its peers."""

RECORD: Final = ("admission", b"ticket")
"""Namespace and key of the stored ticket and names."""


class AdmissionGate:
    """The `JoinGate` of a node with `admit="ask"`."""

    def __init__(
        self,
        approvals: Approvals,
        *,
        config: ClusterConfig,
        group: HostedGroup,
        membership: MembershipService,
        finder: Finder,
        rpc: RpcEndpoint,
        storage: MemberStorage | None,
        clock: Clock,
        scope: Scope,
        on_waiting: Callable[[], None],
    ) -> None:
        self.approvals = approvals
        self.is_waiting = False
        """Whether this node has found a cluster that has not admitted it."""
        self._on_waiting = on_waiting
        """Called when `is_waiting` changes."""
        self._config = config
        self._group = group
        self._membership = membership
        self._finder = finder
        self._rpc = rpc
        self._storage = storage
        self._clock = clock
        self._scope = scope
        self._is_open = False
        """Whether the stored ticket and the group's logs have been read."""
        self._ticket = b""
        self._is_ticket_new = False
        self._rejection = ""
        self._callers: dict[MemberId, None] = {}
        """The latest nodes that passed, so that their `PushPull` is served."""
        self._open_until = -math.inf
        """An exchange between nodes without a ticket may be under way until this instant."""
        self._requesting_back: asyncio.Task[None] | None = None
        approvals.on_names = lambda: scope.spawn_if_open(self._store(), name="admission.store")
        # The port is already open, and other nodes take a missing handler for another value of `admit`.
        rpc.register(RequestApproval, self._on_request)

    async def open(self) -> None:
        """Load the ticket, and start judging other nodes. A damaged ticket counts as absent."""
        with suppress(StorageError):
            if self._storage is not None and (stored := await self._storage.get(*RECORD)):
                kept = msgspec.msgpack.decode(stored, type=tuple[bytes, tuple[str, ...]])
                self._ticket, self.approvals.names = kept
        self._is_open = True

    def ticket(self) -> bytes:
        """Return this node's ticket, or empty bytes.

        A founder takes its ticket from the group in this call, and keeps it if the group is given up.
        """
        # While a log is created or removed, the view may show a group that will never serve.
        if not (self._ticket or self._group.changing.locked()):
            view = self._group.view()
            self._ticket = view.uuid if view.born else b""
        return self._ticket

    # -- JoinGate --------------------------------------------------------------------------------

    def has_passed(self, member: MemberId) -> bool:
        """See `JoinGate`."""
        return member in self._callers or self._membership.member(member) is not None

    async def introduce(self, address: Address) -> bool:
        """See `JoinGate`."""
        verdict = await self._request(address)
        if verdict.standing == "foreign":
            raise JoinRefusedError(
                f"{address} belongs to a cluster that was founded separately; to join it, start this"
                " member with an empty data_dir"
            )
        if verdict.standing == "outside" and not self.ticket():
            await self._request_each(map(Address, verdict.contacts[:CONTACTS_MAX]))
        has_passed = verdict.standing == "admitted" and verdict.ticket == self.ticket()
        return has_passed and self._allow_exchange()

    async def await_ticket(self) -> bool:
        """See `JoinGate`."""
        timeout = self._config.admit_timeout
        deadline = self._clock.monotonic() + timeout + self._config.join_timeout
        while self.is_waiting and not self.ticket():
            if self._rejection or self._clock.monotonic() >= deadline:
                reason = self._rejection or f"got no decision within {timeout:g} s (admit_timeout)"
                name = self._membership.local().name
                raise JoinRefusedError(f"the request of {name} to join {reason}")
            await asyncio.sleep(REQUEST_INTERVAL / 5)
        is_new, self._is_ticket_new = self._is_ticket_new, False
        return is_new

    # -- requesting ------------------------------------------------------------------------------

    async def _request(self, address: Address) -> JoinVerdict:
        companions = self._companions()
        request = RequestApproval(self.ticket(), self._config.host or "", companions)
        try:
            verdict = await self._rpc.call(address, request, timeout=EXCHANGE_TIMEOUT, anybody=True)
        except RemoteProtocolError as error:
            raise JoinRefusedError(f"{address}: {ADMIT_DIFFERS}") from error
        if not isinstance(verdict, JoinVerdict):
            raise RemoteProtocolError(f"{address} responded with {type(verdict).__name__}")
        if self.ticket() or verdict.standing in ("outside", "foreign"):
            return verdict
        if verdict.standing == "admitted":
            if not verdict.ticket:
                return verdict
            # A node that joined this one during the call would enter the cluster with it, unapproved.
            is_quiet = self._clock.monotonic() >= self._open_until
            is_fellow = address in self._membership.other_addresses()
            if is_fellow or (is_quiet and companions == self._companions()):
                if not is_fellow:
                    self._membership.discard_dead()  # They could return, too.
                self._ticket, self._is_ticket_new = verdict.ticket, True
                self._set_waiting(is_waiting=False)
                await self._store()
                return verdict
        if verdict.standing in ("rejected", "expired"):
            is_rejected = verdict.standing == "rejected"
            self._rejection = "was rejected" if is_rejected else "has expired (admit_timeout)"
        self._begin_waiting([address, *map(Address, verdict.contacts)])
        return verdict

    async def _request_each(self, addresses: Iterable[Address]) -> None:
        async def request(address: Address) -> None:
            with suppress(CacheError):
                await self._request(address)

        own = self._membership.local().address
        await asyncio.gather(*(request(one) for one in addresses if one != own))

    def _companions(self) -> list[str]:
        if self.ticket():
            return []
        return [one.name for one in self._membership.members() if one != self._membership.local()]

    def _begin_waiting(self, contacts: list[Address]) -> None:
        known = dict.fromkeys((*contacts, *self._finder.contacts))
        self._finder.contacts = tuple(known)[:CONTACTS_MAX]
        if not self.is_waiting:
            self._set_waiting(is_waiting=True)
            logger.warning(
                "admission.waiting name=%s: it serves nothing until `cache approve %s --at %s` admits it",
                *(self._membership.local().name, self._membership.local().name, contacts[0]),
            )
            self._scope.spawn_if_open(self._keep_requesting(), name="admission.request")

    async def _keep_requesting(self) -> None:
        while not self.ticket():
            await asyncio.sleep(REQUEST_INTERVAL)
            await self._request_each(await self._finder.find())
        self._set_waiting(is_waiting=False)

    def _set_waiting(self, *, is_waiting: bool) -> None:
        self.is_waiting = is_waiting
        self._on_waiting()

    async def _store(self) -> None:
        if self._storage is not None:
            record = msgspec.msgpack.encode((self.ticket(), self.approvals.names))
            try:
                await self._storage.commit(PutValue(*RECORD, record))
            except CacheError as error:  # The other members still know this one by its name.
                logger.warning("admission.not_stored error=%s", error)

    def _allow_exchange(self) -> bool:
        """Allow one exchange of member lists, unless this node waits."""
        if not self.ticket():
            if self.is_waiting:
                return False
            self._open_until = self._clock.monotonic() + EXCHANGE_TIMEOUT
        return True

    # -- responding ------------------------------------------------------------------------------

    def _on_request(self, message: RequestApproval, peer: Peer) -> JoinVerdict:
        member, address = peer.member, peer.address
        if member is None or address is None or not _is_plausible(member, address, message.host):
            raise RemoteProtocolError(
                "only a node with a valid name and address can request to join"
            )
        if not self._is_open:
            # The caller counts this node as absent, like one that has not started.
            return JoinVerdict("outside")
        ticket, name = self.ticket(), member_name(member)
        if not ticket:
            if message.ticket and (self._requesting_back is None or self._requesting_back.done()):
                requesting = self._request_each([address])
                self._requesting_back = self._scope.spawn(requesting, name="admission.request_back")
            if message.ticket or not self._allow_exchange():
                return JoinVerdict("outside", contacts=self._finder.contacts)
        elif message.ticket not in (b"", ticket):
            return JoinVerdict("foreign")
        elif not message.ticket and self._membership.member(member) is None:
            contacts = tuple(self._membership.other_addresses()[:CONTACTS_MAX])
            if not self.approvals.is_admitted(name):
                state = self.approvals.submit(member, address=address, host=message.host or None)
                return JoinVerdict("pending" if state == "approved" else state, contacts=contacts)
            if not all(map(self.approvals.is_admitted, message.companions)):
                return JoinVerdict("pending", contacts=contacts)
        self._callers.pop(member, None)
        self._callers[member] = None
        if len(self._callers) > self._config.limits.members_max:
            del self._callers[next(iter(self._callers))]
        return JoinVerdict("admitted", ticket)


def _is_plausible(member: MemberId, address: Address, host: str) -> bool:
    """Return whether these texts are safe to log, and short enough to store."""
    are_names = all(map(NAME_PATTERN.fullmatch, (member_name(member), host or "host")))
    return are_names and all(len(one) <= 256 and one.isprintable() for one in (member, address))
