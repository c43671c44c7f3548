"""Finds and calls the handler of a command, and turns errors into the replies that Redis would send."""

from __future__ import annotations

from collections.abc import Coroutine
from dataclasses import replace
from typing import Any, Final

from cache.cluster.resp.client import Client
from cache.cluster.resp.command import RespCommand
from cache.cluster.resp.commands.table import TABLE
from cache.cluster.resp.commands.transactions import enqueue, run_as_transaction
from cache.cluster.resp.replies import RESP2, CommandError, ErrorReply, Reply, SimpleString
from cache.cluster.resp.transaction import Transaction
from cache.cluster.resp.values import WRONG_TYPE
from cache.errors import (
    CacheError,
    ClosedError,
    CodecError,
    IndeterminateError,
    NoQuorumError,
    RejectedError,
    WrongTypeError,
)
from cache.logs import GuardedLogger

logger = GuardedLogger(__name__)

SHOWN_BYTES_MAX: Final = 128
"""Bytes of an unknown command that its error repeats, as in Redis."""


def execute(client: Client, words: list[bytes]) -> Reply | Coroutine[Any, Any, Reply]:
    """Execute one command; return its reply, or a coroutine if the command has to wait.

    Raises:
        CommandError: the command is unknown, malformed, or not allowed in the client's state.
    """
    if client.transaction.is_open:
        return _queue(client, words)
    command = _find(words)
    if not client.authenticated and not command.before_login:
        raise CommandError("NOAUTH Authentication required.")
    if client.protocol == RESP2 and client.is_subscribed and not command.while_subscribed:
        raise CommandError(
            f"ERR Can't execute '{command.name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / "
            "RESET are allowed in this context"
        )
    client.command = command.name
    if command.on_owner:
        return run_as_transaction(client, command, words)
    assert command.handler is not None, "containers need a subcommand by their arity"
    return command.handler(client, words)


def _find(words: list[bytes]) -> RespCommand:
    command = TABLE.get(words[0].lower())
    if command is None:
        raise CommandError(_unknown(words))
    if command.subcommands and len(words) > 1:
        found = command.subcommands.get(words[1].lower())
        if found is None:
            lines = _help(command, words)
            return replace(command, handler=lambda client, words: lines)
        command = found
    if not command.admits(len(words)):
        raise CommandError(f"ERR wrong number of arguments for '{command.name}' command")
    return command


def _queue(client: Client, words: list[bytes]) -> Reply | Coroutine[Any, Any, Reply]:
    """Handle a command after `MULTI`. A rejected command makes `EXEC` discard the transaction."""
    try:
        command = _find(words)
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


def _help(command: RespCommand, words: list[bytes]) -> Reply:
    """Reply to the subcommand `HELP`, or raise `CommandError` for an unknown subcommand."""
    container = command.name.upper()
    if words[1].lower() != b"help" or len(words) > 2:
        unknown = _shown(words[1], SHOWN_BYTES_MAX)
        raise CommandError(f"ERR unknown subcommand '{unknown}'. Try {container} HELP.")
    lines = [f"{container} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"]
    for name, one in command.subcommands.items():
        lines += [name.decode().upper(), f"    {one.summary}"]
    lines += ["HELP", "    Print this help."]
    return [SimpleString(line.encode()) for line in lines]


def failure(error: Exception) -> ErrorReply:
    """Return the reply that reports `error` to a client.

    `CLUSTERDOWN` and `TRYAGAIN` mean that nothing was changed, `TIMEOUT` that the outcome is unknown.
    """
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
            return ErrorReply(f"TIMEOUT may have been applied: {error}")
        case CodecError():
            return ErrorReply(f"ERR not applied: {error}")
        case CacheError():
            return ErrorReply(f"ERR {error}")
        case _:
            logger.error("resp.command_failed", exc_info=error)
            return ErrorReply("ERR internal error, may have been applied; see the member's log")
