"""The few steps in which redis-py's blocking and async clients differ, behind one interface.

`Blocking` never suspends, so `drive` can run its callers. Neither client repeats a command.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from ssl import SSLContext
from typing import Any, Final, TypeVar

import redis
import redis.asyncio

from cache.backends.redis.target import RedisTarget, ServerAddress
from cache.runtime.asyncio_cleanup import time_limit

T = TypeVar("T")

Pool = Any  # Any: redis-py's two families of classes have no common base
Connection = Any

CLOSE_TIMEOUT: Final = 1.0
"""Seconds for a pool to close. A silent server never confirms the end of TLS."""


def seconds_until(deadline: float) -> float:
    """Return the seconds until an instant of `time.monotonic`, or 0 after it."""
    return max(0.0, deadline - time.monotonic())


class Blocking:
    """The client of all threads."""

    semaphore = threading.Semaphore

    def pool(
        self, place: ServerAddress, target: RedisTarget, timeout: float | None, **arguments: Any
    ) -> Pool:
        """Return an empty pool. `timeout` limits each wait of its sockets."""
        return _pool(redis, place, target, timeout, arguments)

    def until(self, deadline: float) -> AbstractAsyncContextManager[object]:
        """Return a block that raises `TimeoutError` at the deadline. Here, each wait has its own limit."""
        return nullcontext()

    async def acquire(self, semaphore: Any, deadline: float) -> bool:
        """Acquire a `semaphore`, or return False at the deadline."""
        return bool(semaphore.acquire(timeout=seconds_until(deadline)))

    async def finish(self, result: Any) -> Any:
        """Return the outcome of a method of a pool or a connection."""
        return result

    async def read(self, connection: Connection, deadline: float) -> Any:
        """Return the next response."""
        if not connection.can_read(seconds_until(deadline)):
            raise TimeoutError
        return connection.read_response(disconnect_on_error=False)

    async def abort(self, connection: Connection) -> None:
        """Close a connection without waiting."""
        connection.disconnect()

    async def gather(self, steps: Sequence[Coroutine[Any, Any, T]]) -> list[T]:
        """Return the results of coroutines, which overlap if the client allows it."""
        try:
            return [await step for step in steps]
        finally:
            for step in steps:
                step.close()

    async def close(self, pool: Pool) -> None:
        """Close the connections of a pool."""
        pool.disconnect()


class Async:
    """The client of one event loop. `Blocking` describes the methods."""

    # ruff: noqa: D102

    semaphore = asyncio.Semaphore

    def pool(
        self, place: ServerAddress, target: RedisTarget, timeout: float, **arguments: Any
    ) -> Pool:
        if target.own_trust is not None:
            arguments |= {"connection_class": _OwnTrust, "context": target.own_trust}
        return _pool(redis.asyncio, place, target, None, arguments)

    def until(self, deadline: float) -> AbstractAsyncContextManager[object]:
        return time_limit(seconds_until(deadline))

    async def acquire(self, semaphore: Any, deadline: float) -> bool:
        with suppress(TimeoutError):
            async with self.until(deadline) if semaphore.locked() else nullcontext():
                return bool(await semaphore.acquire())
        return False

    async def finish(self, result: Any) -> Any:
        return await result

    async def read(self, connection: Connection, deadline: float) -> Any:
        return await connection.read_response(disconnect_on_error=False)

    async def abort(self, connection: Connection) -> None:
        await connection.disconnect(nowait=True)

    async def gather(self, steps: Sequence[Coroutine[Any, Any, T]]) -> list[T]:
        return [await steps[0]] if len(steps) == 1 else await asyncio.gather(*steps)

    async def close(self, pool: Pool) -> None:
        with suppress(redis.RedisError, OSError):
            async with time_limit(CLOSE_TIMEOUT):
                await pool.disconnect()


Client = Blocking | Async


class _OwnTrust(redis.asyncio.SSLConnection):
    """A connection with a given TLS context. The blocking client has no public way to take one."""

    def __init__(self, *, context: SSLContext, **arguments: Any) -> None:
        super().__init__(**arguments)
        self.ssl_context.context = context


def _pool(
    family: Any,
    place: ServerAddress,
    target: RedisTarget,
    timeout: float | None,
    arguments: dict[str, Any],
) -> Pool:
    own: dict[str, Any] = {"host": place.host, "port": place.port}
    if place.port is None:
        own = {"connection_class": family.UnixDomainSocketConnection, "path": place.host}
    elif target.tls is not None:
        own |= {"connection_class": family.SSLConnection, **target.tls}
    return family.ConnectionPool(
        max_connections=2**31,  # `Server` limits them, and waits only until a call's deadline.
        protocol=2,
        socket_timeout=timeout,
        socket_connect_timeout=timeout,
        **(own | arguments),
    )
