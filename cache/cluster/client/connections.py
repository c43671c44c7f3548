"""`Connections`: how a caller's requests travel. Those of one event loop share messages."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final, Protocol

from cache.cluster.client.router import ITEM_BYTES, Target
from cache.cluster.ids import Address
from cache.cluster.net.callbacks import Postponed
from cache.cluster.net.inbound import for_caller
from cache.cluster.net.messages import Reply, Request, WireError
from cache.cluster.net.rpc import Peer, RpcEndpoint
from cache.cluster.replication.call_messages import (
    Attempt,
    FetchRoutes,
    Lent,
    Ran,
    Read,
    ReadValues,
    RunOperations,
    message_bytes,
)
from cache.errors import (
    CacheError,
    ClosedError,
    OperationTimeoutError,
    RemoteProtocolError,
)

SILENCE: Final = 0.25
"""Seconds without a response after which a client asks others whether the member still belongs."""

FIRST_BYTES: Final = 36 * ITEM_BYTES
"""The size of a turn's first `RunOperations`. Caller, owner and backup then work at the same time."""

_HERE: Final = Peer(None, None)

Requests = Sequence[tuple[Address, Request]]

Outcome = bytes | int | Lent | WireError | CacheError | None
"""An item of `ReadValues` or `Ran`, or the error of the whole request."""


class Connections(Protocol):
    """A caller's connections. All methods return the error of a request in place of its response."""

    def read(self, target: Target, reader: int, timeout: float) -> Awaitable[Outcome]:
        """Send a `Read` of one key."""
        ...

    def run(
        self, address: Address, caller: int, low_water: int, attempt: Attempt, timeout: float
    ) -> Awaitable[Outcome]:
        """Send a `RunOperations` of one operation."""
        ...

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


class PlainLines(ABC):
    """The base of `Connections` whose requests each travel by themselves."""

    @abstractmethod
    async def call(self, address: Address, request: Request, timeout: float) -> Reply | CacheError:
        """See `Connections.call`."""

    async def read(self, target: Target, reader: int, timeout: float) -> Outcome:
        """See `Connections.read`."""
        (address, name, count), partition, key, _, _ = target
        reply = await self.call(address, Read(name, count, [partition], [key], reader), timeout)
        return reply.outcomes[0] if type(reply) is ReadValues else _as_error(reply)

    async def run(
        self, address: Address, caller: int, low_water: int, attempt: Attempt, timeout: float
    ) -> Outcome:
        """See `Connections.run`."""
        reply = await self.call(address, RunOperations(caller, low_water, [attempt]), timeout)
        return reply.outcomes[0] if type(reply) is Ran else _as_error(reply)


def outcomes_of(reply: Reply | CacheError | None, count: int) -> Sequence[Outcome]:
    """Return the outcomes in the response to a `Read` or a `RunOperations` of `count` items."""
    return reply.outcomes if isinstance(reply, (ReadValues, Ran)) else [_as_error(reply)] * count


def _as_error(reply: object) -> CacheError:
    if isinstance(reply, CacheError):
        return reply
    return RemoteProtocolError(f"{type(reply).__name__} is no response to this call")


def checked(request: Request, reply: Reply | CacheError) -> Reply | CacheError:
    """Return a response, or an error if it lacks an outcome for each key or operation."""
    if type(request) is Read:
        is_right = type(reply) is ReadValues and len(reply.outcomes) == len(request.keys)
    elif type(request) is RunOperations:
        is_right = type(reply) is Ran and len(reply.outcomes) == len(request.attempts)
    else:
        return reply
    if is_right or isinstance(reply, CacheError):
        return reply
    return RemoteProtocolError(f"{type(reply).__name__} does not fit its {type(request).__name__}")


class _Bundle:
    """A request that grows during one turn of the loop, and those who wait for its response."""

    __slots__ = ("counts", "request", "room", "timeout", "waiters")

    def __init__(self, request: Any, room: int, timeout: float) -> None:  # Any: of any type
        self.request = request
        self.room = room
        self.timeout = timeout
        self.waiters: list[asyncio.Future[Any]] = []  # Any: an outcome or a response
        self.counts: dict[object, int] = {}
        """For each waiter that gets a whole response: its number of outcomes."""

    def settle(self, reply: Any) -> None:  # Any: a response or an error
        """Give each waiter its part of the response."""
        reply, counts = checked(self.request, reply), self.counts
        is_split = type(self.request) in (Read, RunOperations) and not isinstance(reply, CacheError)
        outcomes = iter(reply.outcomes if is_split else [reply] * len(self.waiters))
        for waiter in self.waiters:
            if counts and is_split and waiter in counts:
                own = type(reply)(list(islice(outcomes, counts[waiter])))
            else:
                own = next(outcomes)
            if not waiter.done():
                waiter.set_result(own)


class LoopConnections:
    """The `Connections` of one event loop.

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
        self._address = None if local is None else local[0]
        self._handlers = {} if local is None else local[1]
        self._on_silence = on_silence
        self._loop = asyncio.get_running_loop()
        self._room = message_bytes(rpc.frame_bytes_max)
        self._bundles: dict[tuple[Any, ...], _Bundle] = {}  # Any: an address, and what is shared
        self._own: deque[_Bundle] = deque()
        """The bundles for this member. It serves one in each turn, so that a burst costs it no lease."""
        self._waiting: dict[Address, int] = {}
        self._heard: set[Address] = set()
        self._timer: asyncio.TimerHandle | None = None

    def read(self, target: Target, reader: int, timeout: float) -> asyncio.Future[Outcome]:
        """See `Connections.read`."""
        (address, name, count), partition, key, size, _ = target
        bundle = self._bundles.get(lane := (address, name, count, reader))
        if bundle is None or bundle.room < size:
            bundle = self._begin(lane, Read(name, count, [], [], reader), timeout)
        bundle.room -= size
        bundle.request.partitions.append(partition)
        bundle.request.keys.append(key)
        bundle.waiters.append(waiter := self._loop.create_future())
        return waiter

    def run(
        self, address: Address, caller: int, low_water: int, attempt: Attempt, timeout: float
    ) -> asyncio.Future[Outcome]:
        """See `Connections.run`."""
        bundle, size = self._bundles.get((address,)), ITEM_BYTES + len(attempt[2])
        if bundle is None or bundle.room < size:
            bundle = self._begin((address,), RunOperations(caller, low_water, []), timeout)
        bundle.room -= size
        bundle.request.attempts.append(attempt)
        bundle.waiters.append(waiter := self._loop.create_future())
        return waiter

    def call(
        self, address: Address, request: Request, timeout: float
    ) -> asyncio.Future[Reply | CacheError]:
        """Send one request, together with the others of this turn of the loop."""
        waiter: asyncio.Future[Reply | CacheError] = self._loop.create_future()
        if type(request) is Read:
            size = sum(
                ITEM_BYTES + len(key if type(key) is str else key[0]) for key in request.keys
            )
            name, count, reader = request.map, request.partition_count, request.reader
            bundle = self._join(
                (address, name, count, reader), Read(name, count, [], [], reader), size
            )
            bundle.request.partitions.extend(request.partitions)
            bundle.request.keys.extend(request.keys)
            bundle.counts[waiter] = len(request.keys)
        elif type(request) is RunOperations:
            size = sum(ITEM_BYTES + len(attempt[2]) for attempt in request.attempts)
            bundle = self._join(
                (address,), RunOperations(request.caller, request.low_water, []), size
            )
            bundle.request.attempts.extend(request.attempts)
            bundle.counts[waiter] = len(request.attempts)
        else:
            bundle = self._join(
                (address, request if type(request) is FetchRoutes else waiter), request, 0
            )
        bundle.timeout = min(bundle.timeout, timeout) if bundle.waiters else timeout
        bundle.waiters.append(waiter)
        return waiter

    async def exchange(
        self, requests: Requests, timeout: float, *, takes_first: bool = False
    ) -> Sequence[Reply | CacheError | None]:
        """See `Connections.exchange`."""
        calls = [self.call(address, request, timeout) for address, request in requests]
        if not takes_first:
            return [await call for call in calls]
        await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
        return [call.result() if call.done() else None for call in calls]

    def _join(self, lane: tuple[Any, ...], request: Request, size: int) -> _Bundle:
        bundle = self._bundles.get(lane)
        if bundle is None or bundle.room < size:
            bundle = self._begin(lane, request, 0.0)
        bundle.room -= size
        return bundle

    def _begin(self, lane: tuple[Any, ...], request: Request, timeout: float) -> _Bundle:
        if not (self._bundles or self._own):
            self._loop.call_soon(self._flush)
        room = min(self._room, FIRST_BYTES) if type(request) is RunOperations else self._room
        if (full := self._bundles.get(lane)) is not None:
            self._send(lane[0], full)
            room = self._room
        bundle = self._bundles[lane] = _Bundle(request, room, timeout)
        return bundle

    def _flush(self) -> None:
        bundles, self._bundles = self._bundles, {}
        for lane, bundle in bundles.items():
            self._send(lane[0], bundle)
        if self._own:
            self._serve(self._own.popleft())
        if self._own:
            self._loop.call_soon(self._flush)

    def _send(self, address: Address, bundle: _Bundle) -> None:
        if address == self._address and type(bundle.request) in self._handlers:
            self._own.append(bundle)
            return
        try:
            call = self._rpc.call(address, bundle.request, timeout=bundle.timeout, anybody=True)
        except CacheError as error:
            bundle.settle(error)
            return
        if type(bundle.request) in (
            Read,
            RunOperations,
        ):  # Others are no bundles, and may share a write.
            self._rpc.flush(address)
        call.add_done_callback(partial(self._on_done, address, bundle))
        if self._on_silence is not None:
            self._waiting[address] = self._waiting.get(address, 0) + 1
            self._timer = self._timer or self._loop.call_later(SILENCE, self._check_silence, set())

    def _serve(self, bundle: _Bundle) -> None:
        try:
            reply = self._handlers[type(bundle.request)](bundle.request, _HERE)
        except CacheError as error:
            reply = error
        except Exception as error:  # noqa: BLE001  # The error becomes the response.
            reply = for_caller(bundle.request, error)
        if not isinstance(reply, (Postponed, asyncio.Future)):
            bundle.settle(reply)
            return
        timer = self._loop.call_later(bundle.timeout, lambda: bundle.settle(_timed_out()))

        def deliver(reply: Reply | CacheError) -> None:
            timer.cancel()
            bundle.settle(reply)

        if isinstance(reply, Postponed):
            reply.deliver = deliver
        else:
            reply.add_done_callback(lambda call: deliver(_outcome_of(call)))

    def _on_done(self, address: Address, bundle: _Bundle, call: asyncio.Future[Reply]) -> None:
        if address in self._waiting:
            self._heard.add(address)
            if left := self._waiting.pop(address) - 1:
                self._waiting[address] = left
        bundle.settle(_outcome_of(call))

    def _check_silence(self, waited: set[Address]) -> None:
        assert self._on_silence is not None
        for address in sorted((waited & self._waiting.keys()) - self._heard):
            self._on_silence(address)
        self._heard.clear()
        waiting = set(self._waiting)
        self._timer = (
            self._loop.call_later(SILENCE, self._check_silence, waiting) if waiting else None
        )


def _outcome_of(call: asyncio.Future[Reply]) -> Any:  # Any: its response or its `CacheError`
    return (
        ClosedError("the node was closed")
        if call.cancelled()
        else call.exception() or call.result()
    )


def _timed_out() -> CacheError:
    return OperationTimeoutError("the backups have not confirmed the write in time")
