"""Runs commands on one key of a database with a store, as an entry processor.

The store must have a write before the cache does, so the commands cannot change the rows themselves.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final, cast

from msgspec.msgpack import decode, encode

from cache.features.processors import MutableEntry
from cache.features.redis.database import RedisDatabase
from cache.features.redis.operations import RunCommands
from cache.features.redis.replies import ReplyError
from cache.store.addresses import At
from cache.store.rows import Entry, Rows
from cache.store.terms import tag_term

RUN: Final = "cache.resp.run"
ONE_STRING: Final = (
    "ERR this database has a store, so a command can use only one key, and no collection"
)

_OLD_TAGS: Final = encode([tag_term("old")])
"""Stands for the tags of the entry, which a command either keeps or drops."""


def run(entry: MutableEntry, packed: bytes) -> bytes:
    """Return the packed result of a packed `RunCommands`."""
    operation = decode(packed, type=RunCommands)
    rows = cast(Rows, _OneRow(entry, operation.at))
    return encode(operation.run_on(RedisDatabase(rows, 0.0, operation.at, operation.context)))


class _OneRow:
    """Stands in for `Rows`, at the time 0."""

    def __init__(self, entry: MutableEntry, at: At) -> None:
        self._entry, self._key = entry, at[1]

    def __getattr__(self, name: str) -> Any:  # Any: it never returns
        raise ReplyError(ONE_STRING)

    def _of(self, at: At) -> MutableEntry:
        if at[1] != self._key:
            raise ReplyError(ONE_STRING)
        return self._entry

    def get(self, at: At, now: float) -> Entry | None:
        entry = self._of(at)
        if entry.raw is None or entry.ttl is None:
            return None
        return Entry(
            0, at[1], entry.raw, entry.ttl, entry.ttl, (entry.version or (0,))[0], _OLD_TAGS
        )

    def use(self, at: At, now: float) -> None:
        """Do nothing, because the processor's read was a use."""

    def expiry(self, name: str, ttl: float | None, now: float) -> float:
        assert ttl is not None, "the port states the default"
        return ttl

    def put(self, at: At, value: bytes, expiry: float, tags: Sequence[str], now: float) -> None:
        self._of(at).set_raw(value, math.inf, keep_tags=bool(tags))
        self._entry.touch(None if expiry == math.inf else expiry)

    def put_many(self, puts: Sequence[tuple[At, bytes, float]], now: float) -> None:
        for at, value, expiry in puts:
            self.put(at, value, expiry, (), now)

    def touch(self, at: At, entry: Entry, expiry: float, now: float) -> None:
        self._of(at).touch(None if expiry == math.inf else expiry)

    def remove(self, at: At, now: float) -> Entry | None:
        old = self.get(at, now)
        self._entry.delete()
        return old
