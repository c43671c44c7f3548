"""The port's own steps for some commands of `data/` that run alone: waits, the map's own paths, copies."""

from __future__ import annotations

from collections.abc import Coroutine, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

from cache.errors import CacheError, WrongTypeError
from cache.features.redis.arguments import PLAIN, SetOptions, copy_options, set_options, timeout_of
from cache.features.redis.command import CommandHandler, RespCommand
from cache.features.redis.data import streams
from cache.features.redis.data.table import COMMANDS
from cache.features.redis.operations import PIPELINE_BYTES
from cache.features.redis.replies import (
    OK,
    Encoded,
    NullArray,
    Reply,
    ReplyError,
    Several,
    encode,
)
from cache.features.redis.values import WRONG_TYPE, as_text, text_of, to_key
from cache.ports.redis.client import RedisClient
from cache.ports.redis.commands.transactions import run_alone
from cache.ports.redis.running import run_commands, run_for_each
from cache.values.durations import DEFAULT
from cache.values.entries import ABSENT, UNKNOWN

LOOK_INTERVAL: Final = 1.0
"""Seconds after which a blocked command looks again without a signal, as after a move of the store."""

_NULLS: Final = (Encoded(b"_\r\n"), Encoded(b"$-1\r\n"), Encoded(b"*-1\r\n"))
_WRONG_TYPE: Final = Encoded(f"-{WRONG_TYPE}\r\n".encode())
_ROWS: Final = {row.name: row for row in COMMANDS}


def get(client: RedisClient, words: list[bytes]) -> Reply | Coroutine[Any, Any, Reply]:
    """GET key; takes the map's own path for reads, which often needs no file and no task."""
    value = client.map._read_here(to_key(words[1]), ABSENT)
    if type(value) is bytes:
        return value
    return _get_elsewhere(client, words[1]) if value is UNKNOWN else _shown(value)


def get_each(client: RedisClient, commands: Iterable[list[bytes]]) -> list[bytes | int]:
    """Return the encoded replies to the first commands, as long as each is a `GET` with a value at hand."""
    replies: list[bytes | int] = []
    read, protocol, room = client.map._read_here, client.protocol, PIPELINE_BYTES
    with suppress(CacheError, ReplyError):  # That command then runs alone, and reports its error.
        for words in commands:
            if len(words) != 2 or words[0].lower() != b"get" or room < 0:
                break
            if (value := read(to_key(words[1]), ABSENT)) is UNKNOWN:
                break
            replies.append(data := encode(_shown(value), protocol))
            room -= len(data)
    return replies


async def _get_elsewhere(client: RedisClient, key: bytes) -> Reply:
    return _shown(await client.map.get(to_key(key), ABSENT))


def _shown(value: object) -> Reply:
    return value if type(value) is bytes else None if value is ABSENT else text_of(value)


async def set_(client: RedisClient, words: list[bytes]) -> Reply:
    """SET key value [option…]; in a database with a store, a plain one need not load the row."""
    options = set_options(words[3:], client.shared.keyspace.backend.wall()) if words[3:] else PLAIN
    if options != SetOptions(ttl=options.ttl) or (options.ttl is not None and options.ttl <= 0):
        return await run_alone(client, _ROWS["set"], words)
    await client.map.set(to_key(words[1]), words[2], ttl=options.ttl or DEFAULT)
    return OK


async def mget(client: RedisClient, words: list[bytes]) -> Reply:
    """MGET key…; takes the map's own path for reads if all values are at hand, or there is a store.

    Otherwise a write could come between those at hand and the others.
    """
    keys, of = [to_key(raw) for raw in words[1:]], client.map
    if await client.shared.keyspace.has_store(of):
        found = await of.get_many(dict.fromkeys(keys))
    else:
        try:
            found = {key: of._read_here(key, None) for key in dict.fromkeys(keys)}
        except WrongTypeError:
            found = {"": UNKNOWN}
        if any(value is UNKNOWN for value in found.values()):
            return await run_alone(client, _ROWS["mget"], words)
    # A repeated key must not copy its value, because the reply's size is checked later.
    texts = {key: as_text(value) for key, value in found.items()}
    return [texts.get(key) for key in keys]


async def copy(client: RedisClient, words: list[bytes]) -> Reply:
    """COPY source destination [DB index] [REPLACE]; takes two steps to another database, or with a store."""
    (database, replaces), (source, target) = copy_options(words[3:]), words[1:3]
    if database in (None, client.database) and not await client.shared.keyspace.has_store(
        client.map
    ):
        return await run_alone(client, _ROWS["copy"], words[:3] + [b"replace"] * replaces)
    (dumped,) = await run_for_each(client, b"step.dump", [source])
    if not isinstance(dumped, Encoded) or dumped.data.startswith(b"-"):
        return dumped
    of = client.map if database is None else client.shared.map(database)
    has_store = client.shared.keyspace.has_store
    with_tags = not (await has_store(client.map) or await has_store(of))  # See `stored.py`.
    restore = [b"step.restore", target, _content(dumped), b"1" * replaces, b"1" * with_tags]
    return (await run_commands(client, [restore], of=of) or [0])[0]


def _content(bulk: Encoded) -> bytes:
    return bulk.data.partition(b"\n")[2][:-2]


async def xread(client: RedisClient, words: list[bytes]) -> Reply:
    """XREAD [COUNT count] [BLOCK milliseconds] STREAMS key… id…; `$` keeps its meaning during the wait."""
    _, seconds, keys, ids = streams.read_options(words)
    if seconds is None:
        return await run_alone(client, _ROWS["xread"], words)
    if b"$" in ids:
        for at, last in enumerate(await run_for_each(client, b"step.last_id", keys)):
            if ids[at] == b"$" and isinstance(last, Encoded) and last.data.startswith(b"$"):
                ids[at] = _content(last)
    return await _block(client, _ROWS["xread"], words[: -len(ids)] + ids, seconds)


async def xreadgroup(client: RedisClient, words: list[bytes]) -> Reply:
    """XREADGROUP GROUP group consumer [COUNT count] [BLOCK milliseconds] [NOACK] STREAMS key… id…."""
    if (seconds := streams.read_options(words)[1]) is None:
        return await run_alone(client, _ROWS["xreadgroup"], words)
    return await _block(client, _ROWS["xreadgroup"], words, seconds)


async def pop(row: RespCommand, client: RedisClient, words: list[bytes]) -> Reply:
    """BLPOP and the like."""
    return await _block(client, row, words, timeout_of(words[1 if "mpop" in row.name else -1]))


async def _block(
    client: RedisClient, row: RespCommand, words: list[bytes], seconds: float
) -> Reply:
    """Run a command again after each signal of its keys, until it gives something or the time is up."""
    keyspace = client.shared.keyspace
    backend, places = keyspace.backend, [keyspace.at(client.map, key) for key in row.keys_of(words)]
    deadline = backend.monotonic() + seconds
    look = run_alone
    while True:
        marks = backend.marks(*places)
        if (reply := await look(client, row, words)) not in _NULLS:
            return reply
        look = _look_again
        if (left := deadline - backend.monotonic()) <= 0:
            return NullArray()
        if not client.is_leaving:
            client.is_blocked = True
            try:
                client.on_block()
                await backend.wait(marks, min(left, LOOK_INTERVAL))
            finally:
                client.is_blocked = False
        if client.is_leaving:
            client.closing = True
            return Several(())


async def _look_again(client: RedisClient, row: RespCommand, words: list[bytes]) -> Reply:
    """Run a command that has waited. A key that got another type meanwhile counts as empty."""
    if (reply := await run_alone(client, row, words)) != _WRONG_TYPE:
        return reply
    if row.name in ("blmove", "brpoplpush"):  # The target's type counts once there is an element.
        (length,) = await run_for_each(client, b"llen", words[1:2])
        is_ready = isinstance(length, int) and length > 0
        return await run_alone(client, row, words) if is_ready else _NULLS[0]
    for single in _for_each_key(row, words):
        if (reply := await run_alone(client, row, single)) not in (*_NULLS, _WRONG_TYPE):
            return reply
    return _NULLS[0]


def _for_each_key(row: RespCommand, words: list[bytes]) -> list[list[bytes]]:
    count = len(keys := row.keys_of(words))
    if row.group == "stream":
        return [[*words[: -2 * count], *one] for one in zip(keys, words[-count:], strict=True)]
    if "mpop" in row.name:
        return [[*words[:2], b"1", key, *words[3 + count :]] for key in keys]
    return [[words[0], key, words[-1]] for key in keys]


SHORTCUTS: Final[Mapping[str, CommandHandler]] = {
    **{row.name: partial(pop, row) for row in COMMANDS if "blocking" in row.flags},
    "copy": copy,
    "get": get,
    "mget": mget,
    "xread": xread,
    "xreadgroup": xreadgroup,
}
