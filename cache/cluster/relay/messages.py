"""The requests of a worker to a member that relays for it, and their responses. Pure."""

from __future__ import annotations

from cache.cluster.raft.messages import CallGroup, QueryGroup
from cache.cluster.wire.messages import Failure, Seconds, WireMessage


class LocateGroup(WireMessage, frozen=True, tag=260):
    """Wait for news of a group, and then search for its leader. The response is `GroupLocated`."""

    group: str
    uuid: bytes
    """The group that the worker knows, or empty."""
    hold: Seconds
    """The longest wait. A new leader ends it, and so does an operator who gives the group up."""
    timeout: Seconds
    """The longest search; 0 for none."""


class GroupLocated(WireMessage, frozen=True, tag=261):
    """A group as the member knows it."""

    uuid: bytes
    """Empty if the member knows no group."""
    is_given_up: bool
    """Whether an operator has given up the group of the request."""
    has_leader: bool
    outage: str
    """The reason why the group would not respond."""


class RelayToLeader(WireMessage, frozen=True, tag=262):
    """Send a request to the leader that the member knows, once. The response is `GroupReply`."""

    request: CallGroup | QueryGroup


class GiveUpGroup(WireMessage, frozen=True, tag=263):
    """Run `Consistent.give_up` on the member. The response is `Done`."""

    group: str
    uuid: str
    assume_dead: bool


class CallWorker(WireMessage, frozen=True, tag=264):
    """Like `CallShard`, for one of the member's workers. The response is `Called`."""

    worker: str
    request: bytes
    timeout: Seconds


class TakeCalls(WireMessage, frozen=True, tag=265):
    """Collect the calls for a worker, which counts as alive while this connection lasts.

    The response is `TakenCalls`. It comes early when the members change.
    """

    application: str
    worker: str
    has_board: bool
    """Whether the worker serves the dashboard's page on durable work."""
    hold: Seconds | None
    """Long polling: seconds that the member may wait for a call. None: the worker takes no more calls."""


class TakenCalls(WireMessage, frozen=True, tag=266):
    """Calls that no other response contains."""

    address: str
    """The member's advertised address."""
    calls: list[tuple[int, bool, bytes]]
    """For each call: its number, whether it is for the board, and its request."""


class FinishCall(WireMessage, frozen=True, tag=267):
    """The outcome of a taken call. The response is `Done`."""

    worker: str
    number: int
    outcome: bytes | Failure


class FindDead(WireMessage, frozen=True, tag=268):
    """Run `WorkLink.find_dead` on the member. The response is `FoundDead`."""

    addresses: dict[str, str]


class FoundDead(WireMessage, frozen=True, tag=269):
    """The names of those that are dead."""

    names: list[str]
