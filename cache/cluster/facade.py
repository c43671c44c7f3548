"""`NodeFacade`: the part of `Node` that a process has without being a member itself."""

from __future__ import annotations

import asyncio
import os
from abc import ABC, abstractmethod
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, Self, TypeVar
from weakref import WeakKeyDictionary

from cache.cluster.feed import COUNT_MAX
from cache.errors import ClosedError, WrongLoopError
from cache.features.drivers import sleep
from cache.runtime.threads import running_loop
from cache.values.entries import Processor

if TYPE_CHECKING:
    from cache.backends.maps import Maps
    from cache.cluster.cluster_events import ClusterEvents
    from cache.cluster.consistent.consistent import Consistent
    from cache.cluster.consistent.loop_groups import LoopGroups
    from cache.cluster.leaving import DrainReceipt

# ruff: noqa: PLC0415  (most programs want only maps, and need none of a cluster's modules)

CLOSED_POLL_INTERVAL: Final = 0.1

G = TypeVar("G", bound="LoopGroups[Any]")  # Any: both kinds of group


class Opening(Protocol):
    """A `Host` or a `Worker`."""

    maps: Maps

    @property
    def is_closed(self) -> bool:
        """Whether it refuses calls."""
        ...

    async def start(self) -> None:
        """Do now what the first call would."""

    async def close(self) -> None:
        """Flush queued writes, and close. Idempotent."""


class NodeFacade(ABC, Generic[G]):
    """The life, the topics and the consistent structures of a node whose entries stay on its host."""

    def __init__(self, opening: Opening) -> None:
        self._opening = opening
        self.config = opening.maps.config
        topics = opening.maps.map("topics")
        self.topic, self.topics = topics.topic, topics.topics
        self.topic_counts = topics.topic_counts
        self._groups: dict[tuple[int, asyncio.AbstractEventLoop], G] = {}
        """By process and loop. Those of a parent stay referenced, or asyncio would report their tasks."""
        self._readers: WeakKeyDictionary[ClusterEvents, asyncio.AbstractEventLoop] = (
            WeakKeyDictionary()
        )

    @property
    @abstractmethod
    def name(self) -> str:
        """The name of the host as a member."""

    @abstractmethod
    def inspect(self, what: str) -> Any:  # Any: MessagePack values
        """Return a diagnostic report; see `Node.inspect`."""

    def _require_open(self) -> None:
        if self._opening.is_closed:
            raise ClosedError(f"{self!r}: create a new one")

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def start(self) -> None:
        """Start now instead of at the first call."""
        await self._opening.start()

    async def close(self) -> None:
        """Flush queued writes, and close. Idempotent."""
        await self._opening.close()

    async def drain(self) -> DrainReceipt:
        """Close. Nothing has to move, because entries and queued writes stay on the host."""
        from cache.cluster.leaving import DrainReceipt

        monotonic = self._opening.maps.backend.monotonic
        began_at = monotonic()
        await self.close()
        seconds = monotonic() - began_at
        return DrainReceipt(complete=True, partitions=0, keys=0, seconds=seconds, remaining=0)

    async def wait_closed(self) -> None:
        """Return when the node has closed."""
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

    def register_processor(self, name: str, function: Processor) -> None:
        """Let `execute` in this process run `function`."""
        self._opening.maps.processors.register(name, function)

    def events(self, *, queue_max: int = COUNT_MAX) -> ClusterEvents:
        """Return an iterator over the cluster's events, which ends when the node closes."""
        from cache.cluster.cluster_events import ClusterEvents

        self._require_open()
        reader = ClusterEvents(queue_max)
        if (loop := running_loop()) is not None:
            self._readers[reader] = loop
        return reader

    @property
    def consistent(self) -> Consistent:
        """The consistent structures. Their handles belong to the running event loop.

        Raises:
            ClosedError: the node was closed.
            WrongLoopError: no event loop has used them, and none runs in this thread.
        """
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
