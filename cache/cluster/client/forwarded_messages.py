"""The requests for errands. The response to each is `Outcomes`."""

from __future__ import annotations

from cache.cluster.net.messages import Reply, Request, WireError


class EditRows(Request, frozen=True, tag=87):
    """Runs encoded edits of distinct keys through the map's store. Each has an outcome."""

    map: str
    edits: list[bytes]


class LoadRows(Request, frozen=True, tag=88):
    """Queries the map's store. Each encoded key has a `Row`."""

    map: str
    keys: list[bytes]
    awaits_deletes: bool
    """Whether the store must first get the queued deletes of these keys."""


class Execute(Request, frozen=True, tag=89):
    """Runs a processor. The one outcome is `Executed`."""

    map: str
    key: bytes
    function: str
    arguments: bytes
    ttl: float | None
    """The default of the caller's handle, or None for that of the map's policy."""


class Outcomes(Reply, frozen=True, tag=90):
    """Encoded results, or errors."""

    outcomes: list[bytes | WireError]


Row = tuple[bytes | None, float | None, tuple[str, ...]]
"""An encoded value or None, its time to live, and its tags."""

Executed = tuple[bytes, bool]
"""The encoded result, or with True the processor's packed exception."""
