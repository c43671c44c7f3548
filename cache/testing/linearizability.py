"""Checks whether a history of any system is linearizable.

*Linearizable* means that every operation appears to take effect at one instant between its invocation and its
end. The checker searches for such instants. A model from `models` specifies the sequential behaviour.

```python
recorder = Recorder(client=1)                       # one for each client
operation = recorder.begin("write", "x", 5)
...                                                 # the call itself
recorder.end(operation, Outcome.OK)

report = check(recorder.operations, Register())     # all clients' operations together
report.require()                                    # a violation raises AssertionError with a timeline
```

If a search exceeds its budget, the verdict is *undecided*. `require` rejects that verdict unless you pass
`undecided_max`.

`python -m cache.testing.linearizability FILE --model register` checks files in the format of `history.py`. It
exits with 0 (linearizable), 1 (not linearizable), 2 (bad input) or 3 (undecided).
"""

from __future__ import annotations

import argparse
import math
import sys
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum
from pathlib import Path
from typing import Final

from cache.errors import CacheError
from cache.testing.history import Operation, Outcome, read_history
from cache.testing.models import MODELS, Model
from cache.testing.search import Budget, OrderSearch
from cache.testing.timeline import draw

STEPS_MAX: Final = 2_000_000
"""Default search steps per key, approximately ten seconds."""

SHRINK_STEPS_MAX: Final = 1_000_000
"""Total steps for shrinking a violation, after which the smallest history so far is shown. Counting steps
instead of seconds gives the same timeline on a loaded machine.
"""

ATTEMPT_STEPS_MAX: Final = 200_000
"""Steps for one shrinking attempt."""

EXIT_CODES: Final = (0, 1, 2, 3)
"""Exit codes for linearizable, not linearizable, bad input and undecided."""


class Verdict(Enum):
    """The checker's verdict on one key."""

    LINEARIZABLE = "linearizable"
    VIOLATION = "not linearizable"
    UNDECIDED = "undecided"
    """The budget was used up first."""


@dataclass(frozen=True, slots=True)
class KeyReport:
    """The result of checking one key."""

    key: str
    verdict: Verdict
    operation_count: int
    step_count: int
    """Steps that the search took."""
    order: list[Operation] = field(default_factory=list)
    """For a linearizable key, an order that explains every result."""
    blocked: Operation | None = None
    """For a violation, the operation whose end completes the shortest prefix that is not linearizable."""
    prefix: list[Operation] = field(default_factory=list)
    """For a violation, the history up to the end of `blocked`. Operations still running then are unknown."""
    core: list[Operation] = field(default_factory=list)
    """For a violation, `prefix` without the operations whose effect and timing make no difference."""

    def __str__(self) -> str:
        name = f"key {self.key!r}" if self.key else "the history"
        text = f"{name}: {self.verdict.value} ({self.operation_count} operations)"
        if self.verdict is Verdict.UNDECIDED:
            return f"{text}: given up after {self.step_count} steps"
        if self.verdict is Verdict.LINEARIZABLE:
            return text
        dropped = len(self.prefix) - len(self.core)
        lines = [
            f"{text}: no order of the first {len(self.prefix)} explains their results.",
            f"These {len(self.core)} are enough; {dropped} others make no difference:",
            *draw(self.core, blocked=self._marked()),
        ]
        return "\n".join(lines)

    def _marked(self) -> Operation | None:
        ends = [o for o in self.core if o.outcome is Outcome.OK]
        return max(ends, key=lambda o: o.ended_at, default=None)


@dataclass(frozen=True, slots=True)
class HistoryReport:
    """The result of checking a history."""

    keys: list[KeyReport]

    def of(self, verdict: Verdict) -> list[KeyReport]:
        """Return the keys of one verdict."""
        return [report for report in self.keys if report.verdict is verdict]

    @property
    def is_linearizable(self) -> bool:
        """Whether every key was proven linearizable."""
        return len(self.of(Verdict.LINEARIZABLE)) == len(self.keys)

    def require(self, *, undecided_max: int = 0) -> None:
        """Raise unless the history is linearizable.

        Args:
            undecided_max: number of keys that may be undecided.

        Raises:
            AssertionError: a key is not linearizable, or too many are undecided. The text has the timelines.
        """
        undecided = len(self.of(Verdict.UNDECIDED))
        if self.of(Verdict.VIOLATION) or undecided > undecided_max:
            raise AssertionError(str(self))

    def __str__(self) -> str:
        counts = [f"{len(self.of(verdict))} {verdict.value}" for verdict in Verdict]
        wrong = [*self.of(Verdict.VIOLATION), *self.of(Verdict.UNDECIDED)]
        return "\n\n".join([f"{len(self.keys)} keys: " + ", ".join(counts), *map(str, wrong)])


def check(
    operations: Iterable[Operation],
    model: Model,
    *,
    steps_max: int = STEPS_MAX,
    timeout: float = math.inf,
    shrink: bool = True,
) -> HistoryReport:
    """Check a history, key by key.

    Args:
        operations: the operations of all clients, in any order.
        model: the sequential specification; see `cache.testing.models`.
        steps_max: search steps per key. Steps, unlike seconds, give the same verdict on every machine.
        timeout: total seconds, as a second limit. A busy machine may then leave more keys undecided.
        shrink: whether to reduce a violation to the operations that matter.

    Raises:
        ConfigError: the model does not know an operation of the history.
    """
    deadline = time.monotonic() + timeout
    by_key: dict[str, list[Operation]] = {}
    for operation in operations:
        by_key.setdefault(model.key(operation), []).append(operation)
    keys = sorted(by_key)
    return HistoryReport(
        [_check_key(key, by_key[key], model, steps_max, deadline, shrink) for key in keys]
    )


def _check_key(
    key: str,
    operations: list[Operation],
    model: Model,
    steps_max: int,
    deadline: float,
    shrink: bool,
) -> KeyReport:
    budget = Budget(steps_max, lambda: time.monotonic() >= deadline)
    found = OrderSearch(model, operations).run(budget)
    steps = steps_max - max(0, budget.steps)
    if found.order is not None:
        return KeyReport(key, Verdict.LINEARIZABLE, len(operations), steps, order=found.order)
    if found.blocked is None:
        return KeyReport(key, Verdict.UNDECIDED, len(operations), steps)
    blocked = _first_unexplained(operations, model, found.blocked, steps_max)
    prefix = _prefix(operations, blocked)
    core = _core(prefix, model, deadline) if shrink else prefix
    return KeyReport(
        key,
        Verdict.VIOLATION,
        len(operations),
        steps,
        blocked=blocked,
        prefix=prefix,
        core=core,
    )


def _first_unexplained(
    operations: Iterable[Operation], model: Model, reached: Operation, steps_max: int
) -> Operation:
    """Return the operation at whose end the history stops being linearizable.

    The search got to the end of `reached`, but may have stopped there because of later operations. Bisection
    finds the exact point, because every extension of a non-linearizable prefix is non-linearizable too.
    """
    ends = [o for o in operations if o.outcome is Outcome.OK and o.ended_at >= reached.ended_at]
    ends.sort(key=lambda o: o.ended_at)

    def is_violated(count: int) -> bool:
        prefix = _prefix(operations, ends[count])
        return OrderSearch(model, prefix).run(Budget(steps_max)).blocked is not None

    low, high = 0, 1
    while high < len(ends) and not is_violated(high - 1):
        low, high = high, 2 * high
    high = min(high, len(ends))
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (low, middle) if is_violated(middle - 1) else (middle, high)
    return ends[high - 1]


def _prefix(operations: Iterable[Operation], blocked: Operation) -> list[Operation]:
    """Return the history up to the end of `blocked`. Operations still running then become unknown."""
    prefix = []
    for operation in operations:
        if operation.started_at > blocked.ended_at or operation.outcome is Outcome.FAIL:
            continue
        is_cut = operation.outcome is Outcome.OK and operation.ended_at > blocked.ended_at
        prefix.append(_weakened(operation) if is_cut else operation)
    return prefix


def _weakened(operation: Operation) -> Operation:
    """Return a copy of the operation with an unknown outcome."""
    return replace(operation, outcome=Outcome.UNKNOWN, ended_at=math.inf, result=None)


def _core(prefix: list[Operation], model: Model, deadline: float) -> list[Operation]:
    """Return the operations of `prefix` that the violation needs.

    Removing a write could turn the reads that saw it into violations, so candidates get an unknown outcome
    instead. If the history is still not linearizable, it does not matter whether or when they took effect.

    Source: delta debugging, Zeller & Hildebrandt 2002, without its complements.
    """
    kept = list(range(len(prefix)))
    size, steps = max(1, len(kept) // 2), SHRINK_STEPS_MAX
    while size:
        start, removed = 0, False
        while start < len(kept) and steps > 0 and time.monotonic() < deadline:
            fewer = kept[:start] + kept[start + size :]
            budget = Budget(ATTEMPT_STEPS_MAX)
            is_violated = _is_violated(prefix, fewer, model, budget)
            steps -= ATTEMPT_STEPS_MAX - budget.steps + len(prefix)  # Set-up counts as work.
            if is_violated:
                kept, removed = fewer, True
            else:
                start += size
        if not removed or size > len(kept):
            size //= 2
    return [prefix[index] for index in kept]


def _is_violated(prefix: list[Operation], kept: list[int], model: Model, budget: Budget) -> bool:
    certain = dict.fromkeys(kept)
    history = [o if i in certain else _weakened(o) for i, o in enumerate(prefix)]
    return OrderSearch(model, history).run(budget).blocked is not None


def main(arguments: Sequence[str] | None = None) -> int:
    """Check files; return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m cache.testing.linearizability", description="Check recorded histories."
    )
    parser.add_argument("files", nargs="+", type=Path, metavar="FILE", help="files of one history")
    parser.add_argument(
        "--model", choices=sorted(MODELS), required=True, help="the sequential specification"
    )
    parser.add_argument("--steps", type=int, default=STEPS_MAX, help="search steps per key")
    parser.add_argument("--timeout", type=float, default=math.inf, help="seconds for everything")
    parser.add_argument("--no-shrink", action="store_true", help="print the whole failing prefix")
    options = parser.parse_args(arguments)
    linearizable, violated, bad, undecided = EXIT_CODES
    try:
        report = check(
            read_history(*options.files),
            MODELS[options.model](),
            steps_max=options.steps,
            timeout=options.timeout,
            shrink=not options.no_shrink,
        )
    except (CacheError, OSError) as error:
        print(error, file=sys.stderr)
        return bad
    print(report)
    if report.of(Verdict.VIOLATION):
        return violated
    return linearizable if report.is_linearizable else undecided


if __name__ == "__main__":
    sys.exit(main())
