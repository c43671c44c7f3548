"""Encodes replies: as RESP2 by default, as RESP3 for clients that sent `HELLO 3`.

A handler returns plain Python: `bytes` are a bulk string, None a null, `int` and `float` numbers, `list`
an array, and `dict` a map (RESP2: an array of pairs). This module defines the other reply types.

Source: https://redis.io/docs/latest/develop/reference/protocol-spec/.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class SimpleString:
    """A simple string; one line of ASCII."""

    text: bytes


@dataclass(frozen=True, slots=True)
class SetReply:
    """A set in RESP3, an array in RESP2."""

    items: tuple[Reply, ...]


@dataclass(frozen=True, slots=True)
class Verbatim:
    """Text for people; a bulk string in RESP2."""

    text: bytes


@dataclass(frozen=True, slots=True)
class Push:
    """Out of band in RESP3, an array in RESP2."""

    items: tuple[Reply, ...]


@dataclass(frozen=True, slots=True)
class Several:
    """Several replies to one command, such as `SUBSCRIBE a b`."""

    replies: tuple[Reply, ...]


@dataclass(frozen=True, slots=True)
class ErrorReply:
    """An error: a code in capitals, a blank, and the text."""

    text: str


@dataclass(frozen=True, slots=True)
class NullArray:
    """The null that replaces an array. RESP2 distinguishes it from the null of a string."""


@dataclass(frozen=True, slots=True)
class ByProtocol:
    """A reply whose shape depends on the protocol."""

    two: Reply
    three: Reply


@dataclass(frozen=True, slots=True)
class Encoded:
    """A reply that an operation has encoded."""

    data: bytes


Reply = (
    bytes
    | int
    | float
    | ByProtocol
    | Encoded
    | None
    | list["Reply"]
    | dict[bytes, "Reply"]
    | SimpleString
    | SetReply
    | Verbatim
    | Push
    | Several
    | NullArray
    | ErrorReply
)

OK: Final = SimpleString(b"OK")

RESP2: Final = 2
RESP3: Final = 3

_NULL: Final = {RESP2: b"$-1\r\n", RESP3: b"_\r\n"}


class ReplyError(Exception):
    """A command failed and changed nothing. The text, which starts with the error code, is the reply."""


def encode(reply: Reply, protocol: int) -> bytes:
    """Return the bytes of a reply."""
    if type(reply) is bytes:
        return b"$%d\r\n%b\r\n" % (len(reply), reply)
    if type(reply) is Encoded:
        return reply.data
    if reply is None:
        return _NULL[protocol]
    if type(reply) is SimpleString:
        return b"+%b\r\n" % reply.text
    if type(reply) is int:
        return b":%d\r\n" % reply
    parts: list[bytes] = []
    _append(parts, reply, protocol)
    return b"".join(parts)


def size_bytes(reply: Reply) -> int:
    """Estimate a reply's size without encoding it. None and numbers count as 16 bytes."""
    match reply:
        case bytes():
            return 16 + len(reply)
        case SimpleString() | Verbatim():
            return 16 + len(reply.text)
        case list(items) | SetReply(items):
            return 16 + sum(map(size_bytes, items))
        case dict():
            return 16 + sum(16 + len(key) + size_bytes(item) for key, item in reply.items())
        case ByProtocol(two):
            return size_bytes(two)
        case Encoded(data):
            return len(data)
        case _:
            return 16


def with_pairs(pairs: Iterable[tuple[bytes, Reply]]) -> Reply:
    """Return an array of pairs, which is flat in RESP2."""
    nested: list[list[Reply]] = [list(pair) for pair in pairs]
    return ByProtocol([one for pair in nested for one in pair], [*nested])


def in_resp2(reply: Reply) -> Reply:
    """Return a command's reply without the types of RESP3, as a script sees it."""
    match reply:
        case list(items) | SetReply(items):
            return [in_resp2(item) for item in items]
        case dict():
            return [in_resp2(one) for pair in reply.items() for one in pair]
        case float():
            return b"%.17g" % reply
        case ByProtocol(two):
            return in_resp2(two)
        case _:
            return None if isinstance(reply, NullArray) else reply


def _append(parts: list[bytes], reply: Reply, protocol: int) -> None:  # noqa: PLR0912  (one case a type)
    match reply:
        case bytes() | None | SimpleString() | Encoded():
            parts.append(encode(reply, protocol))
        case NullArray():
            parts.append(_NULL[RESP3] if protocol == RESP3 else b"*-1\r\n")
        case int():
            parts.append(encode(int(reply), protocol))
        case float():
            parts.append(
                b",%.17g\r\n" % reply if protocol == RESP3 else encode(in_resp2(reply), RESP2)
            )
        case ByProtocol(two, three):
            _append(parts, three if protocol == RESP3 else two, protocol)
        case list():
            parts.append(b"*%d\r\n" % len(reply))
            for item in reply:
                _append(parts, item, protocol)
        case dict():
            parts.append(
                b"%%%d\r\n" % len(reply) if protocol == RESP3 else b"*%d\r\n" % (2 * len(reply))
            )
            for key, item in reply.items():
                _append(parts, key, protocol)
                _append(parts, item, protocol)
        case SetReply(items) | Push(items):
            mark = b"*" if protocol == RESP2 else b"~" if isinstance(reply, SetReply) else b">"
            parts.append(b"%b%d\r\n" % (mark, len(items)))
            for item in items:
                _append(parts, item, protocol)
        case Verbatim(text):
            if protocol == RESP3:
                parts.append(b"=%d\r\ntxt:%b\r\n" % (len(text) + 4, text))
            else:
                _append(parts, text, protocol)
        case Several(replies):
            for item in replies:
                _append(parts, item, protocol)
        case ErrorReply(text):
            line = text.replace("\r", " ").replace("\n", " ")
            parts.append(b"-%b\r\n" % line.encode(errors="replace"))
