"""`PrivateMember`: starts a node in this process at the first call of a cache, and ends it with its loop.

The next call starts a new one. That happens in a forked child, and when `asyncio.run` ends without `close`.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator
from typing import ClassVar
from weakref import WeakSet

from cache.backends.maps import Maps
from cache.cluster.client.near_settings import NearCache
from cache.cluster.config import ClusterConfig
from cache.cluster.ids import PROCESS_TAG
from cache.cluster.net.environment import Environment
from cache.cluster.node import Node
from cache.errors import ClosedError, NoQuorumError
from cache.features.opening import Opening, closed_error
from cache.openings.private_map import PrivateBackend, PrivateHandle
from cache.runtime.asyncio_cleanup import FutureWaiters, anyio_shield, mark_retrieved
from cache.runtime.forks import watch
from cache.runtime.logs import GuardedLogger
from cache.runtime.loop_guard import LoopGuard
from cache.runtime.scope import Scope
from cache.values.serializers import Serializer

logger = GuardedLogger(__name__)


class _Instance:
    """One node of a cache, from its start until it stops or its event loop ends."""

    def __init__(self, name: str) -> None:
        self.loop = asyncio.get_running_loop()
        self.started_at = self.loop.time()
        self.guard = LoopGuard(name)
        self.scope = Scope(f"cache.{name}")
        self.node: Node | None = None
        self.ready: asyncio.Future[Maps] = self.loop.create_future()
        self.ready.add_done_callback(mark_retrieved)  # Every caller may have been cancelled.
        self.waiters = FutureWaiters(self.ready)


class PrivateMember(Opening):
    """The node of a `cluster://HOST:0` URL. It belongs to the event loop of its first call.

    Calls from another thread's loop raise `WrongLoopError`. A forked child's node joins its parent's.

    Args:
        config: the node's settings.
        name, serializer, near_cache: those of the map, see `Node.map`.
        environment: provides the clock, randomness and network; the real ones by default.
    """

    config: ClusterConfig
    is_member = has_node = True

    # The process has one registry, because backends open their caches from a URL alone.
    _members: ClassVar[WeakSet[PrivateMember]] = WeakSet()

    def __init__(
        self,
        config: ClusterConfig,
        name: str,
        *,
        serializer: Serializer | None = None,
        near_cache: NearCache | None = None,
        environment: Environment | None = None,
    ) -> None:
        self.config = config
        self._environment = environment
        self.name = name
        backend = PrivateBackend(self, config, environment)
        self.handle = PrivateHandle(backend, name, serializer, near_cache)
        self._instance: _Instance | None = None
        self._maps: Maps | None = None
        self._closed = False
        # A forked child keeps the inherited state, because asyncio would report its destroyed tasks.
        self._parents: list[_Instance] = []
        self._ended_loop_count = 0
        self._ended_loop: asyncio.AbstractEventLoop | None = None
        """The last loop that has closed its asynchronous generators. No instance may start on it."""
        self._watchers: dict[asyncio.AbstractEventLoop, AsyncGenerator[None]] = {}
        """The generators of `_end_with`. A loop refers to them only weakly."""
        watch(self, PrivateMember._in_child)

    def __repr__(self) -> str:
        return f"the private member at {self._where()}"

    def _where(self) -> str:
        node = None if self._instance is None else self._instance.node
        return self.config.bind if node is None else node.address

    @property
    def is_closed(self) -> bool:
        """Whether it refuses calls."""
        return self._closed

    @property
    def maps(self) -> Maps | None:
        """Those of the running node, if there is one."""
        instance = self._instance
        return None if instance is None or instance.loop.is_closed() else self._maps

    @property
    def node(self) -> Node:
        """The running node.

        Raises:
            ClosedError: the cache is not open.
        """
        if self._maps is None or self._instance is None or self._instance.node is None:
            raise ClosedError(f"{self!r} is not open; open it, with `async with` or any call")
        return self._instance.node

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The cache's event loop, or None while the cache is not open."""
        return (
            None
            if self._instance is None or self._instance.loop.is_closed()
            else self._instance.loop
        )

    def has_member_on(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Return whether `loop`, which runs in this thread, runs a member of this one's cluster."""
        return any(
            member.loop is loop
            and any(contact in member._contacts() for contact in self._contacts())
            for member in self._members
        )

    def _contacts(self) -> list[object]:
        """Return the discovery and the addresses by which this cache finds its cluster, or is found."""
        discovery = self.config.discovery
        own = [] if self._where().endswith(":0") else [self._where()]
        return [*self.config.peers, *own, *([] if discovery is None else [discovery])]

    async def start(self) -> None:
        """Start the node if necessary. Concurrent callers share one start.

        Raises:
            ClosedError: the cache was closed, or an operator drained its node.
            WrongLoopError: the cache runs on another thread's loop.
            JoinRefusedError, OSError: see `Node.start`. The next call tries again.
        """
        await self._begin().waiters.result()

    async def reach(self) -> None:
        """Start the node. Unlike `start`, calls do not wait with a start that takes long."""
        instance, timeout = self._begin(), self.config.operation_timeout
        ends_at = instance.started_at + timeout + self.config.join_timeout
        if not instance.ready.done() and (left := ends_at - instance.loop.time()) > 0:
            await instance.waiters.wait(left)
        if not instance.ready.done():
            raise NoQuorumError(f"{self!r} is starting, and waits for other members; see its log")
        instance.ready.result()

    def _begin(self) -> _Instance:
        """Return the current instance; start one if there is none."""
        if self._closed:
            raise closed_error()
        instance = self._instance
        if instance is not None and instance.loop.is_closed():
            self._end(instance)
            instance = None
        if instance is None:
            if self._ended_loop is asyncio.get_running_loop():
                raise ClosedError(f"{self!r}: its event loop is ending")
            instance = self._instance = _Instance(self.name)
            task = instance.scope.spawn(self._run_instance(instance), name="instance")
            # A task that is cancelled before its first step runs no `except` clause.
            task.add_done_callback(lambda _: self._give_up(instance) if task.cancelled() else None)
        else:
            instance.guard.check()
        return instance

    def reopen(self) -> None:
        """Accept calls again if `close` has finished."""
        if self.loop is None:
            self._closed, self._ended_loop = False, None

    async def _watch_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        """Arrange that no node outlives `loop`, which may be ending."""
        if loop not in self._watchers:
            self._watchers = {one: it for one, it in self._watchers.items() if not one.is_closed()}
            self._watchers[loop] = self._end_with(loop)
            await anext(self._watchers[loop])

    async def _end_with(self, loop: asyncio.AbstractEventLoop) -> AsyncGenerator[None]:
        """Stop the instance, and start no other, when `loop` closes its asynchronous generators.

        `asyncio.run` cancels all tasks only once, before that. It misses those that are started later, by the
        clean-up of a task or generator, or by a thread.
        """
        try:
            yield
        finally:
            self._ended_loop = loop
            if (instance := self._instance) is not None and instance.loop is loop:
                await instance.scope.close()
                self._give_up(instance)

    async def _run_instance(self, instance: _Instance) -> None:
        # `asyncio.run` may have cancelled all tasks already, and would then never cancel this one.
        if any(task.cancelling() for task in asyncio.all_tasks()):
            await self._watch_loop(instance.loop)
        try:
            node = instance.node = self._new_node()
            await node.start()
            maps = node._part.maps
            self.handle.attach(maps)
        except Exception as error:  # noqa: BLE001  # The callers of `start` get it.
            self._end(instance)
            instance.ready.set_exception(error)
            if instance.node is not None:
                await instance.node.close()
            return
        self._maps = maps
        instance.ready.set_result(maps)
        try:
            await node.wait_closed()
        except asyncio.CancelledError:  # `finally` would also run if a child discards the task.
            self._count_ended_loop()
            try:
                if not self._closed:
                    await self._watch_loop(instance.loop)
                # The loop is ending, so the application's `close` may come too late.
                await node.close()
            finally:
                self._end(instance)
            raise
        self._closed = True  # A node that an operator drained must not restart either.
        self._end(instance)

    def _new_node(self) -> Node:
        config = self.config
        if met := [one.node.address for one in self._parents if one.node is not None]:
            name = config.name and f"{config.name}-{os.getpid()}"  # The parent has the name itself.
            config = config.with_changes(peers=(*config.peers, *met), name=name)
        config = config.with_changes(tags={**config.tags, PROCESS_TAG: "application"})
        node = Node(config, environment=self._environment)
        self.handle.processors.join(node._part.processors)
        self._members.add(self)
        return node

    def _count_ended_loop(self) -> None:
        """Warn when a second loop ends without `close`. One such loop is usual in a script."""
        if self._closed:
            return
        self._ended_loop_count += 1
        if self._ended_loop_count == 2:
            logger.warning(
                "cache.loop_ended cache=%s: each event loop starts this cache again and stops it; "
                "use SyncCache in the async views of Flask, and of Django under WSGI",
                self.name,
            )

    def _end(self, instance: _Instance) -> None:
        """Detach a node that is stopping. The next call starts a new one."""
        if self._instance is not instance:
            return
        self._instance = self._maps = None

    def _in_child(self) -> None:
        if self._instance is not None:
            self._parents.append(self._instance)
            self._end(self._instance)

    async def close(self) -> None:
        """Close the cache. A node drains first, within `config.leave_timeout`. Idempotent.

        Raises:
            WrongLoopError: the cache runs on another thread's loop.
        """
        instance = self._instance
        if instance is not None and not instance.loop.is_closed():
            instance.guard.check()
        self._closed = True
        if instance is None:
            return
        if not instance.loop.is_closed():
            with anyio_shield():
                if instance.node is not None:
                    await instance.node.close()
                await instance.scope.close()
        self._give_up(instance)

    def _give_up(self, instance: _Instance) -> None:
        """Detach a node that may not have started, and fail the callers that wait for it."""
        self._end(instance)
        if not instance.ready.done() and not instance.loop.is_closed():
            instance.ready.set_exception(ClosedError(f"{self!r}: closed while it started"))
