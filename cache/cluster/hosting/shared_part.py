"""`SharedPart`: the base of `HostPart` and `WorkerPart`, whose process is no member itself."""

from __future__ import annotations

import asyncio
import os
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, TypeVar
from weakref import WeakKeyDictionary

from cache.errors import ClosedError, WrongLoopError
from cache.features.drivers import sleep
from cache.runtime.threads import running_loop

if TYPE_CHECKING:
    from cache.backends.maps import Maps
    from cache.cluster.events import ClusterEvents
    from cache.cluster.hosting.leaving import DrainReceipt
    from cache.consistent.consistent import Consistent
    from cache.consistent.loop_groups import LoopGroups

# ruff: noqa: D102  (`Node` documents the methods)
# ruff: noqa: PLC0415  (most programs want only maps, and need none of a cluster's modules)

CLOSED_POLL_INTERVAL: Final = 0.1

G = TypeVar("G", bound="LoopGroups[Any]")  # Any: both kinds of group


class OfHost(Protocol):
    """A `Host` or a `Worker`."""

    @property
    def maps(self) -> Maps: ...

    @property
    def is_closed(self) -> bool: ...

    def at_close(self, release: Callable[[], Awaitable[None]]) -> None: ...

    async def start(self) -> None: ...

    async def close(self) -> None: ...


class SharedPart(ABC, Generic[G]):
    """The life, the events and the consistent structures of a node whose entries stay on its host."""

    def __init__(self, opening: OfHost) -> None:
        self._opening = opening
        opening.at_close(self.release)
        self.config = opening.maps.config
        self.processors = opening.maps.processors
        self._groups: dict[tuple[int, asyncio.AbstractEventLoop], G] = {}
        """By process and loop. Those of a parent stay referenced, or asyncio would report their tasks."""
        self._readers: WeakKeyDictionary[ClusterEvents, asyncio.AbstractEventLoop] = (
            WeakKeyDictionary()
        )

    def _require_open(self) -> None:
        if self._opening.is_closed:
            raise ClosedError(f"the node {self!r}: create a new one")

    @property
    def maps(self) -> Maps:
        self._require_open()
        return self._opening.maps

    async def start(self, node: object) -> None:
        """Start now instead of at the first call. The opening has the node for `config.setup` already."""
        await self._opening.start()

    async def close(self) -> None:
        await self._opening.close()

    async def drain(self) -> DrainReceipt:
        """Close. Nothing has to move, because entries and queued writes stay on the host."""
        from cache.cluster.hosting.leaving import DrainReceipt

        monotonic = self._opening.maps.backend.monotonic
        began_at = monotonic()
        await self.close()
        seconds = monotonic() - began_at
        return DrainReceipt(complete=True, partitions=0, keys=0, seconds=seconds, remaining=0)

    async def wait_closed(self) -> None:
        while not self._opening.is_closed:
            await sleep(CLOSED_POLL_INTERVAL)

    async def release(self) -> None:
        """End what this node has begun. Its opening calls this when it closes."""
        for reader, loop in list(self._readers.items()):
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(reader.end, ClosedError("the node was closed"))
        for key, groups in self._own_groups().items():
            self._groups.pop(key, None)
            await groups.close()

    def events(self, queue_max: int) -> ClusterEvents:
        from cache.cluster.events import ClusterEvents

        self._require_open()
        reader = ClusterEvents(queue_max)
        if (loop := running_loop()) is not None:
            self._readers[reader] = loop
        return reader

    @property
    def consistent(self) -> Consistent:
        return self._groups_here().consistent

    def _groups_here(self) -> G:
        self._require_open()
        own = self._own_groups()
        for key in [key for key, groups in own.items() if groups.has_ended]:
            self._groups.pop(key, None)
            own.pop(key).stop()
        if (loop := running_loop()) is None:
            if not own:
                raise WrongLoopError(
                    "node.consistent needs an event loop; use it in a coroutine, or use"
                    " SyncCache.consistent_lock"
                )
            return next(iter(own.values()))
        if (groups := own.get((os.getpid(), loop))) is None:
            groups = self._groups[os.getpid(), loop] = self._new_groups()
        return groups

    @abstractmethod
    def _new_groups(self) -> G:
        """Return the groups for the running loop."""

    def _own_groups(self) -> dict[tuple[int, asyncio.AbstractEventLoop], G]:
        return {key: one for key, one in self._groups.copy().items() if key[0] == os.getpid()}
