"""Commands on the consumer groups of streams."""

from __future__ import annotations

from collections import Counter
from itertools import islice
from typing import Final

from cache.features.redis.arguments import SYNTAX, integer
from cache.features.redis.data.consumers import ConsumerGroup, PendingEntry
from cache.features.redis.data.group import CommandGroup
from cache.features.redis.data.items import at_least
from cache.features.redis.data.streams import (
    ID_MAX,
    StreamRows,
    bound_of,
    by_stream,
    id_of,
    name_of,
    read_keys,
    read_options,
    shown,
    text_of,
)
from cache.features.redis.database import RedisDatabase
from cache.features.redis.replies import OK, NullArray, Reply, ReplyError

GROUPS: Final = CommandGroup("stream")
XGROUP: Final = CommandGroup("stream")
"""It has subcommands."""

SECOND_WORD: Final = (2, 2, 1)

LOOKS_PER_CLAIM: Final = 10
"""`XAUTOCLAIM` looks at this many pending entries for each that it may claim, as in Redis."""


def _text(word: bytes) -> str:
    return word.decode(errors="replace")


def _group(db: RedisDatabase, key: bytes, name: bytes, where: str = "") -> ConsumerGroup:
    if not (group := ConsumerGroup(db, db.open(StreamRows, key), name)).exists:
        raise ReplyError(
            f"NOGROUP No such key '{_text(key)}' or consumer group '{_text(name)}'{where}"
        )
    return group


def named_group(db: RedisDatabase, words: list[bytes], missing_key: str) -> ConsumerGroup:
    """Return the group of a subcommand."""
    if not (stream := db.open(StreamRows, words[2])):
        raise ReplyError(missing_key)
    if not (group := ConsumerGroup(db, stream, words[3])).exists:
        raise ReplyError(
            f"NOGROUP No such consumer group '{_text(words[3])}' for key name '{_text(words[2])}'"
        )
    return group


def _entry(db: RedisDatabase, group: ConsumerGroup, id_: int) -> Reply:
    """Return an entry, or None if it was removed."""
    if (item := group.stream.item(name_of(id_))) is None:
        return None
    db.charge(len(item.value))
    return shown([item])[0]


# -- XGROUP --------------------------------------------------------------------------------------

NO_STREAM: Final = (
    "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the"
    " MKSTREAM option to create an empty stream automatically."
)


def _start_options(words: list[bytes]) -> tuple[bool, int | None]:
    """Parse `[MKSTREAM] [ENTRIESREAD count]`; return whether the first is there, and the count."""
    options = [word.lower() for word in words]
    rest = [word for word in options if word != b"mkstream"]
    if rest and (len(rest) != 2 or rest[0] != b"entriesread" or integer(rest[1]) < -1):
        raise ReplyError(SYNTAX)
    count = integer(rest[1]) if rest else -1
    return len(rest) < len(options), None if count < 0 else count


@XGROUP.write("xgroup|create", -5, "5.0.0", "denyoom", keys=SECOND_WORD)
def create(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Create a consumer group."""
    (may_create, read_count), stream = _start_options(words[5:]), db.open(StreamRows, words[2])
    if not (stream or may_create):
        raise ReplyError(NO_STREAM)
    start = stream.last_id() if words[4] == b"$" else id_of(words[4])
    if (group := ConsumerGroup(db, stream, words[3])).exists:
        raise ReplyError("BUSYGROUP Consumer Group name already exists")
    group.move_to(start, read_count)
    group.store()
    return OK


@XGROUP.write("xgroup|setid", -5, "5.0.0", keys=SECOND_WORD)
def setid(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Set the id after which a group continues."""
    _, read_count = _start_options(words[5:])
    group = named_group(db, words, NO_STREAM)
    start = group.stream.last_id() if words[4] == b"$" else bound_of(words[4], is_end=False)
    group.move_to(start, read_count)
    group.store()
    return OK


@XGROUP.write("xgroup|destroy", 4, "5.0.0", keys=SECOND_WORD)
def destroy(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Remove a consumer group."""
    if not (stream := db.open(StreamRows, words[2])):
        raise ReplyError(NO_STREAM)
    if (group := ConsumerGroup(db, stream, words[3])).exists:
        group.destroy()
        group.store()
    return int(group.exists)


@XGROUP.write("xgroup|createconsumer", 5, "6.2.0", "denyoom", keys=SECOND_WORD)
def createconsumer(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Add a consumer to a group."""
    if is_new := (group := named_group(db, words, NO_STREAM)).see(words[4]):
        group.store()
    return int(is_new)


@XGROUP.write("xgroup|delconsumer", 5, "5.0.0", keys=SECOND_WORD)
def delconsumer(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Remove a consumer, and its pending entries."""
    count = (group := named_group(db, words, NO_STREAM)).forget(words[4])
    group.store()
    return count


# -- deliveries ----------------------------------------------------------------------------------


@GROUPS.write("xreadgroup", -7, "5.0.0", "blocking", keys=read_keys)
def xreadgroup(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Deliver the new entries of streams to a consumer, or its pending ones again."""
    count, seconds, keys, ids = read_options(words)
    name, consumer = words[2:4]
    needs_ack = b"noack" not in map(bytes.lower, words[4 : -2 * len(keys)])
    for key in keys:  # An error must come before the first change.
        _group(db, key, name, " in XREADGROUP with GROUP option")
    starts = [None if word == b">" else id_of(word) for word in ids]
    found: dict[bytes, Reply] = {}
    for key, after in zip(keys, starts, strict=True):
        group = _group(db, key, name)
        if after is not None:
            found[key] = _deliver_again(db, group, consumer, after, count)
        elif entries := group.stream.between(group.last_id + 1, ID_MAX, count):
            db.charge(sum(len(one.value) for one in entries))
            for one in entries if needs_ack else ():
                group.put(int.from_bytes(one.name), PendingEntry(consumer, group.now, 1))
            read_count = None if group.read_count is None else group.read_count + len(entries)
            group.move_to(int.from_bytes(entries[-1].name), read_count)
            found[key] = shown(entries)
        if key in found or seconds is not None:
            group.see(consumer, may_skip=key not in found)
        group.store()
    return by_stream(found)


def _deliver_again(
    db: RedisDatabase, group: ConsumerGroup, consumer: bytes, after: int, count: int
) -> Reply:
    own = (pair for pair in group.pending(after + 1) if pair[1].consumer == consumer)
    entries: list[Reply] = []
    for id_, pending in islice(own, None if count < 0 else count):
        if (entry := _entry(db, group, id_)) is not None:
            group.put(id_, PendingEntry(consumer, group.now, pending.deliveries + 1))
        entries.append(entry or [text_of(id_), NullArray()])
    return entries


@GROUPS.write("xack", -4, "5.0.0", "fast")
def xack(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Confirm pending entries."""
    if not (group := ConsumerGroup(db, db.open(StreamRows, words[1]), words[2])).exists:
        return 0
    pending = [id_ for id_ in dict.fromkeys(map(id_of, words[3:])) if group.get(id_)]
    for id_ in pending:
        group.put(id_, None)
    group.store()
    return len(pending)


@GROUPS.read("xpending", -3, "5.0.0")
def xpending(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Describe the pending entries of a group."""
    rest, idle_min = words[3:], 0
    if len(rest) > 4 and rest[0].lower() == b"idle":
        idle_min, rest = integer(rest[1]), rest[2:]
    if len(rest) not in (0, 3, 4):
        raise ReplyError(SYNTAX)
    if not rest:
        pending = dict(_group(db, words[1], words[2]).pending())
        if not pending:
            return [0, None, None, NullArray()]
        counts = sorted(Counter(one.consumer for one in pending.values()).items())
        by_consumer: list[Reply] = [[name, b"%d" % count] for name, count in counts]
        return [len(pending), text_of(min(pending)), text_of(max(pending)), by_consumer]
    count = max(0, integer(rest[2]))
    first, last = bound_of(rest[0], is_end=False), bound_of(rest[1], is_end=True)
    group = _group(db, words[1], words[2])
    found: list[Reply] = [
        [text_of(id_), one.consumer, max(0, group.now - one.delivered_at), one.deliveries]
        for id_, one in islice(
            (
                (id_, one)
                for id_, one in group.pending(first, last)
                if rest[3:] in ([], [one.consumer]) and _is_idle(group, one, idle_min)
            ),
            count,
        )
    ]
    return found


def _is_idle(group: ConsumerGroup, pending: PendingEntry, idle_min: int) -> bool:
    return max(0, group.now - pending.delivered_at) >= idle_min


def _claim_options(words: list[bytes]) -> tuple[list[int], dict[bytes, int]]:
    """Parse the ids and the options of `XCLAIM`."""
    count = next((at for at, word in enumerate(words) if not word[:1].isdigit()), len(words))
    options, rest = {}, iter(words[count:])
    for word in rest:
        if (name := word.lower()) in (b"force", b"justid"):
            options[name] = 1
        elif name in (b"idle", b"time", b"retrycount", b"lastid") and (value := next(rest, None)):
            options[name] = id_of(value) if name == b"lastid" else integer(value)
        else:
            raise ReplyError(f"ERR Unrecognized XCLAIM option '{_text(word)}'")
    return [*dict.fromkeys(map(id_of, words[:count]))], options


@GROUPS.write("xclaim", -6, "5.0.0", "fast")
def xclaim(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Give pending entries to another consumer."""
    group, consumer = _group(db, words[1], words[2]), words[3]
    idle_min, (ids, options) = integer(words[4]), _claim_options(words[5:])
    at = options.get(b"time", group.now - options.get(b"idle", 0))
    at, claimed = at if 0 <= at <= group.now else group.now, list[Reply]()
    for id_ in ids:
        pending, entry = group.get(id_), _entry(db, group, id_)
        if entry is None:
            group.put(id_, None)
        elif _is_idle(group, pending, idle_min) if pending else b"force" in options:
            deliveries = (pending.deliveries if pending else 1) + (b"justid" not in options)
            given = options.get(b"retrycount", -1)
            group.put(id_, PendingEntry(consumer, at, deliveries if given < 0 else given))
            claimed.append(text_of(id_) if b"justid" in options else entry)
    if options.get(b"lastid", 0) > group.last_id:
        group.move_to(options[b"lastid"], group.read_count)
    if claimed:
        group.see(consumer)
    group.store()
    return claimed


@GROUPS.write("xautoclaim", -6, "6.2.0", "fast")
def xautoclaim(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Give the entries that have been pending for a while to another consumer."""
    idle_min, first, count = integer(words[4]), bound_of(words[5], is_end=False), 100
    rest = [word for word in words[6:] if word.lower() != b"justid"]
    if rest:
        if len(rest) != 2 or rest[0].lower() != b"count":
            raise ReplyError(SYNTAX)
        count = at_least(1, rest[1], "ERR COUNT must be > 0")
    group, only_ids = _group(db, words[1], words[2]), len(rest) < len(words) - 6
    claimed, removed, cursor = list[Reply](), list[Reply](), 0
    for looks, (id_, pending) in enumerate(group.pending(first)):
        if len(claimed) + len(removed) == count or looks == count * LOOKS_PER_CLAIM:
            cursor = id_
            break
        if (entry := _entry(db, group, id_)) is None:
            group.put(id_, None)
            removed.append(text_of(id_))
        elif _is_idle(group, pending, idle_min):
            group.put(id_, PendingEntry(words[3], group.now, pending.deliveries + (not only_ids)))
            claimed.append(text_of(id_) if only_ids else entry)
    if claimed:
        group.see(words[3])
    group.store()
    return [text_of(cursor), claimed, removed]
