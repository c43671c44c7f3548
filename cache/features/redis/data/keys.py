"""Commands on keys, whatever they hold."""

from __future__ import annotations

import math
from typing import Final

from msgspec.msgpack import decode, encode

from cache.features.redis.arguments import copy_options, expire_condition, expiry_of
from cache.features.redis.command import ALL_KEYS, TWO_KEYS
from cache.features.redis.data.group import CommandGroup
from cache.features.redis.database import RedisDatabase, value_of
from cache.features.redis.numbers import whole_number
from cache.features.redis.replies import OK, Reply, ReplyError, SimpleString
from cache.features.redis.values import as_text
from cache.store.items import Item, head_of

KEYS: Final = CommandGroup("generic")
OBJECT: Final = CommandGroup("generic")
"""The subcommands of `OBJECT`."""
STEPS: Final = CommandGroup("generic")
"""The port's steps for `WATCH`, and for `COPY` to another slot or database. No client can send these."""

ONE_DATABASE: Final = "ERR a transaction has one database; send COPY with DB outside MULTI"
SAME_OBJECT: Final = "ERR source and destination objects are the same"

EMBEDDED_BYTES_MAX: Final = 44
"""Length up to which Redis reports the encoding `embstr`."""

_ENCODINGS: Final = {
    "hash": b"hashtable",
    "list": b"quicklist",
    "set": b"hashtable",
    "sorted set": b"skiplist",
    "stream": b"stream",
}
_UNITS: Final = {b"expire": b"EX", b"pexpire": b"PX", b"expireat": b"EXAT", b"pexpireat": b"PXAT"}


@KEYS.write("del", -2, "1.0.0", keys=ALL_KEYS)
@KEYS.write("unlink", -2, "4.0.0", "fast", keys=ALL_KEYS)
def delete(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Remove keys."""
    return sum(map(db.remove, words[1:]))


@KEYS.read("exists touch", -2, "1.0.0", "fast", keys=ALL_KEYS)
def exists(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Count the keys that exist."""
    return sum(db.entry(key) is not None for key in words[1:])


@KEYS.read("type", 2, "1.0.0", "fast")
def type_(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return the type of a value."""
    if (entry := db.entry(words[1], is_use=False)) is None:
        return SimpleString(b"none")
    if (head := head_of(entry.value)) is not None:
        return SimpleString(b"zset" if head.kind == "sorted set" else head.kind.encode())
    return SimpleString(b"object" if as_text(value_of(entry)) is None else b"string")


@OBJECT.read(
    "object|encoding object|freq object|idletime object|refcount", 3, "2.2.3", keys=(2, 2, 1)
)
def object_(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Describe a value as Redis would. Frequencies and idle times are not tracked."""
    if (entry := db.entry(words[2], is_use=False)) is None:
        return None
    aspect = words[1].lower()
    if aspect == b"freq":
        raise ReplyError("ERR access frequencies are not tracked")
    if aspect != b"encoding":
        return 1 if aspect == b"refcount" else 0
    if (head := head_of(entry.value)) is not None:
        return _ENCODINGS[head.kind]
    if (text := as_text(value_of(entry))) is None or len(text) > EMBEDDED_BYTES_MAX:
        return b"raw"
    return b"embstr" if whole_number(text) is None else b"int"


@KEYS.write("rename", 3, "1.0.0", keys=TWO_KEYS)
@KEYS.write("renamenx", 3, "1.0.0", "fast", keys=TWO_KEYS)
def rename(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Rename a key."""
    name, source, target = words
    if (dumped := _dump(db, source)) is None:
        raise ReplyError("ERR no such key")
    if moved := source != target and _restore(db, target, dumped, replaces=name == b"rename"):
        db.remove(source)
    return OK if name == b"rename" else int(moved)


@KEYS.write("copy", -3, "6.2.0", "denyoom", keys=TWO_KEYS)
def copy(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Copy a value with its expiry and its tags."""
    database, replaces = copy_options(words[3:])
    if database is not None:
        raise ReplyError(ONE_DATABASE)
    if words[1] == words[2]:
        raise ReplyError(SAME_OBJECT)
    dumped = _dump(db, words[1])
    return int(dumped is not None and _restore(db, words[2], dumped, replaces=replaces))


def _dump(db: RedisDatabase, key: bytes) -> bytes | None:
    if (entry := db.entry(key)) is None:
        return None
    items = []
    if (head := head_of(entry.value)) is not None:
        db.charge(head.bytes)
        items = db.rows.items.select(entry.id)
    return encode((entry.value, entry.expiry - db.now, entry.tags, items))


def _restore(
    db: RedisDatabase, key: bytes, dumped: bytes, *, replaces: bool, with_tags: bool = True
) -> bool:
    if not replaces and db.entry(key, is_use=False):
        return False
    value, ttl, tags, items = decode(dumped, type=tuple[bytes, float, list[str], list[Item]])
    if (head := head_of(value)) is None:
        db.rows.put(db.at(key), value, db.now + ttl, tags if with_tags else (), db.now)
    else:
        db.remove(key)
        db.rows.put_items(db.at(key), head, items, (), db.now + ttl, db.now)
    return True


@STEPS.read("step.dump", 2, "")
def dump(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return a key's value, time to live and tags for `restore`, or nothing but b"" if it is absent."""
    return _dump(db, words[1]) or b""


@STEPS.write("step.restore", 5, "")
def restore(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Store the result of `dump`. Two more words, unless empty, replace a key and keep the tags."""
    key, dumped, replaces, with_tags = words[1:]
    return int(
        bool(dumped)
        and _restore(db, key, dumped, replaces=bool(replaces), with_tags=bool(with_tags))
    )


@STEPS.read("step.version", 2, "")
def version(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return the number that `WATCH` compares."""
    return -1 if (entry := db.entry(words[1], is_use=False)) is None else entry.version


@KEYS.read("ttl pttl", 2, "2.6.0", "fast")
@KEYS.read("expiretime pexpiretime", 2, "7.0.0", "fast")
def ttl(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return the time that a key has left, or its expiry; -1 if it has none, and -2 if it is absent."""
    if (entry := db.entry(words[1], is_use=False)) is None:
        return -2
    if entry.expiry == math.inf:
        return -1
    start = db.wall if words[0].endswith(b"time") else 0
    milliseconds = round((entry.expiry - db.now + start) * 1000)
    return milliseconds if words[0].startswith(b"p") else (milliseconds + 500) // 1000


@KEYS.write("expire pexpire expireat pexpireat", -3, "2.6.0", "fast")
def expire(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Set a key's time to live, or its expiry."""
    condition = expire_condition(words[3:])
    seconds = expiry_of(_UNITS[words[0]], words[2], db.wall, words[0].decode())
    if (entry := db.entry(words[1], is_use=False)) is None:
        return 0
    left = entry.expiry - db.now
    holds = {
        "NX": left == math.inf,
        "XX": left < math.inf,
        "GT": seconds > left,
        "LT": seconds < left,
    }
    if not all(holds[option] for option in condition.split()):
        return 0
    db.expire(words[1], entry, seconds)
    return 1


@KEYS.write("persist", 2, "2.2.0", "fast")
def persist(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Remove a key's expiry."""
    if (entry := db.entry(words[1], is_use=False)) is None or entry.expiry == math.inf:
        return 0
    db.expire(words[1], entry, math.inf)
    return 1
