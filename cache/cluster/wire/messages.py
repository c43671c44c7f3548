"""The shared parts of the stream protocol: the base class, generic replies, and the conversion to bytes.

Each feature defines its messages in its own `messages.py`, and `registry.py` collects them.

Each message is a typed MessagePack array. Decoding checks the type of every field, so a handler never sees a
malformed message. Values are opaque bytes.

Tags never change. A changed meaning gets a new tag and a new `PROTOCOL_VERSION`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, Final, TypeVar, overload

import msgspec

from cache import errors
from cache.errors import CacheError, CodecError, IndeterminateError, RemoteProtocolError

T = TypeVar("T")

PROTOCOL_VERSION: Final = 8
"""Raise it with every change of the wire. A test pins the schema of each version."""

TEXT_MAX: Final = 1000
"""Characters of an error's text that are sent."""

Seconds = Annotated[float, msgspec.Meta(ge=0, le=86_400)]
"""A finite duration to wait."""


class WireMessage(
    msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True
):
    """Base of all messages: an immutable typed array."""


class Failure(WireMessage, frozen=True, tag=10):
    """An error of `cache.errors`: the reply to a request, or the outcome of one of its operations."""

    kind: str
    text: str

    @classmethod
    def of(cls, error: CacheError) -> Failure:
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


class Done(WireMessage, frozen=True, tag=11):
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
