"""Planted mutations of the safeguards against crashes, stalls and slow links."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation
from tests.mutations.faults import (
    always,
    assign,
    before,
    drop,
    never,
    returns,
)

CLUSTER: Final = "tests/integration/cluster"

RESILIENCE_MUTATIONS: Final = (
    Mutation(
        "resilience: a read shows a write that no backup has",
        "once_committed",
        never("writes"),
        f"{CLUSTER}/test_confirmations.py::test_no_call_sees_a_write_before_the_backups_have_it",
    ),
    Mutation(
        "resilience: the shortcut of a get shows a write that no backup has",
        "MapOwner._on_get",
        drop("pending"),
        f"{CLUSTER}/test_confirmations.py::test_no_call_sees_a_write_before_the_backups_have_it",
    ),
    Mutation(
        "resilience: a resumed owner serves although no member has responded",
        "PartitionService._check_with_members",
        before("sleep", "return"),
        "tests/integration/faults/test_safeguards.py::test_a_resumed_owner_waits_for_a_slow_answer",
    ),
    Mutation(
        "resilience: the next holder of a port ignores the waiting workers",
        "Standbys.find",
        returns("[]", "entries"),
        f"{CLUSTER}/test_hosts.py::test_the_successor_of_a_ports_holder_joins_the_other_workers",
    ),
    Mutation(
        "resilience: members of one process back each other up",
        "_failure_domains",
        always("host"),
        f"{CLUSTER}/test_hosts.py::test_members_of_one_process_do_not_back_each_other_up",
    ),
    Mutation(
        "resilience: workers of one container back each other up",
        "_failure_domains",
        never("containers"),
        f"{CLUSTER}/test_hosts.py::test_workers_of_one_container_do_not_back_each_other_up",
    ),
    Mutation(
        "resilience: a leaving member offers one partition at a time",
        "OFFERS_AT_ONCE",
        assign("OFFERS_AT_ONCE", "1"),
        f"{CLUSTER}/test_leave.py::test_a_leave_over_slow_links_is_complete_in_time",
    ),
    Mutation(
        "resilience: copying ignores the bandwidth of its link",
        "Window._has_capacity",
        drop("in_flight_max"),
        f"{CLUSTER}/test_ttl_in_transit.py::test_large_entries_that_expire_are_copied_over_a_narrow_link",
    ),
)
