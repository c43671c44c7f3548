"""The error of a call with several keys or operations."""

from __future__ import annotations

from collections.abc import Sequence

from cache.errors import BatchError, ClosedError, ConfigError, IndeterminateError, RejectedError
from cache.values.keys import Key


def raise_failed(failed: Sequence[tuple[Key, Exception]], count: int, what: str) -> None:
    """Raise the error of a call with `count` keys or operations, if any of them has failed.

    Raises:
        RejectedError, ClosedError: nothing was applied.
        BatchError: something was, or may have been.
    """
    if not failed:
        return
    first = failed[0][1]
    is_rejection = isinstance(first, (RejectedError, ClosedError, ConfigError))
    if count == 1 or (
        len(failed) == count
        and is_rejection
        and all(type(error) is type(first) for _, error in failed)
    ):
        raise first
    named = "; ".join(f"{key!r}: {error}" for key, error in failed[:3])
    errors: dict[Key, Exception] = {}
    for key, error in failed:
        if key not in errors or isinstance(error, IndeterminateError):
            errors[key] = error
    raise BatchError(f"{len(failed)} of {count} {what} failed: {named}", errors) from first
