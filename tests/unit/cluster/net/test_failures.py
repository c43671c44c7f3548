"""Exceptions across the wire keep their answer to "was it applied?"."""

from __future__ import annotations

import asyncio

import pytest

from cache.cluster.net.inbound import for_caller
from cache.cluster.net.messages import WireError
from cache.errors import (
    CacheError,
    ClosedError,
    ConnectionLostError,
    IndeterminateError,
    NoQuorumError,
    NotLeaderError,
    NotOwnerError,
    OperationTimeoutError,
    OverloadedError,
    RejectedError,
    RemoteProtocolError,
    UnavailableError,
    WrongTypeError,
)


def sent(error: BaseException) -> WireError:
    return WireError.of(for_caller("a request", error))


@pytest.mark.parametrize(
    "error_type",
    [
        NotOwnerError,
        NoQuorumError,
        OverloadedError,
        RemoteProtocolError,
        ClosedError,
        IndeterminateError,
        WrongTypeError,
        UnavailableError,
    ],
)
def test_exception_arrives_as_itself(error_type: type[CacheError]) -> None:
    """The mapping and its inverse agree for every exception that keeps its class."""
    arrived = sent(error_type("why")).error()

    assert type(arrived) is error_type
    assert str(arrived) == "why"


@pytest.mark.parametrize("error_type", [OperationTimeoutError, ConnectionLostError])
def test_unknown_outcome_stays_unknown(error_type: type[CacheError]) -> None:
    """A member that does not know whether its copies applied a write says so."""
    arrived = sent(error_type("x")).error()

    assert type(arrived) is IndeterminateError


def test_rejection_of_another_class_stays_a_rejection() -> None:
    """A request that was not applied must not be reported as indeterminate."""
    assert isinstance(sent(NotLeaderError("x")).error(), RejectedError)


@pytest.mark.parametrize("error", [ValueError("a user's value"), asyncio.CancelledError()])
def test_foreign_exception_is_indeterminate_and_keeps_its_text_back(error: BaseException) -> None:
    """Only our own exceptions say what happened; other texts may hold user values."""
    failure = sent(error)

    assert "user" not in failure.text
    assert type(failure.error()) is IndeterminateError


def test_unknown_kind_is_indeterminate() -> None:
    """A newer peer may use kinds that this version does not know."""
    assert type(WireError("NewError", "new").error()) is IndeterminateError


def test_text_is_cut_and_made_sendable() -> None:
    """Text is bounded and always encodable."""
    failure = sent(ClosedError("\ud800" + "x" * 100_000))

    assert len(failure.text.encode()) <= 1000
