"""The messages of tables and leases.

A *round* makes a table, or confirms the current one. Its coordinator sends `Prepare` to all members, `Accept`
to all that have reported, and `Commit` once each of them has stored the table and the leases of the others
have ended. Any member may run a round; the versions order them, as the ballots of Paxos do.
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from cache.cluster.ids import Address, MemberId
from cache.cluster.membership.discovery.listing import Listing
from cache.cluster.net.messages import (
    InternalRequest,
    OneWayMessage,
    Reply,
    Request,
    Seconds,
)
from cache.cluster.placement.differences import TableDifference
from cache.cluster.placement.table import MemberEntry, Number, Table, Version

Partition = Annotated[int, Meta(ge=0, lt=65_536)]
Instant = Annotated[float, Meta(ge=-1e12, le=1e12)]
"""A reading of the cluster's time."""

Wish = Literal["stay", "drain", "resign"]
"""A member that drains hands over its partitions. One that resigns is absent, and will return with them."""


class Prepare(InternalRequest, frozen=True, tag=30):
    """Requests a report, and the promise to store no table of a lower version or another coordinator."""

    version: Version
    coordinator: MemberId
    known: Number
    """The id of a table that the report may leave out."""


class MemberReport(Reply, frozen=True, tag=31):
    """A member's state."""

    entry: MemberEntry
    promised: tuple[Version, MemberId]
    table_id: Number
    table: Table | None
    """The newest table that it has stored."""
    now: Instant
    is_effective: bool = False
    """Whether it knows that this table has taken effect."""
    is_serving: bool = False
    ended: dict[MemberId, bool] = {}  # noqa: RUF012
    """The members that it has seen end, each with whether it still held their lease."""
    has_lapsed: bool = False
    """Whether its source may have dropped it for long since its last round, so that it counts as removed."""
    wish: Wish = "stay"
    listing: Listing = Listing()
    forgotten: dict[Address, bool] = {}  # noqa: RUF012
    """The addresses that an operator has given up here, with whether the entries stay."""
    caught_up: dict[MemberId, list[Partition]] = {}  # noqa: RUF012
    """The joining replicas of its partitions that are complete, and that its writes wait for."""
    lagging: tuple[MemberId, ...] = ()
    healed: tuple[Partition, ...] = ()


class Accept(InternalRequest, frozen=True, tag=32):
    """Requests that a member keep a table, and give up what that takes from it. It responds `Accepted`."""

    table: TableDifference
    """It starts from the table in the member's report, or from none."""
    now: Instant


class Accepted(Reply, frozen=True, tag=33):
    """The table is stored."""

    lease: Seconds
    """The length of the leases that this member has granted."""


class Commit(InternalRequest, frozen=True, tag=34):
    """Ends a round: a table takes effect, or the members learn why their side may not serve."""

    version: Version
    coordinator: MemberId
    table_id: Number
    refusal: str | None = None


class Nudge(OneWayMessage, frozen=True, tag=35):
    """Asks the coordinator for a round."""


class RenewLease(InternalRequest, frozen=True, tag=36):
    """Requests a lease. The response is `Renewed`."""

    version: Version
    """The version of the table by which the sender serves."""


class Renewed(Reply, frozen=True, tag=37):
    """Whether `member` promises to take no table without the requester for `lease` seconds."""

    member: MemberId
    address: Address
    is_granted: bool
    now: Instant
    lease: Seconds


class Forget(Request, frozen=True, tag=38):
    """An operator's request to run `Node.forget`. The response is `Done`."""

    address: Address
    keep_entries: bool = False
