"""Recognises pending requests that wait for a member which no longer owns their partitions. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from cache.cluster.ids import Address
from cache.cluster.loads.messages import BeginLoad, EndLoad, RenewLoad
from cache.cluster.locks.messages import AcquireLock, CheckLock, ReleaseLock, RenewLock
from cache.cluster.maps.messages import (
    ClearEntries,
    CountEntries,
    DeleteMany,
    Execute,
    Get,
    GetEntry,
    GetMany,
    InvalidateTags,
    Modify,
    Pipelined,
    Set,
    SetMany,
    TimeToLive,
)
from cache.cluster.near.messages import GetNear
from cache.cluster.partitions.table import Table
from cache.cluster.queries.messages import ScanEntries
from cache.cluster.topics.messages import AppendMessage
from cache.cluster.transport.messages import Traced
from cache.cluster.wire.encoding import decode_request

_ON_ONE_KEY = (
    *(Get, GetEntry, GetNear, TimeToLive, Set, Modify, Execute, AppendMessage),
    *(BeginLoad, RenewLoad, EndLoad, AcquireLock, RenewLock, ReleaseLock, CheckLock),
)
_ON_PARTITIONS = (
    GetMany,
    SetMany,
    DeleteMany,
    ClearEntries,
    InvalidateTags,
    CountEntries,
    ScanEntries,
)


def is_misdirected(table: Table, to: Address, request: object) -> bool:
    """Return whether `table` names another owner than the member at `to` for a part of `request`."""
    owners = (table.owners[partition] for partition in _partitions_of(request))
    return any(owner is not None and table.addresses.get(owner) != to for owner in owners)


def _partitions_of(request: object) -> Sequence[int]:
    """Return the partitions whose owner `request` needs."""
    if isinstance(request, Get | GetMany) and request.backup:
        return ()
    if isinstance(request, _ON_ONE_KEY):
        return (request.partition,)
    if isinstance(request, _ON_PARTITIONS):
        return request.partitions
    if isinstance(request, Pipelined | Traced):
        bodies = request.requests if isinstance(request, Pipelined) else [request.request]
        return [one for body in bodies for one in _partitions_of(decode_request(body))]
    return ()
