"""Gathers the Redis databases that c91d1159 spread over all partitions, each into its own.

A member whose store has such *stray* keys says so in its entry. While a table has that, nobody but `Gather`
reaches those databases, so a key may be moved twice. Each owner copies its strays, and then removes them.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from typing import Final, cast

from msgspec.structs import replace

from cache.cluster.client.backend import ClusterBackend
from cache.cluster.placement.service import Placement
from cache.cluster.replication.gather import Gather, refusal_of
from cache.cluster.replication.service import Replication
from cache.errors import CacheError, ConfigError
from cache.features.stores.operations import PENDING
from cache.runtime.asyncio_cleanup import time_limit
from cache.runtime.logs import GuardedLogger
from cache.store.addresses import (
    DATABASE,
    SLOT_SHIFT,
    At,
    database_slot,
    locate_in_cluster,
    partition_of,
    parts_in_cluster,
)
from cache.store.changes import Change, EntryChange, ItemsChange, Mark, absence_of
from cache.store.eviction import Purge
from cache.store.member_rows import MemberRows
from cache.store.operation import Operation
from cache.store.rows import Rows

logger = GuardedLogger(__name__)

PAGE: Final = 256
LOOK_INTERVAL: Final = 0.2

START_PATIENCE: Final = 20.0
"""Seconds for which a start waits. The rest of the cache then serves beside the move."""


class _Survey(Operation[tuple[dict[str, int], set[int], bool]], frozen=True):
    """Returns the bytes of each database that has strays, their partitions, and whether writes are queued."""

    partition_count: int
    writes = False

    def apply(self, rows: Rows, now: float) -> tuple[dict[str, int], set[int], bool]:
        own, sizes, partitions = cast(MemberRows, rows), Counter[str](), set[int]()
        for name in own.databases():
            home = partition_of(locate_in_cluster(name, b"")[2], self.partition_count)
            held = {partition for partition, _, _ in own.shares(name)}
            if home in held and not own.entry_marks(name, home, 1, has_slot=False):
                held.remove(home)
            if held:
                sizes[name], partitions = own.counted_bytes(name), partitions | held
        queued = rows.run(
            "select space, spot from records where space glob ?", (f"{PENDING}{DATABASE}*",)
        ).fetchall()
        is_stray = (
            database_slot(name.removeprefix(PENDING)) != at >> SLOT_SHIFT for name, at in queued
        )
        return sizes, partitions, any(is_stray)


class _ListStrays(Operation[list[Mark]], frozen=True):
    partition: int
    writes = False

    def apply(self, rows: Rows, now: float) -> list[Mark]:
        own = cast(MemberRows, rows)
        pages = (
            own.entry_marks(name, self.partition, PAGE, has_slot=False) for name in own.databases()
        )
        return next(filter(None, pages), [])


class Gathering:
    """One member's part in the move. Most members find nothing to do."""

    def __init__(
        self, backend: ClusterBackend, placement: Placement, replication: Replication
    ) -> None:
        self._backend, self._placement = backend, placement
        self._replicas, self._owner = replication.replicas, replication.owner
        self._settled = asyncio.Event()
        """Set once the databases serve, or are refused."""
        self._places: list[tuple[At, int]] = []
        """The shards and partitions with strays, as of the last survey."""
        self._sizes: tuple[tuple[str, int], ...] = ()
        placement.strays = self.strays

    def begin(self) -> None:
        """Look at the store, before the first round.

        Raises:
            ConfigError: a database has queued writes, which cannot be moved.
        """
        if self._replicas.store.files.life is not None and self._survey():
            raise ConfigError(
                "a Redis database has writes that its store lacks; run the earlier release until that has"
                " taken them, and then upgrade"
            )

    def strays(self) -> tuple[tuple[str, int], ...]:
        """Return `MemberEntry.strays`. A copy of a partition may have brought some."""
        if self._places or self._placement.table.has_strays:
            self._survey()
        return self._sizes if self._places else ()

    def _survey(self) -> bool:
        sizes, places, has_queued = Counter[str](), [], False
        for at in parts_in_cluster(""):
            here, partitions, is_queued = self._replicas.run(
                _Survey(at, self._replicas.member_store.count)
            )
            sizes.update(here)
            places += [(at, one) for one in sorted(partitions)]
            has_queued |= is_queued
        self._sizes, self._places = tuple(sorted(sizes.items())), places
        return has_queued

    async def wait(self) -> None:
        """Return when the databases serve, or after a while."""
        if self._placement.table.has_strays:
            with suppress(TimeoutError):
                async with time_limit(START_PATIENCE):
                    await self._settled.wait()

    async def run(self) -> None:
        """Move this member's strays, until a table has none."""
        placement, reported = self._placement, ""
        logger.info("upgrade.moving: each Redis database moves to its hosts, and then serves")
        while (table := placement.table).has_strays:
            if (refusal := refusal_of(table)) is not None:
                if reported != (reported := str(refusal)):
                    logger.error("upgrade.refused: %s", refusal)
                self._settled.set()
                await asyncio.sleep(placement.timing.lease)
                continue
            with suppress(CacheError):
                entry = table.present.get(placement.member)
                if not self.strays() and entry is not None and entry.strays:
                    placement.ask_for_round()
                for at in dict.fromkeys(at for at, _ in self._places):
                    # No owner tells a backup of an expiry.
                    while self._replicas.run(Purge(at)):  # noqa: ASYNC110
                        await asyncio.sleep(0)
                for at, partition in self._places:
                    await self._move(at, partition)
            await asyncio.sleep(LOOK_INTERVAL)
        logger.info("upgrade.moved")
        self._settled.set()

    async def _move(self, at: At, partition: int) -> None:
        owned = self._owner.partitions.get(partition)
        while owned is not None and (marks := self._replicas.run(_ListStrays(at, partition))):
            left = list(marks)
            while left:
                if changes := _readdressed(self._replicas.export(left, PAGE)):
                    first = changes[0]
                    await self._backend.run(Gather((first.name, first.key, first.spot), changes))
            if self._owner.partitions.get(partition) is not owned:
                return
            self._replicas.take(map(absence_of, marks), is_copy=False)
            await asyncio.sleep(0)


def _readdressed(changes: list[Change]) -> list[EntryChange | ItemsChange]:
    """Leave out absent keys, because another owner may have moved them."""
    return [
        replace(one, spot=locate_in_cluster(one.name, one.key)[2])
        for one in changes
        if isinstance(one, ItemsChange) or (isinstance(one, EntryChange) and one.value is not None)
    ]
