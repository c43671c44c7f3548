"""Signals on trial: a workflow drops one that does not fit its type, and goes on waiting.

An operator types a signal without the application's code, so only the worker can check it.
"""

from __future__ import annotations

from typing import Any

import msgspec

from cache.database.jobs.requests import ON_TRIAL
from cache.errors import CodecError
from cache.values.codec import decode_value
from cache.values.value_types import ValueType

# Any: annotations of every kind, in this whole module.


def name_of_type(kind: Any) -> str:
    """Return an annotation as its author would write it; nothing if it takes all values."""
    if kind is Any:
        return ""
    return kind.__qualname__ if isinstance(kind, type) else repr(kind).replace("typing.", "")


def refusal_of(signal: bytes, kind: Any) -> CodecError | None:
    """Return why a signal on trial does not fit `kind`; None if it does, or is not on trial."""
    if not signal.startswith(ON_TRIAL):
        return None
    try:
        value = decode_value(signal[1:])
        if value is None:  # `ValueType` lets that pass for every type.
            msgspec.convert(None, kind)
        ValueType(kind).rebuild(value)
    except (CodecError, msgspec.ValidationError) as error:
        return CodecError(str(error))
    return None
