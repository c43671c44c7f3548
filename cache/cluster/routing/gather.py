"""Batches the remote reads and unconditional writes that start in one iteration of the event loop.

A lone request is not delayed: it is sent at once if no other is pending and the last batch had a single key.
Large values are sent one by one, because batching them saves nothing and makes each wait for all.
Reads of large values queue here, so that their replies fill neither the stream nor the owner's memory.

When a store fails a batch of reads, or its keys exceed a frame, each key is resent separately.
When only some keys wait on their owner, they are resent apart from the others, see `owner/gathered.py`.
The router handles all other failures.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Generic, TypeVar
from weakref import WeakKeyDictionary

from cache.cluster.ids import Address
from cache.cluster.maps.messages import (
    MANY_BYTES_MAX,
    Delayed,
    Get,
    GetMany,
    Many,
    Outcomes,
    Set,
    SetMany,
    Value,
)
from cache.cluster.replication.operations import LOWEST_INTERVAL, OperationIds
from cache.cluster.replication.usage import MAPS_MAX
from cache.cluster.routing.routes import Route
from cache.cluster.transport.failures import failure_to_exception
from cache.cluster.transport.rpc import RpcEndpoint
from cache.cluster.wire.messages import Failure
from cache.cluster.wire.registry import Reply
from cache.codec import largest_size, total_size
from cache.errors import (
    CacheError,
    ClosedError,
    CodecError,
    IndeterminateError,
    NotOwnerError,
    RejectedError,
    RemoteProtocolError,
    StoreError,
    UnavailableError,
)

BATCH_MAX: Final = 256
"""Maximum number of keys in one request. More would delay other requests and save nothing."""

BATCH_BYTES_MAX: Final = 64 * 1024
"""Size of the values at which a batch of writes is full. A larger value is not batched."""

UNBATCHED_BYTES: Final = 256 * 1024
"""Size of a value that stops the batching of its map's reads."""

Waiter = asyncio.Future[Any]  # Any: an encoded value or None; the reply itself for a lone write
"""The outcome of one key's read or write."""

P = TypeVar("P")


class _Batch:
    """The keys of one request, in parallel lists. Only writes have values."""

    __slots__ = (
        "address",
        "keys",
        "may_split",
        "opened_at",
        "partitions",
        "size",
        "values",
        "waiters",
    )

    def __init__(self, address: Address, opened_at: float) -> None:
        self.address = address
        self.opened_at = opened_at
        self.partitions: list[int] = []
        self.keys: list[bytes] = []
        self.values: list[bytes] = []
        self.waiters: list[Waiter] = []
        self.size = 0
        self.may_split = True
        """Whether the owner may split this batch. A second split could outlast the timeout."""

    def part(self, rows: Sequence[int]) -> _Batch:
        """Return a batch with these reads."""
        part = _Batch(self.address, self.opened_at)
        part.may_split = False
        part.partitions = [self.partitions[row] for row in rows]
        part.keys = [self.keys[row] for row in rows]
        part.waiters = [self.waiters[row] for row in rows]
        return part


@dataclass(slots=True)
class _LargeReads:
    """The reads of one map on one member, while it returns large values. Batches take turns, key by key."""

    waiting: deque[tuple[_Batch, range]] = field(default_factory=deque)
    under_way: int = 0
    value_bytes: int = UNBATCHED_BYTES
    """Expected size of a value. It rises at once and falls slowly."""


class _Gatherer(ABC, Generic[P]):
    """Keeps one batch for each destination `P`, and sends them in the next iteration of the event loop.

    Args:
        timeout: seconds that a member has to respond.
    """

    def __init__(self, rpc: RpcEndpoint, *, timeout: float) -> None:
        self._rpc = rpc
        self._timeout = timeout
        self._loop = asyncio.get_running_loop()  # A lookup is a system call before Python 3.12.
        self._gathering: dict[P, _Batch] = {}
        self._was_unbatched = True
        """Whether the last flush had a single key."""

    def _open(self, place: P, address: Address) -> _Batch:
        if not self._gathering:
            self._loop.call_soon(self._flush)
        batch = self._gathering[place] = _Batch(address, self._loop.time())
        return batch

    def _flush(self) -> None:
        gathered, self._gathering = self._gathering, {}
        self._was_unbatched = len(gathered) == 1 and all(
            len(b.keys) == 1 for b in gathered.values()
        )
        for place, batch in gathered.items():
            self._send_batch(place, batch)
        for batch in gathered.values():
            self._rpc.flush(batch.address)

    @abstractmethod
    def _send_batch(self, place: P, batch: _Batch) -> None: ...


class Reads(_Gatherer[tuple[Address, str]]):
    """Batches reads by member and map."""

    def __init__(self, rpc: RpcEndpoint, *, timeout: float, operation_timeout: float) -> None:
        super().__init__(rpc, timeout=timeout)
        self._has_lone = False
        """Whether a lone read is pending. Until it completes, later reads are batched."""
        self._large: dict[tuple[Address, str], _LargeReads] = {}
        self._settled: Waiter = self._loop.create_future()
        self._settled.set_result(None)
        self._queue_timeout = max(operation_timeout - timeout, operation_timeout / 2)

    def read(
        self, address: Address, map_name: str, partition: int, key: bytes
    ) -> Awaitable[bytes | None]:
        """Read a key's encoded value from its owner at `address`, once. Await the result at once."""
        if self._was_unbatched and not self._has_lone:
            return self._read_unbatched(address, Get(map_name, partition, key, False))
        place = (address, map_name)
        batch = self._gathering.get(place) or self._open(place, address)
        reading: Waiter = self._loop.create_future()
        batch.partitions.append(partition)
        batch.keys.append(key)
        batch.waiters.append(reading)
        return reading

    async def _read_unbatched(self, address: Address, request: Get) -> bytes | None:
        self._has_lone = True
        try:
            reply = await self._rpc.call(address, request, timeout=self._timeout)
        finally:
            self._has_lone = False
        if type(reply) is not Value:
            raise RemoteProtocolError("a read got an unexpected response")
        return reply.value

    def _send_batch(self, place: tuple[Address, str], batch: _Batch) -> None:
        rows = range(len(batch.keys))
        if (large := self._large.get(place)) is not None:
            large.waiting.append((batch, rows))
            self._send_large(place, large)
            return
        for start in rows[::BATCH_MAX]:
            self._send(place, batch, rows[start : start + BATCH_MAX], None)

    def _send_large(self, place: tuple[Address, str], large: _LargeReads) -> None:
        """Send queued reads until their expected replies reach `MANY_BYTES_MAX`."""
        while large.waiting and large.under_way * large.value_bytes < MANY_BYTES_MAX:
            batch, rows = large.waiting.popleft()
            if self._loop.time() - batch.opened_at > self._queue_timeout:
                # The router would retry an `OverloadedError`, past this queue.
                text = f"{batch.address}: too many large values are being read (operation_timeout)"
                _fail(batch.waiters[rows.start : rows.stop], RejectedError(text))
                continue
            if rows[1:]:
                large.waiting.append((batch, rows[1:]))
            if not batch.waiters[rows.start].done():
                self._send(place, batch, rows[:1], large)

    def _resume_batching(self, place: tuple[Address, str], large: _LargeReads) -> None:
        """Batch the reads of `place` again, unless a newer queue has replaced `large`."""
        if self._large.get(place) is large:
            del self._large[place]

    def _send(
        self, place: tuple[Address, str], batch: _Batch, rows: range, large: _LargeReads | None
    ) -> None:
        (address, map_name), part = place, slice(rows.start, rows.stop)
        request: Get | GetMany
        if large is not None or len(batch.keys) == 1:
            request = Get(map_name, batch.partitions[rows.start], batch.keys[rows.start], False)
        else:
            partitions, keys = batch.partitions[part], batch.keys[part]
            request = GetMany(map_name, partitions, keys, backup=False, may_split=batch.may_split)
        try:
            response = self._rpc.call(address, request, timeout=self._timeout)
        except CacheError as error:
            _fail(batch.waiters[part], error)
            return
        if large is not None:
            large.under_way += 1
        response.add_done_callback(partial(self._settle, place, batch, rows, large))

    def _settle(
        self,
        place: tuple[Address, str],
        batch: _Batch,
        rows: range,
        large: _LargeReads | None,
        response: asyncio.Future[Reply],
    ) -> None:
        if len(rows) > 1 and (groups := _groups_to_resend(rows, response)):
            for group in groups:
                self._send(place, batch.part(group), range(len(group)), None)
            return
        values = _settle_reads(batch.waiters[rows.start : rows.stop], response)
        # The rest of the batch may wait for long, and must not keep these values in memory.
        batch.waiters[rows.start : rows.start + len(values)] = [self._settled] * len(values)
        size = largest_size(values)
        rest = rows[len(values) :] if values else None
        if large is not None:
            large.under_way -= 1
        elif rest or size >= UNBATCHED_BYTES:
            if len(self._large) >= MAPS_MAX:
                self._large.clear()
            large = self._large.setdefault(place, _LargeReads())
        else:
            return
        if rest:
            # The reply ended early. Its next value is at least as large as the space that was left.
            size = max(size, MANY_BYTES_MAX - total_size(values))
            large.waiting.append((batch, rest))
        large.value_bytes = max(large.value_bytes * 7 // 8, size)
        while not values and large.waiting:  # The router tries the backups.
            batch, rows = large.waiting.popleft()
            error = UnavailableError(f"{batch.address}: an earlier read failed")
            _fail(batch.waiters[rows.start : rows.stop], error)
        self._send_large(place, large)
        if size < UNBATCHED_BYTES and (not large.under_way or large.value_bytes < BATCH_BYTES_MAX):
            self._resume_batching(place, large)


class Sets(_Gatherer[tuple[Route, str, float]]):
    """Batches unconditional writes by route, map and time to live.

    The owner responds when all keys of a batch are settled. Only keys with the same replicas share a batch,
    so that an unresponsive replica delays only its own keys.
    """

    def __init__(self, rpc: RpcEndpoint, operations: OperationIds, *, timeout: float) -> None:
        super().__init__(rpc, timeout=timeout)
        self._operations = operations
        self._under_way = 0
        """The number of requests that await a response."""
        self._numbers: WeakKeyDictionary[object, int] = WeakKeyDictionary()
        """The operation id of each failed write that a caller still refers to."""

    def set(
        self,
        route: Route,
        map_name: str,
        partition: int,
        key: bytes,
        value: bytes,
        ttl: float,
    ) -> Waiter:
        """Start writing a key on its owner.

        The future fails with `IndeterminateError` if the key may have been written, with `NotOwnerError` or
        `UnavailableError` if it was not, or with another error of `RpcEndpoint.call`.
        """
        is_lone = self._was_unbatched and not self._under_way and not self._gathering
        if is_lone or len(value) >= BATCH_BYTES_MAX:
            operation = self._operations.begin()
            finished_below = 0 if operation % LOWEST_INTERVAL else self._operations.lowest()
            request = Set(map_name, partition, key, value, ttl, operation, finished_below)
            return self._send(route.address, request, ())
        place = (route, map_name, ttl)
        batch = self._gathering.get(place)
        if batch is None:
            batch = self._open(place, route.address)
        elif len(batch.keys) >= BATCH_MAX or batch.size >= BATCH_BYTES_MAX:
            self._was_unbatched = False
            self._send_batch(place, batch)
            batch = self._open(place, route.address)
        writing: Waiter = self._loop.create_future()
        batch.partitions.append(partition)
        batch.keys.append(key)
        batch.values.append(value)
        batch.waiters.append(writing)
        batch.size += len(value)
        return writing

    def _send_batch(self, place: tuple[Route, str, float], batch: _Batch) -> None:
        route, map_name, ttl = place
        request: Set | SetMany
        operation = self._operations.begin(len(batch.keys))
        finished_below = self._operations.lowest()
        if len(batch.keys) == 1:
            (partition,), (key,), (value,) = batch.partitions, batch.keys, batch.values
            request = Set(map_name, partition, key, value, ttl, operation, finished_below)
        else:
            columns = (batch.partitions, batch.keys, batch.values)
            request = SetMany(map_name, *columns, ttl, operation, finished_below)
        try:
            self._send(route.address, request, batch.waiters)
        except CacheError as error:
            _fail(batch.waiters, error)

    def _send(
        self, address: Address, request: Set | SetMany, writings: Sequence[Waiter]
    ) -> asyncio.Future[Reply]:
        try:
            response = self._rpc.call(address, request, timeout=self._timeout)
        except BaseException:
            self._operations.end(request.operation)
            raise
        self._under_way += 1
        response.add_done_callback(partial(self._on_response, request.operation, writings))
        return response

    def _on_response(
        self, first: int, writings: Sequence[Waiter], response: asyncio.Future[Reply]
    ) -> None:
        """Settle the writes of a request. `writings` is empty if the caller awaits `response` itself."""
        self._under_way -= 1
        if writings:
            has_succeeded = _settle_writes(writings, response)
        else:
            has_succeeded = not response.cancelled() and response.exception() is None
        if has_succeeded:
            self._operations.end(first)
            return
        self._numbers.update(
            (writing, number) for number, writing in enumerate(writings or (response,), first)
        )
        # Callers may retry the failed writes until the timeout.
        self._loop.call_later(self._timeout, self._operations.end, first)

    def number_of(self, writing: object) -> int:
        """Return the operation id of a failed write, or 0 if it was not sent."""
        return self._numbers.get(writing, 0)


def _groups_to_resend(rows: range, response: asyncio.Future[Reply]) -> list[list[int]]:
    """Return the rows of a batch of reads in groups that need their own requests, or no groups."""
    if response.cancelled():
        return []
    if (error := response.exception()) is not None:
        # One key's load or length must not fail the reads of other callers.
        return [[row] for row in rows] if isinstance(error, StoreError | CodecError) else []
    if type(reply := response.result()) is not Delayed:
        return []
    delayed = {rows.start + index for index in reply.indexes}
    groups = [[row for row in rows if (row in delayed) is waits] for waits in (False, True)]
    return groups if all(groups) else []


def _settle_reads(
    readings: Sequence[Waiter], response: asyncio.Future[Reply]
) -> Sequence[bytes | None]:
    """Pass the first reads their values and return those, or fail all reads and return no values."""
    if _pass_error(readings, response):
        return ()
    reply = response.result()
    if isinstance(reply, Value) and len(readings) == 1:
        values: Sequence[bytes | None] = (reply.value,)
    else:
        values = reply.values if isinstance(reply, Many) else ()
    if not 0 < len(values) <= len(readings):
        _fail(readings, RemoteProtocolError("a read got an unexpected response"))
        return ()
    for reading, value in zip(readings, values, strict=False):
        try:  # Faster than a call of `done` for each.
            reading.set_result(value)
        except asyncio.InvalidStateError:
            continue  # Its caller was cancelled.
    return values


def _settle_writes(writings: Sequence[Waiter], response: asyncio.Future[Reply]) -> bool:
    """Pass each write its outcome; return whether all succeeded."""
    if not response.cancelled() and isinstance(error := response.exception(), CodecError):
        # The keys together exceed a frame, so nothing was sent. The router retries each by itself.
        _fail(writings, UnavailableError(str(error)))
        return False
    if _pass_error(writings, response):
        return False
    reply = response.result()
    codes = reply.codes if isinstance(reply, Outcomes) else [1]
    if len(codes) != len(writings):
        _fail(writings, RemoteProtocolError("a write got an unexpected response"))
        return False
    for writing, code in zip(writings, codes, strict=True):
        if writing.done():
            continue  # Its caller was cancelled.
        if code >= 0:
            writing.set_result(None)
        else:
            writing.set_exception(_error(-code))
    return min(codes) >= 0


def _error(code: int) -> CacheError:
    error = failure_to_exception(Failure(code, "this write of a batch failed on its owner"))
    if isinstance(error, (IndeterminateError, NotOwnerError)):
        return error
    return UnavailableError(str(error))  # The retry of the single key gets the full error.


def _fail(waiting: Sequence[Waiter], error: BaseException) -> None:
    """Pass `error` to the waiters that were not cancelled."""
    for one in waiting:
        if not one.done():
            one.set_exception(error)


def _pass_error(waiting: Sequence[Waiter], response: asyncio.Future[Reply]) -> bool:
    """Pass the error of a failed request to its waiters; return whether it failed."""
    error = (
        ClosedError("the request was cancelled") if response.cancelled() else response.exception()
    )
    if error is None:
        return False
    _fail(waiting, error)
    return True
