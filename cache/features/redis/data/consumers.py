"""`ConsumerGroup`: the consumers of a stream in one group, and the entries that they have yet to confirm.

They are items of the stream, so they expire, move and are replicated with it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from msgspec.msgpack import Decoder, encode

from cache.features.redis.data.items import ITEM_BYTES
from cache.features.redis.data.streams import ID_MAX, StreamRows, name_of
from cache.features.redis.database import RedisDatabase

GROUP: Final = b"g"
"""Precedes the name of a group. The item has the id that it has delivered last, and then any `read_count`."""

SEEN_INTERVAL: Final = 5000
"""Milliseconds for which a read without entries writes nothing. A write would wake its own wait."""


class PendingEntry(NamedTuple):
    """An entry that was delivered, and is not confirmed."""

    consumer: bytes
    delivered_at: int
    """Milliseconds since the Unix epoch."""
    deliveries: int


_PENDING: Final = Decoder(PendingEntry)


class ConsumerGroup:
    """One group within one command. Its reads do not see its changes, which `store` writes."""

    def __init__(self, db: RedisDatabase, stream: StreamRows, name: bytes) -> None:
        self.stream, self.now = stream, int(db.wall * 1000)
        self._db, self._own = db, GROUP + name
        self._consumers, self._pending = (
            kind + len(name).to_bytes(4) + name for kind in (b"c", b"p")
        )
        self._changes: dict[bytes, bytes | None] = {}
        stored = stream.other(self._own)
        self.exists, stored = stored is not None, stored or b""
        self.last_id = int.from_bytes(stored[:16])
        self.read_count = int.from_bytes(stored[16:]) if stored[16:] else None
        """The entries that it has delivered, if `ENTRIESREAD` has begun a count."""

    def store(self) -> None:
        """Write the changes."""
        if self._changes:
            self.stream.change_others(self._changes)

    def move_to(self, id_: int, read_count: int | None = None) -> None:
        """Set the id that was delivered last. It creates a missing group."""
        count = b"" if read_count is None else read_count.to_bytes(9)
        self._changes[self._own] = name_of(id_) + count

    def lag(self) -> int:
        """Count the entries that it has yet to deliver."""
        if self.read_count is None:
            return self.stream.count_after(self.last_id)
        return self.stream.added() - self.read_count

    def destroy(self) -> None:
        """Remove the group with all that it has."""
        self._changes[self._own] = None
        self._changes.update({self._consumers + name: None for name in self.consumers()})
        for id_, _ in self.pending():
            self.put(id_, None)

    def consumers(self) -> dict[bytes, int]:
        """Return the instant at which each consumer was last seen."""
        found = {name: int.from_bytes(seen) for name, seen in self.stream.others(self._consumers)}
        self._db.charge(ITEM_BYTES * len(found))
        return found

    def see(self, consumer: bytes, *, may_skip: bool = False) -> bool:
        """Note that a consumer is there; return whether it is new."""
        seen = self.stream.other(self._consumers + consumer)
        if seen is None or not may_skip or abs(self.now - int.from_bytes(seen)) > SEEN_INTERVAL:
            self._changes[self._consumers + consumer] = self.now.to_bytes(8)
        return seen is None

    def forget(self, consumer: bytes) -> int:
        """Remove a consumer; return the number of its pending entries, which go with it."""
        own = [id_ for id_, one in self.pending() if one.consumer == consumer]
        for id_ in own:
            self.put(id_, None)
        self._changes[self._consumers + consumer] = None
        return len(own)

    def pending(self, first: int = 0, last: int = ID_MAX) -> Iterator[tuple[int, PendingEntry]]:
        """Yield the pending entries from one id to another, with both."""
        for name, value in (
            self.stream.others(self._pending, name_of(first)) if first <= last else ()
        ):
            if (id_ := int.from_bytes(name)) > last:
                return
            self._db.charge(ITEM_BYTES)
            yield id_, _PENDING.decode(value)

    def get(self, id_: int) -> PendingEntry | None:
        """Return an entry's delivery, if it is pending."""
        value = self.stream.other(self._pending + name_of(id_))
        return None if value is None else _PENDING.decode(value)

    def put(self, id_: int, pending: PendingEntry | None) -> None:
        """Make an entry pending, or with None confirm it."""
        self._changes[self._pending + name_of(id_)] = None if pending is None else encode(pending)
