"""Keeps a key's unconfirmed write or load from delaying the unrelated reads that share its request.

A caller gathers concurrent reads into one `GetMany`, whose response waits for the slowest key. If only some
keys still wait after `GATHERED_WAIT`, the owner names them, and the caller resends the two groups apart.
Resending each key alone would bypass the limits on large replies and on concurrent loads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Container
from functools import partial
from typing import Final

from cache.asyncio_cleanup import time_limit
from cache.cluster.maps.messages import Delayed, GetMany
from cache.cluster.owner.committed import places_of
from cache.cluster.owner.replies import Handler, ReplyOrAwaitable, closing_with
from cache.cluster.replication.service import ReplicationService
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.registry import Reply

GATHERED_WAIT: Final = 0.1
"""Seconds after which a batch is split. A healthy backup confirms a write much sooner."""


class GatheredReads:
    """Wraps the handler of `GetMany` so that it splits a batch in which only some keys wait.

    Args:
        reading: the names of the maps that load absent keys from a store.
    """

    def __init__(self, replication: ReplicationService, reading: Container[str]) -> None:
        self._replication = replication
        self._reading = reading

    def wrap(self, handlers: dict[type, Handler]) -> None:
        """Wrap the handler in place, unless a read quorum makes every key wait for the backups."""
        if self._replication.config.read_quorum == 1:
            handlers[GetMany] = partial(self._handle, handlers[GetMany])

    def _handle(self, handler: Handler, message: GetMany, peer: Peer | None) -> ReplyOrAwaitable:
        response = handler(message, peer)
        if message.may_split and isinstance(response, Awaitable):
            return closing_with(self._wait_or_split(message, response), response)
        return response

    async def _wait_or_split(self, message: GetMany, response: Awaitable[Reply]) -> Reply:
        loop = asyncio.get_running_loop()
        delayed: list[int] = []

        def split() -> None:
            delayed.extend(self._waiting(message))
            if 0 < len(delayed) < len(message.keys):
                # A store's running query continues for the next request.
                limit.reschedule(loop.time())

        timer = loop.call_later(GATHERED_WAIT, split)
        try:
            async with time_limit(None) as limit:
                return await response
        except TimeoutError:
            if not limit.expired():
                raise
            return Delayed(delayed)
        finally:
            timer.cancel()

    def _waiting(self, message: GetMany) -> list[int]:
        """Return the indexes of the keys that have an unconfirmed write, or need a load."""
        name, owned = message.map, self._replication.owned
        now = self._replication.clock.monotonic()
        return [
            index
            for index, (partition, key) in enumerate(places_of(message))
            if (ownership := owned.get(partition)) is not None
            if ownership.last_write(name, key)
            or (name in self._reading and ownership.replica.peek(name, key, now) is None)
        ]
