"""Runs operations key by key, and builds the errors of calls that timed out or partly failed."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Final, TypeVar

from cache.errors import (
    BatchError,
    CacheError,
    ClosedError,
    IndeterminateError,
    NotOwnerError,
    OperationTimeoutError,
    OverloadedError,
    RejectedError,
    UnavailableError,
)
from cache.keys import K, Key

T = TypeVar("T")
H = TypeVar("H")

UNBATCHED_MAX: Final = 64
"""Maximum number of keys that `each` handles concurrently."""

BATCH_SHARE: Final = 0.5
"""Share of the operation timeout for a batch. The rest is for retries."""

NAMED_MAX: Final = 3
"""Maximum number of keys in an error message."""

SILENT_OWNER_HINT: Final = (
    "; that owner may be waiting for a backup or a store, see `cache members`"
)

RETRIED: Final = (IndeterminateError, NotOwnerError, OverloadedError, UnavailableError)
"""Errors after which another attempt may succeed."""

NOT_APPLIED: Final = (RejectedError, ClosedError)
"""Errors of an attempt without effect. They may be raised only if no earlier attempt can have had one."""


async def each(keys: Collection[H], do: Callable[[H], Awaitable[T]]) -> dict[H, T | CacheError]:
    """Await `do` for each key, concurrently; return each result or error."""
    outcomes: dict[H, T | CacheError] = {}
    waiting = iter(keys)

    async def work() -> None:
        for key in waiting:
            try:
                outcomes[key] = await do(key)
            except CacheError as error:
                outcomes[key] = error

    async with asyncio.TaskGroup() as group:
        for number in range(min(UNBATCHED_MAX, len(keys))):
            group.create_task(work(), name=f"batch.key.{number}")
    return outcomes


def gave_up(unknown: IndeterminateError | None, last: CacheError, timeout_name: str) -> CacheError:
    """Return the error of a call that timed out. `unknown` is from an attempt that may have been applied."""
    if unknown is not None:
        hint = SILENT_OWNER_HINT if isinstance(unknown, OperationTimeoutError) else ""
        return OperationTimeoutError(f"no confirmation within {timeout_name}: {unknown}{hint}")
    if isinstance(last, IndeterminateError):  # A read: nothing can have been applied.
        return UnavailableError(f"no response within {timeout_name}: {last}")
    return type(last)(f"gave up after {timeout_name}: {last}")


def uncertain(key: Key, error: CacheError) -> CacheError:
    """Turn a rejection into `IndeterminateError`, for a key whose batch got no response earlier."""
    if not isinstance(error, NOT_APPLIED):
        return error
    return IndeterminateError(f"the batch with {key!r} was not confirmed; then: {error}")


def raise_failed(failed: Mapping[K, Exception], failures: int, count: int, what: str) -> None:
    """Raise the error of a call with `count` keys or operations, if any of them failed.

    Raises:
        RejectedError: all of them were rejected; nothing was applied.
        ClosedError: the node closed before any of them was applied.
        BatchError: some were, or may have been, applied.
    """
    if not failed:
        return
    first = next(iter(failed.values()))
    if count == 1:
        raise first
    named = "; ".join(f"{key!r}: {error}" for key, error in list(failed.items())[:NAMED_MAX])
    more = "" if len(failed) <= NAMED_MAX else f"; and {len(failed) - NAMED_MAX} more"
    text = f"{failures} of {count} {what} failed: {named}{more}"
    if failures == count and all(isinstance(error, NOT_APPLIED) for error in failed.values()):
        raise type(first)(text) from first
    raise BatchError(text, failed) from first
