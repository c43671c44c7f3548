"""The items of collections.

A collection is an entry whose value is a `Head`, and rows of `items` that `collections` ties to that entry.
So whatever expires, evicts, removes or counts entries treats it as a whole. Removing a large one only cuts
that tie, because other writers wait for the transaction. Its items are then purged like expired entries.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, Literal, NamedTuple

import msgspec

from cache.store.records import Run
from cache.values.codec import COLLECTION, shape_head, without_shape

# ruff: noqa: S608  (statements contain only our own constants, and values are bound)

Kind = Literal["hash", "list", "set", "sorted set", "stream"]

Span = tuple[bytes, bytes | None]
"""The names from the first up to the second, without that. None stands for no end."""

ALL: Final[Span] = b"", None

Scores = tuple[float, float]
"""The scores from the first to the second, with both."""

ANY: Final[Scores] = -math.inf, math.inf

REMOVALS: Final = 1024
"""Items that go in the transaction that ends their collection."""

_OF: Final = "collection = (select id from collections where entry = ?)"
_PUT: Final = """insert into items select id, ?4, ?2, ?3 from collections where entry = ?1
    on conflict do update set value = ?3, score = ?4"""

_BATCH: Final = 256
_ONE_NAME: Final = f"{_OF} and name = ?"
_MANY_NAMES: Final = f"{_OF} and name in ({', '.join('?' * _BATCH)})"


class Item(NamedTuple):
    """A field of a hash, a member of a set, or an element of a list, whose name is its place."""

    name: bytes
    value: bytes = b""
    score: float | None = None


class Head(NamedTuple):
    """The value of a collection's entry."""

    kind: Kind
    length: int = 0
    bytes: int = 0


_decode_head: Final = msgspec.msgpack.Decoder(Head).decode


def head_of(value: bytes) -> Head | None:
    """Return the head in an entry's value, or None for a plain value."""
    return _decode_head(value[1:]) if value[:1] == COLLECTION else None


def encode_head(head: Head) -> bytes:
    """Return the value of a collection's entry."""
    return COLLECTION + msgspec.msgpack.encode(head)


def _weight(name: bytes, value_bytes: int, score: float | None) -> int:
    """Return the bytes that an item counts as. Each index repeats its name."""
    return (value_bytes + (len(name) + 20) * (2 if score is None else 3)) * 3 // 2


def weights_of(items: Iterable[Item]) -> list[int]:
    """Return the bytes that items count as."""
    return [_weight(name, len(value), score) for name, value, score in items]


class Items:
    """The table of items. Each method takes the id of a collection's entry."""

    def __init__(self, run: Run) -> None:
        self._run = run

    def get(self, entry: int, name: bytes) -> Item | None:
        """Return an item by its name."""
        query = f"select name, value, score from items where {_OF} and name = ?"
        found = self._run(query, (entry, name)).fetchall()
        return Item._make(found[0]) if found else None

    def select(
        self,
        entry: int,
        within: Span = ALL,
        scores: Scores | None = None,
        *,
        reverse: bool = False,
        offset: int = 0,
        limit: int = -1,
        value: bytes | None = None,
        after: Item | None = None,
    ) -> list[Item]:
        """Return items in the order of their names, or with `scores` in that of their scores."""
        condition, values = _condition(entry, within, scores)
        if (
            after is not None
        ):  # SQLite seeks by one bound on each side, so this one replaces the other.
            beyond, values = "<" if reverse else ">", [entry, after.name]
            condition = f"items indexed by items_name where {_OF} and name {beyond} ?"
            if scores is not None:
                values = [entry, after.score, after.name, scores[not reverse]]
                condition = (
                    f"items indexed by items_score where {_OF} and (score, name) {beyond} (?, ?)"
                    f" and score {'>=' if reverse else '<='} ?"
                )
        if value is not None:
            head = shape_head(data := without_shape(value))  # Equal data may have any shape.
            condition += " and (value = ? or substr(value, 1, ?) = ? and substr(value, ?) = ?)"
            values = [*values, data, len(head), head, -len(data), data]
        way = "desc" if reverse else "asc"
        order = f"name {way}" if scores is None else f"score {way}, name {way}"
        query = f"select name, value, score from {condition} order by {order} limit ? offset ?"
        return list(map(Item._make, self._run(query, (*values, limit, offset))))

    def count(self, entry: int, within: Span = ALL, scores: Scores | None = None) -> int:
        """Return how many items `select` would."""
        condition, values = _condition(entry, within, scores)
        return int(self._run(f"select count(*) from {condition}", values).fetchall()[0][0])

    def page(self, entry: int, first: bytes, limit: int, bytes_max: int) -> tuple[list[Item], Span]:
        """Return at least one of the items from a name on, and the span of which they are all."""
        items: list[Item] = []
        query = f"select name, value, score from items where {_OF} and name >= ? order by name"
        for item in map(Item._make, self._run(query, (entry, first))):
            if len(items) == limit or bytes_max < 0:
                self._run("")  # It ends the statement.
                return items, (first, item.name)
            items.append(item)
            bytes_max -= len(item.name) + len(item.value)
        return items, (first, None)

    def weights(self, entry: int, names: Sequence[bytes]) -> list[int]:
        """Return the weights of those items that are present."""
        return [
            _weight(*row)
            for condition, some in _batches(names)
            for row in self._run(
                f"select name, length(value), score from items where {condition}", (entry, *some)
            ).fetchall()
        ]

    def write(self, entry: int, items: Iterable[Item], removed: Sequence[bytes]) -> None:
        """Remove some items, and store others."""
        for condition, some in _batches(removed):
            self._run(f"delete from items where {condition}", (entry, *some))
        for item in items:
            if not self._run(_PUT, (entry, *item)).connection.changes():
                self._run("insert into collections (entry) values (?)", (entry,))
                self._run(_PUT, (entry, *item))

    def clear(self, entry: int, within: Span = ALL, *, at_once: int = REMOVALS) -> None:
        """Remove items. With `ALL`, those beyond `at_once` are left for `purge`, but nobody sees them."""
        if within == ALL:
            query = "update collections set entry = null where entry = ? returning id"
            for (id_,) in self._run(query, (entry,)).fetchall():
                self._purge(id_, at_once)
        else:
            condition, values = _condition(entry, within, None)
            self._run(f"delete from {condition}", values)

    def purge(self, limit: int) -> bool:
        """Remove up to `limit` items of a collection that has ended, and return whether there was one."""
        found = self._run("select id from collections where entry is null limit 1").fetchall()
        if found:
            self._purge(found[0][0], limit)
        return bool(found)

    def _purge(self, id_: int, limit: int) -> None:
        some = "select rowid from items where collection = ? limit ?"
        cursor = self._run(f"delete from items where rowid in ({some})", (id_, limit))
        if cursor.connection.changes() < limit:
            self._run("delete from collections where id = ?", (id_,))


def _batches(names: Sequence[bytes]) -> Iterator[tuple[str, Sequence[bytes]]]:
    """Yield conditions with their names. There are only two, so their statements stay prepared."""
    rest = len(names) - len(names) % _BATCH
    for start in range(0, rest, _BATCH):
        yield _MANY_NAMES, names[start : start + _BATCH]
    for name in names[rest:]:
        yield _ONE_NAME, (name,)


def _condition(entry: int, within: Span, scores: Scores | None) -> tuple[str, list[object]]:
    index = "items_name" if scores is None else "items_score"
    condition = f"items indexed by {index} where {_OF} and name >= ?"
    values: list[object] = [entry, within[0]]
    if within[1] is not None:
        condition, values = f"{condition} and name < ?", [*values, within[1]]
    if scores is not None:
        condition, values = f"{condition} and score between ? and ?", [*values, *scores]
    return condition, values
