"""`CachedFactory` marks a call of `get_or_set` as one that `cached` makes.

The mark is on the factory, so it passes through namespaces and wrappers, and affects no other call.
"""

from __future__ import annotations

from collections.abc import Awaitable, Coroutine
from functools import partial
from typing import Any, Protocol, TypeVar

T = TypeVar("T")


class RequestLimit(Protocol):
    """Awaits one request, and raises `UnavailableError` if the response takes too long."""

    def __call__(
        self, request: Coroutine[Any, Any, T], poll_seconds: float = 0.0, *, is_write: bool = False
    ) -> Awaitable[T]:
        """Allow `poll_seconds` more, for which a healthy owner may hold back its response.

        A write that times out raises `OperationTimeoutError` instead, because it may have been applied.
        """


def unlimited(
    request: Coroutine[Any, Any, T], poll_seconds: float = 0.0, *, is_write: bool = False
) -> Awaitable[T]:
    """Leave a request to the cache's own timeouts."""
    return request


def has_ended(limit: RequestLimit, error: Exception) -> bool:
    """Return whether `error` is a timeout of `limit`. The cache's own timeouts do not count."""
    return limit is not unlimited and type(error.__cause__) is TimeoutError


class CachedFactory(partial[Any]):  # Any: values of every type
    """The factory of a cached function. Its `get_or_set` counts no read, because the caller has read."""

    limit: RequestLimit = staticmethod(unlimited)
    """Applies the function's `timeout`. Only the cache can distinguish a request from a wait for a load."""


def is_counted(factory: object) -> bool:
    """Return whether a `get_or_set` with `factory` counts as a hit or a miss."""
    return not isinstance(factory, CachedFactory)


def limit_of(factory: object) -> RequestLimit:
    """Return the limit of each request of a `get_or_set` with `factory`."""
    return factory.limit if isinstance(factory, CachedFactory) else unlimited
