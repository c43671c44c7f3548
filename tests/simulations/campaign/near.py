"""The load `near`: near caches under faults, which are drawn during the run.

Each seed is one short simulated run in which entries constantly move, expire and change. A reader that owns
nothing and a member that also writes both use near caches. `staleness.py` checks every result.

Splits between members that hold data are left out, because they make reads *at the owner* stale, too
(docs/guarantees.md). Only the reader is cut off, in one or both directions. A member is killed or paused for
long only while all replicas are complete. If the isolated reader declared the others dead, it is one side of
a split, and owners may briefly be wrong. Reads are then unchecked from the end of the isolation until all
members use one table.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Sequence
from random import Random
from typing import Any, Final

from cache.cluster.maps import DistributedMap
from cache.cluster.near.settings import MapStats, NearCache
from cache.errors import CacheError, RejectedError
from cache.testing.cluster import TestCluster
from cache.testing.sim.world import ProcessKilledError
from cache.testing.worlds.simulated import SimulatedBackend, SimulatedWorld
from tests.simulations.campaign.checkers import TTL_BOUND
from tests.simulations.campaign.nemesis import is_settled
from tests.simulations.campaign.result import Result
from tests.simulations.campaign.schedule import Schedule
from tests.simulations.campaign.staleness import Read, Record, Write, check

NEAR: Final = "near"

MAP: Final = "near"
SIZE: Final = 3
PARTITIONS: Final = (4, 8, 16)
"""Partition counts, small enough that moving partitions contain keys that are read."""

KEYS_PER_WRITER: Final = 4
READERS: Final = 2
BOUNDS: Final = (0.2, 0.5, 1.0)
SHORT_JOURNAL: Final = 8
READ_PACE: Final = 0.02
WRITE_PACE: Final = 0.05
PATIENCE: Final = 0.1
"""Seconds a read may take. A client that waits for an unresponsive owner does not exercise the near cache."""

SETTLE_TIMEOUT: Final = 40.0
WARM_UP: Final = 0.5
CALM: Final = 0.7

FAULTS: Final = 3
"""Faults per run. One of them may have had no effect."""

BURIED_AFTER: Final = 12.0
"""Seconds after which an isolated member has declared all others dead."""

LONG_PAUSE: Final = (2.0, 7.0)
"""Seconds after which a stopped member may have been replaced."""

KINDS: Final = (
    "cut to owner",
    "cut from owner",
    "isolate reader",
    "lag",
    "loss",
    "kill",
    "pause owner",
    "pause reader",
    "join",
    "drain",
    "deaf reader",
)


def draw_near(seed: int) -> Schedule:
    """Draw the cluster of a run."""
    partitions = PARTITIONS[seed % len(PARTITIONS)]
    config = {
        "partition_count": partitions,
        "replica_count": 2,
        "member_quorum": 2,
        "operation_timeout": 3,
    }
    return Schedule(seed, SIZE, config, (), NEAR)


async def run_near(cluster: TestCluster, result: Result) -> None:
    """Run clients and faults, and add the stale reads to the violations of `result`."""
    await _Run(cluster, result).run()


class _Run:
    """One cluster under load and faults."""

    def __init__(self, cluster: TestCluster, result: Result) -> None:
        assert isinstance(cluster._world, SimulatedWorld)
        self.rng = Random(f"near/{result.schedule.seed}")
        self.cluster = cluster
        self.world = cluster._world.world
        self.record = Record()
        self.result = result
        self.stopped = False
        self.keys: dict[str, str] = {}
        """Current name of each key. A write with an unknown outcome changes the name."""
        self.reader = -1
        self.settings = NearCache(
            staleness_bound=self.rng.choice(BOUNDS),
            max_entries=self.rng.choice((None, 6)),
            policy=self.rng.choice(("s3fifo", "lru", "wtinylfu")),
        )
        self.is_divided = False
        """Whether a member that was declared dead is rejoining. Reads have no guarantee until all agree."""
        self.excused = 0
        self.maps: dict[int, DistributedMap[int]] = {}
        self.last: dict[int, MapStats] = {}

    # -- clients, each on its node's own loop ------------------------------------------------

    def start(self, group: asyncio.TaskGroup, index: int, *, writes: bool, reads: bool) -> None:
        """Let clients work on a member."""
        backend = self.backend(index)
        self.maps[index] = backend.node.map(MAP, near_cache=self.settings if reads else None)
        if writes:
            group.create_task(self._client(backend, self._write(index)))
        for _ in range(READERS if reads else 0):
            group.create_task(self._client(backend, self._read(index)))

    def backend(self, index: int) -> SimulatedBackend:
        """Return the process of a member."""
        backend = self.cluster.member(index)._backend
        assert isinstance(backend, SimulatedBackend), "near caches are tried in virtual time"
        return backend

    async def _client(self, backend: SimulatedBackend, work: Any) -> None:  # Any: a coroutine
        with contextlib.suppress(ProcessKilledError):
            await backend.process.run(work)

    async def _write(self, index: int) -> None:
        rng = Random(f"writer/{index}/{self.rng.random()}")
        versions = dict.fromkeys(
            (f"{self.result.schedule.seed}.{index}.{n}" for n in range(KEYS_PER_WRITER)), 0
        )
        names = dict.fromkeys(versions, 0)
        self.keys.update({slot: slot for slot in versions})
        while not self.stopped:
            slot = rng.choice(list(versions))
            versions[slot] += 1
            write = self._begin(index, self.keys[slot], versions[slot], rng)
            if not await self._carry_out(index, write, rng):
                names[slot] += 1
                versions[slot] = 0
                self.keys[slot] = f"{slot}/{names[slot]}"
            elif rng.random() < 0.5 and self.settings_of(index):
                await self._read_one(index, write.key, None)
            await asyncio.sleep(rng.uniform(0, WRITE_PACE))

    def settings_of(self, index: int) -> bool:
        """Return whether a member uses a near cache."""
        return index in (1, self.reader)

    def _begin(self, index: int, key: str, version: int, rng: Random) -> Write:
        ttl = rng.uniform(0.3, 1.5) if rng.random() < 0.1 else float("inf")
        is_delete = version % 4 == 0
        write = Write(key, version, is_delete, index, self.world.now, ttl=ttl)
        if is_delete:
            write.ttl = float("inf")
        self.record.writes.setdefault(key, []).append(write)
        return write

    async def _carry_out(self, index: int, write: Write, rng: Random) -> bool:
        """Write; return whether the outcome is known."""
        entries, key, value = self.maps[index], write.key, write.version
        ttl = None if write.ttl == float("inf") else write.ttl
        in_batch = rng.random() < 0.3
        try:
            match write.is_delete, in_batch:
                case True, True:
                    await entries.delete_many([key])
                case True, False:
                    await entries.delete(key)
                case False, True:
                    await entries.set_many({key: value}, ttl=ttl)
                case _:
                    await entries.set(key, value, ttl=ttl)
        except RejectedError:
            # A batch retries its keys one by one, so only the second attempt was rejected.
            write.is_rejected = not in_batch
            return write.is_rejected
        except CacheError:
            return False
        write.acknowledged_at = self.world.now
        return True

    async def _read(self, index: int) -> None:
        rng = Random(f"reader/{index}/{self.rng.random()}")
        while not self.stopped:
            if self.keys:
                slot, kind = rng.choice(sorted(self.keys)), rng.random()
                if kind < 0.85:
                    await self._read_one(index, self.keys[slot], None)
                elif kind < 0.93:
                    bound = rng.choice((0.0, 0.1))
                    await self._read_one(index, self.keys[slot], bound)
                else:
                    await self._read_many(index, rng.sample(sorted(self.keys), 3))
            self.last[index] = self.maps[index].stats()
            await asyncio.sleep(rng.uniform(0, READ_PACE))

    async def _read_one(self, index: int, key: str, tighter: float | None) -> None:
        started_at = self._begun_at()
        try:
            async with asyncio.timeout(PATIENCE):
                value = await self.maps[index].get(key, max_staleness=tighter)
        except (CacheError, TimeoutError):
            self.record.failed += 1
            return
        self._note(index, {key: value}, [key], started_at, tighter)

    async def _read_many(self, index: int, slots: Sequence[str]) -> None:
        keys = [self.keys[slot] for slot in slots]
        started_at = self._begun_at()
        try:
            async with asyncio.timeout(PATIENCE):
                found = await self.maps[index].get_many(keys)
        except (CacheError, TimeoutError):
            self.record.failed += 1
            return
        self._note(index, found, keys, started_at, None)

    def _begun_at(self) -> float:
        """Return the time, or NaN during a split, when reads have no guarantee."""
        return math.nan if self.is_divided else self.world.now

    def _note(
        self,
        index: int,
        found: dict[str, int | None] | dict[str, int],
        keys: Sequence[str],
        started_at: float,
        tighter: float | None,
    ) -> None:
        if self.is_divided or math.isnan(started_at):
            self.excused += 1
            return
        bound = self.settings.staleness_bound if tighter is None else tighter
        now = self.world.now
        for key in keys:
            self.record.reads.append(Read(key, found.get(key), index, started_at, now, bound))

    # -- faults ------------------------------------------------------------------------------

    async def settled(self) -> bool:
        """Wait until every replica is complete; return False on timeout."""
        deadline = self.cluster.now() + SETTLE_TIMEOUT
        while not await is_settled(self.cluster.members):
            if self.cluster.now() > deadline:
                return False
            await self.cluster.sleep(0.05)
        return True

    def an_owner(self) -> int:
        """Return a member that holds data."""
        return self.rng.choice([m.index for m in self.cluster.members if m.index != self.reader])

    async def fault(self, kind: str) -> None:
        """Inject one fault, and wait until it is over."""
        method = {
            "cut to owner": self._cut,
            "cut from owner": self._cut,
            "isolate reader": self._isolate,
            "lag": self._link,
            "loss": self._link,
            "kill": self._kill,
            "pause owner": self._pause,
            "pause reader": self._pause,
            "join": self._join,
            "drain": self._drain,
            "deaf reader": self._deafen,
        }[kind]
        if not await self.settled():
            raise AssertionError(f"the cluster did not settle before {kind}")
        if await method(kind):
            self.result.faults[kind] = self.result.faults.get(kind, 0) + 1

    async def _cut(self, kind: str) -> bool:
        pair = (self.reader, self.an_owner())
        self.cluster.cut(*(pair if kind == "cut to owner" else pair[::-1]))
        return await self._heal_after(self.rng.uniform(0.6, 4.0))

    async def _heal_after(self, seconds: float) -> bool:
        """Return whether the cuts stopped anything."""
        before = self.world.network.affected.get("cut", 0)
        await self.cluster.sleep(seconds)
        self.cluster.set_cuts([])
        return self.world.network.affected.get("cut", 0) > before

    async def _isolate(self, kind: str) -> bool:
        others = [m.index for m in self.cluster.members if m.index != self.reader]
        both = [pair for other in others for pair in ((other, self.reader), (self.reader, other))]
        self.cluster.set_cuts(both)
        if self.rng.random() < 0.7:
            return await self._heal_after(self.rng.uniform(0.6, 2.0))
        happened = await self._heal_after(BURIED_AFTER)
        await self._reunite()
        return happened

    async def _reunite(self) -> None:
        self.is_divided = True
        await self.settled()
        self.is_divided = False

    async def _link(self, kind: str) -> bool:
        owner = self.an_owner()
        pair = self.rng.choice([(self.reader, owner), (owner, self.reader)])
        if kind == "lag":
            self.cluster.link(*pair, latency=self.rng.uniform(0.05, 1.5), jitter=0.2)
        else:
            self.cluster.link(*pair, loss=self.rng.uniform(0.2, 0.7), duplicate=0.2, reorder=0.3)
        await self.cluster.sleep(self.rng.uniform(0.6, 3.0))
        self.cluster.mend(*pair, may_be_idle=True)
        return True

    async def _kill(self, kind: str) -> bool:
        await self.cluster.kill(self.an_owner())
        return await self._refill()

    async def _pause(self, kind: str) -> bool:
        index = self.reader if kind == "pause reader" else self.an_owner()
        await self.cluster.pause(index)
        seconds = LONG_PAUSE if self.rng.random() < 0.6 else (0.1, 0.9)
        await self.cluster.sleep(self.rng.uniform(*seconds))
        await self.cluster.resume(index)
        return True

    async def _join(self, kind: str) -> bool:
        await self.cluster.add_member()
        return True

    async def _drain(self, kind: str) -> bool:
        await self.cluster.remove_member(self.an_owner())
        return await self._refill()

    async def _deafen(self, kind: str) -> bool:
        """Move partitions while the reader receives from only one owner and gets no new table."""
        heard = self.an_owner()
        others = [m.index for m in self.cluster.members if m.index not in (heard, self.reader)]
        self.cluster.set_cuts([(other, self.reader) for other in others])
        joined = await self.cluster.add_member()
        self.cluster.set_cuts([(other, self.reader) for other in (*others, joined.index)])
        return await self._heal_after(self.rng.uniform(0.5, 2.0))

    async def _refill(self) -> bool:
        if len(self.cluster.members) <= SIZE:
            await self.cluster.add_member()
        return True

    # -- all of it ---------------------------------------------------------------------------

    async def run(self) -> None:
        """Run load and faults, and judge what was read."""
        rng = self.rng
        self.reader = (await self.cluster.add_member(data=False)).index
        if rng.random() < 0.5:
            self._noise()
        if rng.random() < 0.4:
            self.cluster.clock(self.reader, drift=rng.choice((-0.0004, 0.0004)))
        if rng.random() < 0.4:
            for member in self.cluster.members:
                node = self.backend(member.index).node
                node._services.map_owner.near.journal_length = SHORT_JOURNAL
        async with asyncio.TaskGroup() as group:
            self.start(group, 0, writes=True, reads=False)
            self.start(group, 1, writes=True, reads=True)
            self.start(group, self.reader, writes=True, reads=True)
            await self.cluster.sleep(WARM_UP)
            for kind in rng.sample(KINDS, FAULTS):
                await self.fault(kind)
            await self.cluster.sleep(CALM)
            self.stopped = True
        self._judge()

    def _noise(self) -> None:
        indexes = [member.index for member in self.cluster.members]
        for source in indexes:
            for target in indexes:
                if source != target:
                    self.cluster.link(
                        source, target, jitter=0.005, loss=0.02, duplicate=0.05, reorder=0.1
                    )
        self.result.faults["noise"] = 1

    def _judge(self) -> None:
        stats = [self.last[index] for index in sorted(self.last)]
        counts = {
            "reads": len(self.record.reads),
            "failed reads": self.record.failed,
            "excused reads": self.excused,
            "writes": sum(len(writes) for writes in self.record.writes.values()),
            "near hits": sum(s.near_hits for s in stats),
            "unverified": sum(s.near_unverified for s in stats),
            "invalidations": sum(s.near_invalidations for s in stats),
            "overtaken": sum(s.near_overtaken for s in stats),
            "gaps": sum(s.near_gaps for s in stats),
        }
        self.result.counts = counts
        assert counts["near hits"] > 0, "no read was near: the run shows nothing"
        happened = sum(n for kind, n in self.result.faults.items() if kind != "noise")
        assert happened >= FAULTS - 1, f"faults did not happen: {self.result.faults}"
        self.result.violations += check(self.record, expiry_slack=TTL_BOUND)
