"""Commands on lists. A blocking one replies at once here; the port repeats it while it gives nothing."""

from __future__ import annotations

from typing import Final

from cache.features.collections.rows import ListRows
from cache.features.redis.arguments import SYNTAX, integer, timeout_of
from cache.features.redis.command import TWO_KEYS
from cache.features.redis.data import items
from cache.features.redis.data.group import CommandGroup, counted_keys
from cache.features.redis.data.items import BEFORE_TIMEOUT, GROWS, at_least, choice, ranks
from cache.features.redis.database import RedisDatabase
from cache.features.redis.replies import OK, NullArray, Reply, ReplyError
from cache.features.redis.values import from_item, to_item

LISTS: Final = CommandGroup("list")

ZERO_RANK: Final = (
    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to"
    " start from the end of the list"
)


def _shown(values: list[bytes]) -> list[Reply]:
    return [from_item(one) for one in values]


@LISTS.write("lpush rpush", -3, "1.0.0", *GROWS)
@LISTS.write("lpushx rpushx", -3, "2.2.0", *GROWS)
def push(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Add elements at one end."""
    elements = db.open(ListRows, words[1])
    if words[0].endswith(b"x") and not elements:
        return 0
    return elements.push([to_item(one) for one in words[2:]], left=words[0].startswith(b"l"))


@LISTS.write("lpop rpop", -2, "1.0.0", "fast")
def pop(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Remove and return elements from one end."""
    if len(words) > 3:
        raise ReplyError(f"ERR wrong number of arguments for '{words[0].decode()}' command")
    count = items.pop_count(words[2]) if words[2:] else 1
    if not (elements := db.open(ListRows, words[1])):
        return NullArray() if words[2:] else None
    found = _shown(elements.pop(count, left=words[0] == b"lpop"))
    return found if words[2:] else found[0]


@LISTS.write("blpop brpop", -3, "2.0.0", "blocking", keys=BEFORE_TIMEOUT)
def blocking_pop(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Remove and return an element of the first list that has one, or wait for one."""
    timeout_of(words[-1])
    for key in words[1:-1]:
        if elements := db.open(ListRows, key):
            return [key, *_shown(elements.pop(left=words[0] == b"blpop"))]
    return NullArray()


@LISTS.write("lmpop", -4, "7.0.0", keys=counted_keys(1))
@LISTS.write("blmpop", -5, "7.0.0", "blocking", keys=counted_keys(2))
def lmpop(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Remove and return elements of the first list that has any."""
    keys, left, count = items.multi_pop(words, b"left", b"right")
    for key in keys:
        if elements := db.open(ListRows, key):
            return [key, _shown(elements.pop(count, left=left))]
    return NullArray()


@LISTS.write("rpoplpush", 3, "1.2.0", "denyoom", keys=TWO_KEYS)
@LISTS.write("brpoplpush", 4, "2.2.0", "denyoom", "blocking", keys=TWO_KEYS)
@LISTS.write("lmove", 5, "6.2.0", "denyoom", keys=TWO_KEYS)
@LISTS.write("blmove", 6, "6.2.0", "denyoom", "blocking", keys=TWO_KEYS)
def move(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Move an element from an end of one list to an end of another."""
    ends = words[3:5] if words[0].endswith(b"move") else [b"right", b"left"]
    from_left, to_left = (choice(end, b"left", b"right") for end in ends)
    if words[0].startswith(b"b"):
        timeout_of(words[-1])
    if not (source := db.open(ListRows, words[1])):
        return None
    target = source if words[1] == words[2] else db.open(ListRows, words[2])
    values = source.values(0, 1) if from_left else source.values(-1)
    target.push(values, left=to_left)  # First, so that a list that is rotated keeps its expiry.
    source.pop(left=from_left)
    return from_item(values[0])


@LISTS.read("llen", 2, "1.0.0", "fast")
def llen(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Count the elements."""
    return len(db.open(ListRows, words[1]))


@LISTS.read("lrange", 4, "1.0.0")
def lrange(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return the elements from one index to another."""
    bounds = ranks(words[2], words[3])
    return _shown(db.open(ListRows, words[1]).values(*bounds))


@LISTS.read("lindex", 3, "1.0.0")
def lindex(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return the element at an index."""
    elements = db.open(ListRows, words[1])
    found = elements.get(integer(words[2])) if elements else None
    return None if found is None else from_item(found)


@LISTS.write("lset", 4, "1.0.0", "denyoom")
def lset(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Replace the element at an index."""
    if not (elements := db.open(ListRows, words[1])):
        raise ReplyError("ERR no such key")
    if not elements.set(integer(words[2]), to_item(words[3])):
        raise ReplyError("ERR index out of range")
    return OK


@LISTS.write("ltrim", 4, "1.0.0")
def ltrim(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Keep only the elements from one index to another."""
    bounds = ranks(words[2], words[3])
    db.open(ListRows, words[1]).trim(*bounds)
    return OK


@LISTS.write("lrem", 4, "1.0.0")
def lrem(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Remove elements that equal a value."""
    count = integer(words[2])
    return db.open(ListRows, words[1]).remove(to_item(words[3]), count)


@LISTS.write("linsert", 5, "2.2.0", "denyoom")
def linsert(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Add an element beside another."""
    after = choice(words[2], b"after", b"before")
    if not (elements := db.open(ListRows, words[1])):
        return 0
    is_found = elements.insert(to_item(words[3]), to_item(words[4]), after=after)
    return len(elements) if is_found else -1


@LISTS.read("lpos", -3, "6.0.6")
def lpos(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return the indexes of the elements that equal a value."""
    rank, count, looks, options = 1, None, 0, iter(words[3:])
    for option in options:
        match option.lower(), next(options, None):
            case b"rank", bytes(word):
                if not (rank := integer(word)):
                    raise ReplyError(ZERO_RANK)
            case b"count", bytes(word):
                count = at_least(0, word, "ERR COUNT can't be negative")
            case b"maxlen", bytes(word):
                looks = at_least(0, word, "ERR MAXLEN can't be negative")
            case _:
                raise ReplyError(SYNTAX)
    elements, wanted = db.open(ListRows, words[1]), to_item(words[2])
    seen = elements.slice(0, looks or None, reverse=rank < 0)
    db.charge(items.ITEM_BYTES * len(seen))
    found: list[Reply] = [
        len(elements) - 1 - at if rank < 0 else at
        for at, one in enumerate(seen)
        if one.value == wanted
    ]
    found = found[abs(rank) - 1 :]
    return next(iter(found), None) if count is None else found[: count or None]
