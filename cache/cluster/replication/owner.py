"""`Owner`: the one write path. It runs an operation, logs the changed rows, and sends them to the holders."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable
from typing import Any, Final

from msgspec.msgpack import encode

from cache.cluster.ids import MemberId
from cache.cluster.placement.service import Placement
from cache.cluster.placement.table import Row, Table
from cache.cluster.placement.timing import DRIFT
from cache.cluster.replication.feed import BackupFeed
from cache.cluster.replication.history import UNKNOWN
from cache.cluster.replication.leads import BackupLink, Lead
from cache.cluster.replication.messages import Call, Record
from cache.cluster.replication.replicas import Replicas
from cache.cluster.replication.rows import EndLoads, by_shard
from cache.cluster.transport.rpc import RpcEndpoint
from cache.errors import CodecError
from cache.store.addresses import SLOT_SHIFT, spans_of
from cache.store.changes import Change, Sweep, mark_of, size_of
from cache.store.operation import Operation

BUSY_SECONDS: Final = 0.05
"""Seconds after a call in which copies go in small steps."""

LAG_LEASES: Final = 1.5
"""A replica that has not responded for the length of so many leases leaves the partitions of this owner."""

RESPONSE_BYTES: Final = 48 << 10
"""The room in a frame for all of a response but its first result."""


class Owner:
    """The partitions that one member owns."""

    def __init__(self, replicas: Replicas, placement: Placement, rpc: RpcEndpoint) -> None:
        self._replicas = replicas
        self._shelf = replicas.shelf
        self._store = replicas.store
        self._placement = placement
        self._rpc = rpc
        self._numbers = itertools.count(1)
        self.leads: dict[int, Lead] = {}
        self.feeds: dict[MemberId, BackupFeed] = {}
        self.called_at = -math.inf
        self.why_unreadable: Callable[[Row], str | None] = lambda _: None
        self._groups: tuple[object, object, list[list[Lead]]] = None, None, []
        self._shelf.owned = self.leads
        replicas.on_upkeep = self._on_upkeep

    # -- writes --------------------------------------------------------------------------------

    def run(self, operation: Operation[Any], caller: int, call: Call | None) -> bytes:
        """Run a caller's operation, and return its encoded result. `flush` then sends the records."""
        self._shelf.caller = caller
        result = self._encode(self._replicas.attempt(operation, self._encode))
        partition = (operation.at[2] >> SLOT_SHIFT) * self._shelf.count >> 16
        if call is not None:
            self.leads[partition].history.remember(call, result, self.called_at)
        if self._store.files.committed:
            self._log(partition, call, result)
        return result

    def _encode(self, result: object) -> bytes:
        """Return the bytes of a result. The limit also holds for this member's own calls, as keys move."""
        encoded, limit = encode(result), self._rpc.frame_bytes_max
        if len(encoded) > limit - RESPONSE_BYTES:
            raise CodecError(
                f"a reply of {len(encoded)} bytes does not fit limits.frame_bytes_max={limit}, so"
                " nothing was changed; ask for fewer items at a time, or raise that limit"
            )
        return encoded

    def note_sweep(self, lead: Lead, name: str) -> None:
        """Log that a map was swept. Once in an epoch is enough, because each split begins a new one."""
        self._shelf.mark_used()
        sweep = Sweep(name, b"", spans_of(lead.partition, self._shelf.count)[0][0])
        if not lead.history.has_in_epoch(mark_of(sweep), lead.row.epoch):
            self._append(lead, [sweep], None, b"")

    def _on_upkeep(self) -> None:
        self._log(-1, None, b"")
        self.flush()

    def _log(self, partition: int, call: Call | None, result: bytes) -> None:
        files, count = self._store.files, self._shelf.count
        changes, files.committed = files.committed, []
        records: dict[int, list[Change]] = {}
        for change in changes:
            records.setdefault((change.spot >> SLOT_SHIFT) * count >> 16, []).append(change)
        for changed, some in records.items():
            if (lead := self.leads.get(changed)) is not None:
                self._append(lead, some, call if changed == partition else None, result)

    def _append(self, lead: Lead, changes: list[Change], call: Call | None, result: bytes) -> None:
        epoch = lead.row.epoch
        number = lead.history.append(epoch, changes)
        self._replicas.save(lead.replica)
        self._shelf.cells.readable[lead.partition] = 0.0
        if lead.links:
            record = Record(lead.partition, epoch, number, changes, call, result if call else b"")
            size = sum(map(size_of, changes))
            for link in lead.links.values():
                if link.is_live:
                    link.feed.put(link, record, size)
        lead.advance()

    def is_busy(self) -> bool:
        """Return whether callers are being served."""
        return self._store.now() - self.called_at < BUSY_SECONDS

    def flush(self) -> None:
        """Send the new records."""
        for feed in self.feeds.values():
            feed.flush()

    # -- tables --------------------------------------------------------------------------------

    def release(self, table: Table | None) -> None:
        """Stop owning what a table takes away."""
        me = self._placement.member
        for partition, lead in list(self.leads.items()):
            row = table.rows[partition] if table is not None else Row()
            if row.owner != me or row.born != lead.row.born:
                self.leads.pop(partition).end()
                self._groups = None, None, []
        for member in self.feeds.keys() - (table.present.keys() if table else ()):
            feed = self.feeds.pop(member)
            feed.close()
            for link in list(feed.links):
                feed.remove(link)

    def take(self, table: Table) -> None:
        """Own what a table gives, and follow its rows."""
        owned = table.owned_by(self._placement.member)
        # A load must not outlast an invalidation that another owner, or another side, has seen.
        gained = [one for one in owned if one not in self.leads or table.rows[one].healing]
        for at, some in by_shard(gained, self._shelf.count):
            self._replicas.run(EndLoads(at, some))
        for partition in owned:
            row = table.rows[partition]
            if (lead := self.leads.get(partition)) is None:
                lead = self.leads[partition] = self._lead(partition, row)
            elif lead.row == row and not row.joining:
                continue
            self._follow(lead, row, table)
        self.flush()

    def _lead(self, partition: int, row: Row) -> Lead:
        replica = self._replicas.get(partition)
        replica.source = replica.doomed = None
        self._groups = None, None, []
        if replica.history.position == UNKNOWN:  # Others may be unknown, too, and yet differ.
            replica.history.append(row.epoch, ())
            self._replicas.save(replica)
        return Lead(replica, row, self._shelf)

    def _follow(self, lead: Lead, row: Row, table: Table) -> None:
        earlier, lead.row = lead.row, row
        if row.epoch != earlier.epoch and table.rivals:
            lead.abandon_waiters()  # The calls come again, and a lock is then refused.
        holders = [member for member in row.holders[1:] if member in table.present]
        for member, link in list(lead.links.items()):
            is_demoted = member in earlier.replicas and member not in row.replicas
            if member not in holders or is_demoted or link not in link.feed.links:
                link.feed.remove(lead.links.pop(member))
        for member in holders:
            if member not in lead.links:
                link = lead.links[member] = BackupLink(lead, self._feed(member, table))
                link.feed.add(link)
            lead.links[member].is_required |= member in row.replicas
        lead.advance()

    def _feed(self, member: MemberId, table: Table) -> BackupFeed:
        if member not in self.feeds:
            self.feeds[member] = BackupFeed(
                table.addresses[member],
                self._rpc,
                self._replicas,
                self._numbers,
                self.is_busy,
                self._placement.ask_for_round,
                self._placement.timing.lease,
            )
        return self.feeds[member]

    def on_leases(self) -> None:
        """Publish until when each partition may be served. Those with equal rows share the answer."""
        standing, readable = self._placement.standing, self._shelf.cells.readable
        table, coming, groups = self._groups
        if table is not standing.effective or coming is not standing.stored:
            found: dict[object, list[Lead]] = {}
            for partition, lead in self.leads.items():
                found.setdefault(
                    (lead.row, standing.stored and standing.stored.rows[partition]), []
                ).append(lead)
            self._groups = standing.effective, standing.stored, (groups := list(found.values()))
        origin = self._store.now() - self._placement.clock.monotonic()
        latest = math.inf
        if self._shelf.has_workers:  # They outlive this member, and a sole replica needs no lease.
            latest = self._store.now() + DRIFT * self._placement.timing.lease
        for leads in groups:
            until = min(standing.serves_until(leads[0].partition) + origin, latest)
            if self.why_unreadable(leads[0].row) is not None:
                until = -math.inf
            for lead in leads:
                lead.until = until
                readable[lead.partition] = until if lead.confirmed == lead.history.number else 0.0

    # -- reports -------------------------------------------------------------------------------

    def caught_up(self) -> dict[MemberId, list[int]]:
        """Return the partitions of each joining member that has all acknowledged writes."""
        found: dict[MemberId, list[int]] = {}
        for partition, lead in self.leads.items():
            for member in lead.row.joining:
                link = lead.links.get(member)
                if link is not None and link.is_required and link.acked >= link.needs:
                    found.setdefault(member, []).append(partition)
        return found

    def lagging(self) -> list[MemberId]:
        """Return the members for which writes or leases have waited too long."""
        since = self._store.now() - LAG_LEASES * self._placement.timing.lease
        silent = self._placement.silent_members(LAG_LEASES)
        return [
            member
            for member, feed in self.feeds.items()
            if (min(feed.waits_since, feed.fails_since) < since or member in silent)
            and any(one.is_required for one in feed.links)
        ]

    def excuse_lagging_joiners(self) -> None:
        """Stop waiting for joining replicas that lag. A round has just ended, so no table lists them."""
        for member in self.lagging():
            for link in list(self.feeds[member].links):
                if link.is_required and member not in link.lead.row.replicas:
                    link.is_required = False
                    link.feed.add(link)
                    link.lead.advance()
            self.feeds[member].flush()
