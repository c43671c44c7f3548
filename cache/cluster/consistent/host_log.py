"""`HostLog`: the consistent structures of one host for one event loop, without a member."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from cache.clock import SystemClock
from cache.cluster.config import ClusterConfig
from cache.cluster.consistent.consistent import Consistent
from cache.cluster.consistent.earlier_log import claim_host_log
from cache.cluster.consistent.machine import ConsistentMachine
from cache.cluster.consistent.shared_group import SharedGroup
from cache.cluster.discovery.siblings import Siblings, host_label
from cache.cluster.loop_guard import LoopGuard
from cache.cluster.raft.founding import group_names
from cache.cluster.raft.host import group_of
from cache.cluster.scope import Scope
from cache.errors import RejectedError
from cache.features.drivers import is_blocking, sleep
from cache.forks import watch
from cache.threads import running_loop

CLOSE_TIMEOUT: Final = 2.0
"""Seconds in which a group closes its session and flushes. Otherwise the other processes close it."""

POLL_INTERVAL: Final = 0.002


class HostLog:
    """The groups of the shared log, on the running loop. They close when that loop cancels its tasks.

    Args:
        config: the settings of the siblings.
        root: the folder in which the host's store lies.
    """

    def __init__(self, config: ClusterConfig, root: Path) -> None:
        siblings = config.discovery
        assert isinstance(siblings, Siblings), "only siblings share a store"
        folder = siblings.log_folder(config.data_dir)
        folder = root / folder.name if config.data_dir is None else folder
        self._claim = partial(claim_host_log, folder, root, siblings, config.data_dir)
        self._is_claimed = False
        clock = SystemClock()
        self._scope, self._guard = Scope("consistent"), LoopGuard(siblings.app)
        self._names = group_names(config.consistent.groups)
        self._groups: dict[str, SharedGroup] = {
            name: SharedGroup(
                name,
                folder,
                ConsistentMachine(),
                ttl=config.consistent.session_ttl,
                timeout=config.operation_timeout,
                boot=host_label(),
                clock=clock,
                scope=self._scope,
                guard=self._guard,
            )
            for name in self._names
        }
        self.consistent = Consistent(
            self._group_of,
            clock,
            self._scope,
            info=lambda: {name: group.info() for name, group in self._groups.items()},
            give_up=self._give_up,
        )
        self._loop = asyncio.get_running_loop()
        self._keeper = Scope("consistent").spawn(self._keep(), name="keep")
        self._keeper.add_done_callback(lambda _: self.stop())  # It may be cancelled before it runs.
        watch(self, lambda log: log._guard.forked())

    @property
    def has_ended(self) -> bool:
        """Whether the groups have closed, or can no longer run."""
        return self._keeper.done() or self._loop.is_closed()

    def _group_of(self, name: str) -> SharedGroup:
        self._check_folder()
        return self._groups[group_of(name, self._names)]

    def _check_folder(self) -> None:
        if not self._is_claimed:
            self._claim()
            self._is_claimed = True

    async def _give_up(self, group: str, uuid: str, _assume_dead: bool) -> None:
        if group not in self._groups:
            raise RejectedError(f"group {group!r} does not exist; `info` lists the groups")
        self._check_folder()
        await self._groups[group].give_up(uuid)

    async def _keep(self) -> None:
        try:
            await asyncio.Future()
        except asyncio.CancelledError:
            await asyncio.gather(*(group.close(CLOSE_TIMEOUT) for group in self._groups.values()))
            await self._scope.close()
            raise

    async def close(self) -> None:
        """Close the sessions, which releases their locks. It works in any thread, under both drivers."""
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
        """Close the files. The next process that needs this one's locks closes its sessions."""
        for group in self._groups.values():
            with suppress(RuntimeError):  # A waiter's loop is closed.
                group.stop()
