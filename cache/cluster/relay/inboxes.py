"""`Inboxes`: a member keeps the calls for its workers, which have no port, until they collect them.

A call is delivered at most once. It is rejected if its worker has not taken it, and indeterminate otherwise.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from random import Random
from typing import Final

from cache.cluster.client.messages import Called
from cache.cluster.relay.messages import CallWorker, FinishCall, TakeCalls, TakenCalls
from cache.cluster.transport.failures import failure_to_exception
from cache.cluster.transport.rpc import Peer, RpcEndpoint
from cache.cluster.waiters import wait_for_event
from cache.cluster.wire.messages import Done, Failure
from cache.errors import IndeterminateError, NotOwnerError, OverloadedError

BATCH_BYTES: Final = 64 * 1024
"""Bytes of the requests that one response carries, unless a single one is larger."""


@dataclass(slots=True)
class _Inbox:
    application: str
    has_board: bool
    connection: str = ""
    """The `Peer.key` of the worker's latest poll."""
    outcomes: dict[int, asyncio.Future[bytes | Failure | None]] = field(default_factory=dict)
    """The unfinished calls by number. None means that the worker is gone."""
    untaken: dict[int, tuple[bool, bytes]] = field(default_factory=dict)
    untaken_bytes: int = 0
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    """Ends the latest poll."""

    def take(self, number: int) -> tuple[bool, bytes] | None:
        if (call := self.untaken.pop(number, None)) is not None:
            self.untaken_bytes -= len(call[1])
        return call


class Inboxes:
    """The inboxes of one member.

    Args:
        bytes_max: limits the untaken requests of one worker.
        on_gone: called with the application and the name of a worker whose connection has ended.
    """

    def __init__(
        self, rpc: RpcEndpoint, rng: Random, bytes_max: int, on_gone: Callable[[str, str], None]
    ) -> None:
        self._rpc = rpc
        self._bytes_max = bytes_max
        self._on_gone = on_gone
        self._inboxes: dict[str, _Inbox] = {}
        # A worker may finish a call of the member before this one.
        self._numbers = itertools.count(rng.getrandbits(62))
        rpc.register(CallWorker, self._on_call)
        rpc.register(TakeCalls, self._on_take)
        rpc.register(FinishCall, self._on_finish)
        rpc.on_client_gone.append(self._on_client_gone)

    def __contains__(self, worker: str) -> bool:
        return worker in self._inboxes

    def with_board(self) -> str | None:
        """Return the oldest worker that has a board, or None."""
        return next((name for name, inbox in self._inboxes.items() if inbox.has_board), None)

    def wake_all(self) -> None:
        """End the polls of all workers."""
        for inbox in self._inboxes.values():
            inbox.wake.set()

    async def call(
        self, worker: str, request: bytes, timeout: float, *, is_for_board: bool = False
    ) -> bytes:
        """Return a worker's response to `request`, or raise its error."""
        if (inbox := self._inboxes.get(worker)) is None:
            raise NotOwnerError(f"the worker {worker} does not run at {self._rpc.address}")
        if inbox.untaken_bytes > self._bytes_max:
            raise OverloadedError(
                f"too many calls wait for the worker {worker} (limits.send_buffer_bytes_max)"
            )
        number = next(self._numbers)
        future = inbox.outcomes[number] = asyncio.get_running_loop().create_future()
        inbox.untaken[number] = is_for_board, request
        inbox.untaken_bytes += len(request)
        inbox.wake.set()
        try:
            await asyncio.wait((future,), timeout=timeout)
        finally:
            del inbox.outcomes[number]
            is_taken = inbox.take(number) is None
        outcome: bytes | Failure | None = future.result() if future.done() else None
        if outcome is None:
            error = IndeterminateError if is_taken else NotOwnerError
            raise error(f"the worker {worker} at {self._rpc.address} has ended or does not respond")
        if isinstance(outcome, Failure):
            raise failure_to_exception(outcome)
        return outcome

    async def _on_call(self, message: CallWorker, _: Peer) -> Called:
        return Called(await self.call(message.worker, message.request, message.timeout))

    def _on_take(self, message: TakeCalls, peer: Peer) -> Done | Awaitable[TakenCalls]:
        """Note the connection before any wait, because it may end in that time."""
        if message.hold is None:
            self._remove(message.worker)
            return Done()
        inbox = self._inboxes.get(message.worker) or _Inbox(message.application, message.has_board)
        self._inboxes[message.worker] = inbox
        inbox.wake.set()
        inbox.connection, inbox.wake = peer.key, asyncio.Event()
        return self._hold(inbox, inbox.wake, message.hold)

    async def _hold(self, inbox: _Inbox, wake: asyncio.Event, hold: float) -> TakenCalls:
        if not inbox.untaken:
            await wait_for_event(wake, hold)
        calls: list[tuple[int, bool, bytes]] = []
        size = 0
        # The worker has abandoned this poll if it has sent a later one.
        while inbox.untaken and inbox.wake is wake:
            number, (is_for_board, request) = next(iter(inbox.untaken.items()))
            if (size := size + len(request)) > BATCH_BYTES and calls:
                break
            inbox.take(number)
            calls.append((number, is_for_board, request))
        return TakenCalls(self._rpc.address or "", calls)

    def _on_finish(self, message: FinishCall, _: Peer) -> Done:
        inbox = self._inboxes.get(message.worker)
        future = None if inbox is None else inbox.outcomes.get(message.number)
        if future is not None and not future.done():
            future.set_result(message.outcome)
        return Done()

    def _on_client_gone(self, peer: Peer) -> None:
        for worker, inbox in list(self._inboxes.items()):
            if inbox.connection == peer.key:
                self._remove(worker)
                self._on_gone(inbox.application, worker)

    def _remove(self, worker: str) -> None:
        if (inbox := self._inboxes.pop(worker, None)) is not None:
            inbox.wake.set()
            inbox.wake = asyncio.Event()  # No poll takes the calls that are left.
            for future in inbox.outcomes.values():
                if not future.done():
                    future.set_result(None)
