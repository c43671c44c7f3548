"""Read-through: a request for an absent key waits until the owner has queried the store."""

from __future__ import annotations

import math
from collections.abc import Awaitable
from functools import partial
from typing import Any, Final

from cache.cluster.config.cluster import OPERATION_TIMEOUT_MAX
from cache.cluster.loads.messages import LOAD_PRESENT, LOAD_YOURS, BeginLoad, LoadTurn
from cache.cluster.maps.messages import (
    Execute,
    Get,
    GetEntry,
    GetMany,
    Many,
    Modification,
    Modify,
    Value,
)
from cache.cluster.near.messages import GetNear
from cache.cluster.owner.committed import once_committed, places_of
from cache.cluster.owner.replies import Handler, ReplyOrAwaitable, confirmed
from cache.cluster.partitions.table import Table
from cache.cluster.replication.service import ReplicationService
from cache.cluster.stores.stores import Stores
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.registry import Reply
from cache.errors import UnavailableError

LOADING: Final = (Get, GetNear, GetEntry, Modify, Execute)
"""Requests that read one key."""


class Loading:
    """Wraps request handlers so that they load absent keys first."""

    def __init__(self, replication: ReplicationService, stores: Stores) -> None:
        self._replication = replication
        self._stores = stores

    def wrap(self, handlers: dict[type, Handler]) -> None:
        """Wrap the reading handlers in place, if any map has a read-through store."""
        if self._stores.reading:
            for kind in LOADING:
                handlers[kind] = partial(self._one, handlers[kind])
            handlers[GetMany] = partial(self._many, handlers[GetMany])
            handlers[BeginLoad] = partial(self._begin, handlers[BeginLoad])

    def _begin(self, handler: Handler, message: BeginLoad, peer: Peer | None) -> ReplyOrAwaitable:
        response = handler(message, peer)
        if message.map not in self._stores.reading:
            return response
        table = self._replication.partitions.table
        if isinstance(response, LoadTurn) and response.turn == LOAD_YOURS:
            return self._checked(message, response, table)
        if message.min_ttl < math.inf:
            return response
        if not isinstance(response, Awaitable):
            response = once_committed(self._replication, message, response)
        return self._replicated(message, response, table)

    async def _checked(self, message: BeginLoad, granted: LoadTurn, table: Table) -> Reply:
        turn = await self._stores.check_lease(message, granted)
        response = once_committed(self._replication, message, turn)
        return await self._replicated(message, response, table)

    async def _replicated(
        self, message: BeginLoad, response: ReplyOrAwaitable, table: Table
    ) -> Reply:
        """Return the reply in `response`. A refresh waits for the backups, which may have the old value."""
        turn = await confirmed(response, None)
        is_refresh = message.min_ttl == math.inf
        if is_refresh and isinstance(turn, LoadTurn) and turn.turn == LOAD_PRESENT:
            self._replication.check_same_epoch(message.partition, table)
            ownership = self._replication.serve(message.partition)
            if write := ownership.last_merge(message.map, message.key):
                await write.future
        return turn

    def _one(self, handler: Handler, message: Any, peer: Peer | None) -> ReplyOrAwaitable:
        # Any: one of `LOADING`.
        if message.map not in self._stores.reading or (
            isinstance(message, Get | GetEntry) and not message.loads
        ):
            return handler(message, peer)
        if isinstance(message, Get) and message.backup:
            response = handler(message, peer)
            if response == Value(value=None):
                raise UnavailableError("only the key's owner may load it from the store")
            return response
        is_write = isinstance(message, Modify | Execute) and not _is_plain_read(message)
        # `WriteThrough` loads a key once it has locked it. Invalidations load here, to share a query.
        if (
            is_write
            and message.map in self._stores.through
            and not self._stores.invalidates(message)
        ):
            return handler(message, peer)
        if not self._stores.needs_load(message):
            response = handler(message, peer)
            # A read checks again, because the entry may have expired since the first check.
            if is_write or isinstance(response, Awaitable) or not self._stores.needs_load(message):
                return response
        table = self._replication.partitions.table
        return self._loaded(handler, message, peer, self._stores.deadline(), table)

    async def _loaded(
        self, handler: Handler, message: Any, peer: Peer | None, deadline: float, table: Table
    ) -> Reply:
        # Any: one of `LOADING`.
        if _is_plain_read(message):
            place = (message.partition, message.key)
            response: ReplyOrAwaitable = Value(
                (await self._stores.load(message.map, [place], deadline))[place]
            )
            self._replication.check_same_epoch(message.partition, table)
        else:
            await self._stores.bring_in(message, deadline)
            self._replication.check_same_epoch(message.partition, table)
            response = handler(message, peer)
        if not isinstance(response, Awaitable) and not isinstance(message, GetNear):
            response = once_committed(self._replication, message, response)
        return await confirmed(response, None)

    def _many(self, handler: Handler, message: GetMany, peer: Peer | None) -> ReplyOrAwaitable:
        response = handler(message, peer)
        if message.map not in self._stores.reading:
            return response
        assert isinstance(response, Many)
        if None not in response.values:
            return response
        return self._many_loaded(
            message, once_committed(self._replication, message, response), peer
        )

    async def _many_loaded(
        self, message: GetMany, in_memory: ReplyOrAwaitable, peer: Peer | None
    ) -> Reply:
        response = await confirmed(in_memory, None)
        assert isinstance(response, Many)
        places = places_of(message)
        pairs = list(zip(places, response.values, strict=False))  # A large reply ends early.
        absent = [place for place, value in pairs if value is None]
        # A retry would query the missing rows again, so a batch gets as long as any caller may wait.
        deadline = self._replication.clock.monotonic() + OPERATION_TIMEOUT_MAX
        loaded = await self._stores.load(message.map, absent, deadline)
        response = Many(values=[loaded.get(place) if v is None else v for place, v in pairs])
        if peer is not None:
            response = response.shortened(self._replication.config.limits.frame_bytes_max)
        return await confirmed(once_committed(self._replication, message, response), None)


def _is_plain_read(message: object) -> bool:
    return isinstance(message, Get) or (
        isinstance(message, Modify) and message.name == Modification.NOTHING
    )
