"""`DistributedMap`: a map of a cluster."""

from __future__ import annotations

from typing import Any, cast

from cache.backends.maps import Maps
from cache.cluster.calls.backend import ClusterBackend
from cache.cluster.calls.member import MemberBackend
from cache.cluster.ids import MemberId
from cache.cluster.near.settings import NearCache
from cache.durations import DEFAULT
from cache.features.locks import Lock
from cache.features.maps import SharedMap
from cache.interface import V
from cache.keys import Key, Ttl
from cache.serializers import Serializer
from cache.store.addresses import partition_of
from cache.store.rows import Totals

DistributedLock = Lock
"""The lock of a key of a `DistributedMap`."""


class DistributedMap(SharedMap[V]):
    """A map whose keys are spread over the members of a cluster. `Node.map` and clients return it.

    It has all methods of `Cache`. A read returns every acknowledged write, and a write is acknowledged once
    all replicas that are in sync have it.
    """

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
