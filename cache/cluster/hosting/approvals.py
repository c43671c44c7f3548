"""Keeps the `AdmissionList` in a consistent register, and a copy of it on every member.

Each change is a compare-and-set by the member that wants it, so no member has a role that could be lost.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import asdict, replace
from typing import Final

import msgspec

from cache.cluster.client.messages import Inspected
from cache.cluster.events import ClusterEvent, JoinDecided, JoinRequested
from cache.cluster.ids import MemberId, member_name
from cache.cluster.membership.join_messages import ReviewJoins
from cache.cluster.membership.join_requests import (
    NAMES_MAX,
    REQUESTS_MAX,
    AdmissionList,
    JoinRequest,
    JoinState,
)
from cache.cluster.membership.service import MembershipService
from cache.cluster.net.rpc import Peer
from cache.consistent.map import ConsistentRegister
from cache.errors import OverloadedError
from cache.runtime.clock import Clock
from cache.runtime.logs import GuardedLogger
from cache.runtime.retries import BACKGROUND
from cache.runtime.scope import Scope
from cache.runtime.waiters import wait_for_event

logger = GuardedLogger(__name__)

REGISTER: Final = "cachegrid.admission"

EXPIRY_INTERVAL_MIN: Final = 0.5
"""The shortest time between two checks for expired requests, in seconds."""

ATTEMPTS_MAX: Final = 32
"""Attempts of one change while other members keep changing the register."""


class Approvals:
    """Records, expires and decides requests to join.

    Args:
        clock: its wall time dates the requests, because they outlive the process that recorded them.
        timeout: seconds until a request expires.
    """

    def __init__(
        self,
        register: ConsistentRegister[bytes],
        *,
        membership: MembershipService,
        clock: Clock,
        timeout: float,
        publish: Callable[[ClusterEvent], None],
    ) -> None:
        self.names: tuple[str, ...] = ()
        """The admitted names. They stay known while the group is unavailable or lost."""
        self.on_names: Callable[[], None] = lambda: None
        """Called when `names` changes."""
        self._register = register
        self._membership = membership
        self._clock = clock
        self._timeout = timeout
        self._publish = publish
        self._admissions = AdmissionList()
        self._arrivals: dict[str, JoinRequest] = {}
        self._wake = asyncio.Event()

    def start(self, scope: Scope) -> None:
        """Start following and maintaining the register. This creates the group, once that is possible."""
        scope.spawn(BACKGROUND.run(self._follow), name="admission.follow")
        scope.spawn(self._maintain(), name="admission.maintain")

    def is_admitted(self, name: str) -> bool:
        """Return whether this member knows `name` as admitted, without querying the group."""
        return name in self.names or name in self._membership.names()

    def submit(self, member: MemberId, *, address: str, host: str | None) -> JoinState:
        """Return the state of a node's request. Record a new one in the background, up to `REQUESTS_MAX`."""
        name, now = member_name(member), self._clock.wall()
        state = self._admissions.state_of(name, member, now)
        if (
            state is None
            and max(len(self._arrivals), len(self._admissions.requests)) < REQUESTS_MAX
        ):
            self._arrivals[name] = JoinRequest(
                name=name,
                id=member,
                address=address,
                host=host,
                asked=now,
                expires=now + self._timeout,
            )
            self._wake.set()
        return state or "pending"

    async def pending(self) -> list[JoinRequest]:
        """See `Node.pending`."""
        admissions = _decode(await self._register.get()).updated(self._clock.wall())
        return [one for one in admissions.requests if one.state == "pending"]

    async def decide(self, name: str, state: JoinState) -> bool:
        """Approve or reject a pending request. Return whether the request has this outcome."""
        admissions = await self._change(lambda old: old.decided(name, state, self._clock.wall()))
        return admissions.state_of(name, "", self._clock.wall()) == state

    async def on_review(self, message: ReviewJoins, peer: Peer) -> Inspected:
        """Serve the request of an operator."""
        if message.action == "pending":
            return Inspected(msgspec.msgpack.encode([asdict(one) for one in await self.pending()]))
        state: JoinState = "approved" if message.action == "approve" else "rejected"
        return Inspected(msgspec.msgpack.encode(await self.decide(message.name, state)))

    async def _change(self, change: Callable[[AdmissionList], AdmissionList]) -> AdmissionList:
        for _ in range(ATTEMPTS_MAX):
            entry = await self._register.get_entry()
            old = _decode(entry.value)
            new = change(old)
            encoded = msgspec.msgpack.encode(new)
            if new == old or await self._register.set(encoded, if_version=entry.version):
                return new
        raise OverloadedError("other members keep changing the requests to join; try again")

    async def _follow(self) -> None:
        async for entry in self._register.watch():
            self._adopt(_decode(entry.value))

    def _adopt(self, admissions: AdmissionList) -> None:
        known = {(one.name, one.asked): one.state for one in self._admissions.requests}
        self._admissions = admissions
        for one in admissions.requests:
            before = known.get((one.name, one.asked))
            if before != one.state:
                logger.info("admission.%s name=%s address=%s", one.state, one.name, one.address)
            if before is None:
                self._publish(JoinRequested(replace(one, state="pending")))
            if one.state not in (before, "pending"):
                self._publish(JoinDecided(one))
        listed = dict.fromkeys(admissions.names)
        names = (*(one for one in self.names if one not in listed), *listed)[-NAMES_MAX:]
        if names != self.names:
            self.names = names
            self.on_names()
        self._wake.set()

    async def _maintain(self) -> None:
        """Record arrivals and this member's name, and expire requests."""
        while True:
            ends = [one.expires - self._clock.wall() for one in self._admissions.requests]
            timeout = max(min(ends), EXPIRY_INTERVAL_MIN) if ends else None
            await wait_for_event(self._wake, timeout)
            await BACKGROUND.run(self._record)

    async def _record(self) -> None:
        self._wake.clear()
        try:
            if self._updated(self._admissions) != self._admissions:
                await self._change(self._updated)
        finally:
            self._arrivals.clear()  # A node whose request was not recorded repeats it.

    def _updated(self, admissions: AdmissionList) -> AdmissionList:
        # This member's copy restores the names after the group was given up.
        founders = () if admissions.names else self._membership.names()
        names = (*self.names, *founders, self._membership.local().name)
        return admissions.updated(self._clock.wall(), names=names, arrivals=self._arrivals.values())


def _decode(value: bytes | None) -> AdmissionList:
    return AdmissionList() if value is None else msgspec.msgpack.decode(value, type=AdmissionList)
