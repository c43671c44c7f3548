"""A port for Redis clients or for HTTP, which only one process of a host can hold at a time.

The other processes wait for it (`Takeover`). They periodically check that a member on this host holds it,
because they would otherwise wait unnoticed for an unrelated program.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import msgpack

from cache.cluster.client.messages import Inspect, Inspected
from cache.cluster.ids import Address, MemberId, parse_address
from cache.cluster.membership.members import Member
from cache.cluster.transport.rpc import RpcEndpoint
from cache.errors import CacheError, ConfigError

GAUGE: Final = "resp.port"
"""Name of the gauge that shows a member's Redis port, or 0 if it has none."""

REQUEST_TIMEOUT: Final = 1.0


class SharedPort:
    """Opens a port, and detects when an unrelated program holds it.

    Args:
        bind: the address in `resp_bind` or `http_bind`.
        start: listens on an address, and returns the bound address.
        others: returns the other members on this host.
        rpc: queries those members.
        check_interval: seconds before the first check, and between checks.
        kind: "resp" or "http", the prefix of the setting and of the gauge.
    """

    def __init__(
        self,
        bind: Address,
        start: Callable[[Address], Awaitable[Address]],
        others: Callable[[], Sequence[Member]],
        rpc: RpcEndpoint,
        check_interval: float,
        kind: str = "resp",
    ) -> None:
        self._kind = kind
        self._bind = bind
        self._start = start
        self._others = others
        self._rpc = rpc
        self._check_interval = check_interval
        self._check_at = asyncio.get_running_loop().time() + check_interval
        self._is_foreign = False
        self._holder: MemberId | None = None

    async def open(self) -> Address:
        """Listen; return the bound address.

        Raises:
            OSError: another process has the port (`EADDRINUSE`), or the address cannot be bound.
            ConfigError: that process is not a member of this cluster.
        """
        try:
            return await self._start(self._bind)
        except OSError as error:
            if error.errno == errno.EADDRINUSE and await self._is_taken_by_other_program():
                raise ConfigError(
                    f"{self._kind}_bind={self._bind!r}: another program has this port, and this member waits"
                    " for it; stop that program, or choose another port"
                ) from error
            raise

    async def _is_taken_by_other_program(self) -> bool:
        now = asyncio.get_running_loop().time()
        if now >= self._check_at:
            self._is_foreign = not await self._is_taken_by_member()
            self._check_at = now + self._check_interval
        return self._is_foreign

    async def _is_taken_by_member(self) -> bool:
        """Return whether a member of this host has the port, or may have it because it does not respond."""
        port = parse_address(self._bind)[1]
        for member in sorted(self._others(), key=lambda one: one.id != self._holder):
            try:
                response = await self._rpc.call(
                    member.address, Inspect("stats"), timeout=REQUEST_TIMEOUT
                )
            except CacheError:
                return True
            assert isinstance(response, Inspected)
            if msgpack.unpackb(response.result).get(f"{self._kind}.port") == port:
                self._holder = member.id
                return True
        return False
