"""A row of the command table: a command's handler, and its description for `COMMAND`."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from cache.features.redis.database import RedisDatabase
from cache.features.redis.replies import Reply, ReplyError, SetReply, SimpleString

CommandHandler = Callable[[Any, list[bytes]], Reply | Coroutine[Any, Any, Reply]]
"""Executes a command at the port, given its `Client` and its words. Returns a coroutine if it waits."""

Apply = Callable[[RedisDatabase, list[bytes]], Reply]
"""Executes a command on the rows of a transaction."""

FindKeys = Callable[[list[bytes]], list[bytes]]

SHOWN_BYTES_MAX: Final = 128
"""Bytes of an unknown command that its error repeats, as in Redis."""

NO_KEYS: Final = (0, 0, 0)
ONE_KEY: Final = (1, 1, 1)
TWO_KEYS: Final = (1, 2, 1)
ALL_KEYS: Final = (1, -1, 1)
KEYS_AND_VALUES: Final = (1, -1, 2)

WHILE_SUBSCRIBED: Final = "while_subscribed"
"""Flags a command that subscribed RESP2 clients may send. Redis has no such flag."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RespCommand:
    """A command, or a subcommand."""

    name: str
    """The lower-case name; `container|subcommand` for a subcommand."""

    arity: int
    """Number of words, including the name. `-n` means at least `n`."""

    group: str
    summary: str
    since: str
    """The version of Redis that introduced the command."""

    handler: CommandHandler | None
    """None for a command with `apply`, and for a container that needs a subcommand."""

    apply: Apply | None = None

    flags: tuple[str, ...] = ()
    keys: tuple[int, int, int] = NO_KEYS
    """First key, last key (negative from the end), step."""

    subcommands: Mapping[bytes, RespCommand] = field(default_factory=dict)

    find_keys: FindKeys | None = None
    """Replaces `keys` if their places depend on the arguments."""

    def keys_of(self, words: list[bytes]) -> list[bytes]:
        """Return the keys that a call names."""
        if self.find_keys is not None:
            return self.find_keys(words)
        first, last, step = self.keys
        return words[first : last + 1 or None : step] if first else []

    def admits(self, count: int) -> bool:
        """Return whether the command accepts `count` words."""
        return count == self.arity if self.arity >= 0 else count >= -self.arity

    @property
    def before_login(self) -> bool:
        """Whether an unauthenticated client may send the command."""
        return "no_auth" in self.flags

    @property
    def while_subscribed(self) -> bool:
        """Whether a subscribed RESP2 client may send the command."""
        return WHILE_SUBSCRIBED in self.flags

    def row(self) -> Reply:
        """Return the command's description for `COMMAND`."""
        first, last, step = self.keys
        return [
            self.name.encode(),
            self.arity,
            SetReply(
                tuple(
                    SimpleString(flag.encode()) for flag in self.flags if flag != WHILE_SUBSCRIBED
                )
            ),
            first,
            last,
            step,
            SetReply(tuple(SimpleString(category.encode()) for category in self.categories())),
            SetReply(()),
            SetReply(()),
            [command.row() for command in self.subcommands.values()],
        ]

    def documentation(self) -> dict[bytes, Reply]:
        """Return the command's description for `COMMAND DOCS`."""
        fields: dict[bytes, Reply] = {
            b"summary": self.summary.encode(),
            b"since": self.since.encode(),
            b"group": self.group.encode(),
        }
        if self.subcommands:
            fields[b"subcommands"] = {
                command.name.encode(): command.documentation()
                for command in self.subcommands.values()
            }
        return fields

    def categories(self) -> list[str]:
        """Return the command's ACL categories, such as `@read`."""
        access = [f"@{name}" for flag, name in _CATEGORIES.items() if flag in self.flags]
        speed = "@fast" if "fast" in self.flags else "@slow"
        return [*access, f"@{_GROUPS.get(self.group, self.group)}", speed]


_CATEGORIES: Final = {"readonly": "read", "write": "write"}
_GROUPS: Final = {
    "generic": "keyspace",
    "sorted-set": "sortedset",
    "server": "admin",
    "transactions": "transaction",
}
"""The ACL category of each group whose category has another name."""


def command(
    name: str,
    arity: int,
    handler: CommandHandler | None,
    since: str,
    summary: str,
    *flags: str,
    group: str,
    keys: tuple[int, int, int] = NO_KEYS,
    subcommands: tuple[RespCommand, ...] = (),
) -> RespCommand:
    """Return a row of the table; modules fix the group with `partial`."""
    return RespCommand(
        name=name,
        arity=arity,
        group=group,
        handler=handler,
        flags=flags,
        since=since,
        summary=summary,
        keys=keys,
        subcommands={one.name.partition("|")[2].encode(): one for one in subcommands},
    )


def find(table: Mapping[bytes, RespCommand], words: list[bytes]) -> RespCommand:
    """Return the row of a call, or raise `ReplyError` if it is unknown or has the wrong arity."""
    row = table.get(words[0].lower())
    if row is None:
        raise ReplyError(_unknown(words))
    if row.subcommands and len(words) > 1:
        found = row.subcommands.get(words[1].lower())
        if found is None:
            lines = _help(row, words)
            return replace(row, handler=lambda client, words: lines)
        row = found
    if not row.admits(len(words)):
        raise ReplyError(f"ERR wrong number of arguments for '{row.name}' command")
    return row


def _unknown(words: list[bytes]) -> str:
    name = _shown(words[0], SHOWN_BYTES_MAX)
    arguments = ""
    for word in words[1:]:
        if len(arguments) >= SHOWN_BYTES_MAX:
            break
        arguments += f"'{_shown(word, SHOWN_BYTES_MAX - len(arguments))}' "
    return f"ERR unknown command '{name}', with args beginning with: {arguments}"


def _shown(word: bytes, limit: int) -> str:
    return word[:limit].decode(errors="replace")


def _help(row: RespCommand, words: list[bytes]) -> Reply:
    """Reply to the subcommand `HELP`, or raise `ReplyError` for an unknown subrow."""
    container = row.name.upper()
    if words[1].lower() != b"help" or len(words) > 2:
        unknown = _shown(words[1], SHOWN_BYTES_MAX)
        raise ReplyError(f"ERR unknown subcommand '{unknown}'. Try {container} HELP.")
    lines = [f"{container} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"]
    for name, one in row.subcommands.items():
        lines += [name.decode().upper(), f"    {one.summary}"]
    lines += ["HELP", "    Print this help."]
    return [SimpleString(line.encode()) for line in lines]
