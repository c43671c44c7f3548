"""Limits on concurrency that need no task for each waiter. Pure."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence


class Gate:
    """Has `limit` units. It admits waiting slots by priority, and then in the order of their arrival.

    No slot passes an earlier one that needs more units, or that one could starve. A slot that waits
    at a later gate returns its units to one with a higher priority, which it would otherwise hold up.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._taken = 0
        self._holders: dict[Slot, int] = {}
        """The units of each slot that has some."""
        self._waiting = _Line()
        self._ahead = _Line()
        """The slots that have units here, and wait at a later gate."""

    def first(self) -> Slot | None:
        """Return the slot that is admitted next."""
        return next(iter(self._waiting[max(self._waiting)])) if self._waiting else None

    def enter(self, slot: Slot) -> None:
        """Let `slot` pass, now or later."""
        if not self._waiting and self._has_capacity(slot):
            self._pass(slot)
        else:
            self._add(slot)
            self._admit()

    def withdraw(self, slot: Slot) -> None:
        """End the wait of `slot`, if it waits."""
        if slot in self._waiting.get(slot.priority, ()):
            self._remove(slot)
            self._admit()

    def reorder(self, slot: Slot, priority: int) -> None:
        """Give a waiting slot another priority. No lower one passes it during the change."""
        self._remove(slot)
        slot.priority = priority
        self.enter(slot)
        for gate in slot.passed():
            gate._admit()

    def leave(self, slot: Slot) -> None:
        """Free the units of `slot`, if it has any, and admit waiting slots."""
        self._taken -= self._holders.pop(slot, 0)
        self._admit()

    def admit(self, slot: Slot) -> None:
        """Let a waiting slot pass, even beyond the limit."""
        self._remove(slot)
        self._pass(slot)

    def _admit(self) -> None:
        while (slot := self.first()) is not None:
            if self._has_capacity(slot):
                self.admit(slot)
            elif self._ahead and (lowest := min(self._ahead)) < slot.priority:
                self._recall(next(reversed(self._ahead[lowest])))
            else:
                return

    def _recall(self, slot: Slot) -> None:
        """Take the units of a slot back. It becomes the first of its priority."""
        slot.retreat(self)
        self._taken -= self._holders.pop(slot, 0)
        self._add(slot)
        self._waiting[slot.priority].move_to_end(slot, last=False)

    def _has_capacity(self, slot: Slot) -> bool:
        return self._taken + slot.amount_at(self) <= self.limit

    def _pass(self, slot: Slot) -> None:
        self._holders[slot] = amount = slot.amount_at(self)
        self._taken += amount
        slot.advance()

    def _add(self, slot: Slot) -> None:
        self._waiting.add(slot)
        if slot.goes_first:
            self._waiting[slot.priority].move_to_end(slot, last=False)
        for gate in slot.passed():
            gate._ahead.add(slot)

    def _remove(self, slot: Slot) -> None:
        self._waiting.remove(slot)
        for gate in slot.passed():
            gate._ahead.remove(slot)


class Slot:
    """The permission to execute, which needs units at each of several gates, in their order.

    Args:
        amounts: the number of units at those gates at which it needs more than one.
    """

    __slots__ = (
        "_amounts",
        "_gates",
        "_held",
        "_on_granted",
        "goes_first",
        "is_blocked",
        "priority",
    )

    def __init__(
        self,
        gates: Sequence[Gate],
        on_granted: Callable[[], object],
        priority: int = 0,
        amounts: Mapping[Gate, int] | None = None,
    ) -> None:
        self.priority = priority
        self.goes_first = False
        self.is_blocked: Callable[[], bool] = bool
        """Returns whether the body in this slot only waits for locks. The default returns False."""
        self._gates = gates
        self._amounts = amounts
        self._held = 0
        self._on_granted = on_granted

    def amount_at(self, gate: Gate) -> int:
        """Return the number of units that this slot needs at a gate."""
        return 1 if self._amounts is None else self._amounts.get(gate, 1)

    def passed(self) -> Sequence[Gate]:
        """Return the gates at which this slot has units."""
        return self._gates[: self._held]

    def request(self) -> None:
        """Pass the gates. `on_granted` is called after the last one, possibly during this call."""
        if self._held < len(self._gates):
            self._gates[self._held].enter(self)
        else:
            self._on_granted()

    def advance(self) -> None:
        """Go on to the next gate. Only the gate that has admitted this slot calls it."""
        self._held += 1
        self.request()

    def retreat(self, gate: Gate) -> None:
        """Go back to a gate that this slot has passed, and leave the later ones. Only that gate calls it."""
        self.withdraw()
        passed, self._held = self.passed(), self._gates.index(gate)
        for later in passed[self._held + 1 :]:
            later.leave(self)

    def reorder(self, priority: int) -> None:
        """Go on waiting with this priority, if this slot waits."""
        if priority != self.priority and self._held < len(self._gates):
            self._gates[self._held].reorder(self, priority)

    def go_first(self) -> None:
        """Pass the waiting slots of the same priority, at the current gate and at the later ones."""
        self.goes_first = True
        if self._held < len(self._gates):
            self._gates[self._held].reorder(self, self.priority)

    def withdraw(self) -> None:
        """Stop waiting, and keep the units that were granted."""
        if self._held < len(self._gates):
            self._gates[self._held].withdraw(self)

    def release(self, *, kept_count: int = 0) -> None:
        """Stop waiting, and free the units, except at the first `kept_count` gates. Idempotent."""
        self.withdraw()
        held = self.passed()
        self._gates = held[:kept_count]
        self._held = len(self._gates)
        # In order, so that a slot from an earlier gate competes for the later ones.
        for gate in held[kept_count:]:
            gate.leave(self)


class _Line(dict[int, OrderedDict[Slot, None]]):
    """The slots of each priority that has some, in the order of their arrival."""

    def add(self, slot: Slot) -> None:
        """Append a slot."""
        self.setdefault(slot.priority, OrderedDict())[slot] = None

    def remove(self, slot: Slot) -> None:
        """Remove a slot that is in this line."""
        del self[slot.priority][slot]
        if not self[slot.priority]:
            del self[slot.priority]
