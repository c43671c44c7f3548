"""The log of recent changes to one map on one owner. Pure.

Unlike the journal of near caches, the log has keys, kinds and values. It exists while the map has listeners.
"""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import Final, NamedTuple

from cache.cluster.replication.entries import EVICTED, EXPIRED, Entry

EVENT_BEGINS: Final = 0
"""Marks that this member starts serving a partition. The key is the id of the former owner, if any."""
EVENT_CREATED: Final = 1
EVENT_UPDATED: Final = 2
EVENT_REMOVED: Final = 3
EVENT_EXPIRED: Final = 4
EVENT_EVICTED: Final = 5
EVENT_INVALIDATED: Final = 6

COUNT_MAX: Final = 4096
BYTES_MAX: Final = 8 * 1024 * 1024
"""Maximum size of one log."""


class LoggedChange(NamedTuple):
    """One change. `value` is the new value, or the last value of an entry that is gone."""

    kind: int
    key: bytes
    value: bytes | None
    timestamp: int


class EventLog:
    """Changes, numbered from 1. A full log discards the oldest.

    Args:
        number: distinguishes this log from others of the same member.
        owned: how many partitions the member serves already. The log lacks their earlier changes.
    """

    def __init__(self, number: int, owned: int) -> None:
        self.number = number
        self.owned_at_start = owned
        self.sequence = 0
        self._changes: deque[LoggedChange] = deque()
        self._bytes = 0

    def add(self, change: LoggedChange) -> None:
        """Append a change."""
        self._changes.append(change)
        self.sequence += 1
        self._bytes += _size(change)
        while len(self._changes) > COUNT_MAX or (
            self._bytes > BYTES_MAX and len(self._changes) > 1
        ):
            self._bytes -= _size(self._changes.popleft())

    def since(self, sequence: int) -> tuple[int, list[LoggedChange]]:
        """Return how many changes after `sequence` were discarded, and the remaining ones."""
        count = max(0, self.sequence - sequence)
        known = min(count, len(self._changes))
        return count - known, list(islice(self._changes, len(self._changes) - known, None))


def _size(change: LoggedChange) -> int:
    return len(change.key) + len(change.value or b"") + 100


def changes_of(
    key: bytes,
    before: Entry | None,
    after: Entry | None,
    cause: int,
    *,
    now: float,
    invalidating: bool,
) -> list[LoggedChange]:
    """Return the events for a change of an entry: none, one, or an expiry followed by a creation."""
    changes: list[LoggedChange] = []
    held = before is not None and before.value is not None
    if held and before is not None and (cause == EXPIRED or now >= before.expires_at):
        changes.append(LoggedChange(EVENT_EXPIRED, key, before.value, before.hlc))
        held = False
    is_live = after is not None and after.value is not None and now < after.expires_at
    if is_live and after is not None:
        if not held:
            changes.append(LoggedChange(EVENT_CREATED, key, after.value, after.hlc))
        elif before is None or before.version != after.version:
            changes.append(LoggedChange(EVENT_UPDATED, key, after.value, after.hlc))
    elif held and before is not None:
        kind = EVENT_INVALIDATED if invalidating else EVENT_REMOVED
        kind = EVENT_EVICTED if cause == EVICTED else kind
        timestamp = before.hlc if after is None else after.hlc
        changes.append(LoggedChange(kind, key, before.value, timestamp))
    return changes
