"""The ownership of shards, and the plan by which every member derives the same owners. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum
from typing import Annotated, Final

import msgspec
from xxhash import xxh3_64_intdigest

from cache.cluster.ids import Address
from cache.durable.store import SHARD_COUNT

WEIGHT_MAX: Final = 100


class Grant(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The ownership of one shard."""

    token: int
    member: str


NOBODY: Final = Grant(0, "")

Claim = tuple[int, int, Grant]
"""A shard, the token that the writer last saw for it, and its next grant."""


class Rank(IntEnum):
    """The fitness of a member to own shards. The members of the highest rank share all of them."""

    LEAVING = 0
    CALLER = 1
    WORKER = 2


class Offer(msgspec.Struct, frozen=True, array_like=True):
    """The state that a living member publishes."""

    address: Address
    rank: Rank
    weight: Annotated[int, msgspec.Meta(ge=1, le=WEIGHT_MAX)] = 1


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
