"""`StoredRun`: the records of one run in its owner's memory. Each change also goes to the store."""

from __future__ import annotations

from bisect import bisect_left, insort

import msgspec

from cache.durable.errors import TooLargeError
from cache.durable.owner.shard import Shard
from cache.durable.records import (
    ARGUMENTS,
    RUN,
    SIGNAL,
    STEP,
    RunParts,
    SignalRecord,
    StepRecord,
    key_of,
    steps_to_repeat,
)


class StoredRun:
    """Changes the parts of a run, and keeps its steps and its unread signals each within `run_bytes_max`.

    With one limit for both, a backlog of signals would leave no space for the steps that read it.
    """

    __slots__ = (
        "_places",
        "_signal_bytes",
        "_sizes",
        "_step_bytes",
        "arguments",
        "record",
        "shard",
        "signals",
        "steps",
    )

    def __init__(self, parts: RunParts, shard: Shard) -> None:
        self.shard = shard
        self.record = parts.record
        self.arguments = parts.arguments
        self.steps = parts.steps
        self._places = sorted(self.steps)
        """Finds inner steps without a scan, which each branch of a large `gather` would repeat."""
        self.signals = dict(sorted(parts.signals.items()))
        """The unread signals, oldest first. A store may return them in any order."""
        self._sizes: dict[object, int] = {
            name: len(msgspec.msgpack.encode(part))
            for name, part in (*self.steps.items(), *self.signals.items())
        }
        """Bytes of each step and signal."""
        self._signal_bytes = sum(self._sizes[number] for number in self.signals)
        self._step_bytes = sum(self._sizes[place] for place in self.steps)

    def save(self) -> None:
        """Store `record`."""
        self.shard.put(key_of(RUN, self.record.id), self.record)

    def set_arguments(self, arguments: bytes) -> None:
        """Replace the arguments. Empty ones are deleted."""
        self.arguments = arguments
        self.shard.put(key_of(ARGUMENTS, self.record.id), arguments or None)

    def check_step_fits(self, size_bytes: int) -> None:
        """Raise `TooLargeError` if a further result of this size does not fit."""
        limit = self.shard.workplace.config.run_bytes_max
        if self._step_bytes + size_bytes > limit:
            raise TooLargeError(
                f"the steps of run {self.record.id} exceed run_bytes_max={limit:,}; pass"
                " ids instead of data, or begin again with `return await restart(…)`"
            )

    def save_step(self, place: str, step: StepRecord) -> None:
        """Store a step."""
        if place not in self.steps:
            insort(self._places, place)
        self.steps[place] = step
        self._put(STEP, place, step)

    def steps_below(self, prefix: str) -> dict[str, StepRecord]:
        """Return the steps whose places begin with `prefix`."""
        # A tilde sorts behind the digits and slashes of a place.
        start, end = bisect_left(self._places, prefix), bisect_left(self._places, f"{prefix}~")
        return {place: self.steps[place] for place in self._places[start:end]}

    def reopen(self, prefix: str) -> None:
        """Prepare a new attempt of the body whose steps begin with `prefix`.

        A repeated step keeps its name and digest if inner steps stay, because they belong to that call.
        """
        inside = self.steps_below(prefix)
        repeated = {place: self.steps[place] for place in steps_to_repeat(inside, prefix)}
        self.remove_steps(list(repeated))
        enclosing = {place.rpartition("/")[0] for place in inside if place not in repeated}
        for place, step in reversed(repeated.items()):  # Inner steps come first.
            if place in enclosing:
                self.save_step(place, StepRecord(step.kind, step.name, step.digest))
                enclosing.add(place.rpartition("/")[0])

    def remove_steps(self, places: list[str]) -> None:
        """Delete steps."""
        for place in places:
            del self.steps[place]
            del self._places[bisect_left(self._places, place)]
            self._put(STEP, place, None)

    def check_signal_fits(self, size_bytes: int) -> None:
        """Raise `TooLargeError` if a further signal of this size does not fit."""
        limit = self.shard.workplace.config.run_bytes_max
        if self._signal_bytes + size_bytes > limit:
            raise TooLargeError(
                f"the unread signals of run {self.record.id} exceed run_bytes_max={limit:,}; send"
                " this one later, or pass ids instead of data"
            )

    def add_signal(self, signal: SignalRecord) -> None:
        """Store a signal after the unread ones."""
        number = next(reversed(self.signals), 0) + 1
        self.signals[number] = signal
        self._put(SIGNAL, number, signal)

    def has_signal(self, name: str) -> bool:
        """Return whether a signal of this name is unread."""
        return any(signal.name == name for signal in self.signals.values())

    def oldest_signal(self, name: str) -> SignalRecord:
        """Return the oldest unread signal of this name, which must exist."""
        return self.signals[self._oldest_number(name)]

    def _oldest_number(self, name: str) -> int:
        return next(number for number, signal in self.signals.items() if signal.name == name)

    def take_signal(self, name: str) -> bytes:
        """Delete the oldest unread signal of this name, and return its value.

        Raises:
            TooLargeError: no step could record the value. The signal stays unread.
        """
        number = self._oldest_number(name)
        self.check_step_fits(len(self.signals[number].value))
        self._put(SIGNAL, number, None)
        return self.signals.pop(number).value

    def remove(self) -> None:
        """Delete all records of the run."""
        self.remove_steps(list(self.steps))
        for number in self.signals:
            self._put(SIGNAL, number, None)
        if self.arguments:
            self.set_arguments(b"")
        self.shard.put(key_of(RUN, self.record.id), None)

    def _put(self, kind: bytes, name: str | int, part: StepRecord | SignalRecord | None) -> None:
        size = self.shard.put(key_of(kind, self.record.id, name), part)
        growth = size - self._sizes.pop(name, 0)
        if kind == STEP:
            self._step_bytes += growth
        else:
            self._signal_bytes += growth
        if part is not None:
            self._sizes[name] = size
