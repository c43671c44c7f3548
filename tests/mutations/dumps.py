"""Planted mutations of dumps, which the last members write and the next members load."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation
from tests.mutations.faults import (
    after,
    always,
    assign,
    instead,
    returns,
    skip,
)
from tests.mutations.writes import COUNTERS

ROUND_TEST: Final = (
    "tests/unit/cluster/dumps/test_start.py::test_a_round_ends_in_the_first_phase_that_applies"
)
RELOADS: Final = "tests/integration/cluster/test_reloads.py"
RULES_TESTS: Final = "tests/unit/cluster/dumps/test_rules.py"
GUARD_TESTS: Final = "tests/unit/cluster/dumps/test_counters.py"


def _restart(name: str) -> str:
    return f"tests/integration/cluster/test_dumps.py::{name}"


DUMP_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "dumps: a backup's dump replaces its owner's",
        "recovered",
        instead(
            "dumps",
            "found = {n for one in members.values() for s in one.shares for n in s.dumps}",
            at=(1, 2),
        ),
        ROUND_TEST,
    ),
    Mutation(
        "dumps: members serve while others load",
        "Start._next",
        instead("next", "return next((p for applies, p in rules[1:] if applies), Phase.COMPLETE)"),
        ROUND_TEST,
    ),
    Mutation(
        "dumps: a long load times out despite its progress",
        "Patience.extended",
        returns("deadline"),
        f"{RELOADS}::test_no_host_serves_while_a_long_load_makes_progress",
    ),
    Mutation(
        "dumps: a long load ignores the loss of a partition",
        "Dumps._send_found",
        always("loss_count"),
        f"{RELOADS}::test_a_dump_is_loaded_again_if_a_partition_is_lost_during_its_load",
    ),
    Mutation(
        "dumps: one that the cluster outlived counts",
        "DeleteHistory.reach",
        always("lifetime"),
        f"{RULES_TESTS}::test_a_cluster_that_began_with_nothing_forgot_nothing_until_deletes_expire",
    ),
    Mutation(
        "dumps: one that was read goes at once",
        "DumpFolder.keep",
        instead("append", "self._remove(dump.path, dump.file)"),
        _restart("test_a_member_that_ends_before_it_serves_loses_nothing"),
    ),
    Mutation(
        "dumps: writes are acknowledged after theirs was written",
        "Dumps.write",
        skip("retire"),
        _restart("test_no_write_is_acknowledged_that_is_not_in_the_dump"),
    ),
    Mutation(
        "dumps: an outdated one is loaded before every owner knows of it",
        "Dumps._announce_outdated",
        instead(
            "gather",
            "return bool([await self._fetch_progress(one) for one in self._others()]) or True",
        ),
        f"{COUNTERS}::test_no_counter_continues_while_the_dump_of_an_unfinished_leave_arrives",
    ),
    Mutation(
        "dumps: an absent write-behind counter restarts",
        "MapOwner._check_counter_is_known",
        assign(
            "is_loaded",
            "(is_outdated or (is_loaded(held) if held else message.map not in self.stores.behind))"
            " and not is_exempt",
        ),
        f"{COUNTERS}::test_no_absent_or_outdated_counter_replaces_a_row",
    ),
    Mutation(
        "dumps: an outdated write-behind counter continues",
        "MapOwner._check_counter_is_known",
        after("guarded is_outdated", "is_outdated &= message.map not in self.stores.behind"),
        f"{COUNTERS}::test_no_absent_or_outdated_counter_replaces_a_row",
    ),
    Mutation(
        "dumps: the last of two with one time decides which entries are outdated",
        "CounterGuard.note_dump",
        after(
            "last_hlc last_load", "self._found.get(written_at, set()).intersection_update({writer})"
        ),
        GUARD_TESTS,
    ),
    Mutation(
        "dumps: a touched row makes later writes outdated",
        "Guarded.is_outdated",
        assign("outdated_hlc outdated_load", "self.outdated_load"),
        f"{COUNTERS}::test_touches_in_an_outdated_dump_make_no_later_write_outdated",
    ),
    Mutation(
        "dumps: every later guard needs those of two runs",
        "CounterGuard.advance",
        skip("spans_runs bool"),
        GUARD_TESTS,
    ),
    Mutation(
        "dumps: a row that was loaded after the last write is never outdated",
        "writing:_last_load",
        returns("0"),
        f"{COUNTERS}::test_a_row_that_was_loaded_just_before_a_stop_can_be_outdated",
    ),
)
