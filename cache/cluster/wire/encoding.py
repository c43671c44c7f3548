"""Messages to bytes and back: typed MessagePack, checked field by field while decoding.

A decoder raises `RemoteProtocolError` for whatever bytes a peer may send, and nothing else. Encoders and
decoders hold no state between calls, so one of each serves the whole process.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from cache.cluster.wire.messages import exact_decoder
from cache.cluster.wire.registry import Greeting, OneWayMessage, Reply, Request
from cache.errors import CodecError

_ENCODER: Final = msgspec.msgpack.Encoder()


def encode_message(message: Request | Reply | OneWayMessage | Greeting) -> bytes:
    """Return the bytes of a message.

    Raises:
        CodecError: a field does not fit (an integer over 64 bits, text with lone surrogates).
    """
    try:
        return _ENCODER.encode(message)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise CodecError(f"{type(message).__name__} cannot be encoded: {error}") from error


decode_request: Final[Callable[[bytes], Request]] = exact_decoder(
    msgspec.msgpack.Decoder(Request), "a request"
)
decode_reply: Final[Callable[[bytes], Reply]] = exact_decoder(
    msgspec.msgpack.Decoder(Reply), "a reply"
)
decode_one_way: Final[Callable[[bytes], OneWayMessage]] = exact_decoder(
    msgspec.msgpack.Decoder(OneWayMessage), "a one-way message"
)
decode_greeting: Final[Callable[[bytes], Greeting]] = exact_decoder(
    msgspec.msgpack.Decoder(Greeting), "a greeting"
)
"""Decodes a peer's greeting, or raises `RemoteProtocolError`."""
