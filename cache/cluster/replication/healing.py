"""Heals a split: the owner of a partition takes in what the other side has written since."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, replace
from typing import Final

from cache.cluster.placement.service import Placement
from cache.cluster.placement.table import Healing, Table
from cache.cluster.replication.leads import Lead
from cache.cluster.replication.merging import merge
from cache.cluster.replication.messages import Reconcile, Written
from cache.cluster.replication.owner import Owner
from cache.cluster.replication.replicas import Replicas
from cache.cluster.replication.rows import NoteGap, shard_at
from cache.cluster.transport.rpc import Peer, RpcEndpoint
from cache.errors import CacheError, NotOwnerError, RemoteProtocolError
from cache.features.locks import LOCKS
from cache.features.stores.operations import PENDING, Adopt
from cache.runtime.logs import GuardedLogger
from cache.store.addresses import locate_in_cluster
from cache.store.changes import (
    ENTRY,
    RECORD,
    Change,
    EntryChange,
    LogChange,
    Mark,
    RecordChange,
    absence_of,
    mark_of,
)

logger = GuardedLogger(__name__)

STEP_ROWS: Final = 512
AT_ONCE: Final = 32
REPORTS_MAX: Final = 16


@dataclass(frozen=True, slots=True)
class MergeReport:
    """The counts of this member, as an owner, from the healing of one split."""

    table: str
    """The first table that included both sides."""
    compared: int = 0
    """The keys that the other side had written."""
    won: int = 0
    """How many of those writes were taken."""
    lost: int = 0
    """The keys that were dropped, because both sides may have written them."""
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
        self._done: dict[Lead, tuple[Healing, ...]] = {}
        self.reports: list[MergeReport] = []
        self.listeners: list[Callable[[MergeReport], None]] = []
        rpc.register(Reconcile, self._on_reconcile)

    def _on_reconcile(self, message: Reconcile, peer: Peer) -> Written:
        table, me = self._placement.standing.effective, self._placement.member
        if table is None or message.partition >= len(table.rows):
            raise NotOwnerError("this member has no table yet")
        row = table.rows[message.partition]
        if peer.member != row.owner or all(one.source != me for one in row.healing):
            raise NotOwnerError("the table does not name this member as a source")
        marks, is_known, history = (
            message.marks,
            True,
            self._replicas.get(message.partition).history,
        )
        if marks is None:
            marks = history.written_since(message.since, message.shared)
        if marks is None:
            marks = [mark for mark in self._replicas.marks(message.partition) if mark[0] == RECORD]
            is_known = False
        changes = self._replicas.export(marks, STEP_ROWS)
        return Written(changes, marks, is_known, history.number_at(message.since))

    def healed(self) -> tuple[int, ...]:
        """Return the partitions that are healed, and whose holders have the outcome."""
        return tuple(
            lead.partition
            for lead, healing in self._done.items()
            if lead.row.healing == healing and lead.confirmed == lead.history.number
        )

    def due(self) -> list[Lead]:
        """Return the partitions that wait for `heal`, and whose sources are present."""
        leads, present = self._owner.leads, self._placement.table.present
        self._done = {
            lead: healing
            for lead, healing in self._done.items()
            if leads.get(lead.partition) is lead and lead.row.healing
        }
        return [
            one
            for one in leads.values()
            if one.row.healing and self._done.get(one) != one.row.healing
            if all(healing.source in present for healing in one.row.healing)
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
        logger.warning("cluster.healed taken=%d dropped=%d", report.won, report.lost)
        for listener in self.listeners:
            listener(report)

    async def _heal(self, lead: Lead) -> None:
        table, healings = self._placement.table, lead.row.healing
        if any(one.source not in table.present for one in healings):
            return
        for healing in (one for one in healings if one not in self._done.get(lead, ())):
            theirs, is_known, shared = await self._fetch(table, lead, healing)
            if self._owner.leads.get(lead.partition) is not lead or lead.row.healing != healings:
                return
            own, held = (
                lead.history.written_since(healing.since, None if healing.is_blank else shared),
                set(self._replicas.marks(lead.partition)),
            )
            taken, dropped = merge(healing, theirs, own, held)
            if not is_known:
                dropped = [mark for mark in held if mark[0] == ENTRY]
            self._replicas.take([*map(absence_of, dropped), *taken], is_copy=False)
            for lost in {
                mark_of(one): one for one in theirs if isinstance(one, LogChange)
            }.values():
                if lost not in taken:
                    self._replicas.run(NoteGap(shard_at(lost.spot), lost.name, lost.last))
            self._adopt(theirs, held)
            self._count(theirs, taken, held.intersection(dropped))
        self._done[lead] = healings

    def _adopt(self, theirs: Iterable[Change], held: Collection[Mark]) -> None:
        """Keep the later of two queued writes of a key, and the longer of two holds of a lock."""
        for one in theirs:
            if not isinstance(one, RecordChange) or one.value is None:
                continue
            if one.name.startswith(PENDING) and mark_of(one) in held:
                at = locate_in_cluster(one.name.removeprefix(PENDING), one.key)
                self._replicas.run(Adopt(at, one.value))
            elif one.name.startswith(LOCKS):
                own = self._replicas.export([mark_of(one)], 1)[0]
                if isinstance(own, RecordChange) and (own.deadline or 0.0) < (one.deadline or 0.0):
                    self._replicas.take([one], is_copy=False)

    async def _fetch(
        self, table: Table, lead: Lead, healing: Healing
    ) -> tuple[list[Change], bool, int]:
        changes, is_known = list[Change](), True
        request = Reconcile(lead.partition, healing.since, lead.history.number_at(healing.since))
        while True:
            reply = await self._rpc.call(table.addresses[healing.source], request, timeout=10.0)
            if not isinstance(reply, Written):
                raise RemoteProtocolError(f"{type(reply).__name__} in response to Reconcile")
            changes += reply.changes
            is_known &= reply.is_known
            if not reply.rest:
                return changes, is_known, reply.shared
            request = Reconcile(lead.partition, healing.since, request.shared, reply.rest)

    def _count(
        self, theirs: Iterable[Change], taken: Iterable[Change], dropped: Collection[Mark]
    ) -> None:
        compared, won = (
            sum(isinstance(one, EntryChange) for one in some) for some in (theirs, taken)
        )
        old = self.reports[-1]
        self.reports[-1] = replace(
            old, compared=old.compared + compared, won=old.won + won, lost=old.lost + len(dropped)
        )
