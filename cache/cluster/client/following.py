"""Chooses a client's partition table from its own and those that members send. Pure.

Tables form a tree (`partitions/table.py`). A client may query a member that lags behind, or is on the other
side of a split. The client stays on its own branch of the tree as long as any member does.
"""

from __future__ import annotations

from collections.abc import Sequence

from cache.cluster.partitions.table import Table


def follow(mine: Table, sent: Sequence[Table]) -> Table:
    """Return the table that the client should use.

    Args:
        mine: the client's current table.
        sent: the tables of all reachable members; fewer suffice if one descends from `mine`.
    """
    newest = mine
    for table in sent:
        if table.descends_from(newest.id):
            newest = table
    if newest is not mine or any(mine.descends_from(table.id) for table in sent):
        return newest
    # No member is on this branch: the cluster was restarted, or this is the other side of a split.
    by_id = {table.id: table for table in sent}
    counts = {table_id: sum(t.id == table_id for t in sent) for table_id in by_id}
    best = max(by_id, key=lambda table_id: (counts[table_id], table_id), default=mine.id)
    return by_id.get(best, mine)
