"""`ConsistentMachine`: the replicated state machine of a group. Pure.

The state depends only on the index, time, session and bytes of each command. No command or query raises an
exception: every replica rejects malformed bytes in the same way and stores nothing of them.
"""

from __future__ import annotations

from typing import Final, assert_never

import msgspec

from cache.consistent.state import grants, logs, maps
from cache.consistent.state.budget import StateBudget, topic_of
from cache.consistent.state.commands import (
    NAME_BYTES_MAX,
    AcquirePermits,
    AnyCommand,
    AnyQuery,
    AppendRecords,
    AwaitGrant,
    Code,
    CommandFailure,
    CommandResponse,
    CountDown,
    CounterAdd,
    CounterExchange,
    CounterGet,
    Destroy,
    GroupResult,
    LatchGet,
    LogRead,
    MapDelete,
    MapExchange,
    MapExchangeVersion,
    MapGet,
    MapPage,
    MapPutIfAbsent,
    MapSet,
    ReadHolders,
    ReleasePermits,
    RenewPermits,
    StructureKind,
    TakeIds,
    Withdraw,
    decode_command,
    decode_query,
    encode,
)
from cache.consistent.state.counters import Counters, Latches, Sequences
from cache.consistent.state.grants import Grants, request_key
from cache.consistent.state.logs import LogsState
from cache.consistent.state.maps import MapsState
from cache.errors import StorageMismatchError
from cache.upgrades import shards

VERSION: Final = 2
OLDEST_VERSION: Final = 2
"""The version of the snapshots that this release writes, and the oldest that it reads."""


class _SnapshotHead(msgspec.Struct, array_like=True):
    """The start of a snapshot of any format."""

    version: int


_Numbers = list[tuple[bytes, int]]


class _Snapshot(_SnapshotHead, forbid_unknown_fields=True):
    """The whole state. A later version adds fields at the end, with defaults."""

    maps: maps.State
    counters: _Numbers
    latches: _Numbers
    latch_counts: _Numbers
    ids: _Numbers
    grants: grants.State
    logs: logs.State
    old_jobs: shards.State


class ConsistentMachine:
    """The consistent structures of one group."""

    def __init__(self) -> None:
        self._budget = StateBudget()
        self._clear()

    def _clear(self) -> None:
        self._budget.used = 0
        self._maps = MapsState(self._budget)
        self._counters = Counters(self._budget)
        self._latches = Latches(self._budget)
        self._ids = Sequences(self._budget)
        self._grants = Grants(self._budget)
        self._logs = LogsState(self._budget)
        self.old_jobs = shards.Shards()

    @property
    def used_bytes(self) -> int:
        """Size of the state in bytes, as counted against `STATE_BYTES_MAX`."""
        return self._budget.used

    # -- commands --------------------------------------------------------------------------------

    def apply(self, command: bytes, *, index: int, time: float, session: int) -> bytes:
        """Expire the leases that are due at `time`, then apply `command`; return its response."""
        self._grants.advance(time, index)
        decoded = decode_command(command)
        if decoded is None:
            self.old_jobs.replay(command, session)
            return encode(CommandFailure(Code.MALFORMED))
        if not 0 < len(decoded.name) <= NAME_BYTES_MAX:
            return encode(CommandFailure(Code.NAME, NAME_BYTES_MAX))
        return encode(self._apply(decoded, index, session))

    def _apply(self, command: AnyCommand, index: int, session: int) -> CommandResponse:
        match command:
            case MapSet() | MapDelete() | MapPutIfAbsent() | MapExchange() | MapExchangeVersion():
                return self._maps.apply(command, index)
            case CounterAdd() | CounterExchange():
                return self._counters.apply(command)
            case AcquirePermits() | ReleasePermits() | Withdraw() | RenewPermits():
                return self._grants.apply(command, session, index)
            case CountDown():
                return self._latches.count_down(command)
            case TakeIds():
                return self._ids.take(command)
            case AppendRecords():
                return self._logs.append(command, index)
            case Destroy():
                return self._destroy(command)
            case _:
                assert_never(command)

    def _destroy(self, command: Destroy) -> CommandResponse:
        match command.kind:
            case StructureKind.MAP:
                return GroupResult(self._maps.destroy(command.name))
            case StructureKind.COUNTER:
                return GroupResult(self._counters.destroy(command.name))
            case StructureKind.LATCH:
                return GroupResult(self._latches.destroy(command.name))
            case StructureKind.IDS:
                return GroupResult(self._ids.destroy(command.name))
            case StructureKind.LOG:
                return GroupResult(self._logs.destroy(command.name))
            case StructureKind.SHARDS:
                return GroupResult(self.old_jobs.destroy(command.name))
            case _:
                return CommandFailure(Code.MALFORMED)

    def session_ended(self, session: int, *, index: int, time: float) -> None:
        """Release the holds of `session`, and remove its waiters."""
        self._grants.advance(time, index)
        self._grants.session_ended(session, index)
        self.old_jobs.session_ended(session)

    @property
    def due_at(self) -> float:
        """The group's time at which the next lease expires."""
        return self._grants.due_at

    def expire(self, *, index: int, time: float) -> None:
        """Expire the leases that are due at `time`."""
        self._grants.advance(time, index)

    def note_loss(self, index: int) -> None:
        """Record that entries before `index` were lost. Logs reuse offsets, so subscribers start over."""
        self._logs.renew(index)

    @property
    def ids(self) -> Sequences:
        """The generators of ids."""
        return self._ids

    # -- queries ---------------------------------------------------------------------------------

    def query(self, data: bytes) -> bytes | None:
        """Return the response to a query, or None if the query has to wait."""
        query = decode_query(data)
        if query is None:
            return encode(CommandFailure(Code.MALFORMED))
        response = self._query(query)
        return None if response is None else encode(response)

    def _query(self, query: AnyQuery) -> CommandResponse | None:
        match query:
            case MapGet():
                return self._maps.get(query)
            case MapPage():
                return self._maps.page(query)
            case CounterGet():
                return self._counters.count(query.name)
            case AwaitGrant():
                return self._grants.await_grant(query)
            case ReadHolders():
                return self._grants.look(query)
            case LatchGet():
                return self._latches.look(query)
            case LogRead():
                return self._logs.read(query)
            case _:
                assert_never(query)

    def topic(self, data: bytes) -> bytes:
        """Return the topic of the object that a query reads; empty for a malformed query."""
        match decode_query(data):
            case MapGet(name=name, key=key):
                return topic_of(StructureKind.MAP, name, key)
            case MapPage(name=name):
                return topic_of(StructureKind.MAP, name)
            case CounterGet(name=name):
                return topic_of(StructureKind.COUNTER, name)
            case AwaitGrant(name=name, kind=kind, session=session, owner=owner):
                return topic_of(kind, name, request_key((session, owner)))
            case ReadHolders(name=name, kind=kind):
                return topic_of(kind, name)
            case LatchGet(name=name):
                return topic_of(StructureKind.LATCH, name)
            case LogRead(name=name):
                return topic_of(StructureKind.LOG, name)
            case None:
                return b""

    def take_changed(self) -> list[bytes]:
        """Return the topics of the objects that changed since the last call."""
        return self._budget.take_changed()

    # -- snapshots -------------------------------------------------------------------------------

    def snapshot(self) -> bytes:
        """Return the whole state; equal states give equal bytes."""
        return msgspec.msgpack.encode(
            (  # The fields of `_Snapshot`, of which the maps are encoded already.
                VERSION,
                self._maps.encoded_state(),
                self._counters.state(),
                self._latches.state(),
                self._latches.counts(),
                self._ids.state(),
                self._grants.state(),
                self._logs.state(),
                self.old_jobs.state,
            )
        )

    def restore(self, data: bytes) -> None:
        """Replace the state with a result of `snapshot`. All old and new objects count as changed.

        Raises:
            StorageMismatchError: the snapshot has another format. The state is unchanged.
        """
        version = msgspec.msgpack.decode(data, type=_SnapshotHead).version
        if not OLDEST_VERSION <= version <= VERSION:
            raise StorageMismatchError(
                f"the snapshot has format {version}; this release reads {VERSION}"
            )
        snapshot = msgspec.msgpack.decode(data, type=_Snapshot)
        self._mark_all_changed()
        self._clear()
        self._maps.restore(snapshot.maps)
        self._counters.restore(snapshot.counters)
        self._latches.restore(snapshot.latches)
        self._latches.restore_counts(snapshot.latch_counts)
        self._ids.restore(snapshot.ids)
        self._grants.restore(snapshot.grants)
        self._logs.restore(snapshot.logs)
        self.old_jobs.state = snapshot.old_jobs

    def _mark_all_changed(self) -> None:
        for name, entries in self._maps.state():
            for key, _, _ in entries:
                self._budget.changed(StructureKind.MAP, name, key)
        for kind, numbers in (
            (StructureKind.COUNTER, self._counters),
            (StructureKind.LATCH, self._latches),
            (StructureKind.IDS, self._ids),
        ):
            for name, _ in numbers.state():
                self._budget.changed(kind, name)
        self._grants.mark_changed()
        for name, *_ in self._logs.state():
            self._budget.changed(StructureKind.LOG, name)
