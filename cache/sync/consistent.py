"""The blocking twins of the consistent structures. Each call runs on the cache's event loop."""

from __future__ import annotations

import inspect
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from functools import partial
from typing import Any

from cache.sync.engines import Engine
from cache.sync.locks import SyncLock, consistent_hold
from cache.values.durations import Wait

# Any: the structures of `Consistent`, and the arguments and results of their methods.


class SyncConsistent:
    """Has the methods of `Consistent` that return a structure, such as `counter` and `map`."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def lock(self, name: str, *, wait: Wait = 60.0) -> SyncLock:
        """Return the lock `name`, see `SyncCache.consistent_lock`."""
        return SyncLock(self._engine, partial(consistent_hold, self._engine.opening, name), wait)

    def __getattr__(self, kind: str) -> Any:
        from cache.consistent.consistent import Consistent  # noqa: PLC0415  # Few programs need it.

        if kind.startswith("_") or kind in ("info", "give_up") or kind not in vars(Consistent):
            raise AttributeError(f"there is no consistent structure {kind!r}")
        return partial(SyncStructure, self._engine, kind)


class SyncStructure:
    """Has the methods of a structure without `await`. It connects at its first call in each process."""

    def __init__(self, engine: Engine, kind: str, /, *args: object, **options: object) -> None:
        self._engine, self._kind, self._args, self._options = engine, kind, args, options
        self._twins: dict[int, Any] = {}

    def __repr__(self) -> str:
        return f"<blocking consistent {self._kind} {', '.join(map(repr, self._args))}>"

    def __getattr__(self, method: str) -> Any:
        if method.startswith("_"):
            raise AttributeError(method)
        return partial(self._call, method)

    def _call(self, method: str, /, *args: object, **options: object) -> Any:
        result = self._engine.run(self._on_loop, method, args, options)
        if isinstance(result, AbstractAsyncContextManager):
            return self._block(result)
        return self._items(result) if isinstance(result, AsyncIterator) else result

    async def _on_loop(self, method: str, args: Any, options: Any) -> Any:
        if (process := os.getpid()) not in self._twins:
            if (opening := self._engine.opening).has_node:
                await opening.reach()
            make = getattr(opening.node.consistent, self._kind)
            self._twins.setdefault(process, make(*self._args, **self._options))
        result = getattr(self._twins[process], method)(*args, **options)
        return await result if inspect.isawaitable(result) else result

    def _items(self, items: AsyncIterator[Any]) -> Iterator[Any]:
        async def take() -> list[Any]:
            async for item in items:
                return [item]
            return []

        while taken := self._engine.run(take):
            yield taken[0]

    @contextmanager
    def _block(self, block: AbstractAsyncContextManager[Any]) -> Iterator[Any]:
        token = self._engine.run(block.__aenter__)
        try:
            yield token
        except BaseException as error:
            self._engine.run(block.__aexit__, type(error), error, error.__traceback__)
            raise
        self._engine.run(block.__aexit__, None, None, None)
