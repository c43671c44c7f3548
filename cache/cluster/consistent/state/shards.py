"""The replicated state of durable work: each application's members, shard owners and records. Pure.

The members decide who should own a shard. This state only judges their claims and writes: of two claims that
saw one token the first wins, and only the latest token writes. A member is removed with its session. That
raises the tokens of its shards, so none of its writes counts after that.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from cache.cluster.consistent.state.budget import StateBudget, map_head
from cache.cluster.consistent.state.commands import (
    BATCH_BYTES_MAX,
    COST,
    INT64_MAX,
    NAME_BYTES_MAX,
    ClaimShards,
    Code,
    CommandFailure,
    CommandResponse,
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
_ENCODER: Final = msgspec.msgpack.Encoder()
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


class _Overlay:
    """Collects the changes of a shard whose records are frozen, because a snapshot has yet to encode them."""

    def __init__(self, frozen: dict[bytes, bytes]) -> None:
        self.frozen = frozen
        self._written: dict[bytes, bytes] = {}
        self._deleted: dict[bytes, None] = {}
        """Frozen keys that were deleted. Such a key loses its position, even if it is written again."""

    def change(self, changes: dict[bytes, bytes | None]) -> int:
        """Record `changes`; return by how many bytes the shard grew."""
        for key, value in changes.items():
            if key in self.frozen and key not in self._deleted:
                self._written.setdefault(key, self.frozen[key])
                if value is None:
                    self._deleted[key] = None
        return _change(self._written, changes)

    def merge(self, records: dict[bytes, bytes]) -> dict[bytes, bytes]:
        """Apply the changes to the frozen records or to a copy of them; return those."""
        for key in self._deleted:
            del records[key]
        records.update(self._written)
        return records


_Overlays = dict[tuple[bytes, int], _Overlay]
"""Overlays by application and shard."""


class Shards:
    """The durable work of all applications in a group.

    Records do not count against the budget, because a rejected write would block the deletes behind it.
    Instead, the members stop adding work when `ShardOwners.size_bytes` is too high.
    """

    def __init__(self, budget: StateBudget) -> None:
        self._budget = budget
        self._applications: State = {}
        self._overlays: _Overlays = {}

    # -- commands --------------------------------------------------------------------------------

    def apply(
        self, command: JoinOwners | EvictOwner | ClaimShards | WriteShards, session: int, index: int
    ) -> CommandResponse:
        """Apply a command of a session."""
        application = self._applications.get(command.name) or _Application()
        if isinstance(command, WriteShards):
            return _write(application, command, self._overlays)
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
        """Return up to `BATCH_BYTES_MAX` of the records of some shards, or one larger record.

        It goes from the newest key of a shard to the oldest. A delete moves keys only toward the oldest, and
        an insert goes behind the newest. So a series of pages misses no key that exists all the time.
        """
        application = self._applications.get(query.name) or _Application()
        found: list[tuple[int, int, dict[bytes, bytes]]] = []
        size, before = 0, query.before
        for shard in query.shards:
            records = self._records(query.name, shard)
            left, part = min(len(records), before or len(records)), dict[bytes, bytes]()
            found.append((shard, application.grants.get(shard, _UNOWNED)[0], part))
            for key, value in itertools.islice(
                reversed(records.items()), len(records) - left, None
            ):
                cost = COST + len(key) + len(value)
                if size and size + cost > BATCH_BYTES_MAX:
                    return ShardPage(found, left - len(part))
                part[key] = value
                size += cost
            before = 0
        return ShardPage(found, 0)

    def _records(self, name: bytes, shard: int) -> dict[bytes, bytes]:
        """Return the current records of a shard, for reading."""
        if overlay := self._overlays.get((name, shard)):
            return overlay.merge(overlay.frozen.copy())
        return (self._applications.get(name) or _Application()).records.get(shard, {})

    # -- snapshots -------------------------------------------------------------------------------

    def state(self) -> State:
        """Return the state. Its dicts are in the order of insertion, which is the same on all replicas."""
        return {
            name: replace(one, records={shard: self._records(name, shard) for shard in one.records})
            for name, one in self._applications.items()
        }

    def freeze(self, piece_bytes: int) -> tuple[int, Iterator[bytes]]:
        """Return the encoding of the present `state` in pieces; see `StateMachine.freeze`."""
        for overlay in self._overlays.values():  # An abandoned snapshot left these.
            overlay.merge(overlay.frozen)
        self._overlays, size_bytes_max = {}, COST
        heads: list[tuple[bytes, bytes, list[int]]] = []
        for name, one in self._applications.items():
            self._overlays |= {(name, shard): _Overlay(it) for shard, it in one.records.items()}
            # The records are the last field, and an empty dict is one byte.
            head = _ENCODER.encode(name) + _ENCODER.encode(replace(one, records={}))[:-1]
            heads.append((name, head, list(one.records)))
            size_bytes_max += len(head) + COST * (1 + len(one.records)) + one.size_bytes
        return size_bytes_max, self._encode(heads, piece_bytes)

    def _encode(
        self, heads: list[tuple[bytes, bytes, list[int]]], piece_bytes: int
    ) -> Iterator[bytes]:
        """Yield the frozen records, and thaw each shard as soon as it is encoded."""
        piece, encode_into = bytearray(map_head(len(heads))), _ENCODER.encode_into
        for name, head, shards in heads:
            piece += head + map_head(len(shards))
            for shard in shards:
                records = self._overlays[name, shard].frozen
                piece += _ENCODER.encode(shard) + map_head(len(records))
                for key, value in records.items():
                    encode_into(key, piece, -1)
                    encode_into(value, piece, -1)
                    if len(piece) >= piece_bytes:
                        yield bytes(piece)
                        piece.clear()
                self._overlays.pop((name, shard)).merge(records)
        yield bytes(piece)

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


def _write(application: _Application, command: WriteShards, overlays: _Overlays) -> CommandResponse:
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
        if overlays and (overlay := overlays.get((command.name, shard))):
            application.size_bytes += overlay.change(changes)
        elif changes:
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
