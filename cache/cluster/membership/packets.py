"""The packet protocol of membership. Packets are small and may be reordered, lost or duplicated.

Layout: 2 magic bytes, 1 version byte, a 4-byte hash of the cluster name, with a secret 16 bytes of keyed
BLAKE2b over everything else, then a MessagePack array of sender, parts, number and lag. A packet is decoded
whole or dropped whole.

The number increases with each packet of a member instance. With a secret, the receiver tracks each sender's
numbers and drops duplicates and very old packets. This prevents replay without a clock. Without a secret,
numbers are ignored, because one forged high number could shut a member out.

Source: RFC 4303 §3.4.3 (the anti-replay window of IPsec).
"""

from __future__ import annotations

import enum
import hashlib
import hmac
from collections.abc import Callable
from typing import Annotated, Final

import msgspec
from xxhash import xxh32_digest

from cache.cluster.membership.messages import MemberRecord
from cache.cluster.net.messages import PROTOCOL_VERSION

MAGIC: Final = b"PC"
MAC_BYTES: Final = 16
HEADER_BYTES: Final = 7
PACKET_BYTES_MAX: Final = 65_507
NUMBER_FIRST: Final = 2**32
"""Numbers begin here, so that each takes the same 9 bytes."""

NUMBER_BYTES: Final = 9
WINDOW: Final = 1024
"""Numbers behind a sender's highest that may still come, out of order; older packets are dropped."""

LAG_TENTHS_MAX: Final = 127
"""Largest lag that a packet carries, 12.7 seconds: what fits one byte."""

SENDERS_MAX: Final = 8192
"""Senders whose numbers are tracked. The least recently seen non-member is discarded first."""

PINGS_MAX: Final = 3
"""Pings acknowledged per packet, so that one small packet cannot cause many."""


class _Part(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Base of everything inside a packet."""


class Ping(_Part, frozen=True, tag=1):
    """A direct probe. Only the instance named by `target` acknowledges it."""

    sequence: int
    target: str


class PingRequest(_Part, frozen=True, tag=2):
    """Requests an indirect probe: the receiver pings `target` and forwards the ack."""

    sequence: int
    target: str
    address: str


class Ack(_Part, frozen=True, tag=3):
    """Acknowledges a direct or indirect probe."""

    sequence: int


class Nack(_Part, frozen=True, tag=4):
    """Reports that the relay is alive, but the target has not responded to it."""

    sequence: int


class MemberUpdate(_Part, frozen=True, tag=5):
    """A membership update. `accuser` is the member that raised the suspicion or declared the death."""

    record: MemberRecord
    accuser: str


Part = Ping | PingRequest | Ack | Nack | MemberUpdate


class Packet(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The contents of one packet."""

    sender: str
    parts: list[Part]
    lag_tenths: int = 0
    """Longest recent stall of the sender's event loop, in tenths of a second."""


class _Numbered(_Part, frozen=True):
    """A packet on the wire."""

    sender: str
    parts: list[Part]
    number: int
    lag_tenths: Annotated[int, msgspec.Meta(ge=0, le=LAG_TENTHS_MAX)]


class Drop(enum.Enum):
    """The reason why a packet was dropped."""

    TOO_SHORT = "too_short"
    TOO_LARGE = "too_large"
    NOT_OURS = "not_ours"
    VERSION = "version"
    OTHER_CLUSTER = "other_cluster"
    BAD_MAC = "bad_mac"
    MALFORMED = "malformed"
    TOO_MANY_PINGS = "too_many_pings"
    REPLAYED = "replayed"


class _Window:
    """The anti-replay window of one sender: its highest number, and one bit for each recent number.

    Numbers below the first one seen count as received, because a sender's earlier packets are not needed.
    """

    __slots__ = ("_highest", "_taken")

    def __init__(self, number: int) -> None:
        self._highest = number
        self._taken = (1 << WINDOW) - 1  # Bit k: `_highest - k` was received.

    def admit(self, number: int) -> bool:
        """Record a number. Return False if it is a duplicate or older than the window."""
        ahead = number - self._highest
        if ahead > 0:
            kept = (self._taken << ahead) % (1 << WINDOW) if ahead < WINDOW else 0
            self._highest, self._taken = number, kept | 1
            return True
        bit = 1 << -ahead if -ahead < WINDOW else 0
        if not bit or self._taken & bit:
            return False
        self._taken |= bit
        return True


class PacketCodec:
    """Encodes, authenticates and decodes the packets of one member instance.

    Args:
        secret: the cluster's secrets. The first is used for sending, and all are accepted.
    """

    __slots__ = ("_decoder", "_encoder", "_header", "_keys", "_number", "_windows", "is_member")

    def __init__(self, *, cluster_name: str, secret: str | tuple[str, ...] | None) -> None:
        self._header = MAGIC + bytes([PROTOCOL_VERSION]) + xxh32_digest(cluster_name.encode())
        ring = (secret,) if isinstance(secret, str) else secret or ()
        self._keys = tuple(hashlib.blake2b(one.encode()).digest() for one in ring)
        self._encoder = msgspec.msgpack.Encoder()
        self._decoder = msgspec.msgpack.Decoder(_Numbered)
        self._number = NUMBER_FIRST
        self._windows: dict[str, _Window] = {}
        self.is_member: Callable[[str], bool] = lambda sender: False
        """Whether a sender is known. Replays of past instances must not displace its window."""

    @property
    def authenticates(self) -> bool:
        """Whether packets are signed with a secret."""
        return bool(self._keys)

    @property
    def overhead_bytes(self) -> int:
        """Approximate bytes that a packet needs besides its parts and the sender's id."""
        return HEADER_BYTES + (MAC_BYTES if self._keys else 0) + 9 + NUMBER_BYTES

    def size(self, part: Part) -> int:
        """Return the bytes a part takes."""
        return len(self._encoder.encode(part))

    def sign(self, packet: Packet) -> bytes:
        """Return the bytes to send."""
        self._number += 1
        numbered = _Numbered(packet.sender, packet.parts, self._number, packet.lag_tenths)
        body = self._encoder.encode(numbered)
        if not self._keys:
            return self._header + body
        return self._header + self._mac(body, self._keys[0]) + body

    def open(self, payload: bytes) -> Packet | Drop:
        """Return the packet of the bytes received, or why it is dropped."""
        start = HEADER_BYTES + (MAC_BYTES if self._keys else 0)
        if len(payload) <= start:
            return Drop.TOO_SHORT
        if len(payload) > PACKET_BYTES_MAX:
            return Drop.TOO_LARGE
        if payload[:2] != MAGIC:
            return Drop.NOT_OURS
        if payload[2] != PROTOCOL_VERSION:
            return Drop.VERSION
        if payload[:HEADER_BYTES] != self._header:
            return Drop.OTHER_CLUSTER
        body = payload[start:]
        if self._keys and not self._is_signed(body, payload[HEADER_BYTES:start]):
            return Drop.BAD_MAC
        try:
            numbered = self._decoder.decode(body)
        except (msgspec.MsgspecError, ValueError, RecursionError, OverflowError):
            return Drop.MALFORMED
        pings = sum(isinstance(part, (Ping, PingRequest)) for part in numbered.parts)
        if pings > PINGS_MAX:
            return Drop.TOO_MANY_PINGS
        if self._keys and not self._is_new(numbered.sender, numbered.number):
            return Drop.REPLAYED
        return Packet(numbered.sender, numbered.parts, numbered.lag_tenths)

    def _is_signed(self, body: bytes, mac: bytes) -> bool:
        return any(hmac.compare_digest(mac, self._mac(body, key)) for key in self._keys)

    def _is_new(self, sender: str, number: int) -> bool:
        window = self._windows.pop(sender, None)
        is_new = window is None or window.admit(number)
        if window is None and len(self._windows) >= SENDERS_MAX:
            others = (one for one in self._windows if not self.is_member(one))
            del self._windows[next(others, next(iter(self._windows)))]
        # Reinserted at the end, so that the least recently seen sender comes first.
        self._windows[sender] = _Window(number) if window is None else window
        return is_new

    def _mac(self, body: bytes, key: bytes) -> bytes:
        return hashlib.blake2b(self._header + body, digest_size=MAC_BYTES, key=key).digest()
