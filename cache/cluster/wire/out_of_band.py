"""Out-of-band values: large values that are sent in frames before their message, without being copied.

The message holds empty bytes in their places. A value is identified by its index in the message's column of
values, or by 0 if the message has a single value. `_FIELDS` names that field for each message type. Other
types are always encoded whole.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final, TypeVar

import msgspec

from cache.cluster.wire.frames import HEADER_BYTES
from cache.codec import largest_size
from cache.errors import RemoteProtocolError

OUT_OF_BAND_BYTES: Final = 64 * 1024
"""Size from which a value is sent out of band. Smaller values are cheaper to copy."""

OUT_OF_BAND_BYTES_MIN: Final = 1024
"""Smallest out-of-band value accepted from a peer, so that the byte limit also limits their number."""

OutOfBand = Sequence[tuple[int, bytes]]
"""(index, value) of each out-of-band value."""

M = TypeVar("M", bound=msgspec.Struct)

_FIELDS: Final[Mapping[type, str]] = MappingProxyType({})
"""The field of each type of message that may carry large values: one value, or a column."""


def detach(message: M) -> tuple[M, OutOfBand]:
    """Return the message without its large values, and those values. It is copied only if it has any."""
    field = _FIELDS.get(type(message))
    if field is None:
        return message, ()
    held = getattr(message, field)
    column: list[Any] = held if type(held) is list else [held]  # Any: bytes, None or records
    values = column
    if largest_size(values) < OUT_OF_BAND_BYTES:
        return message, ()
    rest, out_of_band = list(column), []
    for index, value in enumerate(values):
        if is_large(value):
            rest[index] = b""
            out_of_band.append((index, value))
    return _with(message, field, rest), out_of_band


def is_large(value: bytes | None) -> bool:
    """Return whether a value is large enough to be sent out of band."""
    return value is not None and len(value) >= OUT_OF_BAND_BYTES


def attach(message: M, out_of_band: OutOfBand) -> M:
    """Return the message with its out-of-band values restored.

    Raises:
        RemoteProtocolError: the message has no such index, or the value there is not empty.
    """
    field = _FIELDS.get(type(message))
    if field is None:
        raise RemoteProtocolError(f"{type(message).__name__} with an out-of-band value")
    held = getattr(message, field)
    column: list[Any] = list(held) if type(held) is list else [held]  # Any: values or records
    for index, value in out_of_band:
        if index >= len(column) or column[index] != b"":
            raise RemoteProtocolError(
                f"{type(message).__name__} has no empty slot for value {index}"
            )
        column[index] = value
    return _with(message, field, column)


def bytes_of(out_of_band: OutOfBand) -> int:
    """Return the bytes that out-of-band values take on the wire."""
    return sum(HEADER_BYTES + len(value) for _, value in out_of_band)


def _with(message: M, field: str, column: list[Any]) -> M:  # Any: values or records
    held = column if type(getattr(message, field)) is list else column[0]
    return msgspec.structs.replace(message, **{field: held})
