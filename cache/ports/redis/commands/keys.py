"""Commands on all keys of a database."""

from __future__ import annotations

import asyncio
from functools import partial
from random import Random
from typing import Final

from cache.features.redis.arguments import DATABASES, check_flush, cursor_of, scan_options
from cache.features.redis.command import command
from cache.features.redis.patterns import literal_prefix, matcher
from cache.features.redis.replies import OK, Encoded, Reply, ReplyError
from cache.features.redis.values import from_key, to_key
from cache.ports.redis.client import RedisClient
from cache.ports.redis.running import run_for_each
from cache.values.codec import decode_key


async def keys(client: RedisClient, words: list[bytes]) -> Reply:
    """KEYS pattern."""
    matches = matcher(words[1])
    prefix = to_key(literal_prefix(words[1]))
    limit = client.shared.config.limits.resp_output_bytes_max
    found: list[Reply] = []
    size = 0
    async for key in client.map.scan(prefix if isinstance(prefix, str) else ""):
        raw = from_key(key)
        if raw is not None and matches(raw):
            found.append(raw)
            size += len(raw) + 16
            if size > limit:
                raise ReplyError(
                    f"ERR the keys are over limits.resp_output_bytes_max={limit}; use SCAN"
                )
    return found


async def scan(client: RedisClient, words: list[bytes]) -> Reply:
    """SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]."""
    cursor, options = cursor_of(words[1]), scan_options(words[2:])
    cursor, listed = await _page(client, cursor, options.count)
    raws = [raw for key in listed if (raw := from_key(key)) is not None]
    if options.pattern is not None:
        raws = list(filter(matcher(options.pattern), raws))
    if options.type is not None:
        wanted, types = (
            Encoded(b"+%b\r\n" % options.type),
            await run_for_each(client, b"type", raws),
        )
        raws = [raw for raw, kind in zip(raws, types, strict=True) if kind == wanted]
    return [b"%d" % cursor, [*raws]]


async def _page(
    client: RedisClient, cursor: int, count: int
) -> tuple[int, list[str | bytes | int]]:
    """Return the next cursor, and at least `count` keys unless there are no more."""
    cursor, found = await client.shared.keyspace.page(client.map.name, cursor, count)
    return cursor, [decode_key(key) for key in found]


async def randomkey(client: RedisClient, words: list[bytes]) -> Reply:
    """RANDOMKEY; scans from a random cursor to the end, and then from the start."""
    rng = Random(client.shared.counts.commands.value)
    cursor = client.shared.keyspace.cursor_of(client.map.name, rng.randbytes(8))
    ends = 0
    while ends < 2:
        cursor, listed = await _page(client, cursor, 1)
        if raws := [raw for key in listed if (raw := from_key(key)) is not None]:
            return rng.choice(raws)
        ends += cursor == 0
    return None


async def dbsize(client: RedisClient, words: list[bytes]) -> Reply:
    """DBSIZE."""
    return await client.map.size()


async def flushdb(client: RedisClient, words: list[bytes]) -> Reply:
    """FLUSHDB [ASYNC | SYNC]."""
    check_flush(words)
    await client.map.clear()
    return OK


async def flushall(client: RedisClient, words: list[bytes]) -> Reply:
    """FLUSHALL [ASYNC | SYNC]. An error in one database does not spare the others."""
    check_flush(words)
    clears = [client.shared.map(database).clear() for database in range(DATABASES)]
    for outcome in await asyncio.gather(*clears, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome
    return OK


_row = partial(command, group="generic")
_whole = partial(command, group="server")

COMMANDS: Final = (
    _whole("dbsize", 1, dbsize, "1.0.0", "Count the keys.", "readonly", "fast"),
    _whole("flushall", -1, flushall, "1.0.0", "Empty all databases.", "write"),
    _whole("flushdb", -1, flushdb, "1.0.0", "Empty the database.", "write"),
    _row("keys", 2, keys, "1.0.0", "Return the keys that match.", "readonly"),
    _row("randomkey", 1, randomkey, "1.0.0", "Return some key.", "readonly"),
    _row("scan", -2, scan, "2.8.0", "Return some of the keys.", "readonly"),
)
