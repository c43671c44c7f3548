"""Heals a split in which two clusters have served: the larger drops the keys that the smaller has written.

If the smaller cannot name them all, every entry of the partition goes. Its queued writes are taken over.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from msgspec import structs

from cache.cluster.ids import Address
from cache.cluster.net.rpc import Peer, RpcEndpoint
from cache.cluster.placement.service import Placement
from cache.cluster.placement.table import Healing
from cache.cluster.replication.messages import Reconcile, Written
from cache.cluster.replication.owned import OwnedPartition
from cache.cluster.replication.owner import Owner
from cache.cluster.replication.replicas import Replicas
from cache.cluster.replication.rows import NoteGap, shard_at
from cache.errors import CacheError, NotOwnerError, RemoteProtocolError
from cache.features.stores.operations import PENDING, Adopt
from cache.runtime.logs import GuardedLogger
from cache.store.addresses import locate_in_cluster
from cache.store.changes import ENTRY, LOG, RECORD, SWEEP, LogChange, Mark, RecordChange, absence_of

logger = GuardedLogger(__name__)

STEP_ROWS: Final = 512
STEP_BYTES: Final = 16 << 10
AT_ONCE: Final = 32
REPORTS_MAX: Final = 16


@dataclass(frozen=True, slots=True)
class MergeReport:
    """The counts of this member, as an owner, from the healing of one split."""

    table: str
    """The first table that included both sides."""
    compared: int = 0
    """The keys that the smaller side has named as written."""
    won: int = 0
    """How many of its queued writes were taken over."""
    lost: int = 0
    """The entries that were dropped, because that side may have written their keys."""
    complete: bool = False
    """Whether all its partitions have been healed."""


class Healer:
    """Both ends of healing on one member."""

    def __init__(
        self, replicas: Replicas, owner: Owner, placement: Placement, rpc: RpcEndpoint
    ) -> None:
        self._replicas = replicas
        self._owner = owner
        self._placement = placement
        self._rpc = rpc
        self._done: dict[OwnedPartition, tuple[Healing, ...]] = {}
        self.reports: list[MergeReport] = []
        self.listeners: list[Callable[[MergeReport], None]] = []
        rpc.register(Reconcile, self._on_reconcile)

    def _on_reconcile(self, message: Reconcile, peer: Peer) -> Written:
        table, me = self._placement.lease_state.effective, self._placement.member
        if table is None or message.partition >= len(table.assignments):
            raise NotOwnerError("this member has no table yet")
        row = table.assignments[message.partition]
        if peer.member != row.owner or all(one.source != me for one in row.healing):
            raise NotOwnerError("the table does not name this member as a source")
        written = self._replicas.get(message.partition).history.written_since(
            message.since, message.shared
        )
        is_known = written is not None and all(mark[0] != SWEEP for mark in written)
        marks = self._replicas.marks(message.partition) if written is None else written
        kinds = (ENTRY, LOG) if is_known else (LOG,)
        marks = sorted(one for one in marks if one[0] in kinds or _is_queued(one))
        page = Written([], [], [], None, is_known)
        for offset, mark in enumerate(marks[message.offset :], message.offset):
            size = sum(len(one.value or b"") for one in page.queued)
            if offset - message.offset == STEP_ROWS or size > STEP_BYTES:
                return structs.replace(page, offset=offset)
            self._add(mark, page)
        return page

    def _add(self, mark: Mark, page: Written) -> None:
        if mark[0] == ENTRY:
            page.entries.append(mark)
            return
        row = self._replicas.export([mark], 1)[0]
        if isinstance(row, LogChange):
            page.logs.append(structs.replace(row, rows=()))
        elif isinstance(row, RecordChange) and row.value is not None:
            page.queued.append(row)

    def healed(self) -> tuple[int, ...]:
        """Return the partitions that are healed, and whose holders have the outcome."""
        return tuple(
            owned.partition
            for owned, healing in self._done.items()
            if owned.assignment.healing == healing and owned.confirmed == owned.history.number
        )

    def due(self) -> list[OwnedPartition]:
        """Return the partitions that wait for `heal`, and whose sources are present."""
        partitions, present = self._owner.partitions, self._placement.table.present
        self._done = {
            owned: healing
            for owned, healing in self._done.items()
            if partitions.get(owned.partition) is owned and owned.assignment.healing
        }
        return [
            one
            for one in partitions.values()
            if one.assignment.healing and self._done.get(one) != one.assignment.healing
            if all(healing.source in present for healing in one.assignment.healing)
        ]

    async def heal(self) -> None:
        """Heal all partitions that are due."""
        self.reports = [
            *self.reports[1 - REPORTS_MAX :],
            MergeReport(str(self._placement.table.id)),
        ]
        while due := self.due():
            outcomes = await asyncio.gather(*map(self._heal, due[:AT_ONCE]), return_exceptions=True)
            for error in filter(None, outcomes):
                if not isinstance(error, CacheError):
                    raise error
            if any(outcomes):
                await asyncio.sleep(0.02)
        report = self.reports[-1] = replace(self.reports[-1], complete=True)
        self._placement.ask_for_round()
        logger.warning(
            "cluster.healed dropped=%d: the smaller side has lost its writes", report.lost
        )
        for listener in self.listeners:
            listener(report)

    async def _heal(self, owned: OwnedPartition) -> None:
        table, healings = self._placement.table, owned.assignment.healing
        if any(one.source not in table.present for one in healings):
            return
        for healing in (one for one in healings if one not in self._done.get(owned, ())):
            shared = owned.history.number_at(healing.since)
            request = Reconcile(owned.partition, healing.since, shared)
            pages = await self._fetch(table.addresses[healing.source], request)
            if (
                self._owner.partitions.get(owned.partition) is not owned
                or owned.assignment.healing != healings
            ):
                return
            self._drop_entries(owned, pages)
            for page in pages:
                self._take_over(page)
        self._done[owned] = healings

    async def _fetch(self, source: Address, request: Reconcile) -> list[Written]:
        pages: list[Written] = []
        while True:
            reply = await self._rpc.call(source, request, timeout=10.0)
            if not isinstance(reply, Written):
                raise RemoteProtocolError(f"{type(reply).__name__} in response to Reconcile")
            pages.append(reply)
            if reply.offset is None:
                return pages
            request = structs.replace(request, offset=reply.offset)

    def _drop_entries(self, owned: OwnedPartition, pages: list[Written]) -> None:
        named = {mark for page in pages for mark in page.entries}
        is_known = all(page.is_known for page in pages)
        held = (mark for mark in self._replicas.marks(owned.partition) if mark[0] == ENTRY)
        dropped = [mark for mark in held if mark in named or not is_known]
        self._replicas.take(map(absence_of, dropped), is_copy=False)
        old = self.reports[-1]
        self.reports[-1] = replace(
            old, compared=old.compared + len(named), lost=old.lost + len(dropped)
        )

    def _take_over(self, page: Written) -> None:
        """Queue the other side's writes for their databases, and tell the readers of its logs of a gap."""
        for one in page.queued:
            at = locate_in_cluster(one.name.removeprefix(PENDING), one.key)
            self._replicas.run(Adopt(at, one.value or b""))
        for log in page.logs:
            self._replicas.run(NoteGap(shard_at(log.spot), log.name, log.last))
        self.reports[-1] = replace(self.reports[-1], won=self.reports[-1].won + len(page.queued))


def _is_queued(mark: Mark) -> bool:
    return mark[0] == RECORD and mark[1].startswith(PENDING)
