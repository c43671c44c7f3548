"""`ConsistentElection`: elects one leader at a time and gives it a fencing token."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Any

from cache.consistent.access import GroupAccess
from cache.consistent.acquirer import Acquirer
from cache.consistent.state.commands import PermitHolders, ReadHolders, StructureKind
from cache.consistent.watch import ChangeWatch
from cache.features.locks import LockToken
from cache.values.durations import Wait


@dataclass(frozen=True, slots=True)
class Leader:
    """The winner of a `ConsistentElection`."""

    token: int
    """The fencing token, higher than that of every earlier leader."""
    value: Any  # Any: the candidate chooses the type
    """The value that the leader passed to `campaign`."""


class ConsistentElection:
    """A cluster-wide leader election; get one from `Consistent.election`.

    Guarantees:
        Consistency: linearizable. At most one candidate is elected at a time, in the order of the campaigns.
        An ack means: a Raft majority has the result, fsynced with `data_dir`, else in memory.
            Siblings without `peers` have flushed it to the log of their host.
        Under partition: an isolated leader notices its loss before the next one is elected.
        Under pause: a stalled leader may continue after its successor was elected. Only the fencing token
            protects against that, so pass it to every resource that the leader writes to.
        Clocks: see `ConsistentLock`.
        Observers: see every lasting leadership, in order, but may miss short ones.
        Loss is reported by: `token.lost`, and `SessionLostError` from `resign`.
        Tested by: tests/unit/consistent (test_grants, test_lock).
    """

    def __init__(self, access: GroupAccess) -> None:
        self._access = access
        self._acquirer = Acquirer(access, StructureKind.ELECTION)

    def __repr__(self) -> str:
        return f"<ConsistentElection {self._access.label}>"

    async def campaign(self, value: object = None, *, wait: Wait = "1d") -> LockToken:
        """Wait until this candidate leads; return its token, whose `lost` is set if it loses leadership.

        Args:
            value: describes the leader to observers, for example its address.
            wait: the longest time to remain a candidate.

        Raises:
            LockTimeoutError: other candidates led during the whole wait.
            CodecError: `value` cannot be stored.
            RejectedError, SessionLostError, IndeterminateError: see `ConsistentLock.acquire`.
        """
        return await self._acquirer.acquire(wait=wait, value=self._access.encode(value))

    def led(
        self, value: object = None, *, wait: Wait = "1d"
    ) -> AbstractAsyncContextManager[LockToken]:
        """Return an async context manager that campaigns on entry and resigns on exit.

        Raises:
            SessionLostError: on exit, if leadership was lost during a block that raised nothing.
        """
        return self._acquirer.held(wait=wait, value=self._access.encode(value))

    async def resign(self, token: LockToken | None = None) -> None:
        """Pass leadership to the next candidate.

        Raises:
            SessionLostError: leadership was already lost.
            LockLostError: this handle does not lead.
            RejectedError, IndeterminateError: the group is unavailable; the node retries in the background.
        """
        await self._acquirer.release(token)

    async def leader(self, *, lease: bool = False) -> Leader | None:
        """Return the current leader, or None; `lease` reads by the Raft leader's lease."""
        query = ReadHolders(self._access.name, StructureKind.ELECTION)
        return self._leader_of(await self._access.query(query, PermitHolders, lease=lease))

    def observe(self) -> AsyncIterator[Leader | None]:
        """Yield the current leader, then each change.

        Raises:
            RejectedError: the group is unavailable; the next read retries.
        """

        def advance(
            query: ReadHolders, seats: PermitHolders
        ) -> tuple[list[Leader | None], ReadHolders]:
            return [self._leader_of(seats)], ReadHolders(query.name, query.kind, seats.token)

        return ChangeWatch(
            self._access,
            ReadHolders(self._access.name, StructureKind.ELECTION),
            PermitHolders,
            advance,
        )

    def _leader_of(self, seats: PermitHolders) -> Leader | None:
        return Leader(seats.token, self._access.decode(seats.value)) if seats.token else None
