"""Commands on hashes."""

from __future__ import annotations

from typing import Final

from cache.features.collections.rows import HashRows
from cache.features.redis.arguments import integer
from cache.features.redis.data import items
from cache.features.redis.data.group import CommandGroup, pairs
from cache.features.redis.data.items import GROWS
from cache.features.redis.database import RedisDatabase
from cache.features.redis.numbers import is_infinite, sum_of_floats, sum_of_integers, whole_number
from cache.features.redis.replies import OK, Reply, ReplyError, with_pairs
from cache.features.redis.values import from_field, from_item, to_field, to_item
from cache.values.codec import encode_value

HASHES: Final = CommandGroup("hash")


def _get(db: RedisDatabase, fields: HashRows, field: bytes) -> bytes | None:
    if (stored := fields.get(to_field(field))) is None:
        return None
    db.charge(len(stored))
    return from_item(stored)


@HASHES.write("hset hmset", -4, "2.0.0", *GROWS)
def hset(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Store fields."""
    values = {to_field(field): to_item(value) for field, value in pairs(words, 2)}
    count = db.open(HashRows, words[1]).put(values)
    return count if words[0] == b"hset" else OK


@HASHES.write("hsetnx", 4, "2.0.0", *GROWS)
def hsetnx(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Store a field if it is absent."""
    fields, field = db.open(HashRows, words[1]), to_field(words[2])
    return 0 if field in fields else fields.put({field: to_item(words[3])})


@HASHES.read("hget", 3, "2.0.0", "fast")
def hget(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return the value of a field."""
    return _get(db, db.open(HashRows, words[1]), words[2])


@HASHES.read("hmget", -3, "2.0.0", "fast")
def hmget(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return the values of fields."""
    fields = db.open(HashRows, words[1])
    return [_get(db, fields, field) for field in words[2:]]


@HASHES.read("hstrlen", 3, "3.2.0", "fast")
def hstrlen(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return the length of a field's value."""
    return len(_get(db, db.open(HashRows, words[1]), words[2]) or b"")


@HASHES.read("hexists", 3, "2.0.0", "fast")
def hexists(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return whether a field exists."""
    return int(to_field(words[2]) in db.open(HashRows, words[1]))


@HASHES.read("hlen", 2, "2.0.0", "fast")
def hlen(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Count the fields."""
    return len(db.open(HashRows, words[1]))


@HASHES.read("hgetall", 2, "2.0.0")
def hgetall(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return all fields with their values."""
    found = items.everything(db, db.open(HashRows, words[1]))
    return {from_field(one.name): from_item(one.value) for one in found}


@HASHES.read("hkeys hvals", 2, "2.0.0")
def hkeys(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return all fields, or all values."""
    found = items.everything(db, db.open(HashRows, words[1]))
    return [from_field(one.name) if words[0] == b"hkeys" else from_item(one.value) for one in found]


@HASHES.write("hdel", -3, "2.0.0", "fast")
def hdel(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Remove fields."""
    return db.open(HashRows, words[1]).discard(map(to_field, words[2:]))


@HASHES.write("hincrby", 4, "2.0.0", *GROWS)
def hincrby(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Add to the whole number in a field."""
    delta, fields = integer(words[3]), db.open(HashRows, words[1])
    old = _get(db, fields, words[2])
    if (number := 0 if old is None else whole_number(old)) is None:
        raise ReplyError("ERR hash value is not an integer")
    total = sum_of_integers(number, delta)
    fields.put({to_field(words[2]): encode_value(total)})  # Python can go on counting.
    return total


@HASHES.write("hincrbyfloat", 4, "2.6.0", *GROWS)
def hincrbyfloat(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Add to the number in a field."""
    if is_infinite(words[3]):
        raise ReplyError("ERR value is NaN or Infinity")
    fields = db.open(HashRows, words[1])
    old = _get(db, fields, words[2])
    total = sum_of_floats(b"0" if old is None else old, words[3], "ERR hash value is not a float")
    fields.put({to_field(words[2]): to_item(total)})
    return total


@HASHES.read("hrandfield", -2, "6.2.0")
def hrandfield(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return random fields."""
    count, with_values = items.sample_options(words[2:] or [b"1"], b"withvalues")
    found = items.sample(db, db.open(HashRows, words[1]), count)
    if with_values:
        return with_pairs((from_field(one.name), from_item(one.value)) for one in found)
    names: list[Reply] = [from_field(one.name) for one in found]
    return names if words[2:] else next(iter(names), None)


@HASHES.read("hscan", -3, "2.8.0")
def hscan(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return some of the fields with their values."""
    fields = db.open(HashRows, words[1])
    return items.scan(db, fields, words, lambda one: [from_field(one.name), from_item(one.value)])
