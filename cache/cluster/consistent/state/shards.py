"""The replicated state of durable work: each application's members, shard owners and records. Pure.

The members decide who should own a shard. This state only judges their claims and writes: of two claims that
saw one token the first wins, and only the latest token writes. A member lives as long as its session. Its end
raises the tokens of its shards, so none of its writes counts after that.
"""

from __future__ import annotations

import itertools
from typing import Final

import msgspec

from cache.cluster.consistent.state.budget import StateBudget
from cache.cluster.consistent.state.commands import (
    BATCH_BYTES_MAX,
    COST,
    INT64_MAX,
    NAME_BYTES_MAX,
    Answer,
    ClaimShards,
    Code,
    CommandFailure,
    CommandResult,
    EvictOwner,
    FencedShards,
    JoinOwners,
    ReadOwners,
    ReadShards,
    ShardOwners,
    ShardPage,
    StructureKind,
    WriteShards,
)
from cache.cluster.wire.messages import exact_decoder
from cache.errors import RemoteProtocolError

Writes = list[tuple[int, int, dict[bytes, bytes | None]]]
"""Shards, each with its token and its new values by key. None deletes the key."""

_decode_writes: Final = exact_decoder(msgspec.msgpack.Decoder(Writes), "the writes of shards")
_UNOWNED: Final = (0, "")


class _Member(msgspec.Struct, array_like=True):
    session: int
    offer: bytes
    number: int = 0
    """The number of its latest write."""
    parts: list[bytes] = []
    """The parts of that write, while it is incomplete."""


class _Application(msgspec.Struct, array_like=True):
    version: int = 0
    """The index of the last entry that changed the members or the grants."""
    size_bytes: int = 0
    members: dict[str, _Member] = {}
    grants: dict[int, tuple[int, str]] = {}
    """The token and the owner of each shard."""
    records: dict[int, dict[bytes, bytes]] = {}


State = dict[bytes, _Application]


class Shards:
    """The durable work of all applications in a group.

    Records do not count against the budget, because a refused write would block the deletes behind it.
    Instead, the members stop adding work when `ShardOwners.size_bytes` is too high.
    """

    def __init__(self, budget: StateBudget) -> None:
        self._budget = budget
        self._applications: State = {}

    # -- commands --------------------------------------------------------------------------------

    def apply(
        self, command: JoinOwners | EvictOwner | ClaimShards | WriteShards, session: int, index: int
    ) -> Answer:
        """Apply a command of a session."""
        application = self._applications.get(command.name) or _Application()
        if isinstance(command, WriteShards):
            return _write(application, command)
        if isinstance(command, JoinOwners):
            if not session:
                return CommandFailure(Code.NO_SESSION)
            if not 0 < len(command.member) <= NAME_BYTES_MAX:
                return CommandFailure(Code.NAME, NAME_BYTES_MAX)
            self._applications[command.name] = application
            member = application.members.setdefault(command.member, _Member(session, b""))
            member.session, member.offer = session, command.offer
        elif isinstance(command, EvictOwner):
            if not _remove(application, command.member):
                return CommandResult(False)
        elif not _claim(application, command):
            return CommandResult(False)
        self._note_change(command.name, index)
        return CommandResult(True)

    def session_ended(self, session: int, index: int) -> None:
        """Remove the members of `session`."""
        for name, application in self._applications.items():
            for member in [one for one, it in application.members.items() if it.session == session]:
                _remove(application, member)
                self._note_change(name, index)

    def _note_change(self, name: bytes, index: int) -> None:
        self._applications[name].version = index
        self._budget.changed(StructureKind.SHARDS, name)

    # -- queries ---------------------------------------------------------------------------------

    def owners(self, query: ReadOwners) -> ShardOwners | None:
        """Return the members and grants; None while their version equals `query.unless`."""
        application = self._applications.get(query.name) or _Application()
        if application.version == query.unless:
            return None
        members = {name: (one.session, one.offer) for name, one in application.members.items()}
        return ShardOwners(application.version, members, application.grants, application.size_bytes)

    def page(self, query: ReadShards) -> ShardPage:
        """Return approximately `BATCH_BYTES_MAX` of the records of some shards.

        It goes from the newest key of a shard to the oldest. A delete moves keys only toward the oldest, and
        an insert goes behind the newest. So a series of pages misses no key that exists all the time.
        """
        application = self._applications.get(query.name) or _Application()
        found: list[tuple[int, int, dict[bytes, bytes]]] = []
        size, before = 0, query.before
        for shard in query.shards:
            records = application.records.get(shard, {})
            left, part = min(len(records), before or len(records)), dict[bytes, bytes]()
            found.append((shard, application.grants.get(shard, _UNOWNED)[0], part))
            for key, value in itertools.islice(
                reversed(records.items()), len(records) - left, None
            ):
                if size >= BATCH_BYTES_MAX:
                    return ShardPage(found, left - len(part))
                part[key] = value
                size += COST + len(key) + len(value)
            before = 0
        return ShardPage(found, 0)

    # -- snapshots -------------------------------------------------------------------------------

    def state(self) -> State:
        """Return the state. Its dicts are in the order of insertion, which is the same on all replicas.

        Plain dicts of bytes are encoded without a step in Python, so a snapshot barely delays the event loop.
        """
        return self._applications

    def restore(self, state: State) -> None:
        """Load a result of `state` into this empty instance."""
        self._applications = state
        self.mark_changed()

    def mark_changed(self) -> None:
        """Mark all applications as changed."""
        for name in self._applications:
            self._budget.changed(StructureKind.SHARDS, name)


def _remove(application: _Application, member: str) -> bool:
    for shard, (token, owner) in application.grants.items():
        if owner == member and member:
            application.grants[shard] = token + 1, ""
    return application.members.pop(member, None) is not None


def _claim(application: _Application, command: ClaimShards) -> bool:
    has_changed = False
    for shard, seen, token, member in command.claims:
        is_current = seen == application.grants.get(shard, _UNOWNED)[0]
        if is_current and seen < token < INT64_MAX and member in application.members:
            application.grants[shard], has_changed = (token, member), True
    return has_changed


def _write(application: _Application, command: WriteShards) -> Answer:
    member = application.members.get(command.member)
    if member is None:
        return CommandResult(False)
    if command.part == 0 and command.number > member.number:
        member.number, member.parts = command.number, []
    elif not member.parts or (command.number, command.part) != (member.number, len(member.parts)):
        return CommandFailure(Code.WITHDRAWN)
    member.parts.append(command.data)
    if not command.is_last:
        return CommandResult(True)
    data, member.parts = b"".join(member.parts), []
    try:
        writes = _decode_writes(data)
    except RemoteProtocolError:
        return CommandFailure(Code.MALFORMED)
    grants = application.grants
    if fenced := [one for one, token, _ in writes if grants.get(one) != (token, command.member)]:
        return FencedShards(fenced)
    for shard, _, changes in writes:
        if changes:
            application.size_bytes += _change(application.records.setdefault(shard, {}), changes)
    return CommandResult(True)


def _change(records: dict[bytes, bytes], changes: dict[bytes, bytes | None]) -> int:
    """Apply changes to the records of one shard; return by how many bytes they grew."""
    growth = 0
    for key, value in changes.items():
        if (old := records.get(key)) is not None:
            growth -= COST + len(key) + len(old)
        if value is None:
            records.pop(key, None)
        else:
            records[key] = value
            growth += COST + len(key) + len(value)
    return growth
