"""Derives the blocking methods from those of `Cache`. `derived.pyi` has their types."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from functools import wraps
from typing import Any, Final, Generic

from cache.api import Cache
from cache.features.all_keys import BATCH, scan
from cache.features.drivers import drive
from cache.sync.engines import Engine, iterate
from cache.values.entries import V
from cache.values.keys import check_keys

# Any: in this module, the arguments and results of the methods of `Cache`.

WRITTEN_BY_HAND: Final = frozenset({"cached", "close", "lock", "namespace", "open"})
"""The methods of `Cache` that mean something else in `SyncCache`."""

IN_CALLING_THREAD: Final = frozenset({"decr", "execute", "get_or_set", "incr"})
"""The coroutines that need the caller's thread or its transaction. Only their requests go to a loop."""

READING_THE_BACKEND: Final = frozenset({"stats", "topic_counts"})
"""The plain methods that have to run on the cache's event loop, if it has one."""

Method = Callable[..., Any]


class BlockingMethods(Generic[V]):
    """The methods of `Cache`, without `await`. A handle that one returns is its blocking twin."""

    def __init__(self, cache: Cache[V], engine: Engine) -> None:
        self._engine = engine
        self._cache = cache
        self._driven = Cache[V](cache._view.reached_by(engine.requests), cache._opening, owns=False)
        """The same cache, for coroutines that the calling thread runs."""


def _awaiting(method: Method) -> Method:
    takes_keys = "keys" in method.__annotations__

    def call(self: BlockingMethods[Any], /, *args: Any, **options: Any) -> Any:
        if self._engine.is_direct:
            return drive(method(self._cache, *args, **options))
        if takes_keys and args:  # On the loop, a generator or a lazy query could block.
            args = (list(check_keys(args[0])), *args[1:])
        elif takes_keys and "keys" in options:
            options["keys"] = list(check_keys(options["keys"]))
        return self._engine.run(method, self._cache, *args, **options)

    return call


def _driving(method: Method) -> Method:
    def call(self: BlockingMethods[Any], /, *args: Any, **options: Any) -> Any:
        return drive(method(self._driven, *args, **options))

    return call


def _iterating(method: Method) -> Method:
    def call(self: BlockingMethods[Any], /, *args: Any, **options: Any) -> Iterator[Any]:
        return iterate(self._engine, [method(self._cache, *args, **options)])

    return call


def _paging(_: Method) -> Method:
    def call(
        self: BlockingMethods[Any],
        prefix: str = "",
        *,
        match: str | None = None,
        batch: int = BATCH,
    ) -> Iterator[Any]:
        for _, keys in iterate(self._engine, [scan(self._cache._view, prefix, match, batch)], 1):
            yield from keys

    return call


def _reading(method: Method) -> Method:
    def call(self: BlockingMethods[Any]) -> Any:
        return self._engine.call(method, self._cache)

    return call


def _wrapping(method: Method) -> Method:
    def call(self: BlockingMethods[Any], /, *args: Any, **options: Any) -> Any:
        from cache.sync.handles import twin_of  # noqa: PLC0415  # Imported on first use.

        return twin_of(method(self._cache, *args, **options), self._engine.run)

    return call


def _derived(name: str, method: Any) -> object:
    if isinstance(method, property):
        return property(lambda self: getattr(self._cache, name), doc=method.__doc__)
    if name in IN_CALLING_THREAD:
        way = _driving
    elif inspect.iscoroutinefunction(method):
        way = _awaiting
    elif inspect.isasyncgenfunction(method):
        way = _paging if method is Cache.scan else _iterating  # A key costs less than its step.
    else:
        way = _reading if name in READING_THE_BACKEND else _wrapping
    return wraps(method)(way(method))


for _name, _member in vars(Cache).items():
    if not _name.startswith("_") and _name not in WRITTEN_BY_HAND:
        if isinstance(_member, property) or inspect.isfunction(_member):
            setattr(BlockingMethods, _name, _derived(_name, _member))
