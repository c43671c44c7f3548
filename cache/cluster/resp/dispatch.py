"""Finds and calls the handler of a command, and turns errors into the replies that Redis would send."""

from __future__ import annotations

import logging
from collections.abc import Coroutine
from typing import Any, Final

from cache.cluster.resp.client import Client
from cache.cluster.resp.command import RespCommand
from cache.cluster.resp.commands.table import TABLE
from cache.cluster.resp.replies import OK, RESP2, CommandError, ErrorReply, Reply, SimpleString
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

logger = logging.getLogger(__name__)

SHOWN_BYTES_MAX: Final = 128
"""Bytes of an unknown command that its error repeats, as in Redis."""


def execute(client: Client, words: list[bytes]) -> Reply | Coroutine[Any, Any, Reply]:
    """Execute one command; return its reply, or a coroutine if the command has to wait.

    Raises:
        CommandError: the command is unknown, malformed, or not allowed in the client's state.
    """
    name = words[0].lower()
    if client.is_skipping:
        return _skip(client, name if len(words) == 1 else b"")
    command = TABLE.get(name)
    if command is None:
        client.is_skipping = name == b"multi"
        raise CommandError(_unknown(words))
    if command.subcommands and len(words) > 1:
        found = command.subcommands.get(words[1].lower())
        if found is None:
            return _help(command, words)
        command = found
    if not command.admits(len(words)):
        raise CommandError(f"ERR wrong number of arguments for '{command.name}' command")
    if not client.authenticated and not command.before_login:
        raise CommandError("NOAUTH Authentication required.")
    if client.protocol == RESP2 and client.is_subscribed and not command.while_subscribed:
        raise CommandError(
            f"ERR Can't execute '{command.name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / "
            "RESET are allowed in this context"
        )
    client.command = command.name
    assert command.handler is not None, "containers need a subcommand by their arity"
    return command.handler(client, words)


def is_read(words: list[bytes]) -> bool:
    """Return whether a command only reads entries, so that it may be executed again."""
    command = TABLE.get(words[0].lower())
    return command is not None and "readonly" in command.flags


def _skip(client: Client, name: bytes) -> Reply:
    """Answer a command of a transaction whose `MULTI` was rejected, without executing it.

    Clients send a whole transaction in one write. Its commands must not take effect one by one.
    """
    if name in (b"exec", b"discard", b"reset", b"quit"):
        client.is_skipping = False
    if name == b"exec":
        raise CommandError("EXECABORT Transaction discarded because of previous errors.")
    if name in (b"quit", b"reset"):
        return execute(client, [name])  # type: ignore[return-value]  # neither waits
    if name == b"discard":
        return OK
    raise CommandError("ERR not executed: transactions are not supported, and MULTI was rejected")


def _unknown(words: list[bytes]) -> str:
    name = _shown(words[0], SHOWN_BYTES_MAX)
    arguments, room = "", SHOWN_BYTES_MAX
    for word in words[1:]:
        if len(arguments) >= SHOWN_BYTES_MAX:
            break
        arguments += f"'{_shown(word, room - len(arguments))}' "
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
