"""`TableRows`: a table of objects as operations see it. The items of its collections are in SQLite."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any

from apsw import Connection
from msgspec.msgpack import encode

from cache.backends.local.eviction import Entry as Kept
from cache.backends.local.store import EntryTable, HeldCollection
from cache.features.loads.leases import LoadLeases
from cache.store.addresses import At
from cache.store.items import REMOVALS, Head, Item, Items, encode_head
from cache.store.rows import Entry
from cache.store.schema import ITEMS
from cache.store.shards import in_memory
from cache.store.terms import tag_term
from cache.values.codec import Reference, decode_key, decode_value, refer
from cache.values.keys import Key

# Any: in this module, the cache's values, and `HeldCollection`.


def carried(kept: Kept[Any]) -> bytes:
    """Return the value of an entry as operations carry it."""
    return kept[0].head if type(kept[0]) is HeldCollection else refer(kept[0], kept[4])


class TableRows:
    """The part of `Rows` that the operations on one key use. Callers hold the table's lock.

    Args:
        store: the entries.
        signal: wakes those who wait for items at an address.
    """

    def __init__(self, store: EntryTable[Any], signal: Callable[[At], None]) -> None:
        self.store = store
        self.leases = LoadLeases()
        self.ended: list[int] = []
        """The collections that have left the cache, in whichever way, and whose items are still there."""
        self._signal = signal
        self._ids = itertools.count(1)

    def get(self, at: At, now: float) -> Entry | None:
        """Return a key's entry."""
        store, key = self.store, decode_key(at[1])
        if (kept := store.peek(key, now)) is None:
            return None
        id_ = kept[0].id if type(kept[0]) is HeldCollection else 0
        terms = encode(list(map(tag_term, tags))) if (tags := store.tags(key)) else None
        return Entry(id_, at[1], carried(kept), kept[1], kept[1], store.version(key), terms)

    def use(self, at: At, now: float) -> None:
        """Let eviction and `max_idle` spare an entry."""
        self.store.get(decode_key(at[1]), now)

    def expiry(self, name: str, ttl: float | None, now: float) -> float:
        """Return the end of a time to live."""
        return self.store.expires_at(ttl, now)

    def put(self, at: At, value: bytes, expiry: float, tags: Sequence[str], now: float) -> None:
        """Store a value, which an operation may have encoded itself."""
        key = decode_key(at[1])
        self.put_key(key, value, expiry, tuple(tags), now)
        self.leases.running.pop(key, None)

    def put_key(
        self, key: Key, value: bytes, expiry: float, tags: tuple[str, ...], now: float
    ) -> None:
        """Do what `put` does, but leave a running load of the key alone."""
        if type(value) is Reference:
            self.store.put(key, value.value, expiry, now, tags, value.fingerprint)
        else:
            self.store.put(key, decode_value(value), expiry, now, tags)

    def touch(self, at: At, entry: Entry, expiry: float, now: float) -> None:
        """Give an entry a new expiry."""
        self.store.touch(decode_key(at[1]), expires_at=expiry, now=now)

    def remove(self, at: At, now: float) -> Entry | None:
        """Remove a key, and return its entry."""
        self.leases.running.pop(key := decode_key(at[1]), None)
        kept = self.store.delete(key, now)
        return kept and Entry(0, at[1], carried(kept), kept[1], kept[1], 0, None)

    # -- collections ---------------------------------------------------------------------------

    @cached_property
    def _connection(self) -> Connection:
        return in_memory(f"pragma auto_vacuum = full; {ITEMS}")

    @cached_property
    def items(self) -> Items:
        """The items of all collections."""
        return Items(self._connection.cursor().execute)

    def put_items(
        self,
        at: At,
        head: Head,
        items: Sequence[Item],
        removed: Sequence[bytes],
        expiry: float,
        now: float,
        old: Entry | None = None,
    ) -> Entry | None:
        """Change a collection; see `Rows.put_items`."""
        if not head.length:
            self.remove(at, now)
            return None
        found = self.store.peek(key := decode_key(at[1]), now)
        held = found[0] if found else HeldCollection(next(self._ids), self.ended.append)
        with self._connection:
            self.items.write(held.id, items, removed)
            self.store.put(key, held, expires_at=expiry, now=now, value_bytes=head.bytes)
            held.head = encode_head(head)
        self.leases.running.pop(key, None)
        if items:
            self._signal(at)
        return self.get(at, now)

    def free(self) -> None:
        """Remove the items of the collections that have ended."""
        while self.ended:
            self.items.clear(self.ended.pop())
            while self.items.purge(REMOVALS):
                pass
