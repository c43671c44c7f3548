"""`SyncLock`: a lock of a key, or a consistent one, for blocking callers."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import TYPE_CHECKING

from cache.errors import CacheError, LockLostError, SessionLostError
from cache.features.holders import Holders
from cache.features.opening import Opening
from cache.sync.engines import Engine, Method
from cache.values.durations import Wait

if TYPE_CHECKING:
    from cache.consistent.lock import ConsistentLock
    from cache.features.locks import Lock, LockToken


class SyncLock:
    """A lock from `SyncCache.lock` or `SyncCache.consistent_lock`. It is not reentrant.

    Threads may share it, and one thread may release what another acquired. A forked child does not hold its
    parent's lock.
    """

    def __init__(self, engine: Engine, make: Method[Lock | _ConsistentHold], wait: Wait) -> None:
        self._run = engine.run
        self._make = make
        self._wait = wait
        # On an event loop each call is another task, so each hold has an async lock of its own.
        self._holders: Holders[Lock | _ConsistentHold] = Holders()

    def acquire(self, *, wait: Wait | None = None) -> LockToken:
        """Wait for the lock, and return its fencing token. The lock is renewed until `release`.

        Raises:
            LockTimeoutError: the lock did not become free within `wait` seconds, by default the lock's own.
        """
        hold = self._run(self._make, self._wait if wait is None else wait)
        try:  # An interrupted wait may have got the lock.
            token = self._run(hold.__aenter__)
            self._holders.add(threading.get_ident(), hold)
        except BaseException as error:
            self._run(hold.__aexit__, type(error), error, error.__traceback__)
            raise
        return token

    def release(self) -> bool:
        """Release the lock; return False if it was lost or not held."""
        try:
            return self._leave(self._holders.take(threading.get_ident()), None, None, None)
        except (LockLostError, SessionLostError):
            return False

    def locked(self) -> bool:
        """Return whether any caller in the cluster holds the lock."""
        return self._run(self._run(self._make, 0.0).locked)

    @contextmanager
    def held(self, *, wait: Wait | None = None) -> Iterator[LockToken]:
        """Return a context manager that acts like `with lock`, with its own `wait`."""
        caller, token = threading.get_ident(), self.acquire(wait=wait)
        try:
            yield token
        except BaseException as error:
            self._leave(self._holders.take_own(caller), type(error), error, error.__traceback__)
            raise
        self._leave(self._holders.take_own(caller), None, None, None)

    def __enter__(self) -> LockToken:
        token = self.acquire()
        self._holders.begin_block(threading.get_ident())
        return token

    def __exit__(self, *outcome: object) -> None:
        self._leave(self._holders.end_block(threading.get_ident()), *outcome)

    def _leave(self, hold: Lock | _ConsistentHold | None, *outcome: object) -> bool:
        if hold is None:
            return False
        try:
            self._run(hold.__aexit__, *outcome)
        except CacheError:
            raise
        except BaseException as error:  # An interruption may have discarded the release.
            self._run(hold.__aexit__, type(error), error, error.__traceback__)
            raise
        return True


class _ConsistentHold:
    """Holds a consistent lock. Entry and exit may run in different tasks."""

    def __init__(self, lock: ConsistentLock, wait: Wait) -> None:
        self._lock = lock
        self._wait = wait

    async def locked(self) -> bool:
        return await self._lock.locked()

    async def __aenter__(self) -> LockToken:
        return await self._lock.acquire(wait=self._wait)

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            await self._lock.release()
        except (SessionLostError, LockLostError):
            if error is None:
                raise
        except CacheError:
            pass  # It is released in the background as soon as the group can be reached.


async def consistent_hold(opening: Opening, name: str, wait: Wait) -> _ConsistentHold:
    """Return a context manager for a consistent lock of a cache's node."""
    if opening.has_node:
        await opening.reach()
    return _ConsistentHold(opening.node.consistent.lock(name), wait)
