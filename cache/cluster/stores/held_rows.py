"""Keeps an owner that may have been replaced from storing a write which its caller retries elsewhere.

A store keeps no operation records, so an increment could count twice:

1. The owner is cut off during the increment. It drops its last backup, and stores the sum.
2. The backup is promoted. It loads that sum, and runs the caller's retry.

An owner that loses its last backup therefore fails its unconfirmed writes, and *holds* their rows. The
writes stay applied, but no background task stores them. The key's next request ends the hold, because it
comes from this side of the split. That is usually the caller's retry.
"""

from __future__ import annotations

import math
from typing import Final

from cache.cluster.config.maps import INTENTS, QUEUE
from cache.cluster.replication.differences import Key
from cache.cluster.replication.ownership import Ownership, PendingWrite
from cache.cluster.replication.service import ReplicationService
from cache.cluster.stores.intents import INTENT_LIFETIME
from cache.errors import IndeterminateError

HOLD_SECONDS: Final = INTENT_LIFETIME
"""Maximum seconds of a hold. An intent has expired by then, and a queued write goes to the store."""


class HeldRows:
    """The keys of one member whose writes wait for a request, before they may reach a store."""

    def __init__(self, replication: ReplicationService) -> None:
        self._now = replication.clock.monotonic
        self._until: dict[Key, float] = {}
        replication.on_left_alone = self._hold

    def _hold(self, ownership: Ownership) -> None:
        now = self._now()
        for key in [key for key, until in self._until.items() if until <= now]:
            del self._until[key]
        for write in ownership.writes():
            if keys := _unstored_keys(write):
                self._until.update(dict.fromkeys(keys, now + HOLD_SECONDS))
                if write.error is None:
                    write.time_out(IndeterminateError("the owner lost its backup during the write"))

    def is_held(self, map_name: str, key: bytes) -> bool:
        """Return whether background tasks must not store a key yet."""
        return self._now() < self._until.get((map_name, key), -math.inf)

    def release(self, map_name: str, key: bytes) -> None:
        """End the hold of a key, if it has one."""
        if self._until:
            self._until.pop((map_name, key), None)


def _unstored_keys(write: PendingWrite) -> list[Key]:
    """Return the keys that an unconfirmed write has queued for a store, or has given an intent."""
    return [
        (name.removeprefix(QUEUE).removeprefix(INTENTS), key)
        for name, key, entry in write.changes
        if not (write.is_over or write.merging)
        if entry.value is not None and name.startswith((QUEUE, INTENTS))
    ]
