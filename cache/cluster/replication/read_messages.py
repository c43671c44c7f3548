"""The call that a reader keeps open to each owner whose keys it has copies of."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from cache.cluster.net.messages import Reply, Request, Seconds
from cache.cluster.placement.table import Number
from cache.store.header import READ_SLOTS, SHARD_STAMPS

MEMBER_BITS: Final = 56
BITS: Final = 64
"""An owner notes readers in one word for each stamp. Members share its first bits, and clients the rest."""

USED_MAX: Final = 2048
"""Slots that one `RenewReads` reports as used."""

ReaderNumber = Annotated[int, Meta(ge=0, le=BITS)]
"""A reader's bit, counted from 1. A caller that keeps no copies has 0."""

Slot = Annotated[int, Meta(ge=0, lt=READ_SLOTS)]
Stamp = Annotated[int, Meta(ge=0, lt=SHARD_STAMPS)]


class OpenReads(Request, frozen=True, tag=60):
    """Begins a session. The response is `ReadsGranted`, or `Done` if the owner grants no lease now."""

    session: Number
    reader: Annotated[int, Meta(ge=1, le=BITS)]
    table_id: Number | None
    """A member's table. A client has None, and no write waits for it."""


class RenewReads(Request, frozen=True, tag=61):
    """Confirms the last `ReadsGranted`, and requests the next. `Done` in its place ends the session.

    A member's request waits until there are invalidations, or for a third of a lease.
    """

    session: Number
    used: list[Slot]
    """The slots of copies that were read. They count for the owner's eviction."""


class CloseReads(Request, frozen=True, tag=62):
    """Says that a session's copies are no longer read, so that no write waits for the end of its lease."""

    session: Number


class ReadsGranted(Reply, frozen=True, tag=63):
    """A lease for all copies of the session, except those under some stamps."""

    seconds: Seconds
    """Its length, from the request on."""
    stamps: list[Stamp]
