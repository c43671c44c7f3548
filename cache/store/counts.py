"""Adds up the calls of all processes, so that any of them can report the host's hits and misses.

A handle counts in its own attributes. Its process adds the news to a record of the map now and then.
"""

from __future__ import annotations

import operator
import weakref
from collections import deque
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from msgspec.msgpack import decode, encode

from cache.store.hot_keys import Place, Sample, add_samples
from cache.store.operation import Operation

if TYPE_CHECKING:
    from cache.store.rows import Rows

CALLS: Final = "calls"

KEPT_SECONDS: Final = 86400.0
"""Seconds after its last call at which a map's counts are forgotten."""


class Calls(NamedTuple):
    """The calls of one map."""

    hits: int = 0
    misses: int = 0
    sets: int = 0
    deletes: int = 0

    def plus(self, other: Calls) -> Calls:
        """Return the sums."""
        return Calls(*map(operator.add, self, other))

    def minus(self, other: Calls) -> Calls:
        """Return the differences."""
        return Calls(*map(operator.sub, self, other))


class Counting(Protocol):
    """A handle of a map."""

    name: str

    def _take_calls(self) -> Calls:
        """Return the calls since the last time."""
        ...


class Tally:
    """The calls of a backend that the store has yet to learn. It takes no lock, so a finalizer may `add`."""

    def __init__(self) -> None:
        self._handles: set[weakref.ref[Counting]] = set()
        self._added: deque[tuple[str, Calls]] = deque()
        self.sample = Sample()

    def follow(self, handle: Counting) -> None:
        """Include a handle's calls while it lives. It must `add` its last ones itself."""
        self._handles.add(weakref.ref(handle, self._handles.discard))

    def handles(self) -> list[Counting]:
        """Return the handles that live."""
        return [one for reference in self._handles.copy() if (one := reference()) is not None]

    def add(self, name: str, calls: Calls) -> None:
        """Keep calls for the next `take`."""
        if any(calls):
            self._added.append((name, calls))

    def forget(self) -> None:
        """Drop all counts. A forked child leaves them to its parent."""
        self.take()
        self.sample.take()

    def take(self) -> dict[str, Calls]:
        """Return the new calls of each map. Only one thread at a time may do this."""
        for handle in self.handles():
            self.add(handle.name, handle._take_calls())
        sums: dict[str, Calls] = {}
        for _ in range(len(self._added)):
            name, calls = self._added.popleft()
            sums[name] = sums.get(name, Calls()).plus(calls)
        return sums


class AddCalls(Operation[None], frozen=True):
    """Adds to the counts of maps. Any shard may take them."""

    calls: dict[str, Calls]
    samples: dict[Place, int]

    def apply(self, rows: Rows, now: float) -> None:
        if self.samples:
            add_samples(rows, now, self.samples)
        for name, calls in self.calls.items():
            earlier = rows.records.get(CALLS, name.encode(), now)
            total = calls.plus(decode(earlier, type=Calls) if earlier else Calls())
            rows.records.put(CALLS, name.encode(), encode(total), deadline=now + KEPT_SECONDS)


def calls_in(rows: Rows, now: float) -> dict[str, Calls]:
    """Return a shard's part of the counts of each map."""
    found = rows.records.items(CALLS, now)
    return {name.decode(): decode(calls, type=Calls) for name, calls in found}
