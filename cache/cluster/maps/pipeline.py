"""Batches operations of one map into one message per member, with a separate outcome for each operation.

Each operation is the ordinary coroutine of `DistributedMap`, with a `Recorder` in place of the router. The
coroutine runs until it makes its request. When the block ends, the pipeline sends all requests and resumes
each coroutine with its reply.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Generator, Sequence
from types import TracebackType
from typing import Any, Generic, Self, TypeVar, overload

import msgspec

from cache.cluster.maps.keyed import KeyOperations
from cache.cluster.maps.messages import (
    Execute,
    Get,
    Modification,
    Modify,
    Set,
    TimeToLive,
    Value,
)
from cache.cluster.routing.access import MapAccess
from cache.cluster.routing.delivery import Delivery, KeyCall
from cache.cluster.routing.outcomes import BATCH_SHARE, raise_failed
from cache.cluster.routing.slices import Slices, error_of_next_slices
from cache.cluster.routing.state import MapState
from cache.cluster.wire.messages import NEVER
from cache.cluster.wire.registry import Reply
from cache.durations import DEFAULT
from cache.errors import CacheError, IndeterminateError, UnavailableError
from cache.features.pipelines import Pending
from cache.keys import Key, Ttl

V = TypeVar("V")
T = TypeVar("T")
D = TypeVar("D")


class _Request:
    """The request of one operation. Awaiting it suspends the operation until the reply is there."""

    __slots__ = ("message",)

    def __init__(self, message: Any) -> None:  # Any: a map request
        self.message = message

    def __await__(self) -> Generator[_Request, Reply, Reply]:
        reply = yield self
        return reply


class Recorder:
    """Replaces the router in a pipeline, and records requests instead of sending them."""

    async def call_owner(self, partition: int, request: Any) -> Reply:  # Any: a map request
        """Record a request and wait for its reply."""
        return await _Request(request)

    async def set(
        self, map_name: str, partition: int, key: bytes, value: bytes, ttl: float
    ) -> None:
        """Record an unconditional write and wait for its reply."""
        await _Request(Set(map_name, partition, key, value, ttl, 0))

    async def read(
        self, map_name: str, partition: int, key: bytes, deadline: float | None
    ) -> bytes | None:
        """Record a read and wait for the encoded value."""
        reply = await _Request(Get(map_name, partition, key, False))
        assert isinstance(reply, Value)
        return reply.value


class _Operation(KeyCall):
    """One operation that waits for its reply."""

    __slots__ = ("coroutine", "error", "is_write", "pending")

    def __init__(self, key: Key, coroutine: Coroutine[Any, Any, Any]) -> None:
        # Any: what the operation returns.
        KeyCall.__init__(self, key, coroutine.send(None).message)
        self.coroutine = coroutine
        self.pending: Pending[Any] = Pending()
        self.is_write = isinstance(self.message, Set | Modify | Execute)
        self.error: Exception | None = None
        """The error of the operation, if it failed."""

    def end(self) -> None:
        """Resume the operation with its reply, or close it if it has none."""
        outcome, self.outcome = self.outcome, None
        if outcome is None or isinstance(outcome, CacheError):
            self.coroutine.close()
            if outcome is not None:
                self._settle(outcome)
            return
        try:
            self.coroutine.send(outcome)
        except StopIteration as done:
            self.pending._settle(done.value, None)
        except Exception as error:  # noqa: BLE001  It is this operation's outcome.
            self._settle(error)
        else:
            raise AssertionError("an operation on one key sends one request")

    def _settle(self, error: Exception) -> None:
        self.error = error
        self.pending._settle(None, error)


class Pipeline(Generic[V]):
    """Collects operations of one map, and sends them when the `async with` block ends.

    Each member gets one message with the operations on its keys. More than `limits.batch_keys_max` operations
    take several messages, one after the other. Operations on one key take effect in order. If one times out,
    later ones on that key are not tried. A pipeline is not a transaction: other callers may interleave, and
    some operations may fail while others are applied.

    More than 4,096 operations or 4 MiB of written values run in slices, one after the other. Each slice has
    its own `operation_timeout`.

    Leaving the block raises `BatchError` if an operation failed, or `RejectedError` if all were rejected.
    `Pending.result` gives the outcome of each operation. If the block raises, nothing is sent.
    """

    def __init__(self, access: MapAccess, state: MapState) -> None:
        self._router = access.router
        self._flights = state.flights
        self._map: KeyOperations[V] = KeyOperations(access.recording(Recorder()), state)
        self._operations: list[_Operation] = []

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        operations, self._operations = self._operations, []
        if error is not None:
            for operation in operations:
                operation.end()
            return
        await self._send(operations)

    def _add(self, key: Key, coroutine: Coroutine[Any, Any, T]) -> Pending[T]:
        operation = _Operation(key, coroutine)
        self._operations.append(operation)
        return operation.pending

    # -- operations --------------------------------------------------------------------------

    @overload
    def get(self, key: Key) -> Pending[V | None]: ...
    @overload
    def get(self, key: Key, default: D) -> Pending[V | D]: ...
    def get(self, key: Key, default: object = None) -> Pending[Any]:
        """Queue a read of `key`; see `DistributedMap.get`."""
        return self._add(key, self._map.get(key, default))

    def exists(self, key: Key) -> Pending[bool]:
        """Queue a check whether `key` is present; see `DistributedMap.exists`."""
        return self._add(key, self._map.exists(key))

    def ttl(self, key: Key) -> Pending[float | None]:
        """Queue a read of the remaining time to live; see `DistributedMap.ttl`."""
        return self._add(key, self._map.ttl(key))

    def set(self, key: Key, value: V, **options: Any) -> Pending[bool]:
        """Queue a write, with the options of `DistributedMap.set`."""
        return self._add(key, self._map.set(key, value, **options))

    def add(self, key: Key, value: V, **options: Any) -> Pending[bool]:
        """Queue a write if `key` is absent, with the options of `DistributedMap.add`."""
        return self._add(key, self._map.add(key, value, **options))

    def replace(self, key: Key, value: V, **options: Any) -> Pending[bool]:
        """Queue a write if `key` is present, with the options of `DistributedMap.replace`."""
        return self._add(key, self._map.replace(key, value, **options))

    def compare_and_set(self, key: Key, expected: V, value: V, **options: Any) -> Pending[bool]:
        """Queue a write if `key` holds `expected`, with the options of `DistributedMap.compare_and_set`."""
        return self._add(key, self._map.compare_and_set(key, expected, value, **options))

    def get_and_set(self, key: Key, value: V, **options: Any) -> Pending[V | None]:
        """Queue a write that returns the old value, with the options of `DistributedMap.get_and_set`."""
        return self._add(key, self._map.get_and_set(key, value, **options))

    def delete(self, key: Key) -> Pending[bool]:
        """Queue the removal of `key`; see `DistributedMap.delete`."""
        return self._add(key, self._map.delete(key))

    def pop(self, key: Key, default: object = None) -> Pending[Any]:
        """Queue a removal that returns the value; see `DistributedMap.pop`."""
        return self._add(key, self._map.pop(key, default))

    def touch(self, key: Key, ttl: Ttl = DEFAULT) -> Pending[bool]:
        """Queue a change of the time to live; see `DistributedMap.touch`."""
        return self._add(key, self._map.touch(key, ttl))

    def persist(self, key: Key) -> Pending[bool]:
        """Queue the removal of the time to live; see `DistributedMap.persist`."""
        return self._add(key, self._map.persist(key))

    def incr(self, key: Key, delta: float = 1, **options: Any) -> Pending[Any]:
        """Queue an increment, with the options of `DistributedMap.incr`."""
        return self._add(key, self._map.incr(key, delta, **options))

    def decr(self, key: Key, delta: float = 1, **options: Any) -> Pending[Any]:
        """Queue a decrement, with the options of `DistributedMap.decr`."""
        return self._add(key, self._map.decr(key, delta, **options))

    def execute(self, key: Key, function: str, *arguments: Any) -> Pending[Any]:
        """Queue a call of an entry processor; see `DistributedMap.execute`."""
        return self._add(key, self._map.execute(key, function, *arguments))

    # -- sending -----------------------------------------------------------------------------

    async def _send(self, operations: Sequence[_Operation]) -> None:
        """Send the operations slice by slice, and raise the error of the pipeline."""
        refusal: CacheError | None = None
        sizes = [_value_bytes(operation.message) for operation in operations]
        try:
            self._router.check()
            async for places in Slices(len(operations), sizes):
                part = operations[places]
                if refusal is None:
                    await self._send_slice(part)
                    refusal = error_of_next_slices(one.error for one in part if one.error)
                else:
                    _refuse(part, refusal)
        except CacheError as error:
            _refuse(operations, error)
            raise
        except asyncio.CancelledError:
            _refuse(operations, UnavailableError("not tried: the pipeline was cancelled"))
            raise
        failures = sum(operation.error is not None for operation in operations)
        if failures:
            raise_failed(_errors(operations), failures, len(operations), "operations")

    async def _send_slice(self, operations: Sequence[_Operation]) -> None:
        if self._router.pacer.must_wait():
            await self._router.pacer.wait()
        # A load may have begun since an operation was queued.
        self._flights.outdate_each(one.key for one in operations if one.is_write)
        deadline = self._router.deadline()
        first = self._router.operations.begin(len(operations) + 1)
        _number(operations, first, self._router.operations.lowest())
        delivery = Delivery(self._router)
        delivery.report_writes(operations)
        try:
            reserve = (1 - BATCH_SHARE) * self._router.config.operation_timeout
            await delivery.attempt(operations, deadline - reserve)
            await delivery.retry(operations, deadline)
        except asyncio.CancelledError:
            text = "the pipeline was cancelled; the operation may have been applied"
            for operation in operations:
                if operation.outcome is None:
                    operation.outcome = IndeterminateError(text)
            raise
        finally:
            delivery.report_writes(operations)
            for operation in operations:
                operation.end()
            self._router.operations.end(first)


def _value_bytes(message: object) -> int:
    """Return the size of the value or the arguments that a request sends."""
    if isinstance(message, (Set, Modify)):
        return len(message.value)
    return len(message.arguments) if isinstance(message, Execute) else 0


def _refuse(operations: Sequence[_Operation], error: CacheError) -> None:
    """End those of `operations` that have no result yet with `error`."""
    for operation in operations:
        if not operation.pending._is_settled:
            operation.outcome = error
            operation.end()


def _number(operations: Sequence[_Operation], first: int, finished_below: int) -> None:
    """Give an id to each write, and to each read before a write of its key, so that retries are known."""
    written: dict[bytes, None] = {}
    for number, operation in reversed(list(enumerate(operations, first))):
        message = operation.message
        if operation.is_write:
            written[message.key] = None
            operation.message = msgspec.structs.replace(
                message, operation=number, finished_below=finished_below
            )
        elif isinstance(message, Get) and message.key in written:
            place = (message.map, message.partition, message.key)
            operation.message = Modify(
                *place, number, Modification.NOTHING, b"", NEVER, 0, finished_below
            )
        elif isinstance(message, TimeToLive) and message.key in written:
            operation.message = msgspec.structs.replace(message, operation=number)


def _errors(operations: Sequence[_Operation]) -> dict[Key, Exception]:
    """Return one error for each key with a failed operation, for `BatchError.failed`."""
    errors: dict[Key, Exception] = {}
    for operation in operations:
        if (error := operation.error) is not None:
            found = errors.setdefault(operation.key, error)
            if isinstance(error, IndeterminateError) > isinstance(found, IndeterminateError):
                errors[operation.key] = error
    for operation in operations:
        if operation.error is None and operation.is_write and operation.key in errors:
            error = errors[operation.key]
            if not isinstance(error, IndeterminateError):
                text = f"other operations on the key were applied; this one was not: {error}"
                errors[operation.key] = IndeterminateError(text)
    return errors
