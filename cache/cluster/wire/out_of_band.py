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

from cache.cluster.loads.messages import EndLoad, LoadTurn
from cache.cluster.maps.messages import (
    Found,
    Many,
    Modify,
    Pipelined,
    PipelineReplies,
    Set,
    SetMany,
    Value,
)
from cache.cluster.near.messages import NearValue
from cache.cluster.queries.messages import EntriesPage
from cache.cluster.replication.messages import (
    CopyEntries,
    Entries,
    EntryRecord,
    Offer,
    Replicate,
    Replicated,
    ReplicateEach,
)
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

_FIELDS: Final[Mapping[type, str]] = MappingProxyType(
    {
        Value: "value",
        Found: "value",
        NearValue: "value",
        LoadTurn: "value",
        Set: "value",
        Modify: "value",
        EndLoad: "value",
        Many: "values",
        SetMany: "values",
        EntriesPage: "values",
        Pipelined: "requests",
        PipelineReplies: "replies",
        Replicate: "entries",
        ReplicateEach: "values",
        CopyEntries: "values",
        Replicated: "newer",
        Entries: "entries",
        Offer: "entries",
    }
)
"""The field of each type of message that may carry large values: one value, or a column."""


def detach(message: M) -> tuple[M, OutOfBand]:
    """Return the message without its large values, and those values. It is copied only if it has any."""
    field = _FIELDS.get(type(message))
    if field is None:
        return message, ()
    held = getattr(message, field)
    column: list[Any] = held if type(held) is list else [held]  # Any: bytes, None or records
    values = [one.value for one in column] if _is_records(column) else column
    if largest_size(values) < OUT_OF_BAND_BYTES:
        return message, ()
    rest, out_of_band = list(column), []
    for index, value in enumerate(values):
        if is_large(value):
            rest[index] = _put(column[index], b"")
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
        if index >= len(column) or _value(column[index]) != b"":
            raise RemoteProtocolError(
                f"{type(message).__name__} has no empty slot for value {index}"
            )
        column[index] = _put(column[index], value)
    return _with(message, field, column)


def bytes_of(out_of_band: OutOfBand) -> int:
    """Return the bytes that out-of-band values take on the wire."""
    return sum(HEADER_BYTES + len(value) for _, value in out_of_band)


def _is_records(column: list[Any]) -> bool:  # Any: values or records
    return bool(column) and type(column[0]) is EntryRecord


def _value(one: bytes | EntryRecord | None) -> bytes | None:
    return one.value if isinstance(one, EntryRecord) else one


def _put(one: bytes | EntryRecord | None, value: bytes) -> bytes | EntryRecord:
    return msgspec.structs.replace(one, value=value) if isinstance(one, EntryRecord) else value


def _with(message: M, field: str, column: list[Any]) -> M:  # Any: values or records
    held = column if type(getattr(message, field)) is list else column[0]
    return msgspec.structs.replace(message, **{field: held})
