"""The operations on the entries of single keys. A `ttl` of None stands for that of the map's policy."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Literal

from msgspec import Meta

from cache.errors import CodecError
from cache.features.entries.numbers import add
from cache.store.addresses import At
from cache.store.large_values import DRAFT_BYTES
from cache.store.operation import Operation, R, Seconds
from cache.store.rows import Entry, Rows
from cache.values.codec import (
    SHAPED,
    Reference,
    decode_counter,
    decode_value,
    encode_value,
    require_plain,
    without_shape,
)


class Get(Operation[tuple[Entry | None, float]], frozen=True):
    """Returns a key's entry, and the time."""

    is_use: bool = True
    writes = False

    def apply(self, rows: Rows, now: float) -> tuple[Entry | None, float]:
        entry = rows.get(self.at, now)
        if entry is not None and self.is_use:
            rows.use(self.at, now)
        return entry, now


class Renew(Operation[None], frozen=True):
    """Restarts an entry's idle time."""

    frees = True

    def apply(self, rows: Rows, now: float) -> None:
        if (entry := rows.get(self.at, now)) is not None:
            rows.touch(self.at, entry, entry.expiry, now)


class Touch(Operation[bool], frozen=True):
    """Gives an entry a new time to live, and returns whether it is present."""

    ttl: Seconds | None

    def apply(self, rows: Rows, now: float) -> bool:
        if (entry := rows.get(self.at, now)) is not None:
            rows.touch(self.at, entry, rows.expiry(self.at[0], self.ttl, now), now)
        return entry is not None


class DropEntry(Operation[bool], frozen=True):
    """Removes an entry from the cache alone, and returns whether it was present."""

    keeps_load: bool = False
    removes = True

    def apply(self, rows: Rows, now: float) -> bool:
        if not self.keeps_load:
            return rows.remove(self.at, now) is not None
        entry = rows.find(self.at)
        return entry is not None and rows.remove_each(self.at[0], [entry], "removed", now) > 0


class Edit(Operation[R], frozen=True):
    """A change that a database behind the map must learn of. It calls only `get`, `put` and `remove`."""

    is_edit = True


class Put(Edit[bool], frozen=True):
    """Stores a value, whatever the key holds."""

    value: bytes
    ttl: Seconds | None
    tags: tuple[str, ...]
    may_be_long = True

    def is_long(self) -> bool:
        return len(self.value) >= DRAFT_BYTES

    def try_alone(self, rows: Rows, now: float) -> bool | None:
        expiry = rows.expiry(self.at[0], None, now) if self.ttl is None else now + self.ttl
        return (not self.tags and rows.put_plain(self.at, self.value, expiry, now)) or None

    def apply(self, rows: Rows, now: float) -> bool:
        rows.put(self.at, self.value, rows.expiry(self.at[0], self.ttl, now), self.tags, now)
        return True


Condition = Literal["always", "exchange", "absent", "present", "version", "equal"]


class PutIf(Edit[tuple[bool, bytes | None]], frozen=True):
    """Stores a value if a condition holds. Returns whether it did, and for an exchange the earlier value.

    "absent" returns a value with a shape that is in its way, and takes `expected` for absent.
    """

    value: bytes
    ttl: Seconds | None
    tags: tuple[str, ...]
    condition: Condition
    expected: int | bytes | None = None
    keep_ttl: bool = False
    may_be_long = True

    def is_long(self) -> bool:
        return len(self.value) >= DRAFT_BYTES

    def apply(self, rows: Rows, now: float) -> tuple[bool, bytes | None]:
        held = rows.get(self.at, now)
        earlier = require_plain(held.value) if held and self.condition == "exchange" else None
        if held and self.condition == "absent" and held.value[:1] == SHAPED:
            if held.value != self.expected:
                return False, held.value
            held = None
        if holds := self._holds(held):
            expiry = (
                held.expiry if held and self.keep_ttl else rows.expiry(self.at[0], self.ttl, now)
            )
            rows.put(self.at, self.value, expiry, self.tags, now)
        return holds, earlier

    def _holds(self, held: Entry | None) -> bool:
        match self.condition, self.expected:
            case "always" | "exchange", _:
                return True
            case "absent", _:
                return held is None
            case "version", version:
                return held is not None and held.version == version
            case "equal", bytes(expected):
                return held is not None and is_same(held.value, expected)
            case _:
                return held is not None


class Remove(Edit[bytes | None], frozen=True):
    """Removes a key. Returns None if it was absent, and otherwise its value, or nothing but b""."""

    returns_value: bool = False
    removes = True

    def apply(self, rows: Rows, now: float) -> bytes | None:
        entry = rows.remove(self.at, now)
        return None if entry is None else require_plain(entry.value) if self.returns_value else b""


class Increment(Edit[int | float | None], frozen=True):
    """Adds to a number and returns the sum, or None for an absent key without `initial`."""

    delta: int | float
    initial: int | float | None
    ttl: Seconds | None

    def try_alone(self, rows: Rows, now: float) -> float | None:
        return rows.change_plain(self.at, self._added, now)

    def _added(self, value: bytes) -> tuple[bytes, float]:
        total = add(decode_counter(value), self.delta, self.initial)
        return encode_value(total), total

    def apply(self, rows: Rows, now: float) -> int | float | None:
        if (held := rows.get(self.at, now)) is not None:
            start, expiry = decode_counter(held.value), held.expiry
        elif self.initial is None:
            return None
        else:
            start, expiry = self.initial, rows.expiry(self.at[0], self.ttl, now)
        total = add(start, self.delta, self.initial)
        rows.put(
            self.at, encode_value(total), expiry, held.tags if held and held.terms else (), now
        )
        rows.use(self.at, now)
        return total


class Edits(Edit[list[Any]], frozen=True):  # Any: the results of the operations
    """Runs edits of one part together."""

    operations: Annotated[Sequence[Put | Remove], Meta(min_length=1)]

    def others(self) -> Sequence[At]:
        return [one.at for one in self.operations]

    def apply(self, rows: Rows, now: float) -> list[Any]:
        return [operation.apply(rows, now) for operation in self.operations]


class Removals(Edits, frozen=True):
    """Runs `Remove` operations of one part together."""

    removes = True


def is_same(encoded: bytes, expected: bytes) -> bool:
    """Return whether two encoded values are equal, including their types. The order of a dict is ignored."""
    if type(expected) is not Reference and encoded == expected:
        return True
    try:
        return is_same_value(*(decode_value(without_shape(one)) for one in (encoded, expected)))
    except CodecError:
        # An operation does not know the serializer, so only equal bytes count, or equal objects.
        return type(expected) is Reference and bool(decode_value(encoded) == expected.value)


def is_same_value(one: object, other: object) -> bool:
    """Like `is_same`, for decoded values. Raises `CodecError` for a value without an encoding."""
    if type(one) is not type(other):
        return False
    if isinstance(one, dict) and isinstance(other, dict):
        return len(one) == len(other) and all(
            key in other and is_same_value(value, other[key]) for key, value in one.items()
        )
    if isinstance(one, (list, tuple)) and isinstance(other, (list, tuple)):
        return len(one) == len(other) and all(map(is_same_value, one, other))
    # Python's `==` takes {1} for {True}, and the two instants of a repeated hour for one.
    if isinstance(one, (str, int, float)):
        return one == other
    return encode_value(one) == encode_value(other)
