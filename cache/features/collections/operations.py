"""The operations behind the handles of collections. Each makes one change at most."""

from __future__ import annotations

from typing import Annotated, Final, Literal, NamedTuple, TypeVar

from msgspec import Meta

from cache.errors import OverloadedError
from cache.features.collections.rows import (
    KINDS,
    CollectionHome,
    CollectionRows,
    HashRows,
    ListRows,
    SetRows,
    SortedSetRows,
)
from cache.features.entries.numbers import add
from cache.store.items import Item, Kind, Scores
from cache.store.operation import Operation, R, Seconds
from cache.values.codec import EXTENDED, decode_counter, decode_value, encode_value

C = TypeVar("C", bound=CollectionRows)

Count = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]

PAGE: Final = 1000
PAGE_BYTES: Final = 1 << 20
"""The bounds of one step of a scan."""

SLICE: Final = 2000
SLICE_BYTES: Final = 1 << 20
"""The bounds of one step of a larger read."""


class CollectionRead(Operation[R], frozen=True):
    """A look at a collection."""

    writes = False


class Changing(Operation[R], frozen=True):
    """A change of a collection. A map with a database refuses it."""

    is_edit = True


class Adding(Changing[R], frozen=True):
    """A change that may begin a collection, which then gets `ttl`. With `renews`, it always does."""

    ttl: Seconds | None
    renews: bool

    def _open(self, kind: type[C], rows: CollectionHome, now: float) -> C:
        return kind(rows, self.at, now, self.ttl, renews=self.renews)


# -- every kind ----------------------------------------------------------------------------------


class CountItems(CollectionRead[int], frozen=True):
    """Returns the length."""

    kind: Kind

    def apply(self, rows: CollectionHome, now: float) -> int:
        return len(KINDS[self.kind](rows, self.at, now))


class GetItems(CollectionRead[list[Item]], frozen=True):
    """Returns those of some fields or members that are present."""

    kind: Kind
    names: list[bytes]

    def apply(self, rows: CollectionHome, now: float) -> list[Item]:
        return list(filter(None, map(KINDS[self.kind](rows, self.at, now).item, self.names)))


class ItemRun(NamedTuple):
    """A result of `SliceItems`."""

    items: list[Item]
    version: int
    """That of the collection. Runs with the same one are parts of the same state."""
    is_last: bool


class SliceItems(CollectionRead[ItemRun], frozen=True):
    """Returns items by their indexes, which count among those with `scores` if that is given.

    Unless it `is_whole`, it returns a page: the first, or that `after` the last of the `taken` items.
    """

    kind: Kind
    start: int = 0
    stop: int | None = None
    reverse: bool = False
    scores: Scores | None = None
    is_whole: bool = False
    taken: Count = 0
    after: Item | None = None
    may_be_long = True

    def is_long(self) -> bool:
        return self.is_whole

    def apply(self, rows: CollectionHome, now: float) -> ItemRun:
        held = KINDS[self.kind](rows, self.at, now)
        start, stop, _ = slice(self.start, self.stop).indices(len(held))
        limit = left = max(0, stop - start - self.taken)
        if not self.is_whole:
            limit = min(left, SLICE, 1 + SLICE_BYTES // max(1, held.item_bytes))
        items = held.run_of(
            self.scores, self.after, reverse=self.reverse, offset=start, limit=limit
        )
        version = held.entry.version if held.entry else 0
        return ItemRun(items, version, len(items) < limit or limit == left)


class PageItems(CollectionRead[tuple[list[Item], bytes | None]], frozen=True):
    """Returns a page of items, and where the next one begins."""

    kind: Kind
    first: bytes

    def apply(self, rows: CollectionHome, now: float) -> tuple[list[Item], bytes | None]:
        return KINDS[self.kind](rows, self.at, now).page(self.first, PAGE, PAGE_BYTES)


class DiscardItems(Changing[int], frozen=True):
    """Removes fields or members, and returns how many were present."""

    kind: Literal["hash", "set", "sorted set"]
    names: list[bytes]
    frees = True

    def apply(self, rows: CollectionHome, now: float) -> int:
        return KINDS[self.kind](rows, self.at, now).discard(self.names)


# -- hashes --------------------------------------------------------------------------------------


class PutFields(Adding[int], frozen=True):
    """Stores fields, and returns how many are new."""

    values: list[tuple[bytes, bytes]]
    if_absent: bool = False

    def apply(self, rows: CollectionHome, now: float) -> int:
        held = self._open(HashRows, rows, now)
        return held.put(dict(one for one in self.values if not (self.if_absent and one[0] in held)))


class IncrementField(Adding[int | float], frozen=True):
    """Adds to the number in a field, and returns the sum."""

    field: bytes
    delta: int | float

    def apply(self, rows: CollectionHome, now: float) -> int | float:
        held = self._open(HashRows, rows, now)
        value = held.get(self.field)
        total = add(0 if value is None else decode_counter(value), self.delta, 0)
        held.put({self.field: encode_value(total)})
        return total


# -- lists ---------------------------------------------------------------------------------------


class PushValues(Adding[int], frozen=True):
    """Adds values at one end, and returns the new length."""

    values: list[bytes]
    left: bool
    capacity: Count | None

    def apply(self, rows: CollectionHome, now: float) -> int:
        held = self._open(ListRows, rows, now)
        if self.capacity is not None and len(held) + len(self.values) > self.capacity:
            raise OverloadedError(
                f"the list has {len(held)} values, and no room for {len(self.values)} more within"
                f" capacity={self.capacity}; retry when some have been taken"
            )
        return held.push(self.values, left=self.left)


class PopValue(Changing[tuple[bytes, bool] | None], frozen=True):
    """Removes the value at one end if the caller can decode it. Returns it, and whether it is removed."""

    left: bool
    readable: bytes | None
    """The value that the caller has decoded. With None, its codec is the plain one."""
    frees = True

    def apply(self, rows: CollectionHome, now: float) -> tuple[bytes, bool] | None:
        held = ListRows(rows, self.at, now)
        if not (found := held.slice(0, 1, reverse=not self.left)):
            return None
        value = found[0].value
        if self.readable is None and value[:1] != EXTENDED:  # Those may need the caller's modules.
            decode_value(value)
        elif value != self.readable:
            return value, False
        held.take(found)
        return value, True


class SetValue(Adding[bool], frozen=True):
    """Replaces the value at an index, and returns whether there was one."""

    index: int
    value: bytes

    def apply(self, rows: CollectionHome, now: float) -> bool:
        return self._open(ListRows, rows, now).set(self.index, self.value)


class TrimValues(Changing[int], frozen=True):
    """Keeps a slice, and returns how many values it has removed."""

    start: int
    stop: int | None
    frees = True

    def apply(self, rows: CollectionHome, now: float) -> int:
        return ListRows(rows, self.at, now).trim(self.start, self.stop)


class RemoveValue(Changing[int], frozen=True):
    """Removes equal values, and returns how many."""

    value: bytes
    count: int
    frees = True

    def apply(self, rows: CollectionHome, now: float) -> int:
        return ListRows(rows, self.at, now).remove(self.value, self.count)


# -- sets ----------------------------------------------------------------------------------------


class AddMembers(Adding[int], frozen=True):
    """Adds members, and returns how many are new."""

    members: list[bytes]

    def apply(self, rows: CollectionHome, now: float) -> int:
        return self._open(SetRows, rows, now).add(self.members)


class PopMember(Changing[bytes | None], frozen=True):
    """Removes and returns a random member."""

    seed: int
    frees = True

    def apply(self, rows: CollectionHome, now: float) -> bytes | None:
        return next(iter(SetRows(rows, self.at, now).pop(1, self.seed)), None)


# -- sorted sets ---------------------------------------------------------------------------------


class PutScores(Adding[int], frozen=True):
    """Stores members with their scores, and returns how many are new."""

    scores: list[tuple[bytes, float]]

    def apply(self, rows: CollectionHome, now: float) -> int:
        return self._open(SortedSetRows, rows, now).put(dict(self.scores))


class IncrementScore(Adding[float], frozen=True):
    """Adds to a score, and returns the sum."""

    member: bytes
    delta: float

    def apply(self, rows: CollectionHome, now: float) -> float:
        held = self._open(SortedSetRows, rows, now)
        total = (held.score(self.member) or 0.0) + self.delta
        held.put({self.member: total})
        return total


class RankMember(CollectionRead[int | None], frozen=True):
    """Returns how many members come before one."""

    member: bytes
    reverse: bool

    def apply(self, rows: CollectionHome, now: float) -> int | None:
        return SortedSetRows(rows, self.at, now).rank(self.member, reverse=self.reverse)


class CountByScore(CollectionRead[int], frozen=True):
    """Returns how many members have scores in a range."""

    scores: Scores

    def apply(self, rows: CollectionHome, now: float) -> int:
        return SortedSetRows(rows, self.at, now).count(self.scores)


class RemoveByScore(Changing[int], frozen=True):
    """Removes the members with scores in a range, and returns how many."""

    scores: Scores
    frees = True

    def apply(self, rows: CollectionHome, now: float) -> int:
        held = SortedSetRows(rows, self.at, now)
        return len(held.take(held.by_score(self.scores)))


class PopScored(Changing[Item | None], frozen=True):
    """Removes and returns the member at one end."""

    highest: bool
    frees = True

    def apply(self, rows: CollectionHome, now: float) -> Item | None:
        return next(iter(SortedSetRows(rows, self.at, now).pop(highest=self.highest)), None)


CollectionOperation = (
    (CountItems | GetItems | SliceItems | PageItems | DiscardItems | PutFields | IncrementField)
    | (PushValues | PopValue | SetValue | TrimValues | RemoveValue | AddMembers | PopMember)
    | (PutScores | IncrementScore | RankMember | CountByScore | RemoveByScore)
    | PopScored
)
