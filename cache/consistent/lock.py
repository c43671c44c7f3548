"""`ConsistentLock`: a lock with fencing tokens that stays correct through failures."""

from __future__ import annotations

import asyncio
from contextlib import AbstractAsyncContextManager
from types import TracebackType

from cache.consistent.access import GroupAccess
from cache.consistent.acquirer import Acquirer
from cache.consistent.state.commands import PermitHolders, ReadHolders, StructureKind
from cache.features.locks import LockToken
from cache.values.durations import Wait


class ConsistentLock:
    """A cluster-wide lock for `async with`; get one from `Consistent.lock`. Tasks may share a handle.

    Guarantees:
        Consistency: linearizable. The group grants the lock to one request at a time, in log order.
        An ack means: a Raft majority has the grant, fsynced with `data_dir`, else in memory.
            Siblings without `peers` have flushed it to the log of their host.
        Under partition: the side with a majority of the voters serves. A holder on the other side sets
            `token.lost` when the group has confirmed nothing for `session_ttl` on the holder's clock. Only
            after that does the next waiter get the lock.
        Under pause: a holder that stalls for longer than `session_ttl` or its lease may continue while
            another holds the lock. Only the fencing token protects against that.
        Clocks: grants and tokens need none. The holder notices its loss before the next grant only if the
            clocks run at similar rates.
        Tokens: have 64 bits and rise with every grant, with gaps. They keep rising across restarts, lost
            sessions and times when the lock is free.
        Loss is reported by: `token.lost`, `lost`, and `SessionLostError` or `LockLostError` on release.
        Tested by: tests/unit/consistent (test_grants, test_lock, test_linearizability).

    The lock of a dead holder is released when its session expires, after `session_ttl`.
    """

    def __init__(
        self,
        access: GroupAccess,
        *,
        reentrant: bool = False,
        lease: Wait | None = None,
        wait: Wait = "1m",
    ) -> None:
        self._access = access
        self._acquirer = Acquirer(access, StructureKind.LOCK, lease=lease, reentrant=reentrant)
        self._wait = wait
        self._blocks: list[tuple[object, AbstractAsyncContextManager[LockToken]]] = []
        """The open `async with` blocks, oldest first, each with the task that entered it."""

    def __repr__(self) -> str:
        return f"<ConsistentLock {self._access.label}>"

    async def __aenter__(self) -> LockToken:
        """Acquire the lock; return its fencing token. See `acquire` for the errors."""
        block = self.held()
        token = await block.__aenter__()
        self._blocks.append((asyncio.current_task(), block))
        return token

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Release the lock.

        Raises:
            SessionLostError, LockLostError: the lock was lost during a block that raised nothing.
        """
        # If this task has lost the lock, another task may have entered a block of the same handle.
        task = asyncio.current_task()
        own = (place for place, (entered_by, _) in enumerate(self._blocks) if entered_by is task)
        _, block = self._blocks.pop(max(own, default=0))
        await block.__aexit__(kind, error, traceback)

    @property
    def lost(self) -> asyncio.Event:
        """The `token.lost` of the hold that `release()` would release; already set if there is none."""
        return self._acquirer.lost

    async def acquire(self, *, wait: Wait | None = None) -> LockToken:
        """Acquire the lock; return its fencing token. `wait` overrides the handle's; 0: do not wait.

        A failed or cancelled call withdraws its request, and retries that in the background if necessary. If
        this node dies first, the request expires with its session.

        Raises:
            LockTimeoutError: others held the lock during the whole wait.
            OverloadedError: the lock has too many waiters.
            RejectedError: the group is unavailable, or this task already holds the lock through this handle,
                which is not reentrant.
            SessionLostError: this node's session was lost during the wait.
            LockLostError: the lease expired before the grant arrived.
            IndeterminateError: the outcome is unknown; the request is withdrawn.
        """
        return await self._acquirer.acquire(wait=self._wait if wait is None else wait)

    def held(self, *, wait: Wait | None = None) -> AbstractAsyncContextManager[LockToken]:
        """Return a context manager that acts like `async with lock`, with its own `wait`.

        Raises:
            SessionLostError, LockLostError: on exit, if the lock was lost during a block that raised nothing.
        """
        return self._acquirer.held(wait=self._wait if wait is None else wait)

    async def release(self, token: LockToken | None = None) -> None:
        """Release the hold of `token`. Call it once for each `acquire`.

        The default is the calling task's hold, or else this handle's latest one.

        Raises:
            SessionLostError: this node's session was lost, so another node may have held the lock.
            LockLostError: the lease expired, or this handle does not hold the lock.
            RejectedError, IndeterminateError: the group is unavailable. The node retries in the background
                until it succeeds or loses its session.
        """
        await self._acquirer.release(token)

    async def renew(self, token: LockToken | None = None) -> None:
        """Restart the lease.

        Raises:
            SessionLostError, LockLostError: this handle no longer holds the lock.
            ConfigError: the lock has no lease.
            RejectedError, IndeterminateError: the group is unavailable; the current lease remains valid.
        """
        await self._acquirer.renew(token)

    async def locked(self, *, lease: bool = False) -> bool:
        """Return whether anybody holds the lock; `lease` reads by the leader's lease."""
        seats = await self._access.query(
            ReadHolders(self._access.name, StructureKind.LOCK), PermitHolders, lease=lease
        )
        return seats.token != 0
