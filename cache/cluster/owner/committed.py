"""Read committed: the owner holds back a response that shows a write until the backups have that write.

The owner applies a write before it replicates it. If the owner died in between, the caller would repeat the
write on the next owner, possibly after other writes. An earlier reader would have seen a value that never
existed. This applies to reads, and to conditional writes that change nothing, such as a rejected `add`.

A write that finds its key absent also waits for the key's eviction, its idle expiry, or the `touch` or
invalidation that expired it on a map with a store. A backup would otherwise keep the value after an
acknowledged removal. Reads do not wait for these, because they may miss such a key at any time.

The check must directly follow the read, because a write may be rolled back during an await. A handler that
returns a coroutine therefore calls `once_committed` itself.
"""

from __future__ import annotations

from collections.abc import Awaitable
from typing import get_args

from cache.cluster.loads.messages import BeginLoad
from cache.cluster.maps.messages import Execute, Get, GetEntry, GetMany, Modify, TimeToLive
from cache.cluster.owner.replies import Handler, ReplyOrAwaitable, ReplyOrFuture
from cache.cluster.replication.owned_reads import KeyPlace
from cache.cluster.replication.ownership import Unconfirmed, after
from cache.cluster.replication.service import ReplicationService
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.registry import Reply
from cache.errors import UnavailableError, WrongTypeError

Reading = Get | GetMany | GetEntry | TimeToLive | BeginLoad | Modify | Execute
"""Requests whose response shows the state of a key."""

Writing = Modify | Execute
"""Writes whose response may show that a key is absent."""


def read_committed(
    replication: ReplicationService, handlers: dict[type, Handler]
) -> dict[type, Handler]:
    """Return `handlers`, with those that read keys wrapped so that they wait for unconfirmed writes."""

    def wrap(handler: Handler) -> Handler:
        def handle(request: Reading, peer: Peer | None) -> ReplyOrAwaitable:
            try:
                response = handler(request, peer)
            except WrongTypeError:
                check_committed(replication, request)
                raise
            if not replication.unconfirmed or isinstance(response, Awaitable):
                return response
            return once_committed(replication, request, response)

        return handle

    return handlers | {kind: wrap(handlers[kind]) for kind in get_args(Reading)}


def once_committed(
    replication: ReplicationService, request: Reading, reply: Reply
) -> ReplyOrFuture:
    """Return `reply`, or a future of it if a key of `request` has an unconfirmed write."""
    writes = _unconfirmed(replication, request)
    return after(reply, *writes) if writes else reply


def check_committed(replication: ReplicationService, request: Reading) -> None:
    """Raise `UnavailableError`, which callers retry, if a key of `request` has an unconfirmed write."""
    if _unconfirmed(replication, request):
        raise UnavailableError("the last write of the key is not confirmed yet")


def places_of(request: Reading) -> list[KeyPlace]:
    """Return the partition and the encoded key of each entry that `request` reads."""
    if isinstance(request, GetMany):
        return list(zip(request.partitions, request.keys, strict=True))
    if isinstance(request, Execute):
        return [(request.partition, key) for key in (request.key, *request.others)]
    return [(request.partition, request.key)]


def _unconfirmed(replication: ReplicationService, request: Reading) -> list[Unconfirmed]:
    writes: list[Unconfirmed] = []
    for partition, key in places_of(request):
        ownership = replication.owned.get(partition)
        if not (ownership and ownership.pending):
            continue
        if write := ownership.last_write(request.map, key):
            writes.append(write)
        if isinstance(request, Writing):
            now = replication.clock.monotonic()
            if write := ownership.last_discard(request.map, key, now=now):
                writes.append(write)
    return writes
