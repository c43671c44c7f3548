"""Adds up the calls of all processes, so that any of them can report the host's hits and misses.

A handle counts in its own attributes. Its process adds the news to a record of the map now and then.
"""

from __future__ import annotations

import operator
import weakref
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from msgspec.msgpack import decode, encode

from cache.store.hot_keys import Place, ReadSample, add_samples
from cache.store.operation import Operation

if TYPE_CHECKING:
    from cache.store.rows import Rows

CALLS: Final = "calls"
FUNCTIONS: Final = "function calls"

KEPT_SECONDS: Final = 86400.0
"""Seconds after its last call at which a map's counts are forgotten."""


class CallCounts(NamedTuple):
    """The calls of one map."""

    hits: int = 0
    misses: int = 0
    sets: int = 0
    deletes: int = 0

    def plus(self, other: CallCounts) -> CallCounts:
        """Return the sums."""
        return CallCounts(*map(operator.add, self, other))

    def minus(self, other: CallCounts) -> CallCounts:
        """Return the differences."""
        return CallCounts(*map(operator.sub, self, other))


class FunctionCalls(NamedTuple):
    """The calls of one cached function. A stale value counts as a hit."""

    hits: int = 0
    misses: int = 0
    loads: int = 0
    errors: int = 0
    load_seconds: float = 0.0

    def plus(self, other: FunctionCalls) -> FunctionCalls:
        """Return the sums."""
        return FunctionCalls(*map(operator.add, self, other))

    def minus(self, other: FunctionCalls) -> FunctionCalls:
        """Return the differences."""
        return FunctionCalls(*map(operator.sub, self, other))


Function = tuple[str, str]
"""A map, and the name of a function whose results it has."""


class Functions:
    """The cached functions of one handle. Each counts for itself, so a call does nothing for this."""

    def __init__(self) -> None:
        self._living: dict[weakref.ref[object], tuple[str, Callable[[], FunctionCalls]]] = {}
        self._ended: dict[str, FunctionCalls] = {}
        self._taken: dict[str, FunctionCalls] = {}

    def follow(self, function: object, name: str, read: Callable[[], FunctionCalls]) -> None:
        """Include the calls that `read` returns. It is called for the last time when `function` is freed."""
        self._living[weakref.ref(function, self._end)] = name, read

    def _end(self, function: weakref.ref[object]) -> None:
        name, read = self._living.pop(function)
        self._ended[name] = read().plus(self._ended.get(name, FunctionCalls()))

    def take(self) -> dict[str, FunctionCalls]:
        """Return the calls since the last time, by name."""
        totals = self._ended.copy()
        for name, read in self._living.copy().values():
            totals[name] = read().plus(totals.get(name, FunctionCalls()))
        taken, self._taken = self._taken, self._taken | totals
        return {name: one.minus(taken.get(name, FunctionCalls())) for name, one in totals.items()}


class Counting(Protocol):
    """A handle of a map."""

    name: str
    functions: Functions

    def _take_calls(self) -> CallCounts:
        """Return the calls since the last time."""
        ...


class Tally:
    """The calls of a backend that the store has yet to learn. It takes no lock, so a finalizer may `add`."""

    def __init__(self) -> None:
        self._handles: set[weakref.ref[Counting]] = set()
        self._added: deque[tuple[str, CallCounts, dict[str, FunctionCalls]]] = deque()
        self.sample = ReadSample()

    def follow(self, handle: Counting) -> None:
        """Include a handle's calls while it lives. It must `add` its last ones itself."""
        self._handles.add(weakref.ref(handle, self._handles.discard))

    def handles(self) -> list[Counting]:
        """Return the handles that live."""
        return [one for reference in self._handles.copy() if (one := reference()) is not None]

    def add(self, handle: Counting) -> None:
        """Keep a handle's new calls for the next `take`."""
        calls = handle._take_calls()
        functions = {name: one for name, one in handle.functions.take().items() if any(one)}
        if any(calls) or functions:
            self._added.append((handle.name, calls, functions))

    def forget(self) -> None:
        """Drop all counts. A forked child leaves them to its parent."""
        self.take()
        self.sample.take()

    def take(self) -> tuple[dict[str, CallCounts], dict[Function, FunctionCalls]]:
        """Return the new calls of each map and function. Only one thread at a time may do this."""
        for handle in self.handles():
            self.add(handle)
        maps, functions = dict[str, CallCounts](), dict[Function, FunctionCalls]()
        for _ in range(len(self._added)):
            name, calls, of_functions = self._added.popleft()
            maps[name] = maps.get(name, CallCounts()).plus(calls)
            for function, one in of_functions.items():
                functions[name, function] = one.plus(
                    functions.get((name, function), FunctionCalls())
                )
        return maps, functions


class AddCalls(Operation[None], frozen=True):
    """Adds to the counts of maps and functions. Any shard may take them."""

    calls: dict[str, CallCounts]
    functions: dict[Function, FunctionCalls]
    samples: dict[Place, int]

    def apply(self, rows: Rows, now: float) -> None:
        if self.samples:
            add_samples(rows, now, self.samples)
        for name, calls in self.calls.items():
            earlier = rows.records.get(CALLS, name.encode(), now)
            total = calls.plus(decode(earlier, type=CallCounts) if earlier else CallCounts())
            rows.records.put(CALLS, name.encode(), encode(total), deadline=now + KEPT_SECONDS)
        for function, news in self.functions.items():
            earlier = rows.records.get(FUNCTIONS, key := encode(function), now)
            summed = news.plus(decode(earlier, type=FunctionCalls) if earlier else FunctionCalls())
            rows.records.put(FUNCTIONS, key, encode(summed), deadline=now + KEPT_SECONDS)


def functions_in(rows: Rows, now: float) -> dict[Function, FunctionCalls]:
    """Return a shard's part of the counts of each function."""
    found = rows.records.items(FUNCTIONS, now)
    return {decode(key, type=Function): decode(calls, type=FunctionCalls) for key, calls in found}


def calls_in(rows: Rows, now: float) -> dict[str, CallCounts]:
    """Return a shard's part of the counts of each map."""
    found = rows.records.items(CALLS, now)
    return {name.decode(): decode(calls, type=CallCounts) for name, calls in found}
