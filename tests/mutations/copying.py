"""Planted mutations of copying partitions."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation
from tests.mutations.faults import (
    assign,
    drop,
    never,
    skip,
)

CONFIRMATIONS: Final = "tests/integration/cluster/test_confirmations.py"

COPYING_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "eviction: merge entries that are older than an evicted one",
        "PartitionReplica.screen",
        assign("is_old", "False"),
        "tight campaign",
        first=3,
    ),
    Mutation(
        "eviction: backups keep what their owner evicted",
        "Holder._on_replicate",
        skip("drop"),
        "tight campaign",
    ),
    Mutation(
        "drop a stray copy without asking the coordinator",
        "Repair._offer",
        never("partitions"),
        f"{CONFIRMATIONS}::test_a_stray_copy_stays_until_the_coordinator_has_said_that_nobody_needs_it[simulated]",
    ),
    Mutation(
        "acknowledge an offer before the backups have it",
        "Repair._on_offer",
        never("writes"),
        f"{CONFIRMATIONS}::test_an_offer_is_not_acknowledged_before_the_backups_have_it[simulated]",
    ),
    Mutation(
        "call a copy complete without the results that make retries safe",
        "Repair._complete_one",
        skip("send_operations"),
        f"{CONFIRMATIONS}::test_a_new_copy_has_the_results_that_make_retries_safe[simulated]",
    ),
    Mutation(
        "let anybody report that a copy is complete",
        "PartitionService._on_caught_up",
        drop("table", at=(2, 2)),
        f"{CONFIRMATIONS}::test_only_the_owner_reports_that_a_copy_is_complete[simulated]",
    ),
    Mutation(
        "copying: a chunk that was long on the way counts as taken",
        "Copier._confirmed",
        assign("is_late", "False"),
        "tests/integration/cluster/test_ttl_in_transit.py::test_over_a_narrow_link_only_what_was_late_is_sent_again[simulated]",
    ),
    Mutation(
        "copying: what never ends counts as too long on the way, too",
        "is_expiring",
        drop("NEVER"),
        "tests/integration/cluster/test_ttl_in_transit.py::test_a_late_entry_without_expiry_is_sent_once[simulated]",
    ),
)
