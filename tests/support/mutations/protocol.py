"""Planted mutations of placement and replication: each removes one mechanism."""

from __future__ import annotations

from typing import Final

from tests.support.mutations.catalogue import Mutation
from tests.support.mutations.faults import (
    Fault,
    always,
    assign,
    drop,
    never,
    returns,
    skip,
)

CLUSTER: Final = "tests/integration/cluster"
HISTORIES: Final = f"{CLUSTER}/test_histories.py"
TRANSCRIPTS: Final = "tests/unit/cluster/placement/test_transcripts.py::test_transcript"


def _by(transcript: str, name: str, target: str, fault: Fault) -> Mutation:
    return Mutation(f"protocol: {name}", target, fault, f"{TRANSCRIPTS}[{transcript}]")


def _of(schedule: str, name: str, target: str, fault: Fault | tuple[Fault, ...]) -> Mutation:
    test = "tests/integration/campaigns/test_campaign.py::test_schedule"
    return Mutation(f"protocol: {name}", target, fault, f"{test}[{schedule}]")


PROTOCOL_MUTATIONS: Final[tuple[Mutation, ...]] = (
    _by(
        "an-owner-needs-its-leases",
        "an owner needs no lease",
        "LeaseState.serves_until",
        skip("for member replicas"),
    ),
    _by(
        "a-complete-joiner-may-succeed-its-owner",
        "an owner needs no lease from a joiner that is complete",
        "LeaseState.serves_until",
        assign("caught_up", "()"),
    ),
    _by(
        "a-sole-replica-needs-a-quorum-of-leases",
        "a sole replica needs no quorum of leases",
        "LeaseState._count_leases",
        always("len voters"),
    ),
    _of(
        "workers-outlive-an-owner",
        "a takeover waits for no lease",
        "Coordinator._accept",
        never("must_wait"),
    ),
    _by(
        "an-unfinished-round-leaves-a-wait",
        "a round that never ended leaves no wait",
        "_Draft.must_wait",
        drop("is_effective"),
    ),
    Mutation(
        "protocol: workers read on without their member",
        "Owner.on_leases",
        assign("latest DRIFT", "math.inf"),
        f"{HISTORIES}::test_workers_of_a_sole_member_read_for_one_lease_at_most",
    ),
    _of(
        "a-write-waits-for-its-backup",
        "a write is acknowledged before its backups have it",
        "HeldRun.note",
        never("confirmed"),
    ),
    Mutation(
        "protocol: a write is read before its backups have it",
        "OwnedPartition.advance",
        always("confirmed number"),
        f"{CLUSTER}/test_quorum.py::test_a_write_waits_for_every_replica_in_sync_and_so_does_a_read_of_its_key",
    ),
    _of(
        "a-member-misses-a-table",
        "a table takes effect before all have stored it",
        "Coordinator._accept",
        returns("True", "lease is not None"),
    ),
    _by(
        "a-minority-refuses",
        "a minority serves",
        "quorum:_is_quorum",
        returns("True", "len missing voters"),
    ),
    _by(
        "the-older-half-serves",
        "both halves serve",
        "quorum:_is_quorum",
        returns("True", "present witnessed"),
    ),
    _by(
        "the-younger-half-sees-the-end",
        "the oldest member keeps its rank after a restart",
        "quorum:_has_not_restarted",
        drop("member"),
    ),
    _by(
        "a-reset-proves-nothing",
        "a reset counts as an end",
        "LeaseState.note_refusal",
        always("closed_at"),
    ),
    _by(
        "an-end-after-the-lease-proves-nothing",
        "an end counts after the lease",
        "LeaseState.holds_lease_of",
        returns("True", "held"),
    ),
    _by(
        "old-voters-count-until-a-table-takes-effect",
        "new voters need no quorum of the old",
        "Survey.configurations",
        always("is_effective"),
    ),
    _by(
        "most-of-a-complete-list-begin",
        "any member begins a cluster",
        "quorum:_may_begin",
        returns("True", "pinned"),
    ),
    _by(
        "a-failing-source-is-no-empty-list",
        "a failing source is an empty list",
        "quorum:_may_begin",
        drop("answered"),
    ),
    _by(
        "a-source-that-one-side-reaches",
        "a side serves without its source",
        "quorum:_is_in_doubt",
        returns("False", "answered"),
    ),
    _by(
        "a-source-that-one-side-reaches",
        "a source removes a voter at once",
        "Survey.is_unlisted",
        drop("dropped", at=(2, 2)),
    ),
    _by(
        "a-source-that-one-side-reaches",
        "a vote counts again after a long lapse",
        "quorum:_is_in_doubt",
        drop("has_lapsed"),
    ),
    _by(
        "a-forgotten-member-may-have-served",
        "a side without a quorum keeps its entries",
        "quorum:_without_quorum",
        assign("keeps", "True"),
    ),
    _of("a-reply-is-lost", "a repeated write runs again", "CallServer._apply", never("knows")),
    _of(
        "a-backup-takes-over-a-retry", "a backup keeps no replies", "Backup._note", skip("remember")
    ),
    Mutation(
        "protocol: a whole copy keeps rows that the owner lacks",
        "Backup._note",
        skip("absence_of doomed"),
        f"{HISTORIES}::test_a_whole_copy_removes_the_keys_that_its_owner_has_deleted",
    ),
    Mutation(
        "protocol: healing keeps a key that the smaller side wrote",
        "Healer._drop_entries",
        assign("dropped held", "[]"),
        f"{CLUSTER}/test_split.py::test_the_smaller_side_loses_its_writes_and_the_other_drops_those_keys",
    ),
    Mutation(
        "protocol: a sweep does not count in healing",
        "CallServer._apply",
        never("sweeps"),
        f"{HISTORIES}::test_an_invalidation_counts_against_what_the_other_side_has_loaded",
    ),
    _of(
        "a-delete-finds-nothing",
        "a delete that finds nothing is no write",
        "MemberRows.remove",
        skip("note_change"),
    ),
)
