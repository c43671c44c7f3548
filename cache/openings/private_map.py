"""The backend and the handle of a private member, whose node may not run yet, or not any more."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from random import SystemRandom
from typing import Any, Protocol

from cache.backends.maps import Maps
from cache.cluster.client.maps import ClusterHandle
from cache.cluster.client.near_settings import MapStats, NearCache
from cache.cluster.config import ClusterConfig
from cache.cluster.ids import MemberId
from cache.cluster.net.environment import Environment
from cache.errors import CacheError, ClosedError
from cache.features.backend import Backend, Wide
from cache.features.drivers import Tasks
from cache.features.loads.results import Source
from cache.features.lockstep import Steps
from cache.features.registry import Processors
from cache.features.stores.names import refuse_misspelling
from cache.features.topics.plain import TopicCounts
from cache.runtime.clock import SystemClock
from cache.store.addresses import SLOT_SHIFT, At, locate_in_cluster, partition_of, parts_in_cluster
from cache.store.counts import Tally
from cache.store.operation import Operation, R
from cache.store.policies import Rules
from cache.values.codec import check_size
from cache.values.entries import UNKNOWN, Processor
from cache.values.keys import Key
from cache.values.serializers import Serializer

# ruff: noqa: D102  (`Backend` and `Handle` document the methods)


class Starter(Protocol):
    """A `PrivateMember`."""

    @property
    def maps(self) -> Maps | None: ...

    def require_open(self) -> None: ...

    async def reach(self) -> None: ...


class PrivateBackend:
    """A `Backend` that starts the node, and passes each operation to the backend of that."""

    locate = staticmethod(locate_in_cluster)
    parts = staticmethod(parts_in_cluster)

    def __init__(
        self, member: Starter, config: ClusterConfig, environment: Environment | None
    ) -> None:
        self.member, self.config = member, config
        self.timeout = config.operation_timeout
        clock = SystemClock() if environment is None else environment.clock
        self.monotonic = self.now = clock.monotonic
        self.wall = clock.wall
        self.random = SystemRandom() if environment is None else environment.seed("private")
        self.tally = Tally()

    def __repr__(self) -> str:
        return repr(self.member)

    @property
    def running(self) -> Backend:
        """The backend of the running node. Only what follows an operation may need it."""
        if (maps := self.member.maps) is None:
            self.member.require_open()
            raise ClosedError(f"{self!r} is not open; open it, with `async with` or any call")
        return maps.backend

    async def started(self) -> Backend:
        """Return `running`, after starting the node if necessary."""
        if self.member.maps is None:
            await self.member.reach()
        return self.running

    @property
    def name(self) -> str:
        return self.running.name

    @property
    def tasks(self) -> Tasks:
        return self.running.tasks

    @property
    def subscriptions(self) -> dict[bytes, tuple[bytes, str]]:
        return {} if self.member.maps is None else self.running.subscriptions

    def part_of(self, at: At) -> int:
        return at[2] >> SLOT_SHIFT

    def check_size(self, size: int) -> None:
        check_size(size, self.config.limits.value_bytes_max)

    def era(self, at: At) -> None:
        """See `Backend.era`."""

    def rules(self, name: str) -> Rules:
        return self.running.rules(name)

    def peek(self, name: str, key: Key) -> bytes | None:
        return UNKNOWN if (maps := self.member.maps) is None else maps.backend.peek(name, key)

    def peek_many(self, name: str, keys: list[Key]) -> list[bytes | None]:
        maps = self.member.maps
        return [UNKNOWN] * len(keys) if maps is None else maps.backend.peek_many(name, keys)

    async def ready(self) -> None:
        await self.started()

    async def fetch(self, name: str, keys: list[Key]) -> list[bytes | None]:
        return await (await self.started()).fetch(name, keys)

    async def run(self, operation: Operation[R]) -> R:
        return await (await self.started()).run(operation)

    async def run_all(self, operations: Sequence[Operation[R]]) -> list[R | CacheError]:
        return await (await self.started()).run_all(operations)

    async def run_parts(self, operations: Sequence[Wide]) -> list[tuple[Wide, Any]]:
        return await (await self.started()).run_parts(operations)

    def send(self, operation: Operation[R]) -> None:
        if (maps := self.member.maps) is not None:
            maps.backend.send(operation)

    def marks(self, *places: At) -> Mapping[At, int]:
        self.member.require_open()
        maps = self.member.maps
        return dict.fromkeys(places, 0) if maps is None else maps.backend.marks(*places)

    async def wait(self, marks: Mapping[At, int], seconds: float) -> None:
        await (await self.started()).wait(marks, seconds)


class LastingProcessors(Processors):
    """The processors of the cache's present node. Those that the cache has registered outlast the node."""

    def __init__(self) -> None:
        super().__init__()
        self._own: dict[str, Processor] = {}

    def register(self, name: str, function: Processor) -> None:
        super().register(name, function)
        self._own[name] = function

    def join(self, of_node: Processors) -> None:
        """Give a new node the cache's processors, and share its table from now on."""
        self.functions = of_node.functions
        self.functions.update(self._own)


class PrivateHandle(ClusterHandle):
    """The map of a private member. Each node that starts is attached to it."""

    backend: PrivateBackend
    processors: LastingProcessors
    runs_in_any_thread = False

    def __init__(
        self,
        backend: PrivateBackend,
        name: str,
        serializer: Serializer | None,
        near_cache: NearCache | None,
    ) -> None:
        limit = backend.config.limits.key_bytes_max
        super().__init__(backend, name, serializer, near_cache, key_bytes_max=limit)
        refuse_misspelling(self.name, backend.config.stores)
        self.edit, self.processors = self._edit_when_started, LastingProcessors()

    def attach(self, maps: Maps) -> None:
        lasting = self.processors
        super().attach(maps)
        self.processors = lasting
        self._edit_on_node, self.edit = self.edit, self._edit_when_started
        self.sample = maps.backend.tally.sample
        maps.backend.tally.follow(self)
        maps.follow(self)

    async def _edit_when_started(self, operation: Operation[R]) -> R:
        await self.backend.started()
        return await self._edit_on_node(operation)

    @property
    def _is_running(self) -> bool:
        return self.backend.member.maps is not None

    @property
    def database(self) -> Source | None:
        return super().database if self._is_running else None

    @property
    def loads_rows(self) -> bool:
        return not self._is_running or super().loads_rows

    async def find_database(self) -> Source | None:
        await self.backend.started()
        return await super().find_database()

    async def run_together(self, calls: Iterable[Steps]) -> None:
        try:
            await self.backend.started()
        except CacheError:  # Each call gets its own error.
            for call in calls:
                await call
        else:
            await super().run_together(calls)

    def partition_of(self, at: At) -> int:
        return partition_of(at[2], self.backend.config.partition_count)

    def owner_of(self, at: At) -> MemberId | None:
        return super().owner_of(at) if self._is_running else None

    def topic_counts(self) -> TopicCounts:
        return super().topic_counts() if self._is_running else TopicCounts({}, {})

    def stats(self) -> MapStats:
        if self._is_running:
            return super().stats()
        return MapStats(
            hits=0, misses=0, sets=0, deletes=0, evictions=0, expired=0, entries=0, bytes=0
        )
