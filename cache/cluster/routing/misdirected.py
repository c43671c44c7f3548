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
    Modification,
    Modify,
    Pipelined,
    Set,
    SetMany,
    TimeToLive,
)
from cache.cluster.near.messages import GetNear
from cache.cluster.owner.builtin import INCREMENTS
from cache.cluster.partitions.table import Table
from cache.cluster.queries.messages import ScanEntries
from cache.cluster.topics.messages import AppendMessage
from cache.cluster.transport.messages import Traced
from cache.cluster.wire.encoding import decode_request

_ON_ONE_PARTITION = (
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
    """Return whether `table` names another owner than the member at `to` for a part of `request`.

    A write that may return a large value never counts, because the next owner may have discarded it.
    """
    parts = _parts_of(request)
    if any(map(_may_lose_result, parts)):
        return False
    owners = (table.owners[partition] for part in parts for partition in _partitions_of(part))
    return any(owner is not None and table.addresses.get(owner) != to for owner in owners)


def _partitions_of(request: object) -> Sequence[int]:
    """Return the partitions whose owner `request` needs."""
    if isinstance(request, Get | GetMany) and request.backup:
        return ()
    if isinstance(request, _ON_ONE_PARTITION):
        return (request.partition,)
    if isinstance(request, _ON_PARTITIONS):
        return request.partitions
    return ()


def _parts_of(request: object) -> list[object]:
    if isinstance(request, Pipelined | Traced):
        bodies = request.requests if isinstance(request, Pipelined) else [request.request]
        return [part for body in bodies for part in _parts_of(decode_request(body))]
    return [request]


def _may_lose_result(request: object) -> bool:
    if isinstance(request, Execute):
        return request.function not in INCREMENTS
    return isinstance(request, Modify) and request.name == Modification.POP
