"""The campaign load that combines locks, reliable topics, entry events and a write-behind store.

The seed chooses the features, so that some runs stress one of them and others all.

Source: Groce et al., Swarm Testing, ISSTA 2012.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from random import Random
from typing import Any, Final

from cache.testing.cluster import TestCluster
from cache.testing.members import MemberHandle
from cache.testing.store import RecordingStore
from tests.simulations.campaign.features.base import Feature
from tests.simulations.campaign.features.behind import MAP as BEHIND_MAP
from tests.simulations.campaign.features.behind import Behind, draw_store
from tests.simulations.campaign.features.crowds import Crowds
from tests.simulations.campaign.features.events import Events
from tests.simulations.campaign.features.locks import Locks
from tests.simulations.campaign.features.pipelines import Pipelines, draw_limits
from tests.simulations.campaign.features.rows import Rows, draw_rows
from tests.simulations.campaign.features.topics import Topics
from tests.simulations.campaign.history import History
from tests.simulations.campaign.schedule import Fault

NAMES: Final = ("locks", "topics", "events", "behind")
"""Features that one run may use together."""

CROWDS: Final = "crowds"
"""A load that runs alone, because its thousands of operations leave no time for others."""

PIPELINES: Final = "pipelines"
"""A load that runs alone, because others would reach its small limits, too."""

ROWS: Final = "rows"
"""A load that runs alone, because it needs a schedule without splits."""


class Features:
    """The clients of some features; see `Clients` for the methods.

    Args:
        names: the features to use.
        seed: determines all random choices.
        faults: the faults of the run.
    """

    def __init__(self, names: Sequence[str], seed: int, *, faults: Sequence[Fault] = ()) -> None:
        self._names = names
        self._faults = faults
        self._seed = seed
        self._database, self._store = draw_store(seed)
        self._rows = RecordingStore(compares=True)
        self._features: dict[str, Feature] = {}
        self._targets: Callable[[], list[MemberHandle]] = list

    def settings(self) -> dict[str, Any]:
        """Return the `ClusterConfig` fields that the features need."""
        if ROWS in self._names:
            return draw_rows(self._seed, self._rows)
        if PIPELINES in self._names:
            return draw_limits(self._seed)
        return {"stores": {BEHIND_MAP: self._store}} if "behind" in self._names else {}

    def bind(self, cluster: TestCluster, history: History, pace: float) -> Features:
        """Use this cluster, and this history."""
        self._targets = lambda: cluster.members
        given = (cluster, history, self._seed, pace)
        for name in self._names:
            feature = self._features[name] = self._make(name, given)
            feature.targets = self._choose_from
        return self

    def aim(self, targets: Callable[[], list[MemberHandle]]) -> None:
        """Let the clients use only these members from now on."""
        self._targets = targets

    def _choose_from(self) -> list[MemberHandle]:
        return self._targets()

    def _make(self, name: str, given: tuple[TestCluster, History, int, float]) -> Feature:
        match name:
            case "locks":
                return Locks(*given)
            case "topics":
                return Topics(*given)
            case "events":
                return Events(*given)
            case name if name == CROWDS:
                return Crowds(*given, faults=self._faults)
            case name if name == PIPELINES:
                return Pipelines(*given)
            case name if name == ROWS:
                return Rows(*given, database=self._rows)
            case _:
                return Behind(*given, database=self._database, config=self._store)

    async def run(self) -> None:
        """Let the clients work until `stop`."""
        async with asyncio.TaskGroup() as group:
            for name, feature in self._features.items():
                group.create_task(feature.run(), name=name)

    def stop(self) -> None:
        """Stop each client after its current operation."""
        for feature in self._features.values():
            feature.stop()

    def keys(self) -> list[str]:
        """Return the names of everything that may be lost with a partition."""
        return [key for feature in self._features.values() for key in feature.names()]

    def partition_of(self, key: str, partition_count: int) -> int:
        """Return the partition of one of `keys()`."""
        name = next(name for name, f in self._features.items() if key in f.names())
        return self._features[name].partition_of(key, partition_count)

    async def check(self) -> list[str]:
        """Read the final state once faults are over; return the violations."""
        violations = []
        for feature in self._features.values():
            violations += await feature.check()
        return violations

    def counts(self) -> dict[str, int]:
        """Return the number of operations by outcome."""
        return {
            name: count
            for feature in self._features.values()
            for name, count in feature.counts().items()
        }


def draw_features(seed: int) -> tuple[str, ...]:
    """Draw which features a run uses: one at least."""
    rng = Random(f"features/{seed}")
    names = tuple(name for name in NAMES if rng.random() < 0.5)
    return names or (rng.choice(NAMES),)
