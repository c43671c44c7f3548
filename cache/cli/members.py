"""Reaches all members of a cluster as a client, for the commands that describe it."""

from __future__ import annotations

from typing import Any, Literal

from cache.cli.options import Target
from cache.cluster.client.client import ClusterClient
from cache.cluster.config import TlsConfig
from cache.cluster.ids import Address
from cache.cluster.monitoring.observer import ASK_TIMEOUT, Observer

# Any: MessagePack values, in this whole module.


class Members:
    """Reaches the members of a cluster: the one at `target.at`, or the current workers of an application."""

    def __init__(self, target: Target, *, timeout: float = ASK_TIMEOUT) -> None:
        self._target = target
        self._timeout = timeout
        self._secret = target.secret
        self._client: ClusterClient | None = None
        self.observer = Observer(self._ask, self._seeds)

    def _seeds(self) -> list[Address]:
        found, secret = self._target.find()
        self._secret = secret or self._secret
        return list(map(Address, found))

    async def _connected(self) -> ClusterClient:
        old = self._client
        if old is not None and old.config.secret == self._secret:
            return old
        files: Any = self._target.tls
        client = self._client = ClusterClient(
            [self._target.at],
            cluster_name=self._target.cluster_name,
            secret=self._secret,
            tls=files and TlsConfig(**files),
        )
        if old is not None:
            await old.close()
        return client

    async def _ask(self, address: Address, what: str) -> Any:
        client = await self._connected()
        return await client.member(address, timeout=self._timeout).inspect(what)

    async def review(self, action: Literal["pending", "approve", "reject"], name: str) -> Any:
        """List or decide requests to join."""
        await self.observer.view()
        member = (await self._connected()).member(self.observer.seed, timeout=self._target.timeout)
        return await member.review_joins(action, name)

    async def close(self) -> None:
        """Close the connections."""
        if self._client is not None:
            await self._client.close()
