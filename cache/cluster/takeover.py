"""Takes over a resource that only one process of a host can hold, such as a fixed port.

The operating system grants the resource to the first process that opens it, and releases it when that process
exits or dies. No election or failure detection is needed. The other processes retry every `INTERVAL` seconds.
"""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Awaitable, Callable
from typing import Final, Generic, TypeVar

from cache.cluster.ids import Address, parse_address
from cache.errors import CacheError, StorageInUseError
from cache.logs import GuardedLogger

logger = GuardedLogger(__name__)

INTERVAL: Final = 0.5
"""Seconds between two attempts; each costs a few system calls."""

T = TypeVar("T")


class Takeover(Generic[T]):
    """One process's claim to an exclusive resource of its host.

    Args:
        name: names the resource in the log.
        open: opens and returns the resource; raises `OSError` (`EADDRINUSE`) or `StorageInUseError` while
            another process holds it.
        wait_closed: returns when the resource has closed. None if it stays open until this process stops.
    """

    def __init__(
        self,
        name: str,
        open: Callable[[], Awaitable[T]],  # noqa: A002  (its verb)
        wait_closed: Callable[[T], Awaitable[None]] | None = None,
    ) -> None:
        self.name = name
        self.held: T | None = None
        """The resource, while this process holds it."""
        self._open = open
        self._wait_closed = wait_closed

    async def open(self) -> None:
        """Open the resource.

        Raises:
            OSError, CacheError: another process holds it, or it cannot be opened at all.
        """
        self.held = await self._open()

    async def attempt(self) -> bool:
        """Open the resource unless another process holds it; return whether this process holds it now.

        Raises:
            OSError, CacheError: it cannot be opened for another reason.
        """
        try:
            await self.open()
        except StorageInUseError:
            return False
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            return False
        return True

    async def keep(self) -> None:
        """Take over the resource whenever it is free, even after it has closed in this process."""
        while True:
            if self.held is None:
                await self.wait()
            elif self._wait_closed is None:
                return
            else:
                await self._wait_closed(self.held)
                self.held = None

    async def wait(self) -> None:
        """Retry until this process holds the resource. A repeated failure is logged once."""
        failed = ""
        while True:
            await asyncio.sleep(INTERVAL)
            try:
                if await self.attempt():
                    logger.info("takeover.done name=%s", self.name)
                    return
                failed = ""
            except (CacheError, OSError) as error:  # The failure may be temporary.
                if repr(error) != failed:
                    logger.warning("takeover.failed name=%s error=%r", self.name, error)
                failed = repr(error)


def require_free(address: Address) -> None:
    """Check that a port is free, which is cheaper than building the server that would listen on it.

    Raises:
        OSError: another process has the port (`EADDRINUSE`), or this host does not have the address.
    """
    host, port = parse_address(address)
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # As asyncio's servers do.
        probe.bind((host, port))
