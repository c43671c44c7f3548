"""`Lines`: how a caller's requests travel. `LoopLines` sends those of one event loop, in shared messages."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, Protocol

from cache.cluster.calls.messages import FetchRoutes, Ran, Read, Run, Values
from cache.cluster.ids import Address
from cache.cluster.transport.rpc import Peer, RpcEndpoint
from cache.cluster.wire.registry import Reply, Request
from cache.errors import CacheError, ClosedError, OperationTimeoutError, RemoteProtocolError

BUNDLE_ITEMS: Final = 1024
BUNDLE_BYTES: Final = 1 << 20
"""The bounds of a shared message. A larger request has a message of its own."""

SILENCE: Final = 0.5
"""Seconds without a response after which a client asks others whether the member still belongs."""

Requests = Sequence[tuple[Address, Request]]


class Lines(Protocol):
    """A caller's connections. Both methods return the error of a request in place of its response."""

    def call(
        self, address: Address, request: Request, timeout: float
    ) -> Awaitable[Reply | CacheError]:
        """Send one request."""
        ...

    async def exchange(
        self, requests: Requests, timeout: float, *, takes_first: bool = False
    ) -> Sequence[Reply | CacheError | None]:
        """Send requests at once. With `takes_first`, those that respond later than the first get None."""
        ...


class _Bundle:
    """The requests of one kind that go to one member in one turn of the loop."""

    __slots__ = ("items", "requests", "size", "timeout", "waiters")

    def __init__(self) -> None:
        self.requests: list[Any] = []  # Any: all of one type
        self.waiters: list[asyncio.Future[Reply | CacheError]] = []
        self.items = self.size = 0
        self.timeout = 0.0


class LoopLines:
    """The `Lines` of one event loop.

    Args:
        rpc: carries the messages.
        local: the address and the handlers of the member that runs on this loop, if one does.
        on_silence: called with a member that has not responded for a while.
    """

    def __init__(
        self,
        rpc: RpcEndpoint,
        local: tuple[Address, Mapping[type, Callable[[Any, Peer], Any]]] | None = None,
        on_silence: Callable[[Address], None] | None = None,
    ) -> None:
        # Any: a request, and a response or its future.
        self._rpc = rpc
        self._address, self._handlers = local or (None, {})
        self._on_silence = on_silence
        self._loop = asyncio.get_running_loop()
        self._bundles: dict[tuple[Address, object], _Bundle] = {}
        self._waiting: dict[Address, int] = {}
        self._heard: set[Address] = set()
        self._timer: asyncio.TimerHandle | None = None

    def call(
        self, address: Address, request: Request, timeout: float
    ) -> asyncio.Future[Reply | CacheError]:
        """Send one request, together with the others of this turn of the loop."""
        if type(request) is Read:
            kind, items, size = request.map, len(request.keys), 0
        elif type(request) is Run:
            kind, items = None, len(request.attempts)
            size = sum(len(attempt[2]) for attempt in request.attempts)
        else:
            kind, items, size = request if type(request) is FetchRoutes else object(), 0, 0
        if not self._bundles:
            self._loop.call_soon(self._flush)
        bundle = self._bundles.get((address, kind))
        if bundle is not None and (
            bundle.items + items > BUNDLE_ITEMS or bundle.size + size > BUNDLE_BYTES
        ):
            self._send(address, bundle)
            bundle = None
        if bundle is None:
            bundle = self._bundles[address, kind] = _Bundle()
            bundle.timeout = timeout
        waiter: asyncio.Future[Reply | CacheError] = self._loop.create_future()
        bundle.requests.append(request)
        bundle.waiters.append(waiter)
        bundle.items, bundle.size = bundle.items + items, bundle.size + size
        if timeout < bundle.timeout:
            bundle.timeout = timeout
        return waiter

    async def exchange(
        self, requests: Requests, timeout: float, *, takes_first: bool = False
    ) -> Sequence[Reply | CacheError | None]:
        """See `Lines.exchange`."""
        calls = [self.call(address, request, timeout) for address, request in requests]
        if not takes_first:
            return [await call for call in calls]
        await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
        return [call.result() if call.done() else None for call in calls]

    def _flush(self) -> None:
        bundles, self._bundles = self._bundles, {}
        for (address, _), bundle in sorted(
            bundles.items(), key=lambda one: one[0][0] == self._address
        ):
            self._send(address, bundle)

    def _send(self, address: Address, bundle: _Bundle) -> None:
        request = _joined(bundle.requests)
        if address == self._address and (handler := self._handlers.get(type(request))) is not None:
            self._serve(handler, request, bundle)
            return
        try:
            call = self._rpc.call(address, request, timeout=bundle.timeout, anybody=True)
        except CacheError as error:
            _settle(bundle, error)
            return
        self._rpc.flush(address)
        call.add_done_callback(partial(self._on_done, address, bundle))
        if self._on_silence is not None:
            self._waiting[address] = self._waiting.get(address, 0) + 1
            self._timer = self._timer or self._loop.call_later(SILENCE, self._check_silence, set())

    def _serve(
        self, handler: Callable[[Any, Peer], Any], request: Request, bundle: _Bundle
    ) -> None:
        try:
            reply = handler(request, Peer(None, None))
        except CacheError as error:
            reply = error
        if isinstance(reply, Awaitable):
            call = asyncio.ensure_future(reply)
            timer = self._loop.call_later(bundle.timeout, _settle, bundle, _timed_out())
            call.add_done_callback(lambda _: timer.cancel())
            call.add_done_callback(partial(self._on_done, None, bundle))
        else:
            _settle(bundle, reply)

    def _on_done(
        self, address: Address | None, bundle: _Bundle, call: asyncio.Future[Reply]
    ) -> None:
        if address is not None and address in self._waiting:
            self._heard.add(address)
            if left := self._waiting.pop(address) - 1:
                self._waiting[address] = left
        error = ClosedError("the node was closed") if call.cancelled() else call.exception()
        _settle(bundle, error if isinstance(error, CacheError) else call.result())

    def _check_silence(self, waited: set[Address]) -> None:
        assert self._on_silence is not None
        for address in sorted((waited & self._waiting.keys()) - self._heard):
            self._on_silence(address)
        self._heard.clear()
        waiting = set(self._waiting)
        self._timer = (
            self._loop.call_later(SILENCE / 2, self._check_silence, waiting) if waiting else None
        )


def _timed_out() -> CacheError:
    return OperationTimeoutError("the backups have not confirmed the write in time")


def _joined(requests: list[Any]) -> Any:  # Any: requests of one type
    first = requests[0]
    if len(requests) == 1 or type(first) is FetchRoutes:
        return first
    if type(first) is Run:
        return Run(
            first.caller, first.over, [attempt for one in requests for attempt in one.attempts]
        )
    partitions, keys = [], []
    for one in requests:
        partitions += one.partitions
        keys += one.keys
    return Read(first.map, first.partition_count, partitions, keys)


def _settle(bundle: _Bundle, reply: Reply | CacheError) -> None:
    """Give each request of a bundle its part of the response."""
    if type(reply) in (Values, Ran) and len(reply.outcomes) != bundle.items:  # type: ignore[union-attr]
        reply = RemoteProtocolError("a response has another length than its request")
    is_split, start = len(bundle.waiters) > 1 and type(reply) in (Values, Ran), 0
    for request, waiter in zip(bundle.requests, bundle.waiters, strict=True):
        own = reply
        if is_split:
            end = start + len(request.keys if type(request) is Read else request.attempts)
            own, start = type(reply)(reply.outcomes[start:end]), end  # type: ignore[union-attr,call-arg,arg-type]
        if not waiter.done():
            waiter.set_result(own)
