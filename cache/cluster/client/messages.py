"""The requests that clients and the command line send to members, and their responses. Pure."""

from __future__ import annotations

from cache.cluster.net.messages import Reply, Request


class CallMap(Request, frozen=True, tag=80):
    """Any connection to any member: run a map operation as if called there. The response is `Called`."""

    map: str
    method: str
    arguments: bytes
    """MessagePack map of keyword arguments."""


class Called(Reply, frozen=True, tag=81):
    """MessagePack of the result."""

    result: bytes


class Inspect(Request, frozen=True, tag=82):
    """Query a member's state: "status", "members", "table", "stats" or "copies:<map>:<hex key>"."""

    what: str


class Inspected(Reply, frozen=True, tag=83):
    """Reply with the result as MessagePack."""

    result: bytes


class Drain(Request, frozen=True, tag=84):
    """Make a member leave gracefully. The response is `Inspected` with the drain result."""
