"""The changed rows that an owner sends to its backups. Instants are those of the cluster's time."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final

from msgspec import Meta, Struct

from cache.store.items import Item, Span
from cache.store.records import LogRow

ENTRY, RECORD, LOG, SWEEP, ITEMS, KEYS = range(6)

Spot = Annotated[int, Meta(ge=0, lt=1 << 44)]

Mark = tuple[int, str, bytes, Spot]
"""Names a row: its kind, its map, space or log, its key, and its spot."""

NO_PLACE: Final = b"\xff" * 21
"""It sorts after every place of a log."""


class _Change(Struct, frozen=True, array_like=True, gc=False):
    name: str
    key: bytes
    spot: Spot


class EntryChange(_Change, frozen=True, tag=ENTRY):
    """An entry as it is now. Without a value, the key is absent."""

    value: bytes | None = None
    deadline: float = 0.0
    expiry: float = 0.0
    version: int = 0
    tags: tuple[str, ...] = ()


class RecordChange(_Change, frozen=True, tag=RECORD):
    """A record as it is now. Without a value, it is absent."""

    value: bytes | None = None
    deadline: float | None = None
    due: float | None = None


class LogChange(_Change, frozen=True, tag=LOG):
    """The places at which a log begins and ends now, and some of its messages."""

    first: bytes = NO_PLACE
    last: bytes = b""
    rows: tuple[LogRow, ...] = ()


class Sweep(_Change, frozen=True, tag=SWEEP):
    """A `clear` or an invalidation of tags has passed a map."""


class ItemsChange(_Change, frozen=True, tag=ITEMS):
    """Items of the collection that an earlier `EntryChange` has stored. A copy first clears their span.

    It has the mark of that entry. So a busy collection takes one place in a log, and heals as a whole.
    """

    items: Sequence[Item] = ()
    removed: Sequence[bytes] = ()
    cleared: Span | None = None


class KeysChange(_Change, frozen=True, tag=KEYS):
    """All keys that a Redis database has from `spot` to before `end`. A copy removes the others.

    A database is too large for a list of its marks, so one mark stands for the keys from a spot on.
    """

    end: int = 1 << 44
    keys: Sequence[bytes] = ()


Change = EntryChange | RecordChange | LogChange | Sweep | ItemsChange | KeysChange

_KINDS: Final[dict[int, type[Change]]] = {
    ENTRY: EntryChange,
    RECORD: RecordChange,
    LOG: LogChange,
    SWEEP: Sweep,
    KEYS: KeysChange,
}
_NUMBERS: Final = {kind: number for number, kind in _KINDS.items()} | {ItemsChange: ENTRY}


def mark_of(change: Change) -> Mark:
    """Return the name of a change's row."""
    return _NUMBERS[type(change)], change.name, change.key, change.spot


def absence_of(mark: Mark) -> Change:
    """Return the change that removes a row."""
    return _KINDS[mark[0]](*mark[1:])


def size_of(change: Change) -> int:
    """Return roughly the bytes of a change on the wire."""
    if type(change) is EntryChange:
        tags = 5 * sum(map(len, change.tags)) if change.tags else 0
        return 64 + len(change.name) + len(change.key) + len(change.value or b"") + tags
    if isinstance(change, KeysChange):
        return 64 + sum(map(len, change.keys)) + 2 * len(change.keys)
    if isinstance(change, LogChange):
        return 64 + sum(len(row[3]) + 48 for row in change.rows)
    if isinstance(change, ItemsChange):
        stored = sum(len(one.name) + len(one.value) + 16 for one in change.items)
        return 64 + len(change.key) + stored + sum(map(len, change.removed))
    return 64 + len(change.key) + (0 if isinstance(change, Sweep) else len(change.value or b""))
