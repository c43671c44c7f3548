"""`ClusterHandle`: a map whose keys are spread over the members of a cluster."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import asdict
from functools import partial
from typing import Any, cast

from cache.backends.maps import Maps, check_map_name
from cache.cluster.client.backend import ClusterBackend
from cache.cluster.client.forwarding import RemoteDatabase, execute
from cache.cluster.client.member_backend import MemberBackend
from cache.cluster.client.near_reader import NearReader
from cache.cluster.client.near_settings import MapStats, NearCache
from cache.cluster.ids import MemberId
from cache.errors import CacheError, ConfigError
from cache.features.backend import Backend, KeyReader
from cache.features.handle import Handle
from cache.features.loads.results import Source
from cache.features.lockstep import Steps, in_lockstep
from cache.features.topics.plain import TopicCounts
from cache.store.addresses import At, partition_of
from cache.store.operation import Operation, R
from cache.store.rows import Totals
from cache.values.serializers import Serializer


class ClusterMaps(Maps):
    """The application's side of a `ClusterBackend`."""

    def handle(
        self, name: str, *, serializer: Serializer | None = None, near_cache: Any = None
    ) -> ClusterHandle:
        """Return a new handle of a map, or raise `ConfigError`."""
        limit = self.config.limits.key_bytes_max
        handle = ClusterHandle(self.backend, name, serializer, near_cache, key_bytes_max=limit)
        handle.attach(self)
        return handle


class ClusterHandle(Handle):
    """A process that lacks the map's store or a processor has a member run that code."""

    values_at_once = 64
    _cluster: ClusterBackend
    _near: NearReader | None = None

    def __init__(
        self,
        backend: Backend,
        name: str,
        serializer: Serializer | None,
        near_cache: NearCache | None,
        *,
        key_bytes_max: int,
    ) -> None:
        if near_cache is not None and not isinstance(near_cache, NearCache):
            raise ConfigError(f"near_cache={near_cache!r}: must be a NearCache")
        name = check_map_name(name)
        super().__init__(backend, name, serializer=serializer, key_bytes_max=key_bytes_max)
        self.may_have_database = True
        self._near_cache = near_cache

    def attach(self, maps: Maps) -> None:
        """Use the databases, the processors and the routes of `maps` from now on."""
        self._cluster = cluster = cast(ClusterBackend, maps.backend)
        self.runs_in_any_thread = not isinstance(cluster, MemberBackend)
        self.processors = maps.processors
        self.own_database = database = maps.databases.get(self.name)
        self.edit = partial(_edit, cluster) if database is None else database.edit_one
        if (settings := self._near_cache) is None:
            return
        if (own := cluster.copies) is not None:  # The processes of a member have copies anyway.
            own.bytes_max = max(own.bytes_max, settings.max_bytes)
        else:
            copies = cluster.near.of(self.name, settings)
            self.reader = self._near = NearReader(cluster, copies, copies.bound)

    def reader_within(self, max_staleness: float) -> KeyReader:
        """Return a reader with a tighter bound than that of a client's near cache."""
        if self._near is None:
            return self.reader
        return NearReader(self._cluster, self._near.copies, max_staleness)

    @property
    def database(self) -> Source | None:
        """This process's store for the map, or else a member's."""
        return self.own_database or _remote_database(self._cluster, self.name)

    async def find_database(self) -> Source | None:
        """Return `database`, once this process has the routes."""
        await self._cluster.learn_routes()
        return self.database

    @property
    def loads_rows(self) -> bool:
        """Also True without routes, because a worker can read its host's store before it has them."""
        routes = self._cluster.routes
        return routes is None or (bool(routes.stores or self.own_database) and super().loads_rows)

    async def execute_elsewhere(
        self, at: At, function: str, arguments: Sequence[object], ttl: float | None
    ) -> object:
        """Have the key's owner run a processor."""
        return await execute(self._cluster, at, function, arguments, ttl)

    async def run_together(self, calls: Iterable[Steps]) -> None:
        """Run the calls of a `Pipeline`. Those that may wait for a database must not hold up each other."""
        try:
            is_plain = await self.find_database() is None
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
        """Return the counts of this handle and of the map's copies, and this member's part of the map."""
        near, size = dict[str, int](), (0, 0)
        if self._near is not None:
            near = {**self._near.copies.counts, "gaps": self._cluster.near.gaps}
            size = self._near.copies.size()
        elif (copies := self._cluster.copies) is not None:
            near = {"hits": self.hits + self.misses - self.fetched, "misses": self.fetched}
            size = copies.size(self.name)
        near["entries"], near["bytes"] = size
        return MapStats(**asdict(super().stats()), **{f"near_{name}": near[name] for name in near})

    def partition_of(self, at: At) -> int:
        """Return the partition of a key."""
        routes = self._cluster.routes
        count = self._cluster.config.partition_count if routes is None else len(routes.owners)
        return partition_of(at[2], count)

    def owner_of(self, at: At) -> MemberId | None:
        """Return the member that owns a key, as far as this process knows."""
        address, routes = self._cluster.owner_of(at), self._cluster.routes
        members: Any = routes.members.items() if routes else ()  # Any: pairs
        return next((member for member, one in members if one == address), None)

    def totals(self) -> Totals:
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
