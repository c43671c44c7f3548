"""The handshake of a stream: identifies both sides and their cluster, and proves that both know the secret.

Pure: `connection.py` carries the greetings, and parses nothing else until the handshake is done.

    initiator                    acceptor
    Hello            ->          checks it
    checks it        <-          Hello
    Proof            ->          verifies it
    verifies it      <-          Proof

Either side may send `Rejection(reason)` instead of its next greeting, which ends the stream. An acceptor at
its connection limit responds to a valid proof with `NoPlace(reason)`.

A proof is a keyed hash of the sender's role and both encoded hellos. The fresh nonce in each hello prevents
replay, and the role prevents reflection. The initiator proves first, so an unauthenticated caller receives
nothing derived from the secret.

During rotation a side has several secrets. The initiator puts a hash for each into one `Proof`, and the
acceptor responds with one that both have. Neither names the secret, because a key identifier would allow
offline guessing.

A member's proof carries its wall clock, which it read between the acceptor's hello and the proof's arrival.
The acceptor rejects a reading that is more than `CLOCK_SKEW_MAX` outside that interval. A pause or a slow
network only widens the interval, so no delay makes a right clock look wrong.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Callable
from enum import Enum, auto
from typing import Final, overload

import msgspec

from cache.cluster.ids import parse_address
from cache.cluster.net.greetings import Hello, NoPlace, Proof, Rejection, decode_greeting
from cache.cluster.net.messages import PROTOCOL_VERSION, encode_message, exact_decoder
from cache.errors import RemoteProtocolError

NONCE_BYTES: Final = 16
MAC_BYTES: Final = 32
PROOFS_MAX: Final = 4
"""Maximum hashes in one proof, and so the maximum number of secrets."""

QUOTED_MAX: Final = 128
"""Characters of a peer's text that are repeated in a reason or a log line."""

CLOCK_SKEW_MAX: Final = 60.0
"""Seconds by which the wall clocks of two members may differ. Tokens, approvals and jobs rely on them."""


class _AnyHello(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The start that the hellos of all versions share."""

    protocol_version: int


_decode_any_hello: Final = exact_decoder(_AnyHello, "a greeting")


class StreamSide(Enum):
    """A side of the stream. The value is hashed into the proof."""

    INITIATOR = b"initiator"
    ACCEPTOR = b"acceptor"


class HandshakeState(Enum):
    """State of a handshake: EXPECT_HELLO -> EXPECT_PROOF -> DONE, or REJECTED from any state but DONE."""

    EXPECT_HELLO = auto()
    EXPECT_PROOF = auto()
    DONE = auto()
    REJECTED = auto()


@overload
def derive_key(secret: str | None) -> bytes | None: ...


@overload
def derive_key(secret: tuple[str, ...]) -> tuple[bytes, ...]: ...


def derive_key(secret: str | tuple[str, ...] | None) -> bytes | tuple[bytes, ...] | None:
    """Return the key, or the ring of keys, for proofs; None for a cluster without a secret."""
    match secret:
        case None:
            return None
        case str():
            return _derive(secret)
        case _:
            return tuple(_derive(one) for one in secret)


def _derive(secret: str) -> bytes:
    return hashlib.blake2b(secret.encode(), digest_size=32, person=b"cache handshake").digest()


class Handshake:
    """One side of one handshake.

    Args:
        key: the result of `derive_key` for this side's secrets.
        wall: reads a member's wall clock. Clients have none, and are not checked.
        client_key: returns the key that an acceptor without a secret tries for a client that gives one.

    `peer` is the other side's hello, once accepted. In state REJECTED, `reason` says why, `rejected_by_peer`
    which side rejected, and `is_full` whether a connection limit was the cause.
    """

    def __init__(
        self,
        role: StreamSide,
        hello: Hello,
        key: bytes | tuple[bytes, ...] | None,
        *,
        wall: Callable[[], float] | None = None,
        client_key: Callable[[], bytes | None] = lambda: None,
    ) -> None:
        self.state = HandshakeState.EXPECT_HELLO
        self.peer: Hello | None = None
        self.reason = ""
        self.rejected_by_peer = False
        self.is_full = False
        self.admit: Callable[[Hello], str | None] = lambda hello: None
        """The acceptor calls this with an authenticated hello. Returns the limit that is reached, or None."""
        self.binding = b""
        """Identifies the TLS session, if one joins the two sides. A proof is valid only in that session."""
        self._role = role
        self._hello = hello
        self._hello_body = encode_message(hello)
        self._peer_body = b""
        self._common: bytes | None = None
        """The secret key that both sides have."""
        self._keys = (key,) if isinstance(key, bytes) else key or ()
        self._client_key = client_key
        self._wall = wall
        self._greeted_at: float | None = None
        """The wall clock when the peer's hello arrived."""

    @property
    def initiator(self) -> Hello:
        """The initiator's hello, once both hellos are known."""
        assert self.peer is not None
        return self._hello if self._role is StreamSide.INITIATOR else self.peer

    @property
    def is_member(self) -> bool:
        """Whether this side is a member, not a client."""
        return bool(self._hello.member)

    @property
    def is_awaiting_caller(self) -> bool:
        """Whether this side is the acceptor and has received no hello yet."""
        return self._role is StreamSide.ACCEPTOR and self.state is HandshakeState.EXPECT_HELLO

    def start(self) -> list[bytes]:
        """Return the greetings to send as soon as the stream is open."""
        return [self._hello_body] if self._role is StreamSide.INITIATOR else []

    def receive(self, body: bytes) -> list[bytes]:
        """Take one greeting from the peer and return those to send.

        Raises:
            RemoteProtocolError: not a greeting, or not the one expected now.
        """
        try:
            greeting = decode_greeting(body)
        except RemoteProtocolError:
            version, own = _decode_any_hello(body).protocol_version, self._hello.protocol_version
            if version == own or self.state is not HandshakeState.EXPECT_HELLO:
                raise
            return [self._reject(_other_version(version, own))]
        match self.state, greeting:
            case ((HandshakeState.EXPECT_HELLO | HandshakeState.EXPECT_PROOF), Rejection()):
                self.rejected_by_peer = True
                self._end(_printable(greeting.reason))
                return []
            case ((HandshakeState.EXPECT_HELLO | HandshakeState.EXPECT_PROOF), NoPlace()):
                self.rejected_by_peer = self.is_full = True
                self._end(_printable(greeting.reason))
                return []
            case HandshakeState.EXPECT_HELLO, Hello():
                return self._receive_hello(greeting, body)
            case HandshakeState.EXPECT_PROOF, Proof():
                return self._receive_proof(greeting)
            case _:
                raise RemoteProtocolError(f"{type(greeting).__name__} is not expected now")

    def _receive_hello(self, hello: Hello, body: bytes) -> list[bytes]:
        reason = find_mismatch(self._hello, hello)
        if reason is not None:
            return [self._reject(reason)]
        self.peer = hello
        self._peer_body = body
        self.state = HandshakeState.EXPECT_PROOF
        self._greeted_at = None if self._wall is None else self._wall()
        if self._role is StreamSide.ACCEPTOR:
            return [self._hello_body]
        return [
            encode_message(Proof(self._proof(StreamSide.INITIATOR, self._keys), self._greeted_at))
        ]

    def _receive_proof(self, proof: Proof) -> list[bytes]:
        assert self.peer is not None
        acceptor = self._role is StreamSide.ACCEPTOR
        common = self._common_keys(
            StreamSide.INITIATOR if acceptor else StreamSide.ACCEPTOR, proof.mac
        )
        if common is None:
            return [self._reject(self._why_unproven(proof.mac))]
        if acceptor and self.peer.member and (reason := self._why_untimely(proof.wall)):
            return [self._reject(reason)]
        if acceptor and (reason := self.admit(self.peer)) is not None:
            self.is_full = True
            self._end(reason)
            return [encode_message(NoPlace(reason))]
        self.state = HandshakeState.DONE
        self._common = common[0] if common else None
        return [encode_message(Proof(self._proof(StreamSide.ACCEPTOR, common)))] if acceptor else []

    def stream_keys(self) -> tuple[bytes, bytes] | None:
        """Return the keys for sending and for receiving, or None without a secret.

        They derive from the common secret and both hellos, so an attacker who only relays the handshake does
        not know them.
        """
        if self._common is None:
            return None
        other = StreamSide.INITIATOR if self._role is StreamSide.ACCEPTOR else StreamSide.ACCEPTOR
        return self._stream_key(self._role, self._common), self._stream_key(other, self._common)

    def _stream_key(self, sender: StreamSide, key: bytes) -> bytes:
        digest = hashlib.blake2b(
            self._transcript(sender), key=key, digest_size=32, person=b"cache stream"
        )
        return digest.digest()

    def _common_keys(self, author: StreamSide, proven: bytes) -> tuple[bytes, ...] | None:
        """Return a tuple of the first own key that matches `proven`, empty without a secret, or else None."""
        keys = self._keys
        if not keys and not proven:
            return ()
        if not keys and not self.initiator.member and author is StreamSide.INITIATOR:
            keys = (key,) if (key := self._client_key()) else ()
        # Only an initiator has to prove with several keys: an acceptor knows which one is common.
        limit = MAC_BYTES * (PROOFS_MAX if author is StreamSide.INITIATOR else 1)
        if len(proven) > limit:
            return None
        offered = [proven[i : i + MAC_BYTES] for i in range(0, len(proven), MAC_BYTES)]
        for key in keys:
            expected = self._proof(author, (key,))
            if any(hmac.compare_digest(expected, mac) for mac in offered):
                return (key,)
        return None

    def _why_untimely(self, theirs: float | None) -> str | None:
        if theirs is None or self._wall is None or self._greeted_at is None:
            return None
        earliest, latest = sorted((self._greeted_at, self._wall()))  # The clock may have been set.
        skew = max(theirs - latest, earliest - theirs)
        if skew <= CLOCK_SKEW_MAX:
            return None
        return (
            f"clock differs: {skew:.0f} s {'ahead of' if theirs > latest else 'behind'} the rejecting"
            f" member's, and the limit is {CLOCK_SKEW_MAX:.0f} s; synchronize the hosts' clocks, as with NTP"
        )

    def _why_unproven(self, proven: bytes) -> str:
        if not self._keys:
            return "secret differs: given, but the rejecting member has none"
        if not proven:
            return "secret differs: none given, but the rejecting member has one"
        ring = "those" if len(self._keys) > 1 else "the one"
        proxy = ", or a proxy terminates TLS" if self.binding else ""
        remedy = "set the same `secret`, because each user has a different default"
        return f"secret differs from {ring} that the rejecting member has{proxy}; {remedy}"

    def _proof(self, author: StreamSide, keys: tuple[bytes, ...]) -> bytes:
        """Return one keyed hash of the transcript per key, one after the other."""
        transcript = self._transcript(author)
        return b"".join(
            hashlib.blake2b(transcript, key=key, digest_size=MAC_BYTES).digest() for key in keys
        )

    def _transcript(self, author: StreamSide) -> bytes:
        first, second = self._hello_body, self._peer_body
        if self._role is StreamSide.ACCEPTOR:
            first, second = second, first
        binding = bytes([len(self.binding)]) + self.binding
        return b"".join((author.value, binding, len(first).to_bytes(4, "big"), first, second))

    def _reject(self, reason: str) -> bytes:
        self._end(reason)
        return encode_message(Rejection(reason))

    def _end(self, reason: str) -> None:
        self.state = HandshakeState.REJECTED
        self.reason = reason


def find_mismatch(own: Hello, peer: Hello) -> str | None:
    """Return why `own` may not talk to `peer`, naming both values, or None when it may.

    Raises:
        RemoteProtocolError: the peer's hello is malformed (address or nonce).
    """
    if peer.protocol_version != own.protocol_version:
        return _other_version(peer.protocol_version, own.protocol_version)
    if len(peer.nonce) != NONCE_BYTES:
        raise RemoteProtocolError(f"hello with a nonce of {len(peer.nonce)} bytes")
    if peer.address:
        try:
            parse_address(peer.address)
        except ValueError as error:
            raise RemoteProtocolError(f"hello with a bad address: {error}") from error
    if peer.cluster_name != own.cluster_name:
        return _differs("cluster name", peer.cluster_name, own.cluster_name)
    if peer.tunnel_to and peer.relay != own.address:
        return _differs("relay address", peer.relay, own.address)
    has_counts = all(hello.member or hello.partition_count for hello in (own, peer))
    if has_counts and peer.partition_count != own.partition_count:
        remedy = "" if peer.member else "; create a new client"
        return _differs("partition count", peer.partition_count, own.partition_count) + remedy
    if len({own.frame_bytes_max, peer.frame_bytes_max} - {0}) > 1:
        return _differs("limits.frame_bytes_max", peer.frame_bytes_max, own.frame_bytes_max)
    return None


def new_hello(
    *, cluster_name: str, partition_count: int, member: str, address: str, nonce: bytes
) -> Hello:
    """Return this side's hello."""
    return Hello(
        protocol_version=PROTOCOL_VERSION,
        cluster_name=cluster_name,
        partition_count=partition_count,
        member=member,
        address=address,
        nonce=nonce,
    )


def _other_version(theirs: int, ours: int) -> str:
    return f"{_differs('protocol version', theirs, ours)}; run the same release everywhere"


def _differs(what: str, theirs: object, ours: object) -> str:
    return f"{what} differs: {quote(theirs)} there, {quote(ours)} at the rejecting member"


def _printable(reason: str) -> str:
    """Return an unauthenticated peer's reason, truncated and with control characters escaped."""
    return "".join(c if c.isprintable() else repr(c)[1:-1] for c in reason[: 4 * QUOTED_MAX])


def quote(value: object) -> str:
    """Return a peer's value, escaped and truncated for a reason or a log line."""
    return repr(value)[:QUOTED_MAX]
