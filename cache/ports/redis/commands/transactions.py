"""`MULTI`, `EXEC` and `WATCH`: collects commands, and runs them in one operation."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from functools import partial
from typing import Any, Final

from cache.errors import CacheError, IndeterminateError
from cache.features.redis.command import ALL_KEYS, RespCommand, command
from cache.features.redis.data.keys import ONE_DATABASE
from cache.features.redis.data.table import ON_ALL_KEYS
from cache.features.redis.replies import (
    OK,
    ErrorReply,
    NullArray,
    Reply,
    ReplyError,
    SimpleString,
    size_bytes,
)
from cache.ports.redis.client import RedisClient
from cache.ports.redis.commands import scripts
from cache.ports.redis.parser import ARGUMENT_OVERHEAD
from cache.ports.redis.running import run_commands, run_for_each
from cache.ports.redis.transaction import ClientTransaction

KEYS_MAX: Final = 8192
"""Keys that a transaction may name in a cluster. Their owner must not be busy for the length of its lease."""

WORDS_MAX: Final = 250_000
"""Words of all commands of a transaction."""

DIVISIBLE: Final = ("del", "exists", "mset", "touch", "unlink")
"""Commands that a database with a store runs for one key after the other."""

QUEUED: Final = SimpleString(b"QUEUED")

_WITHOUT_KEYS: Final = frozenset(
    {
        "client",
        "command",
        "config",
        "echo",
        "info",
        "ping",
        "publish",
        "pubsub",
        "script",
        "time",
        "unwatch",
    }
)
"""The commands without keys that a transaction may contain. They run after the commit."""


def multi(client: RedisClient, words: list[bytes]) -> Reply:
    """MULTI."""
    if client.transaction.is_open:
        raise ReplyError("ERR MULTI calls can not be nested")
    client.transaction.is_open = True
    return OK


def discard(client: RedisClient, words: list[bytes]) -> Reply:
    """DISCARD."""
    if not client.transaction.is_open:
        raise ReplyError("ERR DISCARD without MULTI")
    return unwatch(client, words)


def unwatch(client: RedisClient, words: list[bytes]) -> Reply:
    """UNWATCH."""
    client.transaction = ClientTransaction()
    return OK


async def watch(client: RedisClient, words: list[bytes]) -> Reply:
    """WATCH key…. After a failure `EXEC` runs nothing, because the client may have sent it already."""
    transaction = client.transaction
    if transaction.is_open:
        raise ReplyError("ERR WATCH inside MULTI is not allowed")
    try:
        _count(client, transaction, words)
        _check_key_count(client, len(transaction.watched) + len(words) - 1)
        versions = await run_for_each(client, b"step.version", words[1:])
        for raw, version in zip(words[1:], versions, strict=True):
            assert isinstance(version, int), "the step returns a number"
            transaction.watched.setdefault((client.database, raw), version)
    except Exception:
        client.transaction = ClientTransaction(is_rejected=True)
        raise
    return OK


def enqueue(client: RedisClient, row: RespCommand, words: list[bytes]) -> Reply:
    """Add a command to the client's transaction.

    Raises:
        CommandError: the command cannot be in a transaction, or the transaction is too large.
    """
    if not (transaction := client.transaction).is_rejected:
        row = ON_ALL_KEYS.get(words[0].lower(), row)
        if row.apply is None and row.name.partition("|")[0] not in _WITHOUT_KEYS:
            raise ReplyError(f"ERR '{row.name}' cannot be in a transaction; send it outside MULTI")
        if _names_database(row, words):
            raise ReplyError(ONE_DATABASE)
        _count(client, transaction, words)
        try:
            words = scripts.with_script(client, row, words)
        except ReplyError as error:  # As in Redis, the other commands run.
            transaction.commands.append(ErrorReply(str(error)))
            return QUEUED
        transaction.size_bytes += len(words[1]) if row.group == "scripting" else 0
        transaction.commands.append(None if row.apply else (row, words))
        if row.apply:
            transaction.on_rows.append(words)
            transaction.key_count += len(row.keys_of(words))
            _check_key_count(client, transaction.key_count)
    return QUEUED


async def exec_(client: RedisClient, words: list[bytes]) -> Reply:
    """EXEC."""
    transaction = client.transaction
    if not transaction.is_open:
        raise ReplyError("ERR EXEC without MULTI")
    try:
        if transaction.is_rejected:
            raise ReplyError("EXECABORT Transaction discarded because of previous errors.")
        replies = await _run(client, transaction)
    finally:
        client.transaction = ClientTransaction()
    return NullArray() if replies is None else replies


async def run_alone(client: RedisClient, row: RespCommand, words: list[bytes]) -> Reply:
    """Run one command on rows, as a transaction of its own."""
    keys = row.keys_of(words)
    _check_key_count(client, len(keys))
    if keys[1:] and row.name in DIVISIBLE and await client.shared.keyspace.has_store(client.map):
        return await _run_divided(client, row, words)
    replies = await run_commands(client, [scripts.with_script(client, row, words)])
    assert replies is not None, "no key is watched"
    return replies[0]


async def _run_divided(client: RedisClient, row: RespCommand, words: list[bytes]) -> Reply:
    step, replies = row.keys[2], list[Any]()  # Any: counts, or `OK`
    if (len(words) - 1) % step:
        raise ReplyError(f"ERR wrong number of arguments for '{row.name}' command")
    for first in range(1, len(words), step):
        try:
            replies.append(await run_alone(client, row, [words[0], *words[first : first + step]]))
        except CacheError as error:
            if replies:
                raise IndeterminateError(f"a part of the request failed: {error}") from error
            raise
    return sum(replies) if isinstance(replies[0], int) else replies[0]


# -- collecting ----------------------------------------------------------------------------------


def _names_database(row: RespCommand, words: list[bytes]) -> bool:
    return row.name == "copy" and b"DB" in map(bytes.upper, words[3:])


def _count(client: RedisClient, transaction: ClientTransaction, words: list[bytes]) -> None:
    transaction.word_count += len(words)
    transaction.size_bytes += sum(map(len, words)) + ARGUMENT_OVERHEAD * len(words)
    limit = client.limits.request_bytes_max
    if transaction.word_count > WORDS_MAX or transaction.size_bytes > limit:
        raise ReplyError(
            f"ERR the transaction is over {WORDS_MAX} words or limits.resp_query_bytes_max={limit}; split it"
        )


def _check_key_count(client: RedisClient, count: int) -> None:
    if count > KEYS_MAX and client.shared.keyspace.is_replicated:
        raise ReplyError(f"ERR on several hosts, a request may name {KEYS_MAX} keys; split it")


# -- running -------------------------------------------------------------------------------------


async def _run(client: RedisClient, transaction: ClientTransaction) -> list[Reply] | None:
    """Return the replies of a transaction, or None if a watched key has changed."""
    if any(database != client.database for database, _ in transaction.watched):
        raise ReplyError("ERR not applied: a transaction has one database; SELECT before WATCH")
    client.charge(len(transaction.commands))
    watched = {raw: version for (_, raw), version in transaction.watched.items()}
    on_rows: list[Reply] | None = []
    if transaction.on_rows or watched:
        on_rows = await run_commands(client, transaction.on_rows, watched)
    if on_rows is None:
        return None
    replies, results, size = list[Reply](), iter(on_rows), size_bytes([])
    for one in transaction.commands:
        if isinstance(one, tuple):
            replies.append(await _run_without_keys(client, *one))
        else:
            replies.append(one or next(results))
        _check_reply(client, size := size + size_bytes(replies[-1]))
    return replies


async def _run_without_keys(client: RedisClient, row: RespCommand, words: list[bytes]) -> Reply:
    assert row.handler is not None
    await asyncio.sleep(0)  # The previous `PUBLISH` may have served many subscribers.
    try:
        return await _finish(row.handler(client, words))
    except ReplyError as error:
        return ErrorReply(str(error))
    except IndeterminateError:
        raise
    except CacheError as error:
        return ErrorReply(f"ERR {error}")


def _check_reply(client: RedisClient, size: int) -> None:
    if size > (limit := client.shared.config.limits.resp_output_bytes_max):
        raise IndeterminateError(f"the replies are over limits.resp_output_bytes_max={limit}")


async def _finish(reply: Reply | Coroutine[Any, Any, Reply]) -> Reply:
    return await reply if isinstance(reply, Coroutine) else reply


_row = partial(command, group="transactions")

COMMANDS: Final = (
    _row("discard", 1, discard, "2.0.0", "Abandon the transaction.", "fast"),
    _row("exec", 1, exec_, "1.2.0", "Run the queued commands."),
    _row("multi", 1, multi, "1.2.0", "Queue the following commands.", "fast"),
    _row("unwatch", 1, unwatch, "2.2.0", "Stop watching all keys.", "fast"),
    _row("watch", -2, watch, "2.2.0", "Make EXEC fail if keys change.", "fast", keys=ALL_KEYS),
)
