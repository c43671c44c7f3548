"""Encodes and decodes keys and values. Decoding never runs code, because it does not use pickle.

A key is one type byte (`s` text, `b` bytes, `i` integer) followed by its canonical form. A value is 0
followed by raw bytes, 1 followed by MessagePack, 3 followed by a serializer's output (see `ValueCodec`), or
4 followed by MessagePack with extension types (see `cache.values.msgpack_extensions`).
A value with tags is 2, the length of the tags in two bytes, the tags as MessagePack, and then the value.
A value of a declared type is 6, the length of its data in four bytes, its shape (see `cache.values.shapes`),
and then the data, which is a value. Other values have such notes on enums (see `cache.values.numbered`).
5 begins the head of a collection, which is no value (see `cache.store.items`).
7 begins a cached function's *fingerprint*, which its result follows (see `cache.decorator.fingerprints`).
Between them may stand 9, a length in four bytes, and notes on the enums among the call's arguments.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from enum import Enum
from typing import Any, Final

import msgpack
from msgspec import DecodeError
from msgspec.msgpack import Decoder, encode

from cache.errors import CodecError, WrongTypeError
from cache.values.bounds import encode_plain
from cache.values.explanations import explain
from cache.values.msgpack_extensions import pack, unpack, without_numpy
from cache.values.numbered import NUMBERED, check_numbers, notes_on

RAW: Final = b"\x00"
RAW_TAG, PACKED_TAG = 0, 1
PACKED: Final = b"\x01"
TAGGED: Final = b"\x02"
SERIALIZED: Final = b"\x03"
EXTENDED: Final = b"\x04"
COLLECTION: Final = b"\x05"
SHAPED: Final = b"\x06"
FINGERPRINTED: Final = b"\x07"
FINGERPRINT_BYTES: Final = 13
FINGERPRINT_IDENTITY_BYTES: Final = 5
"""The start of a fingerprint, which outlasts an edit of its function."""
KEY_NOTES: Final = b"\x09"
TAGS_LENGTH_BYTES: Final = 2
SHAPE_START: Final = 5

SCALARS: Final = frozenset({str, float, bool, type(None)})
"""The types whose every value has a plain encoding of about its own size."""

VIEW_BYTES_MIN: Final = 4096
"""The size from which a view of a value's bytes costs less than their copy."""

_unpack_plain: Final = Decoder(
    ext_hook=lambda code, data: msgpack.ExtType(code, bytes(data))
).decode


class UnusableKeyError(CodecError):
    """A key or tag has the right type, but is too long, has an invalid character, or is one tag too many."""


class Reference(bytes):
    """Takes the place of an encoded value in the operations of `local://`, which keeps the object itself."""

    value: Any  # Any: a value of the map
    fingerprint = b""


def refer(value: object, fingerprint: bytes = b"") -> Reference:
    """Return a reference to an object. That of a cached function's result has the fingerprint as bytes."""
    reference = Reference(fingerprint or b"\x08")
    reference.value, reference.fingerprint = value, fingerprint
    return reference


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
    if type(number := without_numpy(key)) is int:
        return encode_key(number)
    raise CodecError(f"key {key!r} is {type(key).__name__}; keys are str, bytes or int")


def key_starts(prefix: bytes) -> tuple[bytes, ...]:
    """Return the possible starts of an encoded key with `prefix`. Integers have only the empty one."""
    return (b"s" + prefix, b"b" + prefix) if prefix else (b"",)


def decode_keys(encoded: list[bytes]) -> list[str | bytes | int]:
    """Return `decode_key` of each. Text keys without a NUL, which most are, take one pass together."""
    with suppress(UnicodeDecodeError):
        joined = b"\0".join([b"", *encoded]).decode()
        keys: list[str | bytes | int] = [*joined.split("\0s")[1:]]
        if len(keys) == len(encoded) == joined.count("\0"):
            return keys
    return list(map(decode_key, encoded))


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


def encode_value(value: object, notes: bool = True) -> bytes:
    """Return the bytes of a value. With `notes`, they name the enum members that it holds as numbers.

    Raises:
        CodecError: the value (or something inside it, named by its path) cannot be stored.
    """
    kind = type(value)
    if kind is bytes:
        return RAW + value  # type: ignore[operator]  # bytes
    try:
        if kind in SCALARS or (kind is int and -(2**63) <= value < 2**64):  # type: ignore[operator]
            return PACKED + encode(value)
        if encoded := encode_plain(value, PACKED):
            return encoded
        members: list[Enum] = []
        encoded = pack(value, PACKED, EXTENDED, members if notes else None)
        return with_shape(encoded, noted) if members and (noted := notes_on(members)) else encoded
    except CodecError:
        raise
    except (TypeError, ValueError, OverflowError, BufferError, RecursionError) as error:
        raise CodecError(explain(value) or f"value cannot be stored: {error}") from error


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
    if type(encoded) is Reference:
        return encoded.value
    if encoded[:1] in (TAGGED, FINGERPRINTED, SHAPED):
        return decode_value(checked_shape(encoded)[1])
    if encoded[:1] == SERIALIZED:
        raise CodecError(
            'only the serializer that stored this value, such as "pickle" or SignedPickle, can read it'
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
    if bare(encoded)[:1] == SERIALIZED:
        raise WrongTypeError("incr needs a number, the key holds a serialized value")
    return without_numpy(decode_value(encoded))


def with_shape(encoded: bytes, shape: bytes) -> bytes:
    """Return encoded data with its encoded shape."""
    return b"".join((shape_head(encoded), shape, encoded))


def shape_head(encoded: bytes) -> bytes:
    """Return the bytes that precede any shape of this encoded data."""
    return SHAPED + len(encoded).to_bytes(SHAPE_START - 1, "big")


def split_shape(encoded: bytes) -> tuple[bytes | None, bytes]:
    """Return the shape of a value, or None if it has none, and its data without tags.

    Raises:
        CodecError: the bytes are not an encoded value.
    """
    if (encoded := bare(encoded))[:1] != SHAPED:
        return None, encoded
    start = len(encoded) - int.from_bytes(encoded[1:SHAPE_START], "big")
    if start < SHAPE_START or encoded[start : start + 1] not in (RAW, PACKED, EXTENDED):
        raise CodecError("damaged value: its shape is malformed")
    return encoded[SHAPE_START:start], encoded[start:]


def checked_shape(encoded: bytes) -> tuple[bytes | None, bytes]:
    """Like `split_shape`. Notes on numbers are no shape, and raise `CodecError` if they no longer hold."""
    shape, data = split_shape(encoded)
    if shape and shape.startswith(NUMBERED):
        check_numbers(shape)
        return None, data
    return shape, data


def without_shape(encoded: bytes) -> bytes:
    """Return the data of a value, by which values are compared. Any other bytes stay as they are."""
    try:
        return split_shape(encoded)[1]
    except CodecError:
        return encoded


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


def bare(encoded: bytes) -> bytes:
    """Return an encoded value without its tags and its fingerprint.

    Raises:
        CodecError: the bytes are not an encoded value.
    """
    if (encoded := untagged(encoded))[:1] == FINGERPRINTED and type(encoded) is not Reference:
        encoded = encoded[FINGERPRINT_BYTES:]
        if encoded[:1] == KEY_NOTES:
            encoded = _split_key_notes(encoded)[1]
        if encoded[:1] in (TAGGED, FINGERPRINTED):
            raise CodecError("damaged value: its fingerprint is malformed")
    return encoded


def key_notes_on(members: Iterable[Enum]) -> bytes:
    """Return what follows the fingerprint of a call whose key may hold these members as numbers."""
    notes = notes_on(members)
    return notes and KEY_NOTES + len(notes).to_bytes(SHAPE_START - 1, "big") + notes


def after_key_notes(encoded: bytes) -> bytes:
    """Return what follows the notes on a key, or raise `CodecError` if they no longer hold."""
    notes, rest = _split_key_notes(encoded)
    check_numbers(notes)
    return rest


def _split_key_notes(encoded: bytes) -> tuple[bytes, bytes]:
    end = SHAPE_START + int.from_bytes(encoded[1:SHAPE_START], "big")
    return encoded[SHAPE_START:end], encoded[end:]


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
    check_size(len(encoded), limit)


def check_size(size: int, limit: int) -> None:
    """Raise `CodecError` when a value of `size` bytes is over its limit."""
    if size > limit:
        raise CodecError(f"value of {size} bytes is over limits.value_bytes_max={limit}")
