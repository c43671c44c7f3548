"""The blocking twins of the handles of runs. Each method is that of its async twin, without `await`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from functools import wraps
from typing import Any, Concatenate, Generic, ParamSpec, Protocol, TypeVar

from cache.database.config import Duration
from cache.database.jobs.statuses import RunStatus
from cache.durable.runs import Run, Runs

# Any: the twins, and the values of the application.

P = ParamSpec("P")
R = TypeVar("R")

Caller = Callable[..., Any]
"""See `SyncApp.call`."""


class Twin(Protocol):
    """An object whose methods are derived by `blocking`."""

    @property
    def _twin(self) -> Any: ...
    @property
    def _call(self) -> Caller: ...


def blocking(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, R]],
) -> Callable[Concatenate[Twin, P], R]:
    """Return the blocking form of an async method."""

    @wraps(method)
    def call(self: Twin, /, *args: P.args, **kwargs: P.kwargs) -> R:
        result: R = self._call(getattr(self._twin, method.__name__), *args, **kwargs)
        return result

    return call


def _iterate(call: Caller, items: AsyncIterator[R]) -> Iterator[R]:
    async def step() -> list[R]:
        async for item in items:
            return [item]
        return []

    while found := call(step):
        yield found[0]


class SyncRun(Generic[R]):
    """The blocking form of `Run`."""

    def __init__(
        self, run: Run[R], call: Caller, check_id: Callable[[], None] | None = None
    ) -> None:
        self._twin, self._call, self._check_id = run, call, check_id

    def __repr__(self) -> str:
        return f"<SyncRun {self._twin.id}>"

    @property
    def id(self) -> str:
        """See `Run.id`."""
        if self._check_id is not None:
            self._check_id()
        return self._twin.id

    def result(self, timeout: Duration | None = None) -> R:
        """Return the result, see `Run.result`."""
        result: R = self._call(self._twin.result, timeout)
        return result

    def stream(self, after: int = 0) -> Iterator[Any]:
        """Yield the values that the run emits, see `Run.stream`."""
        return _iterate(self._call, self._twin.stream(after))

    status = blocking(Run.status)
    send = blocking(Run.send)
    cancel = blocking(Run.cancel)
    retry = blocking(Run.retry)
    purge = blocking(Run.purge)


class SyncRuns:
    """The blocking form of `Runs`."""

    def __init__(self, runs: Runs, call: Caller) -> None:
        self._twin, self._call = runs, call

    def __iter__(self) -> Iterator[RunStatus]:
        return _iterate(self._call, aiter(self._twin))

    list = blocking(Runs.list)
    cancel = blocking(Runs.cancel)
    retry = blocking(Runs.retry)
    purge = blocking(Runs.purge)
