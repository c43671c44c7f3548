"""The life of a member that a worker has started: it serves while its host has workers or Redis clients."""

from __future__ import annotations

import asyncio
import errno
import math
import signal
from collections.abc import Callable
from typing import Final

from cache.cluster.config import ClusterConfig
from cache.cluster.hosting.files import STDERR
from cache.cluster.hosting.logs import start_log
from cache.cluster.hosting.settings import Summary
from cache.cluster.node import Node
from cache.daemon.duties import MemberProcess
from cache.errors import CacheError
from cache.runtime.logs import GuardedLogger
from cache.runtime.scope import Scope
from cache.store.folder import Place

logger = GuardedLogger(__name__)

LINGER: Final = 30.0
"""Seconds for which the member outlives the last worker, so that a restart does not touch the cluster."""

TERM_PATIENCE: Final = 10.0
"""Seconds for which the member serves its workers after SIGTERM. systemd sends that to all at once."""

LOOK_INTERVAL: Final = 0.1

BIND_PATIENCE: Final = 1.0
"""Seconds for which a taken port is tried again. A predecessor whose folder was removed may have it."""


def run(config: ClusterConfig, summary: Summary, place: Place, lock: int) -> None:
    """Run the member in this process, which has its lock.

    The exit status tells nothing. In a container, gunicorn adopts this process, and would stop at some.
    """
    start_log(place.meeting)
    (place.meeting / STDERR).write_bytes(b"")
    with asyncio.Runner(loop_factory=_loop_factory()) as runner:
        runner.run(_Member(MemberProcess(config, summary, place, lock)).run())


class _Member:
    def __init__(self, post: MemberProcess) -> None:
        self._post = post
        self._node: Node | None = None
        self._linger, self._ends_at = LINGER, math.inf

    async def run(self) -> None:
        loop, post = asyncio.get_running_loop(), self._post
        loop.add_signal_handler(signal.SIGTERM, self._end_within, TERM_PATIENCE)
        loop.add_signal_handler(signal.SIGINT, self._end_within, 0.0)
        scope = Scope("member")
        scope.spawn(post.keep_files(), name="files")
        serving = scope.spawn(self._serve(), name="serve")
        try:
            is_replaced = await self._await_end(serving)
            if self._node is not None and not serving.done():
                await post.close(self._node, is_replaced=is_replaced)
        finally:
            await scope.close()

    def _end_within(self, seconds: float) -> None:
        self._linger = 0.0
        self._ends_at = min(self._ends_at, asyncio.get_running_loop().time() + seconds)

    async def _await_end(self, serving: asyncio.Task[None]) -> bool:
        """Return when this member should end; True if a successor takes its store."""
        now, post = asyncio.get_running_loop().time, self._post
        seen_at = now()
        while not serving.done() and not post.is_lost and now() < self._ends_at:
            if post.files.must_retire(post.card):
                return True
            if post.files.has_workers() or (self._linger and post.has_clients()):
                seen_at = now()
            elif now() - seen_at >= self._linger:
                break
            await asyncio.wait([serving], timeout=LOOK_INTERVAL)
        return False

    async def _serve(self) -> None:
        try:
            node = await self._start()
        except Exception as error:  # The workers raise it.
            if not isinstance(error, (CacheError, OSError)):
                logger.exception("member.crashed")
            if self._post.card.state == "starting":
                self._post.tell_failure(error)
            return
        self._post.tell_serving(node)
        await node.wait_closed()
        if self._post.card.state == "serving":
            self._post.tell(state="drained")

    async def _start(self) -> Node:
        now = asyncio.get_running_loop().time
        deadline = now() + BIND_PATIENCE
        while True:
            node = self._node = await self._post.make_node()
            try:
                await node.start()
            except OSError as error:
                if error.errno != errno.EADDRINUSE or now() > deadline:
                    raise
                await asyncio.sleep(2 * LOOK_INTERVAL)
            else:
                return node


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    try:
        import uvloop  # noqa: PLC0415  # It is optional.
    except ImportError:
        return None
    return uvloop.new_event_loop
