"""Measures the calls on one member: durations, rates by map, and hot and slow keys.

The meter is off, and costs nothing, until the member has an HTTP port or somebody reads it. It then wraps the
owner's handlers. A duration therefore lasts from the arrival of a request until its replicas have confirmed
it. Reads of the member's own memory pass no handler. They count as hits and misses, but have no duration.
Neither have reads of a sibling's shared memory, which the reader samples for the hot keys.
"""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_left
from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final, NamedTuple

from cache.cluster.maps.messages import Execute, Get, GetEntry, GetMany, Modify, Set, SetMany
from cache.cluster.maps.open_maps import OpenMaps
from cache.cluster.maps.owner import MapOwner
from cache.cluster.monitoring.histogram import BOUNDS, add_up, empty
from cache.cluster.monitoring.report_types import (
    NUMBER_MAX,
    MapCounts,
    MapSample,
    Measurements,
    MeterTotals,
    TrendStep,
)
from cache.cluster.near.messages import GetNear
from cache.cluster.owner.replies import Handler, ReplyOrAwaitable, watch_reply
from cache.cluster.replication.entries import ENTRY_BYTES
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.service import ReplicationService
from cache.cluster.transport.rpc import Peer
from cache.store.policies import HIDDEN

# Any: requests of several types, in this whole module.

READS: Final = (Get, GetMany, GetEntry, GetNear)
WRITES: Final = (Set, SetMany, Modify, Execute)
"""The measured requests. The owner splits `DeleteMany` and `Pipelined` into these."""

STEP: Final = 5
"""Seconds between two snapshots. Members take them at the same multiples of their wall time."""

STEPS: Final = 120
"""Number of steps that are remembered. A meter without a port stops when nobody has read it for as long."""

MAPS_MAX: Final = 256
KEYS_MAX: Final = 256
"""Maps that are measured, and keys that are tracked in one step. Further ones are ignored."""

KEYS_REPORTED: Final = 10
SAMPLE_EVERY: Final = 31
"""Every 31st read is sampled for the hot keys. A prime rarely stays in step with a loop over keys."""

SHARED_SAMPLES_MAX: Final = 4096
"""Sampled reads of shared memory that wait for the next snapshot. Above it, each stands for more reads."""

SLOW: Final = 0.01
"""A key is slow if a call on it takes at least this many seconds."""

SIZE_SAMPLES: Final = 1024
"""Entries from which the memory of all maps is estimated, because a sum would visit every key."""

VISITS_PER_SECOND: Final = 10_000
"""Visits that delay the next count by one second. A count visits each map of each replica."""


class _Totals(NamedTuple):
    hits: int = 0
    misses: int = 0
    sets: int = 0
    deletes: int = 0
    evicted: int = 0
    asked: int = 0
    """Reads that reached this member as the owner, and its own reads of a sibling's shared memory."""
    client_reads: int = 0
    client_writes: int = 0
    """Calls of clients, which only their owner can count."""

    @property
    def reads(self) -> int:
        return self.hits + self.misses + self.client_reads


@dataclass(slots=True)
class _Snapshot:
    """The running totals at the start of a step, and the keys of that step."""

    at: float
    step: int
    totals: dict[str, _Totals]
    durations: dict[tuple[str, bool], list[int]]
    hot: Counter[tuple[str, bytes]] = field(default_factory=Counter)
    slow: dict[tuple[str, bytes], tuple[float, bool]] = field(default_factory=dict)
    """The longest call of each key, and whether it was a read."""

    def since(self, earlier: _Snapshot, name: str) -> _Totals:
        """Return the calls of a map between the two snapshots."""
        return _Totals(*_since(earlier.totals.get(name), self.totals.get(name, _Totals())))


@dataclass(slots=True)
class _Durations:
    counts: list[int] = field(default_factory=empty)
    seconds: float = 0.0
    of_clients: int = 0


class Meter:
    """Measures the traffic of one member."""

    def __init__(self, replication: ReplicationService, owner: MapOwner, maps: OpenMaps) -> None:
        self._replication = replication
        self._owner = owner
        self._maps = maps
        self._now = replication.clock.monotonic
        self._durations: dict[tuple[str, bool], _Durations] = {}
        """By map, and by whether the calls are reads."""
        self._snapshots: deque[_Snapshot] = deque(maxlen=2)
        self._trends: deque[TrendStep] = deque(maxlen=STEPS)
        self._is_on = False
        self._until = -math.inf
        self._skipped = 0
        self._shared_count = 0
        self._shared_samples: deque[tuple[str, bytes]] = deque(maxlen=SHARED_SAMPLES_MAX)
        self._shared_reads: Counter[str] = Counter()
        """Approximate reads of shared memory, by map."""
        self._known_sizes: dict[str, tuple[int, int]] = {}
        self._recount_at = -math.inf

    def start(self, seconds: float = STEP * STEPS) -> None:
        """Measure for at least `seconds` from now."""
        self._until = max(self._until, self._now() + seconds)
        if not self._is_on:
            self._is_on = True
            self._trends.clear()
            self._snapshots.clear()
            self._snapshots.append(self._snapshot())
            self._owner.intercept((*READS, *WRITES), self._timed)
            if shared := self._maps.router.shared:
                shared.on_hit = self._sample_shared
            self._replication.scope.spawn_if_open(self._take_snapshots(), name="meter")

    def totals(self) -> MeterTotals:
        """Return the counts since the start."""
        sizes, totals = self._sizes(), self._totals()
        return {
            "maps": {
                name: _counts(totals.get(name, _Totals()), *sizes.get(name, (0, 0)))
                for name in sorted(totals | sizes)
            },
            "durations": [
                (name, "read" if is_read else "write", list(one.counts), one.seconds)
                for (name, is_read), one in sorted(self._durations.items())
            ],
        }

    def recent(self) -> Measurements:
        """Return the counts of the last 5 to 10 seconds."""
        self.start()
        steps = self._snapshots
        first, last, sizes = steps[0], self._snapshot(), self._sizes()
        maps: dict[str, MapSample] = {
            name: {
                **_counts(last.since(first, name), *sizes.get(name, (0, 0))),
                "durations": [
                    _since(first.durations.get(kind), last.durations.get(kind, empty()))
                    for kind in ((name, True), (name, False))
                ],
                "limit": _finite(self._replication.policies.of(name).max_bytes),
            }
            for name in sorted(last.totals | sizes)
        }
        hot = sum((step.hot for step in steps), Counter[tuple[str, bytes]]())
        slow = sorted(
            ((call, key) for step in steps for key, call in step.slow.items()), reverse=True
        )
        return {
            "seconds": last.at - first.at,
            "maps": maps,
            "hot": [(*key, count * SAMPLE_EVERY) for key, count in hot.most_common(KEYS_REPORTED)],
            "slow": [(*key, *call) for call, key in slow[:KEYS_REPORTED]],
        }

    def trends(self) -> list[TrendStep]:
        """Return the finished steps, oldest first."""
        self.start()
        return list(self._trends)

    # -- snapshots ---------------------------------------------------------------------------

    async def _take_snapshots(self) -> None:
        while self._now() < self._until:
            await asyncio.sleep(STEP - self._replication.clock.wall() % STEP + 0.01)
            self._snapshots.append(self._snapshot())
            first, last = self._snapshots
            durations = _since(add_up(first.durations.values()), add_up(last.durations.values()))
            reads = {name: last.since(first, name).reads for name in last.totals}
            self._trends.append((first.step, durations, reads))
        self._owner.intercept((*READS, *WRITES), None)
        if shared := self._maps.router.shared:
            shared.on_hit = None
        self._is_on = False

    def _snapshot(self) -> _Snapshot:
        self._count_shared()
        durations = {kind: list(one.counts) for kind, one in self._durations.items()}
        step = int(self._replication.clock.wall() // STEP)
        return _Snapshot(self._now(), step, self._totals(), durations)

    def _totals(self) -> dict[str, _Totals]:
        """Return the calls that this process has made, and the entries that it has evicted."""
        totals = dict.fromkeys((name for name, _ in self._durations), _Totals())
        for name, one in self._maps.counts().items():
            totals[name] = _Totals(one.hits, one.misses, one.sets, one.deletes)
        # An owner also evicts from maps that only others use, and before the meter starts.
        evictions = self._replication.budget.usage.evictions()
        for name in evictions:
            if not name.startswith(HIDDEN):
                totals.setdefault(name, _Totals())
        return {
            name: one._replace(
                evicted=evictions.get(name, 0),
                asked=sum(self._durations.get((name, True), _Durations()).counts)
                + self._shared_reads[name],
                client_reads=self._durations.get((name, True), _Durations()).of_clients,
                client_writes=self._durations.get((name, False), _Durations()).of_clients,
            )
            for name, one in islice(totals.items(), MAPS_MAX)
        }

    def _sizes(self) -> dict[str, tuple[int, int]]:
        """Return the owned entries and the estimated memory of each map."""
        if self._now() < self._recount_at:
            return self._known_sizes
        owned, backed = defaultdict[str, int](int), defaultdict[str, int](int)
        holders = defaultdict[str, list[PartitionReplica]](list)
        for partition, replica in self._replication.replicas.items():
            counts = owned if partition in self._replication.owned else backed
            for name, count in replica.value_counts():
                if count:
                    counts[name] += count
                    holders[name].append(replica)
        names = [name for name in holders if not name.startswith(HIDDEN)][:MAPS_MAX]
        share, self._known_sizes = SIZE_SAMPLES // max(len(names), 4), {}
        for name in names:
            sample = list(islice(_sizes_in(holders[name], name), share))
            self._known_sizes[name] = owned[name], _memory(owned[name] + backed[name], sample)
        pause = sum(map(len, holders.values())) // VISITS_PER_SECOND
        self._recount_at = self._now() + min(pause, 2 * STEP)
        return self._known_sizes

    # -- calls -------------------------------------------------------------------------------

    def _timed(self, handler: Handler) -> Handler:
        now, record = self._now, self._record

        def handle(request: Any, peer: Peer | None) -> ReplyOrAwaitable:
            began = now()
            return watch_reply(handler(request, peer), lambda _: record(request, peer, began))

        return handle

    def _record(self, request: Any, peer: Peer | None, began: float) -> None:
        seconds, name, kind = self._now() - began, request.map, type(request)
        is_read = kind in READS
        durations = self._durations.get((name, is_read))
        if durations is None:
            if name.startswith(HIDDEN) or len(self._durations) >= 2 * MAPS_MAX:
                return
            durations = self._durations[name, is_read] = _Durations()
        keys = request.keys if kind is GetMany or kind is SetMany else (request.key,)
        durations.counts[bisect_left(BOUNDS, seconds)] += len(keys)
        durations.seconds += seconds * len(keys)
        if peer is not None and peer.member is None:
            durations.of_clients += len(keys)
        if is_read:
            self._skipped += len(keys)
            if self._skipped >= SAMPLE_EVERY:
                self._skipped %= SAMPLE_EVERY
                self._count_hot(name, keys[len(keys) - 1 - self._skipped :: -SAMPLE_EVERY])
        if seconds >= SLOW and len(keys) == 1:
            slow, place = self._snapshots[-1].slow, (name, keys[0])
            if place in slow or len(slow) < KEYS_MAX:
                slow[place] = max(slow.get(place, (0.0, False)), (seconds, is_read))

    def _sample_shared(self, name: str, key: bytes) -> None:
        """Count a read of shared memory. Any thread may call this."""
        self._shared_count += 1
        if not self._shared_count % SAMPLE_EVERY:
            self._shared_samples.append((name, key))

    def _count_shared(self) -> None:
        samples = [self._shared_samples.popleft() for _ in range(len(self._shared_samples))]
        if not samples or not self._snapshots:
            return
        weight = max(1, round(self._shared_count / SAMPLE_EVERY / len(samples)))
        self._shared_count %= SAMPLE_EVERY
        for name, key in samples:
            if name in self._shared_reads or len(self._shared_reads) < MAPS_MAX:
                self._shared_reads[name] += weight * SAMPLE_EVERY
                self._count_hot(name, (key,), weight)

    def _count_hot(self, name: str, keys: Sequence[bytes], weight: int = 1) -> None:
        step = self._snapshots[-1]
        for key in keys:
            step.hot[name, key] += weight
        if len(step.hot) > KEYS_MAX:
            step.hot = Counter(dict(step.hot.most_common(KEYS_MAX // 2)))


def _counts(totals: _Totals, entries: int, memory: int) -> MapCounts:
    return MapCounts(
        hits=totals.hits,
        misses=totals.misses,
        sets=totals.sets,
        deletes=totals.deletes,
        evicted=totals.evicted,
        asked=totals.asked,
        client_reads=totals.client_reads,
        client_writes=totals.client_writes,
        entries=entries,
        memory=memory,
    )


def _sizes_in(replicas: list[PartitionReplica], name: str) -> Iterator[int]:
    """Yield the bytes of a few entries of the map from each replica."""
    for replica in replicas:
        entries = islice(replica.entries(name).items(), 4)
        yield from (len(key) + len(one.value) for key, one in entries if one.value)


def _memory(entry_count: int, sampled_bytes: list[int]) -> int:
    return round(entry_count * (sum(sampled_bytes) / (len(sampled_bytes) or 1) + ENTRY_BYTES))


def _since(before: Sequence[int] | None, now: Sequence[int]) -> list[int]:
    """Return how far each count has risen. The counts of a map restart when its handles are dropped."""
    if before is None:
        return list(now)
    return [max(0, count - earlier) for earlier, count in zip(before, now, strict=True)]


def _finite(limit: float) -> float | None:
    return None if limit > NUMBER_MAX else limit
