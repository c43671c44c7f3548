"""The operation that moves the keys of a Redis database, and the rule that refuses it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import cast

from cache.cluster.placement.budgets import DATABASES_SHARE
from cache.cluster.placement.table import Table
from cache.errors import ConfigError
from cache.store.addresses import (
    At,
    locate_in_cluster,
    partition_of,
)
from cache.store.changes import EntryChange, ItemsChange
from cache.store.member_rows import MemberRows
from cache.store.operation import Operation
from cache.store.rows import Rows


class Gather(Operation[None], frozen=True):
    """Stores keys of one database at their new addresses."""

    changes: list[EntryChange | ItemsChange]

    def others(self) -> Sequence[At]:
        return [(one.name, one.key, one.spot) for one in self.changes]

    def apply(self, rows: Rows, now: float) -> None:
        cast(MemberRows, rows).take(self.changes, now, is_copy=False)


def refusal_of(table: Table) -> ConfigError | None:
    """Return why the databases stay as they are, or None if each fits the members that will have it."""
    copies, wanted = min(table.replica_count, len(table.data_members)) or 1, Counter[str]()
    for entry in table.present.values():
        for name, size in entry.strays:
            home = partition_of(locate_in_cluster(name, b"")[2], len(table.assignments))
            wanted.update(dict.fromkeys(table.assignments[home].holders, size // copies))
    for member, entry in table.present.items():
        if wanted[member] > DATABASES_SHARE * entry.limit:
            needed = int(wanted[member] / DATABASES_SHARE * 1.1) >> 20
            return ConfigError(
                f"a Redis database now lies whole on each of its hosts, and the stored ones do not fit"
                f" {entry.address}; they are kept, so restart the members with"
                f" limits.memory_bytes_max={needed + 1}MiB or more"
            )
    return None
