"""The load `tight`: clients write several times more than `limits.memory_bytes_max` holds.

Any entry may vanish. A deleted or overwritten value must not return, memory must stay within the documented
bound, and writes must succeed. The campaign itself compares the replicas.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter, defaultdict
from collections.abc import Awaitable
from dataclasses import replace
from random import Random
from typing import Any, Final

from cache.cluster.config import LimitsConfig
from cache.errors import OverloadedError
from cache.store.policies import MapPolicy
from cache.testing.cluster import TestCluster
from cache.testing.history import Operation, Outcome
from tests.simulations.campaign.checkers import Violations, check_ownership
from tests.simulations.campaign.clients import place_of
from tests.simulations.campaign.history import DELETE, GET, SET, History, Span
from tests.simulations.campaign.load import Caller, Load
from tests.simulations.campaign.schedule import Fault, Schedule, draw

TIGHT: Final = "tight"
MAPS: Final = ("plain", "lru")
KEYS_PER_MAP: Final = 60
CALLS_MAX: Final = 16
"""Pending calls through one member at which it gets no more."""

SIZES: Final = (0, 0, 0, 100, 100, 500, 500, 2000)
OVERHEAD_BYTES: Final = 300
ENTRY_BYTES_MAX: Final = max(SIZES) + 50 + OVERHEAD_BYTES
"""The largest value with its key and the documented overhead."""

TRIM_BOUND: Final = 10.0
"""Seconds after convergence within which members have evicted the excess that they inherited."""

CALM_WRITES: Final = 40


def draw_tight(seed: int) -> Schedule:
    """Draw a schedule. With an odd seed, one member returns with old entries, and no split excuses them."""
    drawn, rng = replace(draw(seed), load=TIGHT), Random(f"absence/{seed}")
    if seed % 2 == 0 or drawn.config["replica_count"] == 1:
        return drawn
    faults = [fault for fault in drawn.undivided().faults if fault.kind != "pause"]
    faults.append(Fault(1.0, "pause", (rng.randrange(drawn.size),), round(rng.uniform(2, 6), 3)))
    return replace(drawn, faults=tuple(sorted(faults, key=lambda fault: fault.at)))


def draw_limit(seed: int) -> int:
    """Draw the memory limit of a run."""
    return Random(f"tight/{seed}").choice((6_000, 12_000, 24_000))


def tight_settings(seed: int) -> dict[str, Any]:  # Any: fields of ClusterConfig
    """Return the limits of a run."""
    limit = draw_limit(seed)
    return {
        "limits": LimitsConfig(memory_bytes_max=limit, value_bytes_max=ENTRY_BYTES_MAX),
        "maps": {"lru": MapPolicy(max_bytes=limit // 2, eviction="lru")},
    }


class Tight(Load):
    """Clients of a full cluster. Each key begins with the name of its map."""

    def __init__(self, cluster: TestCluster, history: History, seed: int, *, pace: float) -> None:
        super().__init__(cluster, history, seed, pace=pace)
        self._keys = [f"{name}/{number}" for name in MAPS for number in range(KEYS_PER_MAP)]
        self._counts: Counter[str] = Counter()
        self._overloads: list[tuple[int, Span, OverloadedError]] = []
        """The caller, time and error of each write that gave up on a full member."""

    def keys(self) -> list[str]:
        """Return every key."""
        return self._keys

    def partition_of(self, key: str, partition_count: int) -> int:
        """Return the partition of a key."""
        return place_of(_map_of(key), key, partition_count)

    async def run(self) -> None:
        """Start calls until `stop`. None waits for another, so eviction goes on while a member stalls."""
        rng, values = Random(f"calls/{self._seed}"), itertools.count(1)
        calls: defaultdict[int, list[asyncio.Task[object]]] = defaultdict(list)
        async with asyncio.TaskGroup() as group:
            while not self._stopped:
                member = rng.choice(self.targets())
                pending = calls[member.index] = [c for c in calls[member.index] if not c.done()]
                if len(pending) < CALLS_MAX:
                    for key in rng.sample(self._keys, rng.choice((1, 1, 4))):
                        change = self._change(rng, key, next(values), member)
                        pending.append(group.create_task(change, name="write"))
                    reads = [self.read(key, member) for key in rng.sample(self._keys, 2)]
                    pending += [group.create_task(read, name="read") for read in reads]
                await self._cluster.sleep(rng.uniform(0, self._pace))

    async def _change(self, rng: Random, key: str, value: int, member: Caller) -> None:
        entries, action = member.map(_map_of(key)), rng.random()
        if action < 0.25:
            await self._delete(key, entries, member.index)
        else:
            # The owner keeps the result of `get_and_set` for a retry, which also takes memory.
            write = entries.get_and_set if action < 0.4 else entries.set
            padded = str(value).ljust(rng.choice(SIZES))
            watched = self._watch(write(key, padded), member.index)
            await self._record(key, value, watched, member.index)

    async def _watch(self, write: Awaitable[object], caller: int) -> None:
        began_at = self._cluster.now()
        try:
            await write
        except OverloadedError as error:
            self._overloads.append((caller, Span(began_at, self._cluster.now()), error))
            raise

    def _check_overloads(self) -> Violations:
        """No write gives up on a full member, unless its caller's own stall used up its time to retry."""
        return [
            f"a write through member {caller} failed at {span.end:.3f}: {error}"
            for caller, span, error in self._overloads
            if not self._history.was_stalled(caller, span.start, span.end)
        ]

    async def read(self, key: str, member: Caller) -> bool:
        """Read one key through one member; return whether the read succeeded."""
        operation = Operation(GET, key, member=member.index)
        await self._note(operation, member.map(_map_of(key)).get(key))
        if operation.result is not None:
            operation.result = int(operation.result)
            self._counts["hits"] += 1
        return operation.outcome is Outcome.OK

    async def check(self) -> Violations:
        """Read every key once faults are over, and write some more; return the violations."""
        rng = Random(f"calm/{self._seed}")
        for key in self._keys:
            assert await self.read(key, rng.choice(self.targets())), f"{key} cannot be read"
        violations = [*check_nothing_returns(self._history), *check_ownership(self._history)]
        await self._cluster.eventually(self._fits, within=TRIM_BOUND, what="memory within bounds")
        for key in rng.sample(self._keys, CALM_WRITES):
            entries = rng.choice(self.targets()).map(_map_of(key))
            value = "calm".ljust(rng.choice(SIZES))
            await entries.set(key, value)
            if await entries.get(key) != value:
                violations.append(f"{key} is gone, although it was the latest write")
            if not await self._fits():
                violations.append(f"a member exceeds its memory bound after a write of {key}")
        await self._cluster.sleep(1.0)  # No write waits for its evictions in other partitions.
        for member in self._cluster.members:
            self._counts["evicted"] += int((await member.inspect("stats"))["replication.evicted"])
        return violations + self._check_overloads()

    async def _fits(self) -> bool:
        """Return whether every member holds at most its limit, plus one value for each owner."""
        members = self._cluster.members
        bound = draw_limit(self._seed) + len(members) * ENTRY_BYTES_MAX
        stats = [await member.inspect("stats") for member in members]
        held = [s["replication.bytes"] + OVERHEAD_BYTES * s["replication.entries"] for s in stats]
        return all(size <= bound for size in held)

    def counts(self) -> dict[str, int]:
        """Return the number of operations by outcome, of hits and of evictions."""
        return {**super().counts(), **self._counts}


def check_nothing_returns(history: History) -> Violations:
    """A read gives nothing, or a value that no acknowledged write had replaced when the read began.

    A delete that found nothing counts, too, because the key may just have been evicted. A write during a
    split does not count, because the later owner may see neither that write nor its eviction.
    """
    by_key = defaultdict(list)
    for write in history.writes:
        by_key[write.key].append(write)
    violations = []
    for read in history.reads:
        if read.result is None:
            continue
        name = f"{read.key} reads {read.result} at {read.started_at:.3f}"
        writes = [w for w in by_key[read.key] if w.started_at <= read.ended_at]
        source = next((w for w in writes if (w.name, w.argument) == (SET, read.result)), None)
        if source is None or source.outcome is Outcome.FAIL:
            violations.append(f"{name}: no such write was accepted")
        elif source.outcome is Outcome.OK and not _is_divided(history, read):
            violations += [
                f"{name}: {'deleted' if w.name == DELETE else 'overwritten'} at {w.ended_at:.3f}"
                for w in writes
                if w.outcome is Outcome.OK
                and source.ended_at < w.started_at <= w.ended_at < read.started_at
                and not _is_divided(history, w)
                and not history.was_wiped(read.key, w.started_at, read.ended_at)
            ][:1]
    return violations


def _is_divided(history: History, operation: Operation) -> bool:
    return history.was_divided(operation.started_at, operation.ended_at)


def _map_of(key: str) -> str:
    return key.partition("/")[0]
