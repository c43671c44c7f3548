"""The shared parts of the stream protocol: the base class, field types and generic replies.

Each feature defines its messages in its own `messages.py`, and `registry.py` collects them.

Each message is a typed MessagePack array. Decoding checks the type of every field, so a handler never sees a
malformed message. Values are opaque bytes.

Tags never change. A changed meaning gets a new tag and a new `PROTOCOL_VERSION`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Final, TypeVar

import msgspec

from cache.errors import RemoteProtocolError

T = TypeVar("T")

PROTOCOL_VERSION: Final = 6
"""Raise it with every change of the wire. A test pins the schema of each version."""

Seconds = Annotated[float, msgspec.Meta(ge=0, le=86_400)]
"""A finite duration to wait."""


class WireMessage(
    msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True
):
    """Base of all messages: an immutable typed array."""


class Failure(WireMessage, frozen=True, tag=10):
    """Reply: the request failed. `code` is one of the `CODE_…` constants."""

    code: int
    text: str


CODE_INTERNAL: Final = 1
CODE_NOT_OWNER: Final = 2
CODE_NO_QUORUM: Final = 3
CODE_OVERLOADED: Final = 4
CODE_BAD_REQUEST: Final = 5
CODE_CLOSED: Final = 6
CODE_INDETERMINATE: Final = 7
"""Applied here, but not confirmed by enough replicas. Retry with the same operation id."""
CODE_TYPE: Final = 8
"""The stored value has the wrong type for the operation (for example incr on text)."""
CODE_STORE: Final = 140
"""The store behind the map failed; nothing was applied."""
CODE_RESULT_LOST: Final = 141
"""An earlier attempt may have been applied, and its result is gone. Do not retry."""
CODE_UNAVAILABLE: Final = 9
"""Not applied: the deadline passed before it could start."""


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


def exact_decoder(decoder: msgspec.msgpack.Decoder[T], what: str) -> Callable[[bytes], T]:
    """Return a decoding function that raises `RemoteProtocolError` unless its input is exactly one message.

    `what` names the expected message in the error.
    """
    decode = decoder.decode

    def decode_exactly(body: bytes) -> T:
        try:
            return decode(body)
        except _BAD_BYTES as error:
            raise RemoteProtocolError(f"not {what}: {error}") from error

    return decode_exactly
