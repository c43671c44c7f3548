"""Plans the calls of a write-behind store, so that a row that it refuses holds back no others. Pure.

A failed call does not say whether the store is down or one row is bad. So its keys are retried later in
smaller batches, after all keys that have not failed. A key that fails alone is *set aside*: it stays in the
queue, and is retried alone.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from cache.cluster.config.stores import StoreConfig

Place = tuple[int, bytes]
"""(partition, key)."""

SPLIT: Final = 4
"""Parts into which a failed batch is split: one bad row of 256 is alone after four failures."""


class _Retry(NamedTuple):
    batch_max: int
    """Keys of the next call; 0 if the key is set aside."""
    backoff: float
    due_at: float


class Retries:
    """The keys of one map whose last call of the store failed."""

    def __init__(self, config: StoreConfig) -> None:
        self._config = config
        self.failed: dict[Place, _Retry] = {}

    @property
    def aside_count(self) -> int:
        """Keys that are set aside."""
        return sum(not retry.batch_max for retry in self.failed.values())

    def plan(self, waiting: Sequence[Place], now: float) -> Iterator[list[Place]]:
        """Yield the batches that are due, largest first; forget keys that no longer wait."""
        failed = self.failed = {one: self.failed[one] for one in waiting if one in self.failed}
        by_size = {self._config.batch_max: [one for one in waiting if one not in failed]}
        for place in sorted(failed, key=lambda one: failed[one].due_at):
            if failed[place].due_at <= now:
                by_size.setdefault(failed[place].batch_max, []).append(place)
        for size, places in sorted(by_size.items(), reverse=True):
            step = max(size, 1)
            for start in range(0, len(places), step):
                yield places[start : start + step]

    def succeed(self, batch: Sequence[Place]) -> None:
        """Record that the store took a batch."""
        for place in batch:
            self.failed.pop(place, None)

    def fail(self, batch: Sequence[Place], now: float) -> bool:
        """Record that a call failed; return whether that sets a key aside."""
        config, before = self._config, self.failed.get(batch[0])
        backoff = min(config.backoff_max, config.delay if before is None else 2 * before.backoff)
        size = 0 if len(batch) == 1 else max(1, len(batch) // SPLIT)
        self.failed.update(dict.fromkeys(batch, _Retry(size, backoff, now + backoff)))
        return not size and (before is None or before.batch_max > 0)
