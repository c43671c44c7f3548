"""Commands on strings and their bits."""

from __future__ import annotations

import math
from typing import Final

from cache.features.redis.arguments import (
    PLAIN,
    SetOptions,
    getex_options,
    integer,
    set_options,
    time_to_live,
)
from cache.features.redis.command import ALL_KEYS, KEYS_AND_VALUES
from cache.features.redis.data.group import CommandGroup, pairs
from cache.features.redis.database import RedisDatabase, value_of
from cache.features.redis.numbers import sum_of_floats, sum_of_integers, whole_number
from cache.features.redis.replies import OK, Reply, ReplyError
from cache.features.redis.values import as_text
from cache.values.keys import INT64_MIN

STRINGS: Final = CommandGroup("string")
BITMAPS: Final = CommandGroup("bitmap")
_GROWS: Final = ("denyoom", "fast")


@STRINGS.read("get", 2, "1.0.0", "fast")
def get(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return the value of a key."""
    return db.read(words[1])[0]


@STRINGS.read("mget", -2, "1.0.0", "fast", keys=ALL_KEYS)
def mget(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return the values of keys, and null for each that holds no string."""
    return [(entry := db.entry(key)) and as_text(value_of(entry)) for key in words[1:]]


@STRINGS.read("strlen", 2, "2.2.0", "fast")
def strlen(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return the length of a value."""
    return len(db.read(words[1])[0] or b"")


@STRINGS.read("getrange substr", 4, "2.4.0")
def getrange(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return a part of a value."""
    start, end = integer(words[2]), integer(words[3])
    text = db.read(words[1])[0] or b""
    if end < start < 0:
        return b""
    return text[start : (max(0, len(text) + end) if end < 0 else end) + 1]


@STRINGS.write("getex", -2, "6.2.0", "fast")
def getex(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return a value and set its expiry."""
    changes, ttl = getex_options(words[2:], db.wall)
    text, entry = db.read(words[1])
    if changes and entry is not None:
        db.expire(words[1], entry, math.inf if ttl is None else ttl)
    return text


@STRINGS.write("getdel", 2, "6.2.0", "fast")
def getdel(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return a value and remove it."""
    text, _ = db.read(words[1])
    db.remove(words[1])
    return text


@STRINGS.write("set", -3, "1.0.0", "denyoom")
def set_(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Store a value."""
    options = PLAIN if len(words) == 3 else set_options(words[3:], db.wall)
    return _store(db, words[1], words[2], options)


def _store(db: RedisDatabase, key: bytes, value: bytes, options: SetOptions) -> Reply:
    old, entry = db.read(key) if options.wants_old else (None, None)
    if not options.wants_old and (options.condition or options.keep_ttl):
        entry = db.entry(key)
    if options.condition == ("XX" if entry is None else "NX"):
        return old
    if options.keep_ttl:
        db.update(key, value, entry)
    else:
        db.put(key, value, options.ttl)
    return old if options.wants_old else OK


@STRINGS.write("setnx", 3, "1.0.0", *_GROWS)
def setnx(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Store a value if the key is absent."""
    return int(_store(db, words[1], words[2], SetOptions(condition="NX")) is OK)


@STRINGS.write("setex psetex", 4, "2.6.0", "denyoom")
def setex(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Store a value with a time to live."""
    name, key, amount, value = words
    unit = b"EX" if name == b"setex" else b"PX"
    db.put(key, value, time_to_live(unit, amount, db.wall, name.decode()))
    return OK


@STRINGS.write("getset", 3, "1.0.0", *_GROWS)
def getset(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Store a value and return the old one."""
    return _store(db, words[1], words[2], SetOptions(wants_old=True))


@STRINGS.write("mset", -3, "1.0.1", "denyoom", keys=KEYS_AND_VALUES)
def mset(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Store several values."""
    db.put_all([*pairs(words, 1)])
    return OK


@STRINGS.write("msetnx", -3, "1.0.1", "denyoom", keys=KEYS_AND_VALUES)
def msetnx(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Store several values if all their keys are absent."""
    if any(db.entry(key) for key, _ in pairs(words, 1)):
        return 0
    mset(db, words)
    return 1


@STRINGS.write("setrange", 4, "2.2.0", "denyoom")
def setrange(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Overwrite a part of a value."""
    offset, patch = integer(words[2]), words[3]
    if offset < 0:
        raise ReplyError("ERR offset is out of range")
    old, entry = db.read(words[1])
    text = old or b""
    if patch:
        db.check_length(offset + len(patch))
        text = text[:offset].ljust(offset, b"\0") + patch + text[offset + len(patch) :]
        db.update(words[1], text, entry)
    return len(text)


@STRINGS.write("append", 3, "2.0.0", *_GROWS)
def append(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Add to the end of a value."""
    old, entry = db.read(words[1])
    text = (old or b"") + words[2]
    db.check_length(len(text))
    db.update(words[1], text, entry)
    return len(text)


@STRINGS.write("incr decr", 2, "1.0.0", *_GROWS)
@STRINGS.write("incrby decrby", 3, "1.0.0", *_GROWS)
def increment(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Add to a whole number, or subtract from it.

    It stores an integer, so that `map.incr` works on the same key.
    """
    delta = integer(words[2]) if len(words) > 2 else 1
    if words[0].startswith(b"decr"):
        if delta == INT64_MIN:
            raise ReplyError("ERR decrement would overflow")
        delta = -delta
    old, entry = db.read(words[1])
    total = sum_of_integers(0 if old is None else integer(old), delta)
    db.update(words[1], total, entry)
    return total


@STRINGS.write("incrbyfloat", 3, "2.6.0", *_GROWS)
def incrbyfloat(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Add to a number."""
    old, entry = db.read(words[1])
    total = sum_of_floats(b"0" if old is None else old, words[2])
    db.update(words[1], total, entry)
    return total


@BITMAPS.read("getbit", 3, "2.2.0", "fast")
def getbit(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return a bit of a value."""
    at, bit = divmod(_bit_offset(db, words[2]), 8)
    text = db.read(words[1])[0] or b""
    return text[at] >> (7 - bit) & 1 if at < len(text) else 0


@BITMAPS.write("setbit", 4, "2.2.0", "denyoom")
def setbit(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Change a bit of a value, and return the old bit."""
    at, bit = divmod(_bit_offset(db, words[2]), 8)
    if words[3] not in (b"0", b"1"):
        raise ReplyError("ERR bit is not an integer or out of range")
    old, entry = db.read(words[1])
    text, mask = bytearray(old or b"").ljust(at + 1, b"\0"), 0x80 >> bit
    was_set = text[at] & mask
    text[at] = text[at] | mask if words[3] == b"1" else text[at] & ~mask
    db.update(words[1], bytes(text), entry)
    return int(was_set != 0)


def _bit_offset(db: RedisDatabase, word: bytes) -> int:
    offset = whole_number(word)
    if offset is None or not 0 <= offset < 8 * db.context.value_bytes_max:
        raise ReplyError("ERR bit offset is not an integer or out of range")
    return offset
