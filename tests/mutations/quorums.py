"""Planted mutations of writes below all copies, of clocks that are wrong, and of who is struck for what."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import OWNERSHIP, SENDING, SERVICE, Mutation

REPAIR: Final = "cluster/replication/repair.py"
STRUCTURES: Final = "cluster/maps/owner.py"
AGREED: Final = "cluster/agreed_time.py"
TIMEKEEPING: Final = "cluster/timekeeping.py"

QUORUMS: Final = "tests/integration/cluster/test_quorum.py"
OWNERSHIP_TESTS: Final = "tests/unit/cluster/replication/test_ownership.py"
SENT: Final = "tests/unit/cluster/replication/test_sending.py"
AGREED_TESTS: Final = "tests/unit/cluster/test_agreed_time.py"
CLOCKS: Final = "tests/integration/cluster/test_clocks.py"

QUORUM_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "write quorums: a copy that was left out answers for a silent owner",
        STRUCTURES,
        "        if is_backup and self._backups_read:",
        "        if is_backup:",
        QUORUMS,
    ),
    Mutation(
        "write quorums: whoever takes over serves at once",
        SERVICE,
        "            ownership.settled = False  # A quorum",
        "            ownership.settled = True  # A quorum",
        QUORUMS,
    ),
    Mutation(
        "write quorums: whoever takes over asks no copy that was struck",
        REPAIR,
        "dict.fromkeys(ownership.row.holders[1:])",
        "dict.fromkeys(ownership.row.replicas[1:])",
        QUORUMS,
    ),
    Mutation(
        "write quorums: a copy that cannot be asked holds a partition up for ever",
        REPAIR,
        "            if self._clock.monotonic() >= give_up_at:\n",
        "            if False:\n",
        QUORUMS,
    ),
    Mutation(
        "write quorums: whoever takes over fills new copies before it serves",
        REPAIR,
        "        unequal = {one.ownership: None for one in found if not one.is_empty}\n",
        "        for one in found:\n"
        "            await self._synchronize(one, address)\n"
        "        unequal = {one.ownership: None for one in found if not one.is_empty}\n",
        QUORUMS,
    ),
    Mutation(
        "write quorums: a copy that is being made counts",
        OWNERSHIP,
        "        if self.needed is not None and holder in self.ownership.row.replicas:\n",
        "        if self.needed is not None:\n",
        OWNERSHIP_TESTS,
    ),
    Mutation(
        "write quorums: a write that nobody is left to confirm waits for ever",
        OWNERSHIP,
        "        elif not self.waiting:\n            self.fail(",
        "        elif False:\n            self.fail(",
        OWNERSHIP_TESTS,
    ),
    Mutation(
        "strikes: a copy is struck for refusing what is malformed",
        SENDING,
        "        if isinstance(error, UNSENDABLE) or ",
        "        if ",
        SENT,
    ),
    Mutation(
        "strikes: a copy is struck for having too much to do",
        SENDING,
        "        if not isinstance(error, OverloadedError):\n            self._report_unreachable(holder)\n",
        "        self._report_unreachable(holder)\n",
        SENT,
    ),
    Mutation(
        "clocks: versions follow the wall clock of the machine",
        AGREED,
        "        return self.monotonic() + self._offset\n",
        "        return self._own.wall()\n",
        AGREED_TESTS,
    ),
    Mutation(
        "clocks: one that is wrong is gone by",
        AGREED,
        "self._own.wall() - wrong_by - self.monotonic()",
        "self._own.wall() - self.monotonic()",
        AGREED_TESTS,
    ),
    Mutation(
        "clocks: the coordinator's is always right",
        AGREED,
        "        return median if 2 * agreeing > len(members) else before\n",
        "        return before\n",
        AGREED_TESTS,
    ),
    Mutation(
        "clocks: whoever is left alone goes by its own",
        TIMEKEEPING,
        "        if len(live) > 1 or not self._has_had_company:\n",
        "        if True:\n",
        CLOCKS,
    ),
)
