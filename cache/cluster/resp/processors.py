"""The entry processors that run Redis's read-modify-write commands on a key's owner.

Each takes the entry and plain arguments, and returns bytes, a number, None or a list of these. A `str` result
is the text of an error, and means that nothing changed.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from functools import wraps
from typing import Final

from cache.cluster.resp.numbers import (
    FLOAT_BYTES_MAX,
    add_floats,
    float_number,
    float_text,
    whole_number,
)
from cache.cluster.resp.replies import CommandError
from cache.cluster.resp.values import text_of
from cache.features.processors import MutableEntry
from cache.keys import INT64_MAX, INT64_MIN

NOT_WHOLE: Final = "ERR value is not an integer or out of range"
NOT_FLOAT: Final = "ERR value is not a valid float"
NOT_FINITE: Final = "ERR increment would produce NaN or Infinity"
WOULD_OVERFLOW: Final = "ERR increment or decrement would overflow"
TOO_LONG: Final = "ERR string exceeds maximum allowed size (proto-max-bulk-len)"


def _expires(entry: MutableEntry) -> bool:
    return entry.ttl != math.inf


def _touch(entry: MutableEntry, ttl: float | None) -> None:
    """Set a time to live. None removes the expiry; zero or less deletes the entry."""
    if ttl is not None and ttl <= 0:
        entry.delete()
    else:
        entry.touch(ttl)


def set_value(
    entry: MutableEntry,
    value: bytes,
    condition: str,
    ttl: float | None,
    keep_ttl: bool,
    wants_old: bool,
) -> object:
    """`SET` with options, and its older spellings; returns [whether it was stored, the old value]."""
    old = text_of(entry.value) if wants_old and entry.exists else None
    if (condition == "NX" and entry.exists) or (condition == "XX" and not entry.exists):
        return [False, old]
    if not keep_ttl:
        entry.delete()  # This removes the tags, as a plain `SET` does.
    if ttl is None:
        entry.set(value)
    elif ttl > 0:
        entry.set(value, ttl)
    return [True, old]


def get_and_expire(entry: MutableEntry, ttl: float | None) -> object:
    """`GETEX` with options; a `ttl` of None removes the expiry."""
    if not entry.exists:
        return None
    text = text_of(entry.value)
    if ttl is not None or _expires(entry):
        _touch(entry, ttl)
    return text


def get_and_delete(entry: MutableEntry) -> object:
    """`GETDEL`."""
    text = text_of(entry.value) if entry.exists else None
    entry.delete()
    return text


def expire(entry: MutableEntry, ttl: float, condition: str) -> object:
    """The `EXPIRE` family; `condition` lists the given options out of NX, XX, GT and LT."""
    if not entry.exists:
        return 0
    left = entry.ttl if _expires(entry) else None
    is_rejected = (
        ("NX" in condition and left is not None)
        or ("XX" in condition and left is None)
        or ("GT" in condition and (left is None or ttl <= left))
        or ("LT" in condition and left is not None and ttl >= left)
    )
    if is_rejected:
        return 0
    _touch(entry, ttl)
    return 1


def persist(entry: MutableEntry) -> object:
    """`PERSIST`."""
    if not entry.exists or not _expires(entry):
        return 0
    entry.touch(None)
    return 1


def increment(entry: MutableEntry, delta: int) -> object:
    """The `INCR` family; stores an integer, so that `map.incr` works on the same key."""
    number = whole_number(text_of(entry.value)) if entry.exists else 0
    if number is None:
        raise CommandError(NOT_WHOLE)
    total = number + delta
    if not INT64_MIN <= total <= INT64_MAX:
        raise CommandError(WOULD_OVERFLOW)
    entry.set(total)
    return total


def increment_float(entry: MutableEntry, delta: bytes) -> object:
    """`INCRBYFLOAT`; stores the sum as text, and returns that text."""
    number = float_number(text_of(entry.value) if entry.exists else b"0")
    added = float_number(delta)
    if number is None or added is None:
        raise CommandError(NOT_FLOAT)
    total = float_text(add_floats(number, added))
    if len(total) > FLOAT_BYTES_MAX:
        raise CommandError(NOT_FINITE)
    entry.set(total)
    return total


def append(entry: MutableEntry, tail: bytes, size_max: int) -> object:
    """`APPEND`; returns the length."""
    joined = (text_of(entry.value) if entry.exists else b"") + tail
    if len(joined) > size_max:
        raise CommandError(TOO_LONG)
    entry.set(joined)
    return len(joined)


def set_range(entry: MutableEntry, offset: int, patch: bytes, size_max: int) -> object:
    """`SETRANGE`; returns the length."""
    text = text_of(entry.value) if entry.exists else b""
    if patch:
        if offset + len(patch) > size_max:
            raise CommandError(TOO_LONG)
        text = text[:offset].ljust(offset, b"\0") + patch + text[offset + len(patch) :]
        entry.set(text)
    return len(text)


def set_bit(entry: MutableEntry, offset: int, is_set: bool) -> object:
    """`SETBIT`; returns the old bit."""
    at, mask = offset // 8, 0x80 >> offset % 8
    text = bytearray(text_of(entry.value) if entry.exists else b"").ljust(at + 1, b"\0")
    old = text[at] & mask
    text[at] = text[at] | mask if is_set else text[at] & ~mask
    entry.set(bytes(text))
    return int(old != 0)


def dump(entry: MutableEntry) -> object:
    """Return [encoded value, time to live] for `restore`, or None if the key is absent."""
    return [entry.raw, entry.ttl if _expires(entry) else None] if entry.exists else None


def restore(entry: MutableEntry, raw: bytes, ttl: float | None, replaces: bool) -> object:
    """Store the result of `dump`; return 1, or 0 if the key exists and must stay."""
    if entry.exists and not replaces:
        return 0
    entry.set_raw(raw, math.inf, keep_tags=False)
    _touch(entry, ttl)
    return 1


def version_of(entry: MutableEntry) -> bytes:
    """Return the version that `WATCH` compares. It is empty for an absent key."""
    return b"" if entry.version is None else b"%x-%x" % entry.version


def _returning_errors(function: Callable[..., object]) -> Callable[..., object]:
    """Wrap a processor so that it returns the text of a `CommandError` instead of raising it."""

    @wraps(function)
    def run(entry: MutableEntry, *arguments: object) -> object:
        try:
            return function(entry, *arguments)
        except CommandError as error:
            return str(error)

    return run


PROCESSORS: Final[Mapping[str, Callable[..., object]]] = {
    f"cache.resp.{name}": _returning_errors(function)
    for name, function in (
        ("set", set_value),
        ("getex", get_and_expire),
        ("getdel", get_and_delete),
        ("expire", expire),
        ("persist", persist),
        ("incrby", increment),
        ("incrbyfloat", increment_float),
        ("append", append),
        ("setrange", set_range),
        ("setbit", set_bit),
        ("dump", dump),
        ("restore", restore),
        ("version", version_of),
    )
}
"""The processors, by the names under which every member registers them."""
