"""Inspects suspended asyncio tasks: whether they wait for a lock, and which timeouts enclose them.

asyncio has no functions for that. But a suspended coroutine refers to the object that it awaits and to the
context managers that it has entered, and the garbage collector lists those references.

This module compares the types of the application's objects, because `isinstance` would evaluate lazy ones.
"""

from __future__ import annotations

import asyncio
import gc
import math
from collections.abc import Iterable, Iterator
from contextlib import suppress
from types import (
    AsyncGeneratorType,
    CodeType,
    CoroutineType,
    FrameType,
    FunctionType,
    GeneratorType,
    MethodType,
)
from typing import Final, TypeGuard

from cache.durable.owner.threads import Threads

_AWAITED: Final[dict[type, str]] = {
    CoroutineType: "cr_await",
    AsyncGeneratorType: "ag_await",
    GeneratorType: "gi_yieldfrom",
}
"""The attribute in which each kind of suspended function keeps the object that it awaits."""


def awaits_lock(task: asyncio.Task[object], *, ignored: CodeType | None = None) -> bool:
    """Return whether a task waits for a lock, or only for further tasks that do.

    Any coroutine named `acquire` counts, because most libraries use that name for locks and pools.
    Some of the further tasks may wait in the function `ignored` instead.
    """
    tasks, is_found = [task], False
    seen = {task}
    while tasks:
        current = tasks.pop()
        stack = [one for one in _stack(current.get_coro()) if type(one) is CoroutineType]
        codes = [one.cr_code for one in stack]
        if current.done() or ignored in codes:
            continue
        if any(one.co_name == "acquire" for one in codes) and Threads.reserve.__code__ not in codes:
            is_found = True
        elif stack and (children := _children(current, stack[-1].cr_frame)):
            tasks += children - seen
            seen |= children
        else:
            return False
    return is_found


def _children(task: asyncio.Task[object], frame: FrameType | None) -> set[asyncio.Task[object]]:
    """Return the tasks that a task awaits. asyncio keeps them in private places, which may change."""
    future = getattr(task, "_fut_waiter", None)
    found = [future, *getattr(future, "_children", ())]  # `await task` and `gather`.
    if frame is not None and frame.f_globals.get("__package__") == "asyncio":
        names = frame.f_locals  # Those of `wait_for`, `wait` and `TaskGroup`.
        found += [names.get("fut"), *names.get("fs", ()), *getattr(names.get("self"), "_tasks", ())]
    return {one for one in found if isinstance(one, asyncio.Task)}


async def time_left(tasks: Iterable[asyncio.Task[object]]) -> tuple[float, bool]:
    """Return the seconds until the first visible timeout of these tasks, and whether one may be hidden.

    Any unknown context manager may hide a timeout. Without a visible one, the time is infinite.
    """
    found = await _references(tasks)
    managers = (one.__self__ if type(one) is MethodType else one for one in found)
    ends = (one.when() for one in managers if _is_timeout(one))
    first = min((end for end in ends if end is not None), default=math.inf)
    return first - asyncio.get_running_loop().time(), any(map(_is_unknown_exit, found))


async def is_timing_out(tasks: Iterable[asyncio.Task[object]]) -> bool:
    """Return whether one of these tasks is inside an expired `asyncio.timeout`, before Python 3.14."""
    managers = (one.__self__ for one in await _references(tasks) if type(one) is MethodType)
    return any(_is_timeout(one) and one.expired() for one in managers)


async def _references(tasks: Iterable[asyncio.Task[object]]) -> list[object]:
    """Return the objects that the frames of these tasks hold."""
    found = list[object]()
    # The current task shows its references only while it is suspended.
    references = (one for task in tasks for one in gc.get_referents(*_stack(task.get_coro())))
    asyncio.get_running_loop().call_soon(found.extend, references)
    await asyncio.sleep(0)
    return found


def _is_timeout(one: object) -> TypeGuard[asyncio.Timeout]:
    return issubclass(type(one), asyncio.Timeout)


def _is_unknown_exit(one: object) -> bool:
    """Return whether `one` is the exit method of a context manager, which a frame keeps inside its block."""
    if type(one) is MethodType:
        kind = type(one.__self__)
        # The method may have another name, through a decorator or an alias.
        if one.__func__ not in (getattr(kind, "__aexit__", None), getattr(kind, "__exit__", None)):
            return False
        one = one.__func__
    # From Python 3.14 on, the frame keeps the function and its object separately.
    elif type(one) is not FunctionType or one.__name__ not in ("__aexit__", "__exit__"):
        return False
    known = ("asyncio.", "cache.asyncio_cleanup")
    return one is not suppress.__exit__ and not str(one.__module__).startswith(known)


def _stack(awaited: object) -> Iterator[object]:
    """Yield a suspended coroutine, and the coroutines and generators in which it waits."""
    while awaited is not None:
        if (name := _AWAITED.get(type(awaited))) is not None:
            yield awaited
            awaited = getattr(awaited, name)
        else:  # The results of `anext` and of `__await__` hide the function that they drive.
            inner = gc.get_referents(awaited)[:1]
            awaited = inner[0] if inner and type(inner[0]) in _AWAITED else None
