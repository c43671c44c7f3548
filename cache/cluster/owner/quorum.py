"""Quorum reads: the owner reads several replicas, and the latest version wins."""

from __future__ import annotations

import asyncio
from typing import Final

from cache.cluster.ids import Address
from cache.cluster.maps.messages import Get, Value
from cache.cluster.owner.committed import once_committed
from cache.cluster.owner.replies import confirmed
from cache.cluster.partitions.table import Row
from cache.cluster.replication.messages import Entries, FetchEntries
from cache.cluster.replication.service import ReplicationService
from cache.cluster.wire.registry import Reply
from cache.errors import CacheError, NoQuorumError, OverloadedError

READ_TIMEOUT: Final = 2.0
"""Seconds that the backups have to respond."""


async def read_quorum(replication: ReplicationService, message: Get) -> Reply:
    """Read `read_quorum` replicas of a key that this member owns.

    Raises:
        NoQuorumError: too few replicas responded.
        OverloadedError: too many requests to a backup are pending. The router retries.
        NotOwnerError: this member does not serve the partition, or stopped during the read.
    """
    ownership = replication.serve(message.partition)
    responses = await _read_backups(replication, ownership.row, message)
    records = [record for response in responses for record in response.entries]
    ownership = replication.serve(message.partition)
    replica, now = ownership.replica, replication.clock.monotonic()
    held = replica.entry(message.map, message.key)
    newer = [one for one in records if held is None or (one.hlc, one.origin) > held.version]
    for name, key, entry in replication.screened(replica, newer, now):
        replica.apply(name, key, entry)
    reply = Value(value=replica.get(message.map, message.key, now))
    return await confirmed(once_committed(replication, message, reply), None)


async def _read_backups(replication: ReplicationService, row: Row, message: Get) -> list[Entries]:
    """Query all backups, and return the first responses that complete the quorum."""
    quorum = replication.config.read_quorum
    request = FetchEntries(partition=message.partition, keys=[(message.map, message.key)])

    async def query(address: Address) -> Reply | CacheError:
        try:
            return await replication.rpc.call(address, request, timeout=READ_TIMEOUT)
        except CacheError as error:
            return error

    addresses = filter(None, map(replication.address_of, row.replicas[1:]))
    queries = [asyncio.ensure_future(query(address)) for address in addresses]
    responses: list[Entries] = []
    overloaded: OverloadedError | None = None
    try:
        for arrival in asyncio.as_completed(queries):
            reply = await arrival
            if isinstance(reply, Entries):
                responses.append(reply)
                if len(responses) + 1 == quorum:
                    return responses
            elif isinstance(reply, OverloadedError):
                overloaded = reply
    finally:
        for one in queries:
            one.cancel()
    raise overloaded or NoQuorumError(
        f"{len(responses) + 1} of read_quorum={quorum} replicas responded for partition {message.partition}"
    )
