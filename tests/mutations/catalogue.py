"""The `Mutation` type and the general mutations. See docs/internals/mutations.md."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from tests.mutations.faults import (
    Fault,
    after,
    always,
    assign,
    before,
    condition,
    drop,
    in_string,
    instead,
    never,
    returns,
    skip,
)

CAMPAIGN: Final = "campaign"
RAFT_CAMPAIGN: Final = "raft campaign"


@dataclass(frozen=True, slots=True)
class Mutation:
    """A fault that disables one safeguard, and the test or campaign that must then fail."""

    name: str
    target: str
    """Qualified name of a function, class or constant; see `targets.locate`."""
    fault: Fault | tuple[Fault, ...]
    killer: str = CAMPAIGN
    """A key of `run.CAMPAIGNS`, or a path or test id for pytest."""
    first: int = 0
    """First seed of the campaign, chosen because it catches the fault."""

    @property
    def faults(self) -> tuple[Fault, ...]:
        """The faults to plant together."""
        return self.fault if isinstance(self.fault, tuple) else (self.fault,)


SAFEGUARDS: Final = "tests/integration/faults/test_safeguards.py"
NEAR: Final = "tests/integration/structures/test_near_cache.py"
NEAR_ENTRIES: Final = "tests/unit/cluster/near/test_entries.py"
LOCK_TESTS: Final = "tests/integration/structures/test_locks.py"
INDEX_TESTS: Final = "tests/unit/cluster/queries/test_index.py"
RELIABLE: Final = "tests/integration/structures/test_reliable_topics.py"
ENTRY_EVENTS: Final = "tests/unit/cluster/entry_events/test_caller.py"
STORES_TEST: Final = "tests/integration/structures/test_stores.py"
CHECKER: Final = "tests/unit/testing/test_linearizability.py"
LAG: Final = "tests/unit/cluster/membership/test_lag.py"

RECENT_TESTS: Final = "tests/unit/cluster/replication/test_recent.py"
RECENT_READS: Final = "tests/integration/cluster/test_recent_reads.py"

MUTATIONS: Final = (
    Mutation(
        "acknowledge before the copies have it",
        "Commits.commit",
        returns("None", "pending"),
        f"{SAFEGUARDS}::test_a_write_is_not_acknowledged_before_its_copy_has_it[simulated]",
    ),
    Mutation(
        "send writes to no copy",
        "Commits.commit",
        condition("holders", "ownership.holders is not None"),
    ),
    Mutation(
        "ignore epochs: let a deposed owner write",
        "Holder._check_epoch",
        condition("usurper", "stale and usurper and False"),
        f"{SAFEGUARDS}::test_a_holder_refuses_an_owner_of_an_older_epoch[simulated]",
    ),
    Mutation(
        "serve while not the owner any more",
        "ReplicationService._on_table",
        instead("del owned", "continue"),
    ),
    Mutation(
        "hand over without waiting for the last writes",
        "Handover.release",
        never("any"),
        f"{SAFEGUARDS}::test_a_partition_with_an_unconfirmed_write_is_not_handed_over[simulated]",
    ),
    Mutation(
        "keep what a fenced owner wrote",
        "Ownership.abandon",
        skip("undo"),
        f"{SAFEGUARDS}::test_a_deposed_owner_takes_back_what_it_could_not_confirm[simulated]",
    ),
    Mutation(
        "remember an operation that was undone",
        "Ownership._undo",
        skip("discard number"),
        f"{SAFEGUARDS}::test_an_operation_that_was_taken_back_is_not_remembered_as_done[simulated]",
    ),
    Mutation(
        "count a joining copy that missed a write",
        "Ownership.deactivate",
        condition("replicas", "holder"),
        "tests/unit/cluster/replication/test_ownership.py::test_a_joining_member_that_missed_a_write_is_dropped",
    ),
    Mutation(
        "apply an older version",
        "PartitionReplica.apply",
        condition("origin", "held.hlc != hlc or held.origin != entry.origin"),
        "tests/unit/cluster/replication/test_replica.py::test_any_order_and_any_repeats_give_the_same_copy",
    ),
    Mutation("forget deletes at once", "Stamper.tombstone", drop("tombstone_lifetime")),
    Mutation("never expire", "PartitionReplica.get", drop("expires_at")),
    Mutation(
        "promote a copy that is not complete",
        "Coordinator._complete_replicas",
        condition("caught_up", "member in live"),
        "tests/unit/cluster/partitions/test_coordinator.py::test_a_joiner_is_no_replica_before_its_copy_is_complete",
    ),
    Mutation(
        "give a partition away while its owner still serves it",
        "Coordinator._next_row",
        condition("released", "owner"),
        "tests/unit/cluster/partitions/test_coordinator.py::test_a_living_owner_is_asked_to_stop_before_it_is_replaced",
    ),
    Mutation(
        "keep the epoch when the owner changes",
        "Coordinator._next_row",
        condition("same", "row.epoch"),
    ),
    Mutation(
        "use the same epochs on both sides of a split",
        "epoch_of",
        drop("coordinator 12"),
        "tests/unit/cluster/partitions/test_table.py::test_two_coordinators_never_begin_the_same_epoch",
    ),
    Mutation(
        "trust copies of the other side of a split",
        "Coordinator._next_row",
        skip("del replicas"),
        "tests/unit/cluster/partitions/test_coordinator.py::test_after_a_split_copies_catch_up_anew_in_a_new_epoch",
    ),
    Mutation(
        "lose partitions silently", "Coordinator._next_row", skip("lost_at version"), first=55
    ),
    Mutation(
        "never strike a copy that does not answer",
        "Coordinator.strike",
        skip("struck"),
        f"{SAFEGUARDS}::test_writes_go_on_when_a_copy_can_be_reached_by_others_only[simulated]",
    ),
    Mutation(
        "stamp merged versions as if written now",
        "Sender._reconcile",
        never("merging"),
        f"{SAFEGUARDS}::test_a_merged_version_keeps_its_age[simulated]",
    ),
    Mutation(
        "ignore that a copy has a later version",
        "Sender._outcome",
        never("ownership"),
        f"{SAFEGUARDS}::test_a_write_beats_a_later_version_left_on_a_copy[simulated]",
    ),
    Mutation(
        "forget operation ids",
        "MapOwner._repeated",
        always("done None"),
        f"{SAFEGUARDS}::test_a_repeated_operation_takes_effect_once[simulated]",
    ),
    Mutation(
        "say rejected although an attempt was sent",
        "Router._retry_until",
        always("unknown"),
        "tests/unit/cluster/routing/test_router.py::test_a_refusal_after_an_attempt_that_was_sent_is_no_refusal",
    ),
    Mutation(
        "let an operation of a pipeline overtake a refused one",
        "MapOwner._end_part",
        skip("broken request map request key None"),
        "tests/integration/structures/test_pipelines.py::test_no_operation_overtakes_one_that_was_refused",
    ),
    Mutation(
        "send a copy later writes than one that it missed",
        "Sender._send",
        never("backlog"),
        "tests/integration/cluster/test_repeated_writes.py::test_a_copy_that_missed_a_write_gets_no_later_one_first[simulated]",
    ),
    Mutation(
        "call a key of a pipeline rejected that was written",
        "_errors",
        never("is_write"),
        "tests/integration/structures/test_pipelines.py::test_a_key_that_was_written_is_not_called_rejected",
    ),
    Mutation(
        "believe the table after a stall",
        "MapAccess.look_up",
        always("validity"),
        f"{SAFEGUARDS}::test_a_resumed_owner_reads_nothing_old[simulated]",
    ),
    Mutation(
        "compare doubtful copies only at the next round",
        "Repair._start_urgent_repair",
        never(),
        "tests/integration/cluster/test_leave.py"
        "::test_a_repair_that_a_handover_needs_runs_beside_the_round[simulated]",
    ),
    Mutation(
        "look for stray data only after a new table",
        "Repair._offer_orphans",
        instead("wait_for_event", "await self._offers_due.wait()"),
        f"{SAFEGUARDS}::test_a_write_that_reached_a_former_copy_late_is_offered_to_the_owner[simulated]",
    ),
    Mutation(
        "leave without waiting for the hand-over",
        "Leaving._until_taken",
        never("monotonic deadline"),
        "tests/integration/cluster/test_leave.py::test_a_leave_with_one_copy_loses_nothing[simulated]",
    ),
    Mutation(
        "leave without asking whether the heir lives",
        "Leaving._until_taken",
        always("may_leave"),
        "tests/integration/cluster/test_leave.py::test_copies_outlive_a_member_that_takes_everything_and_hangs",
    ),
    Mutation(
        "lose a refutation",
        "MemberView._refute",
        instead("broadcast", "return"),
        "tests/unit/cluster/membership/test_gossip.py::test_refuted_accusation_raises_incarnation",
    ),
    Mutation(
        "tell nobody of stalls",
        "Swim.tick",
        skip("set_local"),
        f"{LAG}::test_a_stall_stands_in_the_own_record_and_is_no_change_of_the_members",
    ),
    Mutation(
        "serve below the member quorum",
        "ReplicationService.check_member_quorum",
        never("has_quorum"),
        "tests/integration/cluster/test_quorum.py::test_a_lone_member_refuses_and_recovers[simulated]",
    ),
    Mutation(
        "serve below the write quorum",
        "Ownership.check_quorum",
        never("replicas"),
        "tests/integration/cluster/test_quorum.py::test_a_write_quorum_that_cannot_be_met_is_refused[simulated]",
    ),
    Mutation(
        "accept packets without their authentication code",
        "PacketCodec._is_sealed",
        returns("True", "compare_digest"),
        "tests/unit/cluster/wire/test_packets.py::test_other_secret_is_dropped",
    ),
    Mutation(
        "let every caller load",
        "LoadService._on_begin",
        never("token"),
        "tests/integration/structures/test_loads.py::test_a_thousand_callers_on_each_member_load_once[simulated]",
    ),
    Mutation(
        "store a load that a write overtook",
        "LoadService._store",
        assign("is_overtaken", "False"),
        "tests/integration/structures/test_loads.py::test_a_version_that_was_merged_meanwhile_stays[simulated]",
    ),
    Mutation(
        "store a load whose tag was invalidated",
        "LoadService._store",
        drop("invalidated"),
        "tests/integration/structures/test_loads.py::test_an_invalidation_on_any_member_beats_a_load_on_any_other[simulated]",
    ),
    Mutation(
        "let a lease outlive its holder",
        "LeaseAttempt.is_running",
        drop("is_alive"),
        "tests/integration/structures/test_loads.py::test_when_the_loaders_member_dies_one_other_takes_over[simulated]",
    ),
    Mutation(
        "resume a half listed partition too early",
        "FanOut._round",
        assign("cursors after", "reply.after[:-1]"),
        "tests/integration/structures/test_queries.py::test_a_scan_is_in_order_within_a_partition[simulated]",
    ),
    Mutation(
        "read a backup by a table that may be old",
        "Router._read_with_retries",
        drop("confirm"),
        f"{SAFEGUARDS}::test_a_former_copy_reads_nothing_old[simulated]",
    ),
    Mutation(
        "never ask for a later epoch",
        "Handover._reclaim",
        skip("report_fenced"),
        f"{SAFEGUARDS}::test_an_owner_whose_epoch_is_refused_gets_a_later_one[simulated]",
    ),
    Mutation(
        "do not take the way off a time to live",
        "Copier._send_once",
        drop("round_trip"),
        "tests/integration/cluster/test_ttl_in_transit.py::test_a_copy_made_over_a_slow_link_ends_in_time[simulated]",
    ),
    Mutation(
        "read near copies although their owner is silent",
        "MapEntries.get",
        condition("verified_at", "bound"),
        f"{NEAR_ENTRIES}::test_a_copy_is_as_old_as_the_request_that_brought_it",
    ),
    Mutation(
        "keep a near copy that a write of this member overtook",
        "NearEntries.install",
        never("is_outdated"),
        f"{NEAR_ENTRIES}::test_a_write_through_this_member_beats_copies_and_fills",
    ),
    Mutation(
        "keep near copies of a former owner",
        "NearReader._on_table",
        instead(
            "leave",
            "self.entries.leave([] and [partition for partition, (before, now) in pairs if before "
            "!= now])",
        ),
        f"{NEAR}::test_copies_of_a_dead_owner_go_with_it[simulated]",
    ),
    Mutation(
        "compare copies without ending the owner before",
        "Holder._on_fetch_digests",
        skip("raise_fence"),
        f"{SAFEGUARDS}::test_a_comparison_by_a_later_owner_ends_an_earlier_one[simulated]",
    ),
    Mutation(
        "show messages that a copy lacks",
        "Ring.read",
        never("unconfirmed"),
        f"{RELIABLE}::test_nobody_is_shown_what_a_copy_lacks",
    ),
    Mutation(
        "append a retried message again",
        "TopicOwner._on_append",
        never("done"),
        f"{RELIABLE}::test_a_retry_adds_nothing",
    ),
    Mutation(
        "overwrite messages without counting them",
        "TopicOwner._update_ring",
        skip("raise_floors"),
        f"{RELIABLE}::test_what_was_overwritten_is_reported_with_its_number",
    ),
    Mutation(
        "say nothing when an owner died with events",
        "EntryEvents._follow_members",
        never("owned"),
        f"{ENTRY_EVENTS}::test_a_member_that_leaves_before_its_log_is_read_leaves_a_gap",
    ),
    Mutation(
        "keep a branch that nobody else follows",
        "PartitionService._take_in",
        assign("lead", "0"),
        f"{SAFEGUARDS}::test_a_resumed_coordinator_follows_those_who_went_on[simulated]",
    ),
    Mutation(
        "drop a stray copy that an owner counts on",
        "Repair._offer",
        drop("replication"),
        f"{SAFEGUARDS}::test_a_stray_copy_that_an_owner_asked_for_stays[simulated]",
    ),
    Mutation(
        "give a lock that another holds",
        "LockService._on_acquire",
        condition("in", "lock not in self._queues"),
        f"{LOCK_TESTS}::test_one_holds_it_and_numbers_rise",
    ),
    Mutation(
        "give a lock to whoever asked last",
        "LockService._on_acquire",
        assign("requested_at", "message.waited - now", at=(2, 2)),
        f"{LOCK_TESTS}::test_who_waits_longest_is_next[simulated]",
    ),
    Mutation(
        "let a lock overwrite a later one of another side",
        "LockService._commit",
        drop("merging"),
        f"{LOCK_TESTS}::test_a_later_lock_on_a_copy_stands[simulated]",
    ),
    Mutation(
        "count a lease from the arrival of the answer",
        "DistributedLock._wait_for",
        assign("ends_at", "now + self._lease"),
        f"{LOCK_TESTS}::test_a_holders_lease_ends_before_the_owners[simulated]",
    ),
    Mutation(
        "let an index forget what was written while it was made",
        "MapIndex.changed",
        condition("come None", "come is not None and (not field.pending)"),
        f"{INDEX_TESTS}::test_what_is_written_while_it_is_made_is_found",
    ),
    Mutation(
        "write behind without a place in the queue",
        "Stores.changes",
        never("behind"),
        f"{STORES_TEST}::test_writes_of_a_key_become_one_and_are_gathered[simulated]",
    ),
    Mutation(
        "take a write out of the queue before the store has it",
        "WriteBehind._write",
        before("write", "self._dequeue(store, batch)"),
        f"{STORES_TEST}::test_an_owner_that_dies_after_the_store_had_it_has_it_stored_again[simulated]",
    ),
    Mutation(
        "bring to the store what may yet be taken back",
        "WriteBehind._confirmed",
        drop("or", at=(2, 2)),
        f"{STORES_TEST}::test_what_is_not_confirmed_is_not_brought_to_the_store",
    ),
    Mutation(
        "apply what the store refused",
        "Store._call",
        after("if expired", "return None"),
        f"{STORES_TEST}::test_a_store_that_fails_is_an_error_not_a_miss[simulated]",
    ),
    Mutation(
        "take what get_or_set loads before a store as a write of that moment",
        "LoadService._store",
        assign("has_store replication", "False"),
        f"{STORES_TEST}::test_what_a_side_of_a_split_loads_yields_to_writes_that_waited_on_the_other",
    ),
    Mutation(
        "call a store before the copies know what for",
        "WriteThrough._write_together",
        assign("intents", "_Replicating([], False)"),
        f"{STORES_TEST}::test_a_write_takes_effect_once_when_its_owner_dies_after_the_store_has_it",
    ),
    Mutation(
        "finish a write that a store may have only when somebody asks",
        "MapOwner.start",
        skip("through start"),
        f"{STORES_TEST}::test_memory_gets_what_the_store_has_when_owner_and_caller_die",
    ),
    Mutation(
        "count idle time from before the promotion",
        "MapBookkeeping.take_over",
        assign("used", "dict.fromkeys(live, now - self.rules.max_idle / 2)"),
        "tests/integration/structures/test_policies.py::test_a_promoted_backup_ends_nothing_early_and_keeps_nothing_for_ever[simulated]",
    ),
    Mutation(
        "end idle entries on the owner only",
        "Upkeep._end_idle",
        instead(
            "if ended",
            "if ended:\n"
            "    self._expired.add(len(ended))\n"
            "for name, key, entry in ended:\n"
            "    replica.apply(name, key, entry)",
        ),
        "tests/integration/structures/test_policies.py::test_what_is_read_stays_and_what_is_not_ends_on_every_copy[simulated]",
    ),
    Mutation(
        "checker: accept any answer",
        "Model.step",
        never("ANY result"),
        f"{CHECKER}::test_figures_of_herlihy_and_wing",
    ),
    Mutation(
        "store: acknowledge what a loss of power takes back",
        "SqliteStorage._connect",
        in_string("PRAGMA synchronous = FULL", "PRAGMA synchronous = NORMAL"),
        "tests/unit/storage/test_sqlite.py::test_every_commit_is_synced",
    ),
    Mutation(
        "store: take damage for the end of the log",
        "SqliteStorage._compare_with_mark",
        condition("count", "marked", at=(1, 2)),
        "tests/unit/storage/test_sqlite.py::test_damage_to_the_write_ahead_log_is_found",
    ),
    Mutation(
        "recent reads: remember a value that was overwritten",
        "PartitionReplica.apply",
        skip("discard"),
        f"{RECENT_TESTS}::test_every_change_of_an_entry_is_forgotten",
    ),
    Mutation(
        "recent reads: grow without bound",
        "RecentReads.note",
        skip("clear"),
        f"{RECENT_TESTS}::test_all_is_forgotten_when_the_limit_is_reached_and_then_few_are_remembered",
    ),
    Mutation(
        "recent reads: read from memory after a stall",
        "OwnedReads.get",
        always("validity"),
        f"{RECENT_READS}::test_a_stalled_owner_reads_nothing_from_memory[simulated]",
    ),
)
