"""Finds and calls the handler of a command, and turns errors into the replies that Redis would send."""

from __future__ import annotations

from collections.abc import Collection, Coroutine, Generator
from dataclasses import dataclass
from functools import partial
from itertools import chain, takewhile
from types import CoroutineType, coroutine
from typing import Any, Final

from cache.errors import (
    CacheError,
    ClosedError,
    CodecError,
    IndeterminateError,
    NoQuorumError,
    OverloadedError,
    RejectedError,
    WrongTypeError,
)
from cache.features.redis.command import find
from cache.features.redis.database import OOM
from cache.features.redis.replies import RESP2, ErrorReply, Reply, ReplyError
from cache.features.redis.values import WRONG_TYPE
from cache.ports.redis.client import RedisClient
from cache.ports.redis.commands.shortcuts import SHORTCUTS, get_each, set_
from cache.ports.redis.commands.table import TABLE
from cache.ports.redis.commands.transactions import enqueue, run_alone
from cache.ports.redis.running import Commands
from cache.ports.redis.transaction import ClientTransaction
from cache.runtime.logs import GuardedLogger

logger = GuardedLogger(__name__)

_JOINED: Final = frozenset(
    spelling
    for name, row in TABLE.items()
    if row.apply and "blocking" not in row.flags and row.group != "scripting" and row.name != "copy"
    for spelling in (name, name.upper())
)
JOINED_WORDS_MAX: Final = 512
"""The commands that may share an operation, and their longest form."""


@dataclass(frozen=True, slots=True)
class Doubt(ErrorReply):
    """The error of a command whose outcome is unknown. Only a read gets it as its reply.

    After a write, the connection closes instead. Clients take an error reply to mean "not applied":
    django-redis, for one, then counts again with `GET` and `SET`.
    """


@dataclass(slots=True)
class FirstReplies:
    """The replies to the first commands of a pipeline. The others have not run."""

    replies: list[bytes | int]
    """Each is a number, or encoded."""
    is_refused: bool = False
    """Whether the commands must run alone, so that each gets its own error."""


@dataclass(slots=True)
class Groupable:
    """A command and some behind it, which can run in a group with those of other connections."""

    commands: Commands


Waiting = Coroutine[Any, Any, Reply | FirstReplies]  # Any: a coroutine's yield and send types


def execute(
    client: RedisClient, words: list[bytes], following: Collection[list[bytes]] | None = None
) -> Reply | FirstReplies | Groupable | Waiting:
    """Execute a command, alone or maybe with some `following` ones. Return a coroutine if it has to wait.

    Raises:
        CommandError: the command is unknown, malformed, or not allowed in the client's state.
    """
    if client.transaction.is_open:
        return _queue(client, words)
    command = find(TABLE, words)
    if not client.authenticated and not command.before_login:
        raise ReplyError("NOAUTH Authentication required.")
    if (
        (client.channels or client.patterns)
        and client.protocol == RESP2
        and not command.while_subscribed
    ):
        raise ReplyError(
            f"ERR Can't execute '{command.name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / "
            "RESET are allowed in this context"
        )
    client.command = command.name
    if (
        following
        and command.name == "get"
        and (replies := get_each(client, chain([words], following)))
    ):
        return FirstReplies(replies)
    if (handler := SHORTCUTS.get(command.name, command.handler)) is not None:
        reply = handler(client, words)
        if type(reply) is CoroutineType and command.name in ("exec", "mget"):
            return begin(client, reply)
        return reply
    is_backed = client.shared.keyspace.is_backed(client.map)
    if following is not None and not is_backed:
        if commands := list(takewhile(_may_join, chain([words], following))):
            return Groupable(commands)
    if command.name == "set" and is_backed:
        return begin(client, set_(client, words))
    return begin(client, run_alone(client, command, words))


def _may_join(words: list[bytes]) -> bool:
    return len(words) <= JOINED_WORDS_MAX and (words[0] in _JOINED or words[0].lower() in _JOINED)


def begin(client: RedisClient, steps: Waiting) -> Reply | FirstReplies | Waiting:
    """Run steps on rows until they wait. Without backups few do, and a task would cost more than they."""
    keyspace = client.shared.keyspace
    if keyspace.is_backed(client.map):
        return steps  # A store's own code may need a task, as `asyncio.timeout` does.
    try:
        awaited = keyspace.begin(steps)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]
    return _go_on(steps, awaited)


async def _go_on(steps: Waiting, awaited: object) -> Reply | FirstReplies:
    return await _resumed(steps, awaited)


@coroutine
def _resumed(steps: Waiting, awaited: object) -> Generator[Any, Any, Reply | FirstReplies]:
    """Continue a coroutine that has yielded `awaited`, as if a task had run it from the start."""
    while True:
        try:
            step = partial(steps.send, (yield awaited))
        except BaseException as error:  # noqa: BLE001  # It is thrown into the coroutine.
            step = partial(steps.throw, error)
        try:
            awaited = step()
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]


def _queue(client: RedisClient, words: list[bytes]) -> Reply | Coroutine[Any, Any, Reply]:
    """Handle a command after `MULTI`. A rejected command makes `EXEC` discard the transaction."""
    try:
        command = find(TABLE, words)
        if command.name not in ("discard", "exec", "multi", "quit", "reset", "watch"):
            return enqueue(client, command, words)
    except Exception:
        client.transaction = ClientTransaction(is_open=True, is_rejected=True)
        raise
    client.command = command.name
    assert command.handler is not None, "these commands have no subcommands"
    return command.handler(client, words)


def is_read(words: list[bytes]) -> bool:
    """Return whether a command only reads entries, so that it may be executed again."""
    command = TABLE.get(words[0].lower())
    return command is not None and "readonly" in command.flags


def failure(error: Exception) -> ErrorReply:
    """Return the reply that reports `error`. Only a `Doubt` can have changed anything."""
    match error:
        case ReplyError():
            return ErrorReply(str(error))
        case WrongTypeError():
            return ErrorReply(WRONG_TYPE)
        case NoQuorumError() | ClosedError():
            return ErrorReply(f"CLUSTERDOWN not applied: {error}")
        case OverloadedError() if str(error).startswith(OOM):
            return ErrorReply(str(error))
        case RejectedError():
            return ErrorReply(f"TRYAGAIN not applied: {error}")
        case IndeterminateError():
            return Doubt(f"TRYAGAIN {error}")
        case CodecError():
            return ErrorReply(f"ERR not applied: {error}")
        case CacheError():
            return ErrorReply(f"ERR {error}")
        case _:
            logger.error("resp.command_failed", exc_info=error)
            return Doubt("ERR internal error; see the member's log")
