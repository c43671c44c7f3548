"""The exceptions that durable work catches itself. Those that reach a user are in `cache.errors`."""

from __future__ import annotations

from cache.errors import (
    CacheError,
    CodecError,
    Fatal,
    KeyConflictError,
    RunCancelledError,
    TaskFailedError,
    TooLargeError,
    UnavailableError,
    UnknownRunError,
    UsageError,
)

__all__ = [
    "Fatal",
    "KeyConflictError",
    "RunCancelledError",
    "TaskFailedError",
    "TooLargeError",
    "UnknownRunError",
    "UsageError",
]
"""Stored failures name their classes by module, and release 0.1 had these here."""


class RetryLaterError(Exception):
    """A task that raises this waits at least `retry_after` seconds before its next attempt."""

    retry_after = 0.0


class FencedError(CacheError):
    """Another worker has taken this work. Nothing was written."""


class TurnLostError(UnavailableError):
    """The turn of an entity has lost its lock. Nothing was written."""


def is_final(error: Exception) -> bool:
    """Return whether another attempt would fail in the same way."""
    return isinstance(error, (Fatal, CodecError, UsageError, KeyConflictError, RunCancelledError))
