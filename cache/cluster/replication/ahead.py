"""Decides which members the owner of a new epoch compares before it accepts writes. Pure.

A member is *ahead* if it may have a write that the owner lacks. Unacknowledged writes count, too, because a
later merge could split one:

1. The owner changes the keys `x` and `y` together, and dies when only the second backup has the write.
2. The first backup is promoted, and writes `x`.
3. A repair fetches `y` from the second backup. That backup's `x` loses by version.

Every new epoch needs the comparison, even after what looks like a handover. The owner may have missed the
table of another owner that has died since, or rolled back writes that a backup has kept.
"""

from __future__ import annotations

from collections.abc import Sequence

from cache.cluster.ids import MemberId
from cache.cluster.partitions.table import Table
from cache.cluster.replication.merges import may_join_branches
from cache.cluster.replication.ownership import Ownership


def may_be_incomplete(partition: int, old: Table, new: Table) -> bool:
    """Return whether `new` may have promoted the partition's owner before its replica was filled.

    Any other member may then have the entries, although no table of the owner has listed it:

    1. A split heals. The merged table lists no backups, and a member of the other side is joining.
    2. The owner dies. Its former backups still have every acknowledged write.
    3. The joining member is promoted, and would restart the counters.

    If that member has missed the merged table, it may even be the owner in `old`, which is from its own side.
    """
    before, row = old.rows[partition], new.rows[partition]
    has_missed_join = row.owner in old.addresses and _skips_versions(old, new)
    may_have_joined = has_missed_join or row.owner in before.joining
    return row.lost > before.lost and may_have_joined and len(new.addresses) > 1


def may_have_lost_table(old: Table, new: Table) -> bool:
    """Return whether `new` is from another coordinator, which may lack the last table of the former one.

    The members that `new` lists may then lack acknowledged writes:

    1. The last table drops a member from a partition, and reaches only the owner that it names.
    2. That owner acknowledges a write, and dies or stalls before the next coordinator has its table.
    3. The next coordinator lists the dropped member again, as a backup or as the owner.

    The former coordinator need not count as dead. It may have announced its leave, and then stalled.
    """
    return old.id.version > 0 and old.id.coordinator != new.id.coordinator


def members_ahead(
    ownership: Ownership,
    old: Table,
    new: Table,
    *,
    former: Sequence[MemberId],
    has_lower_quorum: bool,
) -> list[MemberId]:
    """Return the members that may be ahead of the owner, whose epoch begins with `new`.

    Args:
        ownership: the owner's state before that epoch, or a new one if it did not own the partition.
        old: the owner's previous table.
        new: the table that it adopts.
        former: the live members that were recently dropped from the partition; see `FormerHolders`.
        has_lower_quorum: whether a backup may lack an acknowledged write.
    """
    before, row = old.rows[ownership.partition], new.rows[ownership.partition]
    if ownership.is_incomplete:
        return [one for one in new.addresses if one != row.owner]
    if before.owner == row.owner and ownership.serving and not row.replicas[1:]:
        # A merge leaves no backup. The owner does not wait for the entries of another side: they may be many.
        # The members that were already joining may be a side that an earlier merge has brought back.
        is_merge = bool(before.joining) and may_join_branches(old, new)
        known = before.replicas if is_merge else before.holders
        return [one for one in row.joining if one in known]
    ahead, may_have_missed_table = list(row.holders), _skips_versions(old, new)
    # A joining member that `old` does not list has no writes, unless a missed table has listed it.
    # With a lower quorum, it may also have writes that it confirmed before it was removed.
    if not may_have_missed_table and not has_lower_quorum:
        ahead = [one for one in ahead if one in row.replicas or one in before.holders]
    if may_have_missed_table or not ownership.settled or before.owner not in new.addresses:
        ahead += former
    return [one for one in dict.fromkeys(ahead) if one != row.owner]


def _skips_versions(old: Table, new: Table) -> bool:
    return new.id.version > old.id.version + 1
