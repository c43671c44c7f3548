"""Logs: records under offsets that rise by one, from 0; the oldest go when there are too many. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from cache.cluster.consistent.state.budget import StateBudget
from cache.cluster.consistent.state.commands import (
    BATCH_BYTES_MAX,
    BATCH_MAX,
    COST,
    LOG_BYTES_MAX,
    LOG_ENTRIES_MAX,
    VALUE_BYTES_MAX,
    AppendRecords,
    Code,
    CommandFailure,
    CommandResult,
    LogRead,
    Records,
    StructureKind,
)


class Saved(NamedTuple):
    """One log in a snapshot."""

    name: bytes
    first: int
    values: list[bytes]
    generation: int = 1


State = list[Saved]


@dataclass(slots=True)
class _Log:
    generation: int = 0
    first: int = 0
    size: int = 0
    values: dict[int, bytes] = field(default_factory=dict)
    """By offset: any of them is found at once."""

    @property
    def end(self) -> int:
        return self.first + len(self.values)


class Logs:
    """All logs of a group. One that was created is there until it is destroyed, also when it is empty."""

    def __init__(self, budget: StateBudget) -> None:
        self._budget = budget
        self._logs: dict[bytes, _Log] = {}

    def append(self, command: AppendRecords, index: int) -> CommandResult | CommandFailure:
        """Append, and drop what is over the limits of this append, but never what it brings."""
        if failure := _refusal(command):
            return failure
        log = self._logs.get(command.name)
        added = sum(map(len, command.values))
        own = 0 if log is not None else len(command.name)
        if not self._budget.has(added + own + len(command.values) * COST):
            return CommandFailure(Code.FULL, self._budget.limit)
        if log is None:
            log = self._logs[command.name] = _Log(index)
            self._budget.take(len(command.name))
        offset = log.end
        for value in command.values:
            self._add(log, value)
        self._retain(log, command, len(command.values))
        self._budget.changed(StructureKind.LOG, command.name)
        return CommandResult(True, offset)

    def read(self, query: LogRead) -> Records | None:
        """Return records from an offset on, or from the oldest one that is kept; None while there is none."""
        log = self._logs.get(query.name) or _Log()
        if query.until_some and query.offset >= log.end and query.generation == log.generation:
            return None
        offset = min(max(query.offset, log.first), log.end)
        values: list[bytes] = []
        size = 0
        limit = min(max(1, query.limit), BATCH_MAX)
        for place in range(offset, min(offset + limit, log.end)):
            values.append(log.values[place])
            size += len(log.values[place])
            if size >= BATCH_BYTES_MAX:
                break
        return Records(log.first, log.end, offset, values, log.generation)

    def destroy(self, name: bytes) -> bool:
        """Forget a log; the next one of that name begins at offset 0."""
        log = self._logs.pop(name, None)
        if log is None:
            return False
        while log.values:
            self._drop(log)
        self._budget.give(len(name))
        self._budget.changed(StructureKind.LOG, name)
        return True

    def state(self) -> State:
        """Return everything, in one order."""
        return [
            Saved(name, log.first, list(log.values.values()), log.generation)
            for name, log in sorted(self._logs.items())
        ]

    def restore(self, state: State) -> None:
        """Add what `state` returned to what is empty."""
        for name, first, values, generation in state:
            log = self._logs[name] = _Log(generation, first)
            self._budget.take(len(name))
            for value in values:
                self._add(log, value)
            self._budget.changed(StructureKind.LOG, name)

    def _add(self, log: _Log, value: bytes) -> None:
        log.values[log.end] = value
        log.size += len(value)
        self._budget.take(len(value))

    def _drop(self, log: _Log) -> None:
        value = log.values.pop(log.first)
        log.first += 1
        log.size -= len(value)
        self._budget.give(len(value))

    def _retain(self, log: _Log, command: AppendRecords, brought: int) -> None:
        while len(log.values) > brought and (
            len(log.values) > command.entries_max or log.size > command.bytes_max
        ):
            self._drop(log)


def _refusal(command: AppendRecords) -> CommandFailure | None:
    if not 1 <= len(command.values) <= BATCH_MAX:
        return CommandFailure(Code.TOO_LARGE, BATCH_MAX)
    if max(map(len, command.values)) > VALUE_BYTES_MAX:
        return CommandFailure(Code.TOO_LARGE, VALUE_BYTES_MAX)
    if sum(map(len, command.values)) > BATCH_BYTES_MAX:
        return CommandFailure(Code.TOO_LARGE, BATCH_BYTES_MAX)
    if not 1 <= command.entries_max <= LOG_ENTRIES_MAX:
        return CommandFailure(Code.RANGE, LOG_ENTRIES_MAX)
    if not 1 <= command.bytes_max <= LOG_BYTES_MAX:
        return CommandFailure(Code.RANGE, LOG_BYTES_MAX)
    return None
