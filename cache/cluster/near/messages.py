"""The request with which a near cache learns what has changed."""

from __future__ import annotations

from cache.cluster.placement.messages import Partition
from cache.cluster.wire.messages import WireMessage

Progress = tuple[int, int, int]
"""The epoch of a partition's owner, and the position of its log."""


class Verify(WireMessage, frozen=True, tag=85):
    """Requests the keys of a map that have changed in some partitions. The response is `Verified`."""

    map: str
    since: dict[Partition, Progress | None]


class Verified(WireMessage, frozen=True, tag=86):
    """For each partition that the member serves: its progress now, and whether `changed` has all its keys."""

    partitions: dict[Partition, tuple[Progress, bool]]
    changed: list[bytes]
