"""Quorum reads: the owner fetches newer versions from its backups, and then reads its own replica.

The owner does this for single keys and batches alike, so the way in which a caller sends a read has no
effect on the quorum. Each backup gets one request per read, and responds with versions instead of values.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Mapping, Sequence
from functools import partial
from typing import Final

from cache.cluster.ids import Address
from cache.cluster.maps.messages import Get, GetMany
from cache.cluster.owner.committed import once_committed, places_of
from cache.cluster.owner.replies import Handler, ReplyOrAwaitable, confirmed
from cache.cluster.replication.differences import Key
from cache.cluster.replication.messages import FetchKeyVersions, KeyVersions
from cache.cluster.replication.repair import Repair
from cache.cluster.replication.service import ReplicationService
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.registry import Reply
from cache.errors import CacheError, RemoteProtocolError, UnavailableError

BACKUP_TIMEOUT: Final = 2.0
"""Seconds that a backup has to report its versions. `Repair.fetch` has its own timeout."""

Place = tuple[int, bytes]
"""A partition and an encoded key."""

BackupVersions = Mapping[Place, tuple[int, int] | None]
"""The version of each key on one backup, or None if it has no entry."""


class QuorumReads:
    """Wraps the handlers of `Get` and `GetMany` so that they meet `read_quorum` first."""

    def __init__(self, replication: ReplicationService, repair: Repair) -> None:
        self._replication = replication
        self._repair = repair
        self._quorum = replication.config.read_quorum

    def wrap(self, handlers: dict[type, Handler]) -> None:
        """Wrap the handlers in place, if `read_quorum` is above 1."""
        if self._quorum > 1:
            for kind in (Get, GetMany):
                handlers[kind] = partial(self._handle, handlers[kind])

    def _handle(
        self, handler: Handler, message: Get | GetMany, peer: Peer | None
    ) -> ReplyOrAwaitable:
        return handler(message, peer) if message.backup else self._read(handler, message, peer)

    async def _read(self, handler: Handler, message: Get | GetMany, peer: Peer | None) -> Reply:
        responded = await self._query_backups(message.map, places_of(message))
        for address, versions in responded.items():
            await self._fetch_newer(message.map, address, versions)
        response = handler(message, peer)
        if not isinstance(response, Awaitable):
            response = once_committed(self._replication, message, response)
        return await confirmed(response, None)

    async def _query_backups(
        self, map_name: str, places: Sequence[Place]
    ) -> dict[Address, BackupVersions]:
        """Return the versions of each backup that has responded.

        The read waits for every backup, because unawaited queries would fill the link of a slow one.

        Raises:
            NoQuorumError: the table lists too few replicas.
            UnavailableError: too few replicas responded, or one is still being filled. The router retries.
            NotOwnerError: this member does not serve one of the partitions.
        """
        by_backup = self._group_by_backup(places)
        replies = await asyncio.gather(*(self._query(map_name, *one) for one in by_backup.items()))
        responded = {
            address: reply
            for address, reply in zip(by_backup, replies, strict=True)
            if not isinstance(reply, CacheError)
        }
        backups = Counter(place for versions in responded.values() for place in versions)
        for place in places:
            if (count := backups[place] + 1) < self._quorum:
                cause = next((one for one in replies if isinstance(one, CacheError)), None)
                raise UnavailableError(
                    f"{count} of read_quorum={self._quorum} replicas responded for partition"
                    f" {place[0]}: {cause or 'a backup has no address'}"
                )
        return responded

    def _group_by_backup(self, places: Sequence[Place]) -> dict[Address, list[Place]]:
        replication = self._replication
        by_backup: dict[Address, list[Place]] = {}
        for place in places:
            ownership = replication.serve(place[0])
            ownership.check_quorum("read_quorum", self._quorum)
            for holder in ownership.row.replicas[1:]:
                if (address := replication.address_of(holder)) is not None:
                    by_backup.setdefault(address, []).append(place)
        return by_backup

    async def _query(
        self, map_name: str, address: Address, places: Sequence[Place]
    ) -> BackupVersions | CacheError:
        request = FetchKeyVersions(map_name, [one[0] for one in places], [one[1] for one in places])
        try:
            reply = await self._replication.rpc.call(address, request, timeout=BACKUP_TIMEOUT)
        except CacheError as error:
            return error
        if not isinstance(reply, KeyVersions) or len(reply.versions) != len(places):
            return RemoteProtocolError(f"{address} sent an unexpected response to a quorum read")
        return dict(zip(places, reply.versions, strict=True))

    async def _fetch_newer(self, map_name: str, address: Address, versions: BackupVersions) -> None:
        """Fetch the entries that are newer on a backup.

        Each entry must come with all its operation records, because a retry would otherwise run again.
        """
        newer: dict[int, list[Key]] = {}
        for (partition, key), version in versions.items():
            entry = self._replication.serve(partition).replica.entry(map_name, key)
            if version is not None and (entry is None or version > entry.version):
                newer.setdefault(partition, []).append((map_name, key))
        for partition, keys in newer.items():
            await self._repair.fetch(self._replication.serve(partition), keys, address)
