"""The exceptions of durable work. Those about the outcome of a call are in `cache.errors`."""

from __future__ import annotations

from cache.errors import CacheError, CodecError, UnavailableError


class Fatal(Exception):  # noqa: N818  # Applications write `raise Fatal(…)`.
    """Raise this, or a subclass, in a task to fail it without a retry."""


class RetryLaterError(Exception):
    """A task that raises this waits at least `retry_after` seconds before its next attempt."""

    retry_after = 0.0


class TaskFailedError(CacheError):
    """A run failed after its last attempt. `__cause__` is the exception of that attempt.

    A step or an entity raises it in place of an exception whose class is unknown in this process.
    """


class RunCancelledError(CacheError):
    """The run was cancelled, so it has no result."""


class UnknownRunError(CacheError, LookupError):
    """No run has this id. It was never submitted, or it ended and has been removed."""


class KeyConflictError(CacheError):
    """The key belongs to a call with other arguments. Nothing was changed."""


class MovedError(CacheError):
    """The work of the application is being moved to another store, or has moved. Nothing was changed."""


class TooLargeError(CodecError):
    """A value or a run exceeds a limit of `AppConfig`. It is never retried."""


class UsageError(CacheError, RuntimeError):
    """A call is not allowed where it was made, for example a step outside a run. It is never retried."""


class CrashLoopError(Fatal):
    """The workers that executed a run died too often. The run may be the cause."""


class FencedError(CacheError):
    """Another worker has taken this work. Nothing was written."""


class TurnLostError(UnavailableError):
    """The turn of an entity has lost its lock. Nothing was written."""


def is_final(error: Exception) -> bool:
    """Return whether another attempt would fail in the same way."""
    return isinstance(error, (Fatal, CodecError, UsageError, KeyConflictError, RunCancelledError))
