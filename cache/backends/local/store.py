"""The entries of one cache, with size limits and expiry. Pure: every method takes `now`.

Entries are tuples (`eviction.Entry`) in a dict that the policy creates, because each entry includes the
policy's data. Invariants between calls: len(entries) <= max_entries; size_bytes = Σ weight <= max_bytes; the
policy tracks exactly the keys of `entries`.

Accounting: an entry weighs the bytes of its key (UTF-8 for text, decimal digits for an integer) plus
`value_bytes` or `weigh(value)`. The weight is fixed at the write, even if the value grows later. The default
`weigh` is `sys.getsizeof`, which is shallow. The store's own overhead is not counted.

Expiry: an access or the sweep removes an expired key. The sweep takes a bounded number of keys at a time from
a timing wheel with one-second buckets. It skips the slots of overwritten keys, and the wheel is rebuilt when
those are the majority.
"""

from __future__ import annotations

import heapq
import math
import sys
from collections.abc import Callable, Iterator
from random import Random
from typing import TYPE_CHECKING, Final, Generic, TypeVar

from cache.backends.local.eviction import USES_MAX, Entry, Policy
from cache.errors import TooLargeError
from cache.values.codec import encode_key
from cache.values.keys import Key

if TYPE_CHECKING:
    from cache.backends.local.changes import ChangeLog
    from cache.features.events import EventKind

V = TypeVar("V")

SWEEP_MAX: Final = 256
"""Maximum keys examined in one sweep, which takes approximately 0.1 ms."""
STALE_MIN: Final = 1024
"""Number of outdated slots in the wheel up to which it is never rebuilt."""


class HeldCollection:
    """The value of a key that holds a collection. Once nothing refers to it, `on_end` gets its id."""

    __slots__ = ("_on_end", "head", "id")

    def __init__(self, id_: int, on_end: Callable[[int], None]) -> None:
        self.id, self.head, self._on_end = id_, b"", on_end

    def __del__(self) -> None:
        self._on_end(self.id)


def key_bytes(key: Key) -> int:
    """Return the bytes a key counts for.

    Raises:
        CodecError: text that is not valid Unicode, or a number with too many digits.
    """
    if type(key) is str and key.isascii():
        return len(key)
    return len(encode_key(key)) - 1  # without the tag


class Wheel:
    """A timing wheel: groups keys by the second in which they are due."""

    __slots__ = ("_buckets", "_seconds", "count")

    def __init__(self) -> None:
        self._buckets: dict[int, list[Key]] = {}
        self._seconds: list[int] = []  # a heap of the keys of `_buckets`
        self.count = 0

    def push(self, key: Key, second: int) -> None:
        """Schedule a key for `second`."""
        bucket = self._buckets.get(second)
        if bucket is None:
            bucket = self._buckets[second] = []
            heapq.heappush(self._seconds, second)
        bucket.append(key)
        self.count += 1

    def pop(self, now: float) -> tuple[Key, int] | None:
        """Remove one key that is due and return it with its second, or return None."""
        if not self.is_due(now):
            return None
        second = self._seconds[0]
        bucket = self._buckets[second]
        key = bucket.pop()
        self.count -= 1
        if not bucket:
            heapq.heappop(self._seconds)
            del self._buckets[second]
        return key, second

    def is_due(self, now: float) -> bool:
        """Return whether `pop` would find something."""
        return bool(self._seconds) and self._seconds[0] <= now

    def within(self, second: int) -> tuple[Key, ...]:
        """Return the keys of one bucket without removing them."""
        return tuple(self._buckets.get(second, ()))


class EntryTable(Generic[V]):
    """The entries of a cache, without a clock and without a loop."""

    def __init__(
        self,
        policy: Policy,
        *,
        rng: Random,
        max_entries: int | None = None,
        max_bytes: int | None = None,
        max_idle: float | None = None,
        jitter: float = 0.0,
        weigh: Callable[[V], int] = sys.getsizeof,
    ) -> None:
        self._policy = policy
        self.record = policy.record
        self._rng = rng
        self._max_entries: float = math.inf if max_entries is None else max_entries
        self._max_bytes: float = math.inf if max_bytes is None else max_bytes
        self._max_idle = max_idle
        self._jitter = jitter
        self._weigh = weigh
        self.evictions = self.expired = 0
        self.entries: dict[Key, Entry[V]] = policy.entries
        self.changes: ChangeLog | None = None
        """Receives every change, from the first call of `Cache.events` on."""
        self._version = 0
        self._reset()

    def _reset(self) -> None:
        self._policy.clear()
        self.size_bytes = 0
        self._wheel = Wheel()
        self._tags: dict[Key, tuple[str, ...]] = {}  # Tags by key, for keys that have any.
        self._tagged: dict[str, dict[Key, None]] = {}  # Keys by tag.
        self._versions: dict[Key, int] = {}  # only those that a caller has asked for
        self.copiers: dict[Key, tuple[V, Callable[[], V]]] = {}
        """A value and the function that copies it, from the first copy until the key changes."""
        self._used_at: dict[Key, float] = {}  # only with max_idle
        self._armed: dict[Key, int] = {}  # only with max_idle: each key's current bucket

    # -- reading -----------------------------------------------------------------------------

    def peek(self, key: Key, now: float) -> Entry[V] | None:
        """Return the entry of a key, or None, without recording a use."""
        entry = self.entries.get(key)
        if entry is None or self._ends_at(key, entry) > now:
            return entry
        self._expire(key, entry)
        return None

    def get(self, key: Key, now: float) -> Entry[V] | None:
        """Return the entry of a key, or None. Records the use."""
        if (entry := self.peek(key, now)) is not None:
            self.use(key, now)
        return entry

    def use(self, key: Key, now: float) -> None:
        """Record the use of a present key."""
        self._policy.record(key)
        if self._max_idle is not None:
            self._used_at[key] = now

    def version(self, key: Key) -> int:
        """Return a number for a present key, which it has until its next change, and never again."""
        if key not in self._versions:
            self._version = self._versions[key] = self._version + 1
        return self._versions[key]

    def _ends_at(self, key: Key, entry: Entry[V]) -> float:
        if self._max_idle is None:
            return entry[1]
        return min(entry[1], self._used_at[key] + self._max_idle)

    # -- writing -----------------------------------------------------------------------------

    def expires_at(self, ttl: float | None, now: float) -> float:
        """Return the expiry instant for `ttl` seconds, shortened by the jitter; `math.inf` for None."""
        if ttl is None:
            return math.inf
        if self._jitter:
            return now + ttl * (1 - self._jitter * self._rng.random())
        return now + ttl

    def shortest_lifetime(self, ttl: float) -> float:
        """Return the fewest seconds that the jitter leaves of `ttl`."""
        return ttl * (1 - self._jitter)

    def check_size(self, key: Key, value: V) -> None:
        """Raise `TooLargeError` if `put` would."""
        if self._max_bytes != math.inf:
            self._check_weight(key, key_bytes(key) + self._weigh(value))

    def _check_weight(self, key: Key, weight: int) -> None:
        if weight > self._max_bytes:
            raise TooLargeError(
                f"key {key!r:.200}: an entry of {weight} bytes is over max_bytes={self._max_bytes};"
                " store a smaller value, or raise the limit"
            )

    def put(
        self,
        key: Key,
        value: V,
        expires_at: float,
        now: float,
        tags: tuple[str, ...] = (),
        fingerprint: bytes = b"",
        value_bytes: int | None = None,
    ) -> None:
        """Store a value and evict keys as needed.

        Raises:
            CodecError: the key cannot be encoded, see `key_bytes`; or the entry is over `max_bytes`.
        """
        weight = key_bytes(key) + (self._weigh(value) if value_bytes is None else value_bytes)
        if weight > self._max_bytes:
            self._check_weight(key, weight)
        entries = self.entries
        old = entries.get(key)
        if old is not None and (old[1] <= now or self._max_idle is not None):
            old = self.peek(key, now)
        if old is None:
            entries[key] = (value, expires_at, weight, 0, fingerprint)
            self.size_bytes += weight
            self._policy.added(key)
        else:
            entries[key] = (value, expires_at, weight, old[3], fingerprint)
            self.size_bytes += weight - old[2]
            if old[3] != USES_MAX:
                self._policy.record(key)
        if self._versions or self.changes or self.copiers:
            self._changed("created" if old is None else "updated", key, entries[key])
        if tags or self._tags:
            self._tag(key, tags)
        if expires_at != math.inf or self._max_idle is not None:
            self._arm(key, expires_at, math.inf if old is None else old[1], now)
        if len(entries) > self._max_entries or self.size_bytes > self._max_bytes:
            self._evict()

    def _changed(self, kind: EventKind, key: Key, entry: Entry[V]) -> None:
        self._versions.pop(key, None)
        self.copiers.pop(key, None)
        if self.changes:
            self.changes.append(kind, key, entry[0], entry[2])

    def _evict(self) -> None:
        while len(self.entries) > self._max_entries or self.size_bytes > self._max_bytes:
            key = self._policy.evict()
            self._drop(key, self.entries[key], "evicted")
            self.evictions += 1

    def touch(self, key: Key, *, expires_at: float, now: float) -> bool:
        """Set the expiry of a key and reset its idle time; return whether it is present."""
        entry = self.peek(key, now)
        if entry is None:
            return False
        self.entries[key] = (entry[0], expires_at, *entry[2:])
        self._arm(key, expires_at, entry[1], now)
        if expires_at != entry[1]:
            self._changed("updated", key, entry)
        return True

    def _tag(self, key: Key, tags: tuple[str, ...]) -> None:
        """Replace the tags of a key."""
        for tag in self._tags.pop(key, ()):
            keys = self._tagged[tag]
            del keys[key]
            if not keys:
                del self._tagged[tag]
        if tags:
            self._tags[key] = tags
            for tag in tags:
                self._tagged.setdefault(tag, {})[key] = None

    def tags(self, key: Key) -> tuple[str, ...]:
        """Return the tags of a key."""
        return self._tags.get(key, ())

    def tagged(self, tag: str) -> tuple[Key, ...]:
        """Return the keys that have `tag`, including expired ones."""
        return tuple(self._tagged.get(tag, ()))

    def delete(self, key: Key, now: float, kind: EventKind = "removed") -> Entry[V] | None:
        """Remove a key and return its entry, or None."""
        entry = self.peek(key, now)
        if entry is not None:
            self._remove(key, entry, kind)
        return entry

    def clear(self, now: float) -> int:
        """Remove everything; return how many keys were there."""
        self.purge(now)
        count = len(self.entries)
        for key, entry in tuple(self.entries.items()) if self.changes else ():
            self._changed("removed", key, entry)
        self._reset()
        return count

    def _expire(self, key: Key, entry: Entry[V]) -> None:
        self._remove(key, entry, "expired")
        self.expired += 1

    def _remove(self, key: Key, entry: Entry[V], kind: EventKind) -> None:
        self._policy.removed(key)
        self._drop(key, entry, kind)

    def _drop(self, key: Key, entry: Entry[V], kind: EventKind) -> None:
        del self.entries[key]
        self.size_bytes -= entry[2]
        if self._tags:
            self._tag(key, ())
        if self._max_idle is not None:
            del self._used_at[key]
            del self._armed[key]
        if self._versions or self.changes or self.copiers:
            self._changed(kind, key, entry)

    # -- expiry ------------------------------------------------------------------------------

    def _arm(self, key: Key, expires_at: float, expired_at: float, now: float) -> None:
        """Put a key that was just used into the wheel, unless it is in the right bucket already."""
        if self._max_idle is not None:
            self._used_at[key] = now
            expires_at = min(expires_at, now + self._max_idle)
            self._push_armed(key, expires_at)
        elif expires_at == math.inf or expired_at // 1 == expires_at // 1:
            return
        else:
            self._wheel.push(key, int(expires_at) + 1)
        if self._wheel.count > 2 * len(self.entries) + STALE_MIN:
            self._rebuild_wheel()

    def _push_armed(self, key: Key, ends_at: float) -> None:
        second = int(ends_at) + 1
        if self._armed.get(key) != second:
            self._armed[key] = second
            self._wheel.push(key, second)

    def _rebuild_wheel(self) -> None:
        self._wheel = Wheel()
        self._armed.clear()
        for key, entry in self.entries.items():
            ends_at = self._ends_at(key, entry)
            if self._max_idle is not None:
                self._push_armed(key, ends_at)
            elif ends_at != math.inf:
                self._wheel.push(key, int(ends_at) + 1)

    def is_due(self, now: float) -> bool:
        """Return whether `sweep` has something to do."""
        return self._wheel.is_due(now)

    @property
    def is_expiring(self) -> bool:
        """Whether any key is scheduled to expire."""
        return self._wheel.count > 0

    def sweep(self, now: float, limit: float = SWEEP_MAX) -> None:
        """Remove expired keys, examining at most `limit`."""
        while limit > 0 and (due := self._wheel.pop(now)) is not None:
            limit -= 1
            key, second = due
            entry = self.entries.get(key)
            if entry is None:
                continue
            ends_at = self._ends_at(key, entry)
            if ends_at <= now:
                self._expire(key, entry)
            elif self._max_idle is not None and self._armed[key] == second:
                self._push_armed(key, ends_at)  # The key was used since it was scheduled.

    def purge(self, now: float) -> None:
        """Remove all expired keys, including those of the current second, so that counts are exact."""
        self.sweep(now, math.inf)
        for key in self._wheel.within(int(now) + 1):
            self.peek(key, now)

    def snapshot(self) -> Iterator[Key]:
        """Iterate over a copy of the keys, including expired ones. Writes during the iteration are safe."""
        return iter(tuple(self.entries))


class EmptyStore(EntryTable[V]):
    """The entries of `null://`, in which every key is always absent."""

    def put(self, *args: object, **kwargs: object) -> None:
        """Discard a value."""
