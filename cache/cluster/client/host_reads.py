"""`HostReads`: a worker's seat in the store of its host's member."""

from __future__ import annotations

from contextlib import suppress

from cache.cluster.replication.cells import FILE, Cells
from cache.cluster.replication.reader import Reader
from cache.cluster.replication.shelf import WORKER
from cache.store.counts import Tally
from cache.store.files import Files
from cache.store.folder import Place
from cache.store.rows import Totals
from cache.store.settings import Statement
from cache.store.shards import BusyError
from cache.store.store import Store
from cache.values.entries import UNKNOWN
from cache.values.keys import Key


class HostReads:
    """Reads the keys that the host owns, and keeps this process's settings in force there."""

    def __init__(self, place: Place, statement: Statement, tally: Tally) -> None:
        self.tally = tally
        self._store = Store.at(place, layout=WORKER)
        self._entry = statement, place
        self._is_entered = False
        self._opened: tuple[Files | None, Cells | None] = None, None
        self._reader = Reader(self._store, self._cells)

    def enter(self) -> None:
        """Take the seat, or raise `BusyError`."""
        if not self._is_entered:
            self._store.enter(self, *self._entry)
            self._is_entered = True
        self._store.check()

    def forked(self) -> None:
        """Leave the counts so far to the parent."""
        self.tally.forget()

    def _cells(self) -> Cells | None:
        files, cells = self._opened
        if files is not self._store.files or cells is None:
            files, cells = self._store.files, None
            if files.life is not None and not files.is_closed:
                with suppress(FileNotFoundError):  # The member has yet to start.
                    cells = Cells(files.life.folder / FILE)
            self._opened = files, cells
        return cells

    def peek(self, name: str, key: Key) -> bytes | None:
        """Return the value of a key that the host owns, or `UNKNOWN`."""
        store = self._store
        try:
            if store.files.trusted_until <= store.monotonic():
                self.enter()
            value = self._reader.peek(name, key)
        except BusyError:
            return UNKNOWN  # type: ignore[no-any-return]
        return value

    def totals(self, name: str) -> Totals:
        """Return the totals of a map in the store."""
        return self._reader.totals(name) if self._is_entered else Totals()

    def leave(self) -> None:
        """Give up the seat. Idempotent."""
        self._is_entered = False
        self._store.leave(self)
