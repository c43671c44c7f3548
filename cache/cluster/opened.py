"""`ClusterCache`: a map of the cluster with the node it needs, opened by its first use. And its base.

Once open it costs nothing: the methods of the map become its own. They are taken off again when the node ends
under it, and then the next call opens anew. That happens in a forked child (the node is the parent's),
and when the event loop ends without `close` (each `asyncio.run` of a test is a loop of its own).
"""

from __future__ import annotations

import asyncio
import errno
import logging
import math
import os
import socket
import zlib
from abc import abstractmethod
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, Generic, Protocol, Self, TypeVar

from cache.cluster.config import ClusterConfig
from cache.cluster.discovery.hosts import settings_of_door
from cache.cluster.discovery.siblings import Siblings
from cache.cluster.environment import Environment
from cache.cluster.ids import PROCESS_TAG, format_address, parse_address
from cache.cluster.loop_guard import LoopGuard
from cache.cluster.maps.map import DistributedMap
from cache.cluster.near.settings import NearCache
from cache.cluster.node import Node
from cache.cluster.scope import Scope
from cache.durations import DEFAULT
from cache.errors import ClosedError, UnavailableError
from cache.forks import watch
from cache.interface import Cache, CacheStats, ForwardingCache
from cache.keys import K, Key, Ttl
from cache.serializers import Serializer

logger = logging.getLogger(__name__)

V = TypeVar("V")

BOUND: Final = (
    "add",
    "clear",
    "decr",
    "delete",
    "delete_many",
    "exists",
    "get",
    "get_entry",
    "get_many",
    "get_or_set",
    "incr",
    "invalidate_tags",
    "persist",
    "pop",
    "replace",
    "scan",
    "set",
    "set_many",
    "size",
    "touch",
    "ttl",
)
"""Methods that are the map's own while it is open."""

MEET_INTERVAL: Final = 0.05
"""Seconds between two looks for the member that has the configured port."""

NOTHING: Final = CacheStats(
    hits=0, misses=0, sets=0, deletes=0, evictions=0, expired=0, entries=0, bytes=0
)


class ClusterHandle(Protocol):
    """What reaches the cluster: a node, or a client."""

    def map(
        self,
        name: str,
        *,
        ttl: Ttl,
        serializer: Serializer | None,
        near_cache: NearCache | None,
    ) -> DistributedMap[Any]:  # Any: values of the map
        """Return a handle of a map."""
        ...

    async def close(self) -> None:
        """Say goodbye and stop."""
        ...

    async def abort(self) -> None:
        """Stop at once."""
        ...

    async def wait_closed(self) -> None:
        """Return when it has closed."""
        ...


L = TypeVar("L", bound=ClusterHandle)


class _Life(Generic[L]):
    """One node or client of a cache, from its start to its end or that of its loop."""

    def __init__(self, name: str) -> None:
        self.loop = asyncio.get_running_loop()
        self.guard = LoopGuard(name)
        self.scope = Scope(f"cache.{name}")
        self.link: L | None = None
        self.ready: asyncio.Future[DistributedMap[Any]] = self.loop.create_future()  # Any: of V
        self.ready.add_done_callback(_look_at)  # Every caller may have been cancelled.


def _look_at(ready: asyncio.Future[Any]) -> None:  # Any: the result is not looked at
    if not ready.cancelled():
        ready.exception()


class OpenedCache(ForwardingCache[V], Generic[V, L]):
    """A map of the cluster with what reaches it, opened by the first awaited call or `async with`.

    `ClusterCache` opens a node, `ClientCache` a client. Either lives on the event loop of that call: from
    another thread's loop everything raises `WrongLoopError`, see `cache.SyncCache`. A loop that ends without
    `close` ends it without a goodbye; the next loop gets a new one, and so does a forked child.

    Args:
        name: the map's name, the same everywhere.
        ttl: default for writes.
        serializer: how values become bytes, see `Node.map`.
        near_cache: whether to keep copies of what members own, see `NearCache`.
    """

    def __init__(
        self,
        name: str,
        *,
        ttl: Ttl = DEFAULT,
        serializer: Serializer | None = None,
        near_cache: NearCache | None = None,
    ) -> None:
        self.name = name
        self._default_ttl = ttl
        self._serializer = serializer
        self._near_cache = near_cache
        self._life: _Life[L] | None = None
        self._open_map: DistributedMap[V] | None = None
        self._closed = False
        self._parents: list[
            _Life[L]
        ] = []  # in a child: kept, lest the end of their tasks be reported
        self._is_child = False
        watch(self, OpenedCache._in_child)

    def __repr__(self) -> str:
        state = "closed" if self._closed else "not open" if self._open_map is None else "open"
        return f"<{type(self).__name__} {self.name!r} at {self._where()} {state}>"

    @abstractmethod
    def _where(self) -> str:
        """Return where it is, for people."""

    @abstractmethod
    async def _start(self) -> L:
        """Return what reaches the cluster, started."""

    # -- life ------------------------------------------------------------------------------------

    def _link(self) -> L:
        """Return what reaches the cluster.

        Raises:
            ClosedError: it is not open.
        """
        if self._open_map is None or self._life is None or self._life.link is None:
            raise ClosedError(f"{self!r} is not open; open it, with `async with` or any call")
        return self._life.link

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The event loop it lives on; None while it is not open."""
        return None if self._life is None or self._life.loop.is_closed() else self._life.loop

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def open(self) -> DistributedMap[V]:
        """Start it unless it runs, and return the map; callers at the same time share the start.

        Raises:
            ClosedError: it was closed, or its node was drained by an operator.
            WrongLoopError: it lives on another thread's loop.
            JoinRefusedError, OSError: as `Node.start`; the next call tries again.
            UnavailableError: as `ClusterClient.start`.
            ConfigError: as `Node.map`.
        """
        if self._closed:
            raise ClosedError(f"{self!r}: open another")
        life = self._life
        if life is not None and life.loop.is_closed():
            self._end(life)
            life = None
        if life is None:
            life = self._life = _Life(self.name)
            life.scope.spawn(self._live(life), name="life")
        else:
            life.guard.check()
        return await asyncio.shield(life.ready)

    async def _live(self, life: _Life[L]) -> None:
        try:
            link = life.link = await self._start()
            opened = link.map(
                self.name,
                ttl=self._default_ttl,
                serializer=self._serializer,
                near_cache=self._near_cache,
            )
        except Exception as error:  # noqa: BLE001  # told to those who wait for the start
            self._end(life)
            life.ready.set_exception(error)
            if life.link is not None:
                await life.link.close()
            return
        except asyncio.CancelledError:
            self._give_up(life)
            raise
        self._open_map = opened
        for name in BOUND:
            setattr(self, name, getattr(opened, name))
        life.ready.set_result(opened)
        try:
            await link.wait_closed()
        except asyncio.CancelledError:  # Not `finally`: a child that forgets this task must not.
            self._end(life)
            await link.abort()  # The loop ends, and everything that a goodbye needs has ended, too.
            raise
        self._closed = True  # Also when it was drained from outside: it is not to come back.
        self._end(life)

    def _end(self, life: _Life[L]) -> None:
        """Forget a life that ends; the next call begins another."""
        if self._life is not life:
            return
        self._life = self._open_map = None
        for name in BOUND:
            self.__dict__.pop(name, None)

    def _in_child(self) -> None:
        self._is_child = True
        if self._life is not None:
            self._parents.append(self._life)
            self._end(self._life)

    async def close(self) -> None:
        """Close it; a node drains first, within `config.leave_timeout`. Idempotent.

        Raises:
            WrongLoopError: it lives on another thread's loop.
        """
        life = self._life
        if life is not None and not life.loop.is_closed():
            life.guard.check()
        self._closed = True
        if life is None:
            return
        if not life.loop.is_closed():
            if life.link is not None:
                await life.link.close()
            await life.scope.close()
        self._give_up(life)

    def _give_up(self, life: _Life[L]) -> None:
        """End a life that may not have begun, and tell those who wait for it."""
        self._end(life)
        if not life.ready.done() and not life.loop.is_closed():
            life.ready.set_exception(ClosedError(f"{self!r}: closed while it started"))

    # -- from other threads ----------------------------------------------------------------------

    def read_here(self, key: Key, missing: object) -> object:
        """Return the value of `key` if this member has it, as owner or near, else `missing`; for any thread.

        See `MapAccess.read_here` for why that is safe.
        """
        opened = self._open_map
        return missing if opened is None else opened.read_here(key, missing)

    # -- operations before the map is open -----------------------------------------------------------

    async def _open_cache(self) -> Cache[V]:
        return await self.open()

    async def get_many(self, keys: Iterable[K]) -> dict[K, V]:
        """Return the values of those `keys` that are present."""
        return await (await self.open()).get_many(keys)

    async def set_many(
        self, items: Mapping[K, V], *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> None:
        """Store all `items`."""
        await (await self.open()).set_many(items, ttl=ttl, tags=tags)

    async def delete_many(self, keys: Iterable[K]) -> int:
        """Remove `keys`; return how many were present."""
        return await (await self.open()).delete_many(keys)

    async def scan(self, prefix: str = "") -> AsyncIterator[Key]:
        """Yield the keys that begin with `prefix`."""
        async for key in (await self.open()).scan(prefix):
            yield key

    async def size(self) -> int:
        """Return the number of keys."""
        return await (await self.open()).size()

    async def clear(self) -> int:
        """Remove every key that is present now."""
        return await (await self.open()).clear()

    def _outdate_loads(self, prefix: str) -> None:
        if self._open_map is not None:
            self._open_map._outdate_loads(prefix)

    def stats(self) -> CacheStats:
        """Return what this member did with the map since it opened, and what it holds as owner."""
        if self._open_map is None:
            return NOTHING
        return self._open_map.stats()


class ClusterCache(OpenedCache[V, Node]):
    """A map of the cluster that owns the node it is reached through.

    As `OpenedCache` says. A forked child starts a node of its own, which joins its parent's.

    Several processes may have the same configured port, as the workers of a server do. The first one listens
    there. The others listen on free ports and join through it, and one of them takes the port over when its
    process ends. Their name, if one is configured, gets the process id added.

    Args:
        config: the node's settings.
        name, ttl, serializer, near_cache: see `OpenedCache`.
        environment: where clock, randomness and network come from; the real world by default.
    """

    is_member: Final = True
    """The process holds entries, so it has to leave in order."""

    def __init__(
        self,
        config: ClusterConfig,
        name: str,
        *,
        ttl: Ttl = DEFAULT,
        serializer: Serializer | None = None,
        near_cache: NearCache | None = None,
        environment: Environment | None = None,
    ) -> None:
        super().__init__(name, ttl=ttl, serializer=serializer, near_cache=near_cache)
        self.config = config
        self._environment = environment

    def _where(self) -> str:
        link = None if self._life is None else self._life.link
        return self.config.bind if link is None else link.address

    @property
    def node(self) -> Node:
        """The node.

        Raises:
            ClosedError: it is not open.
        """
        return self._link()

    async def _start(self) -> Node:
        config = self._config_here()
        loop = asyncio.get_running_loop()
        deadline = math.inf
        while True:
            node = Node(config, environment=self._environment)
            try:
                await node.start()
                return node
            except OSError as error:
                if (
                    error.errno != errno.EADDRINUSE
                    or error.filename != config.bind
                    or loop.time() >= deadline
                ):
                    raise
                with suppress(UnavailableError):  # The process that has the port may be leaving.
                    return await self._start_beside(config, error)
            deadline = min(deadline, loop.time() + config.join_timeout)
            await asyncio.sleep(MEET_INTERVAL)

    async def _start_beside(self, config: ClusterConfig, error: OSError) -> Node:
        """Start a node beside the process that has the configured port, and wait to take the port over.

        Raises:
            OSError: that process is no member of this cluster.
        """
        taken = config.advertise or config.bind
        node = Node(
            _elsewhere(config), environment=self._environment, host_member=settings_of_door(config)
        )
        await node.start()
        try:
            async with asyncio.timeout(config.join_timeout):
                while all(member.address != taken for member in node.members()):  # noqa: ASYNC110
                    await asyncio.sleep(MEET_INTERVAL)
        except BaseException as reason:
            await node.abort()
            if isinstance(reason, TimeoutError):
                raise error from None
            raise
        return node

    def _config_here(self) -> ClusterConfig:
        """Return the settings for this process."""
        process = f"{os.getpid()}@{zlib.crc32(socket.gethostname().encode()):x}"
        config = self.config.with_changes(tags={PROCESS_TAG: process, **self.config.tags})
        if not self._is_child:
            return config
        met = [life.link.address for life in self._parents if life.link is not None]
        if isinstance(config.discovery, Siblings):  # Their `peers` are hosts.
            met = []
        peers = tuple(dict.fromkeys((*config.peers, *met)))
        return config.with_changes(peers=peers, name=_own_name(config))


def _own_name(config: ClusterConfig) -> str | None:
    """Return the configured name with the process id, because the first process has the name itself."""
    own = f"-{os.getpid()}"
    return None if config.name is None else f"{config.name.removesuffix(own)}{own}"


def _elsewhere(config: ClusterConfig) -> ClusterConfig:
    """Return the settings of a node beside the one that has this address, which it joins through."""
    host, _ = parse_address(config.bind)
    taken = config.advertise or config.bind
    peers = tuple(dict.fromkeys((*config.peers, taken)))
    advertise = config.advertise and format_address(parse_address(config.advertise)[0], 0)
    return config.with_changes(
        bind=format_address(host, 0), advertise=advertise, peers=peers, name=_own_name(config)
    )
