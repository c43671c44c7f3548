"""The requests by which members bring the dumps of an older release together."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from cache.cluster.ids import MemberId
from cache.cluster.placement.table import Number
from cache.cluster.wire.messages import WireMessage


class ListDumps(WireMessage, frozen=True, tag=250):
    """Requests a member's `Offer`."""


class Dump(WireMessage, frozen=True):
    """One file."""

    name: str
    age: Annotated[float, Meta(ge=0)]
    """Seconds since it was written, by the clock of its own host."""
    others: list[str]
    """The names of the dumps that may have later writes."""


class Offer(WireMessage, frozen=True, tag=251):
    """The dumps of a member, and whether it is too late for them."""

    member: MemberId
    is_used: bool
    dumps: list[Dump]


class ReadDump(WireMessage, frozen=True, tag=252):
    """Requests the next bytes of a dump. The response is `Called`, and empty at the end."""

    name: str
    offset: Number


class EndImport(WireMessage, frozen=True, tag=253):
    """Lets a member serve, and take no further import. The response is `Done`."""

    version: Number
    """Later versions and tokens are above this one."""
    backed: list[str]
    """The maps that have writes for a database."""
    spent: list[str]
    """The dumps to remove."""
