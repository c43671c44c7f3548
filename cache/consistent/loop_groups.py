"""`LoopGroups`: the consistent structures of a process that is no member, for one event loop."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Generic, TypeVar

from cache.cluster.config import ClusterConfig
from cache.cluster.raft.founding import group_names
from cache.cluster.raft.host import group_of
from cache.cluster.raft.status import GroupInfo
from cache.consistent.consistent import Consistent
from cache.errors import RejectedError
from cache.features.drivers import is_blocking, sleep
from cache.runtime.clock import Clock, SystemClock
from cache.runtime.forks import watch
from cache.runtime.loop_guard import LoopGuard
from cache.runtime.scope import Scope
from cache.runtime.threads import running_loop

if TYPE_CHECKING:
    from cache.consistent.caller import GroupCaller
    from cache.consistent.host_group import HostGroup

CLOSE_TIMEOUT: Final = 2.0
"""Seconds in which a group closes its session. Otherwise the session ends like that of a dead process."""

POLL_INTERVAL: Final = 0.002

G = TypeVar("G", "GroupCaller", "HostGroup")


class LoopGroups(ABC, Generic[G]):
    """The groups of the running loop. They close when that loop cancels its tasks.

    Args:
        check: called before each use of a group until it has returned once. It raises if the host's
            settings do not fit its stored log.
    """

    def __init__(
        self, config: ClusterConfig, clock: Clock, check: Callable[[], None] | None
    ) -> None:
        self.config = config
        self._clock = clock
        self._check = check
        self._is_closing = False
        self._scope, self._guard = Scope("consistent"), LoopGuard(config.cluster_name)
        self._names = group_names(config.consistent.groups)
        self._groups: dict[str, G] = {name: self._make_group(name) for name in self._names}
        self.consistent = Consistent(
            self._group_of, clock, self._scope, info=self._info, give_up=self._check_and_give_up
        )
        self._loop = asyncio.get_running_loop()
        self._keeper = Scope("consistent").spawn(self._keep(), name="keep")
        self._keeper.add_done_callback(lambda _: self.stop())  # It may be cancelled before it runs.
        watch(self, lambda log: log._guard.forked())

    @property
    def has_ended(self) -> bool:
        """Whether the groups have closed, or can no longer run."""
        return self._keeper.done() or self._loop.is_closed()

    @property
    def _is_loop_ending(self) -> bool:
        return bool(self._keeper.cancelling()) and not self._is_closing

    @abstractmethod
    def _make_group(self, name: str) -> G:
        """Return the caller of one group."""

    @abstractmethod
    def _info(self) -> dict[str, GroupInfo]:
        """See `Consistent.info`."""

    @abstractmethod
    async def _give_up(self, group: str, uuid: str, assume_dead: bool) -> None:
        """See `Consistent.give_up`."""

    def _group_of(self, name: str) -> G:
        self._check_once()
        return self._groups[group_of(name, self._names)]

    def _check_once(self) -> None:
        if self._check is not None:
            self._check()
            self._check = None

    async def _check_and_give_up(self, group: str, uuid: str, assume_dead: bool) -> None:
        if group not in self._groups:
            raise RejectedError(f"group {group!r} does not exist; `info` lists the groups")
        self._check_once()
        await self._give_up(group, uuid, assume_dead)

    async def _keep(self) -> None:
        try:
            await asyncio.Future()
        except asyncio.CancelledError:
            await asyncio.gather(*(group.close(CLOSE_TIMEOUT) for group in self._groups.values()))
            await self._scope.close()
            raise

    async def close(self) -> None:
        """Close the sessions, which releases their locks. It works in any thread, under both drivers."""
        self._is_closing = True
        deadline = SystemClock.monotonic() + 2 * CLOSE_TIMEOUT
        blocks_loop = await is_blocking() and running_loop() is self._loop
        with suppress(RuntimeError):  # The loop is closed.
            self._loop.call_soon_threadsafe(self._keeper.cancel)
        if blocks_loop or not self._loop.is_running():
            self.stop()
            return
        while not self.has_ended and SystemClock.monotonic() < deadline:
            await sleep(POLL_INTERVAL)

    def stop(self) -> None:
        """Stop at once. The sessions end like those of a dead process."""
        for group in self._groups.values():
            with suppress(RuntimeError):  # A waiter's loop is closed.
                group.stop()
