"""`HostNode`: the `Node` of siblings without `peers`. The host is the only member."""

from __future__ import annotations

from typing import Any, Self

from cache.backends.host import Host
from cache.cluster.config import ClusterConfig
from cache.durations import DEFAULT
from cache.features.maps import SharedMap
from cache.features.processors import Processor
from cache.keys import Ttl
from cache.serializers import Serializer


class HostNode:
    """The maps, topics and consistent structures of one host. Use it as a `Node`."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self.config: ClusterConfig = host.config
        topics = host.map(host.app)
        self.topic, self.topics, self.topic_counts = (
            topics.topic,
            topics.topics,
            topics.topic_counts,
        )

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def start(self) -> None:
        """Open the store now instead of at the first call."""
        await self._host.start()

    async def close(self) -> None:
        """Flush queued writes, and leave the store. Idempotent."""
        await self._host.close()

    async def release(self) -> None:
        """End what this node has begun. The host calls this when it closes."""

    def map(
        self,
        name: str,
        *,
        ttl: Ttl = DEFAULT,
        serializer: Serializer | None = None,
        near_cache: object = None,
    ) -> SharedMap[Any]:  # Any: the caller says what it stores
        """Return a handle of a map; see `Node.map`. `near_cache` has no effect, because reads are local."""
        return self._host.map(name, ttl=ttl, serializer=serializer)

    def register_processor(self, name: str, function: Processor) -> None:
        """Let `execute` in this process run `function`."""
        self._host.processors.register(name, function)
