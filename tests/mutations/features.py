"""Mutations of locks, reliable topics, entry events and write-behind that random faults have to notice."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation
from tests.mutations.faults import (
    always,
    assign,
    before,
    drop,
    instead,
    never,
    returns,
    skip,
    swap,
)

FEATURES: Final = "features campaign"
LOCK_LOAD: Final = "locks campaign"
TOPIC_LOAD: Final = "topics campaign"
EVENT_LOAD: Final = "events campaign"
BEHIND_LOAD: Final = "behind campaign"


FEATURE_MUTATIONS: Final = (
    Mutation(
        "let the owner end a lease before its holder does",
        "_kept",
        returns("lease / 2"),
        LOCK_LOAD,
        first=1,
    ),
    Mutation(
        "give a lock before the copies know of it",
        "LockService._commit",
        always("pending"),
        LOCK_LOAD,
        first=1,
    ),
    Mutation(
        "ask a lock's owner for longer than there is time",
        "Router.ask_owner",
        swap("min(patience, remaining)", "patience"),
        LOCK_LOAD,
        first=13,
    ),
    Mutation(
        "say nothing of messages that were overwritten",
        "Ring.read",
        instead("missed append", "found.missed.append(0)"),
        TOPIC_LOAD,
    ),
    Mutation(
        "let a position point after messages that were not read",
        "ReliableSubscription.position",
        returns("format_position(self._cursor or {})"),
        TOPIC_LOAD,
    ),
    Mutation(
        "let an owner go on with a former owner's segment",
        "Ring.append",
        instead(
            "own origin",
            "last = self._segments.peekitem()[0] if self._segments else None\n"
            "self._own = last or (stamp, origin)",
        ),
        TOPIC_LOAD,
        first=6,
    ),
    Mutation(
        "hear a member that comes back from its beginning",
        "EntryEvents._follow_members",
        skip("sources UNKNOWN"),
        FEATURES,
        first=95,
    ),
    Mutation(
        "report a gap before what is older",
        "EntryEvents._missed",
        never("in_round"),
        FEATURES,
        first=95,
    ),
    Mutation(
        "do not hear all out when something may be missing",
        "EntryEvents._receive",
        drop("missed", at=(2, 2)),
        FEATURES,
        first=95,
    ),
    Mutation(
        "forget in a token who was taken for dead",
        "EntryEvents.token",
        skip("places former"),
        FEATURES,
        first=102,
    ),
    Mutation(
        "note as events what a stalled owner hears of others",
        "EventOwner.on_change",
        never("replication"),
        "tests/integration/structures/test_entry_events.py::test_what_a_stalled_owner_hears_of_others_is_a_gap",
    ),
    Mutation(
        "hide from other copies that a store has a write",
        "PartitionReplica._origin",
        drop("value"),
        BEHIND_LOAD,
        first=69,
    ),
    Mutation(
        "take a write out of the queue that came after the one that was stored",
        "WriteBehind._dequeue",
        (drop("version"), assign("tombstone", "Entry(None, held.hlc, held.origin, ends_at)")),
        BEHIND_LOAD,
    ),
    Mutation(
        "let the queue of a store grow",
        "Stores._check_room",
        never("queue_max"),
        BEHIND_LOAD,
        first=18,
    ),
    Mutation(
        "read from the store what waits to be deleted there",
        "Stores.load",
        never("value"),
        BEHIND_LOAD,
        first=1,
    ),
    Mutation(
        "give up on a store that failed once",
        "WriteBehind._run",
        before("longer backoff_max", "return"),
        BEHIND_LOAD,
        first=3,
    ),
)
