"""Decides what becomes of the rows that the sides of a split have written. Pure.

A key that one side has written gets that write, and a key that both have written is dropped. A sweep of a map
counts against every key that the other side has written there. What a log no longer shows is dropped, too.
"""

from __future__ import annotations

from collections.abc import Collection

from cache.cluster.placement.table import Healing
from cache.store.changes import ENTRY, RECORD, SWEEP, Change, Mark, mark_of


def merge(
    healing: Healing, theirs: list[Change], own: Collection[Mark] | None, held: Collection[Mark]
) -> tuple[list[Change], list[Mark]]:
    """Return the changes to take, and the entries to drop before.

    Args:
        healing: the other side.
        theirs: the rows that it has written.
        own: the rows that this side has written, or None if they are unknown.
        held: the rows that this side has.
    """
    written = set(own) if own is not None and healing.since else None
    own_sweeps = {mark[1] for mark in written or () if mark[0] == SWEEP}
    sweeps = {mark[1] for mark in map(mark_of, theirs) if mark[0] == SWEEP}
    doubtful = held if written is None or healing.is_blank else written
    taken, dropped = (
        list[Change](),
        [mark for mark in doubtful if mark[0] == ENTRY and mark[1] in sweeps],
    )
    for change in theirs:
        mark = mark_of(change)
        is_contested = written is None or mark in written
        if mark[0] == ENTRY and (is_contested or mark[1] in own_sweeps):
            dropped.append(mark)
        elif not is_contested or (mark[0] == RECORD and healing.since and mark not in held):
            taken.append(change)  # A queued write is never dropped for nothing.
    return taken, dropped
