"""The applied state of a group: a state machine behind a table of sessions. Pure and deterministic.

A session makes a retried command take effect once. Its number is the index of the entry that opened it. The
client numbers its commands from 1 and retries each under the same number. The table keeps the response for as
long as the client may retry. The table is part of the applied state, so snapshots include it and it is equal
on all replicas.

Sessions expire by the group's clock (`LogEntry.time`), which every replica reads from the log. That clock
pauses while there is no leader, so an election expires no session. If an expiry is due and no client writes,
the leader appends an empty entry.

Source: Ongaro's dissertation, 2014, §6.3.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum
from typing import Final, Protocol

import msgspec

from cache.cluster.raft.messages import ChangedRows, EntryKind, LogEntry, decode_rows

SESSIONS_MAX: Final = 100_000
"""Limit of open sessions in one group. Further ones are rejected."""

RESPONSES_MAX: Final = 1024
"""Responses kept for one session; the oldest are discarded. A caller's window keeps it below that."""

LIFETIME_MAX: Final = 86_400.0
"""Seconds that a session may live without a command."""


class StateMachine(Protocol):
    """The state that a group replicates. It must depend only on the arguments of its methods."""

    def apply(self, command: bytes, *, index: int, time: float, session: int) -> bytes:
        """Apply one command; return its response.

        `index` rises, and `time` is the group's clock. `session` is an open session, or 0 for none.
        """
        ...

    def session_ended(self, session: int, *, index: int, time: float) -> None:
        """Release the resources of a session that was closed or has expired."""
        ...

    @property
    def due_at(self) -> float:
        """The group's time at which something expires next; infinite if nothing does."""
        ...

    def expire(self, *, index: int, time: float) -> None:
        """Expire everything that is due at `time`."""
        ...

    def snapshot(self) -> bytes:
        """Return the whole state; equal states give equal bytes."""
        ...

    def restore(self, data: bytes) -> None:
        """Replace the state by one that `snapshot` returned."""
        ...


class Effect(Enum):
    """The outcome of applying an entry."""

    APPLIED = "applied"
    REPEATED = "repeated"
    """The command was applied earlier, and the response is the stored one."""
    SESSION_UNKNOWN = "session unknown"
    """Not applied: the session is not, or no longer, open."""
    DISCARDED = "discarded"
    """The command was applied or abandoned earlier, and its response was discarded."""
    TOO_MANY_SESSIONS = "too many sessions"
    """Not applied: no further session can be opened."""


class AppliedEntry(msgspec.Struct, frozen=True):
    """The outcome and response of an applied entry."""

    effect: Effect
    response: bytes = b""
    """The state machine's response, or as text the number of a new session or the version of a database."""


@dataclass(slots=True)
class _Session:
    lifetime: float
    ends_at: float
    finished_through: int = 0
    """All commands up to this sequence number are finished."""
    responses: dict[int, bytes] = field(default_factory=dict)


class _Saved(msgspec.Struct, array_like=True):
    """The data of a snapshot."""

    index: int
    sessions: list[tuple[int, float, float, int, list[tuple[int, bytes]]]]
    state: bytes
    versions: dict[str, int] = {}


class AppliedState:
    """Applies entries, in order, each once.

    Args:
        machine: the state.
        index_offset: added to the indexes that the machine gets, see `founding.index_offset`.
    """

    def __init__(self, machine: StateMachine, *, index_offset: int = 0) -> None:
        self.index = 0
        """Index of the last applied entry."""
        self.is_used = False
        """Whether a session, a command or a snapshot was applied."""
        self.versions: dict[str, int] = {}
        """The index of the last change of each database. Their rows are in files, see `files.py`."""
        self._rows: list[tuple[int, ChangedRows]] = []
        self._machine = machine
        self._index_offset = index_offset
        self._sessions: dict[int, _Session] = {}
        self._none_ends_before = math.inf
        """Lower bound of all session expiries. It avoids a scan per entry, and snapshots omit it."""

    @property
    def session_count(self) -> int:
        """Number of open sessions."""
        return len(self._sessions)

    @property
    def due_at(self) -> float:
        """The group's time before which nothing expires. From then on the log needs an entry."""
        return min(self._none_ends_before, self._machine.due_at)

    def apply(self, entry: LogEntry) -> AppliedEntry:
        """Apply one committed entry."""
        assert entry.index > self.index, "an entry is applied once"
        self.index = entry.index
        self._end_sessions(entry)
        if entry.time >= self._machine.due_at:
            self._machine.expire(index=self._index_offset + entry.index, time=entry.time)
        self.is_used = self.is_used or entry.kind not in (EntryKind.NOOP, EntryKind.MEMBERS)
        match entry.kind:
            case EntryKind.COMMAND:
                return self._command(entry)
            case EntryKind.OPEN_SESSION:
                return self._open(entry)
            case EntryKind.CLOSE_SESSION:
                return self._close(entry)
            case EntryKind.KEEP_SESSION:
                return self._keep(entry)
            case EntryKind.ROWS:
                return self._change_rows(entry)
            case EntryKind.NOOP | EntryKind.MEMBERS:
                return AppliedEntry(Effect.APPLIED)

    def take_rows(self) -> list[tuple[int, ChangedRows]]:
        """Return the changes of databases since the last call, each with its index."""
        rows, self._rows = self._rows, []
        return rows

    def _change_rows(self, entry: LogEntry) -> AppliedEntry:
        rows = decode_rows(entry.data)
        if rows.base != self.versions.get(rows.name, 0):
            return AppliedEntry(Effect.DISCARDED)
        self.versions[rows.name] = entry.index
        self._rows.append((entry.index, rows))
        return AppliedEntry(Effect.APPLIED, str(entry.index).encode())

    def snapshot(self) -> bytes:
        """Return sessions and state; equal on all replicas that applied the same entries."""
        sessions = [
            (number, one.lifetime, one.ends_at, one.finished_through, sorted(one.responses.items()))
            for number, one in sorted(self._sessions.items())
        ]
        saved = _Saved(self.index, sessions, self._machine.snapshot(), self.versions)
        return msgspec.msgpack.encode(saved)

    def restore(self, data: bytes) -> None:
        """Replace sessions and state with a result of `snapshot`."""
        self.is_used = True
        saved = msgspec.msgpack.decode(data, type=_Saved)
        self.index, self.versions = saved.index, saved.versions
        self._sessions = {
            number: _Session(lifetime, ends_at, finished_through, dict(responses))
            for number, lifetime, ends_at, finished_through, responses in saved.sessions
        }
        self._none_ends_before = self._first_end()
        self._machine.restore(saved.state)

    # -- sessions --------------------------------------------------------------------------------

    def _end_sessions(self, entry: LogEntry) -> None:
        if entry.time < self._none_ends_before:
            return
        over = [number for number, one in self._sessions.items() if one.ends_at <= entry.time]
        for number in over:
            self._end(number, entry)
        self._none_ends_before = self._first_end()

    def end_all_sessions(self, entry: LogEntry) -> None:
        """End the sessions of a restored state, whose processes are gone."""
        for number in list(self._sessions):
            self._end(number, entry)

    def _first_end(self) -> float:
        return min((one.ends_at for one in self._sessions.values()), default=math.inf)

    def _end(self, number: int, entry: LogEntry) -> None:
        del self._sessions[number]
        index = self._index_offset + entry.index
        self._machine.session_ended(number, index=index, time=entry.time)

    def _open(self, entry: LogEntry) -> AppliedEntry:
        if len(self._sessions) >= SESSIONS_MAX:
            return AppliedEntry(Effect.TOO_MANY_SESSIONS)
        lifetime = _read_lifetime(entry.data)
        self._sessions[entry.index] = _Session(lifetime, entry.time + lifetime)
        self._none_ends_before = min(self._none_ends_before, entry.time + lifetime)
        return AppliedEntry(Effect.APPLIED, str(entry.index).encode())

    def _close(self, entry: LogEntry) -> AppliedEntry:
        if entry.session not in self._sessions:
            return AppliedEntry(Effect.SESSION_UNKNOWN)
        self._end(entry.session, entry)
        return AppliedEntry(Effect.APPLIED)

    def _keep(self, entry: LogEntry) -> AppliedEntry:
        session = self._sessions.get(entry.session)
        if session is None:
            return AppliedEntry(Effect.SESSION_UNKNOWN)
        session.ends_at = entry.time + session.lifetime
        return AppliedEntry(Effect.APPLIED)

    # -- commands --------------------------------------------------------------------------------

    def _command(self, entry: LogEntry) -> AppliedEntry:
        if entry.session == 0:
            return AppliedEntry(Effect.APPLIED, self._run(entry))
        session = self._sessions.get(entry.session)
        if session is None:
            return AppliedEntry(Effect.SESSION_UNKNOWN)
        session.ends_at = entry.time + session.lifetime
        if entry.sequence in session.responses:
            return AppliedEntry(Effect.REPEATED, session.responses[entry.sequence])
        if entry.sequence <= session.finished_through:
            return AppliedEntry(Effect.DISCARDED)
        response = self._run(entry)
        session.responses[entry.sequence] = response
        self._discard_responses(session, entry.finished_through)
        return AppliedEntry(Effect.APPLIED, response)

    def _run(self, entry: LogEntry) -> bytes:
        index = self._index_offset + entry.index
        return self._machine.apply(entry.data, index=index, time=entry.time, session=entry.session)

    def _discard_responses(self, session: _Session, finished_through: int) -> None:
        """Discard the responses up to `finished_through`. Commands up to that number never run again."""
        if len(session.responses) > RESPONSES_MAX:
            finished_through = max(finished_through, min(session.responses))
        first, last = session.finished_through + 1, max(session.finished_through, finished_through)
        session.finished_through = last
        over: Iterable[int] = range(first, last + 1)
        if last - first >= len(session.responses):  # A client may send a huge bound.
            over = [one for one in session.responses if one <= last]
        for sequence in over:
            session.responses.pop(sequence, None)


def _read_lifetime(data: bytes) -> float:
    """Return the seconds in `data`; `LIFETIME_MAX` if they are malformed or out of range."""
    try:
        lifetime = float(data)
    except ValueError:
        return LIFETIME_MAX
    return lifetime if 0 < lifetime < LIFETIME_MAX else LIFETIME_MAX
