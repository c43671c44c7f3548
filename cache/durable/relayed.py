"""`RelayedWork`: the network of a worker that has no port. Its host's member relays the calls to it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec

from cache.cluster.client.messages import CallShard
from cache.cluster.ids import Address
from cache.cluster.relay.link import MemberLink
from cache.cluster.relay.messages import (
    CallWorker,
    FindDead,
    FinishCall,
    FoundDead,
    TakeCalls,
    TakenCalls,
)
from cache.cluster.relay.route import HOP_TIMEOUT, WATCH_HOLD, expect
from cache.cluster.scope import Scope
from cache.cluster.transport.failures import exception_to_failure
from cache.cluster.wire.messages import Failure
from cache.cluster.wire.registry import Reply, Request
from cache.cluster.work_link import PING_TIMEOUT, ShardHandler, WorkSource
from cache.durable.network import Network
from cache.errors import CacheError, ClosedError, ConfigError, OverloadedError
from cache.logs import GuardedLogger
from cache.retries import BACKGROUND, FOREGROUND, RetryPolicy

logger = GuardedLogger(__name__)

LAST_POLL_TIMEOUT: Final = 0.5
"""Seconds for which `close` waits for the member."""

FINISHING: Final = RetryPolicy(errors=(OverloadedError,), first=0.005, longest=0.1)
"""Repeats a `FinishCall` while the connection is full."""


class RelayedWork(Network):
    """The `Network` of the member `worker` of the application `name`. It also stands in for a `WorkLink`."""

    def __init__(self, link: MemberLink, name: str, worker: str, *, has_board: bool) -> None:
        limits = link.config.limits
        # The connection to the member also carries the calls of the cache and of the groups.
        super().__init__(name, limits.in_flight_max // 2, limits.frame_bytes_max)
        self.config = link.config
        self.environment = link.environment
        self.consistent = link.consistent
        self.own_board: WorkSource | None = None
        self.listeners: list[Callable[[], None]] = []
        self._send = link.send
        self._worker = worker
        self._poll = partial(TakeCalls, name, worker, has_board)
        self._scope = Scope(f"network.{worker}")

    async def listen(self, handler: ShardHandler) -> Address:
        """See `Network.listen`."""
        clock = self.environment.clock
        deadline = clock.monotonic() + self.config.join_timeout + self.config.operation_timeout
        first = await FOREGROUND.run(
            partial(self._take, 0.0), may_repeat=lambda: clock.monotonic() < deadline
        )
        self._scope.spawn(self._serve(handler), name="serve")
        return Address(f"{first.address}/{self._worker}")

    async def find_dead(self, addresses: Mapping[str, Address]) -> list[str]:
        """See `WorkLink.find_dead`."""
        timeout = PING_TIMEOUT + self.config.operation_timeout
        return expect(await self._send(None, FindDead({**addresses}), timeout), FoundDead).names

    async def close(self) -> None:
        """See `Network.close`."""
        if not self._scope.is_closed:
            await self._scope.close()
            with suppress(CacheError):
                await self._send(None, self._poll(None), LAST_POLL_TIMEOUT)

    def _send_to(
        self, member: Address, request: CallShard | CallWorker, timeout: float
    ) -> asyncio.Future[Reply]:
        reply: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        if self._scope.is_closed:
            reply.set_exception(ClosedError("the app was closed"))
        else:
            task = self._scope.spawn(self._resolve(reply, member, request, timeout), name="call")
            task.add_done_callback(lambda _: _fail(reply, ClosedError("the app was closed")))
        return reply

    async def _resolve(
        self, reply: asyncio.Future[Reply], member: Address, request: Request, timeout: float
    ) -> None:
        try:
            result = await self._send(member, request, timeout)
        except CacheError as error:
            _fail(reply, error)
        else:
            if not reply.done():
                reply.set_result(result)

    async def _take(self, hold: float) -> TakenCalls:
        # A response that comes after the timeout would take its calls with it.
        timeout = hold + HOP_TIMEOUT + self.config.operation_timeout
        return expect(await self._send(None, self._poll(hold), timeout), TakenCalls)

    async def _serve(self, handler: ShardHandler) -> None:
        while True:
            taken = await BACKGROUND.run(partial(self._take, WATCH_HOLD))
            for call in taken.calls:
                self._scope.spawn_if_open(self._finish(handler, *call), name="finish")
            if not taken.calls:  # The members may have changed.
                for listener in self.listeners:
                    listener()

    async def _finish(
        self, handler: ShardHandler, number: int, is_for_board: bool, request: bytes
    ) -> None:
        outcome: bytes | Failure
        try:
            outcome = await self._show(request) if is_for_board else (await handler(request)).result
        except Exception as error:  # The caller gets it.
            if not isinstance(error, CacheError):
                logger.exception("durable.call_failed")
            outcome = exception_to_failure(error)
        finish, timeout = FinishCall(self._worker, number, outcome), self.config.operation_timeout
        with suppress(CacheError):  # The call then ends as indeterminate.
            await FINISHING.run(partial(self._send, None, finish, timeout))

    async def _show(self, request: bytes) -> bytes:
        if (board := self.own_board) is None:
            raise ConfigError("the app is starting")
        method, name, arguments = msgspec.json.decode(request)
        serve = board.read if method == "read" else board.change
        return msgspec.json.encode(await serve(name, arguments))


def _fail(reply: asyncio.Future[Reply], error: CacheError) -> None:
    if not reply.done():
        reply.set_exception(error)
