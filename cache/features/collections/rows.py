"""The four kinds of collections on bytes, for use inside `Operation.apply`.

An object serves one step of one transaction: make a new one after anything else has changed its key.
An absent key is an empty collection. A method that raises has changed nothing.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from random import Random
from typing import ClassVar, Final, Protocol

from xxhash import xxh32_intdigest

from cache.errors import WrongTypeError
from cache.store.addresses import At
from cache.store.items import ALL, ANY, Head, Item, Items, Kind, Scores, Span, head_of, weights_of
from cache.store.rows import Entry

PLACE_BYTES: Final = 8
MIDDLE: Final = 1 << 63
"""The place of a list's first element. Further bytes of a place are a fraction, for insertions."""

FAIR_POPS_MAX: Final = 1024
"""Up to this size, a set pops each member with the same chance, which takes a walk through it."""


class CollectionHome(Protocol):
    """The part of `Rows` that a collection uses. `local://` has its own."""

    items: Items

    def get(self, at: At, now: float) -> Entry | None: ...

    def use(self, at: At, now: float) -> None: ...

    def expiry(self, name: str, ttl: float | None, now: float) -> float: ...

    def touch(self, at: At, entry: Entry, expiry: float, now: float) -> None: ...

    def remove(self, at: At, now: float) -> object: ...

    def put_items(
        self,
        at: At,
        head: Head,
        items: Sequence[Item],
        removed: Sequence[bytes],
        expiry: float,
        now: float,
        old: Entry | None = None,
    ) -> Entry | None: ...


class CollectionRows:
    """A collection at an address. A `ttl` of None stands for that of the map's policy.

    `ttl` applies if the collection begins here. With `renews`, it applies after each write.

    Raises:
        WrongTypeError: the key holds a value, or a collection of another kind.
    """

    kind: ClassVar[Kind]
    _order: ClassVar[Scores | None] = None

    def __init__(
        self,
        rows: CollectionHome,
        at: At,
        now: float,
        ttl: float | None = None,
        *,
        renews: bool = False,
    ) -> None:
        self._renews = renews
        self._rows, self._at, self._now, self._ttl = rows, at, now, ttl
        self._items = rows.items
        self._adopt(rows.get(at, now))
        if self.entry is not None:
            rows.use(at, now)

    def _adopt(self, entry: Entry | None) -> None:
        head = Head(self.kind) if entry is None else head_of(entry.value)
        if head is None or head.kind != self.kind:
            raise WrongTypeError(
                f"the key holds a {head.kind if head else 'value'}, not a {self.kind}; use another key,"
                " or delete this one"
            )
        self.entry, self._head = entry, head
        self._id = -1 if entry is None else entry.id

    def __len__(self) -> int:
        return self._head.length

    def item(self, name: bytes) -> Item | None:
        """Return the item of a field or a member."""
        return self._items.get(self._id, name)

    def __contains__(self, name: bytes) -> bool:
        return self.item(name) is not None

    def slice(
        self, start: int = 0, stop: int | None = None, *, reverse: bool = False
    ) -> list[Item]:
        """Return `items[start:stop]`, or `items[::-1][start:stop]`. It walks from the nearer end."""
        start, stop, _ = slice(start, stop).indices(len(self))
        if start >= stop:
            return []
        is_far = start > len(self) - stop
        found = self._items.select(
            self._id,
            scores=self._order,
            reverse=reverse != is_far,
            offset=len(self) - stop if is_far else start,
            limit=stop - start,
        )
        return found[::-1] if is_far else found

    def run_of(
        self, scores: Scores | None, after: Item | None, *, reverse: bool, offset: int, limit: int
    ) -> list[Item]:
        """Return items in their order, from `after` on, or else from `offset` on."""
        if after is None and scores is None:
            return self.slice(offset, offset + limit, reverse=reverse)
        scores, offset = scores or self._order, offset if after is None else 0
        return self._items.select(
            self._id, scores=scores, reverse=reverse, offset=offset, limit=limit, after=after
        )

    @property
    def item_bytes(self) -> int:
        """The mean size of the items."""
        return self._head.bytes // max(1, len(self))

    def page(self, first: bytes, limit: int, bytes_max: int) -> tuple[list[Item], bytes | None]:
        """Return items from a name on, and the `first` of the next page."""
        items, (_, rest) = self._items.page(self._id, first, limit, bytes_max)
        return items, rest

    def sample(self, count: int, seed: int, *, repeats: bool = False) -> list[Item]:
        """Return `count` random items. Without `repeats` they differ, so there may be fewer."""
        if not self:
            return []
        random, every = Random(seed), range(len(self))
        ranks = (
            random.choices(every, k=count)
            if repeats
            else random.sample(every, min(count, len(self)))
        )
        found: dict[int, Item] = {}
        first, passed = b"", 0
        for rank in sorted(set(ranks)):
            (item,) = self._items.select(self._id, (first, None), offset=rank - passed, limit=1)
            found[rank], first, passed = item, item.name, rank
        return [found[rank] for rank in ranks]

    def discard(self, names: Iterable[bytes]) -> int:
        """Remove fields or members, and return how many were present."""
        removed = list(dict.fromkeys(names))
        count = -self._change(removed=removed)
        if removed and not count:  # It counts as a write: the other side of a split may have them.
            if self.entry is None:
                self._rows.remove(self._at, self._now)
            else:
                self._rows.touch(self._at, self.entry, self.entry.expiry, self._now)
        return count

    def _change(
        self,
        items: Sequence[Item] = (),
        removed: Sequence[bytes] = (),
        replaced: Sequence[Item] | None = None,
    ) -> int:
        """Store and remove items with distinct names, and return the change of the length.

        `replaced` has the present items among those names, if the caller knows them.
        """
        rows, entry, before = self._rows, self.entry, self._head
        if replaced is not None or entry is None:
            lost = weights_of(replaced or ())
        else:
            lost = self._items.weights(entry.id, [*removed, *(one.name for one in items)])
        length, size = len(items) - len(lost), sum(weights_of(items)) - sum(lost)
        head = Head(self.kind, before.length + length, before.bytes + size)
        if items or head != before or (entry and self._renews):
            if entry is None or self._renews:
                expiry = rows.expiry(self._at[0], self._ttl, self._now)
            else:
                expiry = entry.expiry
            self._adopt(rows.put_items(self._at, head, items, removed, expiry, self._now, entry))
        return length

    def take(self, items: list[Item]) -> list[Item]:
        """Remove distinct items that were just read, and return them."""
        self._change(removed=[one.name for one in items], replaced=items)
        return items


class HashRows(CollectionRows):
    """Values by field."""

    kind = "hash"

    def get(self, field: bytes) -> bytes | None:
        """Return the value of a field."""
        item = self.item(field)
        return None if item is None else item.value

    def put(self, values: Mapping[bytes, bytes]) -> int:
        """Store fields, and return how many are new."""
        return self._change([Item(*one) for one in values.items()])


class SetRows(CollectionRows):
    """Distinct members. Their scores are hashes, by which a large set finds a random one."""

    kind = "set"

    def add(self, members: Iterable[bytes]) -> int:
        """Add members, and return how many are new."""
        new = [one for one in dict.fromkeys(members) if one not in self]
        return self._change(
            [Item(one, b"", float(xxh32_intdigest(one))) for one in new], replaced=()
        )

    def members(self) -> list[bytes]:
        """Return all members, in the order of their bytes."""
        return [one.name for one in self.slice()]

    def pop(self, count: int, seed: int) -> list[bytes]:
        """Remove and return up to `count` random members."""
        if len(self) <= max(FAIR_POPS_MAX, count):
            found = self.sample(count, seed)
        else:
            start = Random(seed).getrandbits(32)
            found = self._items.select(self._id, scores=(start, math.inf), limit=count)
            found += self._items.select(self._id, scores=(0, start - 1), limit=count - len(found))
        return [one.name for one in self.take(found)]


class ListRows(CollectionRows):
    """Values in a sequence. Places are sparse, so no change moves another element."""

    kind = "list"

    def push(self, values: Sequence[bytes], *, left: bool = False) -> int:
        """Add values at one end, one after the other, and return the new length."""
        edge, step = self.slice(0, 1, reverse=not left), -1 if left else 1
        first = _number(edge[0].name) + step if edge else MIDDLE
        places = range(first, first + step * len(values), step)
        new = [Item(at.to_bytes(PLACE_BYTES), one) for at, one in zip(places, values, strict=True)]
        return len(self) + self._change(new, replaced=())

    def pop(self, count: int = 1, *, left: bool = False) -> list[bytes]:
        """Remove and return up to `count` values from one end, the outermost first."""
        return [one.value for one in self.take(self.slice(0, count, reverse=not left))]

    def values(self, start: int = 0, stop: int | None = None) -> list[bytes]:
        """Return what `values[start:stop]` would."""
        return [one.value for one in self.slice(start, stop)]

    def get(self, index: int) -> bytes | None:
        """Return the value at an index, which may be negative."""
        return next(iter(self.values(index, index + 1 or None)), None)

    def set(self, index: int, value: bytes) -> bool:
        """Replace the value at an index, and return whether there was one."""
        found = self.slice(index, index + 1 or None)
        self._change([Item(one.name, value) for one in found], replaced=found)
        return bool(found)

    def trim(self, start: int, stop: int | None) -> int:
        """Keep only `values[start:stop]`, and return how many were removed."""
        start, stop, _ = slice(start, stop).indices(len(self))
        return len(self.take(self.slice(0, start) + self.slice(max(start, stop))))

    def remove(self, value: bytes, count: int = 0) -> int:
        """Remove the first `count` equal values, the last `-count`, or with 0 all. Return how many."""
        limit = min(abs(count), len(self)) or -1
        found = self._items.select(self._id, reverse=count < 0, limit=limit, value=value)
        return len(self.take(found))

    def insert(self, pivot: bytes, value: bytes, *, after: bool = False) -> bool:
        """Add a value beside the first that equals `pivot`, and return whether there is one."""
        if not (found := self._items.select(self._id, limit=1, value=pivot)):
            return False
        place = found[0].name
        side: Span = (place + b"\0", None) if after else (b"", place)
        if beside := self._items.select(self._id, side, reverse=not after, limit=1):
            self._change([Item(_between(place, beside[0].name), value)])
        else:
            self.push([value], left=not after)
        return True


class SortedSetRows(CollectionRows):
    """Members in the order of their scores, and of their bytes among equal scores."""

    kind = "sorted set"
    _order = ANY

    def score(self, member: bytes) -> float | None:
        """Return the score of a member."""
        item = self.item(member)
        return None if item is None else item.score

    def put(self, scores: Mapping[bytes, float]) -> int:
        """Store members with their scores, and return how many are new.

        Raises:
            WrongTypeError: a score is NaN, as the sum of both infinities is.
        """
        if any(map(math.isnan, scores.values())):
            raise WrongTypeError("the score would be NaN, which has no place in an order")
        return self._change([Item(name, b"", float(score)) for name, score in scores.items()])

    def rank(self, member: bytes, *, reverse: bool = False) -> int | None:
        """Return how many members come before one. It walks past those."""
        if (score := self.score(member)) is None:
            return None
        if reverse:
            equal: Span = member + b"\0", None
            others = math.nextafter(score, math.inf), math.inf
        else:
            equal, others = (b"", member), (-math.inf, math.nextafter(score, -math.inf))
        return self.count((score, score), equal) + (0 if score in others else self.count(others))

    def by_score(
        self, scores: Scores, *, reverse: bool = False, offset: int = 0, limit: int = -1
    ) -> list[Item]:
        """Return the members with scores in a range."""
        return self._items.select(
            self._id, ALL, scores, reverse=reverse, offset=offset, limit=limit
        )

    def by_name(
        self, within: Span, *, reverse: bool = False, offset: int = 0, limit: int = -1
    ) -> list[Item]:
        """Return the members in a range of bytes, in that order."""
        return self._items.select(self._id, within, reverse=reverse, offset=offset, limit=limit)

    def count(self, scores: Scores | None = None, within: Span = ALL) -> int:
        """Return how many members `by_score` or `by_name` would."""
        return self._items.count(self._id, within, scores)

    def pop(self, count: int = 1, *, highest: bool = False) -> list[Item]:
        """Remove and return up to `count` members from one end, the outermost first."""
        return self.take(self.slice(0, count, reverse=highest))


KINDS: Final[dict[Kind, type[CollectionRows]]] = {
    one.kind: one for one in (HashRows, ListRows, SetRows, SortedSetRows)
}


def _number(name: bytes, width: int = PLACE_BYTES) -> int:
    return int.from_bytes(name[:width].ljust(width, b"\0"))


def _between(one: bytes, other: bytes) -> bytes:
    """Return the place in the middle of two. Its fraction never ends with a zero."""
    width = max(len(one), len(other))
    low, high = sorted((_number(one, width), _number(other, width)))
    if high - low < 2:
        low, high, width = low << 8, high << 8, width + 1
    place = ((low + high) // 2).to_bytes(width)
    return place[:PLACE_BYTES] + place[PLACE_BYTES:].rstrip(b"\0")
