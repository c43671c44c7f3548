"""Planted mutations of durable work."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation
from tests.mutations.faults import after, assign, instead, never, returns, skip

UNIT: Final = "tests/unit/durable"
SHARDS: Final = "tests/unit/cluster/consistent/test_shards.py"

DURABLE_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation("durable: no token check", "entries:judge", returns("[]"), f"{UNIT}/test_journal.py"),
    Mutation(
        "durable: a write is acknowledged without a flush",
        "Journal.commit",
        skip("flush"),
        f"{UNIT}/test_journal.py",
    ),
    Mutation(
        "durable: a request is answered before its commit",
        "Owner.serve",
        skip("commit"),
        f"{UNIT}/test_entities.py",
    ),
    Mutation(
        "durable: a body goes on before its step is stored",
        "Branch.step",
        skip("commit", at=(2, 2)),
        f"{UNIT}/test_host.py",
    ),
    Mutation(
        "durable: a step is recorded before its body",
        "Branch.step",
        after("Step", "self._end(step, b'\\x01\\xc0')\nawait execution.commit()"),
        f"{UNIT}/test_workflows.py",
    ),
    Mutation(
        "durable: a turn stores its state without its reply",
        "Replies._store",
        skip("put"),
        f"{UNIT}/test_entities.py",
    ),
    Mutation(
        "durable: a key is forgotten at the end of its run",
        "Runs._remove_later",
        assign("keep_keyed", "0"),
        f"{UNIT}/test_tasks.py",
    ),
    Mutation(
        "durable: a replay sleeps the whole length again",
        "Step.deadline",
        skip("save"),
        f"{UNIT}/test_workflows.py",
    ),
    Mutation(
        "durable: a shard moves while a body runs",
        "Member._reconcile",
        instead("busy is_idle", "busy = set()"),
        f"{UNIT}/test_host.py",
    ),
    Mutation(
        "durable: a tick has no record",
        "Schedules._tick",
        skip("put"),
        f"{UNIT}/test_schedules.py",
    ),
    Mutation(
        "durable: a halted body makes further steps",
        "Execution.check",
        never("is_halted"),
        f"{UNIT}/test_workflows.py",
    ),
    Mutation(
        "durable: Raft checks no token",
        "shards:_write",
        instead(
            "grants application", "grants = {one[0]: (one[1], command.member) for one in writes}"
        ),
        SHARDS,
    ),
    Mutation(
        "durable: an evicted member keeps its tokens", "shards:_remove", never("owner"), SHARDS
    ),
    Mutation(
        "durable: the write of an evicted member is acknowledged",
        "RaftStore._write",
        returns("()", "writes"),
        f"{UNIT}/test_cluster.py",
    ),
    Mutation(
        "durable: a worker without its store keeps its shards",
        "ClaimingStore._lapse",
        skip("update"),
        f"{UNIT}/test_cluster.py",
    ),
    Mutation(
        "durable: a dead member keeps its shards until its session ends",
        "RaftStore._evictions",
        returns("[]"),
        f"{UNIT}/test_cluster.py",
    ),
)
