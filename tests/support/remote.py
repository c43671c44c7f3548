"""Reaches one member of a cluster, as the command does."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from cache.cluster import ClusterClient, RemoteMember
from cache.cluster.client.remote_member import CALL_TIMEOUT


@asynccontextmanager
async def member_at(
    address: str,
    *,
    timeout: float = CALL_TIMEOUT,
    **settings: Any,  # Any: see `ClusterClient`
) -> AsyncIterator[RemoteMember]:
    """Yield one member, through a client that contacts no other."""
    client = ClusterClient([address], **settings)
    try:
        yield client.member(address, timeout=timeout)
    finally:
        await client.close()
