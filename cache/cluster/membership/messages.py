"""The stream messages of membership: probes, and comparisons of member lists. Pure."""

from __future__ import annotations

from cache.cluster.net.messages import InternalRequest, Reply, WireMessage


class StreamPing(InternalRequest, frozen=True, tag=12):
    """Membership's fallback probe over a stream. Only the instance `target` replies with `Done`."""

    target: str


class MemberRecord(WireMessage, frozen=True):
    """The wire form of a `Member`; see membership/members.py for the fields."""

    id: str
    address: str
    incarnation: int
    state: int
    seniority: int
    leaving: bool
    weight: int
    host: str
    zone: str
    tags: dict[str, str]
    votes: bool = True
    resumed_store: str = ""


class PushPull(InternalRequest, Reply, frozen=True, tag=20):
    """Full exchange of membership state; the reply is a `PushPull` too."""

    join: bool
    records: list[MemberRecord]


class Looking(Reply, frozen=True, tag=120):
    """Reply to a joining node's `PushPull`: the responder has not found a cluster either."""

    member: str
    """The responder's rank, which is its id with an optional prefix; see `Search.rank`."""


class CallBack(InternalRequest, frozen=True, tag=23):
    """Tests whether the members can connect to a joining node.

    That node sends it to a member, which sends it back over a connection of its own.
    """

    target: str
    """The id of the joining node."""


class CalledBack(Reply, frozen=True, tag=24):
    """Reply to `CallBack`."""

    error: str | None
    """The reason why the member has not reached the joining node, or None if it has."""


class CompareMembers(InternalRequest, frozen=True, tag=21):
    """Precedes a `PushPull`, which is skipped if both sides have the same view of the live members."""

    digest: int
    """The sender's `MemberList.digest`."""


class MembersCompared(Reply, frozen=True, tag=22):
    """Reply: whether the digest of the receiver's view is the same."""

    equal: bool
