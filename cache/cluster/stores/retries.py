"""Plans the calls of a write-behind store, so that a rejected row does not block others. Pure.

A failed call does not say whether the store is down or one row is bad. So its batch is split at once, down to
single keys. A key that fails by itself is *set aside*: it stays in the queue, and is retried
unbatched, with back-off.

A round gives three queues a turn: new keys, *suspects* (the keys of failed batches), and keys that are set
aside. A turn ends when several single keys fail in a row, because the store may be down. The suspects get a
longer turn with each row that the store rejects, so that a few good rows are found among many bad ones.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import chain
from random import Random
from typing import Final, NamedTuple

from cache.errors import CacheError, IndeterminateError
from cache.features.stores.config import StoreConfig

Place = tuple[int, bytes]
"""(partition, key)."""

SPLIT: Final = 4
"""Parts into which a failed batch is split: one bad row of 256 costs 16 further calls."""

FAILURES_MAX: Final = 2
FAILURES_AFTER_SUCCESS_MAX: Final = 32
"""Consecutive single-key failures that end the turn of a queue: before and after its first success."""

RETRY_FAILURES_MAX: Final = 8
"""Consecutive failures that end the turn of the keys that are set aside."""


class _Retry(NamedTuple):
    """The back-off of one key. Keys with fewer failures sort first, because an outage may explain those."""

    backoff: float
    due_at: float
    version: int
    is_rejected: bool = False
    """Whether the store responded to the last call with an error, and so was not down."""


class Retries:
    """The calls of one store: iterate `round`, and report each batch to `succeed` or `fail`."""

    def __init__(self, config: StoreConfig, rng: Random) -> None:
        self._config = config
        self._rng = rng
        self.aside: dict[Place, _Retry] = {}
        self._suspects: dict[Place, None] = {}
        """Keys that were in a failed batch. New keys go before them, in batches of their own."""
        self._batches: list[Sequence[Place]] = []
        """The remaining batches of the round, as a stack."""
        self._failures_left = FAILURES_MAX
        self._rejected_count = 0
        """Suspects that the store has rejected since it was last unreachable."""

    def round(self, waiting: Sequence[Place], now: float) -> Iterator[Sequence[Place]]:
        """Yield batches of the keys that wait, then the keys that are set aside and due."""
        aside = self.aside = {one: self.aside[one] for one in waiting if one in self.aside}
        others = [one for one in waiting if one not in aside]
        fresh = [one for one in others if one not in self._suspects]
        suspects = [one for one in others if one in self._suspects]
        self._suspects = dict.fromkeys(suspects)
        self._rejected_count = min(self._rejected_count, len(suspects), self._config.batch_max)
        self._rng.shuffle(suspects)  # A run of bad rows must not end every round.
        due = [one for one in aside if aside[one].due_at <= now]
        hopeful, oldest = (
            sorted(due, key=aside.__getitem__),
            sorted(due, key=lambda one: aside[one].due_at),
        )
        # Each queue and each order gets a turn, so that a stream of bad rows starves none.
        self._failures_left = 0
        yield from self._run(fresh, self._config.batch_max, FAILURES_MAX)
        yield from self._run(suspects, self._config.batch_max, FAILURES_MAX + self._rejected_count)
        in_turns = dict.fromkeys(chain.from_iterable(zip(hopeful, oldest, strict=True)))
        yield from self._run(list(in_turns), 1, RETRY_FAILURES_MAX)

    def _run(self, places: Sequence[Place], size: int, failures: int) -> Iterator[Sequence[Place]]:
        self._batches, self._failures_left = [], max(self._failures_left, failures)
        self._push(places, size)
        while self._batches and self._failures_left:
            yield self._batches.pop()

    def note_version(self, place: Place, version: int) -> None:
        """Record the version of a key that is set aside. A key with a new value is due at once.

        It counts as due since its last failure, so that it does not overtake keys that have waited longer.
        """
        if (retry := self.aside[place]).version != version:
            self.aside[place] = _Retry(0.0, retry.due_at - retry.backoff, version)

    def is_rejected(self, place: Place) -> bool:
        """Return whether a key is set aside because the store rejected its row."""
        return place in self.aside and self.aside[place].is_rejected

    def succeed(self, batch: Sequence[Place]) -> None:
        """Record that the store accepted a batch."""
        self._failures_left = max(self._failures_left, FAILURES_AFTER_SUCCESS_MAX)
        if batch[0] in self.aside:  # An outage may be over, so the next retry is twice as large.
            batches, size = self._batches, min(2 * len(batch), self._config.batch_max)
            while len(batches) > 1 and len(batches[-1]) + len(batches[-2]) <= size:
                batches.append([*batches.pop(), *batches.pop()])
        for place in batch:
            self.aside.pop(place, None)
            self._suspects.pop(place, None)

    def fail(self, batch: Sequence[Place], error: CacheError, now: float, version: int) -> bool:
        """Record a failed call, whose first key had `version`; return whether that sets a key aside."""
        hangs = isinstance(error, IndeterminateError)
        if len(batch) > 1:
            # Each further level of splitting would cost another timeout.
            size = 1 if hangs and batch[0] in self._suspects else math.ceil(len(batch) / SPLIT)
            self._suspects.update(dict.fromkeys(batch))
            self._push(batch, size)
            return False
        config, before = self._config, self.aside.get(batch[0])
        backoff = min(config.backoff_max, max(config.delay, 2 * before.backoff if before else 0.0))
        is_down = hangs or isinstance(error.__cause__, OSError)
        self.aside[batch[0]] = _Retry(backoff, now + backoff, version, is_rejected=not is_down)
        self._failures_left -= 1
        if is_down:
            self._rejected_count = 0
            self._failures_left = min(self._failures_left, FAILURES_AFTER_SUCCESS_MAX)
        elif before is None:
            self._rejected_count += 1
        return before is None

    def _push(self, places: Sequence[Place], size: int) -> None:
        self._batches += [places[at : at + size] for at in reversed(range(0, len(places), size))]
