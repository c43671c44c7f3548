"""`DistributedMap`: a map of a cluster."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict
from functools import partial
from typing import Any, cast

from cache.api import V
from cache.backends.maps import Maps
from cache.cluster.calls.backend import ClusterBackend
from cache.cluster.calls.member import MemberBackend
from cache.cluster.errands.asking import RemoteDatabase, execute
from cache.cluster.ids import MemberId
from cache.cluster.near.reader import NearReader
from cache.cluster.near.settings import MapStats, NearCache
from cache.errors import CacheError, ConfigError
from cache.features.loads.loader import Source
from cache.features.locks import Lock
from cache.features.lockstep import Steps, in_lockstep
from cache.features.maps import SharedMap
from cache.features.topics.plain import TopicCounts
from cache.store.addresses import partition_of
from cache.store.operation import Operation, R
from cache.store.rows import Totals
from cache.values.durations import DEFAULT
from cache.values.entries import UNKNOWN
from cache.values.keys import Key, Ttl
from cache.values.serializers import Serializer

DistributedLock = Lock
"""The lock of a key of a `DistributedMap`."""


class DistributedMap(SharedMap[V]):
    """A map whose keys are spread over the members of a cluster. `Node.map` and clients return it.

    It has all methods of `Cache`. A read returns every acknowledged write, and a write is acknowledged once
    all replicas that are in sync have it. A process that lacks the map's store or a processor has a member
    run that code.
    """

    _values_at_once = 64

    def __init__(
        self,
        maps: Maps,
        name: str,
        *,
        ttl: Ttl = DEFAULT,
        serializer: Serializer | None = None,
        near_cache: NearCache | None = None,
    ) -> None:
        self._cluster = cast(ClusterBackend, maps.backend)
        self._runs_in_any_thread = not isinstance(self._cluster, MemberBackend)
        super().__init__(maps.backend, **maps.settings_of(name), ttl=ttl, serializer=serializer)
        self._near: NearReader | None = None
        if near_cache is not None:
            copies = self._cluster.near.of(self.name, near_cache)
            self._reader = self._near = NearReader(self._cluster, copies, copies.bound)
        if self._own_database is None:
            self._edit = partial(_edit, self._cluster)

    @property
    def _database(self) -> Source | None:
        return self._own_database or _remote_database(self._cluster, self.name)

    async def _find_database(self) -> Source | None:
        await self._cluster.learn_routes()
        return self._database

    @property
    def _loads_rows(self) -> bool:
        """Also True without routes, because a worker can read its host's store before it has them."""
        return self._cluster.routes is None or super()._loads_rows

    async def get(  # Any: a value of the map
        self, key: Key, default: Any = None, *, max_staleness: float | None = None
    ) -> Any:
        """Return the value of `key`, or `default`.

        Args:
            key: the key.
            default: the result if it is absent.
            max_staleness: seconds by which this read may lag behind the owner. It can only tighten the bound
                of a near cache, and 0 always reads the owner.
        """
        if max_staleness is not None:
            if not max_staleness >= 0:
                raise ConfigError(f"max_staleness={max_staleness!r}: must be 0 seconds or more")
            if self._near is not None:
                reader = NearReader(self._cluster, self._near.copies, max_staleness)
                if (encoded := reader.peek(self.name, key)) is UNKNOWN:
                    (encoded,) = await reader.fetch(self.name, [key])
                return self._counted(await self._row(key) if encoded is None else encoded, default)
        value = self.read_here(key, default)
        return await self._get_elsewhere(key, default) if value is UNKNOWN else value

    async def execute(self, key: Key, function: str, *arguments: Any) -> Any:
        """Run a processor on `key`: in this process if it is registered here, and otherwise at the owner."""
        # Any: MessagePack values.
        if isinstance(function, str) and function not in self._processors.functions:
            return await execute(
                self._cluster, self._at(key), function, arguments, self._default_ttl
            )
        return await super().execute(key, function, *arguments)

    async def _run_together(self, calls: Iterable[Steps]) -> None:
        """Run the calls of a `Pipeline`. Those that may wait for a database must not hold up each other."""
        try:
            is_plain = await self._find_database() is None
        except CacheError:  # Each call gets its own error.
            is_plain = True
        for some in [calls] if is_plain else ([one] for one in calls):
            await in_lockstep(self._cluster, some)

    def topic_counts(self) -> TopicCounts:
        """Return the numbers of subscribers. A member learns of those of other processes after a moment."""
        if isinstance(self._cluster, MemberBackend):
            return self._cluster.known_counts.get()
        return super().topic_counts()

    def stats(self) -> MapStats:
        """Return the counts of this handle and its near cache, and this member's part of the map."""
        near = self._near.copies.counts() if self._near else {}
        return MapStats(**asdict(super().stats()), **{f"near_{name}": near[name] for name in near})

    def partition_of(self, key: Key) -> int:
        """Return the partition of a key."""
        routes = self._cluster.routes
        count = self._cluster.config.partition_count if routes is None else len(routes.owners)
        return partition_of(self._at(key)[2], count)

    def owner_of(self, key: Key) -> MemberId | None:
        """Return the member that owns a key, as far as this process knows."""
        address, routes = self._cluster.owner_of(self._at(key)), self._cluster.routes
        members: Any = routes.members.items() if routes else ()  # Any: pairs
        return next((member for member, at in members if at == address), None)

    def _totals_now(self) -> Totals:
        """Return the part of the map in this process's store, because `stats` cannot wait for others."""
        return self._cluster.totals_here(self.name)


def _remote_database(backend: ClusterBackend, name: str) -> RemoteDatabase | None:
    routes = backend.routes
    return RemoteDatabase(backend, name) if routes is not None and name in routes.stores else None


async def _edit(backend: ClusterBackend, operation: Operation[R]) -> R:
    """Run an edit for a process without the map's store."""
    if backend.routes is None:
        await backend.learn_routes()
    if (database := _remote_database(backend, operation.at[0])) is None:
        try:
            return await backend.run(operation)
        except (
            ConfigError
        ):  # The map writes to a database. A member with its store may have joined.
            await backend.learn_routes(anew=True)
            if (database := _remote_database(backend, operation.at[0])) is None:
                raise
    return await database.edit_one(operation)
