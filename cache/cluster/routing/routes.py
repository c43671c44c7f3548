"""The address of each partition's owner, and the members that receive its writes. Pure."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from cache.cluster.ids import Address, MemberId
from cache.cluster.partitions.table import Row, Table


@dataclass(frozen=True, slots=True, eq=False)
class Route:
    """The route to all keys that the same members hold. Compared by identity, for fast lookups."""

    address: Address
    """The address of the owner."""
    holders: tuple[MemberId, ...]
    """The members that receive writes of the keys, the owner first."""


def routes_of(
    table: Table, me: MemberId, address_of: Callable[[MemberId], Address | None]
) -> list[Route | None]:
    """Return the route of each partition. Partitions with the same holders share one route.

    The route is None if the owner is this member, unknown or unreachable.
    """
    routes: dict[tuple[MemberId, ...], Route] = {}
    of_row: dict[Row, Route | None] = dict.fromkeys(table.rows)
    for row in of_row:
        address = None if row.owner is None or row.owner == me else address_of(row.owner)
        if address is None:
            continue
        holders = row.holders if row.joining else row.replicas
        if holders not in routes:
            routes[holders] = Route(address, holders)
        of_row[row] = routes[holders]
    return list(map(of_row.__getitem__, table.rows))
