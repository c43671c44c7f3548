"""`NearCopies`: the values of one map that a client keeps, and how fresh each is known to be. No I/O.

A client has sessions with owners as a member does (`replication/readers.py`), but no write waits for it. So a
copy whose stamp is unchanged is current as of the later of two instants: when its read was sent, and when the
last granted request of its session was sent.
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
from cache.backends.local.store import EntryTable
from cache.cluster.client.near_settings import NearCache
from cache.cluster.ids import Address
from cache.cluster.replication.read_messages import USED_MAX
from cache.errors import ConfigError
from cache.runtime.forks import watch
from cache.store.header import STAMP_SHIFT
from cache.store.operation import Operation

RATE: Final = 0.999
"""The share of a duration that is used, because clocks run at different rates."""

BEFORE_ALL: Final = 0.0
"""The time for a removal, to which it does not matter whether a copy has expired."""

UNUSED_MAX: Final = 2000
"""Near caches that are kept although they have no handle."""


class NearSession:
    """A client's session with one owner."""

    __slots__ = ("granted_at", "number", "used")

    def __init__(self, number: int = 0) -> None:
        self.number = number
        self.granted_at = -math.inf
        self.used: set[int] = set()


class NearTicket(NamedTuple):
    """The state of a key before a read asks. It stays with the copy."""

    session: NearSession
    slot: int
    stamp: int
    sent_at: float


class NearCopies:
    """The near cache of one map. Any thread may use it. Keys and values are encoded."""

    def __init__(self, settings: NearCache, stamps: Counter[int]) -> None:
        self.settings = settings
        self.bound = settings.staleness_bound
        self.counts = Counter[str]()
        self._stamps = stamps
        self._begin()
        watch(self, NearCopies._begin)  # Another thread may be inside at a fork.

    def _begin(self) -> None:
        settings = self.settings
        self._lock = threading.RLock()
        self._tickets: dict[bytes, NearTicket] = {}
        self._store: EntryTable[tuple[bytes, NearTicket]] = EntryTable(
            POLICIES[settings.policy](),
            rng=Random(0),
            max_entries=settings.max_entries,
            max_bytes=settings.max_bytes,
            weigh=lambda copy: len(copy[0]),
        )

    def get(self, key: bytes, now: float, bound: float) -> bytes | None:
        """Return a value that was current at most `bound` seconds ago."""
        with self._lock:
            if (found := self._store.get(key, now)) is None:
                return None
            value, (session, slot, stamp, sent_at) = found[0]
            current_at = max(session.granted_at, sent_at)  # A grant replaces its stamps first.
            if self._stamps.get(slot >> STAMP_SHIFT, 0) != stamp:
                self._store.delete(key, BEFORE_ALL)
                self.counts["invalidations"] += 1
            elif now - current_at < bound * RATE:
                self.counts["hits"] += 1
                if len(session.used) < USED_MAX:
                    session.used.add(slot)
                return value
            return None

    def begin_read(self, key: bytes, slot: int, session: NearSession, now: float) -> NearTicket:
        """Return the ticket of a read. Of concurrent reads, only the first may keep its value."""
        with self._lock:
            self.counts["unverified" if key in self._store.entries else "misses"] += 1
            ticket = NearTicket(session, slot, self._stamps.get(slot >> STAMP_SHIFT, 0), now)
            self._tickets.setdefault(key, ticket)
            return ticket

    def end_read(self, key: bytes, ticket: NearTicket, value: bytes | None, seconds: float) -> None:
        """Keep the value of a read for `seconds` from its start, unless something has overtaken it.

        Another value of the key goes in any case, so that no later read returns an older one.
        """
        with self._lock:
            may_keep, store = self._tickets.pop(key, None) is ticket, self._store
            if (found := store.entries.get(key)) is not None and found[0][0] != value:
                store.delete(key, BEFORE_ALL)
            if value is None or seconds <= 0 or len(key) + len(value) > self.settings.max_bytes:
                return
            if may_keep:
                now = ticket.sent_at
                store.sweep(now)
                store.put(key, (value, ticket), expires_at=now + seconds * RATE, now=now)
            else:
                self.counts["overtaken"] += key not in store.entries

    def drop(self, keys: Iterable[bytes] | None) -> None:
        """Drop copies and cancel running reads: of some keys, or of all."""
        with self._lock:
            if keys is None:
                self._tickets.clear()
                self._store.clear(BEFORE_ALL)
            for key in keys or ():
                self._tickets.pop(key, None)
                self._store.delete(key, BEFORE_ALL)

    def size(self) -> tuple[int, int]:
        """Return the number and the bytes of the copies."""
        return len(self._store.entries), self._store.size_bytes


class NearCaches:
    """The near caches of one client, and its sessions."""

    def __init__(self) -> None:
        self._by_name: WeakValueDictionary[str, NearCopies] = WeakValueDictionary()
        self.latest: deque[NearCopies] = deque(maxlen=UNUSED_MAX)
        """Keeps them beyond their handles. It is empty if the backend has never had one."""
        self.stamps = Counter[int]()
        """How often each stamp was invalidated."""
        self.reader = 0
        self.gaps = 0
        self._begin()
        watch(self, NearCaches._begin)

    def _begin(self) -> None:
        self.sessions: dict[Address, NearSession] = {}
        self.asking: dict[Address, object] = {}
        """A token for each owner that a caller is asking. Two requests would confirm each other's news."""
        self.refused_until: dict[Address, float] = {}

    def of(self, name: str, settings: NearCache) -> NearCopies:
        """Return the near cache of a map, or raise `ConfigError` if it has other settings."""
        if (copies := self._by_name.get(name)) is None:
            copies = self._by_name.setdefault(name, NearCopies(settings, self.stamps))
            self.latest.append(copies)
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
