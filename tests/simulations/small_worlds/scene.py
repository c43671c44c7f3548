"""One schedule: every pair of operations on a key of its own, a fault, and a verdict on each history."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from cache.cluster import ClusterClient, Node
from cache.cluster.maps.pipeline import Pending
from cache.errors import CacheError
from cache.testing.history import Operation, Outcome
from tests.simulations.campaign.load import outcome_of
from tests.simulations.small_worlds.operations import (
    LIFETIME,
    OPERATIONS,
    TAG,
    Pair,
    described,
    is_explained,
)
from tests.simulations.small_worlds.schedules import Schedule, Setting, map_of
from tests.simulations.small_worlds.stage import Caller, Stage
from tests.simulations.small_worlds.store import ScriptedStore

START: Final = 10
"""Value that a key has at first, unless it is absent."""

EXPIRY: Final = 0.001
"""Seconds after the first call at which the first value expires, if its store has troubles."""

CALM: Final = 0.5
"""Seconds between the last call and the final reads; write-behind stores are flushed by then."""


@dataclass(slots=True)
class Verdict:
    """The result of one schedule."""

    schedule: Schedule
    count: int = 0
    """Histories that were judged."""
    wrong: dict[Pair, str] = field(default_factory=dict)
    """Timelines of the histories that no order explains."""
    failed: dict[Pair, str] = field(default_factory=dict)
    """Timelines of the histories in which a call failed although other members could have served it."""
    slowest: tuple[float, str] = (0.0, "")
    """Seconds and name of the longest call."""
    error: str = ""
    """The error that aborted the schedule, or empty."""


class Scene:
    """The keys of all pairs on one stage, and the calls on them."""

    def __init__(self, setting: Setting, stage: Stage, stores: Mapping[str, ScriptedStore]) -> None:
        self._setting = setting
        self._stage = stage
        self._stores = stores
        self._cluster = stage.cluster
        self._keys = {pair: stage.key_in_partition(map_of(pair)) for pair in setting.pairs}
        self._map = functools.cache(self._open_map)

    async def fill(self, starts_at: float) -> None:
        """Give every key its first value, for calls that begin at `starts_at`."""
        # Any: arguments of `set`.
        options: dict[str, Any] = {} if self._setting.is_consistent else {"tags": [TAG]}

        async def fill(node: Node) -> None:
            for pair, key in self._keys.items():
                if self._setting.troubles:
                    options["ttl"] = starts_at + EXPIRY - self._cluster.now()
                await self._map(node, pair).set(key, START, **options)

        await self._cluster.member(0).run(fill)

    async def run(self, schedule: Schedule) -> Verdict:
        """Run all pairs and the fault, wait until the cluster is whole, and judge each history."""
        start = START if schedule.is_present else None
        if troubles := self._setting.troubles:
            for store in self._stores.values():
                store.trouble(troubles)
        calls = [
            asyncio.ensure_future(self._call_both(pair, start, schedule.second_at_ms / 1000))
            for pair in self._keys
        ]
        await self._cluster.sleep(schedule.fault_at_ms / 1000)
        await self._stage.play(schedule.fault)
        histories = await asyncio.gather(*calls)
        await self._cluster.sleep(CALM * (1 + len(troubles)))
        await self._cluster.wait_for_convergence()
        verdict = Verdict(schedule)
        may_fail = self._setting.write == "through" and "fails" in troubles
        last_reads = await asyncio.gather(*map(self._last_reads, self._keys))
        for pair, called, reads in zip(self._keys, histories, last_reads, strict=True):
            verdict.count += 1
            longest = max((o.ended_at - o.started_at, o.name) for o in called)
            verdict.slowest = max(verdict.slowest, longest)
            begin = Operation("begin", "", start, -2, -1, Outcome.OK, client="test")
            history = [begin, *called, *reads]
            if not is_explained([o for o in history if not (troubles and _is_about_memory(o))]):
                verdict.wrong[pair] = described(history)
            elif not may_fail and any(o.outcome is not Outcome.OK for o in called):
                verdict.failed[pair] = described(history)
        return verdict

    async def _call_both(self, pair: Pair, start: int | None, second_at: float) -> list[Operation]:
        """Run the operations of both callers; return their history."""
        one, other = self._stage.callers
        values = [_value(caller, pair[caller], start) for caller in (0, 1)]

        async def first() -> list[Operation]:
            if self._setting.is_pipelined:
                return await self._pipeline(one, pair, values)
            steps = (("get", None), (pair[0], values[0]), ("get", None))
            return [await self._call(one, pair, *step) for step in steps]

        async def second() -> list[Operation]:
            await self._cluster.sleep(second_at)
            steps = () if self._setting.is_pipelined else ((pair[1], values[1]), ("get", None))
            return [await self._call(other, pair, *step) for step in steps]

        return [o for called in await asyncio.gather(first(), second()) for o in called]

    async def _last_reads(self, pair: Pair) -> list[Operation]:
        """Read the key on every member, whether it expires, and its value in the store."""
        everybody = {one.index: one for one in (*self._cluster.members, *self._stage.callers)}
        reads = [await self._call(one, pair, "get") for one in everybody.values()]
        if not self._setting.is_consistent:
            reads.append(await self._call(self._stage.callers[0], pair, "will_end"))
        if (store := self._stores.get(map_of(pair))) is not None:
            now, row = self._cluster.now(), store.rows.get(self._keys[pair])
            reads.append(Operation("stored", "", None, now, now, Outcome.OK, row, client="store"))
        return reads

    def _open_map(self, user: Node | ClusterClient, pair: Pair) -> Any:  # Any: maps of both kinds
        if self._setting.is_consistent:
            assert isinstance(user, Node), "clients have no consistent structures"
            return user.consistent.map(map_of(pair))
        return user.map(map_of(pair))

    async def _call(self, caller: Caller, pair: Pair, name: str, value: Any = None) -> Operation:
        # Any: the value of an operation, here and below.
        key = self._keys[pair]

        async def call(node: Node | ClusterClient) -> Any:
            entries = self._map(node, pair)
            if name == "get":
                return await entries.get(key)
            if name == "will_end":
                return (left := await entries.ttl(key)) is not None and left <= LIFETIME
            if name == "pipeline":
                async with entries.pipeline() as batch:
                    batch.set(key, value)
                return None
            operation = OPERATIONS[name]
            method = operation.consistent if self._setting.is_consistent else operation.method
            return await getattr(entries, method)(*operation.arguments(key, value))

        noted = Operation(name, "", value, self._cluster.now(), client=caller.index)
        noted.outcome, noted.result = await outcome_of(caller.run(call))
        noted.ended_at = self._cluster.now()
        return noted

    async def _pipeline(self, caller: Caller, pair: Pair, values: Sequence[Any]) -> list[Operation]:
        """Send both operations in one pipeline; nobody else calls, so the history has one after the other."""
        key, began_at = self._keys[pair], self._cluster.now()

        async def call(node: Node | ClusterClient) -> list[tuple[Outcome, Any]]:
            pending = []
            with suppress(CacheError):  # Each result carries its own error.
                async with node.map(map_of(pair)).pipeline() as batch:
                    for name, value in zip(pair, values, strict=True):
                        operation = OPERATIONS[name]
                        add = getattr(batch, operation.method)
                        pending.append(add(*operation.arguments(key, value)))
            return [await outcome_of(_result(one)) for one in pending]

        ends = await caller.run(call)
        ended_at = self._cluster.now()
        between = (began_at + ended_at) / 2
        return [
            Operation(pair[0], "", values[0], began_at, between, *ends[0], client=caller.index),
            Operation(pair[1], "", values[1], between, ended_at, *ends[1], client=caller.index),
        ]


def _is_about_memory(operation: Operation) -> bool:
    """Return whether an operation neither shows nor changes a row that may be only in the store."""
    is_empty_clear = operation.name == "clear" and operation.result == 0
    return is_empty_clear or operation.name in ("invalidate", "will_end")


async def _result(pending: Pending[Any]) -> Any:
    return pending.result()


def _value(caller: int, name: str, start: int | None) -> Any:
    """Return the value that a caller gives an operation: nobody else writes it."""
    own = 100 * (caller + 1)
    match name:
        case "incr" | "execute":
            return caller + 1
        case "cas":  # From the first value, or from the one that the other caller writes.
            return (start or 300 - own, own + 1)
        case _:
            return own
