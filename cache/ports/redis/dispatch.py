"""Finds and calls the handler of a command, and turns errors into the replies that Redis would send."""

from __future__ import annotations

from collections.abc import Collection, Coroutine, Generator, Iterable
from dataclasses import dataclass
from functools import partial
from itertools import chain
from types import CoroutineType, coroutine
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
from cache.features.redis.command import RespCommand, find
from cache.features.redis.replies import RESP2, CommandError, ErrorReply, Reply
from cache.features.redis.values import WRONG_TYPE
from cache.ports.redis.client import Client
from cache.ports.redis.commands.shortcuts import SHORTCUTS, get_each, set_
from cache.ports.redis.commands.table import TABLE
from cache.ports.redis.commands.transactions import enqueue, run_alone
from cache.ports.redis.running import as_reply, run_part
from cache.ports.redis.transaction import SlotCommands, Transaction
from cache.runtime.logs import GuardedLogger

logger = GuardedLogger(__name__)

_BATCHED: Final = frozenset(
    row.name
    for row in TABLE.values()
    if row.apply and "blocking" not in row.flags and row.group != "scripting" and row.name != "copy"
)
"""The commands that may share an operation with their neighbours in a pipeline."""


@dataclass(frozen=True, slots=True)
class Doubt(ErrorReply):
    """The error of a command whose outcome is unknown. Only a read gets it as its reply.

    After a write, the connection closes instead. Clients take an error reply to mean "not applied":
    django-redis, for one, then counts again with `GET` and `SET`.
    """


@dataclass(frozen=True, slots=True)
class Batch:
    """The replies to the first commands of a pipeline."""

    replies: list[bytes | int]
    """Each is a number, or encoded. Without any, nothing was applied, and the commands must run alone."""


Waiting = Coroutine[Any, Any, Reply | Batch]  # Any: a coroutine's yield and send types


def execute(
    client: Client, words: list[bytes], following: Collection[list[bytes]] = ()
) -> Reply | Batch | Waiting:
    """Execute a command, and maybe some `following` ones. Return a coroutine if it has to wait.

    Raises:
        CommandError: the command is unknown, malformed, or not allowed in the client's state.
    """
    if client.transaction.is_open:
        return _queue(client, words)
    command = find(TABLE, words)
    if not client.authenticated and not command.before_login:
        raise CommandError("NOAUTH Authentication required.")
    if (
        (client.channels or client.patterns)
        and client.protocol == RESP2
        and not command.while_subscribed
    ):
        raise CommandError(
            f"ERR Can't execute '{command.name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / "
            "RESET are allowed in this context"
        )
    client.command = command.name
    if (
        following
        and command.name == "get"
        and (replies := get_each(client, chain([words], following)))
    ):
        return Batch(replies)
    if (handler := SHORTCUTS.get(command.name, command.handler)) is not None:
        reply = handler(client, words)
        if type(reply) is CoroutineType and command.name in ("exec", "mget"):
            return _begin(client, reply)
        return reply
    is_lone_set = command.name == "set" and not _may_share_slot(client, words, following)
    part = None if is_lone_set else _gather(client, command, words, following)
    if command.name == "set" and (part is None or len(part.commands) == 1):
        return _begin(client, set_(client, words))
    return _begin(
        client, run_alone(client, command, words) if part is None else _run_batch(client, part)
    )


def _may_share_slot(client: Client, words: list[bytes], following: Iterable[list[bytes]]) -> bool:
    """Return whether the next command is worth a look. In a cluster, other keys need a hash tag for that."""
    if (behind := next(iter(following), None)) is None:
        return False
    return not client.shared.keyspace.is_replicated or b"{" in words[1] or words[1] in behind


def _gather(
    client: Client, row: RespCommand, words: list[bytes], following: Iterable[list[bytes]]
) -> SlotCommands | None:
    """Return a command with those behind it that one operation can run, or None if it must run alone.

    The batch ends before a command of another slot, so that all commands take effect in their order.
    """
    keyspace, of, rest = client.shared.keyspace, client.map, iter(following)
    if keyspace.is_backed(of):
        return None
    part, slot, slot_of = SlotCommands(), None, keyspace.backend.part_of
    while row.name in _BATCHED and row.admits(len(words)) and (keys := row.keys_of(words)):
        try:
            for key in keys:
                at = keyspace.at(of, key)
                if slot_of(at) != slot:
                    if slot is not None:
                        return part if part.commands else None
                    slot = slot_of(at)
                part.keys[key] = at
        except CodecError:
            break
        part.commands.append(words)
        if not (words := next(rest, [])) or (found := TABLE.get(words[0].lower())) is None:
            break
        row = found
    return part if part.commands else None


async def _run_batch(client: Client, part: SlotCommands) -> Reply | Batch:
    try:
        outcome = await run_part(client, part, is_pipeline=True)
    except Exception as error:
        if len(part.commands) == 1:
            raise
        if isinstance(reply := failure(error), Doubt):
            if all(map(is_read, part.commands)):
                return reply
            client.hang_up(reply.text.partition(" ")[2])
        return Batch([])
    assert outcome is not None, "no key is watched"
    return as_reply(outcome.replies[0]) if len(outcome.replies) == 1 else Batch(outcome.replies)


def _begin(client: Client, steps: Waiting) -> Reply | Batch | Waiting:
    """Run steps on rows until they wait. Without backups few do, and a task would cost more than they."""
    keyspace = client.shared.keyspace
    if keyspace.is_backed(client.map):
        return steps  # A store's own code may need a task, as `asyncio.timeout` does.
    try:
        awaited = keyspace.begin(steps)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]
    return _go_on(steps, awaited)


async def _go_on(steps: Waiting, awaited: object) -> Reply | Batch:
    return await _resumed(steps, awaited)


@coroutine
def _resumed(steps: Waiting, awaited: object) -> Generator[Any, Any, Reply | Batch]:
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
