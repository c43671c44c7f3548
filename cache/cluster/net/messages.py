"""The shared parts of the stream protocol: the base class, generic replies, and the conversion to bytes.

Each feature defines its own messages. A new one needs a base class from here, and an unused tag.

Each message is a typed MessagePack array. Decoding checks the type of every field, so a handler never sees a
malformed message. Values are opaque bytes.

Tags never change. A changed meaning gets a new tag and a new `PROTOCOL_VERSION`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, reduce
from operator import or_
from typing import Annotated, Any, Final, TypeVar, overload

import msgspec

from cache import errors
from cache.errors import CacheError, CodecError, IndeterminateError, RemoteProtocolError

T = TypeVar("T")

PROTOCOL_VERSION: Final = 9
"""Raise it with every change of the wire. A test pins the schema of each version."""

TEXT_MAX: Final = 1000
"""Characters of an error's text that are sent."""

Seconds = Annotated[float, msgspec.Meta(ge=0, le=86_400)]
"""A finite duration to wait."""


class WireMessage(
    msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True
):
    """Base of all messages: an immutable typed array."""

    def __init_subclass__(cls) -> None:
        _decoder_of.cache_clear()


@cache
def _decoder_of(base: type[WireMessage]) -> Callable[[bytes], Any]:  # Any: a subclass
    return exact_decoder(union_of(base), f"a {base.__name__.lower()}")


class Request(WireMessage, frozen=True):
    """Base of the messages that the calling side sends, and that get a reply."""


class InternalRequest(Request, frozen=True):
    """Base of the requests of membership, placement and replication, see `fits_reserve`."""


class Reply(WireMessage, frozen=True):
    """Base of the messages that respond to a request."""


class OneWayMessage(WireMessage, frozen=True):
    """Base of the messages that get no reply, and are lost if the link is down."""


class _NoMessage(WireMessage, frozen=True, tag=0):
    """Stands for a kind of which this process knows no message."""


class WireError(Reply, frozen=True, tag=10):
    """An error of `cache.errors`: the reply to a request, or the outcome of one of its operations."""

    kind: str
    text: str

    @classmethod
    def of(cls, error: CacheError) -> WireError:
        """Return the wire form of an error."""
        kind = next(one for one in type(error).__mro__ if one.__module__ == errors.__name__)
        return cls(kind.__name__, str(error)[:TEXT_MAX].encode(errors="replace").decode())

    def error(self) -> CacheError:
        """Return the error. An unknown kind does not tell whether the request was applied."""
        kind = getattr(errors, self.kind, None)
        if (
            isinstance(kind, type)
            and issubclass(kind, CacheError)
            and kind is not errors.BatchError
        ):
            return kind(self.text)
        return IndeterminateError(self.text)


class Done(Reply, frozen=True, tag=11):
    """Reply: the request was carried out and has nothing to return."""


# msgspec's own errors, bad UTF-8 (a ValueError), numbers out of range, and nesting that exhausts the stack.
_BAD_BYTES: Final = (
    msgspec.MsgspecError,
    ValueError,
    TypeError,
    OverflowError,
    RecursionError,
    MemoryError,
)


_encode: Final = msgspec.msgpack.Encoder().encode


def encode_message(message: msgspec.Struct) -> bytes:
    """Return the bytes of a message or an operation.

    Raises:
        CodecError: a field does not fit (an integer over 64 bits, text with lone surrogates).
    """
    try:
        return _encode(message)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise CodecError(f"{type(message).__name__} cannot be encoded: {error}") from error


@overload
def exact_decoder(kind: type[T], what: str) -> Callable[[bytes], T]: ...
@overload
def exact_decoder(kind: object, what: str) -> Callable[[bytes], Any]: ...  # Any: one of a union
def exact_decoder(kind: Any, what: str) -> Callable[[bytes], object]:
    """Return a decoding function that raises `RemoteProtocolError` unless its input is exactly one message.

    `what` names the expected message in the error. The first call builds the decoder, because most processes
    need few of them.
    """
    decode: Callable[[bytes], object] | None = None

    def decode_exactly(body: bytes) -> object:
        nonlocal decode
        if decode is None:
            decode = msgspec.msgpack.Decoder(kind).decode
        try:
            return decode(body)
        except _BAD_BYTES as error:
            raise RemoteProtocolError(f"not {what}: {error}") from error

    return decode_exactly


def union_of(base: type[WireMessage]) -> Any:  # Any: a union of classes
    """Return the messages of a kind that this process has imported. It could handle no other."""
    family = [base]
    for kind in family:
        family += kind.__subclasses__()
    tagged = [kind for kind in family if kind.__struct_config__.tag is not None]
    return reduce(or_, tagged) if tagged else _NoMessage


def decode_request(body: bytes) -> Request:
    """Return a request. Like the next two, it raises `RemoteProtocolError` for any other bytes."""
    request: Request = _decoder_of(Request)(body)
    return request


def decode_reply(body: bytes) -> Reply:
    """Return a reply."""
    reply: Reply = _decoder_of(Reply)(body)
    return reply


def decode_one_way(body: bytes) -> OneWayMessage:
    """Return a one-way message."""
    message: OneWayMessage = _decoder_of(OneWayMessage)(body)
    return message


def fits_reserve(message: Request | OneWayMessage, pending: int, in_flight_max: int) -> bool:
    """Return whether a stream takes `message` although `in_flight_max` or more requests are pending.

    Internal requests have a reserve. Otherwise calls that wait for a new table could keep that table out.
    """
    return pending < 2 * in_flight_max and isinstance(message, InternalRequest)
