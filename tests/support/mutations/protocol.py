"""Planted mutations of placement and replication: each removes one mechanism."""

from __future__ import annotations

from typing import Final

from tests.support.mutations.catalogue import Mutation
from tests.support.mutations.faults import (
    Fault,
    always,
    assign,
    condition,
    drop,
    never,
    returns,
    skip,
)

HISTORIES: Final = "tests/integration/cluster/test_histories.py"


def _of(schedule: str, name: str, target: str, fault: Fault | tuple[Fault, ...]) -> Mutation:
    test = "tests/integration/campaigns/test_campaign.py::test_schedule"
    return Mutation(f"protocol: {name}", target, fault, f"{test}[{schedule}]")


PROTOCOL_MUTATIONS: Final[tuple[Mutation, ...]] = (
    _of(
        "an-owner-is-cut-off",
        "an owner needs no lease",
        "Standing.serves_until",
        skip("for member replicas"),
    ),
    _of(
        "workers-outlive-an-owner",
        "a takeover waits for no lease",
        "Standing.store",
        returns("0.0", "ends"),
    ),
    _of(
        "workers-outlive-a-sole-replica",
        "workers read on without their member",
        "Owner.on_leases",
        never("has_workers"),
    ),
    _of(
        "a-write-waits-for-its-backup",
        "a write is acknowledged before its backups have it",
        "Server._run",
        never("confirmed"),
    ),
    _of(
        "a-write-is-not-confirmed",
        "a write is read before its backups have it",
        "Lead.advance",
        always("confirmed number"),
    ),
    _of(
        "a-member-misses-a-table",
        "a table takes effect before all have stored it",
        "Coordinator._store",
        returns("True", "waits"),
    ),
    _of(
        "an-outdated-store-starts-first",
        "a member that starts waits for nobody",
        "_who_may_know",
        returns("[]", "voters"),
    ),
    _of(
        "a-pause-outlasts-the-successor",
        "a paused member takes a refusal for leave",
        "quorum:_count",
        drop("has_stalled"),
    ),
    _of(
        "a-minority-is-cut-off",
        "a minority serves",
        "quorum:_count",
        drop("len votes missing", at=(2, 2)),
    ),
    _of(
        "both-halves-serve",
        "both halves grant locks",
        "Server._admit",
        condition("is_exclusive", "(rivals := ())"),
    ),
    _of("a-reply-is-lost", "a repeated write runs again", "Server._apply", never("knows")),
    _of(
        "a-backup-takes-over-a-retry", "a backup keeps no replies", "Backup._note", skip("remember")
    ),
    _of(
        "a-replica-missed-a-delete",
        "a whole copy keeps rows that the owner lacks",
        "Backup._note",
        skip("absence_of"),
    ),
    _of(
        "both-sides-write-a-key",
        "healing takes a key that both wrote",
        "replication:merge",
        assign("is_contested", "False"),
    ),
    Mutation(
        "protocol: a sweep does not count in healing",
        "Server._apply",
        never("sweeps"),
        f"{HISTORIES}::test_an_invalidation_counts_against_what_the_other_side_has_loaded",
    ),
    _of(
        "a-delete-finds-nothing",
        "a delete that finds nothing is no write",
        "MemberRows.remove",
        skip("note_change"),
    ),
    _of(
        "a-side-goes-away-while-it-heals",
        "healing does not wait for its source",
        "_Draft._survive",
        condition("sources", "not replicas or not sources <= self._present"),
    ),
    _of(
        "a-port-refused-before-its-member-started",
        "an old refusal counts as a death",
        "Placement._on_store",
        skip("refused_at"),
    ),
)
