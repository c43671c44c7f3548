"""`ForwardedCalls`: a member takes the steps of a call for a caller that lacks the processor or the store."""

from __future__ import annotations

import math
from typing import Any, get_args

from msgspec.msgpack import encode

from cache.backends.maps import Maps
from cache.cluster.client.forwarded_messages import EditRows, Execute, LoadRows, Outcomes
from cache.cluster.net.messages import Reply, WireError
from cache.cluster.net.rpc import Peer, RpcEndpoint
from cache.cluster.replication.operations import decode_operation
from cache.errors import (
    CacheError,
    ClosedError,
    IndeterminateError,
    RemoteProtocolError,
    UnavailableError,
    UnknownProcessorError,
)
from cache.features.stores.database import MapDatabase
from cache.features.stores.operations import KeyEdit
from cache.values.codec import decode_key, decode_value, encode_value
from cache.values.durations import DEFAULT
from cache.values.remote_errors import pack_error


class ForwardedCalls:
    """Serves errands. An error of the request means that nothing has run; later ones are outcomes."""

    def __init__(self, maps: Maps, rpc: RpcEndpoint) -> None:
        self._maps = maps
        rpc.register(EditRows, self._on_edit)
        rpc.register(LoadRows, self._on_load)
        rpc.register(Execute, self._on_execute)

    def _database(self, name: str) -> MapDatabase:
        if (database := self._maps.databases.get(name)) is None:
            raise UnavailableError(f"this member has no store for map {name!r}")
        return database

    async def _on_edit(self, message: EditRows, peer: Peer) -> Reply:
        database, edits = self._database(message.map), list(map(decode_operation, message.edits))
        keys = {
            one.at[1]
            for one in edits
            if type(one) in get_args(KeyEdit) and one.at[0] == message.map
        }
        if len(keys) != len(edits):
            raise RemoteProtocolError("an errand takes edits of distinct keys of its map")
        try:
            outcomes: list[Any] = await database.edit(edits)  # Any: results or errors
        except CacheError as error:
            outcomes = [error] * len(edits)
        return Outcomes(
            [
                WireError.of(_for_caller(one)) if isinstance(one, CacheError) else encode(one)
                for one in outcomes
            ]
        )

    async def _on_load(self, message: LoadRows, peer: Peer) -> Reply:
        database = self._database(message.map)
        places = [self._maps.backend.locate(message.map, key) for key in message.keys]
        try:
            for at in places if message.awaits_deletes else ():
                await database.flush_delete(at)
            found = await database.load_many(places)
        except ClosedError:
            raise
        except CacheError as error:
            return Outcomes([WireError.of(error)] * len(places))
        rows = (found[at] for at in places)
        return Outcomes([encode((one.raw, one.ttl, one.tags)) for one in rows])

    async def _on_execute(self, message: Execute, peer: Peer) -> Reply:
        ttl = DEFAULT if message.ttl is None else None if message.ttl == math.inf else message.ttl
        try:
            if message.function not in self._maps.processors.functions:
                raise UnknownProcessorError(
                    f"neither this process nor the key's owner has a processor {message.function!r};"
                    " call register_processor here, or on every member"
                )
            entries = self._maps.map(message.map, ttl=ttl)
            arguments: Any = decode_value(message.arguments)  # Any: a list
            result = await entries.execute(decode_key(message.key), message.function, *arguments)
        except Exception as error:  # noqa: BLE001  # The caller gets it.
            if isinstance(error, CacheError) and type(error).__module__ == CacheError.__module__:
                return Outcomes([WireError.of(_for_caller(error))])
            return Outcomes([encode((pack_error(error), True))])
        return Outcomes([encode((encode_value(result), False))])


def _for_caller(error: CacheError) -> CacheError:
    """Return the error of a write for a caller, whose own cache has not closed."""
    if isinstance(error, ClosedError):
        return IndeterminateError("the member that ran the call has closed meanwhile")
    return error
