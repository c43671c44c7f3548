"""Planted mutations of reads from a sibling's shared memory."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation
from tests.mutations.faults import drop, instead, never, skip

SHARED: Final = "tests/integration/cluster/test_shared_reads.py"

SHARED_READ_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "shared reads: keep the cell of a changed entry",
        "RecentReads.discard",
        skip("withdraw"),
        "siblings campaign",
    ),
    Mutation(
        "shared reads: keep the cells of a partition that has moved",
        "RecentReads.stop_serving",
        never("cells"),
        f"{SHARED}::test_the_cells_of_a_replaced_owner_never_return",
    ),
    Mutation(
        "shared reads: publish an unconfirmed write",
        "SharedOwner._publish",
        drop("pending"),
        f"{SHARED}::test_an_unconfirmed_write_is_not_published",
    ),
    Mutation(
        "shared reads: read the cells of a killed owner",
        "CellReader.read",
        drop("MUTEX"),
        f"{SHARED}::test_the_cells_of_a_killed_owner_end_at_once",
    ),
    Mutation(
        "shared reads: read the cells of a paused owner",
        "CellReader.read",
        drop("now TERM_BITS"),
        f"{SHARED}::test_the_cells_of_a_replaced_owner_never_return",
    ),
    Mutation(
        "shared reads: let a forked child write to its parent's memory",
        "Node._forked",
        instead("detach", "self._services.map_owner.shared.extend(0.0)"),
        "tests/integration/cluster/test_shared_processes.py",
    ),
)
