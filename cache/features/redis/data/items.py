"""The arguments and steps that the commands of all collections share."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from cache.features.collections.rows import CollectionRows
from cache.features.redis.arguments import SYNTAX, cursor_of, integer, scan_options, timeout_of
from cache.features.redis.data.cursors import cursor_at, name_at
from cache.features.redis.data.group import split_keys
from cache.features.redis.database import RedisDatabase, require
from cache.features.redis.numbers import whole_number
from cache.features.redis.patterns import matcher
from cache.features.redis.replies import Reply, ReplyError
from cache.store.items import Item

GROWS: Final = ("denyoom", "fast")
BEFORE_TIMEOUT: Final = (1, -2, 1)
"""The keys of `BLPOP` and the like."""

ITEM_BYTES: Final = 128
"""Bytes that take as long to copy as one item takes to handle."""


def ranks(start: bytes, stop: bytes) -> tuple[int, int | None]:
    """Return two inclusive indexes as the bounds of a slice."""
    return integer(start), integer(stop) + 1 or None


def at_least(least: int, word: bytes, error: str) -> int:
    """Parse an integer with a lower bound, or raise `ReplyError`."""
    if (number := whole_number(word)) is None or number < least:
        raise ReplyError(error)
    return number


def pop_count(word: bytes) -> int:
    """Parse the count of a pop."""
    return at_least(0, word, "ERR value is out of range, must be positive")


def choice(word: bytes, first: bytes, second: bytes) -> bool:
    """Return whether a word is the first of two options, or raise `ReplyError` if it is neither."""
    if word.lower() not in (first, second):
        raise ReplyError(SYNTAX)
    return word.lower() == first


def multi_pop(words: list[bytes], first: bytes, second: bytes) -> tuple[list[bytes], bool, int]:
    """Parse `LMPOP` and the like. Return the keys, whether the end is `first`, and the count."""
    is_blocking = words[0].startswith(b"b")
    if is_blocking:
        timeout_of(words[1])
    keys, rest = split_keys(words, 1 + is_blocking)
    if len(rest) not in (1, 3) or (len(rest) == 3 and rest[1].lower() != b"count"):
        raise ReplyError(SYNTAX)
    is_first = choice(rest[0], first, second)
    count = at_least(1, rest[2], "ERR count should be greater than 0") if rest[1:] else 1
    return keys, is_first, count


def intersection_limit(words: list[bytes]) -> int | None:
    """Parse the `LIMIT` of `SINTERCARD` and `ZINTERCARD`."""
    if not words:
        return None
    if len(words) != 2 or words[0].lower() != b"limit":
        raise ReplyError(SYNTAX)
    return at_least(0, words[1], "ERR LIMIT can't be negative") or None


def everything(db: RedisDatabase, collection: CollectionRows) -> list[Item]:
    """Return all items, and count them as the transaction's work."""
    db.charge(ITEM_BYTES * len(collection))
    return collection.slice()


def sample(db: RedisDatabase, collection: CollectionRows, count: int) -> list[Item]:
    """Return random items. A negative count allows repetitions."""
    if count < 0:
        require(
            -16 * count, db.context.reply_bytes_max, "its replies (limits.resp_output_bytes_max)"
        )
    found = collection.sample(abs(count), db.seed(), repeats=count < 0)
    db.charge(sum(len(one.name) + len(one.value) for one in found))
    return found


def sample_options(words: list[bytes], option: bytes) -> tuple[int, bool]:
    """Parse `count [option]`."""
    count = integer(words[0])
    if [word.lower() for word in words[1:]] not in ([], [option]):
        raise ReplyError(SYNTAX)
    return count, len(words) > 1


def scan(
    db: RedisDatabase,
    collection: CollectionRows,
    words: list[bytes],
    shown: Callable[[Item], list[bytes]],
) -> Reply:
    """Reply to `HSCAN` and the like. The pattern applies to the first word that an item is shown as."""
    cursor, options = cursor_of(words[2]), scan_options(words[3:])
    if options.type is not None:
        raise ReplyError(SYNTAX)
    matches = matcher(b"*" if options.pattern is None else options.pattern)
    first = name_at(cursor, lambda: (one.name for one in everything(db, collection)))
    items, rest = collection.page(first, options.count, db.context.reply_bytes_max // 2)
    cursor = cursor_at(rest)
    return [b"%d" % cursor, [word for one in map(shown, items) if matches(one[0]) for word in one]]
