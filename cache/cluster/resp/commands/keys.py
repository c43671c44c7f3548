"""Commands on keys, whatever they hold."""

from __future__ import annotations

import asyncio
import math
from functools import partial
from random import Random
from typing import Final

from cache.cluster.resp.arguments import SYNTAX, expire_condition, expiry_of, integer, scan_options
from cache.cluster.resp.client import DATABASES, Client
from cache.cluster.resp.command import ALL_KEYS, NO_KEYS, ONE_KEY, TWO_KEYS, CommandHandler, command
from cache.cluster.resp.commands.strings import process
from cache.cluster.resp.database import KeyClient
from cache.cluster.resp.numbers import whole_number
from cache.cluster.resp.patterns import literal_prefix, matcher
from cache.cluster.resp.replies import OK, CommandError, Reply, SimpleString
from cache.cluster.resp.values import NO_TYPE, as_text, from_key, to_key, type_of
from cache.codec import decode_key
from cache.entries import ABSENT

NO_KEY: Final = -2
NO_EXPIRY: Final = -1
"""Replies of the `TTL` family for an absent key, and for a key that never expires."""

RESTORE: Final = "cache.resp.restore"

EMBEDDED_BYTES_MAX: Final = 44
"""Length up to which Redis reports the encoding `embstr`."""

CURSOR_DIGITS_MAX: Final = 20

# -- presence ------------------------------------------------------------------------------------


async def delete(client: KeyClient, words: list[bytes]) -> Reply:
    """DEL key…, UNLINK key…."""
    return await client.map.delete_many([to_key(raw) for raw in words[1:]])


async def exists(client: KeyClient, words: list[bytes]) -> Reply:
    """EXISTS key…, TOUCH key…; a key that is named twice counts twice."""
    keys = [to_key(raw) for raw in words[1:]]
    if len(keys) == 1:
        return int(await client.map.exists(keys[0]))
    found = await client.map.get_many(dict.fromkeys(keys))
    return sum(key in found for key in keys)


async def type_(client: KeyClient, words: list[bytes]) -> Reply:
    """TYPE key."""
    value = await client.map.get(to_key(words[1]), ABSENT)
    return SimpleString(NO_TYPE if value is ABSENT else type_of(value))


async def object_(client: KeyClient, words: list[bytes]) -> Reply:
    """OBJECT ENCODING | FREQ | IDLETIME | REFCOUNT key. The command counts as a use of the key."""
    value = await client.map.get(to_key(words[2]), ABSENT)
    if value is ABSENT:
        return None
    aspect = words[1].lower()
    if aspect == b"freq":
        raise CommandError("ERR access frequencies are not tracked")
    if aspect != b"encoding":
        return 1 if aspect == b"refcount" else 0
    if (text := as_text(value)) is None or len(text) > EMBEDDED_BYTES_MAX:
        return b"raw"
    return b"embstr" if whole_number(text) is None else b"int"


# -- two keys ------------------------------------------------------------------------------------


async def rename(client: KeyClient, words: list[bytes]) -> Reply:
    """RENAME key newkey, RENAMENX key newkey."""
    name, source, target = words
    replaces = name.lower() == b"rename"
    if (dumped := await process(client, source, "cache.resp.dump")) is None:
        raise CommandError("ERR no such key")
    moved = source != target and await process(client, target, RESTORE, *dumped, replaces)
    if moved:
        await client.map.delete_many([to_key(source)])
    return OK if replaces else int(moved)


async def copy(client: KeyClient, words: list[bytes]) -> Reply:
    """COPY source destination [DB index] [REPLACE]."""
    database, replaces, options = client.map, False, iter(words[3:])
    for option in options:
        if option.upper() == b"REPLACE":
            replaces = True
        elif option.upper() == b"DB" and (index := next(options, None)) is not None:
            if not 0 <= integer(index) < DATABASES:
                raise CommandError("ERR DB index is out of range")
            database = client.map_of(int(index))
        else:
            raise CommandError(SYNTAX)
    if database is client.map and words[1] == words[2]:
        raise CommandError("ERR source and destination objects are the same")
    if (dumped := await process(client, words[1], "cache.resp.dump")) is None:
        return 0
    return int(await database.execute(to_key(words[2]), RESTORE, *dumped, replaces))


# -- time to live --------------------------------------------------------------------------------


async def milliseconds_left(client: KeyClient, raw: bytes) -> int:
    """Return the milliseconds a key has left, `NO_KEY` or `NO_EXPIRY`."""
    left = await client.map.ttl(to_key(raw))
    if left is None:
        return NO_KEY
    return NO_EXPIRY if left == math.inf else round(left * 1000)


async def pttl(client: KeyClient, words: list[bytes]) -> Reply:
    """PTTL key."""
    return await milliseconds_left(client, words[1])


async def ttl(client: KeyClient, words: list[bytes]) -> Reply:
    """TTL key."""
    return _in_seconds(await milliseconds_left(client, words[1]))


async def pexpiretime(client: KeyClient, words: list[bytes]) -> Reply:
    """PEXPIRETIME key."""
    left = await milliseconds_left(client, words[1])
    return left if left < 0 else left + round(client.wall() * 1000)


async def expiretime(client: KeyClient, words: list[bytes]) -> Reply:
    """EXPIRETIME key."""
    at = await pexpiretime(client, words)
    assert isinstance(at, int), "a number of milliseconds"
    return _in_seconds(at)


def _in_seconds(milliseconds: int) -> int:
    return milliseconds if milliseconds < 0 else (milliseconds + 500) // 1000


def _expiring(name: str, unit: bytes) -> CommandHandler:
    async def handler(client: KeyClient, words: list[bytes]) -> Reply:
        condition = expire_condition(words[3:])
        seconds = expiry_of(unit, words[2], client.wall(), name)
        changed: int = await process(client, words[1], "cache.resp.expire", seconds, condition)
        return changed

    return handler


async def persist(client: KeyClient, words: list[bytes]) -> Reply:
    """PERSIST key."""
    changed: int = await process(client, words[1], "cache.resp.persist")
    return changed


# -- all keys --------------------------------------------------------------------------------------


async def keys(client: Client, words: list[bytes]) -> Reply:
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
                raise CommandError(
                    f"ERR the keys are over limits.resp_output_bytes_max={limit}; use SCAN"
                )
    return found


async def scan(client: Client, words: list[bytes]) -> Reply:
    """SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]."""
    if not words[1].isdigit() or len(words[1]) > CURSOR_DIGITS_MAX:
        raise CommandError("ERR invalid cursor")
    options = scan_options(words[2:])
    cursor, listed = await _page(client, int(words[1]), options.count)
    raws = {key: raw for key in listed if (raw := from_key(key)) is not None}
    if options.pattern is not None:
        matches = matcher(options.pattern)
        raws = {key: raw for key, raw in raws.items() if matches(raw)}
    if options.type is not None:
        values = await client.map.get_many(raws)
        raws = {key: raws[key] for key, value in values.items() if type_of(value) == options.type}
    return [b"%d" % cursor, list(raws.values())]


async def _page(client: Client, cursor: int, count: int) -> tuple[int, list[str | bytes | int]]:
    """Return the next cursor, and at least `count` keys unless there are no more."""
    cursor, found = await client.shared.keyspace.page(client.map.name, cursor, count)
    return cursor, [decode_key(key) for key in found]


async def randomkey(client: Client, words: list[bytes]) -> Reply:
    """RANDOMKEY; scans from a random cursor to the end, and then from the start."""
    rng = Random(client.shared.counts.commands.value)
    cursor = client.shared.keyspace.random_cursor(client.map.name, rng)
    ends = 0
    while ends < 2:
        cursor, listed = await _page(client, cursor, 1)
        if raws := [raw for key in listed if (raw := from_key(key)) is not None]:
            return rng.choice(raws)
        ends += cursor == 0
    return None


async def dbsize(client: Client, words: list[bytes]) -> Reply:
    """DBSIZE."""
    return await client.map.size()


async def flushdb(client: Client, words: list[bytes]) -> Reply:
    """FLUSHDB [ASYNC | SYNC]."""
    _check_flush(words)
    await client.map.clear()
    return OK


async def flushall(client: Client, words: list[bytes]) -> Reply:
    """FLUSHALL [ASYNC | SYNC]. An error in one database does not spare the others."""
    _check_flush(words)
    clears = [client.shared.map(database).clear() for database in range(DATABASES)]
    for outcome in await asyncio.gather(*clears, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome
    return OK


def _check_flush(words: list[bytes]) -> None:
    if len(words) > 2 or (len(words) == 2 and words[1].upper() not in (b"ASYNC", b"SYNC")):
        raise CommandError(SYNTAX)


_READ: Final = ("readonly", "fast")
_WRITE: Final = ("write", "fast")
_row = partial(command, group="generic", keys=ONE_KEY)
_whole = partial(command, group="server")
_two = partial(_row, keys=TWO_KEYS, on_owner=True)

_OBJECT: Final = tuple(
    _row(f"object|{name}", 3, object_, "2.2.3", summary, "readonly", keys=(2, 2, 1))
    for name, summary in (
        ("encoding", "Return the encoding that Redis would choose."),
        ("freq", "Fails, because frequencies are not tracked."),
        ("idletime", "Return 0."),
        ("refcount", "Return 1."),
    )
)

COMMANDS: Final = (
    _two("copy", -3, copy, "6.2.0", "Copy a value and its expiry.", "write", "denyoom"),
    _whole("dbsize", 1, dbsize, "1.0.0", "Count the keys.", *_READ),
    _row("del", -2, delete, "1.0.0", "Remove keys.", "write", keys=ALL_KEYS),
    _row("exists", -2, exists, "1.0.0", "Count the keys that exist.", *_READ, keys=ALL_KEYS),
    _row("expire", -3, _expiring("expire", b"EX"), "1.0.0", "Set a TTL in seconds.", *_WRITE),
    _row("expireat", -3, _expiring("expireat", b"EXAT"), "1.2.0", "Set an expiry.", *_WRITE),
    _row("expiretime", 2, expiretime, "7.0.0", "Return the expiry in Unix seconds.", *_READ),
    _whole("flushall", -1, flushall, "1.0.0", "Empty all databases.", "write"),
    _whole("flushdb", -1, flushdb, "1.0.0", "Empty the database.", "write"),
    _row("keys", 2, keys, "1.0.0", "Return the keys that match.", "readonly", keys=NO_KEYS),
    _row("object", -2, None, "2.2.3", "Describe a value.", keys=NO_KEYS, subcommands=_OBJECT),
    _row("persist", 2, persist, "2.2.0", "Remove a key's expiry.", *_WRITE),
    _row("pexpire", -3, _expiring("pexpire", b"PX"), "2.6.0", "Set a TTL in ms.", *_WRITE),
    _row("pexpireat", -3, _expiring("pexpireat", b"PXAT"), "2.6.0", "Set an expiry.", *_WRITE),
    _row("pexpiretime", 2, pexpiretime, "7.0.0", "Return the expiry in Unix ms.", *_READ),
    _row("pttl", 2, pttl, "2.6.0", "Return the milliseconds left.", *_READ),
    _row("randomkey", 1, randomkey, "1.0.0", "Return some key.", "readonly", keys=NO_KEYS),
    _two("rename", 3, rename, "1.0.0", "Rename a key.", "write"),
    _two("renamenx", 3, rename, "1.0.0", "Rename a key if the new name is free.", *_WRITE),
    _row("scan", -2, scan, "2.8.0", "Return some of the keys.", "readonly", keys=NO_KEYS),
    _row("touch", -2, exists, "3.2.1", "Use keys, and count them.", *_READ, keys=ALL_KEYS),
    _row("ttl", 2, ttl, "1.0.0", "Return the seconds left.", *_READ),
    _row("type", 2, type_, "1.0.0", "Return the type of a value.", *_READ),
    _row("unlink", -2, delete, "4.0.0", "Remove keys.", *_WRITE, keys=ALL_KEYS),
)
