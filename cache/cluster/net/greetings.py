"""The messages of the handshake that opens a connection, and the envelope of a traced request. Pure."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Final

import msgspec

from cache.cluster.net.messages import Request, WireMessage, exact_decoder


class Hello(WireMessage, frozen=True, tag=1):
    """First frame in each direction of a new connection. Identifies the sender and its cluster.

    Version 4 gives its reason only for a hello that it can decode, so new fields go into `Proof`.
    """

    protocol_version: int
    cluster_name: str
    partition_count: int
    """0 from a client."""
    member: str
    """Id of the calling member, or "" for a client that is not a member."""
    address: str
    """Advertised address of the calling member, or ""."""
    nonce: bytes
    """16 random bytes that the proofs cover."""
    series: str = ""
    """Common to all links of one caller to one address. The acceptor serves one of them at a time."""
    tunnel_to: str = ""
    """Address of a member. The acceptor is to relay the rest of the stream to it."""
    relay: str = ""
    """Address that the caller dialled for `tunnel_to`. A member at any other address rejects the hello."""
    frame_bytes_max: int = 0
    """The sender's limit, or 0 from a client. Members must agree, because each replicates to the others."""


class Proof(WireMessage, frozen=True, tag=2):
    """Second frame: keyed hash over both hellos, or empty bytes when the cluster has no secret."""

    mac: bytes
    wall: Annotated[float, msgspec.Meta(ge=-1e12, le=1e12)] | None = None
    """The wall clock of a member that initiates, read after the acceptor's hello has arrived."""


class Rejection(WireMessage, frozen=True, tag=3):
    """Rejects the handshake and gives the reason."""

    reason: str


class NoPlace(WireMessage, frozen=True, tag=4):
    """Sent instead of a proof by a member at its connection limit. The caller may retry."""

    reason: str


class Traced(Request, frozen=True, tag=240):
    """Request: carries another request, with the span that sent it. The reply is that of the request."""

    parent: str
    """The caller's span, as the `traceparent` of W3C Trace Context."""
    request: bytes


Greeting = Hello | Proof | Rejection | NoPlace

decode_greeting: Final[Callable[[bytes], Greeting]] = exact_decoder(Greeting, "a greeting")
