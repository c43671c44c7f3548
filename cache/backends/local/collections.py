"""The collections of an in-process cache: entries of its own table, with their items in SQLite."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import Any

from cache.backends.local.store import Held, Store
from cache.features.backend import Backend
from cache.store.addresses import At
from cache.store.items import REMOVALS, Head, Item, Items, encode_head
from cache.store.operation import Operation
from cache.store.rows import Entry, Rows
from cache.store.schema import ITEMS
from cache.store.shards import in_memory
from cache.values.codec import decode_key
from cache.values.keys import Key


class Signal(Operation[bool], frozen=True):
    """Wakes those who wait at an address."""

    writes = False

    def apply(self, rows: Rows, now: float) -> bool:
        """Signal the address."""
        rows.signal(self.at)
        return True


class LocalHome:
    """The `Home` of collections in a cache's table. Callers hold the cache's lock.

    Args:
        store: the cache's entries.
        backend: where pops wait.
        ttl: the cache's default.
        on_write: called with each key that is written.
    """

    def __init__(
        self,
        store: Store[Any],  # Any: the cache's values, and `Held`
        backend: Backend,
        ttl: float | None,
        on_write: Callable[[Key], object],
    ) -> None:
        self._store = store
        self._backend = backend
        self._ttl = ttl
        self._on_write = on_write
        self._connection = in_memory(f"pragma auto_vacuum = full; {ITEMS}")
        self.items = Items(self._connection.cursor().execute)
        self._ids = itertools.count(1)
        self._ended: list[int] = []

    def free(self) -> None:
        """Remove the items of collections that have left the cache, in whichever way."""
        while self._ended:
            self.items.clear(self._ended.pop())
            while self.items.purge(REMOVALS):
                pass

    def get(self, at: At, now: float) -> Entry | None:
        """Return a key's entry. That of a plain value is empty."""
        if (found := self._store.peek(decode_key(at[1]), now)) is None:
            return None
        id_, head = (found[0].id, found[0].head) if type(found[0]) is Held else (0, b"")
        return Entry(id_, at[1], head, found[1], found[1], 0, None)

    def use(self, at: At, now: float) -> None:
        """Let eviction and `max_idle` spare an entry."""
        self._store.use(decode_key(at[1]), now)

    def expiry(self, name: str, ttl: float | None, now: float) -> float:
        """Return the end of a time to live. None stands for the cache's default."""
        return self._store.expires_at(self._ttl if ttl is None else ttl, now)

    def touch(self, at: At, entry: Entry, expiry: float, now: float) -> None:
        """Give an entry a new expiry."""
        self._store.touch(decode_key(at[1]), expires_at=expiry, now=now)

    def remove(self, at: At, now: float) -> None:
        """Remove a key."""
        self._on_write(key := decode_key(at[1]))
        self._store.delete(key, now)

    def put_items(
        self,
        at: At,
        head: Head,
        items: Sequence[Item],
        removed: Sequence[bytes],
        expiry: float,
        now: float,
    ) -> Entry | None:
        """Change a collection; see `Rows.put_items`."""
        if not head.length:
            self.remove(at, now)
            return None
        found = self._store.peek(key := decode_key(at[1]), now)
        held = found[0] if found else Held(next(self._ids), self._ended.append)
        with self._connection:
            self.items.write(held.id, items, removed)
            self._store.put(key, held, expires_at=expiry, now=now, value_bytes=head.bytes)
            held.head = encode_head(head)
        self._on_write(key)
        if items:
            self._backend.send(Signal(at))
        return self.get(at, now)
