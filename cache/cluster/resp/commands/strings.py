"""Commands on values."""

from __future__ import annotations

from collections.abc import Coroutine
from functools import partial
from typing import Any, Final

from cache.cluster.resp.arguments import (
    PLAIN,
    SetOptions,
    getex_options,
    integer,
    set_options,
    time_to_live,
)
from cache.cluster.resp.command import ALL_KEYS, KEYS_AND_VALUES, ONE_KEY, command
from cache.cluster.resp.database import KeyClient
from cache.cluster.resp.numbers import float_number, is_infinite, whole_number
from cache.cluster.resp.processors import NOT_FINITE, NOT_FLOAT
from cache.cluster.resp.replies import OK, CommandError, Reply
from cache.cluster.resp.values import as_text, text_of, to_key
from cache.durations import DEFAULT
from cache.entries import ABSENT, UNKNOWN
from cache.keys import INT64_MIN


async def process(client: KeyClient, raw: bytes, name: str, *arguments: object) -> Any:
    """Run an entry processor on a key's owner; return its result, whose type depends on the processor.

    Raises:
        CommandError: the processor returned an error text.
    """
    result = await client.map.execute(to_key(raw), name, *arguments)
    if isinstance(result, str):
        raise CommandError(result)
    return result


# -- reading -------------------------------------------------------------------------------------


def get(client: KeyClient, words: list[bytes]) -> Reply | Coroutine[Any, Any, Reply]:
    """GET key; replies without a task if that takes no wait."""
    value = client.map.read_here(to_key(words[1]), UNKNOWN)
    if value is UNKNOWN:
        return read(client, words[1])
    return None if value is ABSENT else text_of(value)


async def read(client: KeyClient, raw: bytes) -> bytes | None:
    """Return the value of a key as text, or None if it is absent."""
    value = await client.map.get(to_key(raw), ABSENT)
    return None if value is ABSENT else text_of(value)


async def mget(client: KeyClient, words: list[bytes]) -> Reply:
    """MGET key…; replies null for an absent key, and for a value that has no text form."""
    keys = [to_key(raw) for raw in words[1:]]
    found = await client.map.get_many(dict.fromkeys(keys))
    # A repeated key must not copy its value, because the reply's size is checked later.
    texts = {key: as_text(value) for key, value in found.items()}
    return [texts.get(key) for key in keys]


async def strlen(client: KeyClient, words: list[bytes]) -> Reply:
    """STRLEN key."""
    value = await client.map.get(to_key(words[1]), b"")
    return len(text_of(value))


async def getrange(client: KeyClient, words: list[bytes]) -> Reply:
    """GETRANGE key start end; both ends are included, and negative ones count from the end."""
    start, end = integer(words[2]), integer(words[3])
    text = text_of(await client.map.get(to_key(words[1]), b""))
    if end < start < 0:
        return b""
    return text[start : (max(0, len(text) + end) if end < 0 else end) + 1]


async def getbit(client: KeyClient, words: list[bytes]) -> Reply:
    """GETBIT key offset."""
    at, bit = divmod(_bit_offset(client, words[2]), 8)
    text = text_of(await client.map.get(to_key(words[1]), b""))
    return text[at] >> (7 - bit) & 1 if at < len(text) else 0


def _bit_offset(client: KeyClient, word: bytes) -> int:
    offset = whole_number(word)
    if offset is None or not 0 <= offset < 8 * client.value_bytes_max:
        raise CommandError("ERR bit offset is not an integer or out of range")
    return offset


async def getex(client: KeyClient, words: list[bytes]) -> Reply:
    """GETEX key [EX | PX | EXAT | PXAT | PERSIST]."""
    changes, ttl = getex_options(words[2:], client.wall())
    if not changes:
        return await read(client, words[1])
    text: bytes | None = await process(client, words[1], "cache.resp.getex", ttl)
    return text


async def getdel(client: KeyClient, words: list[bytes]) -> Reply:
    """GETDEL key."""
    text: bytes | None = await process(client, words[1], "cache.resp.getdel")
    return text


# -- writing -------------------------------------------------------------------------------------


async def set_(client: KeyClient, words: list[bytes]) -> Reply:
    """SET key value [NX | XX] [GET] [EX | PX | EXAT | PXAT | KEEPTTL]."""
    options = PLAIN if len(words) == 3 else set_options(words[3:], client.wall())
    return await _store(client, words[1], words[2], options)


async def _store(client: KeyClient, raw: bytes, value: bytes, options: SetOptions) -> Reply:
    if options.is_plain:
        ttl = DEFAULT if options.ttl is None else options.ttl
        await client.map.set(to_key(raw), value, ttl=ttl)
        return OK
    stored, old = await _store_if(client, raw, value, options)
    if options.wants_old:
        return old
    return OK if stored else None


async def _store_if(
    client: KeyClient, raw: bytes, value: bytes, options: SetOptions
) -> tuple[bool, bytes | None]:
    """Store a value if `options` allow it; return whether they did, and the old value."""
    stored, old = await process(
        client,
        raw,
        "cache.resp.set",
        value,
        options.condition,
        options.ttl,
        options.keep_ttl,
        options.wants_old,
    )
    return stored, old


async def setnx(client: KeyClient, words: list[bytes]) -> Reply:
    """SETNX key value."""
    stored, _ = await _store_if(client, words[1], words[2], SetOptions(condition="NX"))
    return int(stored)


async def setex(client: KeyClient, words: list[bytes]) -> Reply:
    """SETEX key seconds value."""
    return await _store_for(client, words, b"EX", "setex")


async def psetex(client: KeyClient, words: list[bytes]) -> Reply:
    """PSETEX key milliseconds value."""
    return await _store_for(client, words, b"PX", "psetex")


async def _store_for(client: KeyClient, words: list[bytes], unit: bytes, name: str) -> Reply:
    _, raw, amount, value = words
    ttl = time_to_live(unit, amount, client.wall(), name)
    return await _store(client, raw, value, SetOptions(ttl=ttl))


async def getset(client: KeyClient, words: list[bytes]) -> Reply:
    """GETSET key value."""
    return await _store(client, words[1], words[2], SetOptions(wants_old=True))


async def mset(client: KeyClient, words: list[bytes]) -> Reply:
    """MSET key value…; one request per member, not atomic over several keys."""
    if len(words) % 2 == 0:
        raise CommandError("ERR wrong number of arguments for 'mset' command")
    await client.map.set_many(dict(zip(map(to_key, words[1::2]), words[2::2], strict=True)))
    return OK


async def msetnx(client: KeyClient, words: list[bytes]) -> Reply:
    """MSETNX key value…."""
    if len(words) % 2 == 0:
        raise CommandError("ERR wrong number of arguments for 'msetnx' command")
    for raw in words[1::2]:
        if await client.map.exists(to_key(raw)):
            return 0
    await mset(client, words)
    return 1


async def setrange(client: KeyClient, words: list[bytes]) -> Reply:
    """SETRANGE key offset value."""
    offset, limit = integer(words[2]), client.value_bytes_max
    if offset < 0:
        raise CommandError("ERR offset is out of range")
    length: int = await process(client, words[1], "cache.resp.setrange", offset, words[3], limit)
    return length


async def setbit(client: KeyClient, words: list[bytes]) -> Reply:
    """SETBIT key offset bit."""
    offset = _bit_offset(client, words[2])
    if words[3] not in (b"0", b"1"):
        raise CommandError("ERR bit is not an integer or out of range")
    old: int = await process(client, words[1], "cache.resp.setbit", offset, words[3] == b"1")
    return old


async def append(client: KeyClient, words: list[bytes]) -> Reply:
    """APPEND key value."""
    limit = client.value_bytes_max
    length: int = await process(client, words[1], "cache.resp.append", words[2], limit)
    return length


# -- counting ------------------------------------------------------------------------------------


async def _increment(client: KeyClient, raw: bytes, delta: int) -> Reply:
    total: int = await process(client, raw, "cache.resp.incrby", delta)
    return total


async def incr(client: KeyClient, words: list[bytes]) -> Reply:
    """INCR key."""
    return await _increment(client, words[1], 1)


async def decr(client: KeyClient, words: list[bytes]) -> Reply:
    """DECR key."""
    return await _increment(client, words[1], -1)


async def incrby(client: KeyClient, words: list[bytes]) -> Reply:
    """INCRBY key increment."""
    return await _increment(client, words[1], integer(words[2]))


async def decrby(client: KeyClient, words: list[bytes]) -> Reply:
    """DECRBY key decrement."""
    delta = integer(words[2])
    if delta == INT64_MIN:
        raise CommandError("ERR decrement would overflow")
    return await _increment(client, words[1], -delta)


async def incrbyfloat(client: KeyClient, words: list[bytes]) -> Reply:
    """INCRBYFLOAT key increment."""
    if is_infinite(words[2]):
        raise CommandError(NOT_FINITE)
    if float_number(words[2]) is None:
        raise CommandError(NOT_FLOAT)
    text: bytes = await process(client, words[1], "cache.resp.incrbyfloat", words[2])
    return text


_READ: Final = ("readonly", "fast")
_WRITE: Final = ("write", "denyoom", "fast")
_SLOW: Final = ("write", "denyoom")
_row = partial(command, group="string", keys=ONE_KEY)
_pairs = partial(_row, keys=KEYS_AND_VALUES)

COMMANDS: Final = (
    _row("append", 3, append, "2.0.0", "Add to the end of a value.", *_WRITE),
    _row("decr", 2, decr, "1.0.0", "Subtract one from a whole number.", *_WRITE),
    _row("decrby", 3, decrby, "1.0.0", "Subtract from a whole number.", *_WRITE),
    _row("get", 2, get, "1.0.0", "Return the value of a key.", *_READ),
    _row("getbit", 3, getbit, "2.2.0", "Return a bit of a value.", *_READ, group="bitmap"),
    _row("getdel", 2, getdel, "6.2.0", "Return a value and remove it.", "write", "fast"),
    _row("getex", -2, getex, "6.2.0", "Return a value and set its expiry.", "write", "fast"),
    _row("getrange", 4, getrange, "2.4.0", "Return a part of a value.", "readonly"),
    _row("getset", 3, getset, "1.0.0", "Store a value and return the old one.", *_WRITE),
    _row("incr", 2, incr, "1.0.0", "Add one to a whole number.", *_WRITE),
    _row("incrby", 3, incrby, "1.0.0", "Add to a whole number.", *_WRITE),
    _row("incrbyfloat", 3, incrbyfloat, "2.6.0", "Add to a number.", *_WRITE),
    _row("mget", -2, mget, "1.0.0", "Return the values of keys.", *_READ, keys=ALL_KEYS),
    _pairs("mset", -3, mset, "1.0.1", "Store several values.", *_SLOW),
    _pairs("msetnx", -3, msetnx, "1.0.1", "Store if all keys are absent.", *_SLOW, on_owner=True),
    _row("psetex", 4, psetex, "2.6.0", "Store with a TTL in milliseconds.", *_SLOW),
    _row("set", -3, set_, "1.0.0", "Store a value.", *_SLOW),
    _row("setbit", 4, setbit, "2.2.0", "Change a bit of a value.", *_SLOW, group="bitmap"),
    _row("setex", 4, setex, "2.0.0", "Store with a TTL in seconds.", *_SLOW),
    _row("setnx", 3, setnx, "1.0.0", "Store a value if the key is absent.", *_WRITE),
    _row("setrange", 4, setrange, "2.2.0", "Overwrite a part of a value.", *_SLOW),
    _row("strlen", 2, strlen, "2.2.0", "Return the length of a value.", *_READ),
)
