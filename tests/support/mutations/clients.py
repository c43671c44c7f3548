"""Planted mutations of the safeguards against clients that lock a member out."""

from __future__ import annotations

from typing import Final

from tests.support.mutations.catalogue import Mutation
from tests.support.mutations.faults import (
    skip,
)

MEMBERSHIP_TESTS: Final = "tests/unit/cluster/membership/test_service.py"

CLIENT_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "membership: a member that is not let in begins a cluster of its own",
        "Joiner._find_cluster",
        skip("check_no_cluster_runs"),
        f"{MEMBERSHIP_TESTS}::test_a_member_that_is_not_let_in_does_not_begin_a_cluster",
    ),
)
