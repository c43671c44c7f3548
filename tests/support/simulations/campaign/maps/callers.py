"""`Callers`: use a cluster through each member and through a client, and record every call.

They are busiest just after a fault or a new table. During and after each write, they read its key from every
host's store and copies, as the workers of a host do, even if its member is dead.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final

from cache.cluster.client.client import ClusterClient
from cache.cluster.client.copies import Copies
from cache.cluster.hosting.services import Services
from cache.cluster.node import Node
from cache.cluster.placement.table import Table
from cache.cluster.placement.timing import Timing
from cache.cluster.replication.member_store import MemberStore
from cache.errors import CacheError, LockTimeoutError, RejectedError
from cache.features.topics.reliable import BEGINNING, RELIABLE
from cache.store.addresses import locate_in_cluster, partition_of
from cache.testing.history import Operation, Outcome
from cache.testing.sim.world import ProcessKilledError, SimProcess
from cache.testing.store import RecordingStore
from cache.values.codec import decode_value, encode_key
from cache.values.entries import UNKNOWN
from tests.support.simulated_workers import copies_of
from tests.support.simulations.campaign.maps.stage import SHARED, Host, Stage
from tests.support.simulations.campaign.maps.watch import Watch

WORKS: Final = ("entries", "counters", "sweeps", "loads", "expiry", "locks", "topics", "behind")
"""The kinds of work. Each has a map of its name."""

COPIED: Final = ("entries", "sweeps", "loads", "expiry")

LEASE: Final = 4.0
UNDER_WAY: Final = 0.00055
"""Seconds after which a write has most likely reached its owner, but is not confirmed."""

PAUSE_MIN: Final = 0.05
PAUSE_MAX: Final = 3.0

Access = Node | ClusterClient


@dataclass(slots=True)
class Call(Operation):
    """An operation, with the tables that were in use during it."""

    map: str = ""
    partition: int = 0
    tables: list[Table] = field(default_factory=list)

    def __str__(self) -> str:
        span = f"{self.started_at:.3f}-{self.ended_at:.3f}"
        return f"{self.map}.{Operation.__str__(self)} by {self.client} at {span}"


class Callers:
    def __init__(self, stage: Stage, watch: Watch, works: Collection[str], count: int) -> None:
        self._stage = stage
        self._watch = watch
        self._works = list(works)
        self._partition_count = count
        self._numbers = itertools.count(1)
        self._sources: dict[str, int] = {}
        """The data from which `loads` computes its values."""
        self._is_stopped = False
        self._read_at = 0.0
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._copies: dict[MemberStore, list[Copies]] = {}
        stage.on_start.append(self._share_copies)
        self.calls: list[Call] = []
        self.keys = {work: self._keys(work) for work in WORKS}

    def _share_copies(self, host: Host, services: Services) -> None:
        """Let a host's reads fill copies that outlive its member, and are still read beside the next."""
        member_store = services.context.member_store
        services.backend.copies = copies = copies_of(member_store)
        self._copies[member_store] = [*self._copies.get(member_store, [])[-1:], copies]

    def _partition(self, work: str, key: str) -> int:
        at = (RELIABLE, key.encode()) if work == "topics" else (work, encode_key(key))
        return partition_of(locate_in_cluster(*at)[2], self._partition_count)

    def _keys(self, work: str) -> list[str]:
        """Return one key in each partition."""
        return sorted({self._partition(work, f"k{n}"): f"k{n}" for n in range(64, 0, -1)}.values())

    # -- callers -------------------------------------------------------------------------------

    def call_through(
        self, name: str, find: Callable[[], tuple[SimProcess | None, Access | None]]
    ) -> None:
        """Start a caller, which uses whatever `find` returns."""
        self._tasks[self._stage.tasks.create_task(self._work(name, find))] = None

    async def stop(self) -> None:
        """Let each caller end its call."""
        self._is_stopped = True
        self._watch.stirred.set()
        await asyncio.wait(self._tasks)

    async def _work(
        self, name: str, find: Callable[[], tuple[SimProcess | None, Access | None]]
    ) -> None:
        rng, watch = Random(f"{self._stage.world.seed}/{name}"), self._watch
        while not self._is_stopped:
            process, access = find()
            if process is not None and access is not None:
                work = rng.choice(self._works)
                step = getattr(self, f"_{work}")(name, access, rng.choice(self.keys[work]), rng)
                with suppress(CacheError, ProcessKilledError):
                    await process.run(step)
                    if work in COPIED and isinstance(access, Node):
                        self._stage.tasks.create_task(self._copy_all(process, access, work))
            pause = min(PAUSE_MIN + watch.now - watch.stirred_at, PAUSE_MAX)
            with suppress(TimeoutError):
                async with asyncio.timeout(rng.uniform(0.5, 1.5) * pause):
                    await watch.stirred.wait()
                await asyncio.sleep(rng.choice((0.0, 0.001, 0.02)))

    async def _copy_all(self, process: SimProcess, node: Node, work: str) -> None:
        """Let a host have a copy of each key, for the reads that follow the next writes."""
        with suppress(CacheError, ProcessKilledError):
            await process.run(_get_many(node, work, self.keys[work]))

    def _begin(self, who: str, work: str, key: str, name: str, argument: Any = None) -> Call:
        call = Call(name, key, argument, self._watch.now, client=who, map=work)
        call.partition, call.tables = self._partition(work, key), self._watch.serving()
        self.calls.append(call)
        return call

    async def _end(self, call: Call, action: Awaitable[Any], *others: Call) -> Call:
        """Await the action of some calls, and note its outcome."""
        known = len(self._watch.effective)
        if call.name in ("set", "delete"):
            asyncio.get_running_loop().call_later(UNDER_WAY, self._read_stores, call.map, call.key)
        outcome, result = Outcome.OK, None
        try:
            result = await action
        except RejectedError:
            outcome = Outcome.FAIL
        except CacheError:
            outcome = Outcome.UNKNOWN
        later = [*list(self._watch.effective.values())[known:], *self._watch.serving()]
        for one in (call, *others):
            one.outcome, one.result, one.ended_at = outcome, result, self._instant()
            one.tables = list({table.id: table for table in one.tables + later}.values())
            if one.name != "get":
                self._read_stores(one.map, one.key)
        return call

    def _instant(self) -> float:
        """Return the time. Calls may take none, so it also advances with each read of a store."""
        return max(self._watch.now, self._read_at)

    def _read_stores(self, work: str, key: str) -> None:
        for host in self._stage.hosts if work in COPIED else ():
            if host.member_store is not None and (
                host.node is not None or self._stage.store == SHARED
            ):
                self._read_store(host, work, key)

    def _read_store(self, host: Host, work: str, key: str) -> None:
        member_store = host.member_store
        assert member_store is not None
        for copies in self._copies.get(member_store, ()):
            if (value := copies.peek(work, key)) is UNKNOWN:
                continue
            is_own = member_store.cells.readable[self._partition(work, key)] > 0
            call = self._begin(f"{'store' if is_own else 'copy'}{host.index}", work, key, "get")
            if self._watch.now - host.ended_at < Timing().lease:
                call.tables.append(self._watch.last_of[host.index])
            call.started_at = call.ended_at = self._read_at = self._instant() + 1e-9
            call.outcome, call.result = Outcome.OK, value and decode_value(value)

    async def read(self, who: str, access: Access, work: str, key: str) -> Call:
        """Read a key, or all messages of a topic."""
        action = _messages(access, key) if work == "topics" else access.map(work).get(key)
        return await self._end(self._begin(who, work, key, "get"), action)

    # -- work ----------------------------------------------------------------------------------

    async def _entries(
        self, who: str, access: Access, key: str, rng: Random, work: str = "entries"
    ) -> None:
        entries, value, choice = access.map(work), next(self._numbers), rng.random()
        if choice < 0.4:
            await self._end(
                self._begin(who, work, key, "set", value), entries.set(key, value, tags=[key])
            )
        elif choice < 0.55:
            await self._end(self._begin(who, work, key, "delete"), entries.delete(key))
        elif choice < 0.65 and work == "entries":
            await self._end(
                self._begin(who, work, key, "put_if_absent", value), entries.add(key, value)
            )
        else:
            await self.read(who, access, work, key)

    async def _sweeps(self, who: str, access: Access, key: str, rng: Random) -> None:
        entries, choice = access.map("sweeps"), rng.random()
        if choice < 0.1:
            first, *others = (
                self._begin(who, "sweeps", one, "sweep") for one in self.keys["sweeps"]
            )
            await self._end(first, entries.clear(), *others)
        elif choice < 0.25:
            await self._end(self._begin(who, "sweeps", key, "sweep"), entries.invalidate_tags(key))
        else:
            await self._entries(who, access, key, rng, "sweeps")

    async def _loads(self, who: str, access: Access, key: str, rng: Random) -> None:
        """Load a value from its source, or change the source and invalidate the key."""
        entries, choice = access.map("loads"), rng.random()

        async def load() -> int:
            value = self._sources.get(key, 0)
            await asyncio.sleep(rng.choice((0.0, 0.01, 0.3, 2.0)))
            return value

        if choice < 0.35:
            self._sources[key] = next(self._numbers)
            call = self._begin(who, "loads", key, "invalidate", self._sources[key])
            await self._end(
                call, entries.delete(key) if choice < 0.2 else entries.invalidate_tags(key)
            )
        else:
            await self._end(
                self._begin(who, "loads", key, "get"), entries.get_or_set(key, load, tags=[key])
            )

    async def _counters(self, who: str, access: Access, key: str, rng: Random) -> None:
        await self._end(self._begin(who, "counters", key, "incr"), access.map("counters").incr(key))

    async def _expiry(self, who: str, access: Access, key: str, rng: Random) -> None:
        if rng.random() < 0.75:
            await self.read(who, access, "expiry", key)
            return
        call = self._begin(who, "expiry", key, "set", next(self._numbers))
        call.ttl = rng.uniform(0.3, 5.0)
        await self._end(call, access.map("expiry").set(key, call.argument, ttl=call.ttl))

    async def _locks(self, who: str, access: Access, key: str, rng: Random) -> None:
        """Hold a lock. The call's `argument` is the instant at which its holder lets go."""
        lock = access.map("locks").lock(key, lease=LEASE, wait=0)

        async def acquire() -> int | None:
            with suppress(LockTimeoutError):
                return int(await lock.acquire())
            return None

        call = self._begin(who, "locks", key, "acquire", self._watch.now + 0.97 * LEASE)
        if (await self._end(call, acquire())).result and rng.random() < 0.7:
            await asyncio.sleep(rng.choice((0.0, 0.1, 1.0)))
            call.argument = min(call.argument, self._watch.now)
            await lock.release()

    async def _topics(self, who: str, access: Access, key: str, rng: Random) -> None:
        call = self._begin(who, "topics", key, "publish", next(self._numbers))
        await self._end(call, access.map("topics").topic(key, reliable=True).publish(call.argument))

    async def _behind(self, who: str, access: Access, key: str, rng: Random) -> None:
        call = self._begin(who, "behind", key, "set", next(self._numbers))
        await self._end(call, access.map("behind").set(key, call.argument))

    def read_database(self, database: RecordingStore) -> None:
        """Note what the database has."""
        for key in self.keys["behind"]:
            call = self._begin("database", "behind", key, "get")
            call.ended_at, call.outcome = self._watch.now, Outcome.OK
            call.result = database.rows.get(key)


async def _get_many(node: Node, name: str, keys: list[str]) -> None:
    await node.map(name).get_many(keys)


async def _messages(access: Access, name: str) -> tuple[int, ...]:
    values = []
    async with access.map("topics").topic(name, reliable=True).subscribe(BEGINNING) as messages:
        with suppress(TimeoutError):
            while True:
                async with asyncio.timeout(2.0):  # A lost packet may still be on its way.
                    values.append((await anext(messages)).value)
    return tuple(values)
