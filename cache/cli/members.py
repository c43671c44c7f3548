"""The connections of a command to the members of a cluster."""

from __future__ import annotations

from typing import Any, Final, Literal

from cache.cli.options import Target
from cache.cli.visit import Visit
from cache.cluster.client.client import ClusterClient
from cache.cluster.client.member import RemoteMember
from cache.cluster.config import TlsConfig
from cache.cluster.ids import Address
from cache.cluster.monitoring.host_reports import ADDRESS as STORE
from cache.cluster.monitoring.observer import Observer
from cache.errors import ClosedError, IndeterminateError, JoinRefusedError, UnavailableError

# Any: MessagePack values, in this whole module.

MEMBER_TIMEOUT: Final = 3.0
"""Longest wait in seconds for one of several members, so that a frozen one does not delay the output."""

NO_RESPONSE: Final = (UnavailableError, IndeterminateError, JoinRefusedError)
"""The errors of a member that is absent, does not respond, or belongs to another cluster."""


class Members:
    """Reaches the member at `target.at`, or an application: its workers with `peers`, or else its store."""

    def __init__(self, target: Target, *, member_timeout: float = MEMBER_TIMEOUT) -> None:
        self._target = target
        self._member_timeout = min(member_timeout, target.timeout)
        self._secret = target.secret
        self._client: ClusterClient | None = None
        self._visit: Visit | None = None
        self.observer = Observer(self.inspect, self._seeds)

    async def first(self) -> RemoteMember | Visit:
        """Return the first member that responds.

        Raises:
            CacheError: the error of the last member: one of `NO_RESPONSE`, or `ClosedError` if it is starting
                or stopping.
        """
        problem: Exception = UnavailableError("no worker has joined")
        seeds, timeout = self._seeds(), self._target.timeout
        for address in seeds:
            member = await self._member(
                address, timeout if address == seeds[-1] else self._member_timeout
            )
            try:
                await member.inspect("status")
            except (*NO_RESPONSE, ClosedError) as error:
                problem = error
            else:
                return await self._member(address, timeout)
        raise problem

    async def review(self, action: Literal["pending", "approve", "reject"], name: str) -> Any:
        """List or decide requests to join, at any member that the observer knows."""
        await self.observer.view()
        member = await self._member(self.observer.seed, self._target.timeout)
        return await member.review_joins(action, name)

    async def close(self) -> None:
        """Close the connections."""
        if self._client is not None:
            await self._client.close()

    def _seeds(self) -> list[Address]:
        found, secret = self._target.find()
        self._secret = secret or self._secret
        return list(map(Address, found)) or [STORE] * self._target.has_store()

    async def inspect(self, address: Address, what: str) -> Any:
        """Return the report `what` of the member at `address`. Raises `CacheError` if it does not respond."""
        return await (await self._member(address, self._member_timeout)).inspect(what)

    async def _member(self, address: Address, timeout: float) -> RemoteMember | Visit:
        """Return the member at `address`. New workers may have a new secret, which needs a new client."""
        if address == STORE and (app := self._target.app) is not None:
            self._visit = self._visit or Visit(app, self._target.directory, self._target.timeout)
            return self._visit
        old = client = self._client
        if client is None or client.config.secret != self._secret:
            files: Any = self._target.tls
            client = self._client = ClusterClient(
                [address],
                cluster_name=self._target.cluster_name,
                secret=self._secret,
                tls=files and TlsConfig(**files),
            )
            if old is not None:
                await old.close()
        return client.member(address, timeout=timeout)
