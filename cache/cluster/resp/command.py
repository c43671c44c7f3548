"""A row of the command table: a command's handler, and its description for `COMMAND`."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from cache.cluster.resp.client import Client
from cache.cluster.resp.replies import Reply, SetReply, SimpleString

CommandHandler = Callable[[Client, list[bytes]], Reply | Coroutine[Any, Any, Reply]]
"""Executes a command, given all its words. It returns a coroutine if the reply needs the cluster."""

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
    """None for a container that does nothing without a subcommand."""

    flags: tuple[str, ...] = ()
    keys: tuple[int, int, int] = NO_KEYS
    """First key, last key (negative from the end), step."""

    subcommands: Mapping[bytes, RespCommand] = field(default_factory=dict)

    on_owner: bool = False
    """Whether the handler takes several steps, and must run on the keys' owner to be atomic."""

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
_GROUPS: Final = {"generic": "keyspace", "server": "admin", "transactions": "transaction"}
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
    on_owner: bool = False,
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
        on_owner=on_owner,
        subcommands={one.name.partition("|")[2].encode(): one for one in subcommands},
    )
