"""Planted mutations of the consistent structures: each takes away one safeguard that a test guards."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation
from tests.mutations.faults import (
    Fault,
    always,
    assign,
    condition,
    drop,
    instead,
    never,
    returns,
    skip,
    swap,
)

TESTS: Final = "tests/unit/cluster/consistent"


def _of(name: str, target: str, fault: Fault | tuple[Fault, ...], killer: str) -> Mutation:
    return Mutation(f"consistent: {name}", target, fault, f"{TESTS}/{killer}")


CONSISTENT_MUTATIONS: Final[tuple[Mutation, ...]] = (
    _of(
        "a token that is a count of grants",
        "Grants._grant",
        assign("token", "len(held.holding) + 1"),
        "test_grants.py::test_tokens_rise_after_the_object_was_forgotten",
    ),
    _of(
        "the latest claim is next",
        "Grants._grant",
        swap("iter", "reversed"),
        "test_grants.py::test_the_longest_waiting_is_next",
    ),
    _of(
        "take what is free before those who wait",
        "Grants._acquire",
        drop("waiting", at=(3, 4)),
        "test_grants.py::test_permits_are_granted_in_order",
    ),
    _of(
        "grant more than there is",
        "Grants._grant",
        condition("capacity", "claim.permits > held.capacity - held.taken + 1"),
        "test_linearizability.py::test_histories_under_faults_are_linearizable[raft-lock-0]",
    ),
    _of(
        "leave the dead what they hold",
        "Grants.session_ended",
        swap("list(self._sessions.get(session, ()))", "list(self._sessions.get(session, ()))[:1]"),
        "test_grants.py::test_a_session_that_ended_holds_and_awaits_nothing",
    ),
    _of(
        "forget a withdrawal that came first",
        "Grants._withdraw",
        instead(
            "withdrawn owner", "withdrawn.pop((command.kind, command.name, command.owner), None)"
        ),
        "test_grants.py::test_a_claim_that_comes_after_its_withdrawal_is_refused_once",
    ),
    _of(
        "keep all withdrawals",
        "Grants._withdraw",
        condition("WITHDRAWN_MAX", "len(withdrawn) > 2 * WITHDRAWN_MAX"),
        "test_grants.py::test_withdrawals_of_one_session_are_bounded",
    ),
    _of(
        "release with any token",
        "Grants._held",
        always("token"),
        "test_grants.py::test_only_the_holder_with_its_token_gives_it_back",
    ),
    _of(
        "end a renewed lease at its first end",
        "Grants._lease",
        skip("pop"),
        "test_grants.py::test_a_lease_is_renewed",
    ),
    _of(
        "an unlimited queue",
        "Grants._acquire",
        condition("WAITERS_MAX", "len(held.waiting) > WAITERS_MAX"),
        "test_grants.py::test_a_queue_has_a_limit",
    ),
    _of(
        "wake nobody who waits for a grant",
        "Grants._grant",
        skip("changed", at=(1, 2)),
        "test_machine.py::test_a_held_query_changes_its_answer_only_when_its_object_was_named",
    ),
    _of(
        "a snapshot that forgets the order of those who wait",
        "_saved",
        swap("claims.items()", "sorted(claims.items(), key=lambda item: item[0])"),
        "test_grants.py::test_a_restored_queue_has_the_same_order",
    ),
    _of(
        "restore claims without their leases",
        "Grants.restore",
        condition("ends_at", "ends_at and waiting"),
        "test_twins.py::TestGrants",
    ),
    _of(
        "count versions of a key from its creation",
        "Maps._put",
        swap(
            "MapEntry(value, index)",
            "MapEntry(value, min(index, self._get(name, key).version + 1))",
        ),
        "test_structures.py::test_a_version_is_that_of_the_latest_change_and_rises_over_a_delete",
    ),
    _of(
        "exchange whatever is there for absent",
        "Maps.apply",
        assign("replaces value", "expected is None or held.value == expected"),
        "test_linearizability.py::test_histories_under_faults_are_linearizable[raft-map-0]",
    ),
    _of(
        "do not count what a delete frees",
        "Maps._remove",
        skip("give"),
        "test_machine.py::test_nothing_is_left_of_what_was_ended_and_destroyed",
    ),
    _of(
        "answer a watch that knows the version",
        "Maps.get",
        never("version"),
        "test_structures.py::test_a_watch_is_held_until_the_version_is_another",
    ),
    _of(
        "let a counter leave 64 bits",
        "Counters._store",
        condition("INT64_MIN", "not INT64_MIN <= number"),
        "test_structures.py::test_a_counter_keeps_to_64_bits",
    ),
    _of(
        "give the last identifier again",
        "Sequences.take",
        returns(
            "self.set(command.name, first + command.count - 1) or CommandResult(True, first)",
            "count",
        ),
        "test_structures.py::test_identifiers_are_taken_once",
    ),
    _of(
        "drop records that were just appended",
        "Logs._retain",
        swap("len(log.values) > brought", "log.values"),
        "test_structures.py::test_a_batch_is_kept_whole_even_over_the_limits",
    ),
    _of(
        "read what is there now for what was dropped, under the old offset",
        "Logs.read",
        returns("Records(log.first, log.end, query.offset, values, log.generation)", "Records"),
        "test_structures.py::test_a_log_drops_its_oldest_records",
    ),
    _of(
        "raise at what is no command",
        "ConsistentMachine.apply",
        instead("if None", "assert decoded is not None"),
        "test_machine.py::test_whatever_bytes_are_answered",
    ),
    _of(
        "name nothing after a snapshot was taken over",
        "ConsistentMachine.restore",
        skip("mark"),
        "test_machine.py::test_a_restored_machine_names_what_either_state_had",
    ),
    _of(
        "keep the session of before, not that of the claim",
        "Claims._claim",
        skip("require_session"),
        "test_lock.py::test_a_claim_in_a_session_that_was_opened_on_the_way_is_kept",
    ),
    _of(
        "leave the claim of a caller that is gone",
        "Claims.acquire",
        condition("is_open", "not attempt.is_open"),
        "test_lock.py::test_who_is_cancelled_while_waiting_withdraws",
    ),
    _of(
        "try a withdrawal once",
        "GroupContext._settle",
        instead("pause RETRY_MAX", "return"),
        "test_lock.py::test_a_withdrawal_is_repeated_until_the_group_has_it",
    ),
    _of(
        "do not tell holders of a lost session",
        "GroupContext._on_lost",
        swap("list(self._dependents)", "list(self._dependents)[1:]"),
        "test_lock.py::test_a_lost_session_loses_the_lock_before_another_gets_it",
    ),
    _of(
        "forget a release whose answer was lost",
        "Claims._give_back",
        skip("settle"),
        "test_lock.py::test_a_release_whose_answer_was_lost_is_repeated",
    ),
    _of(
        "count a lease from the claim, however long it waited",
        "Claims._claim",
        skip("began_at monotonic", at=(2, 2)),
        "test_lock.py::test_a_lease_that_ended_during_a_long_wait_is_not_taken_for_held",
    ),
    _of(
        "never make the group look at its clock",
        "ConsistentMachine.due_at",
        returns("1e+99"),
        "test_lock.py::test_a_lease_ends_for_its_holder_first",
    ),
    _of(
        "let a task in again that did not ask for it",
        "Claims._reenter",
        condition("reentrant", "self._reentrant is None"),
        "test_lock.py::test_a_lock_in_the_same_task_is_reentrant_only_if_wanted",
    ),
    _of(
        "shared log: read without applying what others wrote",
        "SharedGroup.query",
        skip("catch_up"),
        "test_linearizability.py::test_histories_under_faults_are_linearizable[shared_log-register-0]",
    ),
    _of(
        "shared log: forget what stood behind an end",
        "SharedReplica._go_on",
        swap("list(self._written)", "list(self._written)[:0]"),
        "test_shared_group.py::test_what_was_written_behind_an_end_is_written_again",
    ),
    _of(
        "shared log: skip what is missing",
        "SharedState.apply",
        condition("index", "self.gap is None and batch.seen > self.index + 1000000"),
        "test_shared_log.py::test_missing_entries_are_damage_while_the_machine_runs",
    ),
    _of(
        "shared log: tokens go on where a power cut left them",
        "LEAP",
        assign("LEAP", "0"),
        "test_shared_group.py::test_after_a_power_cut_there_is_a_state_that_was_and_tokens_rise",
    ),
    _of(
        "shared log: a torn record is a damaged one",
        "Frames.cut",
        condition("end", "is_frame and next_at >= 0"),
        "test_shared_log.py::test_torn_records_are_skipped",
    ),
    _of(
        "shared log: leave a removed folder as it is",
        "SharedReplica.look_after",
        skip("recreate"),
        "test_shared_group.py::test_who_began_another_log_beside_a_removed_one_comes_back",
    ),
    _of(
        "shared log: leave a damaged file behind",
        "SharedReplica.leave",
        condition("number", "self._log.number != number"),
        "test_shared_group.py::test_who_leaves_in_order_mends_damage_that_nobody_has_read",
    ),
    _of(
        "shared log: apply what stands behind a damaged record",
        "SharedState.miss",
        instead("raise", "return"),
        "test_shared_group.py::test_nobody_answers_or_goes_on_without_a_damaged_record",
    ),
    _of(
        "shared log: wait for the sessions of dead processes",
        "_is_free",
        instead("return lock_file", "lock_file(file, shared=True)"),
        "test_shared_log.py::test_a_session_is_dead_when_the_system_closed_its_file",
    ),
)
