"""The messages with which an owner lets one caller at a time load an absent key. Pure."""

from __future__ import annotations

from enum import IntEnum
from typing import Final

from cache.cluster.wire.messages import NEVER, SecondsRemaining, VersionPart, WireMessage


class BeginLoad(WireMessage, frozen=True, tag=85):
    """Read a key that, if absent, only one caller in the cluster may load. The response is `LoadTurn`.

    `token` identifies the attempt. A retry with the same token continues that attempt.
    """

    map: str
    partition: int
    key: bytes
    token: bytes
    min_ttl: SecondsRemaining
    """A value with fewer seconds left counts as absent."""
    tags: list[str]
    """Tags of the value to be loaded, as far as they are known in advance."""
    ttl: SecondsRemaining = NEVER
    """Time to live of a row from the map's store, unless the store specifies one."""
    polls: bool = True
    """Whether the owner may delay its response while another caller loads."""
    needs_new_load: bool = False
    """Whether the result of another caller's running load is too old. The response is then `LOAD_TOO_OLD`."""


class LoadTurn(WireMessage, frozen=True, tag=86):
    """Reply with the caller's next step: one of the `LOAD_…` constants, and its data."""

    turn: int
    value: bytes
    """The value, for `LOAD_FAILED` the loader's error, or for `LOAD_BUSY` the lease's `RenewLoad.marks`."""
    epoch: int = 0
    """For `LOAD_YOURS`, the partition's epoch in which the lease was granted."""
    replaces: tuple[int, int] | None = None
    """For `LOAD_YOURS`, the size and the hash of the live value that the load is to replace, if any."""
    granted_at: VersionPart = 0
    """For `LOAD_YOURS` of a reload, a timestamp. The load is to replace every earlier value of the key."""


LOAD_PRESENT: Final = 0
"""The reply contains the value."""
LOAD_YOURS: Final = 1
"""The caller loads the value, renews the lease while it loads, and finishes with `EndLoad`."""
LOAD_BUSY: Final = 2
"""Another caller is loading. Repeat the request."""
LOAD_FAILED: Final = 3
"""The other caller's loader failed."""
LOAD_LOST: Final = 4
"""The lease that the caller held or awaited has ended without a value. Repeat the request."""
LOAD_TOO_OLD: Final = 5
"""The load that may have begun before the call has ended. Repeat the request, and accept any later load."""
LOAD_PASSED: Final = 6
"""The reply contains another caller's value, which was not to be stored."""


class RenewLoad(WireMessage, frozen=True, tag=87):
    """Renew a load's lease. The response is `LoadTurn`: `LOAD_YOURS`, or `LOAD_BUSY` if the lease is lost."""

    map: str
    partition: int
    key: bytes
    token: bytes
    marks: bytes = b""
    """Identifies the loads that this load waits for, see `cache.waits`."""


class EndLoad(WireMessage, frozen=True, tag=88):
    """Finish a load. The response is `Done`, even if a concurrent write kept the value from being stored.

    The response is `LOAD_BUSY` if the caller must reload: the lease was granted in another epoch, or it ended
    although the key has an old value.
    """

    map: str
    partition: int
    key: bytes
    token: bytes
    outcome: int
    """A `LoadOutcome`. The field is an integer, because a later release may know more."""
    value: bytes
    """The value, or for `LoadOutcome.ERROR` the error."""
    ttl: SecondsRemaining
    epoch: int = 0
    """The epoch from `LoadTurn`."""
    replaces: tuple[int, int] | None = None
    """The size and the hash from `LoadTurn`."""
    granted_at: VersionPart = 0
    """The timestamp from `LoadTurn`."""


class LoadOutcome(IntEnum):
    """The ways in which a load ends."""

    STORE = 0
    PASS = 1
    """Pass the value to the waiters without storing it."""
    ERROR = 2
    NOTHING = 3
    """The load was abandoned, so a waiter may take over."""
