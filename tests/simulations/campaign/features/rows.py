"""Clients of a small map whose store is slow, fails or times out, and checks that each write counts once.

The clients append unique items to lists. The map keeps losing these lists to eviction and expiry, and loads
them again. The seed chooses write-through or write-behind. Besides the checks of `pipelines.py`:

* A read has every item that was acknowledged before the read began, and is a prefix of the final list.
* The store ends with the same lists as the map.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from random import Random
from typing import Any, Final, NamedTuple

from cache.cluster import MapPolicy, StoreConfig
from cache.testing.cluster import TestCluster
from cache.testing.history import Outcome
from cache.testing.store import RecordingStore
from tests.simulations.campaign.features.base import Act, Violations
from tests.simulations.campaign.features.behind import BACKOFF_MAX, EMPTY_BOUND, disturb
from tests.simulations.campaign.features.pipelines import MAP, Appended, Pipelines
from tests.simulations.campaign.history import History
from tests.simulations.campaign.ledgers import APPEND, SETUP
from tests.simulations.campaign.load import outcome_of

FILLERS: Final = tuple(range(200))
"""Rows that nobody writes. Loading them evicts the lists."""

STORE_TIMEOUT: Final = 0.25
"""Seconds for a call of the store. `disturb` makes some calls take longer."""


class Read(NamedTuple):
    """One successful read of a list."""

    key: str
    acknowledged: Sequence[str]
    """The items that were acknowledged before the read began."""
    items: Sequence[str]


def draw_rows(seed: int, database: RecordingStore) -> dict[str, Any]:
    """Fill `database`, and draw `ClusterConfig` fields for a map in front of it."""
    rng = Random(f"rows/{seed}")
    database.rows.update(dict.fromkeys(FILLERS, 0))
    store = StoreConfig(
        store=database,
        write="through" if rng.random() < 0.6 else "behind",
        timeout=STORE_TIMEOUT,
        delay=rng.choice((0.01, 0.5)),
        backoff_max=BACKOFF_MAX,
    )
    policy = MapPolicy(max_entries=rng.choice((4, 16, 1000)))
    return {"stores": {MAP: store}, "maps": {MAP: policy}, "setup": SETUP}


class Rows(Pipelines):
    """Clients that append to, read, expire and evict the lists of a map with a store."""

    lengths = (1, 2)

    def __init__(
        self,
        cluster: TestCluster,
        history: History,
        seed: int,
        pace: float,
        *,
        database: RecordingStore,
    ) -> None:
        super().__init__(cluster, history, seed, pace)
        self.database = database
        self.reads: list[Read] = []

    def clients(self) -> Mapping[str, Act]:
        """See `Feature`."""
        return {
            **super().clients(),
            **{f"rows{number}": self._use for number in range(6)},
            "database": lambda rng: disturb(self.database, self.cluster, rng),
        }

    async def _use(self, rng: Random) -> None:
        if (member := self.choose(rng)) is None or not self.appended:
            return
        key, lists = rng.choice(self.appended[-8:]).key, member.map(MAP)
        match rng.choice(("append", "append", "read", "read", "expire", "evict")):
            case "append":
                self.appended.append(one := Appended(key, [f"single{len(self.appended)}"]))
                outcome, _ = await outcome_of(lists.execute(key, APPEND, one.items[0]))
                one.outcomes = [outcome]
            case "read":
                acknowledged = self._acknowledged(key)
                outcome, items = await outcome_of(lists.get(key))
                if outcome is Outcome.OK:
                    self.reads.append(Read(key, acknowledged, items or []))
            case "expire":
                await outcome_of(lists.touch(key, ttl=0.001))
            case _:
                await outcome_of(lists.get_many(rng.sample(FILLERS, 12)))

    def _acknowledged(self, key: str) -> list[str]:
        return [
            item
            for one in self.appended
            if one.key == key
            for item, outcome in zip(one.items, one.outcomes, strict=False)
            if outcome is Outcome.OK
        ]

    async def check(self) -> Violations:
        """See `Feature`."""
        if self.history.divided or self.history.wipes:
            return []
        rows, names = self.database.rows, self.names()

        async def is_stored() -> bool:
            present = await self.targets()[0].map(MAP).get_many(names)
            return present == {key: rows[key] for key in names if key in rows}

        await self.cluster.eventually(is_stored, within=EMPTY_BOUND, what="equal rows and entries")
        stale = [text for one in self.reads for text in check_read(one, rows.get(one.key, []))]
        return await super().check() + stale


def check_read(read: Read, final: Sequence[str]) -> Violations:
    """A read has the items that were acknowledged before it, and none that was undone or moved later."""
    if missing := [item for item in read.acknowledged if item not in read.items]:
        return [f"a read of {read.key} lacks {missing[:5]}, which were acknowledged before"]
    if read.items != final[: len(read.items)]:
        return [f"a read of {read.key} ends with {read.items[-3:]}, unlike the final list"]
    return []
