"""Stand-ins for futures on the paths of every write. A future would cost a turn of the loop at each hop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from cache.cluster.net.messages import Reply
from cache.errors import CacheError


class Postponed:
    """The response of a handler that comes later.

    Whoever receives it from the handler sets `deliver`. The handler's side calls that once, afterwards.
    """

    __slots__ = ("deliver",)

    deliver: Callable[[Reply], None]


def after(response: Postponed, call: Callable[[], object]) -> Postponed:
    """Return a response that stands for another, and makes a call before it is delivered."""
    outer = Postponed()

    def deliver(reply: Reply) -> None:
        call()
        outer.deliver(reply)

    response.deliver = deliver
    return outer


class Receiver:
    """Passes the outcomes of calls to a function. One receiver serves any number of calls.

    A response arrives inside the read of its stream. An error arrives in the next turn of the loop, because
    the function may send again at once.
    """

    __slots__ = ("set_result",)

    def __init__(self, receive: Callable[[Reply | CacheError], None]) -> None:
        self.set_result = receive

    def set_exception(self, error: CacheError) -> None:
        """Report that a call has failed."""
        asyncio.get_running_loop().call_soon(self.set_result, error)

    def done(self) -> bool:
        """Return False, because nobody cancels these calls."""
        return False
