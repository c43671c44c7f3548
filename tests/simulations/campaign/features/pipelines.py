"""Pipelines that span several messages, some of which are rejected because of small limits or dead owners.

Each pipeline appends items to shared lists. A reordered operation shows as items out of order, and a repeated
one as a duplicate.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final

from cache.cluster import LimitsConfig
from cache.cluster.node import Node
from cache.errors import BatchError, CacheError, RejectedError
from cache.testing.history import Outcome
from cache.testing.members import MemberHandle
from cache.testing.sim.world import ProcessKilledError
from tests.simulations.campaign.clients import place_of
from tests.simulations.campaign.features.base import Act, Feature, Violations, tally
from tests.simulations.campaign.ledgers import APPEND, SETUP
from tests.simulations.campaign.load import outcome_of

MAP: Final = "pipelines"
CLIENTS: Final = 4
LISTS: Final = 4
"""Lists that are appended to at the same time."""

LIFETIME: Final = 20
"""Pipelines after which new lists begin, so that none grows long."""


@dataclass(slots=True)
class Appended:
    """The items that one pipeline appended to one list, and their outcomes."""

    key: str
    items: list[str]
    outcomes: list[Outcome] = field(default_factory=list)
    """How each append ended; empty if the caller died."""
    is_refused: bool = False
    """Whether the error of the pipeline says that nothing was applied to the list."""


class Pipelines(Feature):
    """Clients that send pipelines, and their results."""

    appended: list[Appended]
    lengths: Sequence[int] = (2, 5, 12)
    """Items that one pipeline appends to a list."""

    def clients(self) -> Mapping[str, Act]:
        """See `Feature`."""
        self.appended = []
        numbers = itertools.count()

        async def append(rng: Random) -> None:
            if (member := self.choose(rng)) is not None:
                await self._append(rng, next(numbers), member)

        return {f"pipeline{number}": append for number in range(CLIENTS)}

    def names(self) -> list[str]:
        """See `Feature`."""
        return list(dict.fromkeys(one.key for one in self.appended))

    def partition_of(self, key: str, partition_count: int) -> int:
        """See `Feature`."""
        return place_of(MAP, key, partition_count)

    def counts(self) -> dict[str, int]:
        """See `Feature`."""
        outcomes = [outcome.value for one in self.appended for outcome in one.outcomes]
        return tally("pipelined", outcomes)

    async def _append(self, rng: Random, number: int, member: MemberHandle) -> None:
        generation, length = number // LIFETIME, rng.choice(self.lengths)
        lists = rng.sample(range(LISTS), rng.randint(1, 2))
        calls = [
            Appended(f"list{generation}-{one}", [f"{number}-{place}" for place in range(length)])
            for one in lists
        ]
        self.appended += calls

        async def there(node: Node) -> None:
            pending: dict[str, list[Any]] = {one.key: [] for one in calls}
            error: CacheError | None = None
            try:
                async with node.map(MAP).pipeline() as batch:
                    for place in range(length):
                        for one in calls:
                            item = one.items[place]
                            pending[one.key].append(batch.execute(one.key, APPEND, item))
            except CacheError as raised:
                error = raised
            for one in calls:
                told = error.failed.get(one.key) if isinstance(error, BatchError) else error
                one.is_refused = isinstance(told, RejectedError)
                ends = [await outcome_of(_result(each)) for each in pending[one.key]]
                one.outcomes = [outcome for outcome, _ in ends]

        try:
            await member.run(there)
        except (CacheError, ProcessKilledError):
            return  # Appends without a response stay unknown.

    # -- the end -----------------------------------------------------------------------------

    async def check(self) -> Violations:
        """See `Feature`."""
        if self.history.divided or self.history.wipes:
            return []  # Two sides of a split cannot be merged by "last writer wins".
        present = await self.targets()[0].map(MAP).get_many(self.names())
        of_key: dict[str, list[Appended]] = {}
        for one in self.appended:
            of_key.setdefault(one.key, []).append(one)
        return [
            text
            for key, all_of in of_key.items()
            for text in check_list(all_of, present.get(key, []))
        ]


async def _result(pending: Any) -> Any:  # Any: the outcome of an operation
    return pending.result()


def check_list(appended: Sequence[Appended], items: Sequence[str]) -> Violations:
    """Acknowledged items appear once and in pipeline order. Rejected items do not appear."""
    violations = []
    places = {item: items.index(item) for item in dict.fromkeys(items)}
    if twice := [item for item, count in Counter(items).items() if count > 1]:
        violations.append(f"{appended[0].key} holds {twice[:5]} more than once")
    for one in appended:
        there = [item for item in one.items if item in places]
        if there != sorted(there, key=places.__getitem__):
            violations.append(f"{one.key} holds items of a pipeline out of order: {there[:5]}")
        ended = dict(zip(one.items, one.outcomes, strict=False))
        lost = [i for i, outcome in ended.items() if outcome is Outcome.OK and i not in places]
        seen = [i for i in there if one.is_refused or ended.get(i) is Outcome.FAIL]
        if lost:
            violations.append(f"{one.key} lost {lost[:5]}, which were acknowledged")
        if seen:
            violations.append(f"{one.key} holds {seen[:5]}, which were refused")
    return violations


def draw_limits(seed: int) -> dict[str, Any]:
    """Draw `ClusterConfig` fields with limits that pipelines reach."""
    rng = Random(f"limits/{seed}")
    limits = LimitsConfig(
        batch_keys_max=rng.choice((1, 3, 20)),
        in_flight_max=rng.choice((8, 32, 4096)),
        pending_writes_max=rng.choice((4, 12, 65_536)),
    )
    return {"limits": limits, "setup": SETUP}
