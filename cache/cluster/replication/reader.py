"""`Reader`: reads keys that a member owns straight from its store, in its process or in a worker's."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from cache.cluster.replication.cells import COUNT, Cells
from cache.store.addresses import SLOT_SHIFT, locate_in_cluster, parts_in_cluster
from cache.store.operation import Operation
from cache.store.rows import Rows, Totals
from cache.store.shards import BusyError
from cache.store.store import Store
from cache.values.codec import encode_key
from cache.values.entries import UNKNOWN
from cache.values.keys import Key


class CountAll(Operation[Totals], frozen=True):
    """Returns the totals of a map in a shard, whoever owns its partitions."""

    writes = False

    def apply(self, rows: Rows, now: float) -> Totals:
        return rows.totals().get(self.at[0], Totals())


class Reader:
    """Reads while the owner's lease holds and the partition's last write is confirmed.

    The owner clears a partition's cell before it changes a row, and sets it again once the backups have the
    change. So a row is good if the cell is the same before and after the read, and has not ended by then.
    """

    def __init__(self, store: Store, cells: Callable[[], Cells | None]) -> None:
        self._store = store
        self._cells = cells

    def peek(self, name: str, key: Key) -> bytes | None:
        """Return a key's encoded value, None if it is absent, or `UNKNOWN` if its owner must be asked."""
        if (cells := self._cells()) is not None:
            spot = locate_in_cluster(name, encode_key(key))[2]
            partition = (spot >> SLOT_SHIFT) * cells.numbers[COUNT] >> 16
            if (until := cells.readable[partition]) > 0:
                value = self._store.peek(name, key)
                if (
                    cells.readable[partition] == until > self._store.now()
                    and cells is self._cells()
                ):
                    return value
        return UNKNOWN  # type: ignore[no-any-return]

    def peek_many(self, name: str, keys: list[Key]) -> list[bytes | None]:
        """Return `peek` of each key."""
        return [self.peek(name, key) for key in keys]

    def totals(self, name: str) -> Totals:
        """Return the totals of a map in the store. This never waits."""
        parts = [Totals()]
        for at in parts_in_cluster(name):
            with suppress(BusyError):
                parts.append(self._store.run(CountAll(at)))
        return Totals(*map(sum, zip(*parts, strict=True)))
