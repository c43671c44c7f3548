"""Keeps the entries of members on the application's own event loops, even if nobody closes them.

At SIGTERM, such a member leaves on its loop. That loop may stop at any time, for example because the main
task of `asyncio.run` ends at the same signal. A member whose loop has stopped writes a dump instead. It also
does so at a normal exit.

The async apps close first. Their tasks would otherwise use up their attempts on closed caches.
"""

from __future__ import annotations

import asyncio
import atexit
import sys
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Final, Protocol
from weakref import WeakSet

from cache.errors import ClosedError
from cache.exits.children import is_pool_child
from cache.exits.deadline import ExitDeadline
from cache.forks import watch
from cache.threads import running_loop, singleton

POLL_INTERVAL: Final = 0.01
"""Seconds between two checks whether the members have left."""

APPS_TIMEOUT: Final = 1.0
"""Seconds for which a member waits until the apps on its loop have handed their tasks back."""


class AsyncApp(Protocol):
    """An app that executes tasks on one of the application's event loops."""

    async def close(self) -> None:
        """Stop the app. Idempotent."""
        ...

    def _hurry(self) -> None:
        """Make `close` stop waiting for the running tasks."""
        ...

    def _running_loop(self) -> asyncio.AbstractEventLoop | None: ...


@dataclass(frozen=True, slots=True, eq=False)
class AsyncMember:
    """A member that has begun to start, and has not stopped."""

    loop: asyncio.AbstractEventLoop
    begin_close: Callable[[], object]
    """Schedules the close from any thread. It raises `ClosedError` if the loop is closed."""
    dump: Callable[[], None]
    """Writes a dump if the loop has stopped."""


class AsyncMembers:
    """The async members of this process."""

    def __init__(self) -> None:
        self._forget()
        watch(self, AsyncMembers._forget)
        atexit.register(self._dump)

    def _forget(self) -> None:
        self._members: dict[AsyncMember, None] = {}
        self._apps: WeakSet[AsyncApp] = WeakSet()
        self._closing_apps: list[tuple[asyncio.AbstractEventLoop, Future[None]]] = []
        self._deadline: ExitDeadline | None = None
        """The end of the wait for the members; None until `begin_leave`."""
        self._is_dumping = self._has_finalizer = False

    def add(self, member: AsyncMember) -> None:
        """Register a member before its start.

        Raises:
            ClosedError: the members of this process are leaving, so nothing would close the member.
        """
        if not self._has_finalizer and is_pool_child():  # A forked child skips `atexit`.
            self._has_finalizer = True
            sys.modules["multiprocessing.util"].Finalize(None, self._dump, exitpriority=0)
        self._members[member] = None
        if self._deadline is not None:  # A leave that begins from now on finds the member.
            del self._members[member]
            raise ClosedError(
                "no member starts in this process, because it has received SIGTERM, or the parent of its"
                " pool has left"
            )

    def remove(self, member: AsyncMember) -> bool:
        """Unregister a member that has stopped; return whether no member is left."""
        self._members.pop(member, None)
        return not self._members

    def add_app(self, app: AsyncApp) -> None:
        """Register an app that has started. The reference is weak."""
        self._apps.add(app)

    def begin_leave(self) -> None:
        """Schedule the close of each app and member on its own loop. The apps cancel their tasks."""
        self._deadline = ExitDeadline()
        apps, self._apps = self._apps, WeakSet()
        for app in apps:
            if (loop := app._running_loop()) is not None:
                with suppress(RuntimeError):  # The loop was closed already.
                    loop.call_soon_threadsafe(app._hurry)
                    closing = asyncio.run_coroutine_threadsafe(app.close(), loop)
                    self._closing_apps.append((loop, closing))
        for member in self._members.copy():
            with suppress(ClosedError):
                member.begin_close()

    async def close_after_apps(self, close: Callable[[], Awaitable[None]]) -> None:
        """Await `close` once the interrupted apps of this loop have closed, or after `APPS_TIMEOUT`."""
        loop = asyncio.get_running_loop()
        if closing := [
            asyncio.wrap_future(one) for its_loop, one in self._closing_apps if its_loop is loop
        ]:
            await asyncio.wait(closing, timeout=APPS_TIMEOUT)
        await close()

    def is_interrupted(self) -> bool:
        """Return whether the calling signal handler has interrupted the exit's dump or a member's loop."""
        return any(self._is_dumping or one.loop is running_loop() for one in self._members.copy())

    def are_awaited(self) -> bool:
        """Return whether a member has not stopped since `begin_leave`, and still has time."""
        return bool(self._members and self._deadline and self._deadline.next_wait())

    def wait_while_busy(self) -> None:
        """Block while an awaited member's loop runs, or a dump is being written."""
        while self.is_busy():
            time.sleep(POLL_INTERVAL)

    def finish(self) -> bool:
        """Dump the members whose loops have stopped; return False if the process must not end yet.

        Call this in the main thread, so that no loop of that thread resumes during the dump.
        """
        if self.is_busy():
            return False
        if self.are_awaited():
            self._dump()
        return True

    def is_busy(self) -> bool:
        """Return whether an awaited member's loop runs, or a dump is being written."""
        is_running = any(member.loop.is_running() for member in self._members.copy())
        return (self._is_dumping or is_running) and self.are_awaited()

    def _dump(self) -> None:
        self._is_dumping = True
        with ExitStack() as dumps:  # Each runs even if another fails.
            dumps.callback(self._members.clear)
            for member in self._members.copy():
                dumps.callback(member.dump)


@singleton
def async_members() -> AsyncMembers:
    """Return the `AsyncMembers` of this process. The first call registers their exit handler."""
    return AsyncMembers()
