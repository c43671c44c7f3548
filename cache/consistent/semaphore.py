"""`ConsistentSemaphore`: a number of permits for the whole cluster."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager

from cache.consistent.access import GroupAccess
from cache.consistent.acquirer import Acquirer
from cache.consistent.state.commands import PERMITS_MAX, PermitHolders, ReadHolders, StructureKind
from cache.errors import ConfigError
from cache.features.locks import LockToken
from cache.values.durations import Wait


class ConsistentSemaphore:
    """A cluster-wide semaphore; get one from `Consistent.semaphore`. Tasks may share a handle.

    Guarantees:
        Consistency: linearizable. At most `permits` are held at a time. The group grants requests in log
            order, so a small request does not overtake a large one.
        An ack means: a Raft majority has the grant, fsynced with `data_dir`, else in memory.
            Siblings without `peers` have flushed it to the log of their host.
        Under partition: the side with a majority of the voters serves. The permits of a node on the other
            side are released `session_ttl` after the split, when that node knows that it lost them.
        Under pause: a holder that stalls for longer than `session_ttl` may continue without its permits.
        Clocks: grants need none; otherwise see `ConsistentLock`.
        Tokens: rise, but are not unique, because the grants of one log entry share a token.
        Loss is reported by: `token.lost`, and `SessionLostError` on release.
        Tested by: tests/unit/consistent (test_grants, test_lock).

    The number of permits is fixed while there are holders or waiters. Afterwards a user may choose another.
    """

    def __init__(self, access: GroupAccess, permits: int) -> None:
        if type(permits) is not int or not 1 <= permits <= PERMITS_MAX:
            raise ConfigError(f"{access.label}: permits={permits!r}: must be 1 to {PERMITS_MAX}")
        self.permits = permits
        """The total number of permits."""
        self._access = access
        self._acquirer = Acquirer(access, StructureKind.SEMAPHORE, capacity=permits)

    def __repr__(self) -> str:
        return f"<ConsistentSemaphore {self._access.label} of {self.permits}>"

    async def acquire(self, permits: int = 1, *, wait: Wait = "1m") -> LockToken:
        """Wait at most `wait` for `permits`; return the token that releases them.

        A failed or cancelled call withdraws its request, as `ConsistentLock.acquire` does.

        Raises:
            LockTimeoutError: the permits did not become free in time.
            ConfigError: `permits` exceeds the total, or other users chose another total.
            OverloadedError: the semaphore has too many waiters.
            RejectedError, SessionLostError, IndeterminateError: see `ConsistentLock.acquire`.
        """
        return await self._acquirer.acquire(wait=wait, permits=self._checked(permits))

    def _checked(self, permits: int) -> int:
        if type(permits) is not int or not 1 <= permits <= self.permits:
            raise ConfigError(
                f"{self._access.label}: permits={permits!r}: must be 1 to {self.permits}"
            )
        return permits

    def held(
        self, permits: int = 1, *, wait: Wait = "1m"
    ) -> AbstractAsyncContextManager[LockToken]:
        """Return a context manager that holds `permits` during an `async with` block.

        Raises:
            SessionLostError: on exit, if the permits were lost during a block that raised nothing.
        """
        return self._acquirer.held(wait=wait, permits=self._checked(permits))

    async def release(self, token: LockToken | None = None) -> None:
        """Release the permits of `token`; by default the latest of this task, or else of this handle.

        Raises:
            SessionLostError: this node's session was lost.
            LockLostError: this handle does not hold the permits.
            RejectedError, IndeterminateError: the group is unavailable; the node retries in the background.
        """
        await self._acquirer.release(token)

    async def available(self, *, lease: bool = False) -> int:
        """Return how many permits are free; `lease` reads by the leader's lease."""
        query = ReadHolders(self._access.name, StructureKind.SEMAPHORE)
        return self.permits - (await self._access.query(query, PermitHolders, lease=lease)).taken
