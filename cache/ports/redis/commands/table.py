"""The table of all commands, and `COMMAND`, which describes them."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Final

from cache.features.redis.arguments import SYNTAX
from cache.features.redis.command import RespCommand, command
from cache.features.redis.data import table as data
from cache.features.redis.patterns import matcher
from cache.features.redis.replies import Reply, ReplyError
from cache.ports.redis.client import RedisClient
from cache.ports.redis.commands import (
    connection,
    keys,
    pubsub,
    scripts,
    server,
    transactions,
)

INFO_NAMES_MAX: Final = 1024
"""Maximum number of names in one `COMMAND INFO`. Each description takes up to 6 KB to build."""


def command_all(client: RedisClient, words: list[bytes]) -> Reply:
    """COMMAND."""
    return [one.row() for one in TABLE.values()]


def command_count(client: RedisClient, words: list[bytes]) -> Reply:
    """COMMAND COUNT."""
    return len(TABLE)


def _find(name: bytes) -> RespCommand | None:
    """Return a command, or by `container|subcommand` a subcommand."""
    first, _, second = name.lower().partition(b"|")
    found = TABLE.get(first)
    return found if found is None or not second else found.subcommands.get(second)


def command_info(client: RedisClient, words: list[bytes]) -> Reply:
    """COMMAND INFO [name…]."""
    names = words[2:] or list(TABLE)
    if len(names) > INFO_NAMES_MAX:
        raise ReplyError(f"ERR COMMAND INFO accepts at most {INFO_NAMES_MAX} names")
    return [None if (one := _find(name)) is None else one.row() for name in names]


def command_docs(client: RedisClient, words: list[bytes]) -> Reply:
    """COMMAND DOCS [name…]."""
    found = [_find(name) for name in words[2:] or list(TABLE)]
    return {one.name.encode(): one.documentation() for one in found if one is not None}


def command_list(client: RedisClient, words: list[bytes]) -> Reply:
    """COMMAND LIST [FILTERBY MODULE name | ACLCAT category | PATTERN pattern]."""
    rows = [row for one in TABLE.values() for row in (one, *one.subcommands.values())]
    match [word.lower() for word in words[2:]]:
        case []:
            pass
        case [b"filterby", b"module", _]:
            rows = []
        case [b"filterby", b"aclcat", category]:
            wanted = "@" + category.decode(errors="replace")
            rows = [row for row in rows if wanted in row.categories()]
        case [b"filterby", b"pattern", pattern]:
            matches = matcher(pattern)
            rows = [row for row in rows if matches(row.name.encode())]
        case _:
            raise ReplyError(SYNTAX)
    return [row.name.encode() for row in rows]


_row = partial(command, group="server")

_COMMAND: Final = (
    _row("command|count", 2, command_count, "2.8.13", "Count the commands."),
    _row("command|docs", -2, command_docs, "7.0.0", "Return the summaries of commands."),
    _row("command|info", -2, command_info, "2.8.13", "Describe commands."),
    _row("command|list", -2, command_list, "7.0.0", "Return the names of commands."),
)

TABLE: Final[Mapping[bytes, RespCommand]] = {
    row.name.encode(): row
    for row in sorted(
        (
            _row("command", -1, command_all, "2.8.13", "Describe commands.", subcommands=_COMMAND),
            *connection.COMMANDS,
            *keys.COMMANDS,
            *pubsub.COMMANDS,
            *scripts.COMMANDS,
            *transactions.COMMANDS,
            *server.COMMANDS,
            *data.COMMANDS,
        ),
        key=lambda row: row.name,
    )
}
"""Every command by name."""
