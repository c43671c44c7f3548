"""Read-through: a request for an absent key waits until the owner has queried the store."""

from __future__ import annotations

from collections.abc import Awaitable
from functools import partial
from typing import Any, Final

from cache.cluster.maps.messages import (
    MODIFY_NOTHING,
    Execute,
    Get,
    GetEntry,
    GetMany,
    Many,
    Modify,
    Value,
)
from cache.cluster.near.messages import GetNear
from cache.cluster.owner.answers import Answer, Handler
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

    def _one(self, handler: Handler, message: Any, peer: Peer | None) -> Answer:
        # Any: one of `LOADING`.
        if message.map not in self._stores.reading:
            return handler(message, peer)
        if isinstance(message, Get) and message.backup:
            answer = handler(message, peer)
            if answer == Value(value=None):
                raise UnavailableError("only the key's owner may load it from the store")
            return answer
        replica = self._replication.serve(message.partition).replica
        if isinstance(message, Modify | Execute) and replica.operations.get(message.operation):
            return handler(message, peer)  # A retry gets the original response.
        now = self._replication.clock.monotonic()
        if replica.peek(message.map, message.key, now) is not None:
            return handler(message, peer)
        return self._loaded(handler, message, peer)

    async def _loaded(self, handler: Handler, message: Any, peer: Peer | None) -> Reply:
        # Any: one of `LOADING`.
        place = (message.partition, message.key)
        value = (await self._stores.load(message.map, [place]))[place]
        is_read = isinstance(message, Modify) and message.name == MODIFY_NOTHING
        if is_read or isinstance(message, Get):
            return Value(value=value)  # The caller gets the value even if it was not cached.
        answer = handler(message, peer)
        return await answer if isinstance(answer, Awaitable) else answer

    def _many(self, handler: Handler, message: GetMany, peer: Peer | None) -> Answer:
        answer = handler(message, peer)
        if message.map not in self._stores.reading:
            return answer
        assert isinstance(answer, Many)
        return self._many_loaded(message, answer) if None in answer.values else answer

    async def _many_loaded(self, message: GetMany, answer: Many) -> Reply:
        places = list(zip(message.partitions, message.keys, strict=True))
        pairs = list(zip(places, answer.values, strict=True))
        absent = [place for place, value in pairs if value is None]
        loaded = await self._stores.load(message.map, absent)
        return Many(values=[loaded.get(place) if v is None else v for place, v in pairs])
