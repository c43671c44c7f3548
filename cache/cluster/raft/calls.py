"""The types of calls to a group and of their outcomes. Pure."""

from __future__ import annotations

from enum import IntEnum
from typing import Final, Protocol

from cache.cluster.raft.messages import EntryKind
from cache.cluster.raft.sessions import Effect, StateMachine

CALLABLE: Final = (
    EntryKind.COMMAND,
    EntryKind.OPEN_SESSION,
    EntryKind.CLOSE_SESSION,
    EntryKind.KEEP_SESSION,
)
"""The kinds of entries that callers may propose."""


class QueryMachine(StateMachine, Protocol):
    """A `StateMachine` that also serves queries. Pure."""

    def query(self, data: bytes) -> bytes | None:
        """Return the response to a query, or None if the query has to wait."""
        ...

    def topic(self, data: bytes) -> bytes:
        """Return the topic of the object that a query reads."""
        ...

    def take_changed(self) -> list[bytes]:
        """Return the topics that changed since the last call. Their long polls are evaluated again."""
        ...


class CallOutcome(IntEnum):
    """The outcome of a call. The numbers are on the wire."""

    DONE = 0
    """The call succeeded, and the response has its data."""
    NOTHING = 1
    """The query has no result yet."""
    NOT_LEADER = 2
    """Not applied: this replica is not the leader."""
    NO_GROUP = 3
    """Not applied: this member has no replica of that group."""
    UNKNOWN = 4
    """The entry may be applied, now or later."""
    SESSION_UNKNOWN = 5
    """Not applied by this call: the session is over."""
    DISCARDED = 6
    """The command was applied or abandoned earlier, and its response was discarded."""
    TOO_MANY_SESSIONS = 7
    """Not applied: no session can be opened."""


OUTCOMES: Final = {
    Effect.APPLIED: CallOutcome.DONE,
    Effect.REPEATED: CallOutcome.DONE,
    Effect.SESSION_UNKNOWN: CallOutcome.SESSION_UNKNOWN,
    Effect.DISCARDED: CallOutcome.DISCARDED,
    Effect.TOO_MANY_SESSIONS: CallOutcome.TOO_MANY_SESSIONS,
}
