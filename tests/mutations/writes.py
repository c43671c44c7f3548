"""Planted mutations of batched writes, and of splitting a batch."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import (
    GATHERED,
    Mutation,
)
from tests.mutations.faults import (
    always,
    assign,
    condition,
    drop,
    instead,
    never,
    skip,
    swap,
)

BATCH: Final = "tests/unit/cluster/replication/test_pending_batch.py"
SENT: Final = "tests/unit/cluster/replication/test_sending.py"
SAFEGUARDS: Final = "tests/integration/faults/test_safeguards.py"
MEMORY: Final = "tests/integration/cluster/test_memory.py"

CONFIRMATIONS: Final = "tests/integration/cluster/test_confirmations.py"

WRITE_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation("clear a map before the copies did", "Removals.clear", skip("gather"), CONFIRMATIONS),
    Mutation(
        "acknowledge a retry before the copies have the first attempt",
        "MapOwner._repeated",
        always("pending"),
        CONFIRMATIONS,
    ),
    Mutation(
        "invalidate tags before the copies did",
        "Removals.invalidate",
        skip("gather"),
        CONFIRMATIONS,
    ),
    Mutation(
        "send a write with a later stamp to those copies only that have not confirmed it",
        "Sender._reconcile",
        skip("waiting"),
        SENT,
    ),
    Mutation(
        "hand a partition over with writes that only a quorum has",
        "Handover.release",
        swap("pending.waiting", "not pending.is_over"),
        CONFIRMATIONS,
    ),
    Mutation(
        "gathered writes: take those of a former owner",
        "Holder._on_replicate_each",
        drop("rows epoch"),
        CONFIRMATIONS,
    ),
    Mutation(
        "gathered writes: take those of another side's owner",
        "Holder._on_replicate_each",
        drop("owners partition"),
        CONFIRMATIONS,
    ),
    Mutation(
        "batches of writes: the first copy that confirms is enough",
        "PendingBatch.confirm",
        drop("not"),
        BATCH,
    ),
    Mutation(
        "batches of writes: anybody confirms them",
        "PendingBatch.confirm",
        condition("waiting", "self.waiting.pop(holder, None) is None"),
        BATCH,
    ),
    Mutation(
        "batches of writes: one that was taken apart is not confirmed",
        "PendingBatch.confirm",
        skip("for parts"),
        BATCH,
    ),
    Mutation(
        "batches of writes: their parts wait for the owner's copies of now",
        "PendingBatch._part",
        skip("waiting"),
        BATCH,
    ),
    Mutation(
        "batches of writes: their parts come after what was written later",
        "Ownership.replace",
        instead(
            "for pending",
            "for pending in before:\n"
            "    self.pending.update({} if pending is batch else {pending: None})\n"
            "self.pending.update(parts)",
        ),
        BATCH,
    ),
    Mutation(
        "batches of writes: answered with the first of their parts",
        "PendingBatch._part_ended",
        condition("left", "not self.is_over"),
        BATCH,
    ),
    Mutation(
        "batches of writes: a joining copy that was given up is one of the holders",
        "Ownership.deactivate",
        skip("held_by"),
        BATCH,
    ),
    Mutation(
        "batches of writes: a joining copy is not one of the holders",
        "Ownership.activate",
        skip("held_by"),
        BATCH,
    ),
    Mutation(
        "batches of writes: those of lost partitions are sent",
        "Sender._awaited",
        assign("awaited is_awaited", "[one for one in _apart([pending]) if holder]"),
        SENT,
    ),
    Mutation(
        "batches of writes: a message of any size", "Sender._add", drop("count", at=(4, 4)), SENT
    ),
    Mutation(
        "batches of writes: the first time to live is that of all",
        "Sender._send_each",
        never("ttls"),
        SENT,
    ),
    Mutation(
        "batches of writes: slow ones are confirmed as they are",
        "Sender._each_answered",
        drop("TRANSIT_MAX"),
        SENT,
    ),
    Mutation(
        "batches of writes: those with other copies travel along",
        "Commits.put_each",
        assign("batch get", "next(iter(batches.values()), None)"),
        GATHERED,
    ),
    Mutation(
        "batches of writes: nobody counts how many wait",
        "Commits._send_batches",
        assign("unconfirmed_count", "1"),
        MEMORY,
    ),
    Mutation(
        "batches of writes: one that is forgotten never ends",
        "Commits.end_overdue",
        swap("one.take_apart()", "()"),
        SAFEGUARDS,
    ),
    Mutation(
        "batches of writes: one absurd version refuses all",
        "Holder._on_replicate_each",
        drop("place refused"),
        GATHERED,
    ),
    Mutation(
        "batches of writes: an absurd version is taken",
        "Holder._on_replicate_each",
        never("place"),
        GATHERED,
    ),
)
