"""A long poll ends exactly once, whatever ends it."""

from __future__ import annotations

import asyncio

import pytest

from cache.cluster.maps.messages import Value
from cache.cluster.owner.long_poll import LongPoll
from cache.cluster.wire.messages import Done
from cache.cluster.wire.registry import Reply
from cache.errors import NotOwnerError


async def test_the_first_outcome_counts() -> None:
    ended: list[LongPoll] = []
    poll = LongPoll(60, reply=Done, on_end=ended.append)

    poll.resolve(Value(b"first"))
    poll.respond()
    poll.fail(NotOwnerError("moved"))

    assert (Value(b"first"), [poll]) == (await poll.future, ended)


async def test_a_timeout_is_shortened_and_never_extended() -> None:
    poll = LongPoll(60, reply=Done, on_end=lambda _: None)

    poll.respond_within(0)
    poll.respond_within(60)

    assert Done() == await asyncio.wait_for(poll.future, 5)


def test_a_due_timeout_is_not_extended_on_uvloop() -> None:
    """uvloop returns a plain handle for a timer that is due."""

    async def poll_once() -> Reply:
        poll = LongPoll(0, reply=Done, on_end=lambda _: None)
        poll.respond_within(60)
        return await asyncio.wait_for(poll.future, 5)

    assert Done() == pytest.importorskip("uvloop").run(poll_once())


async def test_an_error_of_the_reply_fails_the_request() -> None:
    def reply() -> Reply:
        raise NotOwnerError("moved")

    with pytest.raises(NotOwnerError):
        await LongPoll(0, reply=reply, on_end=lambda _: None).future


async def test_a_cancelled_poll_is_unregistered() -> None:
    ended: list[LongPoll] = []
    poll = LongPoll(60, reply=Done, on_end=ended.append)

    poll.future.cancel()
    await asyncio.wait([poll.future])

    assert [poll] == ended


async def test_a_poll_that_follows_a_future_does_not_time_out() -> None:
    poll = LongPoll(0, reply=Done, on_end=lambda _: None)
    later = LongPoll(0.001, reply=lambda: Value(b"late"), on_end=lambda _: None)

    poll.follow(later.future)

    assert Value(b"late") == await poll.future
