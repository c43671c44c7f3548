"""Limits on concurrency that need no task for each waiter. Pure."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence


class Gate:
    """Admits `limit` holders at once, and the others in the order of their arrival."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.holder_count = 0
        self.waiting: OrderedDict[Slot, None] = OrderedDict()


class Slot:
    """The permission to execute, which needs a place at each of several gates, in their order."""

    __slots__ = ("_gates", "_held", "_on_granted")

    def __init__(self, gates: Sequence[Gate], on_granted: Callable[[], object]) -> None:
        self._gates = gates
        self._held = 0
        self._on_granted = on_granted

    def request(self) -> None:
        """Pass the gates. `on_granted` is called after the last one, possibly during this call."""
        for gate in self._gates[self._held :]:
            if gate.holder_count >= gate.limit:
                gate.waiting[self] = None
                return
            gate.holder_count += 1
            self._held += 1
        self._on_granted()

    def withdraw(self) -> None:
        """Stop waiting, and keep the places that were granted."""
        if self._held < len(self._gates):
            self._gates[self._held].waiting.pop(self, None)

    def release(self) -> None:
        """Stop waiting, and pass the places on. Idempotent."""
        self.withdraw()
        held, self._gates, self._held = self._gates[: self._held], (), 0
        for gate in reversed(held):
            gate.holder_count -= 1
            while gate.waiting and gate.holder_count < gate.limit:
                gate.waiting.popitem(last=False)[0].request()
