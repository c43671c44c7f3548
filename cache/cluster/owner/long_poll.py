"""Long polling: an owner delays its response until it has something to report, or until a timeout."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from cache.cluster.owner.replies import ReplyOrFuture
from cache.cluster.wire.registry import Reply
from cache.errors import CacheError


class LongPoll:
    """A request that waits on the owner. Its first outcome counts, and later ones are ignored.

    Args:
        timeout: seconds after which the poll calls `respond` itself.
        reply: builds the response for `respond`. If it raises a `CacheError`, the request fails with it.
        on_end: unregisters the poll. It is called exactly once: before the response is built, or soon after
            `future` is cancelled.
    """

    __slots__ = ("_deadline", "_on_end", "_reply", "_timer", "future")

    def __init__(
        self, timeout: float, *, reply: Callable[[], Reply], on_end: Callable[[LongPoll], object]
    ) -> None:
        loop = asyncio.get_running_loop()
        self.future: asyncio.Future[Reply] = loop.create_future()
        """The future that the request's handler returns."""
        self._reply = reply
        self._on_end: Callable[[LongPoll], object] | None = on_end
        self._deadline = loop.time() + timeout  # uvloop's timers lack `when` if they are due.
        self._timer = loop.call_later(timeout, self.respond)
        self.future.add_done_callback(self._end)

    def respond(self) -> None:
        """Build the response now, and send it."""
        if self._end():
            try:
                self.future.set_result(self._reply())
            except CacheError as error:
                self.future.set_exception(error)

    def respond_within(self, seconds: float) -> None:
        """Shorten the remaining timeout to at most `seconds`."""
        loop = asyncio.get_running_loop()
        if self._deadline > (deadline := loop.time() + seconds):
            self._deadline = deadline
            self._timer.cancel()
            self._timer = loop.call_later(seconds, self.respond)

    def resolve(self, reply: Reply) -> None:
        """Send `reply` as the response."""
        if self._end():
            self.future.set_result(reply)

    def fail(self, error: BaseException) -> None:
        """Fail the request with `error`."""
        if self._end():
            self.future.set_exception(error)

    def follow(self, response: ReplyOrFuture) -> None:
        """Cancel the timeout, and pass on the outcome of `response` as soon as it has one."""
        self._timer.cancel()
        if isinstance(response, asyncio.Future):
            response.add_done_callback(self._pass_on)
        else:
            self.resolve(response)

    def _pass_on(self, done: asyncio.Future[Reply]) -> None:
        if (error := done.exception()) is None:
            self.resolve(done.result())
        else:
            self.fail(error)

    def _end(self, _: object = None) -> bool:
        """Stop waiting; return whether the request still needs a response."""
        on_end, self._on_end = self._on_end, None
        if on_end is not None:
            self._timer.cancel()
            on_end(self)
        return not self.future.done()
