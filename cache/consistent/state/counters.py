"""Counters, latches and identifiers: one number for each name. Pure."""

from __future__ import annotations

from typing import Final

from cache.consistent.state.budget import StateBudget
from cache.consistent.state.commands import (
    COUNT_MAX,
    INT64_MAX,
    INT64_MIN,
    Code,
    CommandFailure,
    CountDown,
    CounterAdd,
    CounterExchange,
    GroupResult,
    LatchGet,
    StructureKind,
    TakeIds,
)

FLOOR: Final = b""
"""No generator has this name. It stands for the lowest id that any may issue."""


class Numbers:
    """Stores one number for each object of one kind. An object exists once it is set."""

    def __init__(self, kind: StructureKind, budget: StateBudget) -> None:
        self._kind = kind
        self._budget = budget
        self._numbers: dict[bytes, int] = {}

    def get(self, name: bytes) -> int | None:
        """Return the number, or None."""
        return self._numbers.get(name)

    def set(self, name: bytes, number: int) -> CommandFailure | None:
        """Set the number of `name`; return a failure if the state is full."""
        if name not in self._numbers:
            if not self._budget.has(len(name)):
                return CommandFailure(Code.FULL, self._budget.limit)
            self._budget.take(len(name))
        self._numbers[name] = number
        self._budget.changed(self._kind, name)
        return None

    def destroy(self, name: bytes) -> bool:
        """Remove the number of `name`; return whether it existed."""
        if self._numbers.pop(name, None) is None:
            return False
        self._budget.give(len(name))
        self._budget.changed(self._kind, name)
        return True

    def state(self) -> list[tuple[bytes, int]]:
        """Return all names and numbers, sorted."""
        return sorted(self._numbers.items())

    def restore(self, state: list[tuple[bytes, int]]) -> None:
        """Load a result of `state`, whose names are new to this instance."""
        for name, number in state:
            self._budget.take(len(name))
            self._numbers[name] = number
            self._budget.changed(self._kind, name)


class Counters(Numbers):
    """Signed 64-bit counters. An absent counter reads as 0."""

    def __init__(self, budget: StateBudget) -> None:
        super().__init__(StructureKind.COUNTER, budget)

    def apply(self, command: CounterAdd | CounterExchange) -> GroupResult | CommandFailure:
        """Add to or compare-and-set a counter; return the resulting count."""
        held = self.get(command.name) or 0
        if isinstance(command, CounterAdd):
            return self._store(command.name, held + command.delta)
        if held != command.expected:
            return GroupResult(False, held)
        return self._store(command.name, command.value)

    def count(self, name: bytes) -> GroupResult:
        """Return a count."""
        held = self.get(name)
        return GroupResult(held is not None, held or 0)

    def _store(self, name: bytes, number: int) -> GroupResult | CommandFailure:
        if not INT64_MIN <= number <= INT64_MAX:
            return CommandFailure(Code.RANGE, INT64_MAX)
        return self.set(name, number) or GroupResult(True, number)


class Latches(Numbers):
    """The remaining counts of latches. A latch at 0 is open and stays open."""

    def __init__(self, budget: StateBudget) -> None:
        super().__init__(StructureKind.LATCH, budget)
        self._counts = Numbers(StructureKind.LATCH, budget)
        """The initial count of each latch."""

    def count_down(self, command: CountDown) -> GroupResult | CommandFailure:
        """Count a latch down; return the remaining count."""
        if not (1 <= command.count <= COUNT_MAX and 0 <= command.by <= COUNT_MAX):
            return CommandFailure(Code.RANGE, COUNT_MAX)
        began = self._counts.get(command.name)
        if began not in (None, command.count):
            return CommandFailure(Code.MISMATCH, began or 0)
        if began is None and (failure := self._begin(command)):
            return failure
        left = max(0, (self.get(command.name) or 0) - command.by)
        self.set(command.name, left)
        return GroupResult(left == 0, left)

    def _begin(self, command: CountDown) -> CommandFailure | None:
        failure = self._counts.set(command.name, command.count)
        if failure is None and (failure := self.set(command.name, command.count)):
            self._counts.destroy(command.name)
        return failure

    def look(self, query: LatchGet) -> GroupResult | None:
        """Return the remaining count, or -1 for an unused latch; None if the query has to wait."""
        left = self.get(query.name)
        if query.until_open and left != 0:
            return None
        return GroupResult(left == 0, -1 if left is None else left)

    def destroy(self, name: bytes) -> bool:
        """Remove a latch; return whether it existed. The next count-down recreates it."""
        self._counts.destroy(name)
        return super().destroy(name)

    def counts(self) -> list[tuple[bytes, int]]:
        """Return all names and initial counts, sorted."""
        return self._counts.state()

    def restore_counts(self, counts: list[tuple[bytes, int]]) -> None:
        """Load a result of `counts` into this empty instance."""
        self._counts.restore(counts)


class Sequences(Numbers):
    """The next id of each id generator, starting at 1."""

    def __init__(self, budget: StateBudget) -> None:
        super().__init__(StructureKind.IDS, budget)

    def skip_to(self, floor: int, later: list[tuple[bytes, int]]) -> None:
        """Issue no id below `floor`, whatever the name, and none below the numbers of a `later` state."""
        for name, number in (*later, (FLOOR, floor)):
            if name in self._numbers:
                self._numbers[name] = max(number, self._numbers[name])
            else:
                self.restore([(name, number)])  # Even a full state must take it.

    def take(self, command: TakeIds) -> GroupResult | CommandFailure:
        """Take identifiers; return the first of them."""
        if not 1 <= command.count <= COUNT_MAX:
            return CommandFailure(Code.RANGE, COUNT_MAX)
        first = max(self.get(command.name) or 1, self.get(FLOOR) or 1)
        if first + command.count > INT64_MAX:
            return CommandFailure(Code.RANGE, INT64_MAX)
        return self.set(command.name, first + command.count) or GroupResult(True, first)
