"""How many bytes each member may own, so that no holder of its partitions exceeds its limit. Pure.

Only owners evict. A backup that did would later be promoted without an entry that another still has.
Keys spread evenly, except those of a Redis database, which is one partition. So the holders of a large one
state its size in the table, and set that much aside.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final

from cache.cluster.ids import MemberId
from cache.cluster.placement.table import Table

STEPS: Final = 32
"""A size is stated in so many steps up to the limit, because each change takes a round."""

DATABASES_SHARE: Final = 7 / 8
"""The share of its limit that a member sets aside at most."""

Sizes = tuple[tuple[int, int], ...]
"""Partitions, each with the bytes of its databases."""


def budget_of(table: Table, member: MemberId) -> int | None:
    """Return the bytes that a member may own, or None if it owns no partition."""
    limits = {one: entry.limit for one, entry in table.present.items()}
    aside = _set_aside(table, limits)
    held = Counter(one for assignment in table.assignments for one in assignment.holders)
    room = dict(limits)
    for partition, size in aside.items():
        for holder in limits.keys() & table.assignments[partition].holders:
            room[holder] -= size
    owned = table.owned_by(member)
    holders = limits.keys() & {one for at in owned for one in table.assignments[at].holders}
    # Eviction knows no partitions, so each gets as much as the one with the least room.
    each = min((room[one] / held[one] for one in holders), default=0)
    return int(len(owned) * each + sum(aside.get(one, 0) for one in owned)) or None


def full_partitions(table: Table) -> frozenset[int]:
    """Return the partitions whose databases must not grow, because one of their holders is full."""
    aside = _set_aside(table, {one: entry.limit for one, entry in table.present.items()})
    return frozenset(at for at, size in _stated(table).items() if aside[at] < size)


def _stated(table: Table) -> dict[int, int]:
    sizes: dict[int, int] = {}
    for entry in table.present.values():
        for partition, size in entry.databases:
            if partition < len(table.assignments):
                sizes[partition] = max(size, sizes.get(partition, 0))
    return sizes


def _set_aside(table: Table, limits: Mapping[MemberId, int]) -> dict[int, int]:
    sizes = _stated(table)
    wanted: Counter[MemberId] = Counter()
    for partition, size in sizes.items():
        wanted.update(dict.fromkeys(table.assignments[partition].holders, size))
    fits = {one: DATABASES_SHARE * limits[one] / wanted[one] for one in limits if wanted[one]}
    return {
        at: int(size * min([1.0, *(fits.get(one, 1.0) for one in table.assignments[at].holders)]))
        for at, size in sizes.items()
    }


def sizes_to_state(stated: Sizes, measured: Mapping[int, int], limit: int) -> Sizes:
    """Return what a holder says of its databases. A size rises at once, and falls only by two steps."""
    step, earlier, sizes = max(1, limit // STEPS), dict(stated), []
    for partition, size in sorted(measured.items()):
        if 0 <= earlier.get(partition, -1) - size < 2 * step:
            sizes.append((partition, earlier[partition]))
        elif size >= step:
            sizes.append((partition, -(-size // step) * step))
    return tuple(sizes)
