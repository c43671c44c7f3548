"""Commands on all keys of a database, in the form that a transaction or a script gets."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from typing import Final

from cache.features.redis.arguments import check_flush, cursor_of, scan_options
from cache.features.redis.command import NO_KEYS
from cache.features.redis.data.group import CommandGroup
from cache.features.redis.data.keys import type_
from cache.features.redis.database import RedisDatabase
from cache.features.redis.patterns import matcher
from cache.features.redis.replies import OK, Reply, SimpleString
from cache.features.redis.values import from_key
from cache.store.addresses import IN_SHARD
from cache.store.schema import MAP_SHIFT, PROBE_BITS
from cache.values.codec import decode_key

WHOLE: Final = CommandGroup("generic")

PAGE: Final = 4096
KEY_BYTES: Final = 1024
"""A key takes as long as that many bytes take to copy."""
REMOVAL_BYTES: Final = 31 * KEY_BYTES
"""The same for its removal by a member. That has less time, because it must renew its lease."""


def _page(db: RedisDatabase, after: int, count: int) -> tuple[list[bytes], int | None]:
    page, rest = db.rows.keys(db.name, after, count, b"", db.now)
    db.charge(KEY_BYTES * len(page))
    return page, rest


def _encoded_keys(db: RedisDatabase) -> Iterator[bytes]:
    after: int | None = 0
    while after is not None:
        page, after = _page(db, after, PAGE)
        yield from page


def _names(keys: Iterator[bytes] | list[bytes]) -> list[bytes]:
    return [name for name in map(from_key, map(decode_key, keys)) if name is not None]


@WHOLE.read("keys", 2, "1.0.0", keys=NO_KEYS)
def keys(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return the keys that match."""
    return [*filter(matcher(words[1]), _names(_encoded_keys(db)))]


@WHOLE.read("dbsize", 1, "1.0.0", keys=NO_KEYS)
def dbsize(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Count the keys."""
    return db.rows.totals_of(db.name).entries - db.rows.count_expired(db.name, db.now)


@WHOLE.read("randomkey", 1, "1.0.0", keys=NO_KEYS)
def randomkey(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return some key."""
    random = Random(db.seed())
    near = _names(_page(db, (db.at(random.randbytes(8))[2] & IN_SHARD) << PROBE_BITS, 16)[0])
    return random.choice(names) if (names := near or _names(_encoded_keys(db))) else None


@WHOLE.read("scan", -2, "2.8.0", keys=NO_KEYS)
def scan(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return some of the keys. The port can continue at its cursor, too."""
    cursor, options = cursor_of(words[1]), scan_options(words[2:])
    page, rest = ([], None) if cursor >> MAP_SHIFT else _page(db, cursor, min(options.count, PAGE))
    names = _names(page)
    if options.pattern is not None:
        names = [*filter(matcher(options.pattern), names)]
    if options.type is not None:
        names = [one for one in names if type_(db, [b"type", one]) == SimpleString(options.type)]
    return [b"%d" % (rest or 0), [*names]]


@WHOLE.write("flushdb", -1, "1.0.0", keys=NO_KEYS)
def flushdb(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Empty the database."""
    check_flush(words)
    found = list(_encoded_keys(db))
    db.charge(REMOVAL_BYTES * len(found) * db.is_replicated)
    for key in found:
        db.rows.remove(db.locate(db.name, key), db.now)
    db.rows.end_loads(db.name, b"")
    return OK
