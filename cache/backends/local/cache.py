"""`LocalCache`: an in-process cache, the asyncio shell around `Store`.

It adds the clock, timers and shared loads. Any number of event loops and threads may use it. Every change
holds the lock of its flights. A hit needs no lock, because entries are immutable tuples.
"""

from __future__ import annotations

import asyncio
import math
import sys
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import suppress
from contextvars import Context
from copy import deepcopy
from datetime import datetime
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar, Unpack, cast, overload

from cache.api import CacheEntry, CacheStats, Conditions, SetOptions, V, key_filter
from cache.backends.local.base import InProcessCache
from cache.backends.local.eviction import POLICIES, USES_MAX, Entry
from cache.backends.local.store import Held, Store
from cache.errors import ClosedError, CodecError, ConfigError, TooLargeError, WrongTypeError
from cache.features.drivers import driving_loop
from cache.features.entries.numbers import add, check_numbers
from cache.features.entries.options import condition_of, format_version, seconds_until
from cache.features.loads.cached_factory import is_counted
from cache.features.loads.flights import Factory, Flight, Loaded, run_factory
from cache.features.sliding_window import Hits, Verdict, slide
from cache.runtime.clock import Clock, SystemClock
from cache.runtime.forks import watch
from cache.runtime.threads import running_loop
from cache.values.codec import check_key, check_value, encode_key, naming_key, require_plain
from cache.values.durations import DEFAULT, Default, parse_ttl
from cache.values.entries import ABSENT
from cache.values.keys import K, Key, Ttl, check_keys, check_plain_key, check_tags
from cache.values.sharing import IMMUTABLE, REUSABLE, check_reusable, copier, private_copy

if TYPE_CHECKING:
    from cache.backends.local.collections import LocalHome
    from cache.features.collections.handles import Site
    from cache.features.events import EntryEvents
    from cache.store.operation import Operation
    from cache.values.serializers import Serializer

# ruff: noqa: PLC0415  (a cache that only gets and sets loads no feature, and no SQLite)

D = TypeVar("D")

PolicyName = Literal["s3fifo", "lru", "wtinylfu"]

NEVER: Final = math.inf

STRICT_KEY_BYTES_MAX: Final = 64 * 2**10
STRICT_VALUE_BYTES_MAX: Final = 64 * 2**20

SWEEP_INTERVAL: Final = 1.0
"""Seconds between two sweeps of an idle cache. Equals the width of the timing wheel's buckets."""


class LocalCache(InProcessCache[V]):
    """A bounded cache of Python objects in this process.

    Values are stored by reference, so changing a stored list changes what other callers get. Any object is
    accepted, even one that `DistributedMap` cannot encode, unless it works only once like an iterator.

    Guarantees:
        Bounds: after every call, the cache holds at most `max_entries` keys and `max_bytes` bytes (`store.py`
        defines the bytes). A value larger than `max_bytes` raises `CodecError`, and changes nothing.
        Expiry: an expired key is never returned. Its memory is freed within approximately one second.

    Args:
        max_entries: maximum number of keys. None means no limit, and requires `max_bytes`.
        max_bytes: maximum total size.
        ttl: default time to live.
        max_idle: a key expires after this time without a read or write.
        policy: the eviction policy. "s3fifo" is cheap and adapts quickly, "wtinylfu" is better with repeated
            scans, and "lru" evicts the least recently used key.
        jitter: largest fraction, from 0 to 1, by which each time to live is shortened at random, so that
            keys stored together do not expire together.
        weigh: returns the bytes of a value. The default, `sys.getsizeof`, ignores the contents of containers.
        clock: the source of time.
        rng: the randomness for `jitter`.
        copy: deep-copy values on writes and reads. Costs approximately 5 µs per small dict.
        strict: treat values and default keys as a cluster with default limits does, for tests.
        serializer: the serializer of that cluster's map. It has no effect without `strict`.

    Raises:
        ConfigError: an argument is out of range.
    """

    _store_type: type[Store[Any]] = Store  # Any: the values

    def __init__(
        self,
        *,
        max_entries: int | None = 10_000,
        max_bytes: int | None = None,
        ttl: Ttl = None,
        max_idle: Ttl = None,
        policy: PolicyName = "s3fifo",
        jitter: float = 0.0,
        weigh: Callable[[V], int] = sys.getsizeof,
        clock: Clock | None = None,
        rng: Random | None = None,
        copy: bool = False,
        strict: bool = False,
        serializer: Serializer | None = None,
    ) -> None:
        _check_bounds(max_entries, max_bytes)
        if policy not in POLICIES:
            raise ConfigError(f"policy={policy!r}: must be one of {', '.join(POLICIES)}")
        if not 0 <= jitter <= 1:
            raise ConfigError(f"jitter={jitter!r}: must be a share from 0 to 1")
        idle = _check_ttl("max_idle", max_idle)
        chosen = POLICIES[policy]()
        self._store: Store[V] = self._store_type(
            chosen,
            rng=rng or Random(),
            max_entries=max_entries,
            max_bytes=max_bytes,
            max_idle=idle,
            jitter=jitter,
            weigh=weigh,
        )
        self._ttl = _check_ttl("ttl", ttl)
        super().__init__(clock or SystemClock())
        self.copies_values = copy or strict
        """Whether each read returns a new object."""
        self.copy_value: Callable[[V], V] = _round_trip(serializer) if strict else _deep_copy
        self._is_strict, self._serializer = strict, serializer
        self._monotonic = self._clock.monotonic
        self._has_max_idle, self._has_max_bytes = idle is not None, max_bytes is not None
        self._sweep_at = -math.inf
        self._timer: asyncio.TimerHandle | threading.Timer | None = None
        self._timer_loop: asyncio.AbstractEventLoop | None = None
        watch(self, LocalCache._in_child)
        self._fast_hits = 0
        # The fast path of reads finds nothing if a read has more to do than to return the value.
        quick = self._store.entries if idle is None and not self.copies_values else {}
        self._lookup: Callable[[Key], Entry[V] | None] = quick.get
        self._record = chosen.record
        self._home: LocalHome | None = None

    def __repr__(self) -> str:
        state = "closed" if self._closed else f"{len(self._store.entries)} entries"
        return f"<LocalCache {state}>"

    # -- time --------------------------------------------------------------------------------

    def _now(self) -> float:
        """Return the time, and remove some expired keys. The caller holds the lock.

        Raises:
            ClosedError: the cache was closed.
        """
        if self._closed:
            raise ClosedError("this cache was closed")
        now = self._monotonic()
        if now >= self._sweep_at:
            self._store.sweep(now)
            self._sweep_at = now if self._store.is_due(now) else math.floor(now) + 1
            if self._timer_loop is not None and not self._timer_loop.is_running():
                self._timer = self._timer_loop = None
            self._schedule_sweep(now)
        return now

    def _schedule_sweep(self, now: float) -> None:
        """Start the timer if keys will expire: on the caller's event loop, or else in a thread."""
        if self._timer is not None or not self._store.is_expiring:
            return
        delay = 0.0 if self._store.is_due(now) else SWEEP_INTERVAL
        reference = weakref.ref(self)  # The timer must not keep an unclosed cache alive.
        loop = self._timer_loop = running_loop()
        if loop is not None:
            self._timer = loop.call_later(delay, _sweep, reference, context=Context())
        elif isinstance(self._clock, SystemClock):
            timer = self._timer = threading.Timer(delay, _sweep, [reference])
            timer.name, timer.daemon = "cache.sweep", True
            with suppress(RuntimeError):  # No thread can start, so only calls sweep.
                timer.start()

    def _on_timer(self) -> None:
        with self._lock:
            if not self._closed and self._timer_loop is running_loop():
                self._timer, self._sweep_at = None, -math.inf
                self._now()
                if self._home is not None:
                    self._home.free()

    def _in_child(self) -> None:
        self._timer = self._timer_loop = None

    # -- one key, read -----------------------------------------------------------------------

    @overload
    def get_nowait(self, key: Key) -> V | None: ...
    @overload
    def get_nowait(self, key: Key, default: D) -> V | D: ...
    def get_nowait(self, key: Key, default: object = None) -> object:
        """Return the value of `key`, or `default`. The same as `get`, without a coroutine."""
        entry = self._lookup(key)
        # Only text takes the fast path: 1.0 and True would find the entry of 1, but are invalid keys.
        if entry is None or type(key) is not str or NEVER != entry[1] <= self._monotonic():
            return self._get(key, default)
        if entry[3] != USES_MAX:
            with self._lock:
                if self._lookup(key) is not None:
                    self._record(key)
        self._fast_hits += 1
        return entry[0]

    @property
    def read_here(self) -> Callable[..., object] | None:
        """`get_nowait`, as other caches name it. None if a subclass has a `get` of its own."""
        return self.get_nowait if type(self).get is LocalCache.get else None

    def _copy_of(self, key: Key, value: Any) -> object:  # Any: a V, unless a subclass has read it
        """Keep the `copier` of a stored value, so that only its first copy examines it."""
        if (known := self._store.copiers.get(key)) is not None and known[0] is value:
            return known[1]()
        if type(value) in IMMUTABLE or self._has_max_bytes:  # No limit would count a copier.
            return private_copy(value)
        entry, copy, store = self._store.entries.get(key), copier(value), self._store
        with self._lock:
            if entry is not None and entry[0] is value and store.entries.get(key) is entry:
                store.copiers[key] = value, copy
        return copy()

    def _get(self, key: Key, default: object) -> object:
        with self._lock:
            now = self._now()
            entry = self._store.get(check_plain_key(key), now)
            return default if entry is None else self._out(entry)

    def _out(self, entry: Entry[V]) -> V:
        _check_plain(entry)
        return self.copy_value(entry[0]) if self.copies_values else entry[0]

    @overload
    async def get(self, key: Key) -> V | None: ...
    @overload
    async def get(self, key: Key, default: D) -> V | D: ...
    async def get(self, key: Key, default: object = None) -> object:
        """Return the value of `key`, or `default`; never waits."""
        return self.get_nowait(key, default)

    def get_entry_nowait(self, key: Key) -> CacheEntry[V] | None:
        """Return the value of `key` with the seconds it has left, without a coroutine."""
        now = self._monotonic()
        entry = self._lookup(key)
        if entry is None or entry[1] <= now or type(key) is not str:
            return self._get_entry(key)
        if entry[3] != USES_MAX:
            with self._lock:
                if self._lookup(key) is not None:
                    self._record(key)
        self._fast_hits += 1
        return CacheEntry(entry[0], entry[1] - now)

    def _get_entry(self, key: Key) -> CacheEntry[V] | None:
        with self._lock:
            now = self._now()
            key = check_plain_key(key)
            ends_at = self._store.ends_at(key, now)  # Before `get` resets the idle time.
            entry = self._store.get(key, now)
            if entry is None or ends_at is None:
                return None
            return CacheEntry(self._out(entry), ends_at - now)

    async def get_entry(self, key: Key) -> CacheEntry[V] | None:
        """Return the value of `key` with the seconds it has left, and its version. Counts as a use."""
        with self._lock:
            entry = self.get_entry_nowait(key)
            version = entry and format_version(self._store.version(check_plain_key(key)))
            return entry and CacheEntry(entry.value, entry.ttl, version)

    async def _peek_entry(self, key: Key) -> CacheEntry[V] | None:
        return self.get_entry_nowait(key)

    async def _peek_again(self, key: Key, default: object) -> object:
        with self._lock:
            now = self._now()
            entry = self._store.peek(check_plain_key(key), now)
            return default if entry is None else self._out(entry)

    async def exists(self, key: Key) -> bool:
        """Return whether `key` is present. Does not count as a use of the key."""
        with self._lock:
            now = self._now()
            return self._store.peek(check_plain_key(key), now) is not None

    async def ttl(self, key: Key) -> float | None:
        """Return the seconds until `key` expires, by its time to live or by `max_idle`."""
        with self._lock:
            now = self._now()
            ends_at = self._store.ends_at(check_plain_key(key), now)
            return None if ends_at is None else ends_at - now

    # -- one key, write ----------------------------------------------------------------------

    def _expires_at(self, ttl: Ttl, now: float) -> float:
        seconds = self._ttl if isinstance(ttl, Default) else parse_ttl(ttl)
        return self._store.expires_at(seconds, now)

    def _put(
        self, key: Key, value: V, expires_at: float, now: float, tags: tuple[str, ...] = ()
    ) -> None:
        """Store a value under a validated key. Every write of a caller's value uses this method."""
        if type(value) not in REUSABLE:
            check_reusable(value)
        kept = self._copy_in(key, value) if self.copies_values else value
        self._store.put(key, kept, expires_at, now, tags)
        if self.flights.loading or self.flights.reserved is not None:
            self.flights.outdate(key)
        if self._timer is None and (expires_at != NEVER or self._has_max_idle):
            self._schedule_sweep(now)

    def _copy_in(self, key: Key, value: V) -> V:
        if self._is_strict:
            check_key(encode_key(key), STRICT_KEY_BYTES_MAX)
        try:
            return self.copy_value(value)
        except CodecError as error:
            raise naming_key(key, error) from error

    async def set(self, key: Key, value: V, **options: Unpack[SetOptions]) -> bool:
        """Store `value`, replacing the previous value, time to live and tags. See `Cache.set`."""
        return self.set_nowait(key, value, **options)

    def set_nowait(
        self,
        key: Key,
        value: V,
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        **conditions: Unpack[Conditions],
    ) -> bool:
        """Do what `set` does, without a coroutine."""
        if conditions:
            return self._set_if(key, value, ttl, tags, **conditions)
        with self._lock:
            now = self._now()
            checked_tags = check_tags(tags) if tags else ()
            # The usual key and time to live need no calls, because this is a hot path.
            key = key if type(key) is str else check_plain_key(key)
            seconds = self._ttl if ttl is DEFAULT else parse_ttl(ttl)
            expires_at = NEVER if seconds is None else self._store.expires_at(seconds, now)
            self._put(key, value, expires_at, now, checked_tags)
            return True

    async def add(
        self, key: Key, value: V, *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> bool:
        """Store `value` only if `key` is absent; return whether it was."""
        return self._put_if(key, value, ttl, tags, lambda held: held is None)

    async def replace(
        self, key: Key, value: V, *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> bool:
        """Store `value` only if `key` is present; return whether it was."""
        return self._put_if(key, value, ttl, tags, lambda held: held is not None)

    def _set_if(
        self,
        key: Key,
        value: V,
        ttl: Ttl,
        tags: Iterable[str],
        *,
        expire_at: float | datetime | None = None,
        keep_ttl: bool = False,
        if_absent: bool = False,
        if_present: bool = False,
        if_version: str | None = None,
    ) -> bool:
        condition, version = condition_of(
            if_absent=if_absent, if_present=if_present, if_version=if_version
        )

        def holds(held: Entry[V] | None) -> bool:
            if held is None:
                return condition in ("always", "absent")
            return condition != "absent" and (
                version is None or version == self._store.version(check_plain_key(key))
            )

        return self._put_if(key, value, ttl, tags, holds, expire_at=expire_at, keep_ttl=keep_ttl)

    async def compare_and_set(
        self,
        key: Key,
        expected: V,
        value: V,
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        keep_ttl: bool = False,
    ) -> bool:
        """Store `value` only if the key holds `expected`. Arbitrary objects are compared by `==`."""
        from cache.features.entries.operations import is_same_value

        wanted = self._as_read(expected)

        def holds(held: Entry[V] | None) -> bool:
            _check_plain(held)
            try:
                return held is not None and is_same_value(held[0], wanted)
            except CodecError:
                return held is not None and bool(held[0] == wanted)

        return self._put_if(key, value, ttl, tags, holds, keep_ttl=keep_ttl)

    async def get_and_set(
        self,
        key: Key,
        value: V,
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        keep_ttl: bool = False,
    ) -> V | None:
        """Store `value` and return the previous value, or None if the key was absent."""
        with self._lock:
            held = self._store.peek(check_plain_key(key), self._now())
            _check_plain(held)
            self._put_if(key, value, ttl, tags, lambda _: True, keep_ttl=keep_ttl)
            return None if held is None else self._out(held)

    def _put_if(
        self,
        key: Key,
        value: V,
        ttl: Ttl,
        tags: Iterable[str],
        holds: Callable[[Entry[V] | None], bool],
        *,
        expire_at: float | datetime | None = None,
        keep_ttl: bool = False,
    ) -> bool:
        with self._lock:
            now = self._now()
            checked_tags = check_tags(tags)
            key = check_plain_key(key)
            expires_at, held = self._expires_at(ttl, now), self._store.peek(key, now)
            if expire_at is not None or keep_ttl:
                left = seconds_until(expire_at, self._clock.wall(), ttl=ttl, keep_ttl=keep_ttl)
                if left is not None:
                    expires_at = now + left
                elif held is not None:
                    expires_at = held[1]
            if not holds(held):
                if self._is_strict:  # A cluster rejects the value before it looks at the key.
                    self._copy_in(key, value)
                return False
            self._put(key, value, expires_at, now, checked_tags)
            return True

    async def execute(self, key: Key, function: str, *arguments: Any) -> Any:  # Any: its own types
        """Run an entry processor atomically on a key, and return its result."""
        from cache.backends.local.entry import LocalEntry

        process, store = self._processors().named(function), self._store
        with self._lock:
            now, key = self._now(), check_plain_key(key)
            found = store.peek(key, now)
            _check_plain(found)
            held = found and (found[0], found[1], store.tags(key), store.version(key))
            copy = self.copy_value if self.copies_values else private_copy
            entry = LocalEntry(key, held, now, partial(self._expires_at, now=now), copy)
            result = self._as_read(process(entry, *map(self._as_read, arguments)))
            if (change := entry.take()) is None:
                return result
            if change.value is None:
                self._delete(key)
            elif change.is_touch:
                store.touch(key, expires_at=change.expiry, now=now)
                self._schedule_sweep(now)
            else:
                self._put(key, change.value[0], change.expiry, now, change.tags)
            return result

    async def delete(self, key: Key) -> bool:
        """Remove `key`; return whether it was present."""
        return self._delete(key) is not None

    @overload
    async def pop(self, key: Key) -> V | None: ...
    @overload
    async def pop(self, key: Key, default: D) -> V | D: ...
    async def pop(self, key: Key, default: object = None) -> object:
        """Remove `key` and return its value, or `default`."""
        with self._lock:
            if self._home is not None:
                _check_plain(self._store.peek(check_plain_key(key), self._now()))
            entry = self._delete(key)
        return default if entry is None else entry[0]

    def _delete(self, key: Key) -> Entry[V] | None:
        with self._lock:
            now = self._now()
            key = check_plain_key(key)
            self.flights.outdate(key)
            return self._store.delete(key, now)

    async def touch(self, key: Key, ttl: Ttl = DEFAULT) -> bool:
        """Give `key` a new time to live; return whether it is present."""
        with self._lock:
            now = self._now()
            expires_at = self._expires_at(ttl, now)
            is_present = self._store.touch(check_plain_key(key), expires_at=expires_at, now=now)
            self._schedule_sweep(now)
            return is_present

    async def persist(self, key: Key) -> bool:
        """Remove the time to live of `key`; return whether it is present. `max_idle` still applies."""
        return await self.touch(key, None)

    async def incr(  # Any: an `int` for integers, and otherwise a `float`
        self, key: Key, delta: Any = 1, *, initial: Any = 0, ttl: Ttl = DEFAULT
    ) -> Any:
        """Add `delta` to a number and return the sum. An absent key starts at `initial`."""
        if type(delta) is not int or type(initial) is not int:
            delta, initial = check_numbers(delta, initial)
        with self._lock:
            now = self._now()
            key = check_plain_key(key)
            fresh_expires_at = self._expires_at(ttl, now)
            entry = self._store.peek(key, now)
            _check_plain(entry)
            if entry is None and initial is None:
                raise KeyError(key)
            total = add(initial if entry is None else entry[0], delta, initial)
            expires_at = fresh_expires_at if entry is None else entry[1]
            # In a cache of counters, V includes int.
            self._put(key, cast(V, total), expires_at, now, self._store.tags(key))
            return total

    async def _count_hit(self, key: Key, *, limit: int, window: float, cost: int) -> Verdict:
        """Judge and record a hit of a rate limit. Like a key's owner, it uses no serializer and no jitter."""
        with self._lock:
            now = self._now()
            entry = self._store.get(key, now)
            _check_plain(entry)
            stored = () if entry is None else cast(Hits, entry[0])  # The limiter's keys hold hits.
            verdict, hits = slide(stored, now, limit=limit, window=window, cost=cost)
            if hits:
                self._store.put(key, cast(V, hits), expires_at=now + window, now=now, tags=())
                self._schedule_sweep(now)
            return verdict

    async def get_or_set(
        self,
        key: Key,
        factory: Factory[V],
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        min_ttl: float = 0.0,
    ) -> V:
        """Return the value of `key`. If it is absent, call `factory` and store the result."""
        key, checked = check_plain_key(key), check_tags(tags) if tags else ()
        seconds = self._ttl if isinstance(ttl, Default) else parse_ttl(ttl)
        read = partial(self._usable, key, min_ttl, is_counted(factory))
        keep, is_refresh = partial(self._keep, key, seconds, checked, min_ttl), min_ttl == math.inf
        if driving_loop() is None:
            run = partial(run_factory, factory)
            found = self.flights.run_blocking(
                key, run, keep, checked, read, needs_new_load=is_refresh
            )
            value = found.value
        elif (entry := read()) is not None:
            value = entry.value
        else:
            value = await self.flights.run(key, factory, keep, checked, needs_new_load=is_refresh)
        return self.copy_value(value) if self.copies_values else value

    def _usable(self, key: Key, min_ttl: float, counts: bool) -> CacheEntry[V] | None:
        """Return the stored object of `key` if it has `min_ttl` seconds left. None has `math.inf`."""
        with self._lock:
            now, store = self._now(), self._store
            if min_ttl > 0 and not math.inf > min_ttl <= (store.ends_at(key, now) or now) - now:
                return None
            if (entry := store.get(key, now) if counts else store.peek(key, now)) is None:
                return None
            _check_plain(entry)
            return CacheEntry(entry[0], entry[1] - now)

    def _keep(
        self,
        key: Key,
        ttl: Ttl,
        tags: tuple[str, ...],
        min_ttl: float,
        loaded: Loaded[V],
        flight: Flight[V],
    ) -> None:
        """Store a loaded value. One that is too large is only returned, unless `min_ttl` demands more."""
        tags = loaded._tags_with(tags)
        if loaded.store and flight.may_keep(tags) and not self._closed:
            now = self._now()  # The load took a while.
            ttl = ttl if isinstance(loaded.ttl, Default) else loaded.ttl
            try:
                self._put(key, loaded.value, self._expires_at(ttl, now), now, tags)
            except TooLargeError as error:
                self._unusable.count_unstorable(error)
                if min_ttl == math.inf:
                    raise

    async def _reserve(self, key: Key, tags: tuple[str, ...]) -> object:
        with self._lock:
            return self.flights.reserve(check_plain_key(key), tags)

    async def _store_reserved(
        self, key: Key, reservation: Any, value: V, ttl: Ttl, tags: tuple[str, ...]
    ) -> bool:
        with self._lock:
            return reservation.may_keep(tags) and await self.set(key, value, ttl=ttl, tags=tags)

    # -- collections -------------------------------------------------------------------------

    async def _site(self, key: Key, ttl: Ttl) -> Site:
        from cache.features.collections.handles import Site
        from cache.values.encoder import ValueCodec

        backend, codec = self._private_store().backend, ValueCodec(self._serializer, "local")
        seconds = None if isinstance(ttl, Default) else parse_ttl(ttl) or math.inf
        at = backend.locate("local", encode_key(key))
        return Site(at, seconds, self._run_at_site, backend, codec.encode, codec.decode)

    async def _run_at_site(self, operation: Operation[D]) -> D:
        with self._lock:
            now, home = self._now(), self._home or self._make_home()
            result = operation.apply(cast(Any, home), now)  # Any: it needs only a `Home`.
            home.free()
            self._schedule_sweep(now)
            return result

    def _make_home(self) -> LocalHome:
        from cache.backends.local.collections import LocalHome

        # Only a cache with collections pays for keeping them from the fast path of reads.
        if not isinstance(self._lookup, partial):
            self._lookup = partial(_plain_entry, self._lookup)
        backend = self._private_store().backend
        self._home = LocalHome(self._store, backend, self._ttl, self.flights.outdate)
        return self._home

    # -- many keys ---------------------------------------------------------------------------

    async def get_many(self, keys: Iterable[K]) -> dict[K, V]:
        """Return the values of those `keys` that are present."""
        missing: Any = object()  # Any: stands in for a V
        found: dict[K, V] = {}
        for key in check_keys(keys):
            try:
                if (value := self.get_nowait(key, missing)) is not missing:
                    found[key] = value
            except WrongTypeError:
                continue  # It holds a collection.
        return found

    async def set_many(
        self, items: Mapping[K, V], *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> None:
        """Store all `items`, or none of them if a key, a size or the time to live is invalid."""
        with self._lock:
            now = self._now()
            plain = [(check_plain_key(key), value) for key, value in items.items()]
            seconds = self._ttl if isinstance(ttl, Default) else parse_ttl(ttl)
            checked_tags = check_tags(tags)
            if self._is_strict:  # A cluster stores nothing if it rejects one value.
                plain = [(key, self._copy_in(key, value)) for key, value in plain]
            for key, value in plain:
                self._store.check_size(key, value)
            for key, value in plain:
                self._put(key, value, self._store.expires_at(seconds, now), now, checked_tags)

    async def delete_many(self, keys: Iterable[K]) -> int:
        """Remove `keys`; return how many were present."""
        return sum([self._delete(key) is not None for key in check_keys(keys)])

    # -- the whole cache ---------------------------------------------------------------------

    async def scan(self, prefix: str = "", *, match: str | None = None) -> AsyncIterator[Key]:
        """Yield the keys with `prefix` that were present at the start of the scan and still are."""
        is_wanted = key_filter(prefix, match)
        with self._lock:
            self._now()
            keys = self._store.snapshot()
        for key in filter(is_wanted, keys):
            if await self.exists(key):
                yield key

    async def items(
        self, prefix: str = "", *, match: str | None = None
    ) -> AsyncIterator[tuple[Key, V]]:
        """Yield the keys of `scan`, each with its value. Does not count as a use of the keys."""
        async for key in self.scan(prefix, match=match):
            try:
                value = await self._peek_again(key, ABSENT)
            except WrongTypeError:
                continue  # It holds a collection.
            if value is not ABSENT:
                yield key, cast(V, value)

    def events(self, **options: Any) -> EntryEvents:  # Any: see `Cache.events`
        """Return a stream of changes to entries. The values in events are shared like those of `get`."""
        from cache.backends.local.changes import ChangeLog, LocalEvents

        with self._lock:
            log = self._store.changes = self._store.changes or ChangeLog()

        def copy(value: V) -> V | None:
            return (
                None
                if type(value) is Held
                else self.copy_value(value)
                if self.copies_values
                else value
            )

        return LocalEvents(log, self._lock, self._now, copy, **options)

    async def size(self) -> int:
        """Return the number of keys that have not expired."""
        with self._lock:
            self._store.purge(self._now())
            return len(self._store.entries)

    async def clear(self, *, delete_rows: bool = False) -> int:
        """Remove every key that is present now; return how many."""
        with self._lock:
            now = self._now()
            self.flights.outdate_all()
            return self._store.clear(now)

    async def invalidate_tags(self, *tags: str) -> int:
        """Remove every key that has one of `tags`; return how many."""
        with self._lock:
            now = self._now()
            checked_tags = check_tags(tags)
            self.flights.invalidate(checked_tags)
            keys = [key for tag in checked_tags for key in self._store.tagged(tag)]
            return sum([self._store.delete(key, now, "invalidated") is not None for key in keys])

    def _as_read(self, value: object) -> object:
        return self.copy_value(cast(V, value)) if self._is_strict else value  # Any value fits.

    def _needs_types(self) -> bool:
        return self._is_strict and self._serializer is None

    def _allows_local_keys(self) -> bool:
        return not self._is_strict

    def _shortest_lifetime(self, ttl: float) -> float:
        return self._store.shortest_lifetime(ttl)

    def stats(self) -> CacheStats:
        """Return the operation counts since the cache was created, and its current size."""
        store = self._store
        return CacheStats(
            hits=store.hits + self._fast_hits,
            misses=store.misses,
            sets=store.sets,
            deletes=store.deletes,
            evictions=store.evictions,
            expired=store.expired,
            entries=len(store.entries),
            bytes=store.size_bytes,
            unstorable=self._unusable.unstorable,
        )

    async def close(self) -> None:
        """Cancel loads, and discard entries, locks and topics. Idempotent."""
        with self._lock:
            if not self._closed:
                self._store.clear(self._monotonic())
            self._closed, self._home = True, None
            if self._timer is not None and self._timer_loop in (None, running_loop()):
                self._timer.cancel()
            self._timer = None
        await super().close()


def _plain_entry(lookup: Callable[[Key], Entry[V] | None], key: Key) -> Entry[V] | None:
    entry = lookup(key)
    return None if entry is None or type(entry[0]) is Held else entry


def _check_plain(entry: Entry[V] | None) -> None:
    if entry is not None and isinstance(value := entry[0], Held):
        require_plain(value.head)


def _deep_copy(value: V) -> V:
    try:
        return deepcopy(value)
    except TypeError as error:
        raise CodecError(
            f"the value cannot be copied ({error}); convert it, or open the cache without copy=true"
        ) from error


def _round_trip(serializer: Serializer | None) -> Callable[[Any], Any]:  # Any: of every type
    """Return a function that encodes and decodes a value."""
    from cache.values.encoder import ValueCodec

    codec = ValueCodec(serializer, "local")

    def copy(value: object) -> object:
        encoded = codec.encode(value)
        check_value(encoded, STRICT_VALUE_BYTES_MAX)
        return codec.decode(encoded)

    return copy


def _sweep(reference: weakref.ref[LocalCache[Any]]) -> None:  # Any: values are not looked at
    cache = reference()
    if cache is not None:
        cache._on_timer()


def _check_bounds(max_entries: int | None, max_bytes: int | None) -> None:
    if max_entries is None and max_bytes is None:
        raise ConfigError("max_entries: one of max_entries and max_bytes is needed")
    if max_entries is not None and max_entries < 1:
        raise ConfigError(f"max_entries={max_entries!r}: must be 1 or more, or None")
    if max_bytes is not None and max_bytes < 1:
        raise ConfigError(f"max_bytes={max_bytes!r}: must be 1 or more, or None")


def _check_ttl(name: str, ttl: Ttl) -> float | None:
    if isinstance(ttl, Default):
        return None
    try:
        return parse_ttl(ttl)
    except ValueError as error:
        raise ConfigError(f"{name}: {error}") from error
