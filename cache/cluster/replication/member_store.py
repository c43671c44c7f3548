"""`MemberStore`: all that a member keeps: its rows, each partition's position, and its last table."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

import msgspec

from cache.cluster.placement.table import Table
from cache.cluster.replication.cells import COUNT, EFFECTIVE, PROMISED, VOIDS_SEEN, Cells
from cache.errors import OverloadedError
from cache.features.drivers import sleep
from cache.runtime.clock import Clock
from cache.runtime.logs import GuardedLogger
from cache.store.addresses import locate_in_cluster, parts_in_cluster
from cache.store.counts import Tally
from cache.store.files import Layout
from cache.store.folder import Place, end, require_flushed
from cache.store.header import LIFE, VOIDS
from cache.store.member_rows import MemberRows
from cache.store.schema import SCHEMA, member_schema
from cache.store.settings import Statement
from cache.store.shards import BusyError
from cache.store.stating import AT, ReadSettings
from cache.store.store import Prepare, Store
from cache.upgrades.tables import read_table, remove_table

logger = GuardedLogger(__name__)

TABLE: Final = "table-2"
"""The name of the table's file in a store's folder, with the version of its format."""

WORKER: Final = Layout(locate_in_cluster, parts_in_cluster, has_upkeep=False)
"""The layout of a process that only reads a member's store."""

_decode = msgspec.msgpack.Decoder(tuple[str, Table]).decode


class MemberStore:
    """The store of a member. Without a place it is in memory.

    Args:
        place: where its files are.
        partition_count: the number of partitions. A store with another number begins empty.
        is_kept: whether it outlives the member.
        has_workers: whether other processes read it.
    """

    def __init__(
        self,
        place: Place | None,
        partition_count: int,
        clock: Clock,
        rng: Random,
        *,
        is_kept: bool = False,
        has_workers: bool = False,
        prepare: Prepare | None = None,
    ) -> None:
        layout = replace(
            WORKER,
            rows=partial(MemberRows, self),
            schema=lambda shard: SCHEMA + member_schema(shard, partition_count),
            chance=rng.random,
            has_upkeep=True,
        )
        self.store = Store(place, prepare, clock, layout)
        self.count = partition_count
        self.is_kept, self.has_workers = is_kept, has_workers
        self.id = ""
        """Identifies the rows. It changes when some of them are lost."""
        self.cells = Cells(self.store.files.header)
        self.tally = Tally()
        self.owned: Collection[int] = ()
        self.databases: set[str] = set()
        self.caller = 0
        self.is_present: Callable[[int], bool] = lambda _: True
        self.has_copies: Callable[[int], bool] = lambda _: False
        self._life = rng.getrandbits(48)
        self._marks = 0, 0
        self._table: Table | None = None

    def serve(
        self,
        owned: Collection[int],
        is_present: Callable[[int], bool],
        has_copies: Callable[[int], bool],
    ) -> None:
        """Take the `Holdings` of a member. The store opens before that exists, and may outlive it."""
        self.owned, self.is_present, self.has_copies = owned, is_present, has_copies

    @property
    def promised(self) -> int:
        """The highest version that a member with this store has promised in a round."""
        return self.cells.numbers[PROMISED]

    @promised.setter
    def promised(self, version: int) -> None:
        self.cells.numbers[PROMISED] = version

    @property
    def is_whole(self) -> bool:
        """Whether no rows were lost since `refresh`. Ask after an access, which may have found the loss."""
        numbers = self.store.files.header.numbers
        return (numbers[LIFE], numbers[VOIDS]) == self._marks

    def before_change(self, partition: int) -> None:
        """Note that a partition's rows are about to run ahead of its log."""
        self.cells.readable[partition], self.cells.doubts[partition] = 0.0, 1

    def forked(self) -> None:
        """Do nothing, because a node refuses all calls in a child."""

    async def open(self, statement: Statement) -> None:
        """Take a seat in the store.

        Raises:
            ConfigError: its folder cannot be used.
        """
        self.store.enter(self, statement)
        began_at = time.monotonic()
        while True:
            try:
                self.store.run(ReadSettings(AT))
                break
            except BusyError as error:
                if time.monotonic() - began_at > max(5.0, error.patience):
                    raise OverloadedError(f"the store cannot be opened: {error}") from None
                await sleep(0.01)
        self.refresh()
        self.cells.end_reads()
        self.cells.leases.end_all()
        if self.cells.numbers[COUNT] != self.count and (life := self.store.files.life) is not None:
            self.store.leave(self)
            require_flushed(life.home, "the new partition_count")
            end(life.home)
            await self.open(statement)

    def refresh(self) -> bool:
        """Return whether the store has lost rows since the last call. It then has no table."""
        with suppress(BusyError):
            self.store.check()
        files = self.store.files
        numbers, life = files.header.numbers, files.life
        name = f"{numbers[LIFE] or self._life:x}.{numbers[VOIDS]}"
        if files.is_closed or name == self.id:
            return False
        self.cells.end_reads()
        self.id, self._marks, self._table = name, (numbers[LIFE], numbers[VOIDS]), None
        if life is not None:
            self.cells = Cells.create(files.header, life.folder)
            with suppress(FileNotFoundError, msgspec.MsgspecError):
                of, table = self._read_table(life.folder)
                self._table = table if of == name and len(table.assignments) == self.count else None
        self.cells.numbers[COUNT] = self.cells.numbers[COUNT] or self.count
        self.cells.end_reads()
        self.cells.numbers[VOIDS_SEEN] = self._marks[1]
        if self._table is None:
            self.cells.creation_epoch.cast("B")[: 8 * self.count] = bytes(8 * self.count)
        return True

    def _read_table(self, folder: Path) -> tuple[str, Table]:
        with suppress(FileNotFoundError):
            return _decode((folder / TABLE).read_bytes())
        found = read_table(folder, effective=self.cells.numbers[EFFECTIVE])
        self.cells.numbers[EFFECTIVE] = 0
        return found

    def table(self) -> tuple[Table, bool] | None:
        """Return the last table, and whether it has taken effect."""
        table = self._table
        return None if table is None else (table, self.cells.numbers[EFFECTIVE] == table.id)

    def keep(self, table: Table) -> None:
        """Store a table. It needs no flush, because a store is dropped at a reboot unless it was sealed."""
        self._table = table
        if (life := self.store.files.life) is not None:
            draft = life.folder / "table-new"
            remove_table(life.folder)
            try:
                draft.touch(0o600)
                draft.write_bytes(msgspec.msgpack.encode((self.id, table)))
                draft.replace(life.folder / TABLE)
            except OSError as error:
                (life.folder / TABLE).unlink(
                    missing_ok=True
                )  # An older table would pass for the last.
                logger.warning("store.table_not_kept error=%s: a restart begins empty", error)

    def mark_effective(self) -> None:
        """Note that the last table has taken effect."""
        self.cells.numbers[EFFECTIVE] = self._table.id if self._table else 0

    def close(self) -> None:
        """End the workers' reads, and leave the store. A simulated disk keeps it. Idempotent."""
        self.cells.end_reads()
        if self.store.place is not None or not self.is_kept:
            self.store.leave(self)
