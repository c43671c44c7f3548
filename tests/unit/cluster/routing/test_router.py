"""The error that a caller gets when its attempts had different outcomes."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from cache.clock import SystemClock
from cache.cluster.routing.pacing import Pacer
from cache.cluster.routing.router import Router
from cache.cluster.waiters import TopicWaiters
from cache.cluster.wire.messages import Done
from cache.cluster.wire.registry import Reply
from cache.errors import IndeterminateError, NoQuorumError, UnavailableError
from tests.unit.cluster.transport.support import PushedClock


def a_router() -> Router:
    """Return a router of which only the loop of attempts is used."""
    router: Any = Router.__new__(Router)  # Any: parts are set by hand
    router.config = SimpleNamespace(operation_timeout=5.0)
    router.clock = SystemClock()
    router.site = SimpleNamespace(check_member_quorum=lambda: None, member="m")
    router._retries = SimpleNamespace(add=lambda: None)
    router._closed = False
    router._next_table = None
    router._retrying = TopicWaiters()
    router.pacer = Pacer()
    return cast(Router, router)


async def test_a_refusal_after_an_attempt_that_was_sent_is_no_refusal() -> None:
    """The first attempt may have been applied (invariant 5)."""
    errors = [IndeterminateError("sent"), NoQuorumError("too few")]

    async def ask(remaining: float) -> Reply:
        raise errors.pop(0)

    router = a_router()
    deadline = asyncio.get_running_loop().time() + 5.0
    with pytest.raises(IndeterminateError, match="sent; then: too few"):
        await router._retry_until(ask, max(deadline, router.deadline()))


async def test_a_refusal_of_the_only_attempt_is_one() -> None:
    """Nothing was applied."""

    async def ask(remaining: float) -> Reply:
        raise NoQuorumError("too few")

    router = a_router()
    with pytest.raises(NoQuorumError):
        await router._retry_until(ask, router.deadline())


async def test_an_attempt_that_is_answered_ends_it() -> None:
    """Whatever became of those before."""
    errors = [IndeterminateError("sent")]

    async def ask(remaining: float) -> Reply:
        if errors:
            raise errors.pop()
        return Done()

    router = a_router()
    assert Done() == await router._retry_until(ask, router.deadline())


async def test_no_write_is_sent_after_its_deadline() -> None:
    """The process pauses before a retry, or between a batch and the retry of its keys."""
    router, clock = a_router(), PushedClock()
    router.clock = clock
    deadline = router.deadline()

    async def ask(remaining: float) -> Reply:
        assert clock.monotonic() < deadline
        asyncio.get_running_loop().call_soon(setattr, clock, "pushed", 400.0)
        raise IndeterminateError("sent")

    for error in (IndeterminateError, UnavailableError):
        with pytest.raises(error):
            await router._retry_until(ask, deadline)


async def test_calls_that_wait_for_a_table_share_no_future() -> None:
    """Each timeout would scan the callbacks of all other calls, and thousands would block the loop."""
    router = a_router()
    table: Any = SimpleNamespace(owners=())  # Any: only the owners are read
    shared = router.next_table()
    waiting = [asyncio.ensure_future(router._wait_for_table(3600.0)) for _ in range(3)]
    await asyncio.sleep(0)
    callbacks = shared._callbacks

    router._on_table(table, table)
    await asyncio.gather(*waiting)

    assert not callbacks
