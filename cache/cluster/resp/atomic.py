"""Transactions and scripts as an entry processor, which runs commands on several keys of one slot.

The ordinary handlers run on a `Draft`, whose methods never wait. Its changes take effect together if no key
has changed meanwhile. Otherwise the commands run again.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Mapping
from typing import Any, Final, cast

from cache.cluster.resp.commands import keys, scripts, strings
from cache.cluster.resp.database import Database, KeyClient
from cache.cluster.resp.processors import PROCESSORS, version_of
from cache.cluster.resp.replies import CommandError, ErrorReply, Reply, SimpleString, size_bytes
from cache.cluster.resp.values import to_key
from cache.codec import encode_key
from cache.coroutines import run_at_once
from cache.durations import DEFAULT
from cache.errors import CodecError
from cache.features.processors import MutableEntry
from cache.keys import K, Key, Ttl

# ruff: noqa: D102  (`SharedMap` documents the methods of `Draft`)

RUN: Final = "cache.resp.run"
ONE_DATABASE: Final = "ERR a transaction has one database; send COPY with DB outside MULTI"

WORK_BYTES_MAX: Final = 256 * 2**20
"""Bytes of values that one run may read, because it cannot be interrupted."""

ITEM_BYTES: Final = 128
"""Bytes that take as long to copy as one item of a list takes to handle."""

RECORD_BYTES: Final = 64
"""Upper bound for a replicated entry's bytes besides key and value."""

_ROWS: Final = {
    row.name.encode(): row for row in (*keys.COMMANDS, *scripts.COMMANDS, *strings.COMMANDS)
}


class Draft:
    """The entries of one run. Handlers use the draft as their `KeyClient` and as its `Database`."""

    # Any: values of all types.

    def __init__(self, entries: Iterable[MutableEntry], wall: float, value_bytes_max: int) -> None:
        self.entries = {entry.key: entry for entry in entries}
        self.wall: Callable[[], float] = lambda: wall
        self.value_bytes_max = value_bytes_max
        self._work_bytes = 0

    @property
    def map(self) -> Database:
        return self

    def map_of(self, database: int) -> Database:
        raise CommandError(ONE_DATABASE)

    def read_here(self, key: Key, missing: object) -> object:
        entry = self._charge(self.entries[key])
        value = entry.value if entry.exists else missing
        if isinstance(value, list):
            self._work_bytes += ITEM_BYTES * len(value)
        return value

    async def get(self, key: Key, default: object) -> object:
        return self.read_here(key, default)

    async def get_many(self, keys: Iterable[K]) -> dict[K, Any]:
        return {key: self.read_here(key, None) for key in keys if self.entries[key].exists}

    async def exists(self, key: Key) -> bool:
        return self.entries[key].exists

    async def ttl(self, key: Key) -> float | None:
        return self.entries[key].ttl

    async def set(self, key: Key, value: object, *, ttl: Ttl) -> None:
        entry = self.entries[key]
        entry.delete()  # This removes the tags.
        entry.set(value, ttl)
        self._charge(entry)

    async def set_many(self, items: Mapping[K, Any]) -> None:
        for key, value in items.items():
            await self.set(key, value, ttl=DEFAULT)

    async def delete_many(self, keys: Iterable[K]) -> int:
        count = 0
        for key in keys:
            count += self.entries[key].exists
            self.entries[key].delete()
        return count

    async def execute(self, key: Key, function: str, *arguments: Any) -> Any:
        result = PROCESSORS[function](self.entries[key], *arguments)
        self._charge(self.entries[key])
        return result

    def _charge(self, entry: MutableEntry) -> MutableEntry:
        self._work_bytes += len(entry.raw or b"")
        _require(self._work_bytes, WORK_BYTES_MAX, "the values that it handles")
        return entry


def run(
    entry: MutableEntry,
    commands: list[list[bytes]],
    watched: list[list[bytes]],
    context: list[Any],  # Any: a float, two integers and a bool
    *others: MutableEntry,
) -> list[object] | None:
    """Run commands, and return their packed replies. Return None if a watched key has another version.

    Args:
        entry: the entry of the first key.
        commands: the words of each command.
        watched: [key, version] of each watched key.
        context: the sender's wall time, `limits.value_bytes_max`, `limits.resp_output_bytes_max` and
            `Keyspace.is_replicated`.
        others: the entries of the other keys.

    Raises:
        CodecError: the run exceeds a limit, so nothing changes.
    """
    wall, value_bytes_max, reply_bytes_max, is_replicated = context
    draft = Draft((entry, *others), wall, value_bytes_max)
    if any(version_of(draft.entries[to_key(raw)]) != version for raw, version in watched):
        return None
    replies = [_reply(draft, words) for words in commands]
    size = size_bytes(replies)
    _require(size, reply_bytes_max, "its replies (limits.resp_output_bytes_max)")
    if is_replicated:
        for key, one in draft.entries.items():
            if (changed := one.take()) is not None:
                size += RECORD_BYTES + len(encode_key(key)) + len(changed.value or b"")
        _require(size, value_bytes_max, "its changes and replies (limits.value_bytes_max)")
    return [_pack(reply) for reply in replies]


def _require(size: int, limit: int, what: str) -> None:
    if size > limit:
        raise CodecError(f"split this transaction, because {what} are over {limit} bytes")


def _reply(draft: Draft, words: list[bytes]) -> Reply:
    row = _ROWS[words[0].lower()]
    if row.subcommands:
        row = row.subcommands[words[1].lower()]
    # The casts hold because every command with keys accepts a `KeyClient` and gives a reply.
    handler = cast("Callable[[KeyClient, list[bytes]], object]", row.handler)
    try:
        reply = handler(draft, words)
        if isinstance(reply, Coroutine):
            reply = run_at_once(reply)
    except CommandError as error:
        reply = ErrorReply(str(error))
    return cast(Reply, reply)


def _pack(reply: Reply) -> object:
    if isinstance(reply, SimpleString):
        return "+" + reply.text.decode()
    return "-" + reply.text if isinstance(reply, ErrorReply) else reply


def unpack(packed: Reply | str) -> Reply:
    """Return the reply for one item of the result of `run`."""
    if not isinstance(packed, str):
        return packed
    return SimpleString(packed[1:].encode()) if packed[0] == "+" else ErrorReply(packed[1:])


RESP_PROCESSORS: Final[Mapping[str, Callable[..., object]]] = {**PROCESSORS, RUN: run}
"""All processors of the Redis port."""
