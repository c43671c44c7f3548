"""The owner's side of scans and queries: builds pages of keys and values, sorted by key.

A page is built in steps of one or two milliseconds. The partition may migrate or change between steps, so
each step checks ownership again and reads the current entries. The next page resumes after the last examined
key, even on another owner. Each key that exists throughout is therefore listed exactly once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from itertools import islice
from typing import Final

from cache.cluster.owner.replies import Handler
from cache.cluster.queries.index import IDLE_SECONDS as INDEX_IDLE
from cache.cluster.queries.index import Condition, MapIndex, decoded
from cache.cluster.queries.key_order import IDLE_SECONDS as ORDER_IDLE
from cache.cluster.queries.key_order import SLICE, KeyOrder
from cache.cluster.queries.messages import EntriesPage, FindEntries, ScanEntries
from cache.cluster.replication.entries import Entry
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.service import ReplicationService
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.registry import Reply
from cache.codec import key_starts
from cache.errors import ConfigError, NotOwnerError, RemoteProtocolError
from cache.globs import check_pattern, key_matcher
from cache.metrics import Metrics

PAGE_MAX: Final = 10_000
"""Maximum number of entries in a page, whatever the request says."""

PAGE_BYTES: Final = 1024 * 1024
"""Bytes of keys and values after which a page ends."""

LOOKED_MAX: Final = 50_000
"""Maximum keys to examine for one page, so that a search with few matches responds before its timeout."""

SMALL: Final = 2_000
"""A partition with up to this many keys is sorted for each page. A larger one gets a `KeyOrder`."""

PARTITION_WORK: Final = 10
"""The fixed cost of visiting a partition, in examined keys."""

Lister = Callable[[int, bytes], Awaitable[bool]]
"""Adds a partition's entries after a key to the page; returns whether it reached the end."""


class _Page:
    """A page under construction."""

    def __init__(self, limit: int, bytes_max: int, *, with_values: bool) -> None:
        self.limit = min(max(1, limit), PAGE_MAX)
        self.keys: list[bytes] = []
        self.values: list[bytes] = []
        self.finished: list[int] = []
        self.rejected: list[int] = []
        self.halfway = -1
        self.after = b""
        """The last examined key."""
        self._with_values = with_values
        self.looked = 0
        self._bytes_left = bytes_max

    @property
    def is_full(self) -> bool:
        return len(self.keys) >= self.limit or self._bytes_left <= 0 or self.looked >= LOOKED_MAX

    def take(
        self,
        keys: Iterator[bytes],
        replica: PartitionReplica,
        map_name: str,
        now: float,
        wanted: Callable[[bytes, Entry], bool],
    ) -> bool:
        """Add the matches in one slice of `keys`; return whether the keys are exhausted."""
        for key in islice(keys, SLICE):
            self.looked += 1
            self.after = key
            entry = replica.entry(map_name, key)
            if entry is None or entry.value is None or now >= entry.expires_at:
                continue
            if not wanted(key, entry):
                continue
            self.keys.append(key)
            self._bytes_left -= len(key)
            if self._with_values:
                self.values.append(entry.value)
                self._bytes_left -= len(entry.value)
            if self.is_full:
                return False
        return next(keys, None) is None

    def reply(self) -> EntriesPage:
        return EntriesPage(
            keys=self.keys,
            values=self.values,
            finished=self.finished,
            halfway=self.halfway,
            after=self.after if self.halfway >= 0 else b"",
            rejected=self.rejected,
        )


class QueryService:
    """Lists entries of partitions this member owns."""

    def __init__(self, replication: ReplicationService, metrics: Metrics) -> None:
        self._replication = replication
        self._clock = replication.clock
        limits = replication.config.limits
        spare = limits.frame_bytes_max - limits.value_bytes_max - limits.key_bytes_max
        self._page_bytes = min(PAGE_BYTES, spare // 4)
        """Reserves part of the frame for a last entry of the largest size, and for the encoding."""
        self._looked = metrics.counter("queries.looked")
        self._sorted = metrics.counter("queries.sorted")
        self._indexed = metrics.counter("queries.indexed")
        metrics.gauge("queries.bytes", self._count_bytes)
        self.handlers: dict[type, Handler] = {
            ScanEntries: self._on_scan,
            FindEntries: self._on_find,
        }

    def _count_bytes(self) -> float:
        return sum(replica.view_bytes for replica in self._replication.replicas.values())

    # -- requests ----------------------------------------------------------------------------

    async def _on_scan(self, message: ScanEntries, peer: Peer | None) -> Reply:
        page = _Page(message.limit, self._page_bytes, with_values=message.with_values)
        await self._list(message.partitions, message.after, page, self._scanner(message, page))
        return page.reply()

    async def _on_find(self, message: FindEntries, peer: Peer | None) -> Reply:
        page = _Page(message.limit, self._page_bytes, with_values=True)
        finder = self._finder(message.map, [Condition.of(c) for c in message.conditions], page)
        await self._list(message.partitions, message.after, page, finder)
        return page.reply()

    async def _list(
        self, partitions: Iterable[int], after: bytes, page: _Page, lister: Lister
    ) -> None:
        yielded_at, work = 0, 0
        for partition in partitions:
            try:
                is_finished = await lister(partition, after)
            except NotOwnerError:
                page.rejected.append(partition)
            else:
                if is_finished:
                    page.finished.append(partition)
                if not is_finished or page.is_full:
                    break
            after = b""
            work += PARTITION_WORK
            if work + page.looked - yielded_at >= SLICE:
                yielded_at, work = page.looked, 0
                await asyncio.sleep(0)
        self._looked.add(page.looked)

    # -- scans -------------------------------------------------------------------------------

    def _scanner(self, message: ScanEntries, page: _Page) -> Lister:
        name, prefix = message.map, message.prefix
        pattern = message.match
        wanted = _matching(pattern) if pattern else _everything

        def keys_after(replica: PartitionReplica, after: bytes) -> Iterator[bytes] | None:
            return self._in_order(replica, name, after, prefix)

        walk = self._walker(name, page, keys_after, wanted)

        async def scan(partition: int, after: bytes) -> bool:
            count = len(self._replication.serve(partition).replica.entries(name))
            if page.keys and page.limit - len(page.keys) < count <= min(SMALL, page.limit):
                return False  # The whole partition fits into the next page.
            return await walk(partition, after)

        return scan

    def _walker(
        self,
        name: str,
        page: _Page,
        keys_after: Callable[[PartitionReplica, bytes], Iterator[bytes] | None],
        wanted: Callable[[bytes, Entry], bool],
    ) -> Lister:
        """Return a `Lister` over `keys_after`, which returns None while it is still sorting or indexing."""

        async def walk(partition: int, after: bytes) -> bool:
            while True:
                replica = self._replication.serve(partition).replica
                if not replica.entries(name):
                    return True
                keys = keys_after(replica, after)
                if keys is not None:
                    is_end = page.take(keys, replica, name, self._clock.monotonic(), wanted)
                    after = page.after
                    if is_end:
                        return True
                    if page.is_full:
                        page.halfway = partition
                        return False
                await asyncio.sleep(0)

        return walk

    def _in_order(
        self, replica: PartitionReplica, name: str, after: bytes, prefix: bytes
    ) -> Iterator[bytes] | None:
        """Return the sorted keys after `after`, or sort another slice and return None."""
        entries, now = replica.entries(name), self._clock.monotonic()
        order = replica.view(name, KeyOrder)
        if order is None:
            if len(entries) <= SMALL:
                starts = key_starts(prefix)
                return iter(sorted(k for k in entries if k > after and k.startswith(starts)))
            order = KeyOrder(entries, now)
            replica.attach(name, order)
        order.idle_at = now + ORDER_IDLE
        if order.is_complete:
            return order.after(after, prefix)
        size, count = order.size_bytes, order.sorted_count
        order.grow()
        replica.count_view(order.size_bytes - size)
        self._sorted.add(order.sorted_count - count)
        return None

    # -- queries -----------------------------------------------------------------------------

    def _finder(self, name: str, conditions: list[Condition], page: _Page) -> Lister:
        if not conditions:
            raise RemoteProtocolError("a query without a condition")

        def holds(_: bytes, entry: Entry) -> bool:
            value = decoded(entry)
            return all(condition.holds(value) for condition in conditions)

        def keys_after(replica: PartitionReplica, after: bytes) -> Iterator[bytes] | None:
            index = self._index(replica, name, conditions)
            return None if index is None else index.find(conditions, after)

        return self._walker(name, page, keys_after, holds)

    def _index(
        self, replica: PartitionReplica, name: str, conditions: list[Condition]
    ) -> MapIndex | None:
        """Return a map's indexes if they cover `conditions`, or index another slice and return None."""
        now = self._clock.monotonic()
        index = replica.view(name, MapIndex)
        if index is None:
            index = MapIndex(replica.entries(name), now)
            replica.attach(name, index)
        index.idle_at = now + INDEX_IDLE
        size = index.size_bytes
        is_complete = index.grow([condition.path for condition in conditions])
        replica.count_view(index.size_bytes - size)
        if not is_complete:
            self._indexed.add()
        return index if is_complete else None


def _everything(_: bytes, entry: Entry) -> bool:
    return True


def _matching(pattern: str) -> Callable[[bytes, Entry], bool]:
    try:
        matches = key_matcher(check_pattern(pattern))
    except ConfigError as error:
        raise RemoteProtocolError(str(error)) from error
    return lambda key, _: matches(key)
