"""The member's side of `ClusterClient`: sends the partition table, and serves `RemoteMember`.

`Call` runs a map's method on this member. A client's map must reach the owners at their advertised addresses,
but the command line must also work through one forwarded port.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, Final

import msgpack

from cache.cluster.client.member import pack, unpack
from cache.cluster.client.messages import (
    Call,
    Called,
    ClusterView,
    Drain,
    FetchView,
    Inspect,
    Inspected,
)
from cache.cluster.config import ClusterConfig
from cache.cluster.ids import MemberId
from cache.cluster.maps.caller import DistributedMap
from cache.cluster.owner.long_poll import LongPoll
from cache.cluster.partitions.messages import TableRecord
from cache.cluster.partitions.service import PartitionService
from cache.cluster.partitions.table import Table, TableVersion
from cache.cluster.routing.site import Site
from cache.cluster.transport.rpc import Peer, RpcEndpoint
from cache.cluster.wire.registry import Reply
from cache.errors import (
    CacheError,
    CodecError,
    NotOwnerError,
    RemoteProtocolError,
    UnavailableError,
)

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

CONFIRM_TIMEOUT: Final = 0.5
"""Seconds the coordinator has to confirm that a table is current."""

Inspector = Callable[[str], Any]  # Any: whatever MessagePack carries
MapOf = Callable[[str], DistributedMap[Any]]  # Any: values of any type
Drainer = Callable[[], Awaitable[Mapping[str, Any]]]  # Any: MessagePack values


class Gateway:
    """Handles the requests of `ClusterClient` that are addressed to this member."""

    def __init__(
        self,
        *,
        config: ClusterConfig,
        partitions: PartitionService,
        site: Site,
        rpc: RpcEndpoint,
        map_of: MapOf,
        inspect: Inspector,
        drain: Drainer,
    ) -> None:
        self._config = config
        self._partitions = partitions
        self._site = site
        self._map_of = map_of
        self._inspect = inspect
        self._drain = drain
        self._table = partitions.table
        self._record: TableRecord | None = None
        """The wire form of `_table`, built on the first request."""
        self._polls: dict[LongPoll, None] = {}
        partitions.subscribe(self._on_table)
        rpc.register(FetchView, self._on_fetch_view)
        rpc.register(Call, self._on_call)
        rpc.register(Inspect, self._on_inspect)
        rpc.register(Drain, self._on_drain)

    def _on_fetch_view(self, message: FetchView, peer: Peer) -> Reply | Awaitable[Reply]:
        if message.confirm:
            return self._confirmed_view(message)
        if message.id.version:
            # A client stays on the side of a split that sends it tables, so a side without the quorum
            # sends only the first one. A member that has left still names its successors.
            with suppress(NotOwnerError):
                self._site.check_member_quorum()
        view = self._view(message, False)
        if not message.hold or view.table is not None:
            return view
        poll = LongPoll(
            message.hold, reply=lambda: self._view(message, False), on_end=self._polls.pop
        )
        self._polls[poll] = None
        return poll.future

    def _on_table(self, old: Table, new: Table) -> None:
        for poll in list(self._polls):
            poll.respond()

    async def _confirmed_view(self, message: FetchView) -> Reply:
        # A stalled coordinator would confirm its own outdated table.
        is_current = not self._site.stalled and await self._partitions.confirm(CONFIRM_TIMEOUT)
        return self._view(message, is_current)

    def _view(self, message: FetchView, is_current: bool) -> ClusterView:
        table = self._partitions.table
        if not table.addresses:
            raise UnavailableError("this member has no table yet")
        known = TableVersion(message.id.version, MemberId(message.id.coordinator))
        if self._record is None or table is not self._table:
            self._table, self._record = table, table.to_record()  # Once for all clients.
        return ClusterView(
            table=None if known == table.id else self._record,
            is_current=is_current,
            replica_count=self._config.replica_count,
            read_quorum=self._config.read_quorum,
            read_through=[name for name, store in self._config.stores.items() if store.read],
        )

    async def _on_call(self, message: Call, peer: Peer) -> Reply:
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

    async def _on_drain(self, message: Drain, peer: Peer) -> Reply:
        return Inspected(result=msgpack.packb(await self._drain()))


async def call_method(
    entries: DistributedMap[Any], method: str, arguments: Mapping[str, Any]
) -> Any:  # Any: as the map's method
    """Call a map method by name. Positional arguments are under the key "positional".

    The items of an asynchronous iterator are returned as a list.
    """
    named = {name: value for name, value in arguments.items() if name != "positional"}
    called = getattr(entries, method)(*arguments.get("positional", ()), **named)
    return [one async for one in called] if isinstance(called, AsyncIterator) else await called
