"""`Submits`: consecutive submits of a branch, which a later attempt may make in part or in another order."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final

from cache.database.jobs.rows import StepKind, StepRecord
from cache.durable.worker.records import Steps

SUBMIT: Final = "submit "
"""Begins the name of a step that submits."""


def is_submit(record: StepRecord | None) -> bool:
    """Return whether a record is that of a submit."""
    return record is not None and record.kind is StepKind.CALL and record.name.startswith(SUBMIT)


class Submits:
    """The recorded submits from the number `first` on, each known by its task, arguments and count."""

    def __init__(self, steps: Steps, prefix: str, first: int, code: int) -> None:
        self.end = first
        """The number that follows the last of them."""
        self._open: dict[tuple[str, int], deque[int]] = {}
        is_same_code, is_accepted = True, False
        while is_submit(record := steps.get(f"{prefix}{self.end}")):
            assert record is not None
            self._open.setdefault((record.name, record.digest), deque()).append(self.end)
            is_same_code &= record.code == code
            is_accepted |= record.is_accepted and record.code != code
            self.end += 1
        self._is_last = f"{prefix}{self.end}" not in steps
        self.may_skip = is_same_code
        """Whether another step may follow before all of them were made again."""
        self.is_loose = is_same_code or (first == 1 and self._is_last and not is_accepted)
        """Whether the data may explain a difference. Beside other steps, edited code must keep the order."""

    def take(self, name: str, digests: Sequence[int]) -> int:
        """Return the number of a submit: that of an equal one which is recorded, or else the next one."""
        for digest in digests:
            if numbers := self._open.get((name, digest)):
                return numbers.popleft()
        if not self._is_last:
            return self.end  # Another step has it, which is a difference.
        self.end += 1
        return self.end - 1
