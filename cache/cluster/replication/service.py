"""`Replication`: keeps a member's replicas as its table wants them."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine
from contextlib import suppress
from random import Random
from typing import Any, Final

from msgspec.structs import replace

from cache.cluster.config import ClusterConfig
from cache.cluster.net.rpc import RpcEndpoint
from cache.cluster.placement.budgets import Sizes, budget_of, full_partitions, sizes_to_state
from cache.cluster.placement.messages import MemberReport
from cache.cluster.placement.service import Placement
from cache.cluster.placement.table import Table
from cache.cluster.replication.backup import Backup
from cache.cluster.replication.healing import Healer
from cache.cluster.replication.member_store import MemberStore
from cache.cluster.replication.messages import Piece, Replicate
from cache.cluster.replication.owner import Owner
from cache.cluster.replication.readers import Readers
from cache.cluster.replication.renewal import Renewal
from cache.cluster.replication.replicas import Replicas
from cache.errors import CacheError
from cache.runtime.metrics import Metrics
from cache.runtime.scope import Scope
from cache.store.addresses import parts_in_cluster
from cache.store.changes import RecordChange

SWEEP_SECONDS: Final = 5.0

DROP_ROWS: Final = 2000
"""Keys of a Redis database that one step removes."""

SHRINK_BYTES: Final = 1 << 20
"""Bytes of eviction that a member owes at a time, because its next write may have to do them."""


class Replication:
    """The replicas of one member, as their owner and as their backup. It is the `Holder` of a `Placement`."""

    def __init__(
        self,
        config: ClusterConfig,
        member_store: MemberStore,
        placement: Placement,
        is_present: Callable[[int], bool],
        rpc: RpcEndpoint,
        scope: Scope,
        metrics: Metrics,
        rng: Random,
    ) -> None:
        self._member_store = member_store
        self._placement = placement
        self._scope = scope
        self.replicas = Replicas(member_store, self._log_own_changes)
        self.readers = Readers(member_store.store, placement, metrics)
        self._renewal = Renewal(member_store, placement, rpc, self.readers.handlers, rng)
        self.owner = Owner(config, self.replicas, self.readers, placement, rpc)
        member_store.serve(self.owner.partitions, is_present, self.readers.has_copies)
        self.healer = Healer(self.replicas, self.owner, placement, rpc)
        self._backup = Backup(self.replicas, placement)
        self.unwanted: list[int] = []
        """The partitions whose rows are about to be dropped."""
        self.strays: list[RecordChange] = []
        """Queued writes from partitions that began empty without them. They go to the new owners."""
        self._listeners: list[Callable[[float], None]] = []
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._failed: Table | None = None
        self._swept_at = -math.inf
        self._store_id = member_store.id
        self._cluster = 0
        self._databases: Sizes = ()
        rpc.register(Replicate, self._backup.on_replicate)
        rpc.register(Piece, self._backup.on_piece)
        for kind, handler in self.readers.handlers.items():
            rpc.register(kind, handler)

    def subscribe(self, listener: Callable[[float], None]) -> None:
        """Call `listener` with the monotonic time at each tick."""
        self._listeners.append(listener)

    def _log_own_changes(self) -> None:
        self.owner.log_own_changes()

    def on_table(self, table: Table | None) -> None:
        """Act by another table, or by none."""
        self.owner.release(table)
        self._backup.forget_absent()
        self._failed, self.unwanted = None, []
        if self._store_id != self._member_store.id:
            self._store_id = self._member_store.id
            self.replicas.held.clear()
        if table is None:
            return
        try:
            self._hold(table)
            self.owner.take(table)
        except CacheError:  # A stopped worker is in the way, or the disk is full.
            self._failed = table
            return
        self._share_limit(table)
        if self.healer.due():
            self._start("heal", self.healer.heal)
        if self.unwanted:
            self._start("drop", self._drop_unwanted)

    def _hold(self, table: Table) -> None:
        """Empty the partitions whose rows are of an earlier beginning, and list those that must go."""
        me, creation_epoch, outdated = (
            self._placement.member,
            self._member_store.cells.creation_epoch,
            [],
        )
        for partition, assignment in enumerate(table.assignments):
            if assignment.healing and any(one.source == me for one in assignment.healing):
                continue
            if me in assignment.replicas or me in assignment.joining:
                if creation_epoch[partition] != assignment.creation_epoch:
                    outdated.append(partition)
                else:
                    history = self.replicas.get(partition).history
                    if assignment.healing or table.cluster != self._cluster:
                        # The results of the other side's writes are unknown here.
                        history.replies_since = self._member_store.store.now()
            elif creation_epoch[partition] or (
                partition not in self.replicas.held and self._member_store.is_kept
            ):
                self.unwanted.append(partition)
        self.strays.extend(
            self.replicas.drop(
                outdated, [table.assignments[one].creation_epoch for one in outdated]
            )
        )
        self._cluster = table.cluster

    async def _drop_unwanted(self) -> None:
        while self.unwanted:
            partition = self.unwanted[-1]
            is_stray = (
                self._member_store.cells.creation_epoch[partition]
                != self._placement.table.assignments[partition].creation_epoch
            )
            with suppress(CacheError):
                queued = self.replicas.drop([partition], [0], DROP_ROWS)
                self.strays += queued if is_stray else ()
                if not self._member_store.cells.creation_epoch[partition]:
                    self.unwanted.pop()
            await asyncio.sleep(
                0.001 if self.owner.is_busy() or partition in self.unwanted[-1:] else 0
            )

    def _start(self, name: str, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if (name not in self._tasks or self._tasks[name].done()) and not self._scope.is_closed:
            self._tasks[name] = self._scope.spawn(work(), name=name)

    def _share_limit(self, table: Table) -> None:
        settings = self._member_store.store.files.settings
        settings.budget = budget_of(table, self._placement.member)
        settings.full_partitions, settings.is_gathering = full_partitions(table), table.has_strays
        settings.share = len(self.owner.partitions) / len(table.assignments)
        if any(entry.databases for entry in table.present.values()):
            self._start("shrink", self._shrink)

    async def _shrink(self) -> None:
        """Make room for the Redis databases of others, even if nobody writes here."""
        store, parts, before = self._member_store.store, parts_in_cluster(""), math.inf
        while True:
            files = store.files
            for at in parts:
                files.upkeep.owe(at, 0, adds=False)
            used = sum(files.header.used)
            if not (files.settings.budget or used) < used < before:
                return
            files.upkeep.owe(parts[0], SHRINK_BYTES, adds=True)
            before, has_more = used, True
            while has_more:
                has_more = store.catch_up()
                self._log_own_changes()
                await asyncio.sleep(0)

    def _measure_databases(self) -> None:
        with suppress(CacheError):
            limit = self._member_store.store.files.settings.limit
            self._databases = sizes_to_state(self._databases, self.replicas.database_bytes(), limit)

    def on_leases(self) -> None:
        """Publish until when each partition may be served, and read no copy under an earlier table."""
        self.owner.on_leases()
        self._renewal.follow_table()

    def on_commit(self) -> None:
        """Take note that a round has dealt with all earlier reports."""
        self.owner.excuse_lagging_joiners()

    def on_tick(self, now: float) -> None:
        """Ask for a round if there is news, and drop old results."""
        if self._failed is not None:
            self.on_table(self._failed)
        if self.owner.lagging() or self.healer.healed() or self.owner.caught_up():
            self._placement.ask_for_round()
        if self._member_store.databases:
            self._measure_databases()
            entry = self._placement.table.present.get(self._placement.member)
            if entry is not None and entry.databases != self._databases:
                self._placement.ask_for_round()
        if now - self._swept_at > SWEEP_SECONDS:
            self._swept_at, store_now = now, self._member_store.store.now()
            for replica in self.replicas.held.values():
                replica.history.forget_replies(store_now)
        self.owner.on_leases()
        self.readers.on_tick()
        self._renewal.on_tick()
        for listener in self._listeners:
            listener(now)

    def add_news(self, report: MemberReport) -> MemberReport:
        """Return a report with the progress of the replicas."""
        owner = self.owner
        self._measure_databases()
        return replace(
            report,
            entry=replace(report.entry, databases=self._databases),
            caught_up=owner.caught_up(),
            lagging=tuple(owner.lagging()),
            healed=self.healer.healed(),
        )

    def close(self) -> None:
        """Stop owning, and note the positions for the next start."""
        self._renewal.close()
        self.readers.close()
        self.owner.release(None)
        for replica in self.replicas.held.values():
            replica.source = None
            self.replicas.save(replica)
