"""The interface between a campaign and its load."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from cache.cluster.placement.table import map_seed, partition_of
from cache.codec import encode_key
from cache.testing.members import MemberHandle


class Clients(Protocol):
    """Clients of a cluster that record their results and check them."""

    def aim(self, targets: Callable[[], list[MemberHandle]]) -> None:
        """Restrict the clients to the members that `targets` returns."""
        ...

    async def run(self) -> None:
        """Let the clients work until `stop`."""
        ...

    def stop(self) -> None:
        """Stop each client after its current operation."""
        ...

    def keys(self) -> list[str]:
        """Return every key that never expires."""
        ...

    def partition_of(self, key: str, partition_count: int) -> int:
        """Return the partition of a key, to find the keys that were lost with a partition."""
        ...

    async def check(self) -> list[str]:
        """Read the final state once faults are over; return the violations."""
        ...

    def counts(self) -> dict[str, int]:
        """Return the number of operations by outcome."""
        ...


def place_of(map_name: str, key: str, partition_count: int) -> int:
    """Return the partition of a map's key."""
    return partition_of(encode_key(key), map_seed(map_name), partition_count)
