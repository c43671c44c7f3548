"""`Target` describes the servers of a cache. `LoopState` holds its resources on one event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from cache.adapters.connection import Access, Place
from cache.adapters.routing import Router
from cache.cluster.scope import Scope
from cache.errors import ConfigError
from cache.flights import SingleFlight

OPERATION_TIMEOUT: Final = 5.0
RELEASE_TIMEOUT: Final = 1.0
"""Seconds that `close` waits for the release of leases. Other processes would wait until those expire."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """Server addresses and connection settings. `cache.open` builds them from a URL.

    Raises:
        ConfigError: a field has an invalid value.
    """

    places: tuple[Place, ...]
    """One server, or some servers of a cluster."""
    is_cluster: bool = False
    access: Access = field(default_factory=Access)
    operation_timeout: float = OPERATION_TIMEOUT
    """Seconds allowed for each request, including connecting and retries."""

    def __post_init__(self) -> None:
        if not self.operation_timeout > 0:
            raise ConfigError(f"operation_timeout={self.operation_timeout!r}: must be above 0 s")
        for name in ("connections_max", "in_flight_max"):
            value = getattr(self.access, name)
            if isinstance(value, bool) or not isinstance(value, int) or value < 1:
                raise ConfigError(f"{name}={value!r}: must be 1 or more")

    def __str__(self) -> str:
        return ",".join(map(str, self.places))


class LoopState(Scope):
    """The connections, loads and tasks of a cache on one event loop."""

    def __init__(self, name: str, make_router: Callable[[], Router]) -> None:
        super().__init__(name)
        self.loop = asyncio.get_running_loop()
        self.flights: SingleFlight[Any] = SingleFlight()  # Any: values of the cache
        self.router = make_router()
        self.is_begun = False
        self.beginning = asyncio.Lock()  # Only one caller sends the initial INFO requests.
        self.waiter_count = 0  # Callers that hold `beginning` or wait for it.
        self._releases: set[asyncio.Task[None]] = set()
        self.spawn(self._live(), name="life")

    def release_soon(self, release: Coroutine[Any, Any, None]) -> None:
        """Release a lease in the background. After `close`, the lease expires instead."""
        with suppress(RuntimeError):
            task = self.spawn(release, name="load.end")
            self._releases.add(task)
            task.add_done_callback(self._releases.discard)

    async def close(self) -> None:
        """Cancel the loads, release their leases, and close the connections. Idempotent."""
        try:
            await self.flights.close()
            if self._releases:
                await asyncio.wait(self._releases, timeout=RELEASE_TIMEOUT)
        finally:
            await super().close()

    async def _live(self) -> None:
        """Close the connections when the scope closes, or when the loop ends without `close`."""
        try:
            await self.loop.create_future()
        finally:
            self.router.close()
