"""Quorum reads: the owner fetches newer versions from its backups, and then reads its own replica.

The owner does this for single keys and batches alike, so the way in which a caller sends a read has no
effect on the quorum. A backup gets one request per read, and responds with versions instead of values.
The read continues as soon as enough backups have responded.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Mapping, Sequence
from functools import partial
from typing import Final

from cache.asyncio_cleanup import mark_retrieved
from cache.cluster.ids import Address
from cache.cluster.maps.messages import Get, GetMany
from cache.cluster.owner.committed import once_committed, places_of
from cache.cluster.owner.replies import Handler, ReplyOrAwaitable, confirmed
from cache.cluster.replication.differences import Key, Version
from cache.cluster.replication.messages import FetchKeyVersions, KeyVersions
from cache.cluster.replication.owned_reads import KeyPlace
from cache.cluster.replication.repair import Repair
from cache.cluster.replication.service import ReplicationService
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.registry import Reply
from cache.errors import CacheError, RemoteProtocolError, UnavailableError

BACKUP_TIMEOUT: Final = 2.0
"""Seconds that a backup has to report its versions. `Repair.fetch` has its own timeout."""

SPARE_QUERIES_SHARE: Final = 1 / 16
"""Share of `in_flight_max` that queries may take on the link to a backup that the quorum does not need."""

BackupVersions = Mapping[KeyPlace, Version | None]
"""The version of each key on one backup, or None if it has no entry."""


class QuorumReads:
    """Wraps the handlers of `Get` and `GetMany` so that they meet `read_quorum` first."""

    def __init__(self, replication: ReplicationService, repair: Repair) -> None:
        self._replication = replication
        self._repair = repair
        self._quorum = replication.config.read_quorum
        self._spare_queries_max = SPARE_QUERIES_SHARE * replication.config.limits.in_flight_max
        self._pending: Counter[Address] = Counter()
        """The number of queries that each backup has yet to answer."""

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
        self, map_name: str, places: Sequence[KeyPlace]
    ) -> dict[Address, BackupVersions]:
        """Wait until enough backups have responded for each key; return their versions.

        The remaining queries keep running, so that `_pending` shows how slow their backups are.

        Raises:
            NoQuorumError: the table lists too few replicas.
            UnavailableError: too few replicas responded, or one is still being filled. The router retries.
            NotOwnerError: this member does not serve one of the partitions.
        """
        by_backup = self._group_by_backup(places)
        queries = {
            address: self._query(map_name, address, queried)
            for address, queried in by_backup.items()
        }
        # Counts the responses that each key still needs. Subtraction removes the keys that reach 0.
        missing = Counter(dict.fromkeys(places, self._quorum - 1))
        responded: dict[Address, BackupVersions] = {}
        cause = "a backup has no address"
        while missing and queries:
            await asyncio.wait(queries.values(), return_when=asyncio.FIRST_COMPLETED)
            for address in [address for address, query in queries.items() if query.done()]:
                try:
                    responded[address] = _versions_in(
                        queries.pop(address).result(), by_backup[address]
                    )
                except CacheError as error:
                    cause = str(error)
                else:
                    missing -= Counter(responded[address].keys())
        if missing:
            [((partition, _), count)] = missing.most_common(1)
            raise UnavailableError(
                f"{self._quorum - count} of read_quorum={self._quorum} replicas responded for"
                f" partition {partition}: {cause}"
            )
        return responded

    def _group_by_backup(self, places: Sequence[KeyPlace]) -> dict[Address, list[KeyPlace]]:
        """Return the keys to query on each backup.

        A backup with many pending queries gets another one only if the quorum needs it. Queries that no
        read awaits would otherwise fill the link to a slow backup, and keep writes out.
        """
        replication, pending = self._replication, self._pending
        by_backup: dict[Address, list[KeyPlace]] = {}
        for place in places:
            ownership = replication.serve(place[0])
            ownership.check_quorum("read_quorum", self._quorum)
            backups = filter(None, map(replication.address_of, ownership.row.replicas[1:]))
            for rank, address in enumerate(sorted(backups, key=pending.__getitem__), 1):
                if rank < self._quorum or pending[address] < self._spare_queries_max:
                    by_backup.setdefault(address, []).append(place)
        return by_backup

    def _query(
        self, map_name: str, address: Address, places: Sequence[KeyPlace]
    ) -> asyncio.Future[Reply]:
        def end(query: asyncio.Future[Reply]) -> None:
            mark_retrieved(query)
            self._pending -= Counter([address])  # Unlike `-= 1`, this removes an idle address.

        request = FetchKeyVersions(map_name, [one[0] for one in places], [one[1] for one in places])
        query = self._replication.rpc.call(address, request, timeout=BACKUP_TIMEOUT)
        self._pending[address] += 1
        query.add_done_callback(end)
        return query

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


def _versions_in(reply: Reply, places: Sequence[KeyPlace]) -> BackupVersions:
    if not isinstance(reply, KeyVersions) or len(reply.versions) != len(places):
        raise RemoteProtocolError("a quorum read got an unexpected response")
    return dict(zip(places, reply.versions, strict=True))
