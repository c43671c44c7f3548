"""Leases to load absent keys, at most one per key, kept by the key's owner. Pure: callers pass `now`.

A lease belongs to one attempt, which a token identifies. It ends with the attempt, when the holder's member
is gone, or after `LEASE_SECONDS` without a renewal. A write, a delete or a tag invalidation outdates it: the
waiters retry, and the owner does not store the holder's result.

A query of the map's store runs under the key's lease, too. It holds the lease itself while no attempt does:
after a plain read has started it, or after the holder has given up. The next attempt takes over the lease
and the query.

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
class Lease:
    """The right to load one key."""

    token: bytes
    holder: str
    """The member that loads; "" if the caller is not a member, or if a query holds the lease."""
    ownership: object
    """The ownership in which the lease was granted; compared by identity."""
    version: Version
    tags: frozenset[str]
    renewed_at: float
    ttl: float = NEVER
    """See `BeginLoad.ttl`."""
    is_reload: bool = False
    """Whether the holder has a `min_ttl`, so that it may have to replace a value."""
    marks: bytes = b""
    """See `RenewLoad.marks`."""
    invalidated: dict[str, None] = field(default_factory=dict)
    """The tags that were invalidated since the holder got the lease."""
    invalidated_earlier: frozenset[str] = frozenset()
    """The tags that were invalidated before the holder took over the running query, until `end_query`."""
    is_ended_by_invalidation: bool = False
    """Whether an invalidation of an attempt's tag has ended the lease."""
    waiters: dict[Callable[[int, bytes], None], None] = field(default_factory=dict)
    """Called with a `LOAD_…` turn and its value when the lease ends, or when its holder releases it."""
    query: Any = None  # Any: `stores.StoreQuery`, which a pure module cannot import
    """The query of the map's store that runs under this lease, if any."""
    check: Any = None  # Any: as above
    """The query, running or finished, that decides whether the holder may run its factory."""
    inherited: Any = None  # Any: as above
    """The query that the holder took over. It began earlier, so it cannot prove that the row is absent."""

    @property
    def is_held_by_query(self) -> bool:
        """Whether no attempt holds the lease, so that it ends with its query."""
        return not self.token

    def end_query(self) -> set[str]:
        """Record the end of the query; return the tags whose invalidation makes its row stale."""
        stale = self.invalidated.keys() | self.invalidated_earlier
        self.query, self.invalidated_earlier = None, frozenset()
        return stale

    def notify_waiters(self, turn: int, value: bytes) -> None:
        """Pass a `LOAD_…` turn and its value to the current waiters."""
        waiters, self.waiters = self.waiters, {}
        for wake in waiters:
            wake(turn, value)


class Leases:
    """The leases of the partitions this member owns."""

    def __init__(self) -> None:
        self.granted: dict[LeaseKey, Lease] = {}

    def current(
        self, key: LeaseKey, ownership: object, now: float, is_alive: Callable[[str], bool]
    ) -> Lease | None:
        """Return the valid lease of a key, if any. End a lease that is no longer valid."""
        lease = self.granted.get(key)
        if lease is None:
            return None
        if (
            lease.ownership is ownership
            and now - lease.renewed_at < LEASE_SECONDS
            and is_alive(lease.holder)
        ):
            return lease
        self.finish(key)
        return None

    def sweep(self, now: float, may_store: Callable[[LeaseKey, Lease], bool]) -> None:
        """End the expired leases whose keys nobody requests again.

        A lease stays for `ABANDONED_SECONDS` if its holder `may_store` a value, because a factory that
        blocks its loop cannot renew.
        """
        for key, lease in list(self.granted.items()):
            idle = now - lease.renewed_at
            if idle >= LEASE_SECONDS and (idle >= ABANDONED_SECONDS or not may_store(key, lease)):
                self.finish(key)

    def grant(self, key: LeaseKey, lease: Lease) -> None:
        """Grant a lease on a key that has none."""
        assert key not in self.granted, "one lease per key"
        self.granted[key] = lease

    def grant_to_query(self, key: LeaseKey, ownership: object, version: Version) -> Lease:
        """Grant a lease to a query that no attempt has started. It needs no token and no renewal."""
        self.grant(key, Lease(b"", "", ownership, version, frozenset(), renewed_at=math.inf))
        return self.granted[key]

    def take_over(self, key: LeaseKey, wanted: Lease) -> None:
        """Give the lease that a query holds to an attempt, which would otherwise be granted `wanted`.

        The row gets the attempt's time to live and tags. If one of those tags was invalidated during the
        query, the attempt gets a new lease instead.
        """
        lease = self.granted[key]
        assert lease.is_held_by_query, "one attempt per lease"
        lease.invalidated_earlier = lease.invalidated_earlier.union(lease.invalidated)
        if lease.invalidated_earlier & wanted.tags:
            lease.is_ended_by_invalidation = True
            self.finish(key)
            self.grant(key, wanted)
            return
        lease.token, lease.holder, lease.renewed_at = wanted.token, wanted.holder, wanted.renewed_at
        lease.ttl, lease.tags, lease.is_reload = wanted.ttl, wanted.tags, wanted.is_reload
        lease.invalidated, lease.inherited = {}, lease.query

    def held(self, key: LeaseKey, token: bytes, ownership: object) -> Lease | None:
        """Return the lease if the attempt with `token` still holds it."""
        lease = self.granted.get(key)
        return lease if lease and lease.token == token and lease.ownership is ownership else None

    def finish(self, key: LeaseKey, turn: int = LOAD_LOST, value: bytes = b"") -> None:
        """End a lease, and pass `turn` and `value` to its waiters. By default they retry."""
        self.granted.pop(key).notify_waiters(turn, value)

    def release(self, key: LeaseKey, turn: int = LOAD_LOST, value: bytes = b"") -> None:
        """End an attempt that stores nothing, and pass `turn` and `value` to the waiters.

        A running query of the store keeps the lease, because other readers may wait for its row.
        """
        lease = self.granted[key]
        if lease.query is None:
            self.finish(key, turn, value)
        else:
            lease.token, lease.holder, lease.renewed_at = b"", "", math.inf
            lease.marks, lease.check = b"", None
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
        for key in [k for k in self.granted if k[0] == partition and k[1] == map_name]:
            if key[2].startswith(starts):
                self.finish(key)

    def invalidate(self, partition: int, map_name: str, tags: Iterable[str]) -> None:
        """End the leases that have one of the invalidated `tags`, because their values will be stale.

        Other leases continue and record the tags, because their loaders may still add one of them.
        """
        gone = dict.fromkeys(tags)
        for key, lease in list(self.granted.items()):
            if key[0] == partition and key[1] == map_name:
                if gone.keys() & lease.tags:
                    lease.is_ended_by_invalidation = True
                    self.finish(key)
                else:
                    lease.invalidated.update(gone)
