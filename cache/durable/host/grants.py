"""The entries of the journal, and the rules by which every process derives the same owners. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum
from typing import Final

import msgspec
from xxhash import xxh3_64_intdigest

from cache.cluster.ids import Address
from cache.durable.store import SHARD_COUNT


class Grant(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The ownership of one shard."""

    token: int
    member: str


NOBODY: Final = Grant(0, "")

Claim = tuple[int, int, Grant]
"""A shard, the token that the writer last saw for it, and its next grant."""

EncodedWrite = tuple[int, int, msgspec.Raw]
"""A `ShardWrite` whose changes only the shard's next owner decodes."""


class JournalEntry(msgspec.Struct, array_like=True, gc=False):
    """One append to the journal. An entry without claims and writes is a receipt for earlier ones."""

    writer: str
    number: int
    flushed_count: int
    """Number of entries in this file that the writer has flushed and read."""
    flushed_checksum: int
    """Checksum of those entries. A reader that computes another one has a damaged file."""
    claims: list[Claim] = []
    writes: list[EncodedWrite] = []
    is_end: bool = False


def judge(entry: JournalEntry, grants: dict[int, Grant]) -> list[int]:
    """Apply an entry's claims; return the shards whose tokens are outdated. Then none of its writes counts.

    Of two claims that saw the same token, the first in the file wins. A token can be above the known one
    only in a salvaged journal that lost a claim, and there it counts.
    """
    for shard, seen, grant in entry.claims:
        if seen >= grants.get(shard, NOBODY).token:
            grants[shard] = grant
    return [shard for shard, token, _ in entry.writes if token < grants.get(shard, NOBODY).token]


class Rank(IntEnum):
    """The fitness of a member to own shards. The members of the highest rank share all of them."""

    LEAVING = 0
    CALLER = 1
    WORKER = 2


class Heartbeat(msgspec.Struct, frozen=True):
    """The state that a living process publishes."""

    address: Address
    rank: Rank
    count: int


def plan(ranks: Mapping[str, Rank]) -> list[str]:
    """Return the member that should own each shard. A join or a leave moves only that member's share.

    Source: rendezvous hashing (Thaler and Ravishankar, 1998).
    """
    best = max(ranks.values())
    fit = sorted(member for member, rank in ranks.items() if rank == best)
    return [
        max((xxh3_64_intdigest(member.encode(), shard), member) for member in fit)[1]
        for shard in range(SHARD_COUNT)
    ]


class Silences:
    """Finds the members whose heartbeat has stopped for `ttl` seconds."""

    def __init__(self, ttl: float) -> None:
        self._ttl = ttl
        self._seen: dict[str, tuple[int, float]] = {}
        """The last count of each member, and the seconds since it changed."""

    def responsive(self, beats: Mapping[str, Heartbeat], elapsed: float) -> dict[str, Heartbeat]:
        """Return the members that are not silent, `elapsed` seconds after the last call."""
        before, self._seen = self._seen, {}
        for member, beat in beats.items():
            count, silence = before.get(member, (-1, 0.0))
            self._seen[member] = beat.count, (silence + elapsed if count == beat.count else 0.0)
        return {member: beat for member, beat in beats.items() if self._seen[member][1] < self._ttl}
