"""Turns a function for `App.on_failure` into the body of a task."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

import msgspec

from cache.database.jobs.queries import RunsPage
from cache.database.jobs.rows import RunRow
from cache.database.jobs.statuses import RunStatus, status_with_call

# Any: the application's functions.


def body_of(handler: Callable[[RunStatus], Any]) -> Callable[[bytes], Any]:
    """Return a function that takes the argument which `transitions.end` stores. It drops the result."""

    async def call_async(failed: bytes) -> None:
        await handler(_status_of(failed))

    def call(failed: bytes) -> None:
        handler(_status_of(failed))

    return call_async if inspect.iscoroutinefunction(handler) else call


def _status_of(failed: bytes) -> RunStatus:
    run, payload = msgspec.msgpack.decode(failed, type=tuple[RunRow, bytes])
    return status_with_call(RunsPage([run], {}, run.ended or 0.0), payload)
