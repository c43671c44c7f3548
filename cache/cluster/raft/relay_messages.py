"""The requests of a worker to a member that relays for it, and their responses. Pure."""

from __future__ import annotations

from cache.cluster.net.messages import Reply, Request, Seconds
from cache.cluster.raft.messages import GroupRequest


class LocateGroup(Request, frozen=True, tag=260):
    """Wait for news of a group, and then search for its leader. The response is `GroupLocated`."""

    group: str
    uuid: bytes
    """The group that the worker knows, or empty."""
    leader: str
    """The latest `GroupLocated.leader` that the worker has. Another one is news."""
    hold: Seconds
    """The longest wait. A new leader ends it, and so does an operator who gives the group up."""
    timeout: Seconds
    """The longest search; 0 for none."""


class GroupLocated(Reply, frozen=True, tag=261):
    """A group as the member knows it."""

    uuid: bytes
    """Empty if the member knows no group."""
    is_given_up: bool
    """Whether an operator has given up the group of the request."""
    has_leader: bool
    leader: str
    """The address of the leader's member; empty if it is unknown."""
    outage: str
    """The reason why the group would not respond."""


class RelayToLeader(Request, frozen=True, tag=262):
    """Send a request to the leader that the member knows, once. The response is `GroupReply`."""

    request: GroupRequest


class GiveUpGroup(Request, frozen=True, tag=263):
    """Run `Consistent.give_up` on the member. The response is `Done`."""

    group: str
    uuid: str
    assume_dead: bool


class Attend(Request, frozen=True, tag=270):
    """Show that a worker lives for as long as this connection lasts. The response is `Attended`."""

    application: str
    worker: str
    """Empty to learn only the member's address."""
    is_leaving: bool = False


class Attended(Reply, frozen=True, tag=271):
    """The member's advertised address."""

    address: str


class FindWorker(Request, frozen=True, tag=272):
    """Ask a member whether a worker is connected to it. The response is `FoundWorker`."""

    worker: str


class FoundWorker(Reply, frozen=True, tag=273):
    """Reply to `FindWorker`."""

    is_present: bool
