"""Quorum reads: the owner fetches newer versions from its backups, and then reads its own replica.

The owner does this for single keys and batches alike, so the way in which a caller sends a read has no
effect on the quorum. A backup gets at most one query per read, and responds with versions instead of values.

The owner first queries only as many backups as the quorum needs. If one fails or is late, it queries the
others, too, and abandons the queries that are left when the quorum is met. A backup with an abandoned query
gets another one only if the quorum needs it. Such queries therefore do not pile up from read to read.
Reads that start together all query the same backup, so a burst can still fill a narrow link.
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
from cache.cluster.replication.merger import Merger
from cache.cluster.replication.messages import FetchKeyVersions, KeyVersions
from cache.cluster.replication.owned_reads import KeyPlace
from cache.cluster.replication.service import ReplicationService
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.registry import Reply
from cache.errors import CacheError, RemoteProtocolError, UnavailableError

BACKUP_TIMEOUT: Final = 2.0
"""Seconds that a backup has to report its versions. `Merger.fetch` has its own timeout."""

HEDGE_DELAY: Final = 0.1
"""Seconds without a response after which a read queries further backups."""

BackupVersions = Mapping[KeyPlace, Version | None]
"""The version of each key on one backup, or None if it has no entry."""


class Tally:
    """Counts the responses to one read, and chooses the backups to query. Pure.

    Args:
        backups: the backups of each key.
        needed: the number of backups that must respond for each key.
    """

    def __init__(self, backups: Mapping[KeyPlace, Sequence[Address]], needed: int) -> None:
        self.keys: dict[Address, list[KeyPlace]] = {}
        """The keys of each backup."""
        for place, addresses in backups.items():
            for address in addresses:
                self.keys.setdefault(address, []).append(place)
        self.missing = Counter(dict.fromkeys(backups, needed))
        """The number of responses that each key still needs. Subtraction removes the keys that reach 0."""
        self._unqueried = list(self.keys)
        self._pending: list[Address] = []

    def next_backups(self, abandoned: Counter[Address], *, is_late: bool) -> list[Address]:
        """Return the backups to query now, and count them as pending.

        This adds backups until the pending ones could complete the quorum, and prefers those with the fewest
        `abandoned` queries. If the read `is_late`, it also adds the backups without abandoned queries.
        """
        uncovered, chosen = self.missing.copy(), []
        for address in self._pending:
            uncovered -= Counter(self.keys[address])
        for address in sorted(self._unqueried, key=abandoned.__getitem__):
            wanted = self.missing if is_late and not abandoned[address] else uncovered
            if any(place in wanted for place in self.keys[address]):
                uncovered -= Counter(self.keys[address])
                self._unqueried.remove(address)
                chosen.append(address)
        self._pending += chosen
        return chosen

    def end(self, address: Address, *, has_responded: bool) -> None:
        """Record that the query of a pending backup has ended."""
        self._pending.remove(address)
        if has_responded:
            self.missing -= Counter(self.keys[address])


class QuorumReads:
    """Wraps the handlers of `Get` and `GetMany` so that they meet `read_quorum` first."""

    def __init__(self, replication: ReplicationService, merger: Merger) -> None:
        self._replication = replication
        self._merger = merger
        self._quorum = replication.config.read_quorum
        self._abandoned: Counter[Address] = Counter()
        """The number of each backup's pending queries that no read awaits."""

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
        places, table = places_of(message), self._replication.partitions.table
        responded = await self._query_backups(message.map, places)
        for address, versions in responded.items():
            await self._fetch_newer(message.map, address, versions)
        for partition, _ in places:
            self._replication.check_same_epoch(partition, table)
        response = handler(message, peer)
        if not isinstance(response, Awaitable):
            response = once_committed(self._replication, message, response)
        return await confirmed(response, None)

    async def _query_backups(
        self, map_name: str, places: Sequence[KeyPlace]
    ) -> dict[Address, BackupVersions]:
        """Wait until enough backups have responded for each key; return their versions.

        Raises:
            NoQuorumError: the table lists too few replicas.
            UnavailableError: too few replicas responded, or one is still being filled. The router retries.
            NotOwnerError: this member does not serve one of the partitions.
        """
        tally = Tally(self._backups_of(places), self._quorum - 1)
        queries: dict[Address, asyncio.Future[Reply]] = {}
        responded: dict[Address, BackupVersions] = {}
        is_late = False
        cause = "a backup has no address"  # The only way to miss the quorum without a failed query.
        try:
            while tally.missing:
                for address in tally.next_backups(self._abandoned, is_late=is_late):
                    queries[address] = self._query(map_name, address, tally.keys[address])
                if not queries:
                    [((partition, _), count)] = tally.missing.most_common(1)
                    raise UnavailableError(
                        f"{self._quorum - count} of read_quorum={self._quorum} replicas responded for"
                        f" partition {partition}: {cause}"
                    )
                done, _ = await asyncio.wait(
                    queries.values(), timeout=HEDGE_DELAY, return_when=asyncio.FIRST_COMPLETED
                )
                is_late |= not done
                for address in [address for address, query in queries.items() if query in done]:
                    try:
                        responded[address] = _versions_in(
                            queries.pop(address).result(), tally.keys[address]
                        )
                    except CacheError as error:
                        cause = str(error)
                    tally.end(address, has_responded=address in responded)
        finally:
            for address, query in queries.items():
                self._abandon(address, query)
        return responded

    def _backups_of(self, places: Sequence[KeyPlace]) -> dict[KeyPlace, list[Address]]:
        replication = self._replication
        backups: dict[KeyPlace, list[Address]] = {}
        for place in places:
            ownership = replication.serve(place[0])
            ownership.check_quorum("read_quorum", self._quorum)
            backups[place] = list(
                filter(None, map(replication.address_of, ownership.row.replicas[1:]))
            )
        return backups

    def _query(
        self, map_name: str, address: Address, places: Sequence[KeyPlace]
    ) -> asyncio.Future[Reply]:
        request = FetchKeyVersions(map_name, [one[0] for one in places], [one[1] for one in places])
        return self._replication.rpc.call(address, request, timeout=BACKUP_TIMEOUT)

    def _abandon(self, address: Address, query: asyncio.Future[Reply]) -> None:
        """Count a query as abandoned until it ends. It is not cancelled, because it occupies the link."""

        def end(_: object) -> None:
            mark_retrieved(query)
            self._abandoned -= Counter([address])  # Unlike `-= 1`, this removes an idle address.

        self._abandoned[address] += 1
        query.add_done_callback(end)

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
            await self._merger.fetch(self._replication.serve(partition), keys, address)


def _versions_in(reply: Reply, places: Sequence[KeyPlace]) -> BackupVersions:
    if not isinstance(reply, KeyVersions) or len(reply.versions) != len(places):
        raise RemoteProtocolError("a quorum read got an unexpected response")
    return dict(zip(places, reply.versions, strict=True))
