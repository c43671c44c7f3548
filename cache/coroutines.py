"""Runs coroutines that never suspend, so that blocking and async callers can share code."""

from __future__ import annotations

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
