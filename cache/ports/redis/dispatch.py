"""Finds and calls the handler of a command, and turns errors into the replies that Redis would send."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Final

from cache.errors import (
    CacheError,
    ClosedError,
    CodecError,
    IndeterminateError,
    NoQuorumError,
    RejectedError,
    WrongTypeError,
)
from cache.features.redis.command import find
from cache.features.redis.replies import RESP2, CommandError, ErrorReply, Reply
from cache.features.redis.values import WRONG_TYPE
from cache.ports.redis.client import Client
from cache.ports.redis.commands.shortcuts import SHORTCUTS
from cache.ports.redis.commands.table import TABLE
from cache.ports.redis.commands.transactions import enqueue, run_alone
from cache.ports.redis.running import run_commands
from cache.ports.redis.transaction import SlotCommands, Transaction
from cache.runtime.logs import GuardedLogger

logger = GuardedLogger(__name__)

PIPELINE_MAX: Final = 256
PIPELINE_BYTES_MAX: Final = 1 << 20
"""The bounds of one batch of a pipeline, because other writers wait for it."""


@dataclass(frozen=True, slots=True)
class Doubt(ErrorReply):
    """The error of a command whose outcome is unknown. Only a read gets it as its reply.

    After a write, the connection closes instead. Clients take an error reply to mean "not applied":
    django-redis, for one, then counts again with `GET` and `SET`.
    """


@dataclass(frozen=True, slots=True)
class Batch:
    """The replies to the first commands of a pipeline."""

    replies: list[Reply]


def execute(client: Client, words: list[bytes]) -> Reply | Coroutine[Any, Any, Reply]:
    """Execute one command; return its reply, or a coroutine if the command has to wait.

    Raises:
        CommandError: the command is unknown, malformed, or not allowed in the client's state.
    """
    if client.transaction.is_open:
        return _queue(client, words)
    command = find(TABLE, words)
    if not client.authenticated and not command.before_login:
        raise CommandError("NOAUTH Authentication required.")
    if client.protocol == RESP2 and client.is_subscribed and not command.while_subscribed:
        raise CommandError(
            f"ERR Can't execute '{command.name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / "
            "RESET are allowed in this context"
        )
    client.command = command.name
    if (handler := SHORTCUTS.get(command.name, command.handler)) is None:
        return run_alone(client, command, words)
    return handler(client, words)


def execute_pipeline(
    client: Client, words: list[bytes], peek: Callable[[int], list[bytes] | None]
) -> Coroutine[Any, Any, Batch] | None:
    """Execute a command and those behind it in one operation. Return None if there are no such others.

    The batch ends before a command of another slot, so that all commands take effect in their order.
    `peek` returns the command at an index behind `words`, if it has arrived.
    """
    is_plain = client.authenticated and not (client.transaction.is_open or client.is_subscribed)
    if not is_plain or words[0].lower() == b"get" or peek(0) is None:
        return None
    part, slots, size = SlotCommands(), set[int](), 0
    following: list[bytes] | None = words
    while following is not None and len(part.commands) < PIPELINE_MAX:
        keys = _keys_in_batch(following)
        size += sum(map(len, following))
        try:
            slots.update(client.slot_of(key) for key in keys)
        except CodecError:
            break
        if not keys or len(slots) > 1 or size > PIPELINE_BYTES_MAX:
            break
        part.keys.update(dict.fromkeys(keys))
        part.commands.append(following)
        following = peek(len(part.commands) - 1)
    return _run_batch(client, part) if len(part.commands) > 1 else None


def _keys_in_batch(words: list[bytes]) -> list[bytes]:
    """Return the keys of a command, or none if it must run alone."""
    row = TABLE.get(words[0].lower())
    if row is None or row.apply is None or not row.admits(len(words)):
        return []
    is_alone = "blocking" in row.flags or row.group == "scripting" or row.name == "copy"
    return [] if is_alone else row.keys_of(words)


async def _run_batch(client: Client, part: SlotCommands) -> Batch:
    try:
        return Batch(await run_commands(client, part, is_pipeline=True) or [])
    except IndeterminateError as error:
        if all(map(is_read, part.commands)):
            return Batch([failure(error)])
        client.hang_up(str(error))
    except CacheError:
        pass  # Nothing was applied. Each command gets its own reply when it runs alone.
    except Exception as error:  # noqa: BLE001  (the root of a batch)
        client.hang_up(failure(error).text)
    return Batch([])


def _queue(client: Client, words: list[bytes]) -> Reply | Coroutine[Any, Any, Reply]:
    """Handle a command after `MULTI`. A rejected command makes `EXEC` discard the transaction."""
    try:
        command = find(TABLE, words)
        if command.name not in ("discard", "exec", "multi", "quit", "reset", "watch"):
            return enqueue(client, command, words)
    except Exception:
        client.transaction = Transaction(is_open=True, is_rejected=True)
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
        case CommandError():
            return ErrorReply(str(error))
        case WrongTypeError():
            return ErrorReply(WRONG_TYPE)
        case NoQuorumError() | ClosedError():
            return ErrorReply(f"CLUSTERDOWN not applied: {error}")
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
