"""Leases to load absent keys, at most one per key, kept by the key's owner. Pure: callers pass `now`.

A `LeaseAttempt` of a caller holds a lease, or a `LeaseQuery` of the map's store, or both:

| holders | event | holders afterwards |
| --- | --- | --- |
| none | `grant` | attempt, or query for a plain read |
| attempt | a query begins | both |
| attempt | `release` | none |
| query | `take_over` | both |
| query | the query ends | none |
| both | `release` | query |
| both | the query ends without a row, or fails | attempt |
| any | a value is stored, or the lease is outdated | none |

A write or a delete outdates a lease, and so does an invalidation of one of its tags or of its result's tags.
The waiters then retry, and the owner does not store the result. The next request for the key also ends a
lease whose attempt is not running any more; see `LeaseAttempt.is_running`.

A lease is valid for one epoch of the partition, because neither leases nor their outdating is replicated.
The next owner does not store a value that was loaded under an earlier lease. The caller reloads the key.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from cache.cluster.loads.messages import LOAD_LOST
from cache.cluster.wire.messages import NEVER
from cache.load_attempts import LEASE_SECONDS

ABANDONED_SECONDS: Final = 600.0
"""Seconds without a renewal after which a lease is discarded, although its holder may still send a value."""

LeaseKey = tuple[int, str, bytes]
"""(partition, map, key)."""

Version = tuple[int, int] | None
"""The entry's version when the lease was granted; None if there was no entry."""


@dataclass(slots=True)
class LeaseAttempt:
    """One caller's attempt to load a key."""

    token: bytes
    member: str
    """The member that loads; "" if the caller is not a member."""
    renewed_at: float
    is_reload: bool = False
    """Whether the caller has a `min_ttl`, so that it may have to replace a value."""
    marks: bytes = b""
    """See `RenewLoad.marks`."""
    invalidated: set[str] = field(default_factory=set)
    """The tags that were invalidated since the attempt got the lease."""
    blocked_since: float = math.inf
    """The instant since which the attempt waits for the flush of a delete."""
    check: LeaseQuery | None = None
    """The query, running or finished, that decides whether the caller may run its factory."""
    inherited: LeaseQuery | None = None
    """The query that the attempt took over. It began too early to serve a refresh or prove a row absent."""

    def is_running(self, now: float, is_alive: Callable[[str], bool]) -> bool:
        """Return whether the attempt has renewed its lease in time, and its member is alive."""
        return now - self.renewed_at < LEASE_SECONDS and is_alive(self.member)


@dataclass(slots=True)
class LeaseQuery:
    """One key's part in a query of the map's store."""

    batch: Any  # Any: `stores.StoreQuery`, which a pure module cannot import
    invalidated: set[str] = field(default_factory=set)
    """The tags that were invalidated since the query began."""


@dataclass(slots=True)
class Lease:
    """The right to load one key."""

    ownership: object
    """The ownership in which the lease was granted; compared by identity."""
    version: Version
    attempt: LeaseAttempt | None = None
    query: LeaseQuery | None = None
    """The running query, if any."""
    tags: frozenset[str] = frozenset()
    """The tags of the latest attempt. The row of a query gets them, even if that attempt has given up."""
    ttl: float = NEVER
    """The `BeginLoad.ttl` of the latest attempt."""
    is_ended_by_invalidation: bool = False
    """Whether an invalidation of an attempt's tag has ended the lease."""
    waiters: dict[Callable[[int, bytes], None], None] = field(default_factory=dict)
    """Called with a `LOAD_…` turn and its value when the lease ends, or when its attempt releases it."""

    def notify_waiters(self, turn: int, value: bytes) -> None:
        """Pass a `LOAD_…` turn and its value to the current waiters."""
        waiters, self.waiters = self.waiters, {}
        for wake in waiters:
            wake(turn, value)


class Leases:
    """The leases of the partitions this member owns."""

    def __init__(self) -> None:
        self.granted: dict[LeaseKey, Lease] = {}
        """Only `grant` and `remove` change it."""
        self._by_map: dict[tuple[int, str], dict[LeaseKey, Lease]] = {}
        """The same leases by (partition, map), because a removal looks them up for every partition."""
        self.interrupted: dict[bytes, float] = {}
        """For each token whose lease `interrupt_all` has ended: the instant. Its caller must load again."""
        self.expired: dict[bytes, float] = {}
        """For each token whose lease ended because its attempt seemed to have stopped: the instant."""

    def current(
        self, key: LeaseKey, ownership: object, now: float, is_alive: Callable[[str], bool]
    ) -> Lease | None:
        """Return the valid lease of a key, if any. End a lease that is no longer valid."""
        lease = self.granted.get(key)
        if lease is None:
            return None
        if lease.ownership is ownership and (
            lease.attempt is None or lease.attempt.is_running(now, is_alive)
        ):
            return lease
        self._expire(key, now)
        return None

    def _expire(self, key: LeaseKey, now: float) -> None:
        if (attempt := self.granted[key].attempt) is not None:
            self.expired[attempt.token] = now
        self.finish(key)

    def must_reload(self, key: LeaseKey, token: bytes, *, is_absent: bool) -> bool:
        """Return whether the attempt with `token` has lost its lease to a fault, and no load replaces it.

        Two factories that block their loops would otherwise take the lease from each other in turn.
        """
        is_unloaded = is_absent and key not in self.granted
        return token in self.interrupted or (token in self.expired and is_unloaded)

    def sweep(self, now: float, may_store: Callable[[LeaseKey, Lease], bool]) -> None:
        """End the expired leases whose keys nobody requests again.

        A lease stays for `ABANDONED_SECONDS` if its attempt `may_store` a value, because a factory that
        blocks its loop cannot renew.
        """
        for key, lease in list(self.granted.items()):
            idle = 0.0 if lease.attempt is None else now - lease.attempt.renewed_at
            if idle >= LEASE_SECONDS and (idle >= ABANDONED_SECONDS or not may_store(key, lease)):
                self._expire(key, now)
        for ended in (self.interrupted, self.expired):
            for token in [one for one, at in ended.items() if at <= now - ABANDONED_SECONDS]:
                del ended[token]

    def interrupt_all(self, now: float) -> None:
        """End all leases. Their tokens stay in `interrupted` for `ABANDONED_SECONDS`."""
        for key, lease in list(self.granted.items()):
            if lease.attempt is not None:
                self.interrupted[lease.attempt.token] = now
            self.outdate(key)

    def grant(self, key: LeaseKey, lease: Lease) -> None:
        """Grant a lease on a key that has none."""
        assert key not in self.granted, "one lease per key"
        self.granted[key] = self._by_map.setdefault(key[:2], {})[key] = lease

    def remove(self, key: LeaseKey) -> Lease:
        """End a lease without notifying its waiters, and return it."""
        in_map = self._by_map[key[:2]]
        del in_map[key]
        if not in_map:
            del self._by_map[key[:2]]
        return self.granted.pop(key)

    def take_over(self, key: LeaseKey, wanted: Lease) -> None:
        """Give the lease that a query holds to an attempt, which would otherwise be granted `wanted`.

        The row gets the attempt's time to live and tags. If one of those tags was invalidated during the
        query, the attempt gets a new lease instead.
        """
        lease = self.granted[key]
        assert lease.attempt is None, "one attempt per lease"
        assert lease.query is not None, "a lease has a holder"
        assert wanted.attempt is not None, "only an attempt takes over"
        if lease.query.invalidated & wanted.tags:
            self._end_by_invalidation(key)
            self.grant(key, wanted)
        else:
            wanted.attempt.inherited = lease.query
            lease.attempt, lease.tags, lease.ttl = wanted.attempt, wanted.tags, wanted.ttl

    def held(
        self, key: LeaseKey, token: bytes, ownership: object
    ) -> tuple[Lease, LeaseAttempt] | None:
        """Return the lease and its attempt if the attempt with `token` still holds it."""
        lease = self.granted.get(key)
        if lease is None or lease.attempt is None or lease.ownership is not ownership:
            return None
        return (lease, lease.attempt) if lease.attempt.token == token else None

    def finish(self, key: LeaseKey, turn: int = LOAD_LOST, value: bytes = b"") -> None:
        """End a lease, and pass `turn` and `value` to its waiters. By default they retry."""
        self.remove(key).notify_waiters(turn, value)

    def release(self, key: LeaseKey, turn: int = LOAD_LOST, value: bytes = b"") -> None:
        """End an attempt that stores nothing, and pass `turn` and `value` to the waiters.

        A running query of the store keeps the lease, because other readers may wait for its row.
        """
        lease = self.granted[key]
        if lease.query is None:
            self.finish(key, turn, value)
        else:
            lease.attempt = None
            lease.notify_waiters(turn, value)

    def outdate(self, key: LeaseKey) -> None:
        """End the lease of a key that was written or deleted."""
        if key in self.granted:
            self.finish(key)

    def follow(self, key: LeaseKey, old: Version, new: Version) -> None:
        """Keep the lease of a key valid although a new time to live gave its entry a new version."""
        lease = self.granted.get(key)
        if lease is not None and lease.version == old:
            lease.version = new

    def outdate_map(self, partition: int, map_name: str, starts: tuple[bytes, ...]) -> None:
        """End a map's leases in one partition whose keys begin with one of `starts`, for a clear."""
        for key in list(self._by_map.get((partition, map_name), ())):
            if key[2].startswith(starts):
                self.finish(key)

    def invalidate(self, partition: int, map_name: str, tags: Iterable[str]) -> None:
        """End the leases that have one of the invalidated `tags`, because their values will be stale.

        Other leases continue and record the tags, because their loaders may still add one of them.
        """
        if (in_map := self._by_map.get((partition, map_name))) is None:
            return
        gone = set(tags)
        for key, lease in list(in_map.items()):
            if gone & lease.tags:
                self._end_by_invalidation(key)
            else:
                for holder in (lease.attempt, lease.query):
                    if holder is not None:
                        holder.invalidated |= gone

    def _end_by_invalidation(self, key: LeaseKey) -> None:
        self.granted[key].is_ended_by_invalidation = True
        self.finish(key)
