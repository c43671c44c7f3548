"""The member's side of `ClusterClient`: sends the partition table, and serves `RemoteMember`.

`CallMap` runs a map's method on this member. A client's map must reach the owners at their advertised
addresses, but the command line must also work through one forwarded port.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

import msgpack

from cache.api import Cache
from cache.cluster.client.messages import Called, CallMap, Drain, Inspect, Inspected
from cache.cluster.client.methods import call_method
from cache.cluster.client.remote_member import pack, unpack
from cache.cluster.net.messages import Done, Reply
from cache.cluster.net.rpc import Peer, RpcEndpoint
from cache.cluster.placement.messages import Forget
from cache.errors import CacheError, CodecError, RemoteProtocolError

METHODS: Final = (
    "get",
    "set",
    "add",
    "replace",
    "delete",
    "exists",
    "pop",
    "touch",
    "ttl",
    "persist",
    "incr",
    "decr",
    "get_many",
    "set_many",
    "delete_many",
    "clear",
    "size",
    "get_entry",
    "get_and_set",
    "compare_and_set",
    "execute",
    "scan",
)
"""Map methods that a client may call."""

Inspector = Callable[[str], Any]  # Any: whatever MessagePack carries
MapOf = Callable[[str], Cache[Any]]  # Any: values of any type
Drainer = Callable[[], Awaitable[Mapping[str, Any]]]  # Any: MessagePack values
Forgetter = Callable[..., Awaitable[None]]


class Gateway:
    """Handles the requests of `ClusterClient` that are addressed to this member."""

    def __init__(
        self,
        *,
        rpc: RpcEndpoint,
        map_of: MapOf,
        inspect: Inspector,
        drain: Drainer,
        forget: Forgetter,
    ) -> None:
        self._map_of = map_of
        self._inspect = inspect
        self._drain = drain
        self._forget = forget
        rpc.register(CallMap, self._on_call)
        rpc.register(Inspect, self._on_inspect)
        rpc.register(Drain, self._on_drain)
        rpc.register(Forget, self._on_forget)

    async def _on_call(self, message: CallMap, peer: Peer) -> Reply:
        if message.method not in METHODS:
            raise RemoteProtocolError(f"no map method {message.method!r}; there are {METHODS}")
        arguments = unpack(message.arguments)
        if not isinstance(arguments, dict):
            raise RemoteProtocolError("arguments must be a map of names")
        try:
            if message.method == "set_many":
                arguments["items"] = dict(arguments.get("items", ()))
            result = await call_method(self._map_of(message.map), message.method, arguments)
        except CodecError as error:
            raise RemoteProtocolError(str(error)) from error
        except CacheError:
            raise  # Some are a TypeError or ValueError as well.
        except (TypeError, ValueError) as error:
            raise RemoteProtocolError(f"{message.method}: {error}") from error
        return Called(result=pack(result))

    def _on_inspect(self, message: Inspect, peer: Peer) -> Reply:
        return Inspected(result=msgpack.packb(self._inspect(message.what)))

    async def _on_forget(self, message: Forget, peer: Peer) -> Reply:
        await self._forget(message.address, keep_entries=message.keep_entries)
        return Done()

    async def _on_drain(self, message: Drain, peer: Peer) -> Reply:
        return Inspected(result=msgpack.packb(await self._drain()))
