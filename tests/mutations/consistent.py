"""Planted mutations of the consistent structures: each takes away one safeguard that a test guards."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation
from tests.mutations.faults import (
    Fault,
    assign,
    condition,
    drop,
    instead,
    returns,
    skip,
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
        "SharedGroup._query",
        skip("catch_up"),
        "test_linearizability.py::test_histories_under_faults_are_linearizable[shared_log-register-0]",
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
        "shared log: take flushed entries for lost in a power cut",
        "SharedReplica._read",
        skip("check_tail"),
        "test_shared_damage.py::test_damage_gives_the_right_value_or_is_named[log-older_copy-rebooted]",
    ),
    _of(
        "shared log: apply records without a witness",
        "LogWitness.confirm",
        skip("pwrite"),
        "test_shared_damage.py::test_damage_gives_the_right_value_or_is_named[log-older_copy-unread]",
    ),
    _of(
        "shared log: apply what stands behind a damaged record",
        "SharedState.miss",
        instead("raise", "return"),
        "test_shared_group.py::test_nobody_answers_or_goes_on_without_a_damaged_record",
    ),
)
