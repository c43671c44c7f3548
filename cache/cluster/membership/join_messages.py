"""The messages with which a node requests to join, and an operator responds. Pure."""

from __future__ import annotations

from typing import Literal

from cache.cluster.net.messages import Reply, Request

Standing = Literal["admitted", "pending", "rejected", "expired", "outside", "foreign"]
"""The caller's standing. "outside": the responder has no ticket itself. "foreign": it has another one."""


class RequestApproval(Request, frozen=True, tag=230):
    """Precedes each exchange of member lists if `admit="ask"`. The response is `JoinVerdict`."""

    ticket: bytes
    """The caller's ticket, or empty."""
    host: str
    companions: list[str]
    """Names of the other members in the list of a caller without a ticket."""


class JoinVerdict(Reply, frozen=True, tag=231):
    """Reply to `RequestApproval`, and to a `PushPull` that none preceded."""

    standing: Standing
    ticket: bytes = b""
    """The responder's ticket, if the caller is admitted."""
    contacts: tuple[str, ...] = ()
    """Addresses of other members to contact."""


class ReviewJoins(Request, frozen=True, tag=232):
    """An operator lists the pending requests, or decides one. The response is `Inspected`."""

    action: Literal["pending", "approve", "reject"]
    name: str = ""
