"""Indexes on fields of the dictionaries that one map stores in one partition. Pure.

A field is a path of names, joined by dots. It is indexed if it holds None, a bool, a number other than NaN,
text, bytes, a date, a datetime, a timedelta or a UUID. These types never mix: 1 equals 1.0 but not True, and
a range contains only values of the type of its bounds.
Missing fields, and values that are not dictionaries, are not indexed.

The first query on a field builds its index, a slice at a time. After that, each change updates the index
atomically. An update reads the field's previous value from the old entry, which saves a reverse table.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from cache.cluster.queries.messages import ConditionRecord
from cache.cluster.queries.postings import Postings
from cache.cluster.replication.entries import Entry
from cache.codec import decode_value
from cache.errors import CodecError, RemoteProtocolError
from cache.store.terms import MISSING, Rank, field_of, rank_of

IDLE_SECONDS: Final = 600.0
"""Seconds without a query after which a partition's indexes are discarded. The next query rebuilds them."""

SLICE: Final = 250
"""Values to decode in one iteration of the event loop, which takes approximately two milliseconds."""

POSTING_BYTES: Final = 140
"""Approximate memory per key and index: a tuple, the field's value and a list slot.

Measured by `benchmarks/bench_query.py`.
"""


def decoded(entry: Entry | None) -> object:
    """Return the decoded value of an entry, or None if it is absent or cannot be decoded."""
    if entry is None or entry.value is None:
        return None
    try:
        return decode_value(entry.value)
    except CodecError:
        return None  # A custom serializer wrote the value, or it is damaged.


def _rank_in(value: object, names: Sequence[str]) -> Rank | None:
    field = field_of(value, names)
    return None if field is MISSING else rank_of(field)


@dataclass(frozen=True, slots=True)
class Condition:
    """A range that a field must lie in. A bound of None is unlimited within the type."""

    path: str
    names: tuple[str, ...]
    kind: int
    """The number of the bounds' type; see `rank_of`."""
    low: Any
    high: Any
    # Any: values of that type.
    low_is_open: bool
    high_is_open: bool

    @classmethod
    def of(cls, record: ConditionRecord) -> Condition:
        """Decode a condition from its wire form.

        Raises:
            RemoteProtocolError: the bounds cannot be compared, or both are missing.
        """
        ends = [_end(record.low), _end(record.high)]
        kinds = {end[0]: None for end in ends if end is not None}
        if len(kinds) != 1:
            raise RemoteProtocolError(f"condition on {record.path!r}: its ends differ in type")
        low, high = (None if end is None else end[1] for end in ends)
        names = tuple(record.path.split("."))
        return cls(record.path, names, next(iter(kinds)), low, high, *record.is_open)

    def holds(self, value: object) -> bool:
        """Return whether the field of `value` lies in the range."""
        rank = _rank_in(value, self.names)
        if rank is None or rank[0] != self.kind:
            return False
        found = rank[1]
        if self.low is not None and (found < self.low or (self.low_is_open and found == self.low)):
            return False
        return (
            self.high is None or found < self.high or (found == self.high and not self.high_is_open)
        )


def _end(encoded: bytes) -> Rank | None:
    if not encoded:
        return None
    try:
        rank = rank_of(decode_value(encoded))
    except CodecError as error:
        raise RemoteProtocolError(f"condition: {error}") from error
    if rank is None:
        raise RemoteProtocolError("condition: the type of a bound cannot be indexed")
    return rank


class MapIndex:
    """A `View` with the indexes of one map in one partition."""

    __slots__ = ("_count", "_entries", "_fields", "idle_at")

    def __init__(self, entries: Mapping[bytes, Entry], now: float) -> None:
        self._entries = entries
        self._fields: dict[str, Postings] = {}
        self._count = 0
        self.idle_at = now + IDLE_SECONDS

    @property
    def size_bytes(self) -> int:
        """The approximate memory use."""
        return POSTING_BYTES * self._count

    # -- making ------------------------------------------------------------------------------

    def grow(self, paths: Iterable[str]) -> bool:
        """Index one more slice of entries for `paths`; return whether all these indexes are complete."""
        for path in paths:
            field = self._fields.get(path)
            if field is None:
                field = Postings(tuple(path.split(".")), self._entries)
                self._fields[path] = field
            if keys := field.take(SLICE):
                self._add_all(field, keys)
                return False
        return True

    def _add_all(self, field: Postings, keys: Sequence[bytes]) -> None:
        postings = []
        for key in keys:
            rank = _rank_in(decoded(self._entries.get(key)), field.names)
            # A key that was written during the build is already indexed.
            if rank is not None and (*rank, key) not in field:
                postings.append((*rank, key))
        field.update(postings)
        self._count += len(postings)

    def changed(self, key: bytes, old: Entry | None, new: Entry | None) -> None:
        """Update the indexes for a changed entry."""
        before, after = decoded(old), decoded(new)
        for field in self._fields.values():
            gone, come = _rank_in(before, field.names), _rank_in(after, field.names)
            if gone == come:
                continue
            if gone is not None and (*gone, key) in field:
                field.remove((*gone, key))
                self._count -= 1
            if come is not None:
                field.add((*come, key))
                self._count += 1

    # -- queries ------------------------------------------------------------------------------

    def find(self, conditions: Sequence[Condition], after: bytes) -> Iterator[bytes]:
        """Return the sorted keys after `after` that meet the most selective condition.

        The caller must check the other conditions, and whether the entries have expired.
        """
        spans = [(*self._span(condition), condition) for condition in conditions]
        start, end, condition = min(spans, key=lambda span: span[1] - span[0])
        postings = self._fields[condition.path]
        if condition.low is not None and condition.low == condition.high:
            start = max(start, postings.up_to((condition.kind, condition.low, after)))
            return (posting[2] for posting in postings.between(start, max(start, end)))
        return iter(sorted(p[2] for p in postings.between(start, end) if p[2] > after))

    def _span(self, condition: Condition) -> tuple[int, int]:
        """Return where the postings of an interval begin and end."""
        postings = self._fields[condition.path]
        kind = condition.kind
        if condition.low is None:
            start = postings.before((kind,))
        elif condition.low_is_open:
            start = postings.before((kind, condition.low, AFTER_ALL))
        else:
            start = postings.before((kind, condition.low, b""))
        if condition.high is None:
            end = postings.before((kind + 1,))
        elif condition.high_is_open:
            end = postings.before((kind, condition.high, b""))
        else:
            end = postings.before((kind, condition.high, AFTER_ALL))
        return start, max(start, end)


AFTER_ALL: Final = b"\xff"
"""Sorts after every encoded key, because those begin with a letter."""
