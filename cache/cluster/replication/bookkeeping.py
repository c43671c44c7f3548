"""Bookkeeping for one map in one replica, for policies that need more than a time to live. Pure.

* *Size*: the number of live entries and the memory of all entries, if the policy limits them.
* *Uses*: the last read or write of each entry, for `max_idle` and LRU eviction. Only the owner tracks uses.
  A promoted backup counts every entry as just used, because it cannot know which ones were read. An entry
  therefore never expires early, but may stay up to `max_idle` longer for each change of owner.
* *Pending*: the live keys in order of arrival, if the map is a write-behind queue or holds intents.

Any thread may record a read by adding the key to a dictionary. `settle` assigns the time later.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterable
from typing import Final

from cache.cluster.replication.expiry import ExpiryWheel
from cache.store.policies import Rules

REFERENCES_FACTOR: Final = 3
REFERENCES_MIN: Final = 64
"""The wheel is rebuilt above `REFERENCES_FACTOR` references per entry plus `REFERENCES_MIN`."""


class MapBookkeeping:
    """Tracks live entries, bytes and last uses of one map in one replica."""

    __slots__ = (
        "_fresh",
        "_is_idle_bounded",
        "_read",
        "_spared",
        "_used",
        "_wheel",
        "live",
        "pending",
        "rules",
        "size_bytes",
    )

    def __init__(self, rules: Rules) -> None:
        self.rules = rules
        self.live = 0
        """Live entries."""
        self.size_bytes = 0
        """Memory of all entries. Tombstones count, except in a map with `pending`."""
        self.pending: dict[bytes, None] | None = {} if rules.is_queue or rules.is_intents else None
        """Live keys of a queue, oldest first."""
        self._is_idle_bounded = rules.max_idle < math.inf
        self._read: dict[bytes, None] = {}
        """Keys read since the last `settle`. Some may have been removed."""
        self._fresh: dict[bytes, None] = {}
        """Keys written since the last `settle`."""
        self._used: dict[bytes, float] = {}
        """The last use of each entry, if the map has a `max_idle`."""
        self._spared: dict[bytes, None] = {}
        """Keys that were read since eviction last considered them."""
        self._wheel = ExpiryWheel()
        """One reference to each key of `_used`; stale ones are skipped."""

    # -- entries -----------------------------------------------------------------------------

    def written(self, key: bytes, size: int, *, was_live: bool) -> None:
        """Record a new live entry. `size` is the change of the map's memory in bytes."""
        self.size_bytes += size
        self.live += not was_live
        if self._is_idle_bounded:
            self._fresh[key] = None
        if self.pending is not None:
            self.pending.pop(key, None)
            self.pending[key] = None

    def ended(self, key: bytes, size: int, *, was_live: bool) -> None:
        """Record that a key now has a tombstone or no entry."""
        self.size_bytes += size
        self.live -= was_live
        self._fresh.pop(key, None)
        self._used.pop(key, None)
        self._spared.pop(key, None)
        if self.pending is not None:
            self.pending.pop(key, None)

    # -- uses --------------------------------------------------------------------------------

    def use(self, key: bytes, now: float) -> bool:
        """Record a read of a live entry, or return False if it has been idle too long. Thread-safe."""
        if self.is_idle(key, now):
            return False
        self._read[key] = None
        return True

    def is_idle(self, key: bytes, now: float) -> bool:
        """Return whether nobody used an entry for `max_idle`."""
        used_at = self._used.get(key, math.inf)
        is_due = now - used_at >= self.rules.max_idle
        return is_due and key not in self._read and key not in self._fresh

    def settle(self, now: float, live: Container[bytes]) -> int:
        """Assign the time `now` to all uses since the last call; return their number.

        `live` contains the keys of live entries.
        """
        read = [key for key in list(self._read) if key in live]
        self._read.clear()
        if self.rules.lru:
            self._spared.update(dict.fromkeys(read))
        if self._is_idle_bounded:
            for key in (*read, *self._fresh):
                if key not in self._used:
                    self._wheel.add("", key, now + self.rules.max_idle)
                self._used[key] = now
            if self._wheel.count > REFERENCES_FACTOR * len(self._used) + REFERENCES_MIN:
                self._rebuild_wheel()
        count = len(read) + len(self._fresh)
        self._fresh.clear()
        return count

    def _rebuild_wheel(self) -> None:
        self._wheel = ExpiryWheel()
        for key, used_at in self._used.items():
            self._wheel.add("", key, used_at + self.rules.max_idle)

    def take_over(self, live: Iterable[bytes], now: float) -> None:
        """Count every entry as used now, because another owner may have served reads."""
        if self._is_idle_bounded:
            self._used = dict.fromkeys(live, now)
            self._rebuild_wheel()

    def demote(self) -> None:
        """Discard all uses, because another member owns the partition."""
        self._read.clear()
        self._fresh.clear()
        if self._used:
            self._used.clear()
            self._wheel = ExpiryWheel()

    def idle(self, now: float, limit: int) -> list[bytes]:
        """Return keys that nobody used for `max_idle`, checking at most `limit` keys."""
        ended = []
        for _, key in self._wheel.due(now, limit):
            if self.is_idle(key, now):
                ended.append(key)
                del self._used[key]
            elif key in self._used:
                used_at = max(self._used[key], now - self.rules.max_idle)
                self._wheel.add("", key, used_at + self.rules.max_idle)
        return ended

    def spare(self, key: bytes) -> bool:
        """Return whether a key was read since the last call for it, and reset that mark."""
        if key in self._read:
            del self._read[key]
            self._spared.pop(key, None)
            return True
        return self._spared.pop(key, self) is None
