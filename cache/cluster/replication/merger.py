"""Merges the entries of other replicas into the partitions that this member owns.

The later version of a key wins. The owner commits the winners like a write, so its backups get them, too.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Final

from cache.cluster.ids import Address
from cache.cluster.replication.commits import Commits
from cache.cluster.replication.comparing import CALL_TIMEOUT
from cache.cluster.replication.differences import Key, in_fetch_order, splits_write
from cache.cluster.replication.merges import Merges
from cache.cluster.replication.messages import (
    Entries,
    EntryRecord,
    FetchEntries,
    OperationRecord,
)
from cache.cluster.replication.operations import size_of_entries, without_keys
from cache.cluster.replication.ownership import Change, Ownership
from cache.cluster.replication.service import ReplicationService
from cache.cluster.replication.stale_rows import stale_rows
from cache.cluster.replication.transit import TRANSIT_MAX, is_expiring
from cache.errors import CodecError, UnavailableError
from cache.metrics import Metrics

FETCH_KEYS_FIRST: Final = 256
"""Keys in the first request of a fetch. Each later one has twice as many as the last reply covered."""

TOGETHER_KEYS_MAX: Final = 4096
TOGETHER_BYTES_MAX: Final = 8 * 2**20
"""Limits of the entries that are merged together. More would delay the confirmations of backups."""


class Merger:
    """Fetches entries from other replicas, and commits those that are later than the owner's."""

    def __init__(
        self, replication: ReplicationService, commits: Commits, merges: Merges, metrics: Metrics
    ) -> None:
        self._replication = replication
        self._commits = commits
        self._merges = merges
        self._config = replication.config
        self._clock = replication.clock
        self._rpc = replication.rpc
        self._keys_fetched = metrics.counter("repair.keys_fetched")
        self._won = metrics.counter("repair.merge_won")
        self._lost = metrics.counter("repair.merge_lost")

    async def fetch(
        self, ownership: Ownership, keys: Sequence[Key], address: Address, *, together: bool = False
    ) -> None:
        """Merge the entries of `keys` and their operations from the replica at `address`, chunk by chunk.

        With `together`, merge nothing if the replica fails before the end, unless the entries are many.
        A chunk can have the record of a transaction, or of a `set` of the same key in another map, without
        its entries. The owner would acknowledge the retry of such a write, although it lacks the effect.
        """
        fetched: list[tuple[Entries, float]] = []
        size = 0
        async for chunk, sent_at in self._chunks(ownership, keys, address):
            fetched.append((chunk, sent_at))
            size += size_of_entries(chunk.entries)
            if not together or len(keys) > TOGETHER_KEYS_MAX or size > TOGETHER_BYTES_MAX:
                self._merge_each(ownership, fetched)
                fetched = []
        self._merge_each(ownership, fetched)

    def _merge_each(self, ownership: Ownership, fetched: Sequence[tuple[Entries, float]]) -> None:
        for chunk, sent_at in fetched:
            self.merge(ownership, chunk.entries, chunk.operations, sent_at)

    async def _chunks(
        self, ownership: Ownership, keys: Sequence[Key], address: Address
    ) -> AsyncIterator[tuple[Entries, float]]:
        """Yield each chunk of a fetch, with the instant at which it was requested."""
        start, count, was_late = 0, FETCH_KEYS_FIRST, False
        keys = in_fetch_order(keys)
        while requested := keys[start : start + count]:
            if len(requested) > 1 and splits_write(keys, start + count):
                requested.pop()
            message = FetchEntries(partition=ownership.partition, keys=requested)
            sent_at = self._clock.monotonic()
            try:
                response = await self._entries(message, address)
            except CodecError:  # The request would exceed a frame.
                if not (count := len(requested) // 2):
                    raise
                continue
            transit = self._clock.monotonic() - sent_at - self._replication.round_trips.to(address)
            is_first_delay, was_late = transit > TRANSIT_MAX and not was_late, transit > TRANSIT_MAX
            if is_first_delay and any(is_expiring(one.value, one.ttl) for one in response.entries):
                continue  # It may have been a stall, which must not shorten the times to live.
            self._keys_fetched.add(len(response.entries))
            yield response, sent_at
            last = response.entries[-1] if response.entries else None
            received = len(requested) if last is None else requested.index((last.map, last.key)) + 1
            start += received
            count = min(2 * received, max(2, self._config.limits.batch_keys_max))

    async def _entries(self, message: FetchEntries, address: Address) -> Entries:
        """Fetch one chunk of entries with all their operations, which may take several replies."""
        first = reply = await self._rpc.call(address, message, timeout=CALL_TIMEOUT)
        assert isinstance(first, Entries)
        assert isinstance(reply, Entries)
        operations = list(first.operations)
        while reply.has_more:
            rest = FetchEntries(message.partition, message.keys, operations[-1].id)
            reply = await self._rpc.call(address, rest, timeout=CALL_TIMEOUT)
            assert isinstance(reply, Entries)
            if _versions_of(reply) != _versions_of(first):
                raise UnavailableError("the entries changed while their operations were fetched")
            operations += reply.operations
        return Entries(first.entries, operations)

    def merge(
        self,
        ownership: Ownership,
        records: Sequence[EntryRecord],
        operations: Sequence[OperationRecord],
        counted_from: float,
        *,
        is_offer: bool = False,
    ) -> None:
        """Commit those of `records` that are later than the owner's entries.

        Their times to live count from the instant `counted_from`. The operations of an offer count even if
        the owner has its entries, because they may take several messages.
        """
        if self._replication.owned.get(ownership.partition) is not ownership:
            return
        if self._replication.has_lower_quorum and (settling := ownership.settling):
            if settling.awaits_witness(ownership.row.replicas):
                settling.postpone(records, operations, counted_from)
                return
            settling.note_fetched(records)
            records = settling.with_tombstones(records)
        replica, changes = ownership.replica, []
        overtaken: dict[Key, None] = {}
        received = list(self._replication.screened(replica, records, counted_from))
        for name, key, entry in received:
            held = replica.entry(name, key)
            if held is not None and self._merges.is_merging:
                self._merges.on_difference(name, key, held.version, entry.version)
            if replica.prevails(name, key, entry):
                changes.append((name, key, entry))
            elif held is not None and held.version > entry.version:
                overtaken[name, key] = None
        self._replication.note_transfer()
        self._won.add(len(changes))
        self._lost.add(len(records) - len(changes))
        self._merges.count(
            won=len(changes),
            lost=len(records) - len(changes),
            tombstones=sum(entry.value is None for _, _, entry in changes),
        )
        if self._config.stores:
            changes = self._without_stale_rows(ownership, received, changes)
        # An operation whose version lost has had no effect, so a retry must run it again.
        effective = without_keys(operations, overtaken)
        if not changes and (overtaken or not effective or not is_offer):
            return
        if not ownership.settled:
            names = (*ownership.merged_maps, *(name for name, _, _ in changes))
            ownership.merged_maps = tuple(dict.fromkeys(names))
        before = replica.operations.without_unsent(one.id for one in effective)
        # A merge acknowledges no write. If it failed below the write quorum, a dump would never be loaded.
        pending = self._commits.commit(
            ownership, changes, effective, merging=True, needs_quorum=False
        )
        if pending is not None:
            pending.is_imported, pending.records_before = True, before

    def _without_stale_rows(
        self, ownership: Ownership, received: Sequence[Change], changes: Sequence[Change]
    ) -> list[Change]:
        """Return `changes`, with a tombstone for each key whose row must be loaded again."""
        is_restart = self._replication.awaits_entries(ownership.partition)
        stale = stale_rows(ownership.replica, received, self._config.stores, is_restart=is_restart)
        return [
            *(change for change in changes if change[:2] not in stale),
            *((*key, self._replication.tombstone_above(version)) for key, version in stale.items()),
        ]


def _versions_of(reply: Entries) -> list[tuple[str, bytes, int, int]]:
    return [(one.map, one.key, one.hlc, one.origin) for one in reply.entries]
