"""Limits how far the acknowledged writes of a lower write quorum run ahead of the slowest backup.

The owner keeps such a write in memory until every holder has it, and no caller waits for it. Nothing else
would slow the writers while a backup hangs.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final

from cache.cluster.config.limits import LimitsConfig
from cache.cluster.replication.ownership import PendingWrite

WRITE_BYTES: Final = 1024
"""Approximate memory of one pending write, without its keys and values."""


class LagLimit:
    """One member's writes that do not wait for all holders, from the oldest one that a holder still lacks."""

    def __init__(self, limits: LimitsConfig) -> None:
        self._bytes_max = min(limits.send_buffer_bytes_max, limits.memory_bytes_max or math.inf)
        self._writes: deque[tuple[PendingWrite, int]] = deque()
        """Each write with its size in bytes, oldest first."""
        self._size_bytes = 0

    def try_count(self, write: PendingWrite) -> bool:
        """Count a new write and return True. At the limit, return False: it must wait for all holders."""
        self.trim()
        if self._size_bytes >= self._bytes_max:
            return False
        size = WRITE_BYTES
        for (_, key, entry), before in zip(write.changes, write.before, strict=True):
            size += len(key) + len(entry.value or b"")
            if before is not None:
                size += len(before.value or b"")
        self._writes.append((write, size))
        self._size_bytes += size
        return True

    def trim(self) -> None:
        """Discard the oldest writes that every holder has."""
        writes = self._writes
        while writes and not writes[0][0].waiting:
            self._size_bytes -= writes.popleft()[1]
