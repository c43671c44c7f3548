"""The input events and the outputs of the membership state machine. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from cache.cluster.ids import Address, MemberId
from cache.cluster.membership.messages import MemberRecord
from cache.cluster.membership.packets import Packet, Part


@dataclass(frozen=True, slots=True)
class PacketReceived:
    """A valid packet has arrived."""

    source: Address
    packet: Packet


@dataclass(frozen=True, slots=True)
class StreamProbed:
    """The result of a `StreamProbe`: the instance responded, did not respond, or is provably gone."""

    token: int
    alive: bool
    gone: bool


@dataclass(frozen=True, slots=True)
class Exchanged:
    """A push-pull brought these records."""

    records: list[MemberRecord]


@dataclass(frozen=True, slots=True)
class Refused:
    """A stream to this address was refused or broke, so the member there must be checked."""

    address: Address


@dataclass(frozen=True, slots=True)
class LoopStalled:
    """This member's event loop stalled for `seconds`."""

    seconds: float


Event = PacketReceived | StreamProbed | Exchanged | Refused | LoopStalled


@dataclass(frozen=True, slots=True)
class SendPacket:
    """Send these parts to an address, best effort."""

    to: Address
    parts: list[Part]


@dataclass(frozen=True, slots=True)
class StreamProbe:
    """Probe a member over a stream, and report the result as `StreamProbed`."""

    token: int
    member: MemberId
    address: Address
    timeout: float


@dataclass(frozen=True, slots=True)
class StartExchange:
    """Exchange member lists with any member that listens at this address."""

    address: Address


@dataclass(frozen=True, slots=True)
class MembersChanged:
    """The live members, or a leaving flag, changed."""


@dataclass(frozen=True, slots=True)
class Noted:
    """An event to log and count."""

    event: str
    member: MemberId


Output = SendPacket | StreamProbe | StartExchange | MembersChanged | Noted
