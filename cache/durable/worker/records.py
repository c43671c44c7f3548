"""The steps and the mail of a run that is in a worker's memory."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from sortedcontainers import SortedList

from cache.database.jobs.rows import Mail, StepRecord
from cache.database.jobs.tables import LAST
from cache.runtime.asyncio_cleanup import time_limit_at

STEP_BYTES: Final = 100
"""The size of a step apart from its result."""


class Steps:
    """The recorded steps of a run by place."""

    __slots__ = ("_places", "records", "size_bytes", "unsaved")

    def __init__(self) -> None:
        self.size_bytes = 0
        self.unsaved: dict[str, StepRecord | None] = {}
        self.records: dict[str, StepRecord] = {}
        """Only `put` may change them."""
        self._places: SortedList[str] | None = None

    def __len__(self) -> int:
        return len(self.records)

    def __contains__(self, place: str) -> bool:
        return place in self.records

    def get(self, place: str) -> StepRecord | None:
        """Return a step, if it is recorded."""
        return self.records.get(place)

    def put(self, place: str, record: StepRecord | None) -> None:
        """Add, replace or remove a step. Its outcome must not change afterwards."""
        if (before := self.records.pop(place, None)) is not None:
            self.size_bytes -= STEP_BYTES + len(before.result or b"")
        if record is not None:
            self.records[place] = record
            self.size_bytes += STEP_BYTES + len(record.result or b"")
        if self._places is not None and (before is None) != (record is None):
            (self._places.add if before is None else self._places.remove)(place)

    def has_below(self, place: str) -> bool:
        """Return whether a step has recorded steps of its own."""
        return next(iter(self._inside(place)), None) is not None

    def below(self, place: str) -> dict[str, StepRecord]:
        """Return the recorded steps inside a step."""
        return {one: self.records[one] for one in self._inside(place)}

    def _inside(self, place: str) -> Iterable[str]:
        if self._places is None:  # Most runs never need the order.
            self._places = SortedList(self.records)
        inside: Iterable[str] = self._places.irange(f"{place}/", f"{place}/{LAST}")
        return inside


class Mailbox:
    """The mail that a run has not received yet, by name."""

    __slots__ = ("_mail", "_waiters", "seen")

    def __init__(self) -> None:
        self.seen = 0
        """The number of the latest mail that has arrived here."""
        self._mail: dict[str, deque[Mail] | list[Mail]] = {}
        self._waiters: dict[str | None, dict[asyncio.Future[None], None]] = {}

    def add(self, arrived: Iterable[Mail], number: int) -> None:
        """Add the mail up to a number, in order. That which has arrived before is skipped."""
        for mail in arrived:
            if mail.number > self.seen:
                self.seen = mail.number
                if (queue := self._mail.get(mail.name)) is None:
                    self._mail[mail.name] = [mail]  # A deque takes 600 bytes.
                else:
                    self._mail[mail.name] = queue = (
                        queue if isinstance(queue, deque) else deque(queue)
                    )
                    queue.append(mail)
                for name in (mail.name, None):
                    for waiter in self._waiters.pop(name, ()):
                        if not waiter.done():
                            waiter.set_result(None)
        self.seen = max(self.seen, number)

    def has(self, name: str) -> bool:
        """Return whether there is mail of this name."""
        return name in self._mail

    def named(self, name: str) -> Iterable[Mail]:
        """Return all mail of a name, the oldest first."""
        return self._mail.get(name, ())

    def oldest(self, name: str) -> Mail:
        """Return the oldest mail of a name that has some."""
        return self._mail[name][0]

    def take(self, name: str) -> Mail:
        """Remove and return the oldest mail of a name that has some."""
        mail, queue = self.oldest(name), self._mail[name]
        del queue[0]
        if not queue:
            del self._mail[name]
        return mail

    async def arrival(self, name: str | None, ends_at: float) -> bool:
        """Wait for the next mail of this name, or of any; return False at the loop's time `ends_at`."""
        waiter = asyncio.get_running_loop().create_future()
        waiters = self._waiters.setdefault(name, {})
        waiters[waiter] = None
        try:
            with suppress(TimeoutError):
                async with time_limit_at(None if ends_at == math.inf else ends_at):
                    await waiter
                    return True
        finally:
            del waiters[waiter]
            if not waiters and self._waiters.get(name) is waiters:
                del self._waiters[name]
        return name is not None and self.has(name)
