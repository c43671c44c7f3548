"""Planted mutations of dumps: what the last members leave, and how the next ones load it."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation

SERVICE: Final = "cluster/dumps/service.py"
RULES: Final = "cluster/dumps/rules.py"
RULES_TESTS: Final = "tests/unit/cluster/dumps/test_rules.py"


def _restart(name: str) -> str:
    return f"tests/integration/cluster/test_dumps.py::{name}"


DUMP_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "dumps: members serve while others load",
        RULES,
        "    if any(one.is_loading for one in members):\n",
        "    if False:\n",
        RULES_TESTS,
    ),
    Mutation(
        "dumps: one that the cluster outlived counts",
        RULES,
        "        return lived + self.before if lived < lifetime else lifetime\n",
        "        return lived + self.before\n",
        RULES_TESTS,
    ),
    Mutation(
        "dumps: who joins during the load is a complete copy",
        "cluster/node.py",
        "                services.partitions.found()\n",
        "                pass\n",
        _restart("test_workers_that_start_at_once_miss_nothing"),
    ),
    Mutation(
        "dumps: one that was read goes at once",
        SERVICE,
        "        self._read.append((self._clock.monotonic(), path, dump.file))\n",
        "        self._remove(path, dump.file)\n",
        _restart("test_a_member_that_ends_before_it_serves_loses_nothing"),
    ),
    Mutation(
        "dumps: writes are acknowledged after theirs was written",
        SERVICE,
        "        self._replication.retire()\n",
        "",
        _restart("test_no_write_is_acknowledged_that_is_not_in_the_dump"),
    ),
    Mutation(
        "dumps: a member without data opens for all",
        SERVICE,
        "if one.id != local and one.holds_data]",
        "if one.id != local]",
        _restart("test_hosts_wait_for_each_other_beside_a_member_without_data"),
    ),
)
