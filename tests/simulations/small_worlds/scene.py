"""One schedule: every pair of operations on a key of its own, a fault, and a verdict on each history."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Awaitable, Callable, Container, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from cache.cluster import ClusterClient, Node
from cache.errors import CacheError
from cache.features.pipelines import Pending
from cache.testing.history import Operation, Outcome
from tests.simulations.campaign.load import outcome_of
from tests.simulations.small_worlds.operations import (
    LIFETIME,
    OPERATIONS,
    TAG,
    Pair,
    described,
    is_explained,
    shape_of,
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

User = Node | ClusterClient

Histories = list[list[Operation]]
"""The operations on the key of each pair, in the order of the pairs."""

Calls = asyncio.Future[Histories]
"""The calls of both callers, which may still be running."""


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
    shapes: set[bytes] = field(default_factory=set)
    """Shapes of the histories that an order explains, unless they were known before."""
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
        for member in self._cluster.members:  # Otherwise every fork would open these handles.
            for pair in setting.pairs:
                self._map(member.node, pair)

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

    def begin(self, schedule: Schedule) -> Calls:
        """Start the calls of all pairs. The fault of the schedule makes no difference yet."""
        if troubles := self._setting.troubles:
            for store in self._stores.values():
                store.trouble(troubles)
        start = START if schedule.is_present else None
        return asyncio.ensure_future(self._call_both(start, schedule.second_at_ms / 1000))

    async def finish(
        self, schedule: Schedule, calls: Calls, explained: Container[bytes]
    ) -> Verdict:
        """Inject the fault now, wait until the cluster is whole, and judge each history.

        A history whose shape is in `explained` needs no search.
        """
        start, troubles = START if schedule.is_present else None, self._setting.troubles
        await self._stage.play(schedule.fault)
        histories = await calls
        await self._cluster.sleep(CALM * (1 + len(troubles)))
        await self._cluster.wait_for_convergence()
        verdict = Verdict(schedule)
        may_fail = self._setting.write == "through" and "fails" in troubles
        last_reads = await self._last_reads()
        for pair, called, reads in zip(self._keys, histories, last_reads, strict=True):
            verdict.count += 1
            longest = max((o.ended_at - o.started_at, o.name) for o in called)
            verdict.slowest = max(verdict.slowest, longest)
            begin = Operation("begin", "", start, -2, -1, Outcome.OK, client="test")
            history = [begin, *called, *reads]
            judged = [o for o in history if not _is_about_memory(o)] if troubles else history
            if (shape := shape_of(judged)) not in explained:
                if not is_explained(judged):
                    verdict.wrong[pair] = described(history)
                    continue
                verdict.shapes.add(shape)
            if not may_fail and any(o.outcome is not Outcome.OK for o in called):
                verdict.failed[pair] = described(history)
        return verdict

    async def _call_both(self, start: int | None, second_at: float) -> Histories:
        """Run the operations of both callers."""
        one, other = self._stage.callers
        if self._setting.is_pipelined:
            return await self._each_pair(one, lambda user, pair: self._pipeline(user, pair, start))

        async def first(user: User, pair: Pair) -> list[Operation]:
            steps = (("get", None), (pair[0], _value(0, pair[0], start)), ("get", None))
            return [await self._call(user, pair, *step) for step in steps]

        async def second(user: User, pair: Pair) -> list[Operation]:
            steps = ((pair[1], _value(1, pair[1], start)), ("get", None))
            return [await self._call(user, pair, *step) for step in steps]

        async def later() -> Histories:
            await self._cluster.sleep(second_at)
            return await self._each_pair(other, second)

        return _joined(*await asyncio.gather(self._each_pair(one, first), later()))

    async def _last_reads(self) -> Histories:
        """Read each key on every member in turn, whether it expires, and its value in the store."""

        async def read(name: str, user: User, pair: Pair) -> list[Operation]:
            return [await self._call(user, pair, name)]

        everybody = {one.index: one for one in (*self._cluster.members, *self._stage.callers)}
        turns = [(one, "get") for one in everybody.values()]
        if not self._setting.is_consistent:
            turns.append((self._stage.callers[0], "will_end"))
        reads = [await self._each_pair(one, functools.partial(read, name)) for one, name in turns]
        if self._stores:
            now = self._cluster.now()
            rows = (self._stores[map_of(pair)].rows.get(key) for pair, key in self._keys.items())
            stored = functools.partial(Operation, "stored", "", None, now, now, Outcome.OK)
            reads.append([[stored(row, client="store")] for row in rows])
        return _joined(*reads)

    async def _each_pair(
        self, caller: Caller, calls: Callable[[User, Pair], Awaitable[list[Operation]]]
    ) -> Histories:
        """Run `calls` for all pairs at once. One visit to the caller's loop is cheaper than one per call."""

        async def visit(user: User) -> Histories:
            return await asyncio.gather(*(calls(user, pair) for pair in self._keys))

        histories = await caller.run(visit)
        for history in histories:
            for operation in history:
                operation.client = caller.index
        return histories

    def _open_map(self, user: User, pair: Pair) -> Any:  # Any: maps of both kinds
        if self._setting.is_consistent:
            assert isinstance(user, Node), "clients have no consistent structures"
            return user.consistent.map(map_of(pair))
        return user.map(map_of(pair))

    async def _call(self, user: User, pair: Pair, name: str, value: Any = None) -> Operation:
        # Any: the value of an operation, here and below.
        key = self._keys[pair]

        async def call() -> Any:
            entries = self._map(user, pair)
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
            options = {"delete_rows": True} if method == "clear" else {}
            return await getattr(entries, method)(*operation.arguments(key, value), **options)

        noted = Operation(name, "", value, self._cluster.now())
        noted.outcome, noted.result = await outcome_of(call())
        noted.ended_at = self._cluster.now()
        return noted

    async def _pipeline(self, user: User, pair: Pair, start: int | None) -> list[Operation]:
        """Send both operations in one pipeline; nobody else calls, so the history has one after the other."""
        key, began_at = self._keys[pair], self._cluster.now()
        values = [_value(place, name, start) for place, name in enumerate(pair)]
        pending = []
        with suppress(CacheError):  # Each result carries its own error.
            async with self._map(user, pair).pipeline() as batch:
                for name, value in zip(pair, values, strict=True):
                    operation = OPERATIONS[name]
                    add = getattr(batch, operation.method)
                    pending.append(add(*operation.arguments(key, value)))
        ends = [await outcome_of(_result(one)) for one in pending]
        ended_at = self._cluster.now()
        between = (began_at + ended_at) / 2
        return [
            Operation(pair[0], "", values[0], began_at, between, *ends[0]),
            Operation(pair[1], "", values[1], between, ended_at, *ends[1]),
        ]


def _joined(*parts: Histories) -> Histories:
    return [[o for history in of_pair for o in history] for of_pair in zip(*parts, strict=True)]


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
