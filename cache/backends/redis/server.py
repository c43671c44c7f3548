"""`RedisServer` sends commands over a pool of redis-py's connections, and knows whether they were sent.

It uses the pool and not the `Redis` class on top of it, whose errors do not show that. An error while the
pool supplies a connection means "not applied". A later one means "maybe".
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any

from redis.exceptions import RedisError
from redis.exceptions import TimeoutError as SocketTimeoutError

from cache.backends.redis.clients import Async, Client, Connection
from cache.backends.redis.failures import failure_of, is_refusal, kind_of
from cache.backends.redis.sharing import SharedTrips
from cache.backends.redis.target import RedisTarget, ServerAddress
from cache.errors import (
    CacheError,
    ConnectionLostError,
    OperationTimeoutError,
    OverloadedError,
    UnavailableError,
)

Word = bytes | str | int
Command = tuple[Word, ...]
Reply = Any  # Any: RESP has texts, numbers, lists, nothing, and errors as values


class RedisServer:
    """One server and the connections to it. A round trip has a connection to itself.

    Args:
        client: makes the pool, and waits for it.
        place: the server's address.
        target: the limits and the TLS settings.
        login: see `RedisTarget.login`.
        timeout: the most seconds that a call may have.
    """

    def __init__(
        self,
        client: Client,
        place: ServerAddress,
        target: RedisTarget,
        login: Mapping[str, Any],
        timeout: float,
    ) -> None:
        self.place = place
        self._client = client
        self._pool = client.pool(place, target, timeout, **login)
        self._target = target
        self._call_room = client.semaphore(target.in_flight_max)
        self._room = client.semaphore(target.connections_max)
        self._calls: set[object] = set()
        self._trips = SharedTrips(self._call) if isinstance(client, Async) else None
        self._is_closed = False
        # After a failover behind one name, idle connections still lead to the old server. So a sign of one
        # begins a new era, and each connection of an older era is opened again before its next use.
        self._era = 0
        self._eras: dict[Connection, int] = {}

    async def call(self, commands: Sequence[Command], deadline: float) -> list[Reply]:
        """Send commands once. Return for each its response, the server's refusal, or a `CacheError`."""
        if not await self._client.acquire(self._call_room, deadline):
            return [self._overloaded(f"in_flight_max={self._target.in_flight_max}")] * len(commands)
        try:
            if self._calls and self._trips is not None:
                return await self._trips.call(commands, deadline)
            return await self._call(commands, deadline)
        finally:
            self._call_room.release()

    def _overloaded(self, limit: str) -> OverloadedError:
        return OverloadedError(f"{self.place}: {limit} calls are in flight; nothing sent")

    async def _call(self, commands: Sequence[Command], deadline: float) -> list[Reply]:
        if not await self._client.acquire(self._room, deadline):
            return [self._overloaded(f"connections_max={self._target.connections_max}")] * len(
                commands
            )
        token = object()
        try:
            self._calls.add(token)
            return await self._exchange(commands, deadline)
        finally:
            self._room.release()
            self._calls.discard(token)
            if self._is_closed:
                await self.close()

    async def _exchange(self, commands: Sequence[Command], deadline: float) -> list[Reply]:
        client, era = self._client, self._era
        replies: list[Reply] = []
        connection, is_sent, is_clean = None, False, False
        try:
            async with client.until(deadline):
                self._check_may_send(deadline)
                connection = await client.finish(self._pool.get_connection())
                if self._eras.pop(connection, era) < era:
                    await client.abort(connection)
                    await client.finish(connection.connect())
                packed = connection.pack_commands(commands)
                self._check_may_send(deadline)
                is_sent = True
                await client.finish(connection.send_packed_command(packed))
                while len(replies) < len(commands):
                    try:
                        replies.append(await client.read(connection, deadline))
                    except RedisError as error:
                        if not is_refusal(error):
                            raise
                        replies.append(error.with_traceback(None))
                        if kind_of(error) == "READONLY":
                            self._era = max(self._era, era + 1)
                is_clean = True
        except UnavailableError as error:
            return [error] * len(commands)
        except (RedisError, OSError) as error:
            self._era = max(self._era, era + 1)
            replies += [self._failure(error, is_sent=is_sent)] * (len(commands) - len(replies))
        finally:
            if connection is not None:
                if is_clean:
                    self._eras[connection] = era
                else:  # The next caller must not get a late response.
                    await client.abort(connection)
                await client.finish(self._pool.release(connection))
        return replies

    def _check_may_send(self, deadline: float) -> None:
        if self._is_closed:
            raise UnavailableError(f"{self.place}: its connections were closed; nothing sent")
        if time.monotonic() >= deadline:
            raise UnavailableError(f"{self.place}: no connection in time; nothing sent")

    def _failure(self, error: Exception, *, is_sent: bool) -> CacheError:
        is_late = isinstance(error, TimeoutError | SocketTimeoutError)
        reason = "the server did not respond in time" if is_late else str(error).rstrip(".")
        if is_sent:
            kind = OperationTimeoutError if is_late else ConnectionLostError
            return kind(f"{self.place}: {reason}; the command may have been carried out")
        if is_refusal(error):
            return failure_of(error, str(self.place))
        return UnavailableError(f"{self.place}: cannot connect: {reason}; nothing sent")

    async def close(self) -> None:
        """Refuse new calls, and close the connections once the running calls have ended. Idempotent."""
        self._is_closed = True
        if not self._calls:
            await self._client.close(self._pool)
