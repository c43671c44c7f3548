"""`HostReads`: a worker's seat in the store of its host's member."""

from __future__ import annotations

from contextlib import suppress

from cache.cluster.client.copies import Copies
from cache.cluster.replication.cells import Cells
from cache.cluster.replication.member_store import WORKER
from cache.store.counts import Tally
from cache.store.files import Files
from cache.store.folder import Place
from cache.store.rows import Totals
from cache.store.settings import Statement
from cache.store.store import Store


class HostReads:
    """Has this process's copies, and keeps its settings in force there."""

    def __init__(self, place: Place, statement: Statement, tally: Tally, bytes_max: int) -> None:
        self.tally = tally
        self._store = Store.at(place, layout=WORKER)
        self._store.announce(place)
        self._entry = statement, place
        self._is_entered = False
        self._opened: tuple[Files | None, Cells | None] = None, None
        self.copies = Copies(self._store, self._cells, bytes_max)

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
        self.enter()
        files, cells = self._opened
        if files is not self._store.files or cells is None:
            files, cells = self._store.files, None
            if files.life is not None and not files.is_closed:
                with suppress(FileNotFoundError):  # The member has yet to start.
                    cells = Cells(files.header, files.life.folder)
            self._opened = files, cells
        return cells

    def totals(self, name: str) -> Totals:
        """Return the totals of a map in the store."""
        return self.copies.totals(name) if self._is_entered else Totals()

    def leave(self) -> None:
        """Give up the seat. Idempotent."""
        self._is_entered = False
        self.copies.clear()
        self._store.leave(self)
