"""Commands on sorted sets."""

from __future__ import annotations

import math
import operator
from collections.abc import Callable
from typing import Final

from cache.features.collections.rows import SetRows, SortedSetRows
from cache.features.redis.arguments import SYNTAX, integer, timeout_of
from cache.features.redis.command import TWO_KEYS
from cache.features.redis.data import items, ranges
from cache.features.redis.data.group import CommandGroup, counted_keys, split_keys
from cache.features.redis.data.items import BEFORE_TIMEOUT, GROWS
from cache.features.redis.database import RedisDatabase
from cache.features.redis.numbers import double
from cache.features.redis.replies import NullArray, Reply, ReplyError, with_pairs
from cache.features.redis.values import from_field, to_field
from cache.store.items import Item, head_of

SORTED_SETS: Final = CommandGroup("sorted-set")

_OPTIONS: Final = (b"nx", b"xx", b"gt", b"lt", b"ch", b"incr")
_Aggregate = Callable[[float, float], float]
_AGGREGATES: Final[dict[bytes, _Aggregate]] = {b"sum": operator.add, b"min": min, b"max": max}


def _shown(found: list[Item], *, with_scores: bool) -> Reply:
    if with_scores:
        return with_pairs((from_field(one.name), one.score) for one in found)
    return [from_field(one.name) for one in found]


def _store(db: RedisDatabase, key: bytes, found: list[Item]) -> int:
    return db.replace(SortedSetRows, key).put({one.name: one.score or 0.0 for one in found})


# -- single members ------------------------------------------------------------------------------


@SORTED_SETS.write("zadd", -4, "1.2.0", *GROWS)
def zadd(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Add members, or change their scores."""
    options, given = _add_arguments(words[2:])
    members, changed = db.open(SortedSetRows, words[1]), dict[bytes, float]()
    change_count, last = 0, None
    for member, amount in given:
        old = changed[member] if member in changed else members.score(member)
        if (b"xx" if old is None else b"nx") in options:
            continue
        score = amount + (old or 0.0) if b"incr" in options else amount
        if math.isnan(score):
            raise ReplyError("ERR resulting score is not a number (NaN)")
        if old is not None and (
            (b"gt" in options and score <= old) or (b"lt" in options and score >= old)
        ):
            continue
        last = score
        if score != old:
            changed[member], change_count = score, change_count + 1
    added = members.put(changed)
    return last if b"incr" in options else change_count if b"ch" in options else added


def _add_arguments(words: list[bytes]) -> tuple[set[bytes], list[tuple[bytes, float]]]:
    at = next((at for at, word in enumerate(words) if word.lower() not in _OPTIONS), len(words))
    options, rest = {word.lower() for word in words[:at]}, words[at:]
    if not rest or len(rest) % 2:
        raise ReplyError(SYNTAX)
    if {b"nx", b"xx"} <= options:
        raise ReplyError("ERR XX and NX options at the same time are not compatible")
    if len(options & {b"nx", b"gt", b"lt"}) > 1:
        raise ReplyError("ERR GT, LT, and/or NX options at the same time are not compatible")
    if b"incr" in options and len(rest) > 2:
        raise ReplyError("ERR INCR option supports a single increment-element pair")
    return options, list(zip(map(to_field, rest[1::2]), map(double, rest[::2]), strict=True))


@SORTED_SETS.write("zincrby", 4, "1.2.0", *GROWS)
def zincrby(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Add to a member's score."""
    return zadd(db, [*words[:2], b"incr", *words[2:]])


@SORTED_SETS.write("zrem", -3, "1.2.0", "fast")
def zrem(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Remove members."""
    return db.open(SortedSetRows, words[1]).discard(map(to_field, words[2:]))


@SORTED_SETS.read("zscore", 3, "1.2.0", "fast")
@SORTED_SETS.read("zmscore", -3, "6.2.0", "fast")
def zscore(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return the scores of members."""
    members = db.open(SortedSetRows, words[1])
    found: list[Reply] = [members.score(to_field(one)) for one in words[2:]]
    return found if words[0] == b"zmscore" else found[0]


@SORTED_SETS.read("zrank zrevrank", 3, "2.0.0", "fast")
def zrank(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return how many members come before one."""
    return db.open(SortedSetRows, words[1]).rank(
        to_field(words[2]), reverse=words[0] == b"zrevrank"
    )


@SORTED_SETS.read("zrandmember", -2, "6.2.0")
def zrandmember(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return random members."""
    count, with_scores = items.sample_options(words[2:] or [b"1"], b"withscores")
    found = items.sample(db, db.open(SortedSetRows, words[1]), count)
    if words[2:]:
        return _shown(found, with_scores=with_scores)
    return from_field(found[0].name) if found else None


# -- ranges --------------------------------------------------------------------------------------


@SORTED_SETS.read("zcard", 2, "1.2.0", "fast")
def zcard(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Count the members."""
    return len(db.open(SortedSetRows, words[1]))


@SORTED_SETS.read("zcount zlexcount", 4, "2.8.9", "fast")
def zcount(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Count the members in a range."""
    members = db.open(SortedSetRows, words[1])
    if words[0] == b"zcount":
        return members.count(ranges.scores(words[2], words[3]))
    return members.count(within=ranges.span(words[2], words[3]))


@SORTED_SETS.read("zrange zrevrange zrangebyscore zrevrangebyscore", -4, "2.2.0")
@SORTED_SETS.read("zrangebylex zrevrangebylex", -4, "2.8.9")
def zrange(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return the members in a range."""
    wanted = ranges.range_of(words[0], words[2:])
    return _shown(wanted.select(db.open(SortedSetRows, words[1])), with_scores=wanted.with_scores)


@SORTED_SETS.write("zrangestore", -5, "6.2.0", "denyoom", keys=TWO_KEYS)
def zrangestore(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Store the members in a range."""
    found = ranges.range_of(words[0], words[3:]).select(db.open(SortedSetRows, words[2]))
    db.charge(items.ITEM_BYTES * len(found))
    return _store(db, words[1], found)


@SORTED_SETS.write("zremrangebyrank zremrangebyscore zremrangebylex", 4, "2.8.9")
def zremrange(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Remove the members in a range."""
    members = db.open(SortedSetRows, words[1])
    return len(members.take(ranges.range_of(words[0], words[2:]).select(members)))


@SORTED_SETS.read("zscan", -3, "2.8.0")
def zscan(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return some of the members with their scores."""
    members = db.open(SortedSetRows, words[1])
    return items.scan(
        db, members, words, lambda one: [from_field(one.name), b"%.17g" % (one.score or 0)]
    )


# -- pops ----------------------------------------------------------------------------------------


@SORTED_SETS.write("zpopmin zpopmax", -2, "5.0.0", "fast")
def zpop(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Remove and return the members with the lowest or the highest scores."""
    if len(words) > 3:
        raise ReplyError(SYNTAX)
    count = items.pop_count(words[2]) if words[2:] else 1
    found = db.open(SortedSetRows, words[1]).pop(count, highest=words[0] == b"zpopmax")
    if words[2:] or not found:
        return _shown(found, with_scores=True)
    return [from_field(found[0].name), found[0].score]


@SORTED_SETS.write("bzpopmin bzpopmax", -3, "5.0.0", "fast", "blocking", keys=BEFORE_TIMEOUT)
def blocking_pop(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Remove and return a member of the first sorted set that has one, or wait for one."""
    timeout_of(words[-1])
    for key in words[1:-1]:
        for one in db.open(SortedSetRows, key).pop(highest=words[0] == b"bzpopmax"):
            return [key, from_field(one.name), one.score]
    return NullArray()


@SORTED_SETS.write("zmpop", -4, "7.0.0", keys=counted_keys(1))
@SORTED_SETS.write("bzmpop", -5, "7.0.0", "blocking", keys=counted_keys(2))
def zmpop(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Remove and return members of the first sorted set that has any."""
    keys, highest, count = items.multi_pop(words, b"max", b"min")
    for key in keys:
        if found := db.open(SortedSetRows, key).pop(count, highest=highest):
            return [key, [[from_field(one.name), one.score] for one in found]]
    return NullArray()


# -- algebra -------------------------------------------------------------------------------------


@SORTED_SETS.read("zdiff zinter zunion", -3, "6.2.0", keys=counted_keys(1))
def combine(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return the difference, the intersection or the union of sorted sets."""
    found, with_scores = _combined(db, words[0], *_inputs(words, 1))
    return _shown(found, with_scores=with_scores)


@SORTED_SETS.write(
    "zdiffstore zinterstore zunionstore",
    -4,
    "6.2.0",
    "denyoom",
    keys=counted_keys(2, after_target=True),
)
def combine_and_store(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Store the difference, the intersection or the union of sorted sets."""
    return _store(db, words[1], _combined(db, words[0], *_inputs(words, 2))[0])


@SORTED_SETS.read("zintercard", -3, "7.0.0", keys=counted_keys(1))
def zintercard(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Count the members of an intersection."""
    keys, rest = _inputs(words, 1)
    limit = items.intersection_limit(rest)
    return len(_combined(db, words[0], keys, [])[0][:limit])


def _inputs(words: list[bytes], at: int) -> tuple[list[bytes], list[bytes]]:
    if integer(words[at]) < 1:
        raise ReplyError(f"ERR at least 1 input key is needed for '{words[0].decode()}' command")
    return split_keys(words, at)


def _combined(
    db: RedisDatabase, name: bytes, keys: list[bytes], rest: list[bytes]
) -> tuple[list[Item], bool]:
    """Return the ordered result of set algebra, and whether the client wants its scores."""
    weights, aggregate, with_scores = _algebra_options(name, len(keys), rest)
    total = _weighted(db, keys[0], weights[0])
    for key, weight in zip(keys[1:], weights[1:], strict=True):
        other = _weighted(db, key, weight)
        both = {one: _or_zero(aggregate(total[one], other[one])) for one in total if one in other}
        if name.startswith(b"zdiff"):
            total = {one: score for one, score in total.items() if one not in both}
        else:
            total = both if name.startswith(b"zinter") else total | other | both
    ordered = sorted(total.items(), key=lambda pair: pair[::-1])
    return [Item(member, b"", score) for member, score in ordered], with_scores


def _algebra_options(
    name: bytes, count: int, words: list[bytes]
) -> tuple[list[float], _Aggregate, bool]:
    weights, aggregate, with_scores = [1.0] * count, _AGGREGATES[b"sum"], False
    is_weighted, at = not name.startswith(b"zdiff"), 0
    while at < len(words):
        option, at = words[at].lower(), at + 1
        if option == b"weights" and is_weighted and at + count <= len(words):
            weights = [
                double(one, "ERR weight value is not a float") for one in words[at : at + count]
            ]
            at += count
        elif (
            option == b"aggregate"
            and is_weighted
            and at < len(words)
            and words[at].lower() in _AGGREGATES
        ):
            aggregate, at = _AGGREGATES[words[at].lower()], at + 1
        elif option == b"withscores" and not name.endswith(b"store"):
            with_scores = True
        else:
            raise ReplyError(SYNTAX)
    return weights, aggregate, with_scores


def _weighted(db: RedisDatabase, key: bytes, weight: float) -> dict[bytes, float]:
    """Return the scores of a sorted set, or of a set, whose members count as 1."""
    head = (entry := db.entry(key)) and head_of(entry.value)
    if head and head.kind == "set":
        return {one.name: weight for one in items.everything(db, db.open(SetRows, key))}
    found = items.everything(db, db.open(SortedSetRows, key))
    return {one.name: _or_zero((one.score or 0.0) * weight) for one in found}


def _or_zero(score: float) -> float:
    return 0.0 if math.isnan(score) else score
