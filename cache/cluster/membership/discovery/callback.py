"""Peers from the application itself: its own service registry, a cloud's API, a table in a database."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from cache.cluster.config.discovery import Discovery, Presence, checked
from cache.cluster.ids import Address
from cache.errors import require


@dataclass(frozen=True, slots=True)
class PeersFunction(Discovery, Presence):
    """Addresses that an async function returns."""

    function: Callable[[], Awaitable[Sequence[str]]]
    """Called at the start and then every `gossip.rejoin_interval`, with a timeout of 5 seconds. If it raises,
    the node logs the error and uses the previous result while that is fresh.
    """

    def __post_init__(self) -> None:
        rule = "must be an async function"
        require(callable(self.function), "PeersFunction function", self.function, rule)

    def presence(self) -> Presence:
        """Return this object, which has no per-node state."""
        return self

    async def find(self) -> Sequence[Address]:
        """Call the function.

        Raises:
            ConfigError: the result is not a list of addresses.
        """
        return checked("PeersFunction", await self.function())
