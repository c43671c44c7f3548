"""Runs coroutines side by side under either driver, so that their operations travel together.

While one of them takes a step, the backend hands its operation over instead of sending it. Once each has
handed one over, a single `run_all` sends them.
"""

from __future__ import annotations

import threading
from collections.abc import Coroutine, Generator, Iterable
from functools import partial
from types import coroutine
from typing import Any

from cache.errors import CacheError
from cache.features.backend import Backend
from cache.store.operation import Operation

# Any: in this module, the results of operations, and what a coroutine and its driver pass to each other.
Steps = Coroutine[Any, Any, None]


class _LockstepThread(threading.local):
    backend: object = None


_thread = _LockstepThread()


def is_gathering(backend: object) -> bool:
    """Return whether `in_lockstep` runs the caller for this backend."""
    return _thread.backend is backend


@coroutine
def hand_over(operation: Operation[Any]) -> Generator[Any, Any, list[Any] | None]:
    """Return a list with the result or the error. None means that a nested `drive` runs the caller."""
    outcomes = yield operation
    return outcomes if type(outcomes) is list else None


async def in_lockstep(backend: Backend, calls: Iterable[Steps]) -> None:
    """Run coroutines to their ends. Any other wait of one of them holds up the others."""
    replies: dict[Steps, list[Any] | None] = dict.fromkeys(calls)
    try:
        while replies:
            asked = {}
            for steps, reply in replies.items():
                if (operation := await _advance(backend, steps, reply)) is not None:
                    asked[steps] = operation
            try:
                outcomes = await backend.run_all(list(asked.values())) if asked else []
            except CacheError as error:
                outcomes = [error] * len(asked)
            replies = {steps: [one] for steps, one in zip(asked, outcomes, strict=True)}
    finally:
        for steps in replies:
            steps.close()


@coroutine
def _advance(
    backend: Backend, steps: Steps, reply: object
) -> Generator[Any, Any, Operation[Any] | None]:
    """Run a coroutine until its next operation, and return that, or None at its end."""
    go_on = partial(steps.send, reply)
    while True:
        outer, _thread.backend = _thread.backend, backend
        try:
            asked = go_on()
        except StopIteration:
            return None
        finally:
            _thread.backend = outer
        if isinstance(asked, Operation):
            return asked
        try:
            go_on = partial(steps.send, (yield asked))
        except BaseException as error:  # noqa: BLE001  # It is thrown into the coroutine.
            go_on = partial(steps.throw, error)
