"""Clients of a write-behind map whose store sometimes fails or is slow, and checks of these guarantees.

* Reads behave as on any map. A read of a row that only the store has returns the row or fails, and never
  misses.
* A rejected write never reaches the store.
* Versions of a key increase from write to write.
* A member queues at most `queue_max` writes for each member that accepts writes.
* A member that reported a complete leave has no unflushed writes.

After the faults, the queues soon empty, except for held writes, which take `MERGE_SECONDS` longer.
A hold whose backup has not returned takes `tombstone_lifetime`.
The store then equals the map. Each key has its last acknowledged value or one with an unknown outcome.
A store that ignores versions must match only in runs without stall or split.
In the other runs, an old write may restore a deleted row of such a store, and a read then loads it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from itertools import pairwise
from random import Random
from typing import Any, Final

from cache.cluster import Node
from cache.cluster.config import StoreConfig
from cache.cluster.stores.held_rows import MERGE_SECONDS
from cache.errors import CacheError
from cache.keys import Key
from cache.testing.cluster import TestCluster
from cache.testing.history import Operation, Outcome
from cache.testing.sim.world import ProcessKilledError
from cache.testing.store import RecordingStore
from tests.integration.inside import node_of
from tests.simulations.campaign.checkers import check_reads
from tests.simulations.campaign.clients import place_of
from tests.simulations.campaign.features.base import Act, Feature, Violations, tally
from tests.simulations.campaign.history import DELETE, GET, SET, History
from tests.simulations.campaign.load import outcome_of

MAP: Final = "behind"
WRITERS: Final = 3
READERS: Final = 2
KEYS_PER_WRITER: Final = 8
ROWS: Final = tuple(f"row-{number}" for number in range(10))
"""Keys that are in the store from the beginning, and that nobody writes."""

TROUBLE_MAX: Final = 3.0
"""Longest period in which the store is failing, slow or healthy, in seconds."""

SAMPLE_INTERVAL: Final = 0.2
BACKOFF_MAX: Final = 1.0
EMPTY_BOUND: Final = 10.0
"""Seconds within which the queues are empty once faults are over."""


class Database(RecordingStore):
    """A store that records the version of each value."""

    def __init__(self, *, compares: bool) -> None:
        super().__init__(compares=compares)
        self.rows.update(dict.fromkeys(ROWS, "constant"))
        self.brought: dict[Key, dict[Any, int]] = {}  # Any: values of the map
        """The lowest version with which each value of a key arrived."""
        self.restored: list[tuple[Key, object]] = []
        """Each key and value that arrived after a delete with a higher version."""
        self._deleted: dict[Key, int] = {}

    async def store_many(self, items: Mapping[Key, Any], versions: Mapping[Key, int]) -> None:
        """See `MapStore`."""
        # Any: values of the map.
        await super().store_many(items, versions)
        for key, value in items.items():
            known = self.brought.setdefault(key, {})
            known[value] = min(versions[key], known.get(value, versions[key]))

    def _put(self, key: Key, value: object, version: int) -> None:
        super()._put(key, value, version)
        if value is None:
            self._deleted[key] = max(version, self._deleted.get(key, 0))
        elif version < self._deleted.get(key, 0):
            self.restored.append((key, value))


def draw_store(seed: int) -> tuple[Database, StoreConfig]:
    """Draw a store and its configuration."""
    rng = Random(f"store/{seed}")
    database = Database(compares=rng.random() < 0.7)
    config = StoreConfig(
        store=database,
        write="behind",
        timeout=1.0,
        delay=rng.choice((0.1, 0.5, 1.5)),
        batch_max=rng.choice((1, 4, 256)),
        queue_max=rng.choice((3, 6, 65_536)),
        backoff_max=BACKOFF_MAX,
    )
    return database, config


async def disturb(database: RecordingStore, cluster: TestCluster, rng: Random) -> None:
    """Let the store fail, be slow or be healthy for a while."""
    match rng.randrange(4):
        case 0:
            database.is_down = True
        case 1:
            database.before = rng.uniform(0.0, 0.3)
        case 2:
            database.after = rng.uniform(0.0, 0.3)
        case _:
            pass  # The store is healthy.
    await cluster.sleep(rng.uniform(0.0, TROUBLE_MAX))
    database.is_down = False
    database.before = database.after = 0.0


class Behind(Feature):
    """Clients of a write-behind map, and their results."""

    def __init__(
        self,
        cluster: TestCluster,
        history: History,
        seed: int,
        pace: float,
        *,
        database: Database,
        config: StoreConfig,
    ) -> None:
        super().__init__(cluster, history, seed, pace)
        self.database = database
        self.config = config
        self.operations: list[Operation] = []
        self.violations: Violations = []
        self._value = 0
        self._members: dict[int, None] = {}
        """Members that may have accepted writes."""

    def clients(self) -> Mapping[str, Act]:
        """See `Feature`."""
        acts: dict[str, Act] = {f"behind writer{n}": self._writing(n) for n in range(WRITERS)}
        acts |= {f"behind reader{n}": self._read for n in range(READERS)}
        return acts | {
            "database": partial(disturb, self.database, self.cluster),
            "queue": self._look,
        }

    def names(self) -> list[str]:
        """See `Feature`."""
        return [key for number in range(WRITERS) for key in _keys_of(number)]

    def partition_of(self, key: str, partition_count: int) -> int:
        """See `Feature`."""
        return place_of(MAP, key, partition_count)

    def counts(self) -> dict[str, int]:
        """See `Feature`."""
        return {
            **tally("behind", [f"{o.name} {o.outcome.value}" for o in self.operations]),
            "writes brought to the store": sum(map(len, self.database.writes)),
        }

    # -- clients -----------------------------------------------------------------------------

    def _writing(self, number: int) -> Act:
        async def act(rng: Random) -> None:
            member = self.choose(rng)
            if member is None:
                return
            key, entries = rng.choice(_keys_of(number)), member.map(MAP)
            if rng.random() < 0.2:
                operation = Operation(DELETE, key, member=member.index)
                await self._note(operation, entries.delete(key))
                return
            self._value += 1
            operation = Operation(SET, key, self._value, member=member.index)
            await self._note(operation, entries.set(key, self._value))

        return act

    async def _note(self, operation: Operation, call: Any) -> None:  # Any: an awaitable
        operation.started_at = self.cluster.now()
        self.operations.append(operation)
        operation.outcome, operation.result = await outcome_of(call)
        operation.ended_at = self.cluster.now()

    async def _read(self, rng: Random) -> None:
        member = self.choose(rng)
        if member is None:
            return
        key = rng.choice((*self.names(), *ROWS))
        operation = Operation(GET, key, member=member.index)
        await self._note(operation, member.map(MAP).get(key))
        if key in ROWS and operation.outcome is Outcome.OK and operation.result != "constant":
            self.violations.append(
                f"{key}, which the store has, reads {operation.result} through {member} "
                f"at {operation.started_at:.3f}"
            )

    async def _look(self, rng: Random) -> None:
        await self.cluster.sleep(SAMPLE_INTERVAL)
        self._members.update(dict.fromkeys(member.index for member in self.cluster.members))
        for index, waiting in (await self._gauges("stores.queued")).items():
            if waiting > self.config.queue_max * len(self._members):
                self.violations.append(
                    f"{waiting:.0f} writes wait on member {index} (queue_max "
                    f"{self.config.queue_max}) at {self.cluster.now():.3f}"
                )

    async def _gauges(self, name: str) -> dict[int, float]:
        values = {}
        for member in list(self.cluster.members):
            try:
                values[member.index] = (await member.inspect("stats"))[name]
            except (CacheError, ProcessKilledError):
                continue
        return values

    # -- the end -----------------------------------------------------------------------------

    async def check(self) -> Violations:
        """See `Feature`."""

        async def is_flushed() -> bool:
            held = sum((await self._gauges("stores.held")).values())
            return all(count <= held for count in (await self._gauges("stores.queued")).values())

        async def is_empty() -> bool:
            return not any((await self._gauges("stores.queued")).values())

        await self.cluster.eventually(is_flushed, within=EMPTY_BOUND, what="flushed queues")
        nodes = [node_of(self.cluster, member.index) for member in self.cluster.members]
        if any(map(_holds_for_absent_backup, nodes)):
            # The margin lets the load's tombstones expire, too. Replicas sweep them at different instants.
            await self.cluster.sleep(nodes[0].config.tombstone_lifetime + EMPTY_BOUND)
        bound = EMPTY_BOUND + MERGE_SECONDS
        await self.cluster.eventually(is_empty, within=bound, what="empty queues")
        finals: dict[str, Any] = {}  # Any: values of the map
        for member in self.targets():
            for key in self.names():
                operation = Operation(GET, key, member=member.index)
                await self._note(operation, member.map(MAP).get(key))
                assert operation.outcome is Outcome.OK, f"{key} cannot be read through {member}"
                finals[key] = operation.result
        is_ordered = self.database.compares or not (self.history.stalls or self.history.divided)
        excused = [] if is_ordered else self.database.restored
        judged = [o for o in self.operations if o.name != GET or (o.key, o.result) not in excused]
        history = replace(self.history, operations=judged)
        violations = [*self.violations, *check_reads(history), *check_receipts(history)]
        if is_ordered:
            violations += check_rows(finals, self.database.rows)
        return violations + check_brought(self.database.brought, history)


def _holds_for_absent_backup(node: Node) -> bool:
    """Return whether a member holds a write whose backup has returned to neither cluster nor partition."""
    return any(
        not hold.has_merged and set(hold.backups).isdisjoint(hold.ownership.row.replicas)
        for hold in node._services.map_owner.stores.held._holds.values()
    )


def _keys_of(writer: int) -> list[str]:
    return [f"behind-{writer}-{number}" for number in range(KEYS_PER_WRITER)]


def check_rows(finals: Mapping[str, Any], rows: Mapping[Key, Any]) -> Violations:
    """The store has the same values as the map."""
    return [
        f"the store ends with {rows.get(key)} for {key}, the map with {value}"
        for key, value in finals.items()
        if rows.get(key) != value
    ]


def check_brought(brought: Mapping[Key, Mapping[Any, int]], history: History) -> Violations:
    """No rejected write reached the store, and versions increase."""
    violations: Violations = []
    by_key: dict[Key, list[Operation]] = {}
    for write in history.writes:
        if write.name == SET:
            by_key.setdefault(write.key, []).append(write)
    for key, writes in by_key.items():
        came = brought.get(key, {})
        refused = [w for w in writes if w.argument in came and w.outcome is Outcome.FAIL]
        violations += [f"the store was brought {w.argument} for {key!r}, refused" for w in refused]
        sure = [w for w in writes if w.argument in came and w.outcome is Outcome.OK]
        for earlier, later in pairwise(sure):
            risen = came[earlier.argument] < came[later.argument]
            if not risen and not history.was_divided(earlier.started_at, later.ended_at):
                violations.append(
                    f"{later.argument} of {key!r} has a version that is not above {earlier.argument}'s"
                )
    return violations


def check_receipts(history: History) -> Violations:
    """A member whose leave was complete has no unflushed writes."""
    return [
        f"a complete leave says that {receipt['queued']} writes wait"
        for receipt in history.receipts
        if receipt["complete"] and receipt["queued"]
    ]
