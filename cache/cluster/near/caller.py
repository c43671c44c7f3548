"""The caller's side of the near cache: fetches entries, and polls the journals of their owners.

One poll is pending for each owner with entries here. `entries.py` decides whether an entry is fresh enough.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from cache.cluster.near.entries import MapEntries, NearEntries, Source
from cache.cluster.near.messages import GetNear, NearChanges, NearPoll, NearValue
from cache.cluster.near.settings import NearCache
from cache.cluster.partitions.table import Table
from cache.cluster.routing.access import NearReads
from cache.cluster.routing.batches import Batches
from cache.cluster.routing.columns import Columns, Fetched
from cache.cluster.routing.router import Router
from cache.cluster.scope import Scope
from cache.errors import CacheError, ConfigError
from cache.keys import K
from cache.metrics import Metrics

POLLS_PER_BOUND: Final = 3
"""Entries stay readable while responses are delayed by less than two thirds of the staleness bound."""

RESPONSE_TIMEOUT: Final = 1.0
"""Seconds a poll may take beyond its holding time, before it is retried."""

RETRY_INTERVAL: Final = 0.2
"""Maximum seconds before an unresponsive owner is polled again."""


class NearReader:
    """Manages the near caches of one member or client."""

    def __init__(self, router: Router, scope: Scope, metrics: Metrics) -> None:
        self.entries = NearEntries()
        self._router = router
        self._site = router.site
        self._clock = router.clock
        self._scope = scope
        self._closed = False
        self._site.on_table(self._on_table)
        for name in self.entries.totals():
            metrics.gauge(f"near.{name}", partial(self._total, name))

    def open(self, map_name: str, settings: NearCache) -> NearMap:
        """Return the near cache for a handle of a map.

        Raises:
            ConfigError: the map has a near cache with other settings, or `read_quorum` is above 1.
        """
        if self._router.config.read_quorum > 1:
            raise ConfigError("near_cache needs read_quorum=1, because it reads only the owner")
        entries = self.entries.open(map_name, settings)
        if entries.settings != settings:
            raise ConfigError(
                f"near_cache={settings}: map {map_name!r} has {entries.settings} on this node; "
                "handles of one map share their near cache and need equal settings"
            )
        self._router.on_write = self.entries.outdate
        return NearMap(map_name, self._router, self.entries, partial(self.fetch, map_name, entries))

    def _total(self, name: str) -> float:
        return self.entries.totals()[name]

    def close(self) -> None:
        """Remove all entries and stop caching."""
        self._closed = True
        self.entries.clear()

    async def fetch(
        self,
        map_name: str,
        entries: MapEntries,
        partition: int,
        key: bytes,
        deadline: float | None = None,
    ) -> bytes | None:
        """Read a key from its owner and cache the value."""
        fill = entries.begin(key)
        try:
            request = GetNear(map_name, partition, key)
            reply, owner, sent_at = await self._router.read_on_owner(partition, request, deadline)
        finally:
            entries.end(key, fill)
        assert isinstance(reply, NearValue)
        is_present_owner = owner == self._router.owner(partition)
        if owner != self._site.member and is_present_owner and not self._closed:
            source = self.entries.install(
                entries,
                key,
                fill,
                reply,
                partition=partition,
                owner=owner,
                sent_at=sent_at,
                now=self._clock.monotonic(),
            )
            if source is not None:
                self._scope.spawn(self._watch(source), name="near.watch")
        return reply.value

    async def _watch(self, source: Source) -> None:
        """Poll an owner's journal while the near cache has entries from that owner."""
        while source.entry_count and self.entries.sources.get(source.owner) is source:
            wait = self.entries.bound / POLLS_PER_BOUND
            address = self._site.address_of(source.owner)
            if address is None:
                break  # It left the table, and its partitions have other owners.
            poll = NearPoll(source.journal, source.sequence, wait)
            sent_at = self._clock.monotonic()
            try:
                news = await self._site.rpc.call(address, poll, timeout=wait + RESPONSE_TIMEOUT)
            except CacheError:
                await asyncio.sleep(min(wait, RETRY_INTERVAL))
                continue
            assert isinstance(news, NearChanges)
            self.entries.follow(source, news, sent_at=sent_at, now=self._clock.monotonic())
        if self.entries.sources.get(source.owner) is source:
            self.entries.remove_source(source.owner)

    def _on_table(self, old: Table, new: Table) -> None:
        pairs = enumerate(zip(old.owners, new.owners, strict=False))
        self.entries.leave([partition for partition, (before, now) in pairs if before != now])


class NearMap(NearReads):
    """Reads the remote keys of one map through its near cache."""

    def __init__(
        self,
        name: str,
        router: Router,
        all_entries: NearEntries,
        fetch: Callable[[int, bytes, float | None], Awaitable[bytes | None]],
    ) -> None:
        self._router = router
        self._batches = Batches(name, router)
        self._all_entries = all_entries
        self._entries = all_entries.maps[name]
        self.get = self._entries.get
        self.peek = self._entries.peek
        self.fetch = fetch

    async def get_many(self, columns: Columns[K], share: float) -> Fetched[K]:
        """Return cached values that are fresh enough, and read the other keys from their owners.

        Fetched values are not cached. Their old entries are removed, so that no later read goes back in time.
        """
        now, serving = self._router.clock.monotonic(), self._router.site.serving
        found: dict[K, bytes | None] = {}
        for key, (encoded, partition) in columns.places().items():
            if (
                serving[partition] is None
                and (entry := self._entries.get(encoded, now)) is not None
            ):
                found[key] = entry
        missing = columns.at([place for place, key in enumerate(columns.keys) if key not in found])
        keys, values = await self._batches.get(missing, share)
        for encoded in missing.encoded:
            self._entries.drop(encoded)
        return [*found, *keys], [*found.values(), *values]

    def readings(self) -> dict[str, int]:
        """Return the near cache fields of `MapStats`."""
        entries = self._entries
        return {
            "near_hits": entries.hits,
            "near_misses": entries.misses,
            "near_unverified": entries.unverified,
            "near_invalidations": entries.invalidations,
            "near_overtaken": entries.overtaken,
            "near_entries": entries.count,
            "near_bytes": entries.size_bytes,
            "near_gaps": self._all_entries.gaps,
        }
