"""Planted mutations of confirming writes."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import (
    Mutation,
)
from tests.mutations.faults import (
    always,
    assign,
    before,
    condition,
    drop,
    never,
    returns,
    skip,
)

BATCH: Final = "tests/unit/cluster/replication/test_pending_batch.py"
SENT: Final = "tests/unit/cluster/replication/test_sending.py"
MEMORY: Final = "tests/integration/cluster/test_memory.py"
EVICTED: Final = "tests/integration/structures/test_evicted_records.py"
RELOADS: Final = "tests/integration/structures/test_store_reloads.py"
UPDATES: Final = "tests/integration/structures/test_retried_updates.py"
LOADS: Final = "tests/integration/structures/test_loads.py"
COUNTERS: Final = "tests/integration/cluster/test_late_counters.py"
REPEATED: Final = "tests/integration/cluster/test_repeated_writes.py"

CONFIRMATIONS: Final = "tests/integration/cluster/test_confirmations.py"

WRITE_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "clear a map or invalidate tags before the copies did",
        "_Attempt.reply",
        never("confirmations"),
        f"{CONFIRMATIONS}::test_removing_many_is_not_acknowledged_before_the_copies_did_it[simulated]",
    ),
    Mutation(
        "acknowledge a retry before the copies have the first attempt",
        "MapOwner._repeated",
        always("pending"),
        f"{CONFIRMATIONS}::test_a_retry_is_not_acknowledged_before_the_copies_have_the_first_attempt[simulated]",
    ),
    Mutation(
        "end a step of an inherited clear before the copies did",
        "Removals._delete",
        never("confirmations"),
        f"{REPEATED}::test_an_inherited_clear_returns_only_when_the_backup_has_its_last_step",
    ),
    Mutation(
        "send a write with a later stamp to those copies only that have not confirmed it",
        "Sender._reconcile",
        skip("waiting holders"),
        f"{SENT}::test_a_write_with_a_later_stamp_is_sent_to_every_holder",
    ),
    Mutation(
        "hand a partition over with writes that only a quorum has",
        "Handover.release",
        condition("any waiting", "not all(one.is_over for one in ownership.pending)"),
        f"{CONFIRMATIONS}::test_a_partition_is_not_handed_over_with_a_write_that_only_a_quorum_has[simulated]",
    ),
    Mutation(
        "gathered writes: take those of a former owner",
        "Holder._on_replicate_each",
        drop("rows epoch"),
        f"{CONFIRMATIONS}::test_a_holder_refuses_gathered_writes_of_whoever_is_not_the_owner[simulated]",
    ),
    Mutation(
        "gathered writes: take those of another side's owner",
        "Holder._on_replicate_each",
        drop("owners partition"),
        f"{CONFIRMATIONS}::test_a_holder_refuses_gathered_writes_of_whoever_is_not_the_owner[simulated]",
    ),
    Mutation(
        "batches of writes: the first copy that confirms is enough",
        "PendingBatch.confirm",
        drop("not"),
        f"{BATCH}::test_a_batch_is_answered_when_every_holder_confirmed",
    ),
    Mutation(
        "batches of writes: nobody counts how many wait",
        "Commits._send_batches",
        assign("unconfirmed_count", "1"),
        f"{MEMORY}::test_batches_to_a_stopped_copy_do_not_pile_up[simulated]",
    ),
    Mutation(
        "retry a write after its deadline",
        "Router._retry_until",
        never("remaining deadline"),
        "tests/integration/cluster/test_late_retries.py::test_a_caller_that_is_paused_at_any_step_spares_later_writes",
    ),
    Mutation(
        "acknowledge a retried load before the backups have it",
        "LoadService._confirm",
        always("pending"),
        "tests/integration/structures/test_retried_writes.py::test_a_retry_waits_for_the_backup[load-None]",
    ),
    Mutation(
        "write a touched value to the store",
        "Stamper.touched",
        never("has_store"),
        "tests/integration/structures/test_store_table.py::test_operations_match_the_model",
    ),
    Mutation(
        "hand a partition over during a write to its store",
        "storing",
        before("for", "ownerships = ()", at=(1, 2)),
        "tests/integration/structures/test_store_races.py::test_the_next_owner_does_not_overtake_a_running_write",
    ),
    Mutation(
        "a new coordinator publishes no table",
        "Coordinator._publish",
        drop("previous coordinator me"),
        "tests/unit/cluster/partitions/test_coordinator.py::test_a_new_coordinator_publishes_one_table_even_if_no_row_changes",
    ),
    Mutation(
        "evict a pending expiry",
        "_needs_pin",
        returns("False", "before"),
        f"{EVICTED}::test_an_idle_key_that_a_transaction_found_absent_stays_absent",
    ),
    Mutation(
        "send a joining member pending writes that the memory limit may evict",
        "Commits.may_activate",
        drop("has_limit"),
        f"{EVICTED}::test_a_joining_member_gets_no_record_of_an_evicted_write_that_the_backup_lacks",
    ),
    Mutation(
        "let each factory wait for a pending delete in turn",
        "Stores._poll_delete",
        skip("finish"),
        f"{RELOADS}::test_all_callers_that_wait_for_a_queued_delete_fail_after_one_timeout",
    ),
    Mutation(
        "let a held delete block a factory",
        "Stores._poll_delete",
        skip("held release"),
        f"{UPDATES}::test_a_held_delete_does_not_block_a_factory",
    ),
    Mutation(
        "count held rows toward queue_max",
        "Stores._is_queue_full",
        drop("excess held count"),
        f"{UPDATES}::test_held_rows_do_not_fill_the_queue",
    ),
    Mutation(
        "reload an absent key that another caller is loading",
        "Leases.must_reload",
        drop("key granted"),
        f"{LOADS}::test_a_load_whose_lease_expired_does_not_wait_for_its_successor",
    ),
    Mutation(
        "repeat a factory that outlasts every lease",
        "Loader._load",
        never("gives_up_at"),
        f"{LOADS}::test_a_factory_that_loses_every_lease_runs_only_twice",
    ),
    Mutation(
        "keep the large results that a pipeline has received",
        "Delivery._settle",
        skip("note_reply"),
        f"{MEMORY}::test_finished_results_do_not_displace_the_result_of_a_pending_call",
    ),
    Mutation(
        "charge a processor its key's value in a pipeline's reply",
        "_PipelineRun.add_reply",
        never("Value"),
        "tests/integration/structures/test_pipelines.py::test_small_results_of_large_values_share_one_reply",
    ),
    Mutation(
        "let the dump of one run end a guard of counters that spans two",
        "CounterGuard.advance",
        always("spans_runs"),
        f"{COUNTERS}::test_the_last_dump_of_an_earlier_run_ends_no_wait",
    ),
    Mutation(
        "count a folder as searched while another process has its dump",
        "DumpFolder.guard_state",
        assign("all_names", "set()"),
        f"{COUNTERS}::test_a_host_is_not_back_while_a_worker_that_has_not_joined_has_its_dump",
    ),
    Mutation(
        "let a pipeline's ttl run again after a later write",
        "pipeline:_number",
        never("TimeToLive"),
        f"{REPEATED}::test_a_repeated_pipeline_repeats_failures_and_reads_as_they_were",
    ),
    Mutation(
        "count a lone member's table as the end of its migrations",
        "Inspection._on_table",
        assign("min_members", "True"),
        "tests/integration/servers/test_http.py::test_a_new_member_is_ready_once_the_partitions_have_moved",
    ),
    Mutation(
        "roll back a write that a later, confirmed one has replaced",
        "Ownership._newest_first",
        skip("staying followed_by"),
        "tests/integration/cluster/test_overdue_writes.py"
        "::test_no_rollback_undoes_a_write_that_was_confirmed_before_an_earlier_one",
    ),
)
