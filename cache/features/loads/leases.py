"""`LoadLeases`: the running loads of a backend within one process. Pure; the caller keeps threads apart."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from cache.features.loads.operations import (
    LEASE,
    RESERVATION_SECONDS,
    BeginLoad,
    EndLoad,
    LoadGranted,
    ReserveLoad,
    Running,
)
from cache.values.keys import Key, has_prefix


@dataclass(slots=True)
class _LoadLease:
    right: int
    attempt: int
    """The load that has it, or 0 for a reservation."""
    ends_at: float
    tags: tuple[str, ...]
    invalidated: set[str] | None = None
    """The tags that were invalidated since it began."""

    def allows(self, tags: Iterable[str]) -> bool:
        return self.invalidated is None or self.invalidated.isdisjoint(tags)


class LoadLeases:
    """Does for one process what the operations of a load do in a store."""

    def __init__(self) -> None:
        self.running: dict[Key, _LoadLease] = {}
        """Removing a key takes the right to store from its load."""
        self._purge_at = 0.0

    def begin(self, key: Key, begin: BeginLoad, now: float) -> LoadGranted | Running:
        """Grant the load of an absent key, unless another caller has it."""
        lease = self.running.get(key)
        if lease is None:
            self.running[key] = _LoadLease(begin.attempt, begin.attempt, now + LEASE, begin.tags)
            return LoadGranted(begin.attempt)
        if lease.attempt not in (0, begin.replaced) and lease.ends_at > now:
            return Running(lease.attempt, True, lease.ends_at - now)
        lease.attempt, lease.ends_at = begin.attempt, now + LEASE
        return LoadGranted(lease.right)

    def end(self, key: Key, end: EndLoad) -> tuple[bool, bool]:
        """End a load. Return the result of `EndLoad`, and whether its value is to be stored."""
        lease = self.running.get(key)
        if lease is None or end.right not in (0, lease.right):
            return not end.tags, False
        is_current = lease.invalidated is None or lease.allows(end.tags)
        stores = is_current and end.stores and end.value is not None
        if stores or lease.attempt == end.attempt:
            del self.running[key]
        return is_current, stores

    def reserve(self, key: Key, reserve: ReserveLoad, now: float) -> int:
        """Return the key's right to store; see `ReserveLoad`."""
        if now >= self._purge_at:  # Nobody ends a reservation after a rollback.
            self._purge_at = now + RESERVATION_SECONDS
            for old, lease in list(self.running.items()):
                if not lease.attempt and lease.ends_at <= now:
                    del self.running[old]
        held = self.running.get(key)
        if held is None or not held.allows(reserve.tags):
            held = _LoadLease(reserve.right, 0, now + RESERVATION_SECONDS, reserve.tags)
            self.running[key] = held
        return held.right

    def revoke(self, prefix: str) -> None:
        """Take the right to store from the loads of all keys that begin with `prefix`."""
        for key in [key for key in self.running if has_prefix(key, prefix)]:
            del self.running[key]

    def invalidate(self, tags: tuple[str, ...]) -> None:
        """Keep the running loads from storing values with one of `tags`."""
        for key, lease in list(self.running.items()):
            lease.invalidated = lease.invalidated or set()
            lease.invalidated.update(tags)
            if not lease.allows(lease.tags):
                del self.running[key]  # New callers must not get the old value.
