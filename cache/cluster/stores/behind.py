"""Write-behind: flushes the queued writes of this member's partitions to the stores.

Delivery is at least once. After the store accepts a write, the owner dequeues it on all replicas, unless the
key was written again. If the owner dies in between, the next owner repeats the write. Each map has one call
at a time, so that the writes of a key reach the store in order. The owner flushes only writes that the
replicas have confirmed. An overdue write may stay unconfirmed throughout a split, so the owner flushes the
write that it replaced instead, as for a hold (`held_rows.py`). `retries.py` handles failed calls.

A write-through map has a queue only if it inherits one from a member or a dump with write-behind.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from itertools import islice
from random import Random
from typing import Final

from cache.cluster.replication.commits import Commits
from cache.cluster.replication.entries import Entry
from cache.cluster.replication.ownership import Change, Overdue, Ownership, PendingWrite
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.sending import CONFIRM_TIMEOUT
from cache.cluster.replication.service import ReplicationService
from cache.cluster.stores.retries import Place, Retries
from cache.cluster.stores.stores import DELETED, Store, Stores, queue_of, storing
from cache.codec import decode_key
from cache.errors import CacheError
from cache.logs import GuardedLogger
from cache.metrics import Metrics

logger = GuardedLogger(__name__)

CHECK_INTERVAL: Final = 0.05
"""Maximum seconds between checks for a full batch or queue."""

Waiting = tuple[Ownership, bytes, Entry]


class WriteBehind:
    """Flushes the write-behind queues of one member."""

    def __init__(
        self,
        replication: ReplicationService,
        commits: Commits,
        stores: Stores,
        rng: Random,
        metrics: Metrics,
    ) -> None:
        self._replication = replication
        self._commits = commits
        self._stores = stores
        self._rng = rng
        self._flushing = {name: asyncio.Lock() for name in stores.writing}
        """One lock per store, which keeps its calls in order."""
        self._retries = {name: Retries(store.config, rng) for name, store in stores.writing.items()}
        retries = self._retries.values()
        metrics.gauge("stores.set_aside", lambda: sum(len(one.aside) for one in retries))
        self._flushed = metrics.counter("stores.flushed")
        metrics.gauge("stores.queued", self.queued)
        queues = [queue_of(name) for name in stores.writing]
        metrics.gauge("stores.held", lambda: sum(map(stores.held.count, queues)))

    def start(self) -> None:
        """Start flushing in the background."""
        if self._stores.writing:
            self._replication.scope.spawn(self._watch(), name="behind")

    def queued(self) -> int:
        """Return how many writes are queued on this member, including backups."""
        usage = self._replication.budget.usage
        return sum(usage.of(queue_of(name)).pending for name in self._stores.writing)

    def waiting(self) -> int:
        """Return how many writes wait in partitions that this member owns, even if it cannot serve them."""
        owned = self._replication.owned.values()
        served = sum(len(keys) for name in self._stores.writing for _, keys in self._queues(name))
        return served + sum(self.queued_in(one.replica) for one in owned if not one.serving)

    def queued_in(self, replica: PartitionReplica) -> int:
        """Return how many writes are queued in one replica."""
        queues = (replica.bookkeeping.get(queue_of(name)) for name in self._stores.writing)
        return sum(len(one.pending or ()) for one in queues if one is not None)

    def _queues(self, map_name: str) -> Iterator[tuple[Ownership, Collection[bytes]]]:
        """Yield the keys that wait in each partition served here."""
        queue = queue_of(map_name)
        for ownership in self._replication.owned.values():
            bookkeeping = ownership.replica.bookkeeping.get(queue) if ownership.serving else None
            if bookkeeping is None or not bookkeeping.pending:
                continue
            keys: Collection[bytes] = bookkeeping.pending
            if (overdue := ownership.overdue(queue)) or self._stores.held:
                keys = [key for key in keys if self._queued(ownership, queue, key, overdue)]
            if keys:
                yield ownership, keys

    def _places(self, map_name: str) -> Iterator[Place]:
        return ((owned.partition, key) for owned, keys in self._queues(map_name) for key in keys)

    def _is_flush_urgent(self, store: Store) -> bool:
        """Return whether to flush before the delay: a batch is full, or a flush may unblock a writer."""
        if store.map in self._stores.blocking:
            return self._has_new_keys(store, 1) or self._has_rewritten_key(store)
        # A queue may be full of backups, which only their owners can flush. At least one of those owners
        # then has its share of `queue_max`, so that share counts as a full batch.
        member_count = max(1, len(self._replication.partitions.table.addresses))
        share = math.ceil(store.config.queue_max / member_count)
        return self._has_new_keys(store, min(store.config.batch_max, share))

    def _has_new_keys(self, store: Store, count: int) -> bool:
        """Return whether at least `count` keys wait here that are not set aside."""
        aside = self._retries[store.map].aside
        fresh = (place for place in self._places(store.map) if place not in aside)
        return any(islice(fresh, count - 1, None))

    def _has_rewritten_key(self, store: Store) -> bool:
        """Return whether a key that is set aside was written or deleted since the last flush."""
        aside = self._retries[store.map].aside
        return any(
            entry.hlc != aside[ownership.partition, key].version
            for ownership, key, entry in self._find(store.map, list(aside))
        )

    def _find(self, map_name: str, places: Sequence[Place]) -> list[Waiting]:
        """Return the writes of these keys that still wait here."""
        found: list[Waiting] = []
        queue, overdue = queue_of(map_name), dict[Ownership, Overdue]()
        for partition, key in places:
            ownership = self._replication.owned.get(partition)
            if ownership is not None and ownership.serving:
                if ownership not in overdue:
                    overdue[ownership] = ownership.overdue(queue)
                if (entry := self._queued(ownership, queue, key, overdue[ownership])) is not None:
                    found.append((ownership, key, entry))
        return found

    async def _watch(self) -> None:
        """Start a task for each queue that holds writes, so that all idle maps share one timer."""
        clock, usage = self._replication.clock, self._replication.budget.usage
        queues = [(queue_of(name), store) for name, store in self._stores.writing.items()]
        interval = min(store.config.delay for _, store in queues)
        if any(name not in self._stores.through for name in self._stores.writing):
            interval = min(interval, CHECK_INTERVAL)
        due_at = {store.map: clock.monotonic() + store.config.delay for _, store in queues}
        while True:
            await asyncio.sleep(interval)
            now = clock.monotonic()
            for queue, store in queues:
                if store.map not in due_at:
                    continue  # Its task is running.
                if usage.of(queue).pending:
                    run = self._run(store, due_at.pop(store.map), due_at)
                    self._replication.scope.spawn(run, name=f"behind.{store.map}")
                elif due_at[store.map] <= now:
                    due_at[store.map] = now + store.config.delay

    async def _run(self, store: Store, deadline: float, due_at: dict[str, float]) -> None:
        """Flush at `deadline` and then periodically. Return the map to `due_at` when it is idle."""
        config, clock = store.config, self._replication.clock
        backoff = 0.0
        queue, usage = queue_of(store.map), self._replication.budget.usage
        while usage.of(queue).pending or self._retries[store.map].aside:
            while clock.monotonic() < deadline:
                if not backoff and self._is_flush_urgent(store):
                    break
                await asyncio.sleep(min(CHECK_INTERVAL, config.delay))
            self._stores.blocking.discard(store.map)
            try:
                await self._flush(store, clock.monotonic())
                backoff = 0.0
            except CacheError as error:
                longer = min(config.backoff_max, 2 * (backoff or config.delay / 2))
                backoff = longer * self._rng.uniform(0.75, 1.0)
                logger.warning(
                    "store.behind map=%s retry_in=%.1f error=%s", store.map, backoff, error
                )
            deadline = clock.monotonic() + (backoff or config.delay)
            await asyncio.sleep(min(CHECK_INTERVAL, config.delay))
        due_at[store.map] = deadline

    async def flush(self, deadline: float, *, is_last_chance: bool) -> None:
        """Flush all queued writes to the stores, retrying until `deadline`.

        Rows that a store rejects, and writes that arrive during the flush, are awaited only with
        `is_last_chance`. Otherwise one bad row or steady writes would delay every shutdown, and the process
        might be killed before it has migrated or dumped anything.
        """
        self._stores.held.release_merged()
        stores = self._stores.writing.values()
        await asyncio.gather(
            *(self._empty(store, deadline, is_last_chance=is_last_chance) for store in stores)
        )

    async def _empty(self, store: Store, deadline: float, *, is_last_chance: bool) -> None:
        clock, timestamp = self._replication.clock, self._replication.hlc.last
        scope, is_idle = self._replication.scope, True

        async def flush() -> None:
            nonlocal is_idle
            with suppress(CacheError):
                is_idle = not await self._flush(store, math.inf)

        while any(self._queues(store.map)) and clock.monotonic() < deadline and not scope.is_closed:
            # The flush continues after the deadline, because a cancelled call could still land.
            is_idle, task = True, scope.spawn(flush(), name=f"behind.{store.map}")
            await asyncio.wait([task], timeout=deadline - clock.monotonic())
            if not is_last_chance and not self._has_awaited_write(store, timestamp):
                return
            if is_idle:
                await asyncio.sleep(min(store.config.delay, CHECK_INTERVAL))

    def _has_awaited_write(self, store: Store, timestamp: int) -> bool:
        """Return whether a write up to `timestamp` is queued, other than rows that the store rejects."""
        retries = self._retries[store.map]
        places = [one for one in self._places(store.map) if not retries.is_rejected(one)]
        return any(entry.hlc <= timestamp for _, _, entry in self._find(store.map, places))

    async def _flush(self, store: Store, due_at: float) -> bool:
        """Flush the writes that are due by `due_at`; return whether the store accepted any.

        Raises:
            CacheError: the store accepted nothing, and failed for keys that were not set aside.
        """
        replication, retries = self._replication, self._retries[store.map]
        clock, is_any = replication.clock, False
        failed_retries, lost_seconds = 0, 0.0
        outage: CacheError | None = None
        async with self._flushing[store.map]:
            confirm_deadline = clock.monotonic() + CONFIRM_TIMEOUT
            for ownership, key, entry in self._find(store.map, list(retries.aside)):
                retries.note_version((ownership.partition, key), entry.hlc)
            for places in retries.round(list(self._places(store.map)), due_at):
                found, is_retry = self._find(store.map, places), places[0] in retries.aside
                if failed_retries >= 2 and lost_seconds > store.config.delay and due_at < math.inf:
                    break  # Rows on which the store hangs must not delay new writes.
                started_at = clock.monotonic()
                batch = await self._confirmed(
                    found, store.map, confirm_deadline - clock.monotonic()
                )
                if replication.stalled or replication.awaits_dumps:
                    break
                calls = store.group_by_call(batch, lambda one: one[2].value == DELETED)
                try:
                    while calls and not replication.stalled:
                        call = calls.pop(0)
                        async with self._locked(store, call):
                            is_any |= await self._write(store, call, calls)
                except CacheError as error:
                    if is_retry:
                        failed_retries += 1
                        lost_seconds += clock.monotonic() - started_at
                    else:
                        outage = error
        if outage is not None and not is_any:
            raise outage
        return is_any

    def _locked(self, store: Store, batch: list[Waiting]) -> AbstractAsyncContextManager[None]:
        """Lock the keys of a write-through map, so that a queued write cannot overtake a new one."""
        keys = [key for _, key, _ in batch] if store.map in self._stores.through else []
        return self._stores.locked(store.map, keys, self._stores.deadline())

    async def _write(self, store: Store, batch: list[Waiting], later: list[list[Waiting]]) -> bool:
        """Write `batch`; return False if it is outdated or migrates. On failure, `later` is retried too."""
        if not all(self._stores.may_write(ownership) for ownership, _, _ in batch):
            return False
        retries = self._retries[store.map]
        places = [(ownership.partition, key) for ownership, key, _ in batch]
        if len(self._find(store.map, places)) < len(places):
            return False
        try:
            with storing([ownership for ownership, _, _ in batch]):
                await store.write({key: _unpacked(entry) for _, key, entry in batch})
        except CacheError as error:
            places += [(ownership.partition, key) for call in later for ownership, key, _ in call]
            if retries.fail(places, error, self._replication.clock.monotonic(), batch[0][2].hlc):
                logger.warning(
                    "store.set_aside map=%s key=%.80r error=%s: it is retried separately. If the store"
                    " rejects the value, write another one or delete the key",
                    *(store.map, decode_key(places[0][1]), error),
                )
            raise
        retries.succeed(places)
        self._flushed.add(len(batch))
        self._dequeue(store, batch)
        return True

    async def _confirmed(
        self, found: list[Waiting], map_name: str, timeout: float
    ) -> list[Waiting]:
        """Return the writes in `found` that the replicas confirm within `timeout` seconds.

        An unconfirmed write may still be rolled back (`Ownership.abandon`), and the store would keep it.
        Later writes of a key are not awaited, so that a key that is written constantly is flushed too.
        """
        queue = queue_of(map_name)
        by_owner = {o: o.unconfirmed(queue) for o in dict.fromkeys(o for o, _, _ in found)}
        for ownership, unconfirmed in by_owner.items():
            timed_out = [key for key, write in unconfirmed.items() if write.is_overdue]
            for key in (*ownership.overdue(queue), *timed_out):  # `found` has confirmed writes.
                unconfirmed.pop(key, None)
        writes = [by_owner[ownership].get(key) for ownership, key, _ in found]
        if waited := [write.future for write in dict.fromkeys(writes) if write is not None]:
            await asyncio.wait(waited, timeout=max(0.0, timeout))
        return [
            one
            for one, write in zip(found, writes, strict=True)
            if (write is None or _stands(write)) and self._stores.may_write(one[0])
            if not self._is_held(queue, *one)
        ]

    def _is_held(self, queue: str, ownership: Ownership, key: bytes, entry: Entry) -> bool:
        """Return whether a write counts as confirmed only because its last backup was dropped."""
        hold = self._stores.held.find(ownership, queue, key)
        return hold is not None and entry is not hold.replaced

    def _dequeue(self, store: Store, batch: list[Waiting]) -> None:
        """Dequeue flushed writes on all replicas, except for keys that were written again."""
        queue = queue_of(store.map)
        changes: dict[Ownership, list[Change]] = {}
        ends_at = self._replication.clock.monotonic() + self._replication.config.tombstone_lifetime
        overdue = {o: o.overdue(queue) for o in dict.fromkeys(o for o, _, _ in batch)}
        for ownership, key, entry in batch:
            if self._replication.owned.get(ownership.partition) is not ownership:
                continue  # The next owner repeats the write.
            waiting = self._queued(ownership, queue, key, overdue[ownership])
            if waiting is None or waiting.version != entry.version:
                continue
            tombstone = Entry(None, entry.hlc, entry.origin, ends_at)
            if hold := self._stores.held.find(ownership, queue, key):
                hold.replaced = None
            if key in overdue[ownership]:
                write, index = overdue[ownership][key]
                write.replace_before(index, tombstone)
            elif hold is None:
                changes.setdefault(ownership, []).append((queue, key, tombstone))
        for ownership, done in changes.items():
            self._commits.commit(ownership, done, merging=True)

    def _queued(
        self, ownership: Ownership, queue: str, key: bytes, overdue: Overdue
    ) -> Entry | None:
        """Return the write that waits for a key, disregarding overdue and held ones."""
        if key in overdue:
            write, index = overdue[key]
            entry = write.before[index]
        elif hold := self._stores.held.find(ownership, queue, key):
            entry = hold.replaced
        else:
            entry = ownership.replica.entry(queue, key)
        return None if entry is None or entry.value is None else entry


def _unpacked(entry: Entry) -> tuple[bytes | None, int]:
    value = entry.value
    assert value is not None, "a queued write holds a value or a delete marker"
    return (None if value[:1] == DELETED else value[1:]), entry.hlc


def _stands(write: PendingWrite) -> bool:
    return write.is_over and write.error is None
