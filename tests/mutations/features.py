"""Planted mutations of locks, reliable topics, entry events and write-behind."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import ENTRY_EVENTS, Mutation
from tests.mutations.faults import (
    always,
    assign,
    drop,
    never,
    returns,
)

LOCK_LOAD: Final = "locks campaign"
TOPIC_LOAD: Final = "topics campaign"
BEHIND_LOAD: Final = "behind campaign"


FEATURE_MUTATIONS: Final = (
    Mutation(
        "give a lock before the copies know of it",
        "LockService._commit",
        always("pending"),
        LOCK_LOAD,
        first=1,
    ),
    Mutation(
        "let a position point after messages that were not read",
        "cluster:ReliableSubscription.position",
        returns("format_position(self._cursor or {})"),
        TOPIC_LOAD,
    ),
    Mutation(
        "note as events what a stalled owner hears of others",
        "EventOwner.on_change",
        never("replication"),
        "tests/integration/structures/test_entry_events.py::test_what_a_stalled_owner_hears_of_others_is_a_gap",
    ),
    Mutation(
        "keep a log of events that lacks a rollback",
        "EventOwner._discard_if_failed",
        never("exception"),
        "tests/integration/structures/test_entry_events.py"
        "::test_a_write_that_is_rolled_back_is_reported_as_a_gap[simulated]",
    ),
    Mutation(
        "give the events of a new owner before the gap of the former",
        "EntryEvents._end_round",
        assign("gapless", "self._former | {m: one.has_served for m, one in self._sources.items()}"),
        f"{ENTRY_EVENTS}::test_a_gap_in_the_log_of_a_former_owner_precedes_the_events_of_the_next",
    ),
    Mutation(
        "take a write out of the queue that came after the one that was stored",
        "WriteBehind._dequeue",
        (drop("version"), assign("tombstone", "Entry(None, waiting.hlc, waiting.origin, ends_at)")),
        BEHIND_LOAD,
    ),
)
