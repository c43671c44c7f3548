"""Clients of a lock, an election and a semaphore. Checks the number of holders, and that tokens increase.

A client counts as a holder until it learns that its session is lost, begins to release, or dies. A stalled
client may consider itself the holder until it resumes. Only the fencing token protects then.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from itertools import pairwise
from random import Random
from typing import Final

from cache.cluster.node import Node
from cache.errors import CacheError, RejectedError
from cache.features.locks import LockToken
from cache.testing.cluster import TestCluster
from cache.testing.history import Outcome
from cache.testing.members import MemberHandle
from cache.testing.sim.world import ProcessKilledError
from tests.support.simulations.campaign.groups.history import History

LOCKS: Final = ("lock", "election")
SEMAPHORE: Final = "semaphore"
PERMITS: Final = 2
WAITS: Final = (0.0, 0.3, 3.0)
HOLDS_MAX: Final = 1.5
"""Seconds that a lock is held, at most."""

FINAL_WAIT: Final = 15.0
"""Seconds within which every lock can be acquired once faults are over: longer than a session's TTL."""

RESUME_SLACK: Final = 0.05
"""Seconds within which a resumed holder notices its loss."""

DRIFT_SLACK: Final = 0.02
"""Seconds by which a holder may learn of its loss too late when clocks run unequally fast."""


@dataclass(slots=True)
class Hold:
    """One attempt to hold a lock."""

    key: str
    member: int
    started_at: float
    ended_at: float = math.inf
    """When the response arrived."""
    outcome: Outcome = Outcome.UNKNOWN
    token: int = 0
    until: float = math.inf
    """When the client stopped considering itself the holder."""

    def __str__(self) -> str:
        when = f"{self.ended_at:.3f} to {self.until:.3f}"
        return f"{self.key} token {self.token} through member {self.member}, {when}"


class LockCallers:
    """Clients of the locks, and their results."""

    def __init__(self, cluster: TestCluster, history: History) -> None:
        self._cluster = cluster
        self._history = history
        self.holds: list[Hold] = []

    async def call(self, member: MemberHandle, rng: Random) -> None:
        """Acquire a lock through a member, hold it for a while and release it."""
        key, wait = rng.choice((*LOCKS, SEMAPHORE)), rng.choice(WAITS)
        seconds = rng.uniform(0.0, HOLDS_MAX) if rng.random() < 0.5 else 0.0
        hold = Hold(key, member.index, self._cluster.now())
        self.holds.append(hold)
        try:
            await member.run(lambda node: self._hold(node, hold, wait, seconds))
        except ProcessKilledError:
            hold.until = min(hold.until, self._cluster.now())

    async def finish(self, member: MemberHandle) -> None:
        """Acquire every lock through a member. Locks of dead holders are free once their sessions expire.

        Raises:
            CacheError: a lock cannot be acquired.
        """

        async def take(node: Node) -> None:
            for key in (*LOCKS, SEMAPHORE):
                hold = Hold(key, member.index, self._cluster.now())
                self.holds.append(hold)
                acquire, release = _verbs(node, key)
                token = await acquire(wait=FINAL_WAIT)
                hold.ended_at, hold.token, hold.outcome = (
                    self._cluster.now(),
                    int(token),
                    Outcome.OK,
                )
                hold.until = self._cluster.now()
                await release(token)

        await member.run(take)

    async def taken(self, node: Node) -> list[str]:
        """Return the objects that somebody holds; only reads."""
        consistent = node.consistent
        is_taken = {
            "lock": await consistent.lock("x").locked(),
            "election": await consistent.election("x").leader() is not None,
            SEMAPHORE: await consistent.semaphore("x", permits=PERMITS).available() < PERMITS,
        }
        return [key for key in is_taken if is_taken[key]]

    async def _hold(self, node: Node, hold: Hold, wait: float, seconds: float) -> None:
        """Acquire, hold and release a lock. Runs on a member."""
        now = self._cluster.now
        acquire, release = _verbs(node, hold.key)
        try:
            token = await acquire(wait=wait)
        except RejectedError:
            hold.outcome = Outcome.FAIL
            return
        except CacheError:
            return
        finally:
            hold.ended_at = now()
        hold.token, hold.outcome = int(token), Outcome.OK
        await self._keep(token, hold, seconds)
        hold.until = min(hold.until, now())
        try:
            await release(token)
        except CacheError:
            return

    async def _keep(self, token: LockToken, hold: Hold, seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                await token.lost.wait()
        except TimeoutError:
            return
        hold.until = self._cluster.now()

    def counts(self) -> dict[str, int]:
        """Return the number of attempts by outcome."""
        told = Counter(hold.outcome.value for hold in self.holds)
        return {f"lock {name}": count for name, count in sorted(told.items())}

    def check(self) -> list[str]:
        """Return the violations of the locks' guarantees."""
        violations: list[str] = []
        for key in LOCKS:
            granted = [h for h in self.holds if h.key == key and h.outcome is Outcome.OK]
            granted.sort(key=lambda hold: hold.token)
            for earlier, later in pairwise(granted):
                violations += self._compare(earlier, later)
        permits = [h for h in self.holds if h.key == SEMAPHORE and h.outcome is Outcome.OK]
        for hold in permits:
            before = [h for h in permits if h is not hold and h.ended_at <= hold.ended_at]
            if sum(self._still_holds(one, hold.ended_at) for one in before) >= PERMITS:
                violations.append(f"more than {PERMITS} holders at once: {hold}")
        return violations

    def _compare(self, earlier: Hold, later: Hold) -> list[str]:
        """Check two holds with successive tokens."""
        if earlier.token == later.token:
            return [f"one token for two: {earlier}; {later}"]
        if later.ended_at < earlier.started_at:
            return [f"tokens go back: {later}; {earlier}"]
        if self._still_holds(earlier, later.ended_at):
            return [f"two holders at once: {earlier}; {later}"]
        return []

    def _still_holds(self, hold: Hold, at: float) -> bool:
        slack = DRIFT_SLACK if self._history.clocks_disagree else 0.0
        was_stalled = self._history.was_stalled(hold.member, at - RESUME_SLACK, at)
        return hold.until > at + slack and not was_stalled


def _verbs(
    node: Node, key: str
) -> tuple[Callable[..., Awaitable[LockToken]], Callable[[LockToken], Awaitable[None]]]:
    """Return the methods that acquire and release an object."""
    consistent = node.consistent
    if key == "election":
        election = consistent.election("x")
        return election.campaign, election.resign
    handle = (
        consistent.semaphore("x", permits=PERMITS) if key == SEMAPHORE else consistent.lock("x")
    )
    return handle.acquire, handle.release
