"""`Pipeline`: collects calls of a cache, and makes them, each with its own outcome."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, Generic, Self, TypeVar

from cache.errors import ClosedError, IndeterminateError, UnavailableError
from cache.features.drivers import is_blocking
from cache.features.failures import raise_failed
from cache.values.durations import DEFAULT
from cache.values.entries import V
from cache.values.keys import Key, Ttl, check_plain_key

T = TypeVar("T")

STEP: Final = 256
"""Operations that run before other tasks get a turn."""

# Any: in this module, the `Cache`, and the options and results of its methods.


class Pending(Generic[T]):
    """The result of one pipelined operation, available after the pipeline's block has ended."""

    __slots__ = ("_error", "_is_settled", "_value")

    def __init__(self) -> None:
        self._is_settled = False
        self._value: T | None = None
        self._error: Exception | None = None

    def result(self) -> T:
        """Return the result of the operation, or raise its error.

        Raises:
            ClosedError: nothing was sent, because the pipeline's block has not ended or has raised.
            IndeterminateError: the operation may have been applied, for example in a cancelled pipeline.
        """
        if not self._is_settled:
            raise ClosedError(
                "the operation was not sent: leave the `async with` of its pipeline first"
            )
        if self._error is not None:
            raise self._error
        return self._value  # type: ignore[return-value]  # It was settled with a T, which may be None.

    def _settle(self, value: T | None, error: Exception | None) -> None:
        self._is_settled, self._value, self._error = True, value, error


Call = tuple[Key, Callable[[], Awaitable[Any]], Pending[Any]]


async def _run(calls: list[Call]) -> None:
    for _, call, pending in calls:
        pending._settle(
            None, IndeterminateError("the pipeline was interrupted during this operation")
        )
        try:
            pending._settle(await call(), None)
        except Exception as failure:  # noqa: BLE001  # It is this operation's outcome.
            pending._settle(None, failure)


class Pipeline(Generic[V]):
    """Collects operations, and runs them when the `async with` block ends.

    Those of one key run in order. In a cluster, those of different keys travel together, in no order.

    A pipeline is not a transaction: other callers may interleave, and some operations may fail while others
    are applied. Leaving the block raises `BatchError` if an operation failed, or `RejectedError` if all were
    rejected. `Pending.result` gives the outcome of each. If the block raises, nothing is run.
    """

    def __init__(self, cache: Any) -> None:
        self._cache = cache
        self._calls: list[Call] = []
        self._has_run = False

    async def __aenter__(self) -> Self:
        self._has_run = False
        return self

    async def __aexit__(self, kind: object, error: object, traceback: object) -> None:
        calls, self._calls = self._calls if error is None else [], []
        self._has_run = True
        for _, _, pending in calls:
            pending._settle(None, UnavailableError("not tried: the pipeline was interrupted"))
        together = getattr(self._cache._root(), "_run_together", None)
        for first in range(0, len(calls), STEP):
            if first:
                await is_blocking()
            if together is None:
                await _run(calls[first : first + STEP])
                continue
            by_key: dict[Key, list[Call]] = {}
            for call in calls[first : first + STEP]:
                by_key.setdefault(self._cache._locate(call[0])[1], []).append(call)
            await together(map(_run, by_key.values()))
        failed = [(key, one._error) for key, _, one in calls if one._error is not None]
        raise_failed(failed, len(calls), "operations")

    def _add(
        self, method: Callable[..., Awaitable[T]], key: Key, *arguments: Any, **options: Any
    ) -> Pending[T]:
        if self._has_run:
            raise ClosedError("the pipeline has run already; queue the operation inside its block")
        pending: Pending[T] = Pending()
        self._calls.append(
            (check_plain_key(key), partial(method, key, *arguments, **options), pending)
        )
        return pending

    def _kept(self, value: V) -> object:
        """Return the value as it is now, because the caller may change it before the block ends."""
        return self._cache._root()._as_read(value)

    def get(self, key: Key, default: object = None) -> Pending[Any]:
        """Queue a read of `key`."""
        return self._add(self._cache.get, key, default)

    def exists(self, key: Key) -> Pending[bool]:
        """Queue a check whether `key` is present."""
        return self._add(self._cache.exists, key)

    def ttl(self, key: Key) -> Pending[float | None]:
        """Queue a read of the remaining time to live."""
        return self._add(self._cache.ttl, key)

    def set(self, key: Key, value: V, **options: Any) -> Pending[bool]:
        """Queue a write, with the options of `Cache.set`."""
        return self._add(self._cache.set, key, self._kept(value), **options)

    def add(self, key: Key, value: V, **options: Any) -> Pending[bool]:
        """Queue a write if `key` is absent, with the options of `Cache.add`."""
        return self._add(self._cache.add, key, self._kept(value), **options)

    def replace(self, key: Key, value: V, **options: Any) -> Pending[bool]:
        """Queue a write if `key` is present, with the options of `Cache.replace`."""
        return self._add(self._cache.replace, key, self._kept(value), **options)

    def compare_and_set(self, key: Key, expected: V, value: V, **options: Any) -> Pending[bool]:
        """Queue a write if `key` holds `expected`, with the options of `Cache.compare_and_set`."""
        return self._add(
            self._cache.compare_and_set, key, self._kept(expected), self._kept(value), **options
        )

    def get_and_set(self, key: Key, value: V, **options: Any) -> Pending[V | None]:
        """Queue a write that returns the old value, with the options of `Cache.get_and_set`."""
        return self._add(self._cache.get_and_set, key, self._kept(value), **options)

    def delete(self, key: Key) -> Pending[bool]:
        """Queue the removal of `key`."""
        return self._add(self._cache.delete, key)

    def pop(self, key: Key, default: object = None) -> Pending[Any]:
        """Queue a removal that returns the value."""
        return self._add(self._cache.pop, key, default)

    def touch(self, key: Key, ttl: Ttl = DEFAULT) -> Pending[bool]:
        """Queue a change of the time to live."""
        return self._add(self._cache.touch, key, ttl)

    def persist(self, key: Key) -> Pending[bool]:
        """Queue the removal of the time to live."""
        return self._add(self._cache.persist, key)

    def incr(self, key: Key, delta: float = 1, **options: Any) -> Pending[Any]:
        """Queue an increment, with the options of `Cache.incr`."""
        return self._add(self._cache.incr, key, delta, **options)

    def decr(self, key: Key, delta: float = 1, **options: Any) -> Pending[Any]:
        """Queue a decrement, with the options of `Cache.decr`."""
        return self._add(self._cache.decr, key, delta, **options)

    def execute(self, key: Key, function: str, *arguments: Any) -> Pending[Any]:
        """Queue a call of an entry processor."""
        return self._add(self._cache.execute, key, function, *arguments)
