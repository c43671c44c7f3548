"""`Import`: the operation that stores items with their versions and tokens."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from cache.features.imports.items import (
    Stored,
    StoredEntry,
    StoredIndexes,
    StoredLock,
    StoredTopic,
    StoredWrite,
)
from cache.features.locks import Claim, LockState, write_lock
from cache.features.queries.indexes import AddIndex
from cache.features.stores.operations import PendingWrite, write_pending
from cache.features.topics.reliable import RELIABLE, log_of
from cache.store.addresses import At
from cache.store.operation import Operation
from cache.store.records import PLACE
from cache.store.rows import Rows


class Import(Operation[None], frozen=True):
    """Stores items of one shard. It may be repeated until the application has written."""

    items: list[tuple[At, Stored]]
    version: int = 0
    """Later versions are above this one, which a database may have seen."""

    def others(self) -> Sequence[At]:
        return [at for at, _ in self.items]

    def apply(self, rows: Rows, now: float) -> None:
        rows.follow_version(self.version)
        for at, item in self.items:
            match item:
                case StoredEntry():
                    if rows.settings.fits(at[0], len(item.value)):
                        rows.put(at, item.value, now + item.ttl, item.tags, now)
                case StoredWrite():
                    _queue(rows, at, item, now)
                case StoredLock():
                    rows.follow_version(item.token)
                    write_lock(rows, at, LockState(Claim(0, 0, now + item.ttl, item.token)))
                case StoredIndexes():
                    for name, path in item.paths.items():
                        AddIndex(at, path, name).apply(rows, now)
                case StoredTopic():
                    for place, value in item.messages:
                        if (packed := PLACE.pack(*place)) > rows.logs.end(log_of(at)):
                            rows.logs.append(log_of(at), value, now, place=packed)


def address_of(item: Stored, locate: Callable[[str, bytes], At]) -> At:
    """Return where a store keeps an item."""
    if isinstance(item, StoredTopic):
        return locate(RELIABLE, item.name.encode())
    return locate(item.map, b"" if isinstance(item, StoredIndexes) else item.key)


def _queue(rows: Rows, at: At, write: StoredWrite, now: float) -> None:
    pending = PendingWrite("queued", write.version, write.value, now + write.ttl, write.tags, now)
    if not write.is_applied:
        pending.state = "intent"
    write_pending(rows, at, pending)
