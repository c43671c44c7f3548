"""Finds the values of read-through maps that a merge has made doubtful. Pure.

Versions order writes, but they cannot order a loaded row and a write that its loader never saw. The row may
be newer, because another program changed it. It may be older, because the write still waited in a queue.
The owner therefore invalidates such a key. The next read takes it from the queue or the store.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from cache.cluster.config.maps import QUEUE
from cache.cluster.config.stores import StoreConfig
from cache.cluster.hlc import creation_timestamp
from cache.cluster.replication.differences import Key, Version
from cache.cluster.replication.entries import Entry, is_loaded
from cache.cluster.replication.ownership import Change
from cache.cluster.replication.replica import PartitionReplica
from cache.codec import untagged


def stale_rows(
    replica: PartitionReplica, received: Sequence[Change], stores: Mapping[str, StoreConfig]
) -> dict[Key, Version]:
    """Return the keys to invalidate if `replica` merges `received`, each with its winning version."""
    theirs = {(name, key): entry for name, key, entry in received}

    def merged(place: Key) -> Entry | None:
        wins = place in theirs and replica.prevails(*place, theirs[place])
        return theirs[place] if wins else replica.entry(*place)

    stale: dict[Key, Version] = {}
    for place in dict.fromkeys((name.removeprefix(QUEUE), key) for name, key in theirs):
        name, key = place
        store, held, winner = stores.get(name), replica.entry(name, key), merged(place)
        if store is None or not store.read or held is None or winner is None:
            continue
        if store.write is None and not is_loaded(winner):
            continue  # Only the map has this write.
        queue = (QUEUE + name, key)
        write = merged(queue)
        if write is not None and write.value is not None and write.value[1:] == winner.value:
            continue  # The store will get this value.
        loser = theirs.get(place) if winner is held else held
        if _contradicts(winner, loser) or (
            winner is held and _hides(held, write, known=replica.entry(*queue))
        ):
            stale[place] = winner.version
    return stale


def _contradicts(winner: Entry, loser: Entry | None) -> bool:
    """Return whether two versions have different values, and their order does not show the newer one."""
    if loser is None or winner.value is None or winner.hlc == loser.hlc:
        return False
    if loser.value is not None and untagged(loser.value) == untagged(winner.value):
        return False
    return is_loaded(winner) or creation_timestamp(*loser.version) > winner.hlc


def _hides(held: Entry, write: Entry | None, *, known: Entry | None) -> bool:
    """Return whether `held` wins over a queue entry, although its side knew only the earlier entry `known`.

    A tombstone counts, too. Its new version outdates a running load, which may have read the old row.
    """
    if write is None or (known is not None and known.version >= write.version):
        return False
    if held.value is not None and not is_loaded(held):
        return False
    return held.hlc > write.hlc or (held.version > write.version and write.value is not None)
