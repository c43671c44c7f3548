"""Runs commands on the rows of a database, atomically, and returns the replies."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

from msgspec.msgpack import decode, encode
from msgspec.structs import replace

from cache.api import Cache
from cache.errors import CacheError, IndeterminateError, OverloadedError
from cache.features.redis.data.table import changes_rows, keys_of
from cache.features.redis.database import Context
from cache.features.redis.operations import (
    CommandResults,
    ReadCommands,
    RemoveCommands,
    RunCommands,
)
from cache.features.redis.replies import Encoded, Reply, ReplyError
from cache.features.redis.values import to_key
from cache.ports.redis import stored
from cache.ports.redis.client import RedisClient

Commands = list[list[bytes]]

ROUND: Final = 1024
"""Keys that `run_for_each` sends together."""


async def run_commands(
    client: RedisClient,
    commands: Commands,
    watched: Mapping[bytes, int] | None = None,
    *,
    of: Cache[Any] | None = None,  # Any: in this module, values of all types
) -> list[Reply] | None:
    """Run commands atomically in the client's database, or `of`. Return None if a watched key changed."""
    if (outcome := await run_encoded(client, commands, watched, of=of)) is None:
        return None
    try:
        for channel, message in outcome.published:
            await client.shared.channels.publish(channel, message)
    except (CacheError, ReplyError) as error:
        raise IndeterminateError(f"a script has run, but could not publish: {error}") from error
    return list(map(as_reply, outcome.replies))


async def run_encoded(
    client: RedisClient,
    commands: Commands,
    watched: Mapping[bytes, int] | None = None,
    *,
    is_pipeline: bool = False,
    of: Cache[Any] | None = None,
) -> CommandResults | None:
    """Act like `run_commands`, but leave the replies encoded, and publish nothing."""
    of = client.map if of is None else of
    operation = _operation(client, of, commands, watched or {}, is_pipeline=is_pipeline)
    if await client.shared.keyspace.has_store(of):
        return await _run_with_store(client, of, operation)
    try:
        return await client.shared.keyspace.backend.run(operation)
    except OverloadedError:
        await client.shared.purge_expired()
        raise


def as_reply(result: bytes | int) -> Reply:
    """Return one of `CommandResults.replies` as a reply."""
    return result if isinstance(result, int) else Encoded(result)


async def run_for_each(client: RedisClient, name: bytes, keys: list[bytes]) -> list[Reply]:
    """Return the reply of a read of one key, for each of some keys."""
    step = 1 if await client.shared.keyspace.has_store(client.map) else ROUND
    replies: list[Reply] = []
    for first in range(0, len(keys), step):
        commands = [[name, key] for key in keys[first : first + step]]
        replies += await run_commands(client, commands) or ()
    return replies


def _operation(
    client: RedisClient,
    of: Cache[Any],
    commands: Commands,
    watched: Mapping[bytes, int],
    *,
    is_pipeline: bool,
) -> RunCommands:
    keyspace, limits = client.shared.keyspace, client.shared.config.limits
    backend, names = keyspace.backend, {*map(bytes.lower, {words[0] for words in commands})}
    context = Context(
        client.protocol,
        backend.wall(),
        None if keyspace.is_replicated else backend.now(),
        keyspace.default_ttl(of),
        limits.key_bytes_max,
        limits.value_bytes_max,
        limits.resp_output_bytes_max,
    )
    kind = RunCommands
    if names and names <= {b"del", b"unlink"}:
        kind = RemoveCommands
    elif not any(map(changes_rows, names)) and backend.rules(of.name).max_idle == math.inf:
        kind = ReadCommands
    # The last key is the one that an eviction spares, and that the dashboard shows.
    at = keyspace.at(of, next(iter(keys_of(commands[-1]) if commands else watched), b""))
    return kind(at, commands, list(watched.items()), context, is_pipeline)


async def _run_with_store(
    client: RedisClient, of: Cache[Any], operation: RunCommands
) -> CommandResults | None:
    keys = {key for words in operation.commands for key in keys_of(words)}
    key, *others = keys.union(key for key, _ in operation.watched) or [b""]
    if others:
        raise ReplyError(stored.ONE_STRING)
    keyspace, context = client.shared.keyspace, replace(operation.context, sent_at=None)
    if context.ttl is None:
        context = replace(context, ttl=keyspace.backend.rules(of.name).ttl)
    plain = RunCommands(keyspace.at(of, key), operation.commands, operation.watched, context)
    packed = await of.execute(to_key(key), stored.RUN, encode(plain))
    outcome: CommandResults | None = decode(packed, type=CommandResults | None)
    return outcome
