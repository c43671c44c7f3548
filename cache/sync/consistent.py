"""The blocking twins of the consistent structures. Each call runs on the cache's event loop."""

from __future__ import annotations

import asyncio
import functools
import inspect
import os
import threading
from collections import deque
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from functools import partial
from typing import Any, get_origin, get_type_hints

from cache.consistent.acquirer import BLOCKED_THREAD
from cache.consistent.consistent import Consistent
from cache.errors import CacheError
from cache.features.locks import LockToken
from cache.sync.engines import Engine
from cache.sync.locks import SyncLock, consistent_hold
from cache.values.durations import Wait

# Any: the structures of `Consistent`, and the arguments and results of their methods.


class SyncConsistent:
    """Has the methods of `Consistent`, such as `counter`, `map` and `info`."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def lock(self, name: str, *, wait: Wait = 60.0) -> SyncLock:
        """Return the lock `name`, see `SyncCache.consistent_lock`."""
        return SyncLock(self._engine, partial(consistent_hold, self._engine.opening, name), wait)

    def __dir__(self) -> list[str]:
        return _public_names(Consistent)

    def __getattr__(self, kind: str) -> Any:
        if kind in ("info", "give_up"):
            return getattr(SyncStructure(self._engine, ""), kind)
        if kind not in _public_names(Consistent):
            raise AttributeError(f"there is no consistent structure {kind!r}")
        return partial(SyncStructure, self._engine, kind)


class SyncStructure:
    """Has the methods of a structure without `await`. It connects at its first call in each process.

    A thread owns its holds as a task does. Without a `kind`, it stands for `Consistent` itself.
    """

    def __init__(self, engine: Engine, kind: str, /, *args: object, **options: object) -> None:
        self._engine, self._kind, self._args, self._options = engine, kind, args, options
        self._type = _type_of(kind)
        self._twins: dict[int, Any] = {}

    def __repr__(self) -> str:
        return f"<blocking consistent {self._kind} {', '.join(map(repr, self._args))}>"

    def __dir__(self) -> list[str]:
        return _public_names(self._type)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        if callable(getattr(self._type, name, None)):
            return partial(self._call, name)
        return getattr(self._engine.run(self._twin), name)

    async def _twin(self) -> Any:
        if (process := os.getpid()) not in self._twins:
            if (opening := self._engine.opening).has_node:
                await opening.reach()
            twin = opening.node.consistent
            if self._kind:
                twin = getattr(twin, self._kind)(*self._args, **self._options)
            self._twins.setdefault(process, twin)
        return self._twins[process]

    def _call(self, method: str, /, *args: object, **options: object) -> Any:
        thread, tasks = threading.current_thread(), list[asyncio.Task[Any]]()

        async def call() -> Any:
            tasks.extend(filter(None, [asyncio.current_task()]))
            BLOCKED_THREAD.set(thread)
            result = getattr(await self._twin(), method)(*args, **options)
            return await result if inspect.isawaitable(result) else result

        try:
            result = self._engine.run(call)
        except CacheError:
            raise
        except BaseException:
            with suppress(CacheError):
                self._engine.run(self._give_back, tasks)
            raise
        if isinstance(result, AbstractAsyncContextManager):
            return _block(self._engine, result)
        return _Items(self._engine, result) if isinstance(result, AsyncIterator) else result

    async def _give_back(self, tasks: list[asyncio.Task[Any]]) -> None:
        """Release what an interrupted call has got before it was cancelled."""
        for token in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(token, LockToken):
                twin = await self._twin()
                await (twin.resign if self._kind == "election" else twin.release)(token)


class _Items(Iterator[Any]):
    """Like the stream behind it, it goes on after an error or an interruption."""

    def __init__(self, engine: Engine, items: AsyncIterator[Any]) -> None:
        self._engine, self._items, self._taken = engine, items, deque[Any]()

    def __next__(self) -> Any:
        if not self._taken:
            self._engine.run(self._take)
        if not self._taken:
            raise StopIteration
        return self._taken.popleft()

    async def _take(self) -> None:
        if not self._taken:
            with suppress(StopAsyncIteration):
                self._taken.append(await anext(self._items))


@contextmanager
def _block(engine: Engine, block: AbstractAsyncContextManager[Any]) -> Iterator[Any]:
    async def enter(thread: object) -> Any:
        BLOCKED_THREAD.set(thread)
        return await block.__aenter__()

    token = engine.run(enter, threading.current_thread())
    try:
        yield token
    except BaseException as error:
        engine.run(block.__aexit__, type(error), error, error.__traceback__)
        raise
    engine.run(block.__aexit__, None, None, None)


@functools.cache
def _type_of(kind: str) -> type:
    hint = get_type_hints(getattr(Consistent, kind))["return"] if kind else Consistent
    return get_origin(hint) or hint


def _public_names(kind: type) -> list[str]:
    return [name for name in dir(kind) if not name.startswith("_")]
