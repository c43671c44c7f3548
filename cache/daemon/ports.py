"""`PortsPart`: the node in the process that has the ports of a host without `peers`."""

from __future__ import annotations

import asyncio
import errno
import importlib
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote

from cache.cluster.config import ClusterConfig
from cache.cluster.hosting.files import MemberFiles
from cache.cluster.hosting.host import Host
from cache.cluster.hosting.host_part import HostPart
from cache.cluster.ids import Address, parse_address
from cache.errors import ConfigError
from cache.openings.nodes import node_of_host
from cache.runtime.logs import GuardedLogger
from cache.runtime.scope import Scope
from cache.store.folder import Place
from cache.store.private import make_private_folder, meeting_folder
from cache.store.roster import Roster

# ruff: noqa: D102  (`Node` documents the methods)

logger = GuardedLogger(__name__)

MODULES: Final = {"resp": "cache.daemon.redis_port", "http": "cache.daemon.http_port"}
"""The module with the `open_port` of each kind. aiohttp takes long to load."""

LOOK_INTERVAL: Final = 0.05

BIND_PATIENCE: Final = 1.5
"""Seconds for which the start waits for a taken port. A predecessor may be sending its last replies."""


class OpenPort(NamedTuple):
    """A port that listens."""

    address: str
    close: Callable[[], Awaitable[None]]
    has_listeners: Callable[[], bool] = bool
    """Returns whether clients would miss messages if this process left the store."""
    has_clients: Callable[[], bool] = bool


class PortsPart(HostPart):
    """Opens each port, at once or when another program has given it up.

    Args:
        files: those of this process.
        on_open: called when a port has opened late.
    """

    def __init__(
        self, config: ClusterConfig, files: MemberFiles, on_open: Callable[[], None]
    ) -> None:
        super().__init__(Host(config, node_of_host, has_ports=True))
        if (place := self._host.backend.store.place) is not None:
            Roster.at(place).stay_out()  # This process is no worker.
        self._files, self._on_open = files, on_open
        self._open: dict[str, OpenPort] = {}
        self._scope, self._undo = Scope("ports"), AsyncExitStack()

    @property
    def resp_address(self) -> Address | None:
        return Address(self._open["resp"].address) if "resp" in self._open else None

    @property
    def http_address(self) -> Address | None:
        return Address(self._open["http"].address) if "http" in self._open else None

    def has_clients(self) -> bool:
        """Return whether a client is connected to the Redis port."""
        return any(port.has_clients() for port in self._open.values())

    async def start(self, node: object) -> None:
        now = asyncio.get_running_loop().time
        try:
            await super().start(node)
            deadline = now() + BIND_PATIENCE
            while (errors := await self._open_missing()) and now() < deadline:
                for bind in errors:  # Later, its holder might just be between two workers.
                    _end_abandoned(bind)
                await asyncio.sleep(LOOK_INTERVAL)
        except BaseException:
            await self.close()
            raise
        for error in errors.values():
            logger.warning("ports.taken: %s; it opens when that program has ended", error.strerror)
        self._scope.spawn(self._attend(), name="attend")

    async def _open_missing(self) -> dict[Address, OSError]:
        """Open the ports that are not open, and return the errors of those that are taken."""
        errors = {}
        for kind, bind in (("resp", self.config.resp_bind), ("http", self.config.http_bind)):
            if bind is None or kind in self._open:
                continue
            try:
                port = await importlib.import_module(MODULES[kind]).open_port(self._host)
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
                errors[bind] = error
            else:
                self._open[kind] = port
                self._undo.push_async_callback(port.close)
                self._register(bind)
        return errors

    async def _attend(self) -> None:
        while True:
            await asyncio.sleep(LOOK_INTERVAL)
            count = len(self._open)
            with suppress(OSError):
                await self._open_missing()
                if self._files.must_rest():
                    if not any(port.has_listeners() for port in self._open.values()):
                        self._host.backend.store.rest()
                    self._files.note_rested()
            if len(self._open) > count:
                self._on_open()

    def _register(self, bind: Address) -> None:
        """Tell other applications who has a port, so that they need not wait until this process ends."""
        if parse_address(bind)[1]:
            with suppress(OSError, ConfigError):
                make_private_folder((link := _link_of(bind)).parent)
                link.unlink(missing_ok=True)
                link.symlink_to(self._files.folder)
                self._undo.callback(link.unlink, missing_ok=True)

    async def close(self) -> None:
        self._open.clear()
        self._undo.push_async_callback(self._scope.close)
        try:
            await self._undo.aclose()
        finally:
            await super().close()


def _link_of(bind: Address) -> Path:
    return meeting_folder(None) / f"port-{quote(bind, safe='')}"


def _end_abandoned(bind: Address) -> None:
    """End the process that has a port for a stopped application. Our clients would get that one's data."""
    with suppress(OSError, ConfigError):
        make_private_folder((link := _link_of(bind)).parent)
        files = MemberFiles(Place(link.readlink(), None, None))
        if not files.has_workers() and (card := files.running_card()):
            files.ask_to_retire(card)
