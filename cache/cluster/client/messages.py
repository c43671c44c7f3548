"""The requests that clients and the command line send to members, and their responses. Pure."""

from __future__ import annotations

import msgspec

from cache.cluster.partitions.messages import TableId, TableRecord
from cache.cluster.wire.messages import Seconds, WireMessage


class FetchView(WireMessage, frozen=True, tag=121):
    """A client requests a member's partition table. The response is `ClusterView`."""

    id: TableId
    """Id of the client's table, with version 0 if it has none."""
    confirm: bool
    """Whether the member must first verify that its table is current."""
    hold: Seconds = 0.0
    """Long polling: seconds that the member may wait while it has the same table as the client."""


class ClusterView(WireMessage, frozen=True, tag=122):
    """The partition table and the settings that a client needs."""

    table: TableRecord | None
    """The member's table, or None if the client already has it."""
    is_current: bool
    """Whether the table was the coordinator's during the call. Set only for a request with `confirm`."""
    replica_count: int
    read_quorum: int
    read_through: list[str] = msgspec.field(default_factory=list)
    """Names of the maps whose owners load absent keys from a store."""


class Call(WireMessage, frozen=True, tag=80):
    """Any connection to any member: run a map operation as if called there. The response is `Called`."""

    map: str
    method: str
    arguments: bytes
    """MessagePack map of keyword arguments."""


class Called(WireMessage, frozen=True, tag=81):
    """MessagePack of the result."""

    result: bytes


class CallShard(WireMessage, frozen=True, tag=220):
    """A request of `cache.durable` to the owner of a shard. The response is `Called`."""

    application: str
    request: bytes


class Inspect(WireMessage, frozen=True, tag=82):
    """Query a member's state: "status", "members", "table", "stats" or "copies:<map>:<hex key>"."""

    what: str


class Inspected(WireMessage, frozen=True, tag=83):
    """Reply with the result as MessagePack."""

    result: bytes


class Drain(WireMessage, frozen=True, tag=84):
    """Make a member leave gracefully. The response is `Inspected` with the drain result."""
