"""The replicated state of logs: records at consecutive offsets from 0, trimmed oldest first. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from cache.consistent.state.budget import StateBudget
from cache.consistent.state.commands import (
    BATCH_BYTES_MAX,
    BATCH_MAX,
    COST,
    LOG_BYTES_MAX,
    LOG_ENTRIES_MAX,
    VALUE_BYTES_MAX,
    AppendRecords,
    Code,
    CommandFailure,
    GroupResult,
    LogRead,
    LogRecords,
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
    """The records by offset, for constant-time lookup."""

    @property
    def end(self) -> int:
        return self.first + len(self.values)


class LogsState:
    """All logs of a group. A log exists until it is destroyed, even if it is empty."""

    def __init__(self, budget: StateBudget) -> None:
        self._budget = budget
        self._logs: dict[bytes, _Log] = {}

    def append(self, command: AppendRecords, index: int) -> GroupResult | CommandFailure:
        """Append records, then trim older records to the command's limits."""
        if failure := _rejection(command):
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
        return GroupResult(True, offset)

    def read(self, query: LogRead) -> LogRecords | None:
        """Return records from the offset or the oldest retained one; None if the query has to wait."""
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
        return LogRecords(log.first, log.end, offset, values, log.generation)

    def destroy(self, name: bytes) -> bool:
        """Remove a log; return whether it existed. The next log of that name starts at offset 0."""
        log = self._logs.pop(name, None)
        if log is None:
            return False
        while log.values:
            self._drop(log)
        self._budget.give(len(name))
        self._budget.changed(StructureKind.LOG, name)
        return True

    def renew(self, generation: int) -> None:
        """Give all logs a new generation."""
        for log in self._logs.values():
            log.generation = generation

    def state(self) -> State:
        """Return all logs, sorted by name."""
        return [
            Saved(name, log.first, list(log.values.values()), log.generation)
            for name, log in sorted(self._logs.items())
        ]

    def restore(self, state: State) -> None:
        """Load a result of `state` into this empty instance."""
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


def _rejection(command: AppendRecords) -> CommandFailure | None:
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
