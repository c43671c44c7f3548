"""The search behind `linearizability`: finds an order of operations that explains every result.

A configuration is a point of the history (the next operation to end), the state of the model, and the running
operations that have taken effect. The search branches only when an operation ends without having taken
effect: it takes effect now, or after other running operations (*just in time*). The search is depth first and
visits no configuration twice. Two rules prune it:

- A read takes effect as soon as its result is right, because no later operation depends on when it did.
- An unknown operation is used only if the next operation needs it, and only the first of equivalent ones.
  Using fewer is never worse, so a configuration counts as visited if one with a subset of them was.

Source: Wing & Gong 1993; Lowe, "Testing for linearizability", 2017 (just-in-time, memoization); Horn &
Kroening 2015 (one key at a time).
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from cache.testing.history import Operation, Outcome
from cache.testing.models import IMPOSSIBLE, Model, State

CLOCK_INTERVAL: Final = 256
"""Steps between two checks of the deadline."""

Path = tuple[Any, int] | None
"""A linked list of operations: (the earlier path, the index of the latest operation)."""


@dataclass(slots=True)
class Budget:
    """The steps and time that a search may use."""

    steps: int
    is_over: Callable[[], bool] = lambda: False
    """Returns whether the deadline has passed."""

    def take(self) -> bool:
        """Use one step. Return False if the budget is exhausted."""
        self.steps -= 1
        return self.steps >= 0 and not (self.steps % CLOCK_INTERVAL == 0 and self.is_over())


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The result of a search: an order, a blocked operation, or neither if the budget ran out."""

    order: list[Operation] | None = None
    """Every operation that took effect, in an order that explains all results."""
    blocked: Operation | None = None
    """The operation whose end no order reaches without making a later result impossible."""


class _Point(NamedTuple):
    """The instant at which an operation ends."""

    ending: int
    reads: tuple[int, ...]
    """Reads that are running at this point."""
    others: tuple[int, ...]
    """Other running operations that will end successfully."""
    unknown_count: int
    """Number of unknown operations that have begun."""


class _Configuration(NamedTuple):
    point: int
    state: State
    done: int
    """One bit for each running operation that has taken effect."""
    used: int
    """One bit for each unknown operation that has taken effect."""
    before: State
    """The state before the latest operation, if that is unknown and not needed yet. Else `IMPOSSIBLE`."""
    path: Path


@dataclass(slots=True)
class OrderSearch:
    """One search through the operations of one key."""

    model: Model
    operations: list[Operation]
    _points: list[_Point] = field(default_factory=list)
    _unknown: list[int] = field(default_factory=list)
    """Operations with an unknown outcome, in the order of their invocations."""
    _alike: list[Hashable] = field(default_factory=list)
    """Equivalence key of each operation in `_unknown`."""
    _bits: list[int] = field(default_factory=list)
    _known: dict[Hashable, list[int]] = field(default_factory=dict)
    _is_dead: Callable[[State], bool] = field(init=False)
    _hidden: frozenset[int] = frozenset()
    """Operations that may take effect, unseen, right before one that overwrites."""
    _needed_until: dict[State, int] = field(default_factory=dict)
    """States that cannot recur, each with the first point at which all operations that need it have begun."""

    def __init__(self, model: Model, operations: Sequence[Operation]) -> None:
        for operation in operations:
            model.check(operation)
        kept = [o for o in operations if not _is_irrelevant(model, o)]
        self.model = model
        self.operations = model.prune(kept)
        self._points, self._unknown, self._alike = [], [], []
        self._known, self._needed_until = {}, {}
        hidden = {id(operation) for operation in model.hides(self.operations)}
        self._hidden = frozenset(i for i, o in enumerate(self.operations) if id(o) in hidden)
        self._bits = [0] * len(self.operations)
        self._is_dead = model.dead_ends(self.operations)
        self._lay_out()

    def _lay_out(self) -> None:
        """Build the points in time order. At equal times, invocations come before ends."""
        events = [(o.started_at, 0, i) for i, o in enumerate(self.operations)]
        events += [
            (o.ended_at, 1, i) for i, o in enumerate(self.operations) if o.outcome is Outcome.OK
        ]
        needed_in = {
            id(operation): state
            for state, needing in self.model.needs(self.operations).items()
            for operation in needing
        }
        free: list[int] = []
        reads: dict[int, None] = {}
        others: dict[int, None] = {}
        for _, ends, index in sorted(events):
            operation = self.operations[index]
            if operation.outcome is not Outcome.OK:
                self._bits[index] = 1 << len(self._unknown)
                self._unknown.append(index)
                self._alike.append(self._kind(operation))
                continue
            mine = reads if self.model.is_read(operation) else others
            if not ends:
                self._bits[index] = free.pop() if free else 1 << (len(reads) + len(others))
                mine[index] = None
                if id(operation) in needed_in:
                    self._needed_until[needed_in[id(operation)]] = len(self._points)
                continue
            self._points.append(_Point(index, tuple(reads), tuple(others), len(self._unknown)))
            del mine[index]
            free.append(self._bits[index])

    def _kind(self, operation: Operation) -> Hashable:
        client = operation.client if self.model.knows_clients else None
        return operation.name, operation.argument, client

    def run(self, budget: Budget) -> SearchResult:
        """Search for an order within `budget`."""
        first = self._settled(_Configuration(0, self.model.initial(), 0, 0, IMPOSSIBLE, None))
        stack = [first]
        deepest = 0
        while stack:
            configuration = stack.pop()
            if configuration.point == len(self._points):
                return SearchResult(order=self._order(configuration.path))
            if self._is_known(configuration):
                continue
            deepest = max(deepest, configuration.point)
            for following in self._following(configuration):
                if not budget.take():
                    return SearchResult()
                stack.append(following)
        return SearchResult(blocked=self.operations[self._points[deepest].ending])

    def _is_known(self, configuration: _Configuration) -> bool:
        point, state, done, used, _, _ = configuration
        seen = self._known.setdefault((point, state, done), [])
        if any(fewer & ~used == 0 for fewer in seen):
            return True
        seen.append(used)
        return False

    def _settled(self, configuration: _Configuration) -> _Configuration:
        """Apply the reads whose results match, and advance past the ends of applied operations."""
        point, state, done, used, before, path = configuration
        while point < len(self._points):
            ending, reads, _, _ = self._points[point]
            for index in reads:
                if not done & self._bits[index] and self._step(state, index) is not IMPOSSIBLE:
                    done |= self._bits[index]
                    path = (path, index)
                    if before is not IMPOSSIBLE and self._step(before, index) is IMPOSSIBLE:
                        before = IMPOSSIBLE
            if not done & self._bits[ending]:
                break
            done &= ~self._bits[ending]
            point += 1
        return _Configuration(point, state, done, used, before, path)

    def _step(self, state: State, index: int) -> State:
        return self.model.step(state, self.operations[index])

    def _following(self, configuration: _Configuration) -> list[_Configuration]:
        """Return the successor configurations, the most promising last."""
        point, state, done, used, before, path = configuration
        ending, _, others, unknown_count = self._points[point]
        rest: list[_Configuration] = []
        promising: list[_Configuration] = []
        for index in (*self._usable(used, unknown_count), *others):
            bit = self._bits[index]
            is_unknown = self.operations[index].outcome is not Outcome.OK
            if not is_unknown and done & bit:
                continue
            after = self._step(state, index)
            if after is IMPOSSIBLE or (is_unknown and after == state) or self._is_dead(after):
                continue
            if after != state and self._needed_until.get(state, 0) > point:
                continue
            if before is not IMPOSSIBLE and after == self._step(before, index):
                continue  # The preceding unknown operation was not needed.
            following = _Configuration(
                point,
                after,
                done if is_unknown else done | bit,
                used | bit if is_unknown else used,
                state if is_unknown else IMPOSSIBLE,
                (path, index),
            )
            if not is_unknown and self._hidden and self.model.overwrites(self.operations[index]):
                following = self._hide(following, path, others)
            enables = index == ending or self._step(after, ending) is not IMPOSSIBLE
            (promising if enables else rest).append(self._settled(following))
        return rest + promising

    def _hide(
        self, configuration: _Configuration, before: Path, others: tuple[int, ...]
    ) -> _Configuration:
        """Apply the unobservable operations directly before the latest operation."""
        assert configuration.path is not None, "there is a latest operation"
        latest = configuration.path[1]
        done, path = configuration.done, before
        for index in others:
            if index in self._hidden and not done & self._bits[index]:
                done |= self._bits[index]
                path = (path, index)
        return configuration._replace(done=done, path=(path, latest))

    def _usable(self, used: int, count: int) -> list[int]:
        """Return the unknown operations that may take effect, keeping the first of equivalent ones."""
        usable: dict[Hashable, int] = {}
        for index, kind in zip(self._unknown[:count], self._alike, strict=False):
            if not used & self._bits[index]:
                usable.setdefault(kind, index)
        return list(usable.values())

    def _order(self, path: Path) -> list[Operation]:
        order = []
        while path is not None:
            path, index = path
            order.append(self.operations[index])
        return order[::-1]


def _is_irrelevant(model: Model, operation: Operation) -> bool:
    """Return whether the operation certainly failed, or is a read without a result."""
    if operation.outcome is Outcome.OK:
        return False
    return operation.outcome is Outcome.FAIL or model.is_read(operation)
