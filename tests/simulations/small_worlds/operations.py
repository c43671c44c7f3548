"""Operations on one key of a map, each with its sequential specification."""

from __future__ import annotations

import itertools
import marshal
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

from xxhash import xxh3_128_digest

from cache.cluster import Node
from cache.cluster.loads.caller import UNRESPONSIVE_OWNER_TIMEOUT
from cache.testing.history import Operation
from cache.testing.linearizability import check
from cache.testing.models import ANY, Model
from cache.testing.timeline import draw

TAG: Final = "t"
"""Tag of the value that a key holds at first."""

LIFETIME: Final = 3600
"""Time to live that `touch` sets, in seconds. Entries initially have none."""


class Entry(NamedTuple):
    """State of the key; an absent one is `ABSENT`."""

    value: int | None
    is_tagged: bool = False
    will_end: bool = False
    is_loaded: bool = False
    """Whether the value came from a loader and nothing has changed it since: such a value may get lost."""


ABSENT: Final = Entry(None)

Step = tuple[Entry, Any]
"""The state after an operation, and its result or `ANY`."""


@dataclass(frozen=True, slots=True)
class KeyOperation:
    """One method of a map, for one key."""

    method: str
    apply: Callable[[Entry, Any], Step]
    """Sequential specification: takes the state and the value."""
    arguments: Callable[[str, Any], tuple[Any, ...]] = lambda key, value: (key, value)
    """Builds the arguments of the method from key and value."""
    fits_pipelines: bool = True
    consistent: str = ""
    """Method of a consistent map that does the same; empty if there is none."""


def _set(_: Entry, value: int) -> Step:
    return Entry(value), ANY


def _add(entry: Entry, value: int) -> Step:
    return (Entry(value), True) if entry.value is None else (entry, False)


def _replace(entry: Entry, value: int) -> Step:
    return (entry, False) if entry.value is None else (Entry(value), True)


def _compare_and_set(entry: Entry, values: tuple[int, int]) -> Step:
    expected, new = values
    return (Entry(new), True) if entry.value == expected else (entry, False)


def _increment(entry: Entry, amount: int) -> Step:
    total = (entry.value or 0) + amount
    return entry._replace(value=total, is_loaded=False), total


def _append(entry: Entry, digit: int) -> Step:
    number = (entry.value or 0) * 10 + digit
    return entry._replace(value=number, is_loaded=False), number


def _touch(entry: Entry, _: Any) -> Step:
    if entry.value is None:
        return entry, False
    return entry._replace(will_end=True, is_loaded=False), True


def _invalidate(entry: Entry, _: Any) -> Step:
    return (ABSENT, 1) if entry.is_tagged else (entry, 0)


def _load(entry: Entry, value: int) -> Step:
    if entry.value is None:
        return Entry(value, is_loaded=True), value
    return entry, entry.value


def _delete(entry: Entry, _: Any) -> Step:
    return ABSENT, entry.value is not None


def _clear(entry: Entry, _: Any) -> Step:
    return ABSENT, int(entry.value is not None)


OPERATIONS: Final[Mapping[str, KeyOperation]] = {
    "set": KeyOperation("set", _set, consistent="set"),
    "set_many": KeyOperation("set_many", _set, lambda k, v: ({k: v},), fits_pipelines=False),
    "pipeline": KeyOperation("pipeline", _set, fits_pipelines=False),  # `set` alone in a pipeline
    "clear": KeyOperation("clear", _clear, lambda k, v: (), fits_pipelines=False),
    "invalidate": KeyOperation(
        "invalidate_tags", _invalidate, lambda k, v: (TAG,), fits_pipelines=False
    ),
    "add": KeyOperation("add", _add, consistent="add"),
    "replace": KeyOperation("replace", _replace),
    "cas": KeyOperation(
        "compare_and_set", _compare_and_set, lambda k, v: (k, *v), consistent="compare_and_set"
    ),
    "incr": KeyOperation("incr", _increment),
    "execute": KeyOperation("execute", _append, lambda k, v: (k, "append", v)),
    "get_and_set": KeyOperation("get_and_set", lambda entry, value: (Entry(value), entry.value)),
    "delete": KeyOperation("delete", _delete, lambda k, v: (k,), consistent="delete"),
    "pop": KeyOperation("pop", lambda entry, _: (ABSENT, entry.value), lambda k, v: (k,)),
    "touch": KeyOperation("touch", _touch, lambda k, v: (k, LIFETIME)),
    "load": KeyOperation("get_or_set", _load, lambda k, v: (k, lambda: v), fits_pipelines=False),
}
"""Operations by the name they have in schedules."""

Pair = tuple[str, str]
"""Names of the operations of the first and of the second caller."""


def register(node: Node) -> None:
    """Register the entry processor of `execute`; every member calls this before it starts."""

    def append(entry: Any, digit: int) -> int:  # Any: as processors are given entries
        entry.set((entry.value or 0) * 10 + digit)
        return int(entry.value)

    node.register_processor("append", append)


class OneKey(Model):
    """The sequential model of one key."""

    reads = frozenset({"get", "will_end", "stored"})

    def initial(self) -> Entry:
        """Return the state of a key that was never written."""
        return ABSENT

    def apply(self, state: Entry, operation: Operation) -> Step:
        """Return the state after an operation, and its result."""
        value = operation.argument
        match operation.name:
            case "get" | "stored":
                return state, state.value
            case "will_end":
                return state, state.will_end
            case "lose":
                return (ABSENT if state.is_loaded else state), ANY
            case "first try":
                return _load(state, value)[0], ANY
            case "begin":
                return (ABSENT if value is None else Entry(value, is_tagged=True)), ANY
            case name:
                return OPERATIONS[name].apply(state, value)


def is_explained(history: Sequence[Operation]) -> bool:
    """Return whether some order of the operations explains all results.

    A load is not a write. Its value may vanish with the owner at any time. A retried load may store its value
    and then return a later one. A load whose owner did not respond for `UNRESPONSIVE_OWNER_TIMEOUT` may
    return its own value without storing it.
    """
    for one in history:
        if _may_be_unstored(one):
            if is_explained([other for other in history if other is not one]):
                return True
    loads = [operation for operation in history if operation.name == "load"]
    losses = [Operation("lose", started_at=load.started_at) for load in loads]
    first_tries = [replace(load, name="first try", result=None) for load in loads]
    return any(
        check([*history, *losses, *tries], OneKey(), shrink=False).is_linearizable
        for count in range(len(loads) + 1)
        for tries in itertools.combinations(first_tries, count)
    )


def shape_of(history: Sequence[Operation]) -> bytes:
    """Return a digest of all that `is_explained` reads: calls, results and the order of their instants."""
    instants = sorted({at for o in history for at in (o.started_at, o.ended_at)})
    rank = {at: place for place, at in enumerate(instants)}
    calls = [
        (o.name, o.argument, o.result, o.outcome._value_, rank[o.started_at], rank[o.ended_at])
        for o in history
    ]
    unstored = [_may_be_unstored(o) for o in history if o.name == "load"]
    # Version 2 writes no references, so its bytes do not depend on the identity of objects.
    return xxh3_128_digest(marshal.dumps((calls, unstored), 2))


def _may_be_unstored(call: Operation) -> bool:
    is_own = call.name == "load" and call.result == call.argument
    return is_own and call.ended_at - call.started_at >= UNRESPONSIVE_OWNER_TIMEOUT


def described(history: Sequence[Operation]) -> str:
    """Return the history as a timeline for people, in milliseconds from the first call on."""
    first_at = min(o.started_at for o in history if o.name != "begin")
    shifted = [
        replace(
            operation,
            started_at=_milliseconds(operation.started_at - first_at),
            ended_at=_milliseconds(operation.ended_at - first_at),
        )
        for operation in history
    ]
    return "\n".join(draw(shifted))


def _milliseconds(seconds: float) -> float:
    return round(seconds * 1000, 3)
