"""The messages of tables and leases.

A *round* makes a table, or confirms the current one. Its coordinator sends `Gather` to all members, `Store`
to all that have reported, and `Commit` once each of them has stored the table and the leases of the others
have ended. Any member may run a round; the versions order them, as the ballots of Paxos do.
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from cache.cluster.ids import Address, MemberId
from cache.cluster.placement.table import Number, Seat, Table, Version
from cache.cluster.wire.messages import Seconds, WireMessage

Partition = Annotated[int, Meta(ge=0, lt=65_536)]
Instant = Annotated[float, Meta(ge=-1e12, le=1e12)]
"""A reading of the cluster's time."""

Wish = Literal["stay", "drain", "resign"]
"""A member that drains hands over its partitions. One that resigns is absent, and will return with them."""


class Gather(WireMessage, frozen=True, tag=30):
    """Requests a `Report`, and the promise to store no table of a lower version or another coordinator."""

    version: Version
    coordinator: MemberId
    known: Number
    """The id of a table that the report may leave out."""


class Report(WireMessage, frozen=True, tag=31):
    """A member's state."""

    seat: Seat
    promised: tuple[Version, MemberId]
    table_id: Number
    table: Table | None
    """The newest table that it has stored."""
    now: Instant
    is_effective: bool = False
    """Whether it knows that this table has taken effect."""
    is_serving: bool = False
    has_stalled: bool = False
    """Whether it was paused for so long that the others may have gone on without it."""
    witnessed: tuple[MemberId, ...] = ()
    """Members that ended while they had promised to take no table without this one."""
    wish: Wish = "stay"
    listed: tuple[Address, ...] = ()
    """The addresses in its `peers` and its discovery."""
    caught_up: dict[MemberId, list[Partition]] = {}  # noqa: RUF012
    """The joining replicas of its partitions that are complete, and that its writes wait for."""
    lagging: tuple[MemberId, ...] = ()
    healed: tuple[Partition, ...] = ()
    was_courted: bool = False
    """Whether an outsider has begun a round here and not ended it. Its side may go on from this table."""
    is_founder: bool = False
    """Whether its cluster has begun empty with it, so recently that a stopped one may still be starting."""
    has_met_founder: bool = False
    """Whether a new cluster has waited with it since its last table took effect."""


class Store(WireMessage, frozen=True, tag=32):
    """Requests that a member keep a table, and give up what that takes from it. The response is `Stored`."""

    table: Table
    now: Instant
    ended: tuple[MemberId, ...]
    """Absent members whose leases nobody can be using."""


class Stored(WireMessage, frozen=True, tag=33):
    """The table is stored."""

    wait: Seconds
    """Seconds until the last lease ends that this member has granted to an absent one."""


class Commit(WireMessage, frozen=True, tag=34):
    """Ends a round: a table takes effect, or the members learn why their side may not serve."""

    version: Version
    coordinator: MemberId
    table_id: Number
    refusal: str | None = None
    has_founder: bool = False
    """With a refusal: whether a new cluster waits for a stopped one."""


class Nudge(WireMessage, frozen=True, tag=35):
    """Asks the coordinator for a round."""


class RenewLease(WireMessage, frozen=True, tag=36):
    """Requests a lease. The response is `Renewed`."""

    version: Version
    """The version of the table by which the sender serves."""


class Renewed(WireMessage, frozen=True, tag=37):
    """Whether `member` promises to take no table without the requester for the length of a lease."""

    member: MemberId
    is_granted: bool
    now: Instant
