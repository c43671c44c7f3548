"""`RedisDatabase`: the keys of one Redis database, as a command sees them inside a transaction."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, TypeVar

from msgspec import Struct

from cache.errors import CodecError, OverloadedError, RemoteProtocolError, WrongTypeError
from cache.features.collections.rows import CollectionRows
from cache.features.redis.replies import ReplyError
from cache.features.redis.values import WRONG_TYPE, text_of, to_key
from cache.store.addresses import SLOT_SHIFT, At, database_slot, locate, locate_in_cluster
from cache.store.member_rows import MemberRows
from cache.store.operation import Seconds
from cache.store.rows import Entry, Rows
from cache.values.codec import check_key, decode_value, encode_key, encode_value

C = TypeVar("C", bound=CollectionRows)

WORK_BYTES_MAX: Final = 256 << 20
"""Bytes of values that one transaction may handle, because it cannot be interrupted."""

OOM: Final = "OOM"
TOO_LONG: Final = "ERR string exceeds maximum allowed size (proto-max-bulk-len)"


class Context(Struct, frozen=True, array_like=True):
    """The facts about the client and its port that commands need."""

    protocol: int
    wall: Seconds
    sent_at: Seconds | None
    """The store's clock at `wall`, if the port can read that clock."""
    ttl: Seconds | None
    """The default time to live; None for that of the map's policy."""
    key_bytes_max: int
    value_bytes_max: int
    reply_bytes_max: int


class RedisDatabase:
    """One map in one transaction. Keys are the bytes that the client sent.

    Args:
        at: any address in the database.
    """

    def __init__(self, rows: Rows, now: float, at: At, context: Context) -> None:
        self.rows, self.now, self.context = rows, now, context
        self.name = at[0]
        self.wall = context.wall + (0 if context.sent_at is None else now - context.sent_at)
        self.is_replicated = isinstance(rows, MemberRows)
        self.published: list[tuple[bytes, bytes]] = []
        """The channels and messages that scripts publish after the commit."""
        self.script_seconds = 0.0
        self.is_pipeline = self.is_full = False
        """Whether a command that adds data is refused. As in Redis, a first write lets the others pass."""
        self.idle_seconds = math.inf
        """A use renews an entry that has no more than this left of its idle time, unless it is infinite."""
        self.locate = locate_in_cluster if self.is_replicated else locate
        if self.is_replicated and database_slot(self.name) != at[2] >> SLOT_SHIFT:
            raise RemoteProtocolError("commands of Redis reach beyond their partition")
        self._work_bytes = 0
        self._seed = int(now * 1e9)

    def at(self, key: bytes) -> At:
        """Return a key's address, or raise `CodecError` if it is too long."""
        encoded = encode_key(to_key(key))
        if len(encoded) > self.context.key_bytes_max:
            check_key(encoded, self.context.key_bytes_max)
        return self.locate(self.name, encoded)

    def entry(self, key: bytes, *, is_use: bool = True) -> Entry | None:
        """Return a key's entry, or None if it is absent."""
        at = self.at(key)
        if (entry := self.rows.get(at, self.now)) is not None:
            self.charge(len(entry.value))
            if is_use:
                self.rows.use(at, self.now)
                if entry.deadline - self.now <= self.idle_seconds < entry.expiry - self.now:
                    self.rows.touch(at, entry, entry.expiry, self.now)
        return entry

    def read(self, key: bytes) -> tuple[bytes | None, Entry | None]:
        """Return a key's string and its entry. Raise `ReplyError` if it holds another type."""
        entry = self.entry(key)
        return None if entry is None else text_of(value_of(entry)), entry

    def open(self, kind: type[C], key: bytes) -> C:
        """Return a key's collection, which may be empty. Raise `ReplyError` if it holds another type."""
        if self.idle_seconds < math.inf:
            self.entry(key)
        try:
            return kind(self.rows, self.at(key), self.now, self.context.ttl)
        except WrongTypeError:
            raise ReplyError(WRONG_TYPE) from None

    def replace(self, kind: type[C], key: bytes) -> C:
        """Remove whatever a key holds, and return an empty collection in its place."""
        self.remove(key)
        return self.open(kind, key)

    def require_room(self) -> None:
        """Undo the transaction if it `is_full`."""
        if self.is_full:
            raise OverloadedError(
                f"{OOM} command not allowed: the Redis databases fill their share of the memory limit,"
                " and are not evicted; delete keys, raise limits.memory_bytes_max, or give one max_bytes"
            )

    def seed(self) -> int:
        """Return a new seed for a random choice."""
        self._seed += 1
        return self._seed

    def expiry(self, ttl: float | None = None) -> float:
        """Return the end of a time to live, or of the default one."""
        return self.rows.expiry(self.name, self.context.ttl if ttl is None else ttl, self.now)

    def put(self, key: bytes, value: bytes | int, ttl: float | None = None) -> None:
        """Replace whatever a key holds. A `ttl` of zero or less removes the key."""
        if ttl is not None and ttl <= 0:
            self.remove(key)
        else:
            self._put(key, value, self.expiry(ttl), ())

    def put_all(self, pairs: Sequence[Sequence[bytes]]) -> None:
        """Call `put` for each key and value."""
        at, expiry = self.at, self.expiry()
        puts = [(at(key), encode_value(value), expiry) for key, value in pairs]
        sizes = [len(one[1]) for one in puts]
        self._check_size(max(sizes))
        self.charge(sum(sizes))
        self.rows.put_many(puts, self.now)

    def _check_size(self, size: int) -> None:
        if size > (limit := self.context.value_bytes_max):
            raise CodecError(f"value of {size} bytes is over limits.value_bytes_max={limit}")

    def update(self, key: bytes, value: bytes | int, old: Entry | None) -> None:
        """Store a value with the expiry and the tags of the key's entry."""
        if old is None:
            self.put(key, value)
        else:
            self._put(key, value, old.expiry, old.tags)

    def _put(self, key: bytes, value: bytes | int, expiry: float, tags: Sequence[str]) -> None:
        encoded = encode_value(value)
        self._check_size(len(encoded))
        self.charge(len(encoded))
        self.rows.put(self.at(key), encoded, expiry, tags, self.now)

    def expire(self, key: bytes, entry: Entry, ttl: float) -> None:
        """Give an entry a time to live, which may be infinite. Zero or less removes it."""
        if ttl <= 0:
            self.remove(key)
        else:
            self.rows.touch(self.at(key), entry, self.now + ttl, self.now)

    def remove(self, key: bytes) -> bool:
        """Remove a key, and return whether it was present."""
        return self.rows.remove(self.at(key), self.now) is not None

    def check_length(self, size: int) -> None:
        """Raise `ReplyError` if no string may grow to this size."""
        if size > self.context.value_bytes_max:
            raise ReplyError(TOO_LONG)

    def charge(self, size: int) -> None:
        """Count handled bytes, and end the transaction once they are too many."""
        self._work_bytes += size
        require(self._work_bytes, WORK_BYTES_MAX, "the values that it handles")


def value_of(entry: Entry) -> object:
    """Return an entry's value. That of a serializer or a collection is None, which has no text form."""
    try:
        return decode_value(entry.value)
    except (CodecError, WrongTypeError):
        return None


def require(size: int, limit: float, what: str) -> None:
    """Undo the transaction if a size is over its limit."""
    if size > limit:
        raise CodecError(f"split this request, because {what} are over {limit} bytes")
