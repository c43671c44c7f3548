"""The commands that run on rows: `EVAL`, and those that a script may call."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from cache.features.redis import lua
from cache.features.redis.arguments import integer
from cache.features.redis.command import RespCommand, command, find
from cache.features.redis.data import (
    groups,
    hashes,
    keys,
    lists,
    sets,
    sorted_sets,
    stream_info,
    streams,
    strings,
    whole,
)
from cache.features.redis.data.group import CommandGroup, counted_keys
from cache.features.redis.database import RedisDatabase
from cache.features.redis.replies import ErrorReply, Reply, ReplyError, SimpleString

_SCRIPTS: Final = CommandGroup("scripting")
_IN_SCRIPTS: Final = CommandGroup("")
"""Commands without keys in the form that a script gets."""


@_SCRIPTS.add("eval evalsha", -3, "2.6.0", "noscript", keys=counted_keys(2))
@_SCRIPTS.read("eval_ro evalsha_ro", -3, "7.0.0", "noscript", keys=counted_keys(2))
def eval_(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Run a Lua script.

    The port has replaced a digest by its script.
    """
    count = integer(words[2])
    if count < 0:
        raise ReplyError("ERR Number of keys can't be negative")
    if count > len(words) - 3:
        raise ReplyError("ERR Number of keys can't be greater than number of args")

    may_write = not (words[0].endswith(b"_ro") or b"no-writes" in lua.flags_of(words[1]))

    def call(called: list[bytes]) -> Reply:
        if called[0].lower() not in _CALLABLE:
            return ErrorReply("ERR Unknown Redis command called from script")
        return apply(db, called, _CALLABLE, may_write=may_write)

    script = lua.ScriptRun(call, lua.SECONDS_MAX - db.script_seconds)
    try:
        return script.run(words[1], words[3 : 3 + count], words[3 + count :])
    finally:
        db.script_seconds += script.seconds()


@_IN_SCRIPTS.read("time", 1, "")
def _time(db: RedisDatabase, words: list[bytes]) -> Reply:
    return [b"%d" % part for part in divmod(int(db.wall * 1_000_000), 1_000_000)]


@_IN_SCRIPTS.read("ping", 1, "")
@_IN_SCRIPTS.read("echo", 2, "")
def _echo(db: RedisDatabase, words: list[bytes]) -> Reply:
    return words[1] if len(words) > 1 else SimpleString(b"PONG")


@_IN_SCRIPTS.write("publish", 3, "")
def _publish(db: RedisDatabase, words: list[bytes]) -> Reply:
    db.charge(len(words[1]) + len(words[2]))
    db.published.append((words[1], words[2]))
    return 0


def _by_name(*commands: RespCommand) -> dict[bytes, RespCommand]:
    return {one.name.encode(): one for one in commands}


_GROUPS: Final = (
    keys.KEYS,
    strings.STRINGS,
    strings.BITMAPS,
    hashes.HASHES,
    lists.LISTS,
    sets.SETS,
    sorted_sets.SORTED_SETS,
    streams.STREAMS,
    groups.GROUPS,
)
_OBJECT: Final = tuple(keys.OBJECT.commands)
_ON_KEYS: Final = (
    *(one for group in _GROUPS for one in group.commands),
    command("object", -2, None, "2.2.3", "Describe a value.", group="generic", subcommands=_OBJECT),
    command(
        "xgroup",
        -2,
        None,
        "5.0.0",
        "Change consumer groups.",
        group="stream",
        subcommands=tuple(groups.XGROUP.commands),
    ),
    command(
        "xinfo",
        -2,
        None,
        "5.0.0",
        "Describe a stream.",
        group="stream",
        subcommands=tuple(stream_info.XINFO.commands),
    ),
)
COMMANDS: Final = (*_ON_KEYS, *_SCRIPTS.commands)
ON_ALL_KEYS: Final = _by_name(*whole.WHOLE.commands)
"""The port has its own paths for these outside a transaction, which work in pages."""
_CALLABLE: Final = _by_name(*_ON_KEYS, *_IN_SCRIPTS.commands, *whole.WHOLE.commands)
_ALL: Final = _by_name(
    *COMMANDS, *whole.WHOLE.commands, *keys.STEPS.commands, *streams.STEPS.commands
)


def apply(
    db: RedisDatabase,
    words: list[bytes],
    table: Mapping[bytes, RespCommand] = _ALL,
    *,
    may_write: bool = True,
) -> Reply:
    """Run one command, and return its reply or its error. Its function gets the name in lower case."""
    try:
        row = find(table, words)
        if row.apply is None:
            raise ReplyError(f"ERR '{row.name}' cannot run in a transaction")
        if not may_write and "readonly" not in row.flags:
            raise ReplyError("ERR Write commands are not allowed from read-only scripts.")
        if db.is_full and "write" in row.flags:
            if "denyoom" in row.flags:
                db.require_room()
            db.is_full = db.is_pipeline
        return row.apply(db, [words[0].lower(), *words[1:]])
    except ReplyError as error:
        return ErrorReply(str(error))


def changes_rows(name: bytes) -> bool:
    """Return whether a command, by its name in lower case, may write."""
    return name not in (b"object", b"xinfo") and "readonly" not in _ALL[name].flags


def keys_of(words: list[bytes]) -> list[bytes]:
    """Return the keys that a command names. A malformed one has none."""
    try:
        return find(_ALL, words).keys_of(words)
    except ReplyError:
        return []
