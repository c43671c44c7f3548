"""Passes the `timeout` of `cached` to the requests inside `get_or_set`.

Only the cache can distinguish its own requests from a wait for another caller's load, which has no limit. A
context variable carries the limit, so that it also passes through namespaces and custom wrappers.
"""

from __future__ import annotations

from collections.abc import Awaitable, Coroutine
from contextvars import ContextVar
from typing import Any, Final, Protocol, TypeVar

T = TypeVar("T")


class RequestLimit(Protocol):
    """Awaits one request, and raises `UnavailableError` if the response takes too long."""

    def __call__(self, request: Coroutine[Any, Any, T], poll_seconds: float = 0.0) -> Awaitable[T]:
        """Allow `poll_seconds` more, for which a healthy owner may hold back its response."""


def unlimited(request: Coroutine[Any, Any, T], poll_seconds: float = 0.0) -> Awaitable[T]:
    """Leave a request to the cache's own timeouts."""
    return request


REQUEST_LIMIT: Final[ContextVar[RequestLimit]] = ContextVar("cache.limit", default=unlimited)


def take_limit() -> RequestLimit:
    """Return the limit of this `get_or_set`, and clear it so that no factory or store inherits it."""
    if (limit := REQUEST_LIMIT.get()) is not unlimited:
        REQUEST_LIMIT.set(unlimited)
    return limit
