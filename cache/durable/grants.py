"""The ownership of shards, and the plan by which every member derives the same owners. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec
from xxhash import xxh3_64_intdigest

from cache.durable.placement import Offer
from cache.durable.store import SHARD_COUNT


class Grant(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The ownership of one shard."""

    token: int
    member: str


NOBODY: Final = Grant(0, "")

Claim = tuple[int, int, Grant]
"""A shard, the token that the writer last saw for it, and its next grant."""


def plan(offers: Mapping[str, Offer]) -> list[str]:
    """Return the member that should own each shard. A join or a leave moves only that member's share.

    Source: rendezvous hashing (Thaler and Ravishankar, 1998). A member draws once for each unit of weight.
    """
    best = max(offer.rank for offer in offers.values())
    lots = [
        (f"{member} {number}".encode(), member)
        for member, offer in offers.items()
        if offer.rank == best
        for number in range(offer.weight)
    ]
    return [
        max((xxh3_64_intdigest(lot, shard), member) for lot, member in lots)[1]
        for shard in range(SHARD_COUNT)
    ]
