"""The entries of the journal and the heartbeats of processes, with the rules for judging both. Pure."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from cache.durable.grants import NOBODY, Claim, Grant
from cache.durable.placement import Offer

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


class Heartbeat(msgspec.Struct, frozen=True):
    """The contents of a living process's file."""

    offer: Offer
    count: int


class Silences:
    """Finds the members whose heartbeat has stopped for `ttl` seconds."""

    def __init__(self, ttl: float) -> None:
        self._ttl = ttl
        self._seen: dict[str, tuple[int, float]] = {}
        """The last count of each member, and the seconds since it changed."""

    def responsive(self, beats: Mapping[str, Heartbeat], elapsed: float) -> dict[str, Offer]:
        """Return the members whose heartbeat is recent, `elapsed` seconds after the last call."""
        before, self._seen = self._seen, {}
        for member, beat in beats.items():
            count, silence = before.get(member, (-1, 0.0))
            self._seen[member] = beat.count, (silence + elapsed if count == beat.count else 0.0)
        return {name: beat.offer for name, beat in beats.items() if self._seen[name][1] < self._ttl}
