"""Thousands of concurrent operations on one partition whose owner dies. Each must take effect once.

Members store the results of operations, so that a retry is not applied again. A crowd exceeds the planned
number of results. If one is discarded too early, a counter ends too high, or an `add` reports to its only
caller that the key already existed.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, Final

from cache.cluster.node import Node
from cache.errors import CacheError
from cache.testing.cluster import TestCluster
from cache.testing.history import Outcome
from cache.testing.members import MemberHandle
from cache.testing.sim.world import ProcessKilledError
from tests.simulations.campaign.clients import place_of
from tests.simulations.campaign.features.base import Act, Feature, Violations, tally
from tests.simulations.campaign.history import History
from tests.simulations.campaign.load import outcome_of
from tests.simulations.campaign.schedule import Fault

MAP: Final = "crowds"
COUNTER: Final = "counter"
"""Prefix of the names of counters. Each partition has one counter."""

SIZES: Final = (300, 1500)
"""Concurrent operations of one client: fewer than the results that a member stores, and more."""

LEAD_MAX: Final = 0.004
"""Seconds by which a crowd begins before a fault, at most."""

CROWDS_MAX: Final = 3
"""Most crowds per client, to keep runs short."""


@dataclass(slots=True)
class Call:
    """One operation: an increment, or an `add` of a key that nobody else adds."""

    key: str
    outcome: Outcome = Outcome.UNKNOWN
    answer: Any = None  # Any: a number, or whether the key was added


class Crowds(Feature):
    """Clients that send bursts of operations, and their results."""

    def __init__(
        self,
        cluster: TestCluster,
        history: History,
        seed: int,
        pace: float,
        *,
        faults: Sequence[Fault],
    ) -> None:
        super().__init__(cluster, history, seed, pace)
        self.calls: list[Call] = []
        self._began_at = cluster.now()
        self._faults = faults[:CROWDS_MAX]
        self._names = map(str, itertools.count())

    def clients(self) -> Mapping[str, Act]:
        """See `Feature`."""
        return {"crowd": self._gathering(), "other crowd": self._gathering()}

    def names(self) -> list[str]:
        """See `Feature`."""
        return list(dict.fromkeys(call.key for call in self.calls))

    def partition_of(self, key: str, partition_count: int) -> int:
        """See `Feature`."""
        return place_of(MAP, key, partition_count)

    def counts(self) -> dict[str, int]:
        """See `Feature`."""
        return tally("crowds", [call.outcome.value for call in self.calls])

    def _gathering(self) -> Act:
        faults = iter(self._faults)

        async def gather(rng: Random) -> None:
            fault = next(faults, None)
            if fault is None:
                return
            begins_at = self._began_at + fault.at - rng.uniform(0, LEAD_MAX)
            await self.cluster.sleep(max(0.0, begins_at - self.cluster.now()))
            members = [m for m in self.targets() if m.index not in fault.members]
            if members:
                await self._call_at_once(rng.choice(members), self._aim(fault), rng.choice(SIZES))

        return gather

    def _aim(self, fault: Fault) -> int:
        """Return a partition that the fault's first member owns, if it owns one."""
        rows = self.cluster.members[0].node.partition_table().rows
        ids = [member.id for member in self.cluster.members if member.index in fault.members[:1]]
        return next((p for p, row in enumerate(rows) if row.replicas[:1] == tuple(ids)), 0)

    async def _call_at_once(self, member: MemberHandle, partition: int, size: int) -> None:
        count = len(member.node.partition_table().rows)

        def named(prefix: str, names: Iterator[str]) -> str:
            found = (f"{prefix}{name}" for name in names)
            return next(key for key in found if place_of(MAP, key, count) == partition)

        counter = named(COUNTER, map(str, itertools.count()))
        calls = [Call(named("key", self._names) if n % 2 else counter) for n in range(size)]
        self.calls += calls

        async def one(node: Node, call: Call) -> None:
            entries = node.map(MAP)
            coroutine = entries.incr(counter) if call.key == counter else entries.add(call.key, 1)
            call.outcome, call.answer = await outcome_of(coroutine)

        async def there(node: Node) -> None:
            await asyncio.gather(*(one(node, call) for call in calls))

        try:
            await member.run(there)
        except (CacheError, ProcessKilledError):
            return  # Calls without a response stay unknown.

    # -- the end -----------------------------------------------------------------------------

    async def check(self) -> Violations:
        """See `Feature`."""
        if self.history.divided or self.history.wipes:
            return []  # Two sides of a split cannot be merged by "last writer wins".
        entries = self.targets()[0].map(MAP)
        present = await entries.get_many(self.names())
        counted: dict[str, list[Call]] = {}
        added = []
        for call in self.calls:
            if call.key.startswith(COUNTER):
                counted.setdefault(call.key, []).append(call)
            else:
                added.append(call)
        violations = check_added(added, present)
        for key, calls in counted.items():
            violations += check_counter(key, calls, present.get(key, 0))
        return violations


def check_counter(key: str, calls: list[Call], final: int) -> Violations:
    """Each acknowledged increment counts once, each unknown one at most once, and no result repeats."""
    outcomes = Counter(call.outcome for call in calls)
    certain, unknown = outcomes[Outcome.OK], outcomes[Outcome.UNKNOWN]
    violations = []
    if not certain <= final <= certain + unknown:
        text = f"{certain} increments were acknowledged, {unknown} are unknown"
        violations.append(f"{key} ends at {final}: {text}")
    answers = Counter(call.answer for call in calls if call.outcome is Outcome.OK)
    if repeated := sum(1 for count in answers.values() if count > 1):
        violations.append(f"{key}: {repeated} numbers were told to several callers")
    return violations


def check_added(calls: list[Call], present: Mapping[str, Any]) -> Violations:
    """A key that only one caller adds is reported as new, and exists if and only if it was added."""
    refused = [c.key for c in calls if c.outcome is Outcome.OK and not c.answer]
    lost = [c.key for c in calls if c.outcome is Outcome.OK and c.answer and c.key not in present]
    seen = [c.key for c in calls if c.outcome is Outcome.FAIL and c.key in present]
    return [
        f"{len(keys)} keys {what}, {keys[0]} among them"
        for keys, what in (
            (refused, "were told to be there before their only caller added them"),
            (lost, "were added and are not there"),
            (seen, "are there although adding them failed"),
        )
        if keys
    ]
