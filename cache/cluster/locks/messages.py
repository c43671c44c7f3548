"""The messages that acquire, renew, release and check the lock of a key. Pure."""

from __future__ import annotations

from typing import Final

from cache.cluster.wire.messages import SecondsRemaining, WireMessage

POLL_SECONDS: Final = 2.0
"""Seconds of one long poll. The caller then repeats its request, which shows that it is alive."""


class AcquireLock(WireMessage, frozen=True, tag=130):
    """Acquire the lock of a key, or queue for it. The response is `LockTurn`.

    `attempt` identifies the acquisition. A retry with the same value continues that attempt.
    """

    map: str
    partition: int
    key: bytes
    attempt: bytes
    lease: SecondsRemaining
    wait: SecondsRemaining
    """Seconds that the caller will still wait. With 0 it is not queued."""
    waited: SecondsRemaining
    """Seconds since the caller's first request, which determine its position in the queue."""


class LockTurn(WireMessage, frozen=True, tag=131):
    """Reply to a lock request: one of the `LOCK_…` constants."""

    turn: int
    token: int
    """Fencing token of a lock that was just granted, or else 0."""
    kept: SecondsRemaining
    """Seconds between the request's arrival and the beginning of the lease, by the owner's clock."""


LOCK_FREE: Final = 0
"""The lock is free. Also the reply to a successful release."""
LOCK_HELD: Final = 1
"""The caller holds the lock. In reply to `CheckLock`, any caller holds it."""
LOCK_BUSY: Final = 2
"""Another caller holds the lock. A waiter repeats its request at once to keep its position."""
LOCK_FULL: Final = 3
"""The owner has too many waiters."""
LOCK_LOST: Final = 4
"""The attempt does not hold the lock. Nothing was changed."""


class RenewLock(WireMessage, frozen=True, tag=132):
    """Renew the lease of a lock. The response is `LockTurn`: `LOCK_HELD` or `LOCK_LOST`."""

    map: str
    partition: int
    key: bytes
    attempt: bytes
    lease: SecondsRemaining


class ReleaseLock(WireMessage, frozen=True, tag=133):
    """Release a lock or leave its queue. The response is `LockTurn`: `LOCK_FREE` or `LOCK_LOST`."""

    map: str
    partition: int
    key: bytes
    attempt: bytes


class CheckLock(WireMessage, frozen=True, tag=134):
    """Check whether the lock of a key is held. The response is `LockTurn`: `LOCK_HELD` or `LOCK_FREE`."""

    map: str
    partition: int
    key: bytes
