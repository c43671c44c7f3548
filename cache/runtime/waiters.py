"""Tasks that wait for a change until a timeout. A handler without a task uses `LongPoll`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from cache.runtime.asyncio_cleanup import time_limit


async def wait_for_event(event: asyncio.Event, timeout: float | None) -> bool:
    """Wait until `event` is set; return False after `timeout` seconds."""
    try:
        async with time_limit(timeout):
            return await event.wait()
    except TimeoutError:
        return False


class TopicWaiters:
    """Lets tasks wait until their topic is woken. A wake-up without a waiter is not remembered.

    Args:
        on_wait: called each time a task has begun to wait.
    """

    def __init__(self, on_wait: Callable[[], None] = lambda: None) -> None:
        self._on_wait = on_wait
        self._futures: dict[bytes, dict[asyncio.Future[None], None]] = {}

    def __bool__(self) -> bool:
        """Return whether any task waits."""
        return bool(self._futures)

    async def wait(self, topic: bytes, timeout: float) -> bool:
        """Wait until `topic` is woken; return False after `timeout` seconds."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiting = self._futures.setdefault(topic, {})
        waiting[future] = None
        try:
            self._on_wait()
            await asyncio.wait((future,), timeout=timeout)
            return future.done()
        finally:
            del waiting[future]
            if not waiting and self._futures.get(topic) is waiting:
                del self._futures[topic]

    def wake(self, topics: Iterable[bytes]) -> None:
        """Wake the tasks that wait for one of `topics`."""
        for topic in topics:
            for future in self._futures.pop(topic, ()):
                future.set_result(None)

    def wake_all(self) -> None:
        """Wake every waiting task."""
        self.wake(list(self._futures))
