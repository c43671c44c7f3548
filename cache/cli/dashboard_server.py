"""The server of `cache dashboard`: a client of the cluster, and a reader of durable work."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack, suppress
from typing import Any, Literal

import click

from cache.cli.options import Target
from cache.cli.outcome import NO_CONNECTION, fail
from cache.cluster.client.client import ClusterClient
from cache.cluster.config import TlsConfig
from cache.cluster.config.cluster import check_http
from cache.cluster.discovery.register import Register
from cache.cluster.discovery.siblings import Siblings
from cache.cluster.ids import Address
from cache.cluster.monitoring.dashboard import Dashboard
from cache.cluster.monitoring.observer import ASK_TIMEOUT, Observer
from cache.cluster.monitoring.port import HttpPort
from cache.durable import App
from cache.durable.reports import Report
from cache.errors import CacheError, ConfigError

# Any: JSON or MessagePack values, in this whole module.


class Members:
    """Reaches the members of a cluster: the one at `target.at`, or the current workers of an application."""

    def __init__(self, target: Target, siblings: Siblings | None) -> None:
        self._target = target
        self._register = None if siblings is None else Register(siblings.folder())
        self._secret = target.secret
        self._client: ClusterClient | None = None
        self._last = Address(target.at)
        """The member that described the cluster last."""
        self.observer = Observer(self._ask, self._seeds)

    def _seeds(self) -> list[Address]:
        if self._register is None:
            return [Address(self._target.at)]
        found = [entry.address for entry in self._register.entries() if entry.has_joined]
        if found and self._target.secret is None:
            with suppress(
                OSError
            ):  # The last worker removes the secret, and the next one makes a new one.
                self._secret = self._register.secret()
        return found

    async def _connected(self) -> ClusterClient:
        old = self._client
        if old is not None and old.config.secret == self._secret:
            return old
        files: Any = self._target.tls
        client = self._client = ClusterClient(
            [self._target.at],
            cluster_name=self._target.cluster_name,
            secret=self._secret,
            tls=files and TlsConfig(**files),
        )
        if old is not None:
            await old.close()
        return client

    async def _ask(self, address: Address, what: str) -> Any:
        report = await (await self._connected()).member(address, timeout=ASK_TIMEOUT).inspect(what)
        if what == "view":
            self._last = address
        return report

    async def review(self, action: Literal["pending", "approve", "reject"], name: str) -> Any:
        """List or decide requests to join."""
        await self.observer.view()
        member = (await self._connected()).member(self._last, timeout=self._target.timeout)
        return await member.review_joins(action, name)

    async def close(self) -> None:
        """Close the connections."""
        if self._client is not None:
            await self._client.close()


class VisitedWork:
    """A `WorkSource` that joins the workers only for a change, so that it never keeps a shard."""

    def __init__(self, app: App, stack: AsyncExitStack) -> None:
        self._app = app
        self._stack = stack
        self._read: Callable[[], Awaitable[Report]] | None = None
        self._board = app._board(self._report)
        self.read = self._board.read
        self._changing = asyncio.Lock()
        """Guards the start and the stop of the app."""

    async def _report(self) -> Report:
        if self._read is None:  # This fails until a worker has created the store.
            self._read = await self._stack.enter_async_context(self._app._reading())
        return await self._read()

    async def change(self, action: str, body: Mapping[str, Any]) -> str:
        """See `WorkSource.change`."""
        async with self._changing:
            await self._app.start(worker=False, create=False)
            try:
                return await self._board.change(action, body)
            finally:
                await self._app.close()


async def serve(
    target: Target,
    *,
    name: str | None,
    directory: str | None,
    app: App | None,
    bind: str,
    token: str | None,
    fragment: str,
) -> None:
    """Serve until SIGINT or SIGTERM. Exit at once if there is neither a cluster nor durable work."""
    check_http(Address(bind), token)
    async with AsyncExitStack() as stack:
        members = Members(target, None if name is None else Siblings(name, directory))
        stack.push_async_callback(members.close)
        work = None if app is None else VisitedWork(app, stack)
        await _require_something(members.observer, work, name or target.at)
        pages = Dashboard(name or target.at, members.observer, members.review, lambda: work)
        port = HttpPort(
            token=token,
            why_unready=lambda: None,
            metrics=members.observer.metrics,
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
        click.echo(f"http://{address}/{fragment}")
        await stop.wait()


async def _require_something(observer: Observer, work: VisitedWork | None, name: str) -> None:
    try:
        await observer.view()
    except CacheError as error:
        if work is not None:
            with suppress(ConfigError):
                await work.read("work", {})
                return
        fail(f"{name}: {error}; start the application first, as the same user", NO_CONNECTION)
