"""Identifiers of members, and their network addresses.

A `MemberId` names one *instance* of a member. A restarted process has a new id even if it keeps its name and
address, because its memory is empty. The text form is `name#generation`, where the generation is 16 random
hexadecimal digits.
"""

from __future__ import annotations

from random import Random
from typing import Final, NewType

from cache.errors import ConfigError

MemberId = NewType("MemberId", str)
"""One instance of a member: `name#generation`."""

Address = NewType("Address", str)
"""`host:port` (`[v6]:port` for IPv6); the same port number serves UDP packets and TCP streams."""

STORE: Final = Address("local")
"""Stands for the address of a host without `peers`, which listens nowhere."""

PROCESS_TAG: Final = "process"
"""Member tag of a member inside an application, which a drain would leave without its cache."""

PROCESS_TAG_BYTES: Final = 32
"""Bytes reserved for that tag, in addition to the limit for the application's tags."""

VISITOR_TAG: Final = "cache.visitor"
"""Member tag of a script or a command that only calls durable work. It never counts towards the quorum."""

GENERATION_SEPARATOR: Final = "#"

STORE_DIGITS: Final = 8
"""Length of `Member.store`."""


def new_member_id(name: str, rng: Random) -> MemberId:
    """Return the id of a new instance of the member called `name`."""
    return MemberId(f"{name}{GENERATION_SEPARATOR}{rng.getrandbits(64):016x}")


def member_name(member: MemberId) -> str:
    """Return the name part of a member id."""
    return member.rpartition(GENERATION_SEPARATOR)[0]


def replica_member(replica: str) -> str:
    """Return the name of the member that has `replica`."""
    return replica.rpartition("/")[0]


def parse_address(text: str) -> tuple[str, int]:
    """Split `host:port` into its parts.

    Raises:
        ValueError: the text is a list, the host is empty, or the port is not a number from 0 to 65535.
    """
    if "," in text:
        raise ValueError(f"address {text!r} is a list; give one host:port")
    host, separator, port_text = text.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError(f"address {text!r}: an IPv6 host is written in brackets, [host]:port")
    if not separator or not host:
        raise ValueError(f"address {text!r} is not host:port")
    if not (port_text.isascii() and port_text.isdigit()) or int(port_text) > 65535:
        raise ValueError(f"address {text!r}: the port must be a number from 0 to 65535")
    return host, int(port_text)


def format_address(host: str, port: int) -> Address:
    """Join host and port; the inverse of `parse_address`."""
    return Address(f"[{host}]:{port}" if ":" in host else f"{host}:{port}")


def reachable(bound: Address, advertised: Address | None) -> Address:
    """Return the address at which other members reach a bound address.

    Raises:
        ConfigError: the address is a wildcard, and no address is advertised.
    """
    host, port = parse_address(bound)
    if advertised is not None:
        named, known = parse_address(advertised)
        return format_address(named, known or port)
    if host in ("0.0.0.0", "::"):  # noqa: S104  (compared, not bound)
        raise ConfigError(f"bind={bound!r}: set advertise, others cannot reach a wildcard address")
    return bound
