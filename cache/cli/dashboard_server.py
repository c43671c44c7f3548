"""The server of `cache dashboard`: a client of the cluster, and a reader of durable work."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from typing import Final

from cache.cli.members import TargetMembers
from cache.cli.options import Target
from cache.cli.outcome import NO_CONNECTION, fail, say
from cache.cluster.config.cluster import check_http
from cache.cluster.ids import Address
from cache.cluster.monitoring.observer import REQUEST_TIMEOUT, Observer
from cache.cluster.monitoring.prometheus import task_exposition
from cache.durable.visits import VisitedWork
from cache.errors import CacheError, ConfigError, UnavailableError
from cache.ports.http.dashboard import Dashboard
from cache.ports.http.server import HttpPort
from cache.runtime.asyncio_cleanup import time_limit

SCRAPE_TIMEOUT: Final = 8.0
"""Seconds for each part of `/metrics`. Prometheus gives up after 10 by default."""

WATCH_INTERVAL: Final = 5.0
"""Seconds between two looks at the cache, so that the history also covers times without an open page."""


async def serve(
    target: Target,
    *,
    work: VisitedWork | None,
    bind: str,
    token: str | None,
    fragment: str,
    shows_values: bool,
) -> None:
    """Serve until SIGINT or SIGTERM. Exit at once if there is neither a cluster nor durable work."""
    check_http(Address(bind), token)
    async with AsyncExitStack() as stack:
        members = TargetMembers(target, member_timeout=REQUEST_TIMEOUT)
        stack.push_async_callback(members.close)
        if work is not None:
            stack.push_async_callback(work.close)
        await _require_cluster_or_work(members.observer, work, target)
        pages = Dashboard(
            target.name,
            members.observer,
            members.review,
            lambda: work,
            members.delete,
            shows_values=shows_values,
            is_apart=True,
        )
        port = HttpPort(
            token=token,
            why_unready=lambda: None,
            metrics=lambda: metrics(members.observer, work),
            reads=pages.reads,
            changes=pages.changes,
        )
        stack.push_async_callback(port.close)
        try:
            address = await port.start(Address(bind))
        except OSError as error:
            raise ConfigError(f"{error.strerror}; choose another port with --http") from error
        stop = asyncio.Event()
        with suppress(NotImplementedError):  # Windows: Ctrl-C is a KeyboardInterrupt instead.
            for number in (signal.SIGINT, signal.SIGTERM):
                asyncio.get_running_loop().add_signal_handler(number, stop.set)
        say(f"http://{address}/{fragment}")
        while not stop.is_set():
            with suppress(TimeoutError):
                async with time_limit(WATCH_INTERVAL):
                    await stop.wait()
            with suppress(CacheError):
                if not stop.is_set():
                    await members.observer.picture()


async def metrics(observer: Observer, work: VisitedWork | None) -> str:
    """Return the readings of the members and of the tasks. Omit a part that cannot be read."""
    if work is None:
        return await observer.metrics()

    async def of_tasks() -> str:
        return task_exposition(await work.read("tasks", {}))

    async def or_nothing(read: Callable[[], Awaitable[str]]) -> str:
        with suppress(CacheError, TimeoutError):
            async with time_limit(SCRAPE_TIMEOUT):
                return await read()
        return ""

    if text := "".join(await asyncio.gather(or_nothing(observer.metrics), or_nothing(of_tasks))):
        return text
    raise UnavailableError("neither a member nor the store of durable work responds")


async def _require_cluster_or_work(
    observer: Observer, work: VisitedWork | None, target: Target
) -> None:
    try:
        await observer.picture()
    except UnavailableError as error:
        if work is not None:
            with suppress(ConfigError):
                await work.read("work", {})
                return
        fail(target.describe_failure(str(error)), NO_CONNECTION)
