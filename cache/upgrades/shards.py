"""Replays the jobs that the first release stored in a Raft group, until they move into a database.

Its members owned shards, and only the latest owner's writes counted. So the replay follows the owners too.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import msgspec

from cache.values.keys import INT64_MAX

_UNOWNED: Final = (0, "")


class _Command(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    name: bytes


class _Join(_Command, tag=17):
    member: str
    offer: bytes


class _Evict(_Command, tag=18):
    member: str


class _Claim(_Command, tag=19):
    claims: list[tuple[int, int, int, str]]
    """Shards, each with the token that it must still have, its next token and its next owner."""


class _Write(_Command, tag=20):
    member: str
    number: int
    part: int
    data: bytes
    is_last: bool


class _ShardOwner(msgspec.Struct, array_like=True):
    session: int
    offer: bytes
    number: int = 0
    """The number of its latest write."""
    parts: list[bytes] = []
    """The parts of that write, while it is incomplete."""


class Application(msgspec.Struct, array_like=True):
    """The jobs of one application, as a snapshot has them."""

    version: int = 0
    size_bytes: int = 0
    members: dict[str, _ShardOwner] = {}
    grants: dict[int, tuple[int, str]] = {}
    """The token and the owner of each shard."""
    records: dict[int, dict[bytes, bytes]] = {}


State = dict[bytes, Application]

_AnyCommand = _Join | _Evict | _Claim | _Write
_COMMANDS: Final[msgspec.msgpack.Decoder[_AnyCommand]] = msgspec.msgpack.Decoder(_AnyCommand)
_WRITES: Final = msgspec.msgpack.Decoder(list[tuple[int, int, dict[bytes, bytes | None]]])


class Shards:
    """The old jobs of all applications in a group."""

    def __init__(self) -> None:
        self.state: State = {}

    def replay(self, data: bytes, session: int) -> None:
        """Apply a command of the first release. Ignore any other bytes."""
        if not session:
            return
        with suppress(msgspec.MsgspecError, ValueError, OverflowError, RecursionError):
            command = _COMMANDS.decode(data)
            application = self.state.get(command.name) or Application()
            match command:
                case _Join(member=member):
                    self.state[command.name] = application
                    application.members.setdefault(member, _ShardOwner(0, b"")).session = session
                case _Evict():
                    _remove(application, command.member)
                case _Claim():
                    _claim(application, command)
                case _Write():
                    _write(application, command)

    def session_ended(self, session: int) -> None:
        """Remove the members of `session`."""
        for application in self.state.values():
            for member in [one for one, it in application.members.items() if it.session == session]:
                _remove(application, member)

    def destroy(self, name: bytes) -> bool:
        """Drop the jobs of an application; return whether it had any."""
        return self.state.pop(name, None) is not None


def _remove(application: Application, member: str) -> None:
    for shard, (token, owner) in application.grants.items():
        if owner == member and member:
            application.grants[shard] = token + 1, ""
    application.members.pop(member, None)


def _claim(application: Application, command: _Claim) -> None:
    for shard, seen, token, member in command.claims:
        is_current = seen == application.grants.get(shard, _UNOWNED)[0]
        if is_current and seen < token < INT64_MAX and member in application.members:
            application.grants[shard] = token, member


def _write(application: Application, command: _Write) -> None:
    if (member := application.members.get(command.member)) is None:
        return
    if command.part == 0 and command.number > member.number:
        member.number, member.parts = command.number, []
    elif not member.parts or (command.number, command.part) != (member.number, len(member.parts)):
        return
    member.parts.append(command.data)
    if not command.is_last:
        return
    data, member.parts = b"".join(member.parts), []
    writes = _WRITES.decode(data)
    if all(application.grants.get(shard) == (token, command.member) for shard, token, _ in writes):
        for shard, _, changes in writes:
            records = application.records.setdefault(shard, {})
            for key, value in changes.items():
                if value is None:
                    records.pop(key, None)
                else:
                    records[key] = value
