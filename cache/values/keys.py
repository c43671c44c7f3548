"""Types and validation of keys, times to live and tags, shared by all caches."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import Final, TypeVar

from cache.errors import CodecError, WrongTypeError
from cache.values.codec import UnusableKeyError, decode_key, encode_key
from cache.values.durations import Default
from cache.values.msgpack_extensions import without_numpy

Key = str | bytes | int
K = TypeVar("K", bound=Key)
V = TypeVar("V")
Ttl = float | timedelta | str | None | Default
"""Seconds, `timedelta`, text such as "1h30m", None for never, or `DEFAULT` for the cache's own."""

INT64_MIN: Final = -(2**63)
INT64_MAX: Final = 2**63 - 1

TAGS_MAX: Final = 64
"""Maximum number of tags on one value."""
TAG_BYTES_MAX: Final = 256
"""Maximum bytes of one tag, in UTF-8."""


def check_plain_key(key: Key) -> Key:
    """Return `key` as exactly `str`, `bytes` or `int`.

    Raises:
        CodecError: the key has another type, or is a `bool`.
    """
    kind = type(key)
    if kind is str or kind is bytes or kind is int:
        return key
    return decode_key(encode_key(key))


def plain_text(text: str) -> str:
    """Return `text` as exactly `str`, because messages and dumps cannot encode a subclass."""
    return str.__str__(text)  # `str(text)` is the name of an enum member.


def check_keys(keys: Iterable[K]) -> Iterable[K]:
    """Return `keys`, after checking that it is not a single key.

    Raises:
        CodecError: `keys` is a `str` or `bytes`.
    """
    if isinstance(keys, (str, bytes)):
        raise CodecError(f"keys={keys!r}: a list of keys is needed, as in [{keys!r}]")
    return keys


def pairs_of(items: Mapping[K, V]) -> Iterable[tuple[K, V]]:
    """Return the items of a mapping, or raise `CodecError` for anything else."""
    if not hasattr(items, "items"):
        raise CodecError(
            f"a dict is needed, not {type(items).__name__}; for pairs, pass dict(pairs)"
        )
    return items.items()


def has_prefix(key: Key, prefix: str) -> bool:
    """Return whether `scan(prefix=prefix)` yields `key`. An `int` matches only the empty prefix."""
    if not prefix:
        return True
    if isinstance(key, str):
        return key.startswith(prefix)
    return isinstance(key, bytes) and key.startswith(prefix.encode())


def add_whole(start: object, delta: int) -> int:
    """Return the sum of two integers, by the rules of `incr`.

    Raises:
        WrongTypeError: `start` or `delta` is not an integer, or the sum does not fit in 64 bits.
    """
    if type(delta) is not int and not isinstance(delta := without_numpy(delta), int):
        raise WrongTypeError(f"delta={delta!r:.80}: incr needs whole numbers")
    if type(start) is not int:
        start = without_numpy(start)
    if not isinstance(start, int) or isinstance(start, bool):
        raise WrongTypeError(f"incr needs a whole number, the key holds {type(start).__name__}")
    total = start + delta
    if not INT64_MIN <= total <= INT64_MAX:
        raise WrongTypeError("incr would leave the range of 64-bit integers; nothing was changed")
    return total


def check_tags(tags: Iterable[str] | None) -> tuple[str, ...]:
    """Validate tags and return them in order, without duplicates.

    Raises:
        CodecError: `tags` is a single string or has over `TAGS_MAX` items, or a tag is not text, is empty or
            exceeds `TAG_BYTES_MAX`.
    """
    if isinstance(tags, str):
        raise CodecError(f"tags={tags!r}: a list of tags is needed, as in tags=[{tags!r}]")
    unique: dict[str, None] = {}
    for tag in () if tags is None else tags:
        if not isinstance(tag, str) or not tag:
            kind = UnusableKeyError if isinstance(tag, str) else CodecError
            remedy = (
                "; unpack it, as in invalidate_tags(*tags)"
                if isinstance(tag, (list, tuple, set))
                else ""
            )
            raise kind(f"tag {tag!r}: tags are text and not empty{remedy}")
        try:
            size = len(tag.encode())
        except UnicodeEncodeError as error:
            raise UnusableKeyError(f"tag {tag[:32]!r} is not valid text: {error}") from error
        if size > TAG_BYTES_MAX:
            raise UnusableKeyError(f"tag {tag[:32]!r}... has {size} bytes; at most {TAG_BYTES_MAX}")
        unique[plain_text(tag)] = None
    if len(unique) > TAGS_MAX:
        raise UnusableKeyError(f"{len(unique)} tags; a value has at most {TAGS_MAX}")
    return tuple(unique)


def memory_of(key: str | bytes) -> int:
    """Return the most bytes that a key takes. Python keeps text beyond ASCII wide, and twice."""
    return len(key) if type(key) is bytes or key.isascii() else 8 * len(key)
