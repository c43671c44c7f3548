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

ReplyOrFuture = Reply | asyncio.Future[Reply]
"""The result of a handler that has done its work: the reply, or the future of a commit or a long poll."""

ReplyOrAwaitable = Reply | Awaitable[Reply]
"""A `ReplyOrFuture`, or a coroutine. Later requests may overtake the work that is left to the coroutine.

The handler of a pipeline or batch may already have applied writes. Closing its coroutine does not undo them.
"""

Handler = Callable[[Any, Peer | None], ReplyOrAwaitable]  # Any: the registered request type
"""Handles one type of request on the owner. The peer is None for this member's own requests."""


def after_each(written: Written) -> ReplyOrFuture:
    """Return the `Outcomes` of many writes, or a future that gives them once all have ended."""
    unbatched = [
        one
        for one in written.unbatched.values()
        if isinstance(one, PendingWrite) and not one.is_over
    ]
    left = len(unbatched) + len(written.batches)
    if not left:
        return Outcomes(_codes(written))
    response: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()

    def finish(_: CacheError | None) -> None:
        nonlocal left
        left -= 1
        if not left and not response.done():
            response.set_result(Outcomes(_codes(written)))

    for pending in unbatched:
        pending.watch(finish)
    for batch in written.batches:
        batch.watch(finish)
    return response


def _codes(written: Written) -> list[int]:
    codes = [1] * written.count
    for place, one in written.unbatched.items():
        error = one.error if isinstance(one, PendingWrite) else one
        if error is not None:
            codes[place] = -exception_to_failure(error).code
    for batch in written.batches:
        for place, part in zip(batch.places, batch.parts or (), strict=False):
            if part.error is not None:
                codes[place] = -exception_to_failure(part.error).code
    return codes


async def outcomes(responses: Sequence[ReplyOrAwaitable | CacheError]) -> list[Reply]:
    """Wait for each response; return the replies, with a `Failure` in place of each error."""
    replies: list[Reply] = []
    try:
        for response in responses:
            try:
                if isinstance(response, CacheError):
                    raise response
                replies.append(await response if isinstance(response, Awaitable) else response)
            except CacheError as error:
                replies.append(exception_to_failure(error))
    finally:
        for response in responses[len(replies) + 1 :]:
            if isinstance(response, Coroutine):
                response.close()  # It never started, and Python would warn about that.
    return replies


async def settle_each(responses: Sequence[ReplyOrAwaitable | CacheError]) -> Reply:
    """Wait for each response; return their `Outcomes`."""
    return Outcomes([_code(reply) for reply in await outcomes(responses)])


def _code(reply: Reply) -> int:
    if isinstance(reply, Failure):
        return -reply.code
    return 0 if isinstance(reply, Value) and reply.value is None else 1


async def confirmed(response: ReplyOrAwaitable, remaining: float | None) -> Reply:
    """Return the reply in `response`, waiting at most `remaining` seconds.

    Pass None if `response` has its own deadline, as requests to other members do.
    """
    if not isinstance(response, Awaitable):
        return response
    if remaining is None:
        return await response
    try:
        async with time_limit(remaining):
            return await response
    except TimeoutError as error:
        raise OperationTimeoutError(
            f"not confirmed by enough replicas within {remaining:.3f} s"
        ) from error


async def outcome(
    response: ReplyOrAwaitable | CacheError, timeout: float | None
) -> Reply | CacheError:
    """Return the reply in `response`, or its error, waiting at most `timeout` seconds."""
    if isinstance(response, CacheError):
        return response
    try:
        return await confirmed(response, timeout)
    except CacheError as error:
        return error


def watch_reply(
    response: ReplyOrAwaitable,
    on_end: Callable[[BaseException | None], None],
    context: Callable[[], AbstractContextManager[object]] = nullcontext,
) -> ReplyOrAwaitable:
    """Call `on_end` with the error or None when `response` ends; return a response of the same kind.

    A coroutine runs inside `context()`. If it is closed before it starts, `on_end` is not called.
    """
    if isinstance(response, asyncio.Future):
        response.add_done_callback(
            lambda done: on_end(asyncio.CancelledError() if done.cancelled() else done.exception())
        )
    elif isinstance(response, Coroutine):
        return closing_with(_watched(response, on_end, context), response)
    else:
        on_end(None)
    return response


def closing_with(outer: Awaitable[Reply], inner: Awaitable[Reply]) -> Awaitable[Reply]:
    """Return `outer`. Close `inner` when `outer` is garbage collected, because `outer` may never start."""
    if isinstance(inner, Coroutine):  # At exit, a background loop may still run it.
        weakref.finalize(outer, inner.close).atexit = False
    return outer


async def _watched(
    response: Awaitable[Reply],
    on_end: Callable[[BaseException | None], None],
    context: Callable[[], AbstractContextManager[object]],
) -> Reply:
    try:
        with context():
            reply = await response
    except BaseException as error:
        on_end(error)
        raise
    on_end(None)
    return reply
