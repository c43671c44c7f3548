"""Converts exceptions to `Failure` messages and back.

The conversion preserves whether the request was applied. An unexpected exception or an unknown code does not
reveal that, so the caller gets an `IndeterminateError`.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from cache.cluster.wire import messages
from cache.cluster.wire.messages import Failure
from cache.errors import (
    CacheError,
    ClosedError,
    CodecError,
    ConfigError,
    IndeterminateError,
    NoQuorumError,
    NotOwnerError,
    OverloadedError,
    RejectedError,
    RemoteProtocolError,
    ResultLostError,
    StoreError,
    UnavailableError,
    WrongTypeError,
)

TEXT_MAX: Final = 1000
"""Maximum characters of an error's text that are sent."""

_EXCEPTIONS: Final[Mapping[int, type[CacheError]]] = MappingProxyType(
    {
        messages.CODE_INTERNAL: IndeterminateError,
        messages.CODE_NOT_OWNER: NotOwnerError,
        messages.CODE_NO_QUORUM: NoQuorumError,
        messages.CODE_OVERLOADED: OverloadedError,
        messages.CODE_BAD_REQUEST: RemoteProtocolError,
        messages.CODE_CLOSED: ClosedError,
        messages.CODE_INDETERMINATE: IndeterminateError,
        messages.CODE_TYPE: WrongTypeError,
        messages.CODE_UNAVAILABLE: UnavailableError,
        messages.CODE_STORE: StoreError,
        messages.CODE_RESULT_LOST: ResultLostError,
    }
)

# Most specific first, because the first matching class decides.
_CODES: Final[tuple[tuple[type[CacheError], int], ...]] = (
    (NotOwnerError, messages.CODE_NOT_OWNER),
    (NoQuorumError, messages.CODE_NO_QUORUM),
    (OverloadedError, messages.CODE_OVERLOADED),
    (StoreError, messages.CODE_STORE),
    (RejectedError, messages.CODE_UNAVAILABLE),
    (ResultLostError, messages.CODE_RESULT_LOST),
    (IndeterminateError, messages.CODE_INDETERMINATE),
    (WrongTypeError, messages.CODE_TYPE),
    (ClosedError, messages.CODE_CLOSED),
    (RemoteProtocolError, messages.CODE_BAD_REQUEST),
    (CodecError, messages.CODE_BAD_REQUEST),
    (ConfigError, messages.CODE_BAD_REQUEST),  # A client named an invalid map.
)


def failure_to_exception(failure: Failure) -> CacheError:
    """Return the exception that a caller gets for a peer's `Failure`."""
    return _EXCEPTIONS.get(failure.code, IndeterminateError)(failure.text)


def exception_to_failure(error: BaseException) -> Failure:
    """Return the `Failure` that reports `error` to a peer.

    Only this library's exceptions include their text, because other texts may contain user values.
    """
    for error_type, code in _CODES:
        if isinstance(error, error_type):
            return Failure(code, _clean(str(error)))
    return Failure(messages.CODE_INTERNAL, f"internal error: {type(error).__name__}")


def _clean(text: str) -> str:
    return text[:TEXT_MAX].encode("utf-8", "replace").decode("utf-8")
