"""Finds the values of read-through maps that a merge has made doubtful. Pure.

Versions order writes, but they cannot order a loaded row and a write that its loader never saw. The row may
be newer, because another program changed it. It may be older, because the write still waited in a queue.
The owner therefore invalidates such a key. The next read takes it from the queue or the store.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from cache.cluster.hlc import creation_timestamp
from cache.cluster.replication.differences import Key, Version
from cache.cluster.replication.entries import Entry, is_loaded
from cache.cluster.replication.ownership import Change
from cache.cluster.replication.replica import PartitionReplica
from cache.codec import untagged
from cache.features.stores.config import StoreConfig
from cache.store.policies import QUEUE


def stale_rows(
    replica: PartitionReplica,
    received: Sequence[Change],
    stores: Mapping[str, StoreConfig],
    *,
    is_restart: bool,
) -> dict[Key, Version]:
    """Return the keys to invalidate if `replica` merges `received`, each with its winning version.

    During a restart, one dump can bring an entry and its queue entry in separate messages. They would look
    like those of two replicas that have not met.
    """
    theirs = {(name, key): entry for name, key, entry in received}
    won = {place: entry for place, entry in theirs.items() if replica.prevails(*place, entry)}
    stale: dict[Key, Version] = {}
    for place in dict.fromkeys((name.removeprefix(QUEUE), key) for name, key in theirs):
        store, held = stores.get(place[0]), replica.entry(*place)
        if store is None or not store.read or (winner := won.get(place, held)) is None:
            continue
        if store.write is None and not is_loaded(winner):
            continue  # Only the map has this write.
        queue = (QUEUE + place[0], place[1])
        queued = won.get(queue, replica.entry(*queue))
        if queued is not None and queued.value is not None and queued.value[1:] == winner.value:
            continue  # The store will get this value.
        is_apart = queued is not None and (place in won) != (queue in won) and not is_restart
        loser = held if place in won else theirs.get(place)
        if _contradicts(winner, loser) or (is_apart and _may_hide(winner, is_held=winner is held)):
            stale[place] = winner.version
    return stale


def _contradicts(winner: Entry, loser: Entry | None) -> bool:
    """Return whether two versions have different values, and their order does not show the newer one."""
    if loser is None or winner.value is None or winner.hlc == loser.hlc:
        return False
    if loser.value is not None and untagged(loser.value) == untagged(winner.value):
        return False
    return is_loaded(winner) or creation_timestamp(*loser.version) > winner.hlc


def _may_hide(winner: Entry, *, is_held: bool) -> bool:
    """Return whether `winner` may hide a queued write that its replica has not seen.

    The owner's own tombstone counts, too. Its new version outdates a running load of the old row.
    """
    return is_held if winner.value is None else is_loaded(winner)
