"""The results of request handlers: replies, and futures of replies that wait for replicas."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from cache.asyncio_cleanup import time_limit
from cache.cluster.maps.messages import Outcomes, Value
from cache.cluster.replication.commits import Written
from cache.cluster.replication.ownership import PendingWrite
from cache.cluster.transport.failures import exception_to_failure
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.messages import Failure
from cache.cluster.wire.registry import Reply
from cache.errors import CacheError, OperationTimeoutError

Verdict = Reply | asyncio.Future[Reply]
"""The result of a handler that has done its work: the reply, or the future of a commit or a long poll."""

Answer = Reply | Awaitable[Reply]
"""A `Verdict`, or a coroutine that has yet to do the handler's work. Later requests may overtake that."""

Handler = Callable[[Any, Peer | None], Answer]  # Any: the request type that it is registered for
"""Handles one type of request on the owner. The peer is None for this member's own requests."""


def after_each(written: Written) -> Verdict:
    """Return the `Outcomes` of many writes, or a future that gives them once all have ended."""
    alone = [
        one for one in written.alone.values() if isinstance(one, PendingWrite) and not one.is_over
    ]
    left = len(alone) + len(written.batches)
    if not left:
        return Outcomes(_codes(written))
    answer: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()

    def finish(_: CacheError | None) -> None:
        nonlocal left
        left -= 1
        if not left and not answer.done():
            answer.set_result(Outcomes(_codes(written)))

    for pending in alone:
        pending.watch(finish)
    for batch in written.batches:
        batch.watch(finish)
    return answer


def _codes(written: Written) -> list[int]:
    codes = [1] * written.count
    for place, one in written.alone.items():
        error = one.error if isinstance(one, PendingWrite) else one
        if error is not None:
            codes[place] = -exception_to_failure(error).code
    for batch in written.batches:
        for place, part in zip(batch.places, batch.parts or (), strict=False):
            if part.error is not None:
                codes[place] = -exception_to_failure(part.error).code
    return codes


async def outcomes(answers: Sequence[Answer | CacheError]) -> list[Reply]:
    """Wait for each answer; return the replies, with a `Failure` in place of each error."""
    replies: list[Reply] = []
    for answer in answers:
        try:
            if isinstance(answer, CacheError):
                raise answer
            replies.append(await answer if isinstance(answer, Awaitable) else answer)
        except CacheError as error:
            replies.append(exception_to_failure(error))
    return replies


async def settle_each(answers: Sequence[Answer | CacheError]) -> Reply:
    """Wait for each answer; return their `Outcomes`."""
    return Outcomes([_code(reply) for reply in await outcomes(answers)])


def _code(reply: Reply) -> int:
    if isinstance(reply, Failure):
        return -reply.code
    return 0 if isinstance(reply, Value) and reply.value is None else 1


async def confirmed(answer: Answer, remaining: float | None) -> Reply:
    """Return the reply in `answer`, waiting at most `remaining` seconds.

    Pass None if `answer` has its own deadline, as requests to other members do.
    """
    if not isinstance(answer, Awaitable):
        return answer
    if remaining is None:
        return await answer
    try:
        async with time_limit(remaining):
            return await answer
    except TimeoutError as error:
        raise OperationTimeoutError(
            f"not confirmed by enough replicas within {remaining:.3f} s"
        ) from error


async def outcome(answer: Answer | CacheError, timeout: float | None) -> Reply | CacheError:
    """Return the reply in `answer`, or its error, waiting at most `timeout` seconds."""
    if isinstance(answer, CacheError):
        return answer
    try:
        return await confirmed(answer, timeout)
    except CacheError as error:
        return error


def watch_answer(
    answer: Answer,
    on_end: Callable[[BaseException | None], None],
    context: Callable[[], AbstractContextManager[object]] = nullcontext,
) -> Answer:
    """Call `on_end` with the error or None when `answer` ends; return an answer of the same kind.

    A coroutine runs inside `context()`. If it is closed before it starts, `on_end` is not called.
    """
    if isinstance(answer, asyncio.Future):
        answer.add_done_callback(
            lambda done: on_end(asyncio.CancelledError() if done.cancelled() else done.exception())
        )
    elif isinstance(answer, Coroutine):
        watched = _watched(answer, on_end, context)
        # `watched` may be closed before it starts. At exit, a background loop may still run it.
        weakref.finalize(watched, answer.close).atexit = False
        return watched
    else:
        on_end(None)
    return answer


async def _watched(
    answer: Awaitable[Reply],
    on_end: Callable[[BaseException | None], None],
    context: Callable[[], AbstractContextManager[object]],
) -> Reply:
    try:
        with context():
            reply = await answer
    except BaseException as error:
        on_end(error)
        raise
    on_end(None)
    return reply
