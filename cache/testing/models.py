"""Sequential specifications for the linearizability checker.

A custom model needs an initial state and one method, which must not mutate anything:

```python
class Stack(Model):
    reads = frozenset({"top"})

    def initial(self):
        return ()

    def apply(self, state, operation):
        match operation.name:
            case "push":
                return (*state, operation.argument), ANY
            case "pop":
                return state[:-1], state[-1] if state else None
            case "top":
                return state, state[-1] if state else None
        raise self.unknown(operation)
```

States are hashable and compared with `==`. If several results are correct (a fencing token is *any* larger
number), override `step`, which sees the recorded result.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter as Counted
from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto
from types import MappingProxyType
from typing import Any, ClassVar, Final

from cache.errors import ConfigError
from cache.testing.history import Operation, Outcome

State = Any
"""The state of a model: any hashable value."""


class Special(Enum):
    """Sentinels that a model returns instead of a state or a result."""

    ANY = auto()
    """A result that matches any recorded result."""
    IMPOSSIBLE = auto()
    """Returned instead of a state if the recorded result is impossible."""


ANY: Final = Special.ANY
IMPOSSIBLE: Final = Special.IMPOSSIBLE


class Model(ABC):
    """A sequential specification of one key (or of the whole, when keys are not used)."""

    names: ClassVar[frozenset[str]] = frozenset()
    """Names of the supported operations. Leave it empty if `apply` rejects unknown names itself."""
    reads: ClassVar[frozenset[str]] = frozenset()
    """Names of the operations that never change the state. The search applies them as early as possible."""
    knows_clients: ClassVar[bool] = False
    """Whether the behaviour depends on which client calls."""

    @abstractmethod
    def initial(self) -> State:
        """Return the state before the first operation."""

    def apply(self, state: State, operation: Operation) -> tuple[State, Any]:
        """Return the state after the operation, and the expected result or `ANY`."""
        raise self.unknown(operation)

    def step(self, state: State, operation: Operation) -> State:
        """Return the state after the operation, or `IMPOSSIBLE` if its result is impossible in `state`.

        An operation with an unknown outcome has no result to check.
        """
        after, result = self.apply(state, operation)
        if operation.outcome is Outcome.OK and result is not ANY and result != operation.result:
            return IMPOSSIBLE
        return after

    def is_read(self, operation: Operation) -> bool:
        """Return whether the operation, given its result, never changes the state."""
        return operation.name in self.reads

    def key(self, operation: Operation) -> str:
        """Return the operation's key. Each key is checked separately."""
        return operation.key

    def prune(self, operations: Sequence[Operation]) -> list[Operation]:
        """Return the operations without those unknown ones that cannot matter. By default all are kept.

        This is an optimisation. Dropping an operation that matters causes false violations.
        """
        return list(operations)

    def needs(self, operations: Sequence[Operation]) -> Mapping[State, list[Operation]]:
        """Return states that occur at most once, each with the operations that can take effect only in it.

        This is an optimisation: the search stays in such a state until those operations have taken effect.
        """
        del operations
        return {}

    def hides(self, operations: Sequence[Operation]) -> list[Operation]:
        """Return the operations that are unobservable if an overwriting operation directly follows them.

        This is an optimisation: the search applies them at that point.
        """
        del operations
        return []

    def overwrites(self, operation: Operation) -> bool:
        """Return whether the state afterwards does not depend on the one before; by default never."""
        del operation
        return False

    def dead_ends(self, operations: Sequence[Operation]) -> Callable[[State], bool]:
        """Return a predicate for states that cannot lead to the recorded results. By default none match.

        This is an optimisation. A predicate that matches a viable state causes false violations.
        """
        del operations
        return lambda _: False

    def check(self, operation: Operation) -> None:
        """Raise `ConfigError` if the model does not know the operation."""
        if self.names and operation.name not in self.names:
            raise self.unknown(operation)

    def unknown(self, operation: Operation) -> ConfigError:
        """Return the error for an operation that the model has no rule for."""
        known = ", ".join(sorted(self.names)) or "others"
        return ConfigError(
            f"{type(self).__name__} has no operation {operation.name!r}; it has {known}"
        )


class Register(Model):
    """One value, None at first: `read()`, `write(value)`, `cas((expected, new)) -> bool`."""

    names = frozenset({"read", "write", "cas"})

    def initial(self) -> State:
        """Return None."""
        return None

    def apply(self, state: State, operation: Operation) -> tuple[State, Any]:
        """Return the register's next value and the expected result."""
        match operation.name:
            case "read":
                return state, state
            case "write":
                return operation.argument, ANY
            case _:
                return _exchanged(state, operation)

    def is_read(self, operation: Operation) -> bool:
        """Return True for reads, and for a `cas` that returned False."""
        return operation.name == "read" or _was_rejected(operation, "cas")

    def prune(self, operations: Sequence[Operation]) -> list[Operation]:
        """Leave out unknown writes of values that nobody saw or expected."""
        if any(_was_rejected(operation, "cas") for operation in operations):
            return list(operations)  # Any write may have caused the failed `cas`.
        seen = {o.result for o in operations if o.name == "read"}
        seen |= {o.argument[0] for o in operations if o.name == "cas"}
        return [o for o in operations if o.outcome is Outcome.OK or _written(o) in seen]

    def needs(self, operations: Sequence[Operation]) -> Mapping[State, list[Operation]]:
        """Return each value that the register held only once, with the operations that saw or expected it."""
        makers = Counted(_written(o) for o in operations if not self.is_read(o))
        makers[None] += 1
        needs: dict[State, list[Operation]] = {}
        for operation in operations:
            if operation.name == "read":
                needs.setdefault(operation.result, []).append(operation)
            elif operation.name == "cas" and operation.result is True:
                needs.setdefault(operation.argument[0], []).append(operation)
        return {value: needing for value, needing in needs.items() if makers[value] == 1}

    def hides(self, operations: Sequence[Operation]) -> list[Operation]:
        """Return writes of values that nobody saw."""
        if any(operation.name == "cas" for operation in operations):
            return []
        seen = {o.result for o in operations if o.name == "read"}
        return [o for o in operations if o.name == "write" and o.argument not in seen]

    def overwrites(self, operation: Operation) -> bool:
        """Return True for writes."""
        return operation.name == "write"


def _exchanged(state: State, operation: Operation) -> tuple[State, bool]:
    expected, new = operation.argument
    return (new, True) if state == expected else (state, False)


def _was_rejected(operation: Operation, name: str) -> bool:
    known = operation.outcome is Outcome.OK and operation.result is False
    return known and operation.name == name


def _written(operation: Operation) -> Any:  # Any: a value of the register
    return operation.argument[1] if operation.name == "cas" else operation.argument


class CasMap(Model):
    """A map, key by key; None is absent.

    `get()`, `set(value)`, `delete() -> was there`, `put_if_absent(value) -> was absent`,
    `compare_and_set((expected, new)) -> bool`.
    """

    names = frozenset({"get", "set", "delete", "put_if_absent", "compare_and_set"})
    conditional: ClassVar[frozenset[str]] = frozenset(
        {"delete", "put_if_absent", "compare_and_set"}
    )

    def initial(self) -> State:
        """Return None: absent."""
        return None

    def apply(self, state: State, operation: Operation) -> tuple[State, Any]:
        """Return the key's next value and the expected result."""
        match operation.name:
            case "get":
                return state, state
            case "set":
                return operation.argument, ANY
            case "delete":
                return None, state is not None
            case "put_if_absent":
                return (operation.argument, True) if state is None else (state, False)
            case _:
                return _exchanged(state, operation)

    def is_read(self, operation: Operation) -> bool:
        """Return True for reads, and for conditional writes that returned False."""
        is_rejected = any(_was_rejected(operation, name) for name in self.conditional)
        return operation.name == "get" or is_rejected


class Counter(Model):
    """A number, initially 0: `get()`, `add(amount) -> the sum`. A sum recorded as None is not checked."""

    names = frozenset({"get", "add"})
    reads = frozenset({"get"})

    def initial(self) -> State:
        """Return 0."""
        return 0

    def apply(self, state: State, operation: Operation) -> tuple[State, Any]:
        """Return the counter's next value and the expected result."""
        if operation.name == "get":
            return state, state
        after = state + operation.argument
        return after, ANY if operation.result is None else after


class FencedLock(Model):
    """A lock whose tokens only rise: two clients never hold it at once.

    `acquire() -> token`, or None when another holds it; `release(token) -> bool`, False when it was not the
    holder's; `expire(token)`, recorded for the system when it takes the lock from a client that is gone;
    `validate(token) -> whether it is the holder's`. One client does not acquire twice without releasing.
    """

    names = frozenset({"acquire", "release", "expire", "validate"})
    reads = frozenset({"validate"})
    knows_clients = True

    def initial(self) -> State:
        """Return (holder, its token, the latest token): nobody, none, 0."""
        return None, None, 0

    def step(self, state: State, operation: Operation) -> State:
        """Return the lock's next state, or `IMPOSSIBLE`. An unknown acquisition holds an unknown token."""
        holder, _, latest = state
        known = operation.outcome is Outcome.OK
        match operation.name:
            case "acquire" if known and operation.result is None:
                return state if holder is not None else IMPOSSIBLE
            case "acquire" if holder is not None:
                return IMPOSSIBLE
            case "acquire" if known:
                risen = operation.result > latest
                return (
                    (operation.client, operation.result, operation.result) if risen else IMPOSSIBLE
                )
            case "acquire":
                return operation.client, None, latest
            case _:
                return self._with_token(state, operation)

    def _with_token(self, state: State, operation: Operation) -> State:
        holder, held, latest = state
        known, token = operation.outcome is Outcome.OK, operation.argument
        is_held = holder is not None and (held == token or (held is None and token > latest))
        if operation.name == "validate":
            return state if operation.result is is_held else IMPOSSIBLE
        if not is_held:
            is_rejected = known and (operation.name == "expire" or operation.result is True)
            return IMPOSSIBLE if is_rejected else state
        if known and operation.name == "release" and operation.result is False:
            return IMPOSSIBLE
        return None, None, max(latest, token)

    def is_read(self, operation: Operation) -> bool:
        """Return True for `validate`, and for an unsuccessful `acquire` or `release`."""
        is_rejected = operation.outcome is Outcome.OK and operation.result is None
        return (
            operation.name == "validate"
            or (operation.name == "acquire" and is_rejected)
            or _was_rejected(operation, "release")
        )


class Queue(Model):
    """First in, first out: `enqueue(value)`, `dequeue() -> value`, None when it is empty."""

    names = frozenset({"enqueue", "dequeue"})

    def initial(self) -> State:
        """Return an empty tuple."""
        return ()

    def apply(self, state: State, operation: Operation) -> tuple[State, Any]:
        """Return the queue's next content and the expected result."""
        if operation.name == "enqueue":
            return (*state, operation.argument), ANY
        return (state[1:], state[0]) if state else (state, None)

    def is_read(self, operation: Operation) -> bool:
        """Return True for a dequeue that found nothing."""
        known = operation.outcome is Outcome.OK
        return known and operation.name == "dequeue" and operation.result is None

    def dead_ends(self, operations: Sequence[Operation]) -> Callable[[State], bool]:
        """Return a predicate for queues whose last element was certainly dequeued before an earlier one."""
        taken: dict[Any, Operation] = {}  # Any: elements
        for operation in operations:
            if operation.name == "dequeue" and operation.outcome is not Outcome.OK:
                return lambda _: False  # It may have dequeued any element.
            if operation.name == "dequeue" and operation.result is not None:
                taken[operation.result] = operation
        added = Counted(o.argument for o in operations if o.name == "enqueue")
        if added and max(added.values()) > 1:
            return lambda _: False  # Elements cannot be told apart.

        def is_dead(state: State) -> bool:
            last = taken.get(state[-1]) if state else None
            return last is not None and any(
                element not in taken or taken[element].started_at > last.ended_at
                for element in state[:-1]
            )

        return is_dead


class _Entry:
    """The end of a log: compared by its whole content, in constant time as long as logs differ."""

    __slots__ = ("_hash", "before", "length", "value")

    def __init__(self, before: _Entry | None, value: Any) -> None:  # Any: what was appended
        self.before = before
        self.value = value
        self.length: int = 1 if before is None else before.length + 1
        self._hash = hash((before, value))

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        one: _Entry | None = self
        two = other
        while one is not two:
            if not (isinstance(one, _Entry) and isinstance(two, _Entry)):
                return False
            if one._hash != two._hash or one.length != two.length or one.value != two.value:
                return False
            one, two = one.before, two.before
        return True


class Log(Model):
    """Append only: `append(value) -> offset` from 0, `read(offset)` (None beyond the end), `length()`."""

    names = frozenset({"append", "read", "length"})
    reads = frozenset({"read", "length"})

    def initial(self) -> State:
        """Return None: an empty log."""
        return None

    def apply(self, state: State, operation: Operation) -> tuple[State, Any]:
        """Return the log's next state and the expected result."""
        length = 0 if state is None else state.length
        match operation.name:
            case "append":
                return _Entry(state, operation.argument), length
            case "length":
                return state, length
            case _:
                return state, self._value_at(state, operation.argument)

    def _value_at(self, state: State, offset: int) -> Any:  # Any: what was appended there
        if state is None or offset >= state.length:
            return None
        while state.length > offset + 1:
            state = state.before
        return state.value


MODELS: Final[Mapping[str, type[Model]]] = MappingProxyType(
    {
        "register": Register,
        "map": CasMap,
        "counter": Counter,
        "lock": FencedLock,
        "queue": Queue,
        "log": Log,
    }
)
"""The models by their names on the command line."""
