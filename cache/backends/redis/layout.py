r"""The format of keys and values on the server.

A text key follows the cache's prefix unchanged, so other clients see "ann" of the cache "shop" as `shop:ann`.
Other keys begin with NUL and a letter:

    shop:ann       the text "ann"                  shop:\0b…    bytes
    shop:\0s\0…    text that begins with NUL       shop:\0i7    an integer

The cache also stores its own records: `\0l…` is the lease of a load, `\0o…` the outcome of a load, `\0t…` the
keys that have a tag, and `\0r` the running loads.

On a cluster, a script may access only one hash slot. The keys are therefore spread over `BUCKETS` buckets,
each with its own records and slot: `shop:{12}ann`. The slots are evenly spaced.

An integer value is stored as decimal digits, so that the server can increment it. Other values begin with a
byte below 32, in the encoding of `cache.values.codec`. Tags come first, and then the fingerprint of a cached
function.
"""

from __future__ import annotations

import math
from binascii import crc_hqx
from enum import Enum
from functools import cache as once
from typing import Final

from xxhash import xxh3_64_intdigest

from cache.errors import CodecError, ConfigError
from cache.store.addresses import At
from cache.values.codec import (
    UnusableKeyError,
    bare,
)
from cache.values.encoder import ValueCodec
from cache.values.keys import INT64_MAX, INT64_MIN, Key
from cache.values.serializers import Serializer
from cache.values.value_types import ValueType

SLOTS: Final = 16_384
"""Hash slots of a Redis cluster."""
BUCKETS: Final = 128
"""Buckets of a cache on a cluster. The number is part of the stored format and must not change."""

KEY_BYTES_MAX: Final = 65_536
VALUE_BYTES_MAX: Final = 64 * 2**20
TTL_MS_MAX: Final = 100 * 365 * 86_400_000
"""Times to live are capped at 100 years, because servers reject instants beyond 64 bits."""

LEASE: Final = b"\x00l"
REGISTER: Final = b"\x00r"


def name_of(encoded: bytes) -> bytes:
    """Return the name of an encoded key on the server, without the prefix.

    Raises:
        CodecError: the key exceeds `KEY_BYTES_MAX`.
    """
    name = encoded[1:] if encoded[:1] == b"s" and encoded[1:2] != b"\x00" else b"\x00" + encoded
    if len(name) > KEY_BYTES_MAX:
        raise UnusableKeyError(f"key of {len(name)} bytes; at most {KEY_BYTES_MAX}")
    return name


def key_of(name: bytes) -> Key | None:
    """Return the key for a name, or None for an internal record or another application's data."""
    try:
        if name[:1] != b"\x00":
            return name.decode()
        match name[1:2]:
            case b"s" if name[2:3] == b"\x00":
                return name[2:].decode()
            case b"b":
                return name[2:]
            case b"i":
                key = int(name[2:])
                return key if name[2:] == b"%d" % key else None
            case _:
                return None
    except ValueError:  # also text that is not UTF-8
        return None


def slot_of(name: bytes) -> int:
    """Return the hash slot of a key of the server. Source: Redis cluster specification, hash tags."""
    start = name.find(b"{")
    end = name.find(b"}", start + 1) if start >= 0 else -1
    hashed = name[start + 1 : end] if end > start + 1 else name
    return crc_hqx(hashed, 0) % SLOTS


@once
def bucket_labels() -> tuple[bytes, ...]:
    """Return a hash tag for each bucket. Their slots are approximately `SLOTS / BUCKETS` apart."""
    labels: dict[int, bytes] = {}
    number = 0
    while len(labels) < BUCKETS:
        label = b"%d" % number
        labels.setdefault(slot_of(label) * BUCKETS // SLOTS, label)
        number += 1
    return tuple(labels[bucket] for bucket in range(BUCKETS))


class KeyLayout:
    """Maps the keys of one cache to names on the server, and back.

    Args:
        prefix: precedes every name, followed by a colon.
        is_spread: whether the servers form a cluster.

    Raises:
        ConfigError: the prefix is invalid.
    """

    def __init__(self, prefix: str, *, is_spread: bool) -> None:
        if not prefix or len(prefix) > 128 or not prefix.isprintable():
            raise ConfigError(f"prefix={prefix!r}: must be 1 to 128 printable characters")
        if is_spread and ("{" in prefix or "}" in prefix):
            raise ConfigError(f"prefix={prefix!r}: no braces on a cluster; they choose a hash slot")
        self.prefix = prefix
        start = f"{prefix}:".encode()
        labels = bucket_labels() if is_spread else ()
        self.bases: tuple[bytes, ...] = tuple(start + b"{%s}" % each for each in labels) or (start,)
        """The full prefix of each bucket."""
        self.slots = tuple(slot_of(base) for base in self.bases)
        self._bucket_of = {base: bucket for bucket, base in enumerate(self.bases)}

    def bucket_of(self, name: bytes) -> int:
        """Return the bucket of a key's name."""
        count = len(self.bases)
        return xxh3_64_intdigest(name) % count if count > 1 else 0

    def names(self, at: At) -> tuple[bytes, bytes, bytes]:
        """Return the full names of a key and of its lease, and the prefix of their bucket."""
        base, name = self.bases[at[2]], name_of(at[1])
        return base + name, base + LEASE + name, base

    def pattern(self, prefix: str) -> bytes:
        """Return a glob for the names of keys with a prefix; it may match others too."""
        spread = b"{*}" if len(self.bases) > 1 else b""
        found = b"*" + _escaped(prefix.encode()) if prefix else b""
        return _escaped(f"{self.prefix}:".encode()) + spread + found + b"*"

    def key_of(self, stored: bytes) -> Key | None:
        """Return the key for a full name on the server, or None if it is not a key of this cache."""
        base = self.bases[0] if len(self.bases) == 1 else stored[: stored.find(b"}") + 1]
        if base not in self._bucket_of or not stored.startswith(base):
            return None
        return key_of(stored[len(base) :])


def _escaped(text: bytes) -> bytes:
    for special in (b"\\", b"*", b"?", b"[", b"]", b"^"):
        text = text.replace(special, b"\\" + special)
    return text


class RedisValues:
    """Encodes and decodes values like `ValueCodec`, but stores integers as digits."""

    def __init__(self, serializer: Serializer | None, context: str) -> None:
        self.is_plain = serializer is None
        self._type = serializer if isinstance(serializer, ValueType) else None
        codec = ValueCodec(serializer, context)
        self._encode, self._decode = codec.encode, codec.decode

    def encode(self, value: object) -> bytes:
        """Return the bytes of a value, or raise `CodecError`."""
        if isinstance(value, int) and self._is_counted(value):
            if self._type is not None:
                self._type.rebuild(value)  # Rejects a number that no read could return.
            return b"%d" % value
        return self._encode(value)

    def _is_counted(self, value: int) -> bool:
        """Return whether to store a value as digits. Digits would lose the name of an enum's member."""
        is_number = type(value) is int or (self.is_plain and not isinstance(value, (bool, Enum)))
        return is_number and INT64_MIN <= value <= INT64_MAX

    def decode(self, encoded: bytes) -> object:
        """Decode a value.

        Raises:
            CodecError: the bytes are not an encoded value.
        """
        encoded = bare(encoded)
        if encoded[:1] >= b" ":
            try:
                number = int(encoded)
            except ValueError as error:
                raise CodecError("the key holds data that this cache did not store") from error
            return number if self._type is None else self._type.rebuild(number)
        return self._decode(encoded)


def milliseconds(seconds: float | None) -> int | str:
    """Return the time to live of an operation as scripts take it: in milliseconds, or "" for none."""
    if seconds is None or seconds == math.inf:
        return ""
    return min(max(1, int(seconds * 1000)), TTL_MS_MAX)


def seconds_left(remaining_ms: int) -> float:
    """Convert a result of `PTTL` to seconds. -1 means no expiry and becomes `math.inf`."""
    return math.inf if remaining_ms == -1 else remaining_ms / 1000
