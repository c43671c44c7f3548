"""Recognises pending requests that wait for a member which no longer owns their partitions. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from cache.cluster.ids import Address
from cache.cluster.maps.messages import Pipelined
from cache.cluster.partitions.table import Table
from cache.cluster.transport.messages import Traced
from cache.cluster.wire.encoding import decode_request
from cache.cluster.wire.registry import Internal


def is_misdirected(table: Table, to: Address, request: object) -> bool:
    """Return whether `table` names another owner than the member at `to` for a part of `request`."""
    owners = (table.owners[partition] for partition in _partitions_of(request))
    return any(owner is not None and table.addresses.get(owner) != to for owner in owners)


def _partitions_of(request: object) -> Sequence[int]:
    """Return the partitions whose owner `request` needs, by its field `partition` or `partitions`."""
    if isinstance(request, Pipelined | Traced):
        bodies = request.requests if isinstance(request, Pipelined) else [request.request]
        return [partition for body in bodies for partition in _partitions_of(decode_request(body))]
    if isinstance(request, Internal) or getattr(request, "backup", False):
        return ()
    if (partition := getattr(request, "partition", None)) is not None:
        return (partition,)
    return getattr(request, "partitions", ())
