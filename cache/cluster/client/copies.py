"""`Copies`: the rows of a cluster that a process of a member's host remembers. They are never stale.

A copy holds while its stamp in the host's store is unchanged, its entry has not expired, and the lease of its
session lasts. `replication/readers.py` has the owner's side, and `replication/renewal.py` the member's.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Sequence
from typing import Any, Final

from cache.cluster.client.router import Target
from cache.cluster.placement.timing import DRIFT
from cache.cluster.replication.call_messages import Lent
from cache.cluster.replication.cells import COUNT, Cells
from cache.cluster.replication.read_leases import MARK_MASK, READER
from cache.runtime.forks import watch
from cache.store.addresses import SLOT_SHIFT, locate_in_cluster, parts_in_cluster
from cache.store.files import Files, Remembered
from cache.store.header import STAMP_SHIFT
from cache.store.operation import Operation
from cache.store.rows import Rows, Totals
from cache.store.shards import BusyError
from cache.store.store import REMEMBERED_BYTES, Store
from cache.values.codec import encode_key
from cache.values.entries import UNKNOWN
from cache.values.keys import Key, memory_of

Copy = tuple[int, int, float, bytes | None, int, int, int]
"""The index and the value of a stamp, the end and the value of a row, its session's cell, and the slot and
the mark for `ReadLeases.used`. A hit computes nothing."""

Ticket = tuple["_View", float, int, list[tuple[int, int, int]]]
"""Taken before a read asks: the view, the time, `Read.reader`, and each key's slot, stamp and cell."""

_NO_COPIES: Final[dict[str | bytes, Copy]] = {}


class _View:
    """The shared memory of one life of the store, and the copies that depend on it."""

    __slots__ = ("bytes", "cells", "files", "maps", "stamps", "until", "used")

    def __init__(self, files: Files, cells: Cells) -> None:
        self.files, self.cells = files, cells
        self.stamps, self.until, self.used = (
            files.header.stamps,
            cells.leases.until,
            cells.leases.used,
        )
        self.maps: dict[str, dict[str | bytes, Copy]] = {}
        self.bytes = 0


class CountAll(Operation[Totals], frozen=True):
    """Returns the totals of a map in a shard, whoever owns its partitions."""

    writes = False

    def apply(self, rows: Rows, now: float) -> Totals:
        """Return them."""
        return rows.totals().get(self.at[0], Totals())


class Copies:
    """Reads without a round trip. Any thread may use it.

    Args:
        store: the store of the host's member.
        cells_of: checks the store, and returns the member's cells, if any. It may raise `BusyError`.
        bytes_max: the memory for copies.
    """

    def __init__(self, store: Store, cells_of: Callable[[], Cells | None], bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._store = store
        self._cells_of = cells_of
        self._monotonic = store.monotonic
        self._view: _View | None = None
        self._begin()
        watch(self, Copies._begin)

    def _begin(self) -> None:
        self._lock = threading.RLock()
        """Guards the changes of a view's copies. Another thread may have it at a fork."""

    def peek(self, name: str, key: Key) -> bytes | None:
        """Return a key's encoded value, None if it is absent, or `UNKNOWN` if its owner must be asked."""
        view, now = self._view, self._monotonic()
        if view is None or now >= view.files.trusted_until:
            if (view := self._look_again()) is None:
                return UNKNOWN  # type: ignore[no-any-return]
        known = key if type(key) is str else encode_key(key)
        if (copy := view.maps.get(name, _NO_COPIES).get(known)) is not None:
            index, stamp, until, value, cell, slot, mark = copy
            if view.stamps[index] == stamp and until > now < view.until[cell]:
                view.used[slot] = mark
                return value
        return self._read_store(view, name, key, known)

    def peek_many(self, name: str, keys: list[Key]) -> list[bytes | None]:
        """Return `peek` of each key."""
        return list(map(self.peek, itertools.repeat(name), keys))

    def _look_again(self) -> _View | None:
        try:
            cells = self._cells_of()
        except BusyError:
            return None
        view, files = self._view, self._store.files
        if cells is None:
            view = None
        elif view is None or view.files is not files or view.cells is not cells:
            view = _View(files, cells)
        self._view = view
        return view

    def _read_store(self, view: _View, name: str, key: Key, known: str | bytes) -> bytes | None:
        """Read a key that this host owns.

        The owner clears a partition's `readable` before it changes a row, and sets it again once that change
        is confirmed. So a row is good if `readable` is the same before and after the read, and has not ended.
        """
        cells, store, at = view.cells, self._store, locate_in_cluster(name, encode_key(key))
        partition = (at[2] >> SLOT_SHIFT) * cells.numbers[COUNT] >> 16
        if (until := cells.readable[partition]) <= 0:
            return UNKNOWN  # type: ignore[no-any-return]
        cell, row = cells.leases.cell_of[partition], store.read(at)
        if row is None or not cells.readable[partition] == until > store.now():
            return UNKNOWN  # type: ignore[no-any-return]
        if store.files is not view.files or not cells.is_whole(view.files.header):
            return UNKNOWN  # type: ignore[no-any-return]
        if not cell:
            cells.leases.wanted[partition] = 1
        elif row[1] >= 0:
            self._keep(view, name, known, row, cell)
        return row[3]

    # -- reads of other hosts ------------------------------------------------------------------

    def begin_read(self, targets: Sequence[Target | None]) -> Ticket | None:
        """Take the stamps and sessions of keys. A change after this makes their copies invalid from birth."""
        if (view := self._view) is None:
            return None
        stamps, leases, taken = view.stamps, view.cells.leases, []
        for target in targets:
            if target is None:
                taken.append((0, 0, 0))
                continue
            stamp = stamps[target[4] >> STAMP_SHIFT]
            if not (cell := leases.cell_of[target[1]]):
                leases.wanted[target[1]] = 1
            taken.append((target[4], stamp, cell))
        return view, self._monotonic(), leases.numbers[READER], taken

    def end_read(self, ticket: Ticket, name: str, keys: list[Key], outcomes: list[Any]) -> None:
        """Keep the rows for which their owners have listed this host, and leave only their values."""
        # Any: the outcomes of a `Read`.
        view, sent_at, _, taken = ticket
        for index, outcome in enumerate(outcomes):
            if type(outcome) is Lent:
                outcomes[index] = outcome.value
                slot, stamp, cell = taken[index]
                if cell:
                    key = keys[index]
                    row = slot, stamp, sent_at + outcome.seconds * DRIFT, outcome.value
                    self._keep(view, name, key if type(key) is str else encode_key(key), row, cell)

    # -- memory --------------------------------------------------------------------------------

    def _keep(self, view: _View, name: str, key: str | bytes, row: Remembered, cell: int) -> None:
        slot, stamp, until, value = row
        mark = view.used[cell] = cell & MARK_MASK
        copy = slot >> STAMP_SHIFT, stamp, until, value, cell, cell if value is None else slot, mark
        size = _size_of(key, copy)
        if size > self.bytes_max >> 3:
            return
        with self._lock:
            copies = view.maps.get(name) or view.maps.setdefault(name, {})
            if (old := copies.pop(key, None)) is not None:
                size -= _size_of(key, old)
            copies[key] = copy
            view.bytes += size
            while view.bytes > self.bytes_max:
                _drop_oldest(view)

    def size(self, name: str) -> tuple[int, int]:
        """Return the number and the bytes of a map's copies, including those that are no longer valid."""
        view = self._view
        copies = (view.maps.get(name, _NO_COPIES) if view else _NO_COPIES).copy()
        return len(copies), sum(map(_size_of, copies, copies.values()))

    def totals(self, name: str) -> Totals:
        """Return the totals of a map in the store. This never waits."""
        parts = [Totals()]
        for at in parts_in_cluster(name):
            try:
                parts.append(self._store.run(CountAll(at)))
            except BusyError:
                continue
        return Totals(*map(sum, zip(*parts, strict=True)))

    def clear(self) -> None:
        """Drop all copies."""
        self._view = None


def _size_of(key: str | bytes, copy: Copy) -> int:
    return REMEMBERED_BYTES + memory_of(key) + len(copy[3] or b"")


def _drop_oldest(view: _View) -> None:
    """Drop the oldest quarter of each map. A hit keeps no order, and a hot key is back after one read."""
    for name, copies in list(view.maps.items()):
        for key in list(itertools.islice(copies, len(copies) // 4 + 1)):
            view.bytes -= _size_of(key, copies.pop(key))
        if not copies:
            del view.maps[name]
