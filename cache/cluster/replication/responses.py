"""The responses that an owner holds back until the records that they depend on are confirmed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from cache.cluster.net.callbacks import Postponed
from cache.cluster.net.messages import WireError
from cache.cluster.replication.call_messages import MOVED, Ran, ReadValues
from cache.cluster.replication.owned import OwnedPartition
from cache.errors import IndeterminateError
from cache.store.operation import Operation

Outcome = bytes | int | WireError

_ABANDONED: Final = WireError.of(
    IndeterminateError("the partition moved before its backups had the write")
)


class HeldRun(Postponed):
    """The outcomes of one `Run`, some of which wait for backups or readers."""

    __slots__ = ("_waits", "on_end", "operations", "outcomes")

    def __init__(self) -> None:
        self.outcomes: list[Outcome] = []
        self.operations: list[Operation[Any]] = []  # Any: of every result
        self.on_end: Callable[[], None] | None = None
        self._waits = 1
        """The waits for partitions, and one for the handler."""

    def note(self, operation: Operation[Any], touched: list[OwnedPartition], index: int) -> None:
        """Let an outcome wait for all records of its partitions so far, because it may have seen them."""
        self.operations.append(operation)
        for owned in touched:
            if owned.confirmed < owned.history.number:
                owned.waiting.append((owned.history.number, self, index))
                self._waits += 1

    def end_wait(self) -> bool:
        """End one wait, and return whether it was the last."""
        self._waits -= 1
        if not self._waits and self.on_end is not None:
            self.on_end()
            self.on_end = None  # It refers to this response.
        return not self._waits

    def release(self, index: int, *, is_confirmed: bool) -> None:
        """End the wait of one outcome for one partition."""
        if not is_confirmed:
            self.outcomes[index] = _ABANDONED
        if self.end_wait():
            self.deliver(Ran(self.outcomes))


class HeldRead(Postponed):
    """The value of one key, whose partition has records that are not confirmed yet."""

    __slots__ = ("_values",)

    def __init__(self, values: ReadValues, owned: OwnedPartition) -> None:
        self._values = values
        owned.waiting.append((owned.history.number, self, 0))

    def release(self, index: int, *, is_confirmed: bool) -> None:
        """Respond."""
        self.deliver(self._values if is_confirmed else ReadValues([MOVED]))
