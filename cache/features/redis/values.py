"""Converts keys and values between Redis clients and Python programs that use the same map.

A client's key is `str` if it is valid UTF-8, and `bytes` otherwise: `GET user:1` is `map.get("user:1")`.
Clients store bytes. They read Python's `str`, `int` and `float` as text, and cannot read other types.
"""

from __future__ import annotations

from typing import Final

from cache.errors import CodecError
from cache.features.collections.names import TEXT
from cache.features.redis.replies import ReplyError
from cache.values.codec import RAW, decode_value
from cache.values.msgpack_extensions import without_numpy

WRONG_TYPE: Final = "WRONGTYPE Operation against a key holding the wrong kind of value"


def to_key(raw: bytes) -> str | bytes:
    """Convert a client's key to the map's key."""
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return raw


def from_key(key: str | bytes | int) -> bytes | None:
    """Convert a map's key to the client's key; return None if no client can name it."""
    if isinstance(key, str):
        return key.encode()
    if isinstance(key, bytes) and to_key(key) is key:
        return key
    return None


def as_text(value: object) -> bytes | None:
    """Return a value as clients see it, or None if it has no text form."""
    match value:
        case bytes():
            return value
        case str():
            return value.encode()
        case bool() | None:
            return None
        case int() | float():
            try:
                return str(value).encode()
            except ValueError:  # Python converts no more than 4,300 digits.
                return None
        case _:
            plain = without_numpy(value)
            return None if plain is value else as_text(plain)


def text_of(value: object) -> bytes:
    """Return a value as clients see it.

    Raises:
        CommandError: the value has no text form.
    """
    text = as_text(value)
    if text is None:
        raise ReplyError(WRONG_TYPE)
    return text


def to_item(raw: bytes) -> bytes:
    """Return a client's value in a collection, as the handles of Python store bytes."""
    return RAW + raw


def from_item(stored: bytes) -> bytes:
    """Return a value in a collection as clients see it. One without a text form keeps its encoding."""
    if stored[:1] == RAW:
        return stored[1:]
    try:
        text = as_text(decode_value(stored))
    except CodecError:
        text = None
    return stored if text is None else text


def to_field(raw: bytes) -> bytes:
    """Return a client's field or member as it is stored, see `encode_name`."""
    return TEXT + raw


def from_field(stored: bytes) -> bytes:
    """Return a field or a member as clients see it."""
    return stored[1:]
