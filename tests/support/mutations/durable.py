"""Planted mutations of durable work."""

from __future__ import annotations

from typing import Final

from tests.support.mutations.catalogue import Mutation
from tests.support.mutations.faults import assign, drop, never, returns, skip

HOST: Final = "tests/unit/durable/test_host.py"
TAKEOVER: Final = "tests/unit/durable/test_takeover.py"
WORKFLOWS: Final = "tests/unit/durable/test_workflows.py"
FAULTS: Final = "tests/integration/durable/test_faults.py"

DURABLE_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "durable: no token check",
        "HolderOperation.run",
        drop("token"),
        f"{TAKEOVER}::test_a_longer_silence_moves_the_run_and_its_worker_records_nothing",
    ),
    Mutation(
        "durable: a write is acknowledged without a flush",
        "HostDatabase._flush",
        skip("sync_data"),
        f"{FAULTS}::test_each_acknowledged_submit_follows_a_flush",
    ),
    Mutation(
        "durable: a wait inside a block leaves memory",
        "stacks:is_guarded",
        returns("False"),
        "tests/unit/durable/test_waits.py",
    ),
    Mutation(
        "durable: a worker takes its own pause for the silence of others",
        "Peers.observe",
        assign("GAP_MAX", "now - self._observed_at, now"),
        f"{TAKEOVER}::test_a_pause_of_the_whole_host_moves_nothing",
    ),
    Mutation(
        "durable: a claim whose reply is lost stays",
        "Worker._claim_all",
        skip("reconcile"),
        f"{HOST}::test_a_call_whose_reply_is_lost_takes_effect_once",
    ),
    Mutation(
        "durable: a turn stores its state without its receipt",
        "EndTurn.apply",
        skip("add_receipt"),
        f"{HOST}::test_a_call_whose_reply_is_lost_takes_effect_once",
    ),
    Mutation(
        "durable: concurrency counts only the runs of one claim",
        "Choice.make",
        skip("count_active"),
        f"{HOST}::test_concurrency_holds_for_all_workers_and_for_steps",
    ),
    Mutation(
        "durable: a rate is not stored",
        "Choice.make",
        skip("write"),
        f"{HOST}::test_a_rate_holds_for_all_workers_and_for_steps",
    ),
    Mutation(
        "durable: the first worker takes all runs",
        "Choice._admit",
        never("share"),
        f"{HOST}::test_equal_work_spreads_over_idle_workers",
    ),
    Mutation(
        "durable: mail wakes no run that has left memory",
        "transitions:post",
        never("is_awaited"),
        f"{HOST}::test_parked_runs_beyond_the_limit_leave_memory_and_continue",
    ),
    Mutation(
        "durable: a missed clean-up counts as done",
        "Execution.has_missed_cleanup",
        returns("False"),
        f"{TAKEOVER}::test_a_clean_up_that_its_replay_misses_shows_as_failed",
    ),
    Mutation(
        "durable: a replay sleeps the whole length again", "Step.deadline", skip("save"), WORKFLOWS
    ),
)
