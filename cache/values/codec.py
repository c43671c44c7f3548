"""Encodes and decodes keys and values. Decoding never runs code, because it does not use pickle.

A key is one type byte (`s` text, `b` bytes, `i` integer) followed by its canonical form. A value is 0
followed by raw bytes, 1 followed by MessagePack, 3 followed by a serializer's output (see `ValueCodec`), or
4 followed by MessagePack with extension types (see `cache.values.msgpack_extensions`).
A value with tags is 2, the length of the tags in two bytes, the tags as MessagePack, and then the value.
5 begins the head of a collection, which is no value (see `cache.store.items`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgpack
from msgspec import DecodeError
from msgspec.msgpack import Decoder, encode

from cache.errors import CodecError, WrongTypeError
from cache.values.msgpack_extensions import pack, unpack, without_numpy

RAW: Final = b"\x00"
RAW_TAG, PACKED_TAG = 0, 1
PACKED: Final = b"\x01"
TAGGED: Final = b"\x02"
SERIALIZED: Final = b"\x03"
EXTENDED: Final = b"\x04"
COLLECTION: Final = b"\x05"
TAGS_LENGTH_BYTES: Final = 2
DEPTH_MAX: Final = 100
"""Maximum nesting of lists and maps that is searched to explain an encoding error."""

VIEW_BYTES_MIN: Final = 4096
"""The size from which a view of a value's bytes costs less than their copy."""

_unpack_plain: Final = Decoder(
    ext_hook=lambda code, data: msgpack.ExtType(code, bytes(data))
).decode

UNDECLARED: Final = (
    "cannot be stored as it is. Declare a dataclass, model or enum with value_type= or the cached "
    "function's return annotation; give a store, a node.map or a consistent structure "
    "serializer=ValueType(cls). Convert other objects, or open the cache with "
    "serializer=SignedPickle(key)"
)


class UnusableKeyError(CodecError):
    """A key or tag has the right type, but is too long, has an invalid character, or is one tag too many."""


def encode_key(key: str | bytes | int) -> bytes:
    """Return the canonical bytes of a key.

    Raises:
        CodecError: the key is of another type, or text that is not valid Unicode.
    """
    if type(key) is str:
        try:
            return b"s" + key.encode()
        except UnicodeEncodeError as error:
            raise UnusableKeyError(f"key {key!r} is not valid text: {error}") from error
    if type(key) is bytes:
        return b"b" + key
    if isinstance(key, int) and not isinstance(key, bool):
        try:
            return b"i%d" % key
        except ValueError as error:  # Python converts no more than 4,300 digits.
            raise CodecError("an integer key has too many digits; keys are short") from error
    if isinstance(key, str):
        return encode_key(str.__str__(key))  # `str(key)` is the name of an enum member.
    if isinstance(key, bytes):
        return b"b" + bytes(key)
    raise CodecError(f"key {key!r} is {type(key).__name__}; keys are str, bytes or int")


def key_starts(prefix: bytes) -> tuple[bytes, ...]:
    """Return the possible starts of an encoded key with `prefix`. Integers have only the empty one."""
    return (b"s" + prefix, b"b" + prefix) if prefix else (b"",)


def decode_key(encoded: bytes) -> str | bytes | int:
    """Decode a key; the inverse of `encode_key`.

    Raises:
        CodecError: the bytes are not an encoded key.
    """
    tag, body = encoded[:1], encoded[1:]
    try:
        match tag:
            case b"s":
                return body.decode()
            case b"b":
                return body
            case b"i":
                return _whole_number(body)
            case _:
                raise CodecError(f"damaged key {encoded[:64]!r}: unknown tag")
    except (UnicodeDecodeError, OverflowError) as error:
        raise CodecError(f"damaged key {encoded[:64]!r}: {error}") from error


def _whole_number(body: bytes) -> int:
    digits = body.removeprefix(b"-")
    if not digits.isdigit():
        raise CodecError(f"damaged key {body[:64]!r}: no whole number")
    try:
        return int(body)
    except ValueError as error:
        raise CodecError("damaged key: too many digits") from error


def encode_value(value: object) -> bytes:
    """Return the bytes of a value.

    Raises:
        CodecError: the value (or something inside it, named by its path) cannot be stored.
    """
    if type(value) is bytes:
        return RAW + value
    try:
        # msgspec writes the same bytes with fewer copies, but would drop the types inside a container.
        return PACKED + encode(value) if type(value) is str else pack(value, PACKED, EXTENDED)
    except (TypeError, ValueError, OverflowError, BufferError, RecursionError) as error:
        raise CodecError(_explain(value, "$", 0) or f"value cannot be stored: {error}") from error


class Unstorable:
    """Wraps a value, so that `encode_value` rejects it with `reason`."""

    def __init__(self, value: object, reason: str) -> None:
        self.value = value
        self.reason = reason


def naming_key(key: object, error: CodecError) -> CodecError:
    """Return a new error whose message begins with `key`. A key of None adds nothing."""
    return CodecError(str(error) if key is None else f"key {key!r:.200}: {error}")


def decode_value(encoded: bytes) -> object:
    """Decode a value; the inverse of `encode_value`. An instance of a subclass becomes its base type.

    Raises:
        CodecError: the bytes are not an encoded value.
        WrongTypeError: they stand for a collection.
    """
    try:
        if (tag := encoded[0]) == PACKED_TAG:
            return _unpack_plain(
                (encoded if len(encoded) < VIEW_BYTES_MIN else memoryview(encoded))[1:]
            )
        if tag == RAW_TAG:
            return encoded[1:]
        if encoded[:1] == EXTENDED:
            return unpack(encoded[1:])
    except (
        IndexError,
        ValueError,
        TypeError,
        RecursionError,
        DecodeError,
        msgpack.exceptions.UnpackException,
    ) as error:
        raise CodecError(f"damaged value: {error}") from error
    if encoded[:1] == TAGGED:
        return decode_value(_split(encoded)[1])
    if encoded[:1] == SERIALIZED:
        raise CodecError(
            "only the serializer that stored this value, such as SignedPickle, can read it"
        )
    require_plain(encoded)
    raise CodecError("damaged value: unknown tag")


def is_collection(encoded: bytes) -> bool:
    """Return whether the bytes of an entry stand for a collection."""
    return encoded[:1] == COLLECTION


def require_plain(encoded: bytes) -> bytes:
    """Return the bytes of an entry, or raise `WrongTypeError` if they stand for a collection."""
    if is_collection(encoded):
        raise WrongTypeError(
            "the key holds a collection, not a value; use its handle, such as `list(key)`, or delete it"
        )
    return encoded


def decode_counter(encoded: bytes) -> object:
    """Decode the value that `incr` adds to.

    Raises:
        WrongTypeError: a serializer stored the value, so it is not a number.
    """
    if encoded[:1] == PACKED:
        return decode_value(encoded)
    if untagged(encoded)[:1] == SERIALIZED:
        raise WrongTypeError("incr needs a number, the key holds a serialized value")
    return without_numpy(decode_value(encoded))


def with_tags(encoded: bytes, tags: Sequence[str]) -> bytes:
    """Return an encoded value with tags."""
    if not tags:
        return encoded
    packed: bytes = msgpack.packb(list(tags))
    return TAGGED + len(packed).to_bytes(TAGS_LENGTH_BYTES, "big") + packed + encoded


def untagged(encoded: bytes) -> bytes:
    """Return an encoded value without its tags.

    Raises:
        CodecError: the bytes are not an encoded value.
    """
    return _split(encoded)[1] if encoded[:1] == TAGGED else encoded


def tags_of(encoded: bytes) -> list[str]:
    """Return the tags of a value.

    Raises:
        CodecError: the bytes are not an encoded value.
    """
    if encoded[:1] != TAGGED:
        return []
    try:
        tags: object = msgpack.unpackb(_split(encoded)[0])
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise CodecError(f"damaged tags: {error}") from error
    if not isinstance(tags, list) or not all(isinstance(tag, str) for tag in tags):
        raise CodecError("damaged tags: not a list of strings")
    return tags


def _split(encoded: bytes) -> tuple[bytes, bytes]:
    """Split a tagged value into its encoded tags and its encoded value."""
    start = 1 + TAGS_LENGTH_BYTES
    end = start + int.from_bytes(encoded[1:start], "big")
    if end >= len(encoded) or encoded[end : end + 1] == TAGGED:
        raise CodecError("damaged value: its tags are malformed")
    return encoded[start:end], encoded[end:]


def check_key(encoded: bytes, limit: int) -> None:
    """Raise `CodecError` when an encoded key is over its limit."""
    if len(encoded) > limit:
        raise UnusableKeyError(f"key of {len(encoded)} bytes is over limits.key_bytes_max={limit}")


def check_value(encoded: bytes, limit: int) -> None:
    """Raise `CodecError` when an encoded value is over its limit."""
    if len(encoded) > limit:
        raise CodecError(f"value of {len(encoded)} bytes is over limits.value_bytes_max={limit}")


def _explain(value: object, path: str, depth: int) -> str | None:
    """Return what is wrong with a value and where, or None when nothing is found."""
    if depth > DEPTH_MAX:
        return f"{path[:200]}: nested deeper than {DEPTH_MAX} levels, or inside itself"
    if isinstance(value, (list, tuple, set, frozenset)):
        inner = ((f"{path}[{index}]", item) for index, item in enumerate(value))
    elif isinstance(value, dict):
        for key in value:
            if problem := _explain(key, f"{path} key {key!r}", depth + 1):
                return problem
        inner = ((f"{path}.{key}", item) for key, item in value.items())
    else:
        return _explain_scalar(value, path)
    for where, item in inner:
        if problem := _explain(item, where, depth + 1):
            return problem
    return None


def _explain_scalar(value: object, path: str) -> str | None:
    if isinstance(value, Unstorable):
        return value.reason
    try:
        pack(value)
    except UnicodeEncodeError:
        return f"{path}: text that is not valid Unicode"
    except (TypeError, ValueError, OverflowError, BufferError):
        return f"{path}: {type(value).__name__} {UNDECLARED}"
    return None
