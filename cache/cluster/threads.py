"""Runs blocking calls beside the event loop, also while the interpreter exits."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar

R = TypeVar("R")


def in_thread(function: Callable[..., R], *arguments: object) -> asyncio.Future[R]:
    """Run `function` in another thread; return the future of its result.

    During interpreter shutdown it runs in this thread, because no thread can start then. Blocking caches are
    closed that late.
    """
    loop = asyncio.get_running_loop()
    try:
        return loop.run_in_executor(None, function, *arguments)
    except RuntimeError:
        future: asyncio.Future[R] = loop.create_future()
    try:
        future.set_result(function(*arguments))
    except Exception as error:  # noqa: BLE001  # The future raises it.
        future.set_exception(error)
    return future
