"""Handles on the members of a test cluster. They offer the same calls in every world."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Mapping
from functools import wraps
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar, cast

from cache.api import Cache
from cache.cluster.client.client import ClientStats, ClusterClient
from cache.cluster.client.methods import call_method
from cache.cluster.ids import Address, MemberId
from cache.cluster.node import Node
from cache.cluster.raft.status import GroupInfo
from cache.values.codec import encode_key
from cache.values.durations import DEFAULT
from cache.values.entries import CacheEntry
from cache.values.keys import K, Key

P = ParamSpec("P")
R = TypeVar("R")

Runner = Callable[[Coroutine[Any, Any, Any]], Coroutine[Any, Any, Any]]
"""Runs a coroutine on another event loop and returns its result."""


class Caller(Protocol):
    """A member or client on which map methods can be called."""

    async def call(self, map_name: str, method: str, arguments: Mapping[str, Any]) -> Any:
        """Call a map method and return its result."""
        ...


class MemberDriver(Caller, Protocol):
    """One member, as its world runs it."""

    async def inspect(self, what: str) -> Any:
        """Query the member's state; see `Node.inspect`."""
        ...

    async def drain(self) -> Mapping[str, Any]:
        """Let the member leave gracefully, and return its drain result."""
        ...


def _forwarded(method: Callable[Concatenate[Any, P], R]) -> Callable[Concatenate[MapHandle, P], R]:
    """Return a method of `MapHandle` that passes all arguments to the map's `method`."""

    @wraps(method)
    async def call(self: MapHandle, /, *args: object, **kwargs: object) -> object:
        return await self._call(method.__name__, positional=args, **kwargs)

    return cast("Callable[Concatenate[MapHandle, P], R]", call)  # `R` is a coroutine.


class MapHandle:
    """A map as seen from one member or client. The methods are those of `Cache`."""

    def __init__(self, backend: Caller, name: str) -> None:
        self._backend = backend
        self._name = name

    async def _call(self, method: str, **arguments: Any) -> Any:  # Any: as the map's method
        given = {name: value for name, value in arguments.items() if value is not DEFAULT}
        return await self._backend.call(self._name, method, given)

    add = _forwarded(Cache[Any].add)
    clear = _forwarded(Cache[Any].clear)
    compare_and_set = _forwarded(Cache[Any].compare_and_set)
    delete = _forwarded(Cache[Any].delete)
    execute = _forwarded(Cache[Any].execute)
    exists = _forwarded(Cache[Any].exists)
    get_and_set = _forwarded(Cache[Any].get_and_set)
    persist = _forwarded(Cache[Any].persist)
    replace = _forwarded(Cache[Any].replace)
    set = _forwarded(Cache[Any].set)
    size = _forwarded(Cache[Any].size)
    ttl = _forwarded(Cache[Any].ttl)

    async def get(self, key: Key, default: object = None) -> Any:  # Any: the stored value
        """See `Cache.get`."""
        return await self._call("get", key=key, default=default)

    async def get_entry(self, key: Key) -> CacheEntry[Any] | None:  # Any: the stored value
        """See `Cache.get_entry`."""
        entry = await self._call("get_entry", key=key)
        return None if entry is None else CacheEntry(*entry)

    async def pop(self, key: Key, default: object = None) -> Any:  # Any: the stored value
        """See `Cache.pop`."""
        return await self._call("pop", key=key, default=default)

    async def touch(self, key: Key, ttl: object = DEFAULT) -> bool:
        """See `Cache.touch`."""
        return bool(await self._call("touch", key=key, ttl=ttl))

    async def incr(self, key: Key, delta: float = 1) -> Any:
        """See `Cache.incr`."""
        # Any: `int` or `float`, as the delta
        return await self._call("incr", key=key, delta=delta)

    async def decr(self, key: Key, delta: float = 1) -> Any:
        """See `Cache.decr`."""
        # Any: `int` or `float`, as the delta
        return await self._call("decr", key=key, delta=delta)

    async def get_many(self, keys: Iterable[K]) -> dict[K, Any]:  # Any: the stored values
        """See `Cache.get_many`."""
        return dict(await self._call("get_many", keys=list(keys)))

    async def set_many(self, items: Mapping[K, object], *, ttl: object = DEFAULT) -> None:
        """See `Cache.set_many`."""
        await self._call("set_many", items=dict(items), ttl=ttl)

    async def delete_many(self, keys: Iterable[Key]) -> int:
        """See `Cache.delete_many`."""
        return int(await self._call("delete_many", keys=list(keys)))

    async def scan(self, prefix: str = "") -> list[Any]:
        """See `Cache.scan`; the keys as a list."""
        # Any: keys
        return list(await self._call("scan", prefix=prefix))


class MemberHandle:
    """One member of a test cluster."""

    def __init__(
        self, *, index: int, name: str, member: MemberId, address: Address, backend: MemberDriver
    ) -> None:
        self.index = index
        self.name = name
        self.id = member
        self.address = address
        self._backend = backend

    def __repr__(self) -> str:
        return f"<member {self.index} {self.name} at {self.address}>"

    @property
    def node(self) -> Node:
        """The member's `Node`. Available only if it runs on this event loop (the `sockets` world)."""
        node = getattr(self._backend, "node", None)
        if not isinstance(node, Node):
            raise TypeError(
                f"{self!r} does not run in this event loop; use the handle's own methods"
            )
        return node

    def map(self, name: str) -> MapHandle:
        """Return the map of that name as this member sees it."""
        return MapHandle(self._backend, name)

    async def inspect(self, what: str) -> Any:  # Any: MessagePack values
        """Query the member's state; see `Node.inspect`."""
        return await self._backend.inspect(what)

    async def run(self, function: Callable[[Node], Coroutine[Any, Any, R]]) -> R:
        """Run `function(node)` on the member's event loop, which must be in this process.

        Raises:
            TypeError: the member runs in another process.
            ProcessKilledError: the simulated process was killed before the function returned.
        """
        # Any: what coroutines send and yield.
        run: Callable[[Any], Coroutine[Any, Any, R]] | None = getattr(self._backend, "run", None)
        if run is None:
            raise TypeError(f"{self!r} runs in another process")
        return await run(function)

    async def raft(self, group: str = "main") -> GroupInfo:
        """Return this member's view of a Raft group."""
        return GroupInfo(**(await self.inspect("consensus"))[group])

    async def members(self) -> list[str]:
        """Return the ids of the members this one sees, sorted."""
        return sorted(member["id"] for member in await self.inspect("members"))

    async def holds(self, map_name: str, key: Key) -> bool:
        """Return whether this member itself stores a live entry for `key`."""
        response = await self.inspect(f"copies:{map_name}:{encode_key(key).hex()}")
        return bool(response["held"])

    async def drain(self) -> Mapping[str, Any]:  # Any: MessagePack values
        """Let the member leave gracefully, and return its drain result."""
        return await self._backend.drain()


class LoopClient:
    """A client on the event loop of the test, or on that of a simulated process (`run_there`)."""

    def __init__(self, client: ClusterClient, run_there: Runner | None = None) -> None:
        self.client = client
        self._run_there = run_there

    async def run(self, function: Callable[[ClusterClient], Coroutine[Any, Any, R]]) -> R:
        """Run `function(client)` on the client's event loop."""
        coroutine = function(self.client)
        return await (coroutine if self._run_there is None else self._run_there(coroutine))

    async def call(self, map_name: str, method: str, arguments: Mapping[str, Any]) -> Any:
        """Call a map method on the client and return its result."""

        async def call(client: ClusterClient) -> Any:  # Any: the method's result
            return await call_method(client.map(map_name), method, arguments)

        return await self.run(call)


class ClientHandle:
    """One client of a test cluster. Use `index` like a member's index in `cut`, `link` and `clock`."""

    def __init__(self, index: int, backend: LoopClient) -> None:
        self.index = index
        self._backend = backend
        self.run = backend.run
        """Runs an async function with the `ClusterClient`, on the client's event loop."""

    def __repr__(self) -> str:
        return f"<client {self.index}>"

    def map(self, name: str) -> MapHandle:
        """Return the map of that name as this client sees it."""
        return MapHandle(self._backend, name)

    def stats(self) -> ClientStats:
        """Return the client's statistics."""
        return self._backend.client.stats()

    async def close(self) -> None:
        """Close the client."""
        await self.run(ClusterClient.close)
