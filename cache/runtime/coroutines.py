"""Runs coroutines that never suspend, for blocking callers, and marks callable objects as async."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Coroutine
from typing import Any, TypeVar

R = TypeVar("R")


def run_at_once(coroutine: Coroutine[Any, Any, R]) -> R:  # Any: nothing is sent or yielded
    """Run a coroutine without an event loop, and return its result."""
    try:
        coroutine.send(None)
    except StopIteration as done:
        result: R = done.value
        return result
    except RuntimeError as error:
        # Python wraps a `StopIteration` when it leaves a coroutine (PEP 479).
        if error.args == ("coroutine raised StopIteration",) and error.__cause__ is not None:
            raise error.__cause__ from None
        raise
    coroutine.close()
    raise AssertionError("a blocking call never suspends")


async def _any_coroutine(*args: object, **kwargs: object) -> None:
    """Lend `AsyncCallable` the code object of an async function that takes any arguments."""


class AsyncCallable:
    """The base class of objects that replace an async function, and that frameworks must await."""

    # Python 3.11 has no marker for `inspect.iscoroutinefunction`, which reads these attributes instead.
    __name__ = "call"
    __code__ = _any_coroutine.__code__
    __defaults__ = __kwdefaults__ = None


# Frameworks check whether a handler is async before they call it. The class has the mark, because
# `functools.wraps` would copy it from an instance to a sync wrapper.
if sys.version_info >= (3, 12):
    inspect.markcoroutinefunction(AsyncCallable)
