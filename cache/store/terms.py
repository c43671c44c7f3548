"""The *terms* by which an entry is found: its tags, and the values of its indexed fields. Pure.

A field is a path of names, joined by dots. It is indexed if it holds None, a bool, a number other than NaN,
text, bytes, a date, a datetime, a timedelta or a UUID. These types never mix: 1 equals 1.0 but not True.

Terms sort like their values, but different values may share a term. A query compares its results again.
"""

from __future__ import annotations

import datetime as dt
import math
import struct
from collections.abc import Iterable, Sequence
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from cache.errors import CodecError
from cache.values.codec import decode_value, is_collection
from cache.values.msgpack_extensions import ORDERED, without_numpy

Rank = tuple[int, Any]
"""The sort key of a value: (number of its type, value)."""

TAG: Final = b"t"
FIELD: Final = b"f"
TEXT_BYTES_MAX: Final = 128
MISSING: Final = object()
EPOCH: Final = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)


def rank_of(value: object) -> Rank | None:
    """Return the sort key of a field's value, or None if it cannot be indexed."""
    if value is None:
        return (0, 0)
    if isinstance(value, bool):
        return (1, value)
    if isinstance(value, int):
        return (2, value)
    if isinstance(value, float):  # numpy's subclass overflows in comparisons with big integers.
        return None if math.isnan(value) else (2, float(value))
    if isinstance(value, str):
        return (3, value)
    return (4, value) if isinstance(value, bytes) else _rank_of_extension(value)


def _rank_of_extension(value: object) -> Rank | None:
    if isinstance(value, Decimal):
        return None if value.is_nan() else (2, value)
    if isinstance(value, dt.datetime):
        # Python compares two times of one zone by their wall clocks, which is no order of instants.
        return (5, value) if value.utcoffset() is None else (6, value - EPOCH)
    for number, kind in enumerate(ORDERED, 7):
        if isinstance(value, kind):
            return (number, value)
    plain = without_numpy(value)
    return None if plain is value else rank_of(plain)


def field_of(value: object, names: Sequence[str]) -> object:
    """Return the field of nested dictionaries, or `MISSING`."""
    for name in names:
        if not isinstance(value, dict):
            return MISSING
        value = value.get(name, MISSING)
    return value


def tag_term(tag: str) -> bytes:
    """Return the term of a tag."""
    return TAG + tag.encode()


def field_start(path: str, kind: int) -> bytes:
    """Return the bytes with which the terms of one type of one field begin."""
    return b"%b%b\0%c" % (FIELD, path.encode(), kind)


def field_term(path: str, rank: Rank) -> bytes:
    """Return the term of a field's value."""
    return field_start(path, rank[0]) + _sortable(rank[1])


def field_terms(encoded: bytes, paths: Iterable[str]) -> list[bytes]:
    """Return the terms of a value's indexed fields."""
    if is_collection(encoded):
        return []
    try:
        value = decode_value(encoded)
    except CodecError:
        return []
    ranks = ((path, rank_of(field_of(value, path.split(".")))) for path in paths)
    return [field_term(path, rank) for path, rank in ranks if rank is not None]


def _sortable(value: Any) -> bytes:  # Any: the second part of a `Rank`
    match value:
        case str():
            return value.encode(errors="surrogatepass")[:TEXT_BYTES_MAX]
        case bytes():
            return value[:TEXT_BYTES_MAX]
        case UUID():
            return value.bytes
        case dt.datetime():
            return _sortable(value - EPOCH.replace(tzinfo=None))
        case dt.date():
            return _sortable(value.toordinal())
        case dt.timedelta():
            return _sortable(value.total_seconds())
        case _:
            return _sortable_number(value)


def _sortable_number(value: float | Decimal) -> bytes:
    try:
        number = float(value) + 0.0  # The sum turns -0.0 into 0.0.
    except OverflowError:
        number = math.inf if value > 0 else -math.inf
    bits = int.from_bytes(struct.pack(">d", number))
    return (bits ^ (2**64 - 1 if number < 0 else 2**63)).to_bytes(8)
