"""Loads the entries of a dump: into this member's own replicas, or by sending them to their owners."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

import msgspec

from cache.cluster.config.limits import payload_bytes_max
from cache.cluster.dumps.file import Block, Evicted
from cache.cluster.dumps.folder import Dump, DumpFolder
from cache.cluster.dumps.patience import Patience
from cache.cluster.dumps.rules import DeleteHistory
from cache.cluster.hlc import creation_timestamp
from cache.cluster.replication.budget import Placed
from cache.cluster.replication.chunks import size_on_wire, split_offer
from cache.cluster.replication.comparing import CALL_TIMEOUT
from cache.cluster.replication.entries import entries_of, for_each
from cache.cluster.replication.evictions import victims_of
from cache.cluster.replication.messages import EntryRecord, Offer, OperationRecord
from cache.cluster.replication.operations import in_chunks, size_of
from cache.cluster.replication.repair import Repair
from cache.cluster.replication.service import ReplicationService
from cache.cluster.wire.messages import NEVER
from cache.errors import CacheError, UnavailableError
from cache.logs import GuardedLogger
from cache.retries import RetryPolicy
from cache.store.policies import INTENTS, QUEUE

logger = GuardedLogger(__name__)

SENT_BYTES: Final = 1024 * 1024
SENT_COUNT: Final = 256
"""Limits on the bytes and the blocks in flight to their owners. Most blocks are small, and each waits for the
confirmation of all replicas.
"""

BATCH_SECONDS: Final = 0.3 * CALL_TIMEOUT
"""Seconds that a batch should take at most. A batch that exceeds the timeout of a call would never arrive."""

RETRIES: Final = RetryPolicy(errors=(CacheError,), first=0.05, longest=0.4)
"""The retry policy for an offer that its owner does not accept. `SENT_COUNT` offers may wait at once."""


class DumpLoader:
    """Loads the dumps that `folder` has found."""

    def __init__(self, folder: DumpFolder, replication: ReplicationService, repair: Repair) -> None:
        self._config = replication.config
        self._clock = folder.clock
        self._boot = folder.boot
        self._replication = replication
        self._repair = repair
        self._batch_bytes = self._config.chunk_bytes
        """Size of the next batch. It follows the speed of the last one."""
        self._batch_bytes_max = SENT_BYTES
        """Limit of `_batch_bytes`, because owners differ in speed. A failure sets it to half of its batch.

        Each success raises it by one chunk, because the failure may have had another cause than the size.
        """

    async def fill(self, dump: Dump, history: DeleteHistory) -> int:
        """Store a dump in this member's replicas, which own nothing yet; return the number of entries."""
        count = 0
        for block in self._blocks_of(dump, history):
            count += self._put(block, dump.written_at)
            self._replication.note_transfer()
            await asyncio.sleep(0)
        for evicted in dump.evicted:
            self._evict(evicted)
            await asyncio.sleep(0)
        return count

    async def send(self, dump: Dump, history: DeleteHistory, must_stop: Callable[[], bool]) -> int:
        """Send a dump to the owners of its partitions; return the number of entries.

        Raises:
            CacheError: an owner did not accept a block despite retries, or `must_stop()` is true.
        """
        sizes: list[int] = []

        def offers_of_blocks() -> Iterator[Offer]:
            for block in self._blocks_of(dump, history):
                sizes.append(len(block.keys))
                yield _offer_of(block)

        await self._send_in_batches(offers_of_blocks(), dump.written_at, must_stop)
        offers = [Offer(one.partition, [], [], one.evictions) for one in dump.evicted]
        for start in range(0, len(offers), SENT_COUNT):
            batch = offers[start : start + SENT_COUNT]
            await asyncio.gather(
                *(self._send_offer(one, dump.written_at, must_stop) for one in batch)
            )
        return sum(sizes)

    def _blocks_of(self, dump: Dump, history: DeleteHistory) -> Iterator[Block]:
        """Yield the blocks of a dump. An entry expires if it exceeds a frame or its map's `max_idle`.

        Tombstones that are later than any valid dump get their full lifetime.
        After a reboot, the age does not count for operations, because the wall clock may have jumped.
        """
        after, lifetime = history.runs.history_timestamp, self._config.tombstone_lifetime
        for block in dump.blocks():
            _renew_tombstones(block, after, lifetime)
            _expire_large(block, payload_bytes_max(self._config.limits))
            age, policies = self._clock.monotonic() - dump.written_at, self._replication.policies
            if idle := {name for name in block.maps if age >= policies.of(name).max_idle}:
                _expire_idle(block, idle)
            if not dump.header.is_of_boot(self._boot):
                block.done[:] = _operations(block.done, -age)
            yield block

    def _put(self, block: Block, written_at: float) -> int:
        """Store the entries of a block in this member's replica; return their number."""
        replication, now = self._replication, self._clock.monotonic()
        if not replication.hlc.observe(max(block.hlcs, default=0), replication.clock.wall()):
            return 0  # Damaged: they would beat every write from now on.
        entries = entries_of(
            block.values,
            block.hlcs,
            block.origins,
            _ttls_left(block, now - written_at),
            now=now,
            tombstone_lifetime=self._config.tombstone_lifetime,
        )
        replica, start = replication.replica_of(block.partition), 0
        if replica.watermarks():
            rows = zip(_map_names(block), block.keys, entries, strict=True)
            entries = [replica.screen(*row, now) for row in rows]
        for name, count in zip(block.maps, block.counts, strict=True):
            end = start + count
            replica.fill(name, block.keys[start:end], entries[start:end])
            start = end
        replication.remember(replica, _operations(block.done, now - written_at))
        replication.budget.evict(block.partition, replica, self._placed, names=block.maps)
        return len(entries)

    def _evict(self, evicted: Evicted) -> None:
        replication = self._replication
        if replication.hlc.observe(evicted.evictions.hlc, replication.clock.wall()):
            replica = replication.replica_of(evicted.partition)
            for victim in victims_of(evicted.evictions, replica):
                replica.drop(victim)
            replication.budget.accounts.clear()

    def _placed(self) -> Placed:
        replication, partitions = self._replication, range(self._config.partition_count)
        return [(one, replication.replica_of(one), (replication.member,)) for one in partitions]

    def _parts(self, offer: Offer) -> Iterator[tuple[Offer, int]]:
        """Yield an offer in parts of approximately one chunk, with their sizes. No value is split.

        The speed of a batch says nothing about the largest message that a link carries in time, because an
        owner replicates no entry that it already has.
        """
        entry_bytes, chunk_bytes = size_on_wire(offer.entries), self._config.chunk_bytes
        size = entry_bytes + size_of(offer.operations)
        if size > chunk_bytes and len(offer.entries) > 1:
            for half in split_offer(offer):
                yield from self._parts(half)
        elif size > chunk_bytes and offer.operations:
            # Each part repeats the entry, as in `in_frames`. Its results fill at least `entry_bytes`,
            # so the repetitions at most double the bytes.
            for some, some_bytes in in_chunks(offer.operations, max(chunk_bytes, entry_bytes)):
                yield Offer(offer.partition, offer.entries, some), entry_bytes + some_bytes
        else:
            yield offer, size

    async def _send_in_batches(
        self, offers: Iterable[Offer], written_at: float, must_stop: Callable[[], bool]
    ) -> None:
        batch: list[Offer] = []
        size = 0
        for offer in offers:
            for part, part_bytes in self._parts(offer):
                batch.append(part)
                size += part_bytes
                if size >= self._batch_bytes or len(batch) >= SENT_COUNT:
                    await self._send_batch(batch, size, written_at, must_stop)
                    batch, size = [], 0
        if batch:
            await self._send_batch(batch, size, written_at, must_stop)

    async def _send_batch(
        self, offers: Sequence[Offer], size: int, written_at: float, must_stop: Callable[[], bool]
    ) -> None:
        """Send offers of `size` bytes at once, or in smaller batches if that fails."""
        if must_stop():
            raise UnavailableError("the loading of the dump was stopped")
        began_at, bytes_min = self._clock.monotonic(), self._config.chunk_bytes
        try:
            await asyncio.gather(*(self._send_offer(one, written_at, must_stop) for one in offers))
        except CacheError:
            if self._batch_bytes <= bytes_min or must_stop():
                raise
            self._batch_bytes, self._batch_bytes_max = bytes_min, min(SENT_BYTES, size // 2)
            await self._send_in_batches(offers, written_at, must_stop)
        else:
            # The lower bound lets a batch double at most.
            seconds = max(self._clock.monotonic() - began_at, BATCH_SECONDS / 2)
            fitting = int(size * BATCH_SECONDS / seconds)
            self._batch_bytes_max = min(SENT_BYTES, self._batch_bytes_max + bytes_min)
            self._batch_bytes = max(bytes_min, min(fitting, self._batch_bytes_max))

    async def _send_offer(
        self, offer: Offer, written_at: float, must_stop: Callable[[], bool]
    ) -> None:
        """Send an offer to its owner, with retries because partitions move while members start.

        The smallest batches get more time, because their failure restarts the whole dump.
        """
        now, timeout = self._clock.monotonic, self._config.operation_timeout
        if self._batch_bytes <= self._config.chunk_bytes:
            timeout = max(timeout, Patience.of(self._config).timeout)
        deadline = now() + timeout
        await RETRIES.run(
            lambda: self._repair.bring(_aged(offer, now() - written_at)),
            may_repeat=lambda: now() < deadline and not must_stop(),
        )
        self._replication.note_transfer()


def _offer_of(block: Block) -> Offer:
    """Return a block as an offer whose times to live still count from the writing of the dump."""
    size = len(block.keys)
    columns = zip(
        *(_map_names(block), block.keys, block.values, block.hlcs),
        *(for_each(block.origins, size), for_each(block.ttls, size)),
        strict=True,
    )
    return Offer(block.partition, [EntryRecord(*one) for one in columns], block.done)


def _ttl_left(value: bytes | None, ttl: float, age: float) -> float:
    """Return the time to live that is left after `age` seconds. Downtime does not count for tombstones."""
    return ttl if value is None or ttl == NEVER else max(0.0, ttl - age)


def _ttls_left(block: Block, age: float) -> Sequence[float]:
    if block.ttls == [NEVER]:
        return block.ttls
    ttls = for_each(block.ttls, len(block.keys))
    return [_ttl_left(value, ttl, age) for value, ttl in zip(block.values, ttls, strict=True)]


def _aged(offer: Offer, age: float) -> Offer:
    """Return an offer as it is `age` seconds later."""
    entries = [
        msgspec.structs.replace(one, ttl=_ttl_left(one.value, one.ttl, age))
        for one in offer.entries
    ]
    return Offer(offer.partition, entries, _operations(offer.operations, age), offer.evictions)


def _expire_large(block: Block, bytes_max: int) -> None:
    """Expire the entries that cannot be replicated, because their partition would get no backup.

    Writes that wait for a store stay, because nothing else has them.
    """
    largest = max(map(len, filter(None, block.values)), default=0)
    if max(map(len, block.keys), default=0) + largest > bytes_max:
        block.ttls[:] = for_each(block.ttls, len(block.keys))
        for index, name in enumerate(_map_names(block)):
            size = len(block.keys[index]) + len(block.values[index] or b"")
            if size > bytes_max and not name.startswith((QUEUE, INTENTS)):
                block.values[index], block.ttls[index] = b"", 0.0
                logger.warning(
                    "dumps.too_large map=%r bytes=%d: discarded, see limits.frame_bytes_max",
                    *(name, size),
                )


def _expire_idle(block: Block, maps: set[str]) -> None:
    """Expire the entries of these maps, with a version just below their own.

    They replace older versions, but not a replica of the same one, which another host may have kept in use.
    """
    block.ttls[:] = for_each(block.ttls, len(block.keys))
    block.origins[:] = for_each(block.origins, len(block.keys))
    for index, name in enumerate(_map_names(block)):
        if name in maps and block.values[index] is not None:
            block.ttls[index], block.origins[index] = 0.0, max(0, block.origins[index] - 1)


def _renew_tombstones(block: Block, after: int, lifetime: float) -> None:
    """Give the tombstones whose timestamps are later than `after` their full lifetime."""
    if None in block.values:
        block.ttls[:] = for_each(block.ttls, len(block.keys))
        for index, origin in enumerate(for_each(block.origins, len(block.keys))):
            if (
                block.values[index] is None
                and creation_timestamp(block.hlcs[index], origin) > after
            ):
                block.ttls[index] = lifetime


def _map_names(block: Block) -> list[str]:
    """Return the name of the map of each entry."""
    pairs = zip(block.maps, block.counts, strict=True)
    return [name for name, count in pairs for _ in range(count)]


def _operations(done: Sequence[OperationRecord], age: float) -> list[OperationRecord]:
    """Return the operations that may still be retried `age` seconds after the dump was written."""
    return [
        msgspec.structs.replace(one, ttl=one.ttl - age)
        for one in done
        if one.ttl is not None and one.ttl > age
    ]
