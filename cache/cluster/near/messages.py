"""The messages that fill and invalidate near caches. Pure."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from cache.cluster.wire.messages import SecondsRemaining, WireMessage, require_equal_lengths

NEAR_CHANGES_MAX: Final = 65_536
"""Maximum changes per reply. A journal keeps fewer."""

NEAR_ALL: Final = -1
"""A digest that stands for every key of the partition, in all maps."""


class GetNear(WireMessage, frozen=True, tag=90):
    """Read one key on its owner, for a near cache. The response is `NearValue`."""

    map: str
    partition: int
    key: bytes


class NearValue(WireMessage, frozen=True, tag=91):
    """The value (None if absent), seconds remaining or `NEVER`, and the position of the owner's journal."""

    value: bytes | None
    ttl: SecondsRemaining
    journal: int
    """Id of the journal. A member starts a new one after a restart, and after a time without readers."""
    sequence: int


class NearPoll(WireMessage, frozen=True, tag=92):
    """Long-polls for changes after `sequence`. The response is `NearChanges` within `wait` seconds."""

    journal: int
    sequence: int
    wait: SecondsRemaining


class NearChanges(WireMessage, frozen=True, tag=93):
    """All changes after the requested sequence number, up to `sequence`.

    Change i has the requested number + 1 + i. It concerns `digests[i]` in `partitions[i]`. A digest is the
    xxh3_64 of the key, seeded with that of the map's name, or `NEAR_ALL`.
    """

    journal: int
    sequence: int
    is_complete: bool
    """False if the changes were discarded or the poll named another journal. The reply then has none."""
    kept: SecondsRemaining
    """Seconds between the poll's arrival and this reply, by the owner's clock."""
    partitions: Annotated[list[int], msgspec.Meta(max_length=NEAR_CHANGES_MAX)]
    digests: list[int]

    def __post_init__(self) -> None:
        require_equal_lengths(self.partitions, self.digests)
