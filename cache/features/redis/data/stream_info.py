"""`XINFO`: describes streams, their groups and their consumers."""

from __future__ import annotations

from collections import Counter
from typing import Final

from cache.features.redis.arguments import SYNTAX, integer
from cache.features.redis.data.consumers import GROUP, ConsumerGroup
from cache.features.redis.data.group import CommandGroup
from cache.features.redis.data.groups import SECOND_WORD, named_group
from cache.features.redis.data.streams import ID_MAX, StreamRows, shown, text_of
from cache.features.redis.database import RedisDatabase
from cache.features.redis.replies import Reply, ReplyError

XINFO: Final = CommandGroup("stream")

NO_KEY: Final = "ERR no such key"
SHOWN_BY_DEFAULT: Final = 10


def _stream(db: RedisDatabase, key: bytes) -> StreamRows:
    if not (stream := db.open(StreamRows, key)):
        raise ReplyError(NO_KEY)
    return stream


def _groups(db: RedisDatabase, stream: StreamRows) -> dict[bytes, ConsumerGroup]:
    return {name: ConsumerGroup(db, stream, name) for name, _ in stream.others(GROUP)}


def _position(group: ConsumerGroup) -> dict[bytes, Reply]:
    return {
        b"last-delivered-id": text_of(group.last_id),
        b"entries-read": group.read_count,
        b"lag": group.lag(),
    }


@XINFO.read("xinfo|stream", -3, "5.0.0", keys=SECOND_WORD)
def info_stream(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Describe a stream, and with `FULL [COUNT count]` its entries and groups."""
    options, stream = [word.lower() for word in words[3:]], _stream(db, words[2])
    first, last = (stream.between(0, ID_MAX, 1, reverse=way) for way in (False, True))
    head: dict[bytes, Reply] = {
        b"length": stream.size(),
        b"last-generated-id": text_of(stream.last_id()),
        b"max-deleted-entry-id": text_of(stream.removed()[0]),
        b"entries-added": stream.added(),
        b"recorded-first-entry-id": text_of(int.from_bytes(first[0].name) if first else 0),
    }
    if not options:
        return head | {
            b"groups": len(_groups(db, stream)),
            b"first-entry": next(iter(shown(first)), None),
            b"last-entry": next(iter(shown(last)), None),
        }
    if options != [b"full"] and options[:-1] != [b"full", b"count"]:
        raise ReplyError(SYNTAX)
    count = integer(options[2]) if options[1:] else -1
    limit = SHOWN_BY_DEFAULT if count < 0 else count or None
    entries = stream.between(0, ID_MAX, limit or -1)
    db.charge(sum(len(one.value) for one in entries))
    return head | {
        b"entries": shown(entries),
        b"groups": [_in_full(name, group, limit) for name, group in _groups(db, stream).items()],
    }


def _in_full(name: bytes, group: ConsumerGroup, limit: int | None) -> Reply:
    pending = [(text_of(id_), one) for id_, one in group.pending()]
    consumers = group.consumers()
    held: dict[bytes, list[Reply]] = {consumer: [] for consumer in consumers}
    for id_, one in pending:
        held[one.consumer].append([id_, one.delivered_at, one.deliveries])
    return {
        b"name": name,
        **_position(group),
        b"pel-count": len(pending),
        b"pending": [[id_, *one] for id_, one in pending[:limit]],
        b"consumers": [
            {
                b"name": consumer,
                b"seen-time": seen,
                b"pel-count": len(held[consumer]),
                b"pending": held[consumer][:limit],
            }
            for consumer, seen in consumers.items()
        ],
    }


@XINFO.read("xinfo|groups", 3, "5.0.0", keys=SECOND_WORD)
def info_groups(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Describe the groups of a stream."""
    return [
        {
            b"name": name,
            b"consumers": len(group.consumers()),
            b"pending": sum(1 for _ in group.pending()),
            **_position(group),
        }
        for name, group in _groups(db, _stream(db, words[2])).items()
    ]


@XINFO.read("xinfo|consumers", 4, "5.0.0", keys=SECOND_WORD)
def info_consumers(db: RedisDatabase, words: list[bytes]) -> Reply:
    """Describe the consumers of a group."""
    group = named_group(db, words, NO_KEY)
    counts = Counter(one.consumer for _, one in group.pending())
    return [
        {b"name": name, b"pending": counts[name], b"idle": max(0, group.now - seen)}
        for name, seen in group.consumers().items()
    ]
