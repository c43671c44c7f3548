"""`ClientCache`: the cache behind `client://…`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Self

from cache.api import ConnectedCache, V
from cache.cluster.client.client import ClusterClient
from cache.cluster.maps import DistributedMap
from cache.cluster.near.settings import NearCache
from cache.errors import ClosedError
from cache.values.durations import DEFAULT
from cache.values.keys import Ttl
from cache.values.serializers import Serializer


class ClientCache(DistributedMap[V], ConnectedCache[V]):
    """A map of a cluster that this process uses without joining it.

    It connects at its first call, and works from any thread, event loop or forked child.

    Args:
        seeds, settings: see `ClusterClient`.
        name, ttl, serializer, near_cache: see `ClusterCache`.

    Raises:
        ConfigError: a setting is invalid or applies only to members.
    """

    def __init__(
        self,
        seeds: Sequence[str],
        name: str,
        *,
        ttl: Ttl = DEFAULT,
        serializer: Serializer | None = None,
        near_cache: NearCache | None = None,
        **settings: Any,  # Any: see `ClusterClient`
    ) -> None:
        self._client = client = ClusterClient(seeds, **settings)
        self.config = client.config
        super().__init__(client.maps, name, ttl=ttl, serializer=serializer, near_cache=near_cache)

    def __repr__(self) -> str:
        return f"<ClientCache {self.name!r} of {self._backend!r}{' closed' * self._is_closed}>"

    @property
    def _is_closed(self) -> bool:
        return self._client.backend.is_closed

    @property
    def loop(self) -> None:
        """None, because the cache belongs to no event loop."""

    @property
    def client(self) -> ClusterClient:
        """The underlying client.

        Raises:
            ClosedError: the cache was closed.
        """
        if self._is_closed:
            raise ClosedError(f"{self!r}: enter it again with `async with`, or open a new cache")
        return self._client

    async def open(self) -> Self:
        """Connect now instead of at the first call, and return this cache. See `ClusterClient.start`."""
        await self._client.backend.connect(self.config.join_timeout)
        return self

    def _reopen(self) -> None:
        self._client.backend.reopen()

    async def close(self) -> None:
        """Close all connections. Idempotent."""
        await self._client.backend.close()
