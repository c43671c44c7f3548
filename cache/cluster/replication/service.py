"""`Replication`: keeps a member's replicas as its table wants them."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final

from msgspec.structs import replace

from cache.cluster.placement.messages import Report
from cache.cluster.placement.service import Placement
from cache.cluster.placement.table import Table
from cache.cluster.replication.backup import Backup
from cache.cluster.replication.healing import Healer
from cache.cluster.replication.messages import Replicate
from cache.cluster.replication.owner import Owner
from cache.cluster.replication.replicas import Replicas
from cache.cluster.replication.shelf import Shelf
from cache.cluster.transport.rpc import RpcEndpoint
from cache.errors import CacheError
from cache.runtime.scope import Scope
from cache.store.changes import RecordChange

SWEEP_SECONDS: Final = 5.0


class Replication:
    """The replicas of one member, as their owner and as their backup. It is the `Holder` of a `Placement`."""

    def __init__(self, shelf: Shelf, placement: Placement, rpc: RpcEndpoint, scope: Scope) -> None:
        self._shelf = shelf
        self._placement = placement
        self._scope = scope
        self.replicas = Replicas(shelf)
        self.owner = Owner(self.replicas, placement, rpc)
        self.healer = Healer(self.replicas, self.owner, placement, rpc)
        self._backup = Backup(self.replicas, placement)
        self.unwanted: list[int] = []
        """The partitions whose rows are about to be dropped."""
        self.strays: list[RecordChange] = []
        """Queued writes from partitions that began empty without them. They go to the new owners."""
        self.listeners: list[Callable[[float], None]] = []
        """Called at each tick."""
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._failed: Table | None = None
        self._swept_at = -math.inf
        self._store_id = shelf.id
        rpc.register(Replicate, self._backup.on_replicate)

    def on_table(self, table: Table | None) -> None:
        """Act by another table, or by none."""
        self.owner.release(table)
        self._backup.forget_absent()
        self._failed, self.unwanted = None, []
        if self._store_id != self._shelf.id:
            self._store_id = self._shelf.id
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
        me, born, outdated = self._placement.member, self._shelf.cells.born, []
        for partition, row in enumerate(table.rows):
            if row.healing and any(one.source == me for one in row.healing):
                continue
            if me in row.replicas or me in row.joining:
                if born[partition] != row.born:
                    outdated.append(partition)
                else:
                    history = self.replicas.get(partition).history
                    if row.healing:  # The other side's rows come without their results.
                        history.replies_since = self._shelf.store.now()
            elif born[partition] or (partition not in self.replicas.held and self._shelf.is_kept):
                self.unwanted.append(partition)
        self.strays.extend(self.replicas.drop(outdated, [table.rows[one].born for one in outdated]))

    async def _drop_unwanted(self) -> None:
        while self.unwanted:
            partition = self.unwanted[-1]
            is_stray = (
                self._shelf.cells.born[partition] != self._placement.table.rows[partition].born
            )
            with suppress(CacheError):
                queued = self.replicas.drop([partition], [0])
                self.strays += queued if is_stray else ()
                self.unwanted.pop()
            await asyncio.sleep(
                0.001 if self.owner.is_busy() or partition in self.unwanted[-1:] else 0
            )

    def _start(self, name: str, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if (name not in self._tasks or self._tasks[name].done()) and not self._scope.is_closed:
            self._tasks[name] = self._scope.spawn(work(), name=name)

    def _share_limit(self, table: Table) -> None:
        """Let this member own as many bytes as the holders of its partitions have room for.

        Only owners evict. A backup that did would later be promoted without an entry that another still has.
        """
        held = Counter(member for row in table.rows for member in row.holders)
        room = {
            member: seat.limit / held[member]
            for member, seat in table.present.items()
            if held[member]
        }
        rows = Counter(lead.row.holders for lead in self.owner.leads.values())
        budget = sum(
            count * min(room[one] for one in row if one in room) for row, count in rows.items()
        )
        settings = self._shelf.store.files.settings
        settings.budget, settings.share = (
            int(budget) or None,
            len(self.owner.leads) / len(table.rows),
        )

    def on_leases(self) -> None:
        """Publish until when each partition may be served."""
        self.owner.on_leases()

    def on_commit(self) -> None:
        """Take note that a round has dealt with all earlier reports."""
        self.owner.excuse_lagging_joiners()

    def on_tick(self, now: float) -> None:
        """Ask for a round if there is news, and drop old results."""
        if self._failed is not None:
            self.on_table(self._failed)
        if self.owner.lagging() or self.healer.healed() or self.owner.caught_up():
            self._placement.ask_for_round()
        if now - self._swept_at > SWEEP_SECONDS:
            self._swept_at, store_now = now, self._shelf.store.now()
            for replica in self.replicas.held.values():
                replica.history.forget_replies(store_now)
        self.owner.on_leases()
        for listener in self.listeners:
            listener(now)

    def add_news(self, report: Report) -> Report:
        """Return a report with the progress of the replicas."""
        owner = self.owner
        return replace(
            report,
            caught_up=owner.caught_up(),
            lagging=tuple(owner.lagging()),
            healed=self.healer.healed(),
        )

    def close(self) -> None:
        """Stop owning, and note the positions for the next start."""
        self.owner.release(None)
        for replica in self.replicas.held.values():
            replica.source = None
            self.replicas.save(replica)
