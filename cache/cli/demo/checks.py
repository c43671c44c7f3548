"""The demo's checks: reads every key through each node, and counts the replicas."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from cache.cli.demo.cluster import DemoCluster, DemoNode
from cache.cli.demo.source import Record
from cache.cli.demo.summary import Summary
from cache.cli.demo.view import View
from cache.errors import CacheError
from cache.runtime.clock import Clock
from cache.values.codec import encode_key

BATCH: Final = 500
"""Keys per request."""

MAP: Final = "lines"


def batches(keys: Sequence[str]) -> Iterator[Sequence[str]]:
    """Cut the keys into batches."""
    for start in range(0, len(keys), BATCH):
        yield keys[start : start + BATCH]


async def read_everything(
    cluster: DemoCluster, records: Mapping[str, Record], summary: Summary, view: View, step: str
) -> None:
    """Read all keys through each node, compare every value, and record the lost keys."""
    started_at = cluster.clock.monotonic()
    for node in cluster.nodes:
        wrong = 0
        with view.progress(f"read through {node.name}", len(records)) as advance:
            for batch in batches(list(records)):
                values = await node.member.call(MAP, "get_many", keys=list(batch))
                lost = [key for key in batch if values.get(key) != records[key]]
                summary.lost.update(dict.fromkeys(lost))
                summary.reads += len(batch)
                wrong += len(lost)
                advance(len(batch))
        summary.passes += 1
        if wrong:
            view.say(f"{node.name}: {wrong:,} keys are missing or wrong")
    seconds = cluster.clock.monotonic() - started_at
    total = len(records) * len(cluster.nodes)
    names = ", ".join(node.name for node in cluster.nodes)
    view.say(f"{total:,} values read and compared through {names}: {total / seconds:,.0f} keys/s")
    summary.add(step, f"keys lost, read through each of {names}", len(summary.lost))


async def count_replicas(
    cluster: DemoCluster,
    records: Mapping[str, Record],
    summary: Summary,
    view: View,
    *,
    step: str,
    replicas: int,
) -> None:
    """Check that each key is stored on exactly `replicas` distinct nodes."""
    holders = dict.fromkeys((encode_key(key) for key in records), 0)
    unknown = 0
    for node in cluster.nodes:
        by_partition = await node.member.inspect(f"keys:{MAP}")
        for keys in by_partition.values():
            for key in keys:
                if key in holders:
                    holders[key] += 1
                else:
                    unknown += 1
    exact = sum(count == replicas for count in holders.values())
    view.say(f"{exact:,} of {len(records):,} keys are on exactly {replicas} nodes")
    summary.add(step, f"keys on exactly {replicas} nodes", exact)
    summary.require(
        exact == len(records) and unknown == 0,
        f"{step}: {len(records) - exact:,} keys are not on exactly {replicas} nodes "
        f"({unknown} unknown keys)",
    )


class Reader:
    """Reads keys continuously, to measure how a fault affects readers."""

    def __init__(
        self, nodes: Sequence[DemoNode], records: Mapping[str, Record], clock: Clock
    ) -> None:
        self._nodes = list(nodes)
        self._records = records
        self._clock = clock
        self.count = 0
        self.failed = 0
        self.wrong: dict[str, None] = {}
        self.slowest = 0.0

    async def run(self) -> None:
        """Read until cancelled."""
        while True:
            for key, record in self._records.items():
                await self._read(self._nodes[self.count % len(self._nodes)], key, record)

    async def _read(self, node: DemoNode, key: str, record: Record) -> None:
        started_at = self._clock.monotonic()
        try:
            value = await node.member.call(MAP, "get", key=key)
        except CacheError:
            self.failed += 1
        else:
            if value != record:
                self.wrong[key] = None
        self.count += 1
        self.slowest = max(self.slowest, self._clock.monotonic() - started_at)
