"""Commands on the entries of streams. rq keeps the results of its jobs in them."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping
from typing import Final

from msgspec.msgpack import decode, encode

from cache.features.collections.rows import CollectionRows
from cache.features.redis.arguments import SYNTAX, integer
from cache.features.redis.data.group import CommandGroup, wrong_count
from cache.features.redis.data.items import GROWS, at_least
from cache.features.redis.database import RedisDatabase
from cache.features.redis.replies import ByProtocol, NullArray, Reply, ReplyError
from cache.store.items import Item

STREAMS: Final = CommandGroup("stream")
STEPS: Final = CommandGroup("stream")
"""The port's step before `XREAD` waits. No client can send it."""

INVALID_ID: Final = "ERR Invalid stream ID specified as stream command argument"
SEQUENCES: Final = 1 << 64
ID_MAX: Final = SEQUENCES**2 - 1
"""An id is one number here: its milliseconds times `SEQUENCES`, plus its sequence number."""

BLOCK: Final = 100
"""Entries that a trim with `~` removes together, as in Redis."""

OTHERS: Final = b"\xff" * 16 + b"\1"
"""Begins the names of the items that are no entries."""

REMOVED: Final = b"r"
"""Names the item with the highest id that `XDEL` has removed, and the count of all removed entries."""

_ID: Final = re.compile(rb"([0-9]{1,20})(?:-([0-9]{1,20}))?")


class StreamRows(CollectionRows):
    """Entries named by their ids. The item without a name has the last id, and keeps an empty stream.

    The items of consumer groups follow all entries. Their number, if any, follows the last id.
    """

    kind = "stream"

    def size(self) -> int:
        """Count the entries."""
        return max(0, len(self) - 1 - self._state()[1])

    def last_id(self) -> int:
        """Return the highest id that was ever added."""
        return self._state()[0]

    def _state(self) -> tuple[int, int]:
        value = b"" if (item := self.item(b"")) is None else item.value
        return int.from_bytes(value[:16]), int.from_bytes(value[16:])

    @staticmethod
    def _state_item(last_id: int, others: int) -> Item:
        return Item(b"", name_of(last_id) + (others.to_bytes(8) if others else b""))

    def append(self, id_: int, fields: list[bytes]) -> None:
        """Add an entry."""
        self._change([self._state_item(id_, self._state()[1]), Item(name_of(id_), encode(fields))])

    def other(self, name: bytes) -> bytes | None:
        """Return the value of an item of the groups."""
        return None if (item := self.item(OTHERS + name)) is None else item.value

    def others(self, prefix: bytes, first: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Yield the items of the groups that have a prefix, without that, from the name `first` on."""
        start = len(prefix := OTHERS + prefix)
        stem = prefix.rstrip(b"\xff")
        after, end = prefix + first, stem[:-1] + bytes([stem[-1] + 1])
        while page := self._items.select(self._id, (after, end), limit=BLOCK):
            yield from ((one.name[start:], one.value) for one in page)
            after = page[-1].name + b"\0"

    def change_others(self, values: Mapping[bytes, bytes | None]) -> None:
        """Store items of the groups, and remove those that are None. It creates a missing stream."""
        (last_id, count), is_new = self._state(), not self
        items = [Item(OTHERS + name, value) for name, value in values.items() if value is not None]
        removed = [OTHERS + name for name, value in values.items() if value is None]
        if (change := self._change(items, removed)) or is_new:
            self._change([self._state_item(last_id, count + change)])

    def between(
        self, first: int, last: int, limit: int = -1, *, reverse: bool = False
    ) -> list[Item]:
        """Return the entries from one id to another, with both."""
        if first > last:
            return []
        within = name_of(first), name_of(last) + b"\0"
        return self._items.select(self._id, within, reverse=reverse, limit=limit)

    def count_after(self, id_: int) -> int:
        """Count the entries that follow an id."""
        return self._items.count(self._id, (name_of(id_) + b"\0", OTHERS))

    def trim(self, length_max: int | None, id_min: int, rough_max: int | None) -> int:
        """Remove the oldest entries beyond a length, or those below an id. Return how many.

        With `rough_max`, remove at most so many, and only whole blocks. The last block may be shorter.
        """
        if length_max is None:
            old = self.between(0, id_min - 1)
        else:
            old = self.between(0, ID_MAX, max(0, self.size() - length_max))
        if rough_max is not None and not len(old) == self.size() <= rough_max:
            old = old[: min(len(old), rough_max) // BLOCK * BLOCK]
        return self._remove([one.name for one in old], 0)

    def delete(self, ids: list[int]) -> int:
        """Remove entries, and return how many were there."""
        highest = max((id_ for id_ in ids if self.item(name_of(id_))), default=0)
        return self._remove(list(map(name_of, ids)), highest)

    def _remove(self, names: list[bytes], deleted_id: int) -> int:
        if count := self.discard(names):
            highest, earlier = self.removed()
            value = name_of(max(highest, deleted_id)) + (earlier + count).to_bytes(8)
            self.change_others({REMOVED: value})
        return count

    def removed(self) -> tuple[int, int]:
        """Return what `REMOVED` has."""
        value = self.other(REMOVED) or b""
        return int.from_bytes(value[:16]), int.from_bytes(value[16:])

    def added(self) -> int:
        """Count the entries that were ever added."""
        return self.size() + self.removed()[1]


def name_of(id_: int) -> bytes:
    """Return the name of an entry's item."""
    return id_.to_bytes(16)


def text_of(id_: int) -> bytes:
    """Return an id as a client sees it."""
    return b"%d-%d" % divmod(id_, SEQUENCES)


def id_of(word: bytes, sequence: int = 0) -> int:
    """Parse an id. `sequence` stands for a missing second part."""
    if (found := _ID.fullmatch(word)) is None or max(map(int, found.groups(b"0"))) >= SEQUENCES:
        raise ReplyError(INVALID_ID)
    return int(found[1]) * SEQUENCES + int(found[2] or sequence)


def bound_of(word: bytes, *, is_end: bool) -> int:
    """Parse one end of a range, as an id within it."""
    if word in (b"-", b"+"):
        return 0 if word == b"-" else ID_MAX
    id_ = id_of(word.removeprefix(b"("), SEQUENCES - 1 if is_end else 0)
    return id_ + (-1 if is_end else 1) * word.startswith(b"(")


def shown(entries: list[Item]) -> list[Reply]:
    """Return entries as a client sees them."""
    return [[text_of(int.from_bytes(one.name)), decode(one.value)] for one in entries]


def _trimming(words: list[bytes]) -> tuple[tuple[int | None, int, int | None] | None, list[bytes]]:
    """Parse `[MAXLEN | MINID [= | ~] threshold [LIMIT count]]`. Return it, and the words that follow."""
    if len(words) < 2 or (by := words[0].lower()) not in (b"maxlen", b"minid"):
        return None, words
    threshold, *rest = words[1 + (words[1] in (b"=", b"~") and len(words) > 2) :]
    rough_max = 100 * BLOCK if words[1] == b"~" else None
    if len(rest) > 1 and rest[0].lower() == b"limit":
        if rough_max is None:
            raise ReplyError(f"{SYNTAX}, LIMIT cannot be used without the special ~ option")
        rough_max = at_least(0, rest[1], "ERR The LIMIT argument must be >= 0.") or ID_MAX
        rest = rest[2:]
    if by == b"minid":
        return (None, id_of(threshold), rough_max), rest
    if (length := integer(threshold)) < 0:
        raise ReplyError("ERR The MAXLEN argument must be >= 0.")
    return (length, 0, rough_max), rest


@STREAMS.write("xadd", -5, "5.0.0", *GROWS)
def xadd(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Add an entry."""
    must_exist = words[2].lower() == b"nomkstream"
    trimming, rest = _trimming(words[2 + must_exist :])
    if rest and rest[0].lower() == b"nomkstream":
        must_exist, rest = True, rest[1:]
    if len(rest) < 3 or len(rest) % 2 == 0:
        raise wrong_count(words)
    stream = db.open(StreamRows, words[1])
    id_ = _next_id(rest[0], stream.last_id(), db.wall)
    if must_exist and not stream:
        return None
    stream.append(id_, rest[1:])
    if trimming is not None:
        stream.trim(*trimming)
    return text_of(id_)


def _next_id(word: bytes, last: int, wall: float) -> int:
    if word == b"*":
        id_ = max(last + 1, int(wall * 1000) * SEQUENCES)
    elif word.endswith(b"-*"):
        id_ = id_of(word[:-1] + b"0")
        id_ = last + 1 if id_ // SEQUENCES == (last + 1) // SEQUENCES else id_
    elif not (id_ := id_of(word)):
        raise ReplyError("ERR The ID specified in XADD must be greater than 0-0")
    if not last < id_ <= ID_MAX:
        raise ReplyError(
            "ERR The ID specified in XADD is equal or smaller than the target stream top item"
        )
    return id_


@STREAMS.write("xtrim", -4, "5.0.0")
def xtrim(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Remove the oldest entries."""
    trimming, rest = _trimming(words[2:])
    if trimming is None or rest:
        raise ReplyError(SYNTAX)
    return db.open(StreamRows, words[1]).trim(*trimming)


@STREAMS.write("xdel", -3, "5.0.0", "fast")
def xdel(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Remove entries."""
    return db.open(StreamRows, words[1]).delete([id_of(word) for word in words[2:]])


@STREAMS.read("xlen", 2, "5.0.0", "fast")
def xlen(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Count the entries."""
    return db.open(StreamRows, words[1]).size()


@STREAMS.read("xrange xrevrange", -4, "5.0.0")
def xrange(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return the entries from one id to another."""
    reverse = words[0] == b"xrevrange"
    first, last = (
        bound_of(words[2 + reverse], is_end=False),
        bound_of(words[3 - reverse], is_end=True),
    )
    if words[4:] and (len(words) != 6 or words[4].lower() != b"count"):
        raise ReplyError(SYNTAX)
    count = max(0, integer(words[5])) if words[4:] else -1
    stream = db.open(StreamRows, words[1])
    return (
        NullArray()
        if stream and not count
        else shown(stream.between(first, last, count, reverse=reverse))
    )


def read_options(words: list[bytes]) -> tuple[int, float | None, list[bytes], list[bytes]]:
    """Parse `XREAD` or `XREADGROUP`. Return the count or -1, the seconds to wait if any, the keys and ids."""
    count, seconds, at, has_group = -1, None, 1, words[0].lower() == b"xreadgroup"
    while at < len(words) - 1:
        match words[at].lower():
            case b"count":
                count = max(0, integer(words[at + 1])) or -1
            case b"block":
                seconds = at_least(0, words[at + 1], "ERR timeout is negative") / 1000 or math.inf
            case b"group" if has_group and at == 1:
                at += 1
            case b"noack" if has_group:
                at -= 1
            case b"streams" if not has_group or words[1].lower() == b"group":
                half, odd = divmod(len(words) - at - 1, 2)
                if odd:
                    raise ReplyError(
                        "ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be"
                        " specified."
                    )
                return count, seconds, words[at + 1 : -half], words[-half:]
            case _:
                break
        at += 2
    raise ReplyError(SYNTAX)


def read_keys(words: list[bytes]) -> list[bytes]:
    """Return the keys of `XREAD` or `XREADGROUP`."""
    try:
        return read_options(words)[2]
    except ReplyError:
        return []  # The command itself reports it.


def by_stream(found: dict[bytes, Reply]) -> Reply:
    """Return the reply of a read of several streams."""
    return ByProtocol([[*pair] for pair in found.items()], found) if found else NullArray()


@STREAMS.read("xread", -4, "5.0.0", "blocking", keys=read_keys)
def xread(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return the entries after an id, from each of some streams."""
    count, _, keys, ids = read_options(words)
    found: dict[bytes, Reply] = {}
    for key, word in zip(keys, ids, strict=True):
        stream = db.open(StreamRows, key)
        if word != b"$" and (entries := stream.between(id_of(word) + 1, ID_MAX, count)):
            db.charge(sum(len(one.value) for one in entries))
            found[key] = shown(entries)
    return by_stream(found)


@STEPS.read("step.last_id", 2, "")
def last_id(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Return the id that `$` stands for."""
    return text_of(db.open(StreamRows, words[1]).last_id())
