"""Quorum reads: the owner reads several replicas, and the latest version wins."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final

from cache.cluster.ids import Address
from cache.cluster.maps.messages import Get, Value
from cache.cluster.owner.committed import once_committed
from cache.cluster.owner.replies import confirmed
from cache.cluster.partitions.table import Row
from cache.cluster.replication.messages import Entries, FetchEntries
from cache.cluster.replication.repair import Repair
from cache.cluster.replication.service import ReplicationService
from cache.cluster.wire.registry import Reply
from cache.errors import (
    CacheError,
    ConnectionLostError,
    NoQuorumError,
    OverloadedError,
    UnavailableError,
)

READ_TIMEOUT: Final = 2.0
"""Timeout of the first request to each backup, in seconds. `Repair.fetch` has its own timeout."""


async def read_quorum(replication: ReplicationService, repair: Repair, message: Get) -> Reply:
    """Read `read_quorum` replicas of a key that this member owns.

    Raises:
        NoQuorumError: too few replicas responded.
        OverloadedError, ConnectionLostError: the link to a backup is full, or ended during the read. That is
            no evidence against the backup, so the router retries.
        UnavailableError: a replica that the quorum needs is still being filled, so the router retries.
        NotOwnerError: this member does not serve the partition, or stopped during the read.
    """
    row = replication.serve(message.partition).row
    needed = replication.config.read_quorum - 1
    replies = await _read_backups(replication, row, message)
    responses = {address: one for address, one in replies.items() if isinstance(one, Entries)}
    if len(responses) < needed:
        for reply in replies.values():
            if isinstance(reply, (OverloadedError, ConnectionLostError)):
                raise reply
        if len(row.replicas) <= needed < len(row.holders):
            raise UnavailableError(
                f"partition {message.partition} is still being copied to reach read_quorum={needed + 1}"
            )
        raise NoQuorumError(
            f"{len(responses) + 1} of read_quorum={needed + 1} replicas responded for partition "
            f"{message.partition}"
        )
    for address, response in responses.items():
        ownership = replication.serve(message.partition)
        held = ownership.replica.entry(message.map, message.key)
        if any(held is None or (one.hlc, one.origin) > held.version for one in response.entries):
            # The entry must come with all its operation records. A retry would otherwise run again.
            await repair.fetch(ownership, [(message.map, message.key)], address)
    replica, now = replication.serve(message.partition).replica, replication.clock.monotonic()
    reply = Value(value=replica.get(message.map, message.key, now))
    return await confirmed(once_committed(replication, message, reply), None)


async def _read_backups(
    replication: ReplicationService, row: Row, message: Get
) -> Mapping[Address, object]:
    """Return the reply or the error of each backup.

    The read waits for every backup, because unawaited queries would fill the link of a slow one.
    """
    request = FetchEntries(partition=message.partition, keys=[(message.map, message.key)])
    calls = {
        address: replication.rpc.call(address, request, timeout=READ_TIMEOUT)
        for holder in row.replicas[1:]
        if (address := replication.address_of(holder)) is not None
    }
    replies = await asyncio.gather(*calls.values(), return_exceptions=True)
    for reply in replies:
        if isinstance(reply, BaseException) and not isinstance(reply, CacheError):
            raise reply
    return dict(zip(calls, replies, strict=True))
