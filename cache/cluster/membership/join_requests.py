"""The requests to join and the admitted names, and the rules that change them. Pure.

A request goes from "pending" to "approved", "rejected" or "expired". It then stays for `DECIDED_LIFETIME`, so
that its node and every member learn the outcome.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final, Literal

REQUESTS_MAX: Final = 64
"""Requests kept at once, including decided ones. Further nodes retry until one is discarded."""

NAMES_MAX: Final = 1024
"""Admitted names kept, the latest ones. Both limits together fit into one consistent register."""

DECIDED_LIFETIME: Final = 60.0
"""Seconds for which a decided request is kept. A rejected name may try again afterwards."""

JoinState = Literal["pending", "approved", "rejected", "expired"]


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinRequest:
    """The request of one node to join a cluster with `admit="ask"`. The node states its own name and host."""

    name: str
    id: str
    """Id of the instance that sent the first request."""
    address: str
    host: str | None
    asked: float
    """The time of the request, in seconds since the Unix epoch."""
    expires: float
    """The time at which a pending request expires, or a decided one is discarded."""
    state: JoinState = "pending"

    def decided(self, state: JoinState, now: float) -> JoinRequest:
        """Return this request with its outcome."""
        return replace(self, state=state, expires=now + DECIDED_LIFETIME)


@dataclass(frozen=True, slots=True)
class AdmissionList:
    """The admitted names and the requests, each oldest first."""

    names: tuple[str, ...] = ()
    requests: tuple[JoinRequest, ...] = ()

    def state_of(self, name: str, member: str, now: float) -> JoinState | None:
        """Return the state of the request that applies to this instance, or None if it may make one."""
        for one in self.requests:
            if one.name == name and now < one.expires:
                return None if one.state == "expired" and one.id != member else one.state
        return None

    def updated(
        self, now: float, *, names: Iterable[str] = (), arrivals: Iterable[JoinRequest] = ()
    ) -> AdmissionList:
        """Return the admissions with these names admitted, these requests recorded and old ones expired."""
        admitted = tuple(dict.fromkeys((*self.names, *names)))[-NAMES_MAX:]
        requests = {}
        for one in self.requests:
            if one.state == "pending" and one.name in admitted:
                requests[one.name] = one.decided("approved", now)
            elif now < one.expires:
                requests[one.name] = one
            elif one.state == "pending":
                requests[one.name] = one.decided("expired", now)
        current = AdmissionList(admitted, tuple(requests.values()))
        for one in arrivals:
            is_new = one.name not in admitted and not current.state_of(one.name, one.id, now)
            if is_new and len(requests) < REQUESTS_MAX:
                requests[one.name] = one
        return AdmissionList(admitted, tuple(requests.values()))

    def decided(self, name: str, state: JoinState, now: float) -> AdmissionList:
        """Return the admissions with the request of `name` approved or rejected, if it is pending."""
        if self.state_of(name, "", now) != "pending":
            return self
        if state == "approved":
            return self.updated(now, names=[name])
        requests = (one.decided(state, now) if one.name == name else one for one in self.requests)
        return AdmissionList(self.names, tuple(requests))
