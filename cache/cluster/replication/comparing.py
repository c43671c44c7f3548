"""Finds the differences between a local replica and the one on another member.

A comparison narrows them in three requests: the digests of whole partitions, the digests of their buckets,
and the versions of the keys in the buckets that differ. It changes neither replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final, NamedTuple

from cache.cluster.ids import Address
from cache.cluster.replication.differences import batches
from cache.cluster.replication.messages import (
    Buckets,
    Digests,
    FetchBuckets,
    FetchDigests,
    FetchVersions,
    KeyVersion,
    Versions,
)
from cache.cluster.replication.ownership import Ownership
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.service import ReplicationService
from cache.cluster.replication.transit import TRANSIT_MAX
from cache.cluster.wire.registry import Reply
from cache.errors import NotOwnerError, RemoteProtocolError

CALL_TIMEOUT: Final = 5.0
"""Seconds for one repair message; repairs are repeated, so this only bounds a wait."""

RETRY_INTERVAL: Final = 0.1
"""Seconds before a failed repair is repeated."""

DIGEST_BATCH: Final = 128
"""Partitions compared by one message."""


class Unequal(NamedTuple):
    """A remote replica whose digest differed from the local one."""

    ownership: Ownership
    is_empty: bool
    """Whether the replica was empty. If so, all that it has received since came from this owner."""


class Comparer:
    """Compares the replicas of this member with those of others. Its requests raise `CacheError`."""

    def __init__(self, replication: ReplicationService) -> None:
        self._replication = replication
        self._clock = replication.clock
        self._rpc = replication.rpc
        self._delayed_ttls = replication.delayed_ttls
        self._summing = asyncio.Lock()
        """Allows one sum of buckets per iteration of the event loop, because a sum reads every entry."""

    async def compare(
        self, address: Address, batch: Sequence[Ownership], *, timeout: float = CALL_TIMEOUT
    ) -> list[Unequal]:
        """Return the partitions of `batch` whose replica at `address` differs from the local one.

        The replica may have accepted a later epoch from a side of a split that has vanished since. No write
        may ever reveal that, so a rejection requests later epochs. The coordinator ignores the request if
        this member's table is merely outdated.
        """
        message = FetchDigests(
            partitions=[owned.partition for owned in batch], epochs=[owned.epoch for owned in batch]
        )
        table = self._replication.partitions.table
        try:
            response = await self._measure(address, message, timeout)
        except NotOwnerError:
            if self._replication.partitions.table is table:
                await self._replication.partitions.report_fenced(message.partitions)
            raise
        assert isinstance(response, Digests)
        theirs = {partition: (count, digest) for partition, count, digest in response.digests}
        found = [(owned, *theirs.get(owned.partition, (0, 0))) for owned in batch]
        return [
            Unequal(owned, count == 0)
            for owned, count, digest in found
            if (count, digest) != (owned.replica.entry_count, owned.replica.digest())
            or self._delayed_ttls.has(owned.partition, address)
        ]

    async def differing_buckets(
        self, partition: int, replica: PartitionReplica, address: Address
    ) -> list[list[int]]:
        """Return the buckets in which the replica at `address` differs, in batches for `versions`."""
        message = FetchBuckets(partition, (replica.entry_count, replica.digest()))
        response = await self._measure(address, message, CALL_TIMEOUT)
        assert isinstance(response, Buckets)
        if not response.digests:
            if message.equal_to == (replica.entry_count, replica.digest()):
                return []
            # A write has arrived here during the comparison, and the other replica may lack it.
            response = await self._measure(address, FetchBuckets(partition), CALL_TIMEOUT)
            assert isinstance(response, Buckets)
        async with self._summing:
            await asyncio.sleep(0)
            pairs = zip(replica.bucket_digests(), response.digests, strict=False)
        buckets = [bucket for bucket, (mine, theirs) in enumerate(pairs) if mine != theirs]
        return list(batches(buckets, max(replica.entry_count, response.entry_count)))

    async def versions(
        self, partition: int, buckets: list[int], address: Address
    ) -> list[KeyVersion]:
        """Return the versions of the keys in `buckets` of the replica at `address`."""
        message = FetchVersions(partition=partition, buckets=buckets)
        try:
            response = await self._rpc.call(address, message, timeout=CALL_TIMEOUT)
        except RemoteProtocolError:  # The reply would exceed a frame.
            if not (half := len(buckets) // 2):
                raise
            first = await self.versions(partition, buckets[:half], address)
            return first + await self.versions(partition, buckets[half:], address)
        assert isinstance(response, Versions)
        return response.versions

    async def watermarks(self, partition: int, address: Address) -> list[KeyVersion]:
        """Return the eviction watermarks of the replica at `address`, except those far in the future."""
        message = FetchVersions(partition, [], watermarks=True)
        response = await self._rpc.call(address, message, timeout=CALL_TIMEOUT)
        assert isinstance(response, Versions)
        hlc, wall = self._replication.hlc, self._clock.wall()
        return [one for one in response.versions if hlc.observe(one.hlc, wall)]

    async def _measure(
        self, address: Address, message: FetchDigests | FetchBuckets, timeout: float
    ) -> Reply:
        """Send a small request, and record its round-trip time."""
        round_trips, requested_at = self._replication.round_trips, self._clock.monotonic()
        is_first = not round_trips.to(address)
        response = await self._rpc.call(address, message, timeout=timeout)
        round_trips.note(address, requested_at, self._clock.monotonic())
        if is_first and round_trips.to(address) > TRANSIT_MAX:  # It may have included a stall.
            return await self._measure(address, message, timeout)
        return response
