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
from types import AsyncGeneratorType, CodeType, CoroutineType, FrameType, GeneratorType, MethodType
from typing import Final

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


async def time_left(tasks: Iterable[asyncio.Task[object]]) -> float:
    """Return the seconds until the first timeout of these tasks expires; infinity if they have none."""
    loop, ends = asyncio.get_running_loop(), [math.inf]
    # The current task shows its references only while it is suspended.
    loop.call_soon(ends.extend, (end for task in tasks for end in _ends(task.get_coro())))
    await asyncio.sleep(0)
    return min(ends) - loop.time()


def _ends(coroutine: object) -> Iterator[float]:
    for one in gc.get_referents(*_stack(coroutine)):
        manager = one.__self__ if type(one) is MethodType else one
        if type(manager) is asyncio.Timeout and (end := manager.when()) is not None:
            yield end


def _stack(awaited: object) -> Iterator[object]:
    """Yield a suspended coroutine, and the coroutines and generators in which it waits."""
    while awaited is not None:
        if (name := _AWAITED.get(type(awaited))) is not None:
            yield awaited
            awaited = getattr(awaited, name)
        else:  # The results of `anext` and of `__await__` hide the function that they drive.
            inner = gc.get_referents(awaited)[:1]
            awaited = inner[0] if inner and type(inner[0]) in _AWAITED else None
