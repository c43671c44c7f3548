"""Planted mutations of the consistent structures: each takes away one safeguard that a test guards."""

from __future__ import annotations

from typing import Final

from tests.support.mutations.catalogue import Mutation
from tests.support.mutations.faults import (
    Fault,
    assign,
    condition,
    drop,
    returns,
    skip,
)

TESTS: Final = "tests/unit/consistent"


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
        "take what is free before those who wait",
        "Grants._acquire",
        drop("waiting", at=(3, 4)),
        "test_grants.py::test_permits_are_granted_in_order",
    ),
    _of(
        "grant more than there is",
        "Grants._grant",
        condition("capacity", "request.permits > held.capacity - held.taken + 1"),
        "test_linearizability.py::test_histories_under_faults_are_linearizable[raft-lock-0]",
    ),
    _of(
        "leave the dead what they hold",
        "Grants.session_ended",
        skip("for sessions"),
        "test_grants.py::test_a_session_that_ended_holds_and_awaits_nothing",
    ),
    _of(
        "leave the claim of a caller that is gone",
        "Acquirer.acquire",
        condition("is_open", "not attempt.is_open"),
        "test_lock.py::test_who_is_cancelled_while_waiting_withdraws",
    ),
    _of(
        "never make the group look at its clock",
        "ConsistentMachine.due_at",
        returns("1e+99"),
        "test_lock.py::test_a_lease_ends_for_its_holder_first",
    ),
    _of(
        "shared log: read without applying what others wrote",
        "HostGroup._query",
        skip("catch_up"),
        "test_linearizability.py::test_histories_under_faults_are_linearizable[shared_log-register-0]",
    ),
    _of(
        "shared log: tokens go on where the damage left them",
        "LEAP",
        assign("LEAP", "0"),
        "test_host_group.py::test_damage_that_nobody_can_mend_is_named_until_it_is_given_up[10-6]",
    ),
    _of(
        "shared log: leave a removed folder as it is",
        "HostReplica.look_after",
        skip("retire"),
        "test_host_group.py::test_a_removed_folder_is_restored[False]",
    ),
    _of(
        "shared log: leave a damaged file behind",
        "HostReplica.leave",
        skip("verify"),
        "test_host_group.py::test_a_graceful_stop_mends_damage_that_nobody_has_read[10]",
    ),
    _of(
        "shared log: apply rows without a witness",
        "LogFile.witness",
        skip("write_at"),
        "test_host_group.py::test_a_process_that_lacks_a_lost_row_neither_answers_nor_mends",
    ),
    _of(
        "shared log: wait for a stopped writer",
        "HostReplica._note_blocked",
        skip("retire"),
        "test_host_group.py::test_a_stopped_writer_is_named_and_then_left_behind",
    ),
)
