"""Commands on sets."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from cache.features.collections.rows import SetRows
from cache.features.redis.arguments import SYNTAX, integer
from cache.features.redis.command import ALL_KEYS, TWO_KEYS
from cache.features.redis.data import items
from cache.features.redis.data.group import CommandGroup, counted_keys, split_keys
from cache.features.redis.data.items import GROWS
from cache.features.redis.database import RedisDatabase
from cache.features.redis.replies import Reply, ReplyError, SetReply
from cache.features.redis.values import from_field, to_field

SETS: Final = CommandGroup("set")


def _shown(members: Iterable[bytes]) -> SetReply:
    return SetReply(tuple(map(from_field, members)))


@SETS.write("sadd", -3, "1.0.0", *GROWS)
def sadd(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Add members."""
    return db.open(SetRows, words[1]).add(map(to_field, words[2:]))


@SETS.write("srem", -3, "1.0.0", "fast")
def srem(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Remove members."""
    return db.open(SetRows, words[1]).discard(map(to_field, words[2:]))


@SETS.read("scard", 2, "1.0.0", "fast")
def scard(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Count the members."""
    return len(db.open(SetRows, words[1]))


@SETS.read("sismember", 3, "1.0.0", "fast")
@SETS.read("smismember", -3, "6.2.0", "fast")
def sismember(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return whether values are members."""
    members = db.open(SetRows, words[1])
    found: list[Reply] = [int(to_field(one) in members) for one in words[2:]]
    return found if words[0] == b"smismember" else found[0]


@SETS.write("smove", 4, "1.0.0", "fast", keys=TWO_KEYS)
def smove(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Move a member to another set."""
    if not (source := db.open(SetRows, words[1])):
        return 0
    target, member = db.open(SetRows, words[2]), to_field(words[3])
    if (is_member := member in source) and words[1] != words[2]:
        target.add([member])
        source.discard([member])
    return int(is_member)


@SETS.write("spop", -2, "1.0.0", "fast")
def spop(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Remove and return random members."""
    if len(words) > 3:
        raise ReplyError(SYNTAX)
    count = items.pop_count(words[2]) if words[2:] else 1
    found = _shown(db.open(SetRows, words[1]).pop(count, db.seed()))
    return found if words[2:] else next(iter(found.items), None)


@SETS.read("srandmember", -2, "1.0.0")
def srandmember(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return random members."""
    if len(words) > 3:
        raise ReplyError(SYNTAX)
    count = integer(words[2]) if words[2:] else 1
    chosen = items.sample(db, db.open(SetRows, words[1]), count)
    found: list[Reply] = [from_field(one.name) for one in chosen]
    return found if words[2:] else next(iter(found), None)


@SETS.read("sscan", -3, "2.8.0")
def sscan(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return some of the members."""
    return items.scan(db, db.open(SetRows, words[1]), words, lambda one: [from_field(one.name)])


@SETS.read("smembers", 2, "1.0.0")
@SETS.read("sdiff sinter sunion", -2, "1.0.0", keys=ALL_KEYS)
def combine(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return the members of a set, or the difference, the intersection or the union of several."""
    return _shown(_combined(db, words[0], words[1:]))


@SETS.write("sdiffstore sinterstore sunionstore", -3, "1.0.0", "denyoom", keys=ALL_KEYS)
def combine_and_store(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Store the difference, the intersection or the union of sets."""
    members = _combined(db, words[0], words[2:])
    return db.replace(SetRows, words[1]).add(members)


@SETS.read("sintercard", -3, "7.0.0", keys=counted_keys(1))
def sintercard(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Count the members of an intersection."""
    if integer(words[1]) > len(words) - 2:
        raise ReplyError("ERR Number of keys can't be greater than number of args")
    keys, rest = split_keys(words, 1)
    limit = items.intersection_limit(rest)
    return len(_combined(db, words[0], keys)[:limit])


def _combined(db: RedisDatabase, name: bytes, keys: list[bytes]) -> list[bytes]:
    """Return the result of set algebra. Only a union reads all of its sets."""
    sets = [db.open(SetRows, key) for key in keys]
    if name.startswith(b"sunion"):
        return sorted({one.name for each in sets for one in items.everything(db, each)})
    is_intersection = name.startswith(b"sinter")
    first, *others = sorted(sets, key=len) if is_intersection else sets
    found = [one.name for one in items.everything(db, first)]
    for other in others:
        db.charge(items.ITEM_BYTES * len(found))
        found = [one for one in found if (one in other) == is_intersection]
    return found
