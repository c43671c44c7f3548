"""`Copies`: the values of one map that a process keeps, and how fresh each is known to be. No I/O.

A copy is current as of the later of two instants: when its read was sent, and when the last verification of
its partition was sent. That holds because its read began after the progress from which verifications go on,
and because every change that one of them names also cancels the key's running read.
"""

from __future__ import annotations

import math
import threading
from collections import Counter, deque
from collections.abc import Iterable
from random import Random
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

from cache.backends.local.eviction import POLICIES
from cache.backends.local.store import Store
from cache.cluster.near.messages import Progress, Verified
from cache.cluster.near.settings import NearCache
from cache.errors import ConfigError
from cache.runtime.forks import watch
from cache.store.operation import Operation

DRIFT: Final = 0.001
"""The share by which the rates of two clocks may differ."""

BEFORE_ALL: Final = 0.0
"""The time for a removal, to which it does not matter whether a copy has expired."""

UNUSED_MAX: Final = 2000
"""Near caches that are kept although they have no handle."""

COUNTS: Final = (
    "hits",
    "misses",
    "unverified",
    "invalidations",
    "overtaken",
    "gaps",
    "entries",
    "bytes",
)


class Streak:
    """The verifications of one partition since its last gap. None of them renews an earlier run's copy."""

    __slots__ = ("progress", "verified_at")

    def __init__(self, progress: Progress | None = None, verified_at: float = -math.inf) -> None:
        self.progress, self.verified_at = progress, verified_at


class Ticket(NamedTuple):
    """The right of a running read to keep its value."""

    run: Streak
    sent_at: float


class Copies:
    """The near cache of one map. Any thread may use it. Keys and values are encoded."""

    def __init__(self, settings: NearCache) -> None:
        self.settings = settings
        self.bound = settings.staleness_bound
        self._counts = Counter[str]()
        self._begin()
        watch(self, Copies._begin)  # Another thread may be inside at a fork.

    def _begin(self) -> None:
        settings = self.settings
        self._lock = threading.RLock()
        self._runs: dict[int, Streak] = {}
        self._tickets: dict[bytes, Ticket] = {}
        self._store: Store[tuple[bytes, Ticket]] = Store(
            POLICIES[settings.policy](),
            rng=Random(0),
            max_entries=settings.max_entries,
            max_bytes=settings.max_bytes,
            weigh=lambda copy: len(copy[0]),
        )
        self.asked_until: dict[object, float] = {}
        """For each owner: until when a verification is awaited. Other readers do not send a second one."""

    def __contains__(self, key: bytes) -> bool:
        return key in self._store.entries

    def get(self, key: bytes, now: float, bound: float) -> bytes | None:
        """Return a value that was current at most `bound` seconds ago."""
        with self._lock:
            if (found := self._store.get(key, now)) is not None:
                value, (run, sent_at) = found[0]
                if now - max(run.verified_at, sent_at) < bound * (1 - DRIFT):
                    self._counts["hits"] += 1
                    return value
            return None

    # -- reads of the owner --------------------------------------------------------------------

    def count_miss(self, key: bytes) -> None:
        """Count a read that goes to the owner."""
        self._counts["unverified" if key in self else "misses"] += 1

    def begin_read(self, key: bytes, partition: int, now: float) -> Ticket:
        """Return the ticket of a read. Of concurrent reads, only the first may keep its value."""
        with self._lock:
            ticket = Ticket(self._runs.get(partition) or Streak(), now)
            self._tickets.setdefault(key, ticket)
            return ticket

    def end_read(self, key: bytes, ticket: Ticket, value: bytes | None, seconds: float) -> None:
        """Keep the value of a read for `seconds` from its start, unless something has overtaken it."""
        with self._lock:
            may_keep = self._tickets.get(key) is ticket
            self.note_read(key, value)
            if value is None or len(key) + len(value) > self.settings.max_bytes:
                return
            if may_keep:
                now, end = ticket.sent_at, ticket.sent_at + seconds * (1 - DRIFT)
                self._store.sweep(now)
                self._store.put(key, (value, ticket), expires_at=end, now=now)
            else:
                self._counts["overtaken"] += key not in self

    def note_read(self, key: bytes, value: bytes | None) -> None:
        """Note a value that a caller gets from the owner, so that no later read returns an older one."""
        with self._lock:
            self._tickets.pop(key, None)
            if (found := self._store.entries.get(key)) is not None and found[0][0] != value:
                self._store.delete(key, BEFORE_ALL)

    def drop(self, keys: Iterable[bytes] | None) -> int:
        """Drop copies and cancel running reads: of some keys, or of all. Return the number of copies."""
        with self._lock:
            if keys is None:
                self._tickets.clear()
                return self._store.clear(BEFORE_ALL)
            count = 0
            for key in keys:
                self._tickets.pop(key, None)
                count += self._store.delete(key, BEFORE_ALL) is not None
            return count

    # -- verifications -------------------------------------------------------------------------

    def is_due(self, partition: int, now: float) -> bool:
        """Return whether the last verification of a partition is too old."""
        run = self._runs.get(partition)
        return run is None or now - run.verified_at >= self.bound * (1 - DRIFT)

    def progress_of(self, partitions: Iterable[int]) -> dict[int, Progress | None]:
        """Return where the next verification of each partition goes on."""
        return {one: run.progress if (run := self._runs.get(one)) else None for one in partitions}

    def take(self, since: dict[int, Progress | None], reply: Verified, sent_at: float) -> None:
        """Apply the response to a verification."""
        with self._lock:
            self._counts["invalidations"] += self.drop(reply.changed)
            has_gap = False
            for partition, (progress, is_known) in reply.partitions.items():
                run = self._runs.get(partition) or Streak()
                if run.progress != since.get(partition):  # Another response was faster.
                    continue
                if is_known and run.progress is not None:
                    run.progress, run.verified_at = progress, max(run.verified_at, sent_at)
                else:
                    has_gap |= run.progress is not None
                    self._runs[partition] = Streak(progress, sent_at)
            self._counts["gaps"] += has_gap

    def counts(self) -> dict[str, int]:
        """Return the figures of `COUNTS`."""
        sizes = {"entries": len(self._store.entries), "bytes": self._store.size_bytes}
        return {name: self._counts[name] for name in COUNTS} | sizes


class NearCaches:
    """The near caches of one backend."""

    def __init__(self) -> None:
        self._by_name: WeakValueDictionary[str, Copies] = WeakValueDictionary()
        self.latest: deque[Copies] = deque(maxlen=UNUSED_MAX)
        """Keeps them beyond their handles. It is empty if the backend has never had one."""

    def of(self, name: str, settings: NearCache) -> Copies:
        """Return the near cache of a map, or raise `ConfigError` if it has other settings."""
        if not isinstance(settings, NearCache):
            raise ConfigError(f"near_cache={settings!r}: must be a NearCache")
        if (copies := self._by_name.get(name)) is None:
            self.latest.append(copies := self._by_name.setdefault(name, Copies(settings)))
        if copies.settings != settings:
            raise ConfigError(
                f"near_cache: map {name!r} already has {copies.settings}; give its handles equal settings"
            )
        return copies

    def note_writes(self, operations: Iterable[Operation[Any]]) -> None:  # Any: of every result
        """Drop what this process may just have changed."""
        for one in operations:
            if not one.writes or (copies := self._by_name.get(one.at[0])) is None:
                continue
            copies.drop(None if one.sweeps else [at[1] for at in (one.at, *one.others())])

    def total(self, count: str) -> int:
        """Return the sum of one of `COUNTS` over all maps."""
        return sum(copies.counts()[count] for copies in list(self._by_name.values()))
