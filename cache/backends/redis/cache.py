"""`RedisCache`: a cache on Redis or Valkey, opened by `cache.open("redis://…")`.

Plain reads use the server's own commands. Every write is one script, which also revokes a running load of the
key and updates its tag records. See `scripts.py` for the records, `layout.py` for their names, and `loads.py`
for `get_or_set`.
"""

from __future__ import annotations

import asyncio
import math
import secrets
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, TypeVar, Unpack, cast, overload

import msgpack

from cache.api import CacheEntry, CacheStats, Conditions, ConnectedCache, key_filter
from cache.backends.redis.batches import Batch, batches_of
from cache.backends.redis.info import ServerInfo, parse_info, total
from cache.backends.redis.layout import (
    LEASE,
    REGISTER,
    Layout,
    Values,
    milliseconds,
    name_of,
    seconds_left,
)
from cache.backends.redis.loads import LEASE_MS, STORED, TOKEN_BYTES, Attempt, share_load
from cache.backends.redis.owners import Table
from cache.backends.redis.routing import Call
from cache.backends.redis.scripts import (
    DELETE,
    DISCARD_LOADS,
    DROP,
    END_LOAD,
    ENTRY,
    INCREMENT,
    INVALIDATE,
    POP,
    READ,
    RESERVE,
    STORE,
    TOUCH,
    Script,
)
from cache.backends.redis.server import Command, Word
from cache.backends.redis.sessions import Session, Sessions
from cache.backends.redis.target import Target
from cache.errors import (
    CacheError,
    ClosedError,
    ConfigError,
    RejectedError,
    UnavailableError,
    WrongTypeError,
)
from cache.features.failures import raise_failed
from cache.features.loads.cached_factory import is_counted, limit_of
from cache.features.loads.flights import Factory, check_factory
from cache.values.codec import TAGGED
from cache.values.durations import DEFAULT, Default, parse_ttl
from cache.values.entries import ABSENT, UNKNOWN
from cache.values.keys import INT64_MAX, INT64_MIN, K, Key, Ttl, check_keys, check_tags, has_prefix
from cache.values.serializers import Serializer
from cache.values.unusable import LoadResult, Unusable

V = TypeVar("V")
D = TypeVar("D")

SCAN_COUNT: Final = 1000
"""Keys that a server examines for one page of a scan."""
TAG_NAMES_MAX: Final = 500
"""Keys of a tag that are removed in one step."""


class RedisCache(ConnectedCache[V]):
    """A cache on Redis (6.2 or later) or Valkey, shared by all processes that use the same prefix.

    It connects on the first call. Any thread and event loop may use it, and a forked child connects anew.

    Guarantees:
        Consistency: the operations on a key run in sequence on its primary, and every process sees all
            acknowledged writes. A failover may lose acknowledged writes and invalidations, because Redis
            replicates asynchronously.
        An ack means: the write is in the memory of the key's primary.
        Under partition: the servers decide. A caller that cannot reach the primary gets `UnavailableError`.
        Tags: invalidation is complete, and covers loads in all processes. On a server that may evict, a
            script reads tagged values and checks that their tag records still list them.
        Clocks: only the server's clock is used.
        Loss is reported by: nothing. Evicted or lost keys are absent.
        Tested by: tests/integration/contract, tests/integration/redis_backend/test_redis.py,
            tests/integration/redis_backend/test_redis_failover.py.

    Values may be the types in `docs/caching.md`, or anything that the serializer accepts. Integers are
    always stored as digits, so that the server can increment them.

    Args:
        target: the servers.
        prefix: the cache's name on the server. It must not begin with another cache's prefix and a colon.
        ttl: default time to live.
        serializer: converts values to bytes, see `Node.map`.
    """

    copies_values = True
    """Whether each read returns a new object."""

    def __init__(
        self,
        target: Target,
        *,
        prefix: str = "cache",
        ttl: Ttl = None,
        serializer: Serializer | None = None,
    ) -> None:
        self.target = target
        self.name = prefix
        self._values = Values(serializer, prefix)
        self._unusable = Unusable(prefix)
        self._ttl = _default_ttl(ttl)
        self._layout = Layout(prefix, is_spread=target.is_cluster)
        self._sessions = Sessions(target, self._layout.slots)
        self._runs_in_any_thread = target.own_trust is None  # Only the async client takes it.
        self._is_begun = self._closed = False
        self._hits = self._misses = self._sets = self._deletes = 0
        self._first: ServerInfo | None = None
        self._last = ServerInfo()
        self._entries = 0  # The last result of `size`.

    def __repr__(self) -> str:
        state = "closed" if self._closed else "open" if self._is_begun else "not open"
        return f"<{type(self).__name__} {self.name!r} at {self.target} {state}>"

    # -- opening and closing ---------------------------------------------------------------------

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """None, because the cache belongs to no event loop."""
        return None

    async def open(self) -> None:
        """Connect now instead of on the first call.

        Raises:
            UnavailableError, ConfigError: the server is unreachable, or rejects the connection.
            ClosedError: the cache is closed.
        """
        if self._first is None:  # Another caller may be about to fail.
            self._is_begun = False
        await self._begun()

    def _reopen(self) -> None:
        self._closed = False

    def _here(self) -> Session:
        if self._closed:
            raise ClosedError(f"{self!r}: enter it again with `async with`, or open a new cache")
        return self._sessions.here()

    async def _begun(self) -> Session:
        """Return the caller's session. The first call learns whether the servers evict."""
        session = self._here()
        if not self._is_begun:
            self._is_begun = True  # Until then, other calls assume that they do.
            try:
                await self._refresh_info(session)
            except BaseException:
                self._is_begun = False
                raise
        return session

    async def close(self) -> None:
        """Cancel loads and close the connections. The data stays on the server. Idempotent."""
        self._closed, self._is_begun = True, False
        await self._sessions.close()

    # -- the server ------------------------------------------------------------------------------

    async def _refresh_info(self, session: Session) -> None:
        """Fetch the statistics of the primaries. In a cluster, one that responds is enough."""
        buckets = _one_bucket_each(await session.router.fresh_owners())
        calls: list[Call] = [(each, ("INFO",)) for each in buckets]
        outcomes = await session.router.outcomes(calls, is_read=True)
        infos = []
        for outcome in outcomes:
            if isinstance(outcome, bytes):
                infos.append(parse_info(outcome.decode(errors="replace")))
            elif isinstance(outcome, ConfigError) and "ACL" in str(outcome):
                infos.append(ServerInfo())  # It assumes that the server evicts.
            elif isinstance(outcome, CacheError) and not isinstance(outcome, RejectedError):
                raise outcome
        if not infos and isinstance(outcomes[0], CacheError):
            raise outcomes[0]
        # A slot migration may lose records, which has the same effect as eviction.
        info = total(infos)
        self._last = replace(info, may_evict=info.may_evict or self.target.is_cluster)
        self._first = self._first or self._last

    def _outdate(self, *keys: Key) -> None:
        for flights in self._sessions.flights():
            for key in keys:
                flights.outdate(key)

    def _place(self, key: Key) -> tuple[int, bytes, bytes]:
        """Return the bucket of a key, the bucket's prefix, and the key's full name on the server."""
        bucket, name = self._layout.locate(key)
        base = self._layout.bases[bucket]
        return bucket, base, base + name

    async def _run(self, key: Key, script: Script, *arguments: Word) -> Any:  # Any: as `Reply`
        """Run a script on a key and its lease."""
        session = await self._begun()
        bucket, base, data = self._place(key)
        lease = base + LEASE + data[len(base) :]
        command = ("EVALSHA", script.digest, 2, data, lease, base, *arguments)
        return await session.router.one(bucket, command)

    def _ttl_word(self, ttl: Ttl) -> Word:
        left = milliseconds(ttl, self._ttl)
        return "" if left is None else left

    # -- one key, read ---------------------------------------------------------------------------

    async def _get(self, key: Key) -> bytes | None:
        session = await self._begun()
        bucket, base, data = self._place(key)
        raw: bytes | None = await session.router.one(bucket, ("GET", data), is_read=True)
        if raw is not None and raw[:1] == TAGGED and self._last.may_evict:
            command = ("EVALSHA", READ.digest, 1, data, base)
            raw = (await session.router.one(bucket, command, is_read=True))[0]
        return raw

    @overload
    async def get(self, key: Key) -> V | None: ...
    @overload
    async def get(self, key: Key, default: D) -> V | D: ...
    async def get(self, key: Key, default: object = None) -> object:
        """Return the value of `key`, or `default`. A stored None is a value: see `exists`."""
        value = self._unusable.read(self._values.decode, await self._get(key))
        if value is ABSENT:
            self._misses += 1
            return default
        self._hits += 1
        return value

    _get_elsewhere = get

    def read_here(self, key: Key, missing: object) -> object:
        """Return `UNKNOWN`, because every read needs the server."""
        return UNKNOWN

    async def _peek_again(self, key: Key, default: object) -> object:
        return self._unusable.read(self._values.decode, await self._get(key), default)

    async def _entry(self, key: Key, *, with_value: bool) -> tuple[bytes, float] | None:
        session = await self._begun()
        bucket, base, data = self._place(key)
        command = ("EVALSHA", ENTRY.digest, 1, data, base, int(with_value))
        found = await session.router.one(bucket, command, is_read=True)
        return None if found is None else (found[0], seconds_left(found[1]))

    async def get_entry(self, key: Key) -> CacheEntry[V] | None:
        """Return the value of `key` with the seconds it has left, None if it is absent."""
        found = await self._entry(key, with_value=True)
        if found is None or (value := self._unusable.read(self._values.decode, found[0])) is ABSENT:
            self._misses += 1
            return None
        self._hits += 1
        return CacheEntry(value, found[1])

    async def exists(self, key: Key) -> bool:
        """Return whether `key` is present (also when its value is None)."""
        return await self._entry(key, with_value=False) is not None

    async def ttl(self, key: Key) -> float | None:
        """Return the seconds `key` has left, `math.inf` if it does not expire, None if absent."""
        found = await self._entry(key, with_value=False)
        return None if found is None else found[1]

    # -- one key, write --------------------------------------------------------------------------

    async def _store(
        self, key: Key, value: V, ttl: Ttl, tags: Iterable[str], condition: str
    ) -> bool:
        checked_tags = check_tags(tags) if tags else ()
        encoded = self._values.encode(value, checked_tags, key=key)
        left = self._ttl_word(ttl)
        if not condition:
            self._outdate(key)
        packed = msgpack.packb(checked_tags) if checked_tags else b""
        stored = await self._run(key, STORE, condition, left, packed, encoded)
        if stored and condition:
            self._outdate(key)
        self._sets += stored
        return bool(stored)

    async def set(
        self,
        key: Key,
        value: V,
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        **conditions: Unpack[Conditions],
    ) -> bool:
        """Store `value` and return True. Replaces the previous value, time to live and tags."""
        for name, given in conditions.items():
            if given is not None and given is not False:
                raise self._lacks(f"set({name}=…)")
        return await self._store(key, value, ttl, tags, "")

    async def add(
        self, key: Key, value: V, *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> bool:
        """Store `value` only if `key` is absent; return whether it was."""
        return await self._store(key, value, ttl, tags, "NX")

    async def replace(
        self, key: Key, value: V, *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> bool:
        """Store `value` only if `key` is present; return whether it was."""
        return await self._store(key, value, ttl, tags, "XX")

    async def delete(self, key: Key) -> bool:
        """Remove `key`; return whether it was present."""
        self._outdate(key)
        removed: int = await self._run(key, DELETE)
        self._deletes += removed
        return bool(removed)

    async def _drop_cached(self, key: Key) -> None:
        # `delete` would revoke the lease of the calling load, and each waiting process would load again.
        removed: int = await self._run(key, DROP)
        self._deletes += removed

    @overload
    async def pop(self, key: Key) -> V | None: ...
    @overload
    async def pop(self, key: Key, default: D) -> V | D: ...
    async def pop(self, key: Key, default: object = None) -> object:
        """Remove `key` and return its value, or `default`."""
        self._outdate(key)
        raw = await self._run(key, POP)
        if raw is None:
            return default
        self._deletes += 1
        return self._unusable.read(self._values.decode, raw, default)

    async def touch(self, key: Key, ttl: Ttl = DEFAULT) -> bool:
        """Give `key` a new time to live; return whether it is present."""
        return bool(await self._run(key, TOUCH, self._ttl_word(ttl)))

    async def persist(self, key: Key) -> bool:
        """Remove the time to live of `key`; return whether it is present."""
        return bool(await self._run(key, TOUCH, ""))

    async def incr(  # Any: `Cache.incr` also takes floats, which this method rejects
        self, key: Key, delta: Any = 1, *, initial: Any = 0, ttl: Ttl = DEFAULT
    ) -> Any:
        """Add `delta` to an integer and return the sum. An absent key starts at `initial`.

        `ttl` applies only if this call creates the key.

        Raises:
            KeyError: the key is absent and `initial` is None. Nothing was stored.
            WrongTypeError: the value is not an integer, or the sum does not fit in 64 bits.
        """
        for name, number in (("delta", delta), ("initial", 0 if initial is None else initial)):
            if isinstance(number, bool) or not isinstance(number, int):
                raise WrongTypeError(f"{name}={number!r}: incr needs whole numbers")
            if not INT64_MIN <= number <= INT64_MAX:
                raise WrongTypeError(f"{name}={number}: incr would leave 64 bits; nothing changed")
        left = self._ttl_word(ttl)
        total = await self._run(key, INCREMENT, delta, "" if initial is None else initial, left)
        if total is None:
            raise KeyError(key)
        self._outdate(key)
        self._sets += 1
        return int(total)

    # -- loads -----------------------------------------------------------------------------------

    async def get_or_set(
        self,
        key: Key,
        factory: Factory[V],
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        min_ttl: float = 0.0,
    ) -> V:
        """Return the value of `key`. If it is absent, call `factory` and store the result.

        One caller across all processes runs `factory`, under a lease on the server. If its process dies,
        another caller takes over within 10 seconds. Callers in other processes get the value within 0.2
        seconds. They get an error as the same exception if they know its class and it holds plain data, or
        else as `LoaderError`.

        Raises:
            RejectedError, IndeterminateError: the server does not respond, and `factory` did not run. With an
                infinite `min_ttl`, storing its value may have failed instead.
            CodecError: the value works only once, or `min_ttl` is infinite and the value cannot be stored.
        """
        check_factory(factory)
        # `cached` has just read the key.
        raw = await self._get_together(key) if min_ttl <= 0 and is_counted(factory) else None
        if (value := self._unusable.read(self._values.decode, raw)) is not ABSENT:
            self._hits += 1
            return cast(V, value)
        checked_tags, session = check_tags(tags), self._here()
        seconds = self._ttl if isinstance(ttl, Default) else parse_ttl(ttl)

        async def load() -> LoadResult:
            await limit_of(factory)(self._begun())
            place, needed_ttl = self._place(key), min_ttl
            with Attempt(
                session, key=key, factory=factory, ttl=seconds, tags=checked_tags, place=place
            ) as attempt:
                while (raw := await attempt.acquire(needed_ttl)) is not None:
                    if (value := self._unusable.read(self._values.decode, raw)) is not ABSENT:
                        self._hits += is_counted(factory)
                        return LoadResult(
                            value, raw, min_ttl=min_ttl, is_unstored=attempt.is_unstored
                        )
                    needed_ttl = math.inf
                self._misses += is_counted(factory)
                result = await attempt.load(self._values, self._unusable)
                self._sets += attempt.is_stored
                return result

        result = await share_load(session, key, load, tags=checked_tags, min_ttl=min_ttl)
        return cast(V, result.take(self._values.decode, min_ttl))

    async def _reserve(self, key: Key, tags: tuple[str, ...]) -> object:
        return await self._run(key, RESERVE, secrets.token_hex(TOKEN_BYTES), LEASE_MS, *tags)

    async def _store_reserved(
        self, key: Key, reservation: Any, value: V, ttl: Ttl, tags: tuple[str, ...]
    ) -> bool:
        raw, packed = (
            self._values.encode(value, tags, key=key),
            msgpack.packb(tags) if tags else b"",
        )
        is_stored = await self._run(
            key, END_LOAD, reservation, STORED, self._ttl_word(ttl), packed, raw
        )
        self._outdate(key)
        self._sets += is_stored
        return bool(is_stored)

    async def _get_together(self, key: Key) -> bytes | None:
        """Read once for the tasks that call at the same time, so that they go on to join one load."""
        session = self._here()
        if session.loop is None:
            return await self._get(key)
        self._place(key)  # It raises for a key that cannot be hashed or stored.

        async def read() -> bytes | None:
            session.reads.detach_current(key)  # A later caller needs a later read.
            return await self._get(key)

        return await session.reads.run(key, read)

    def _as_read(self, value: object) -> object:
        return self._values.decode(self._values.encode(value))

    # -- many keys -------------------------------------------------------------------------------

    async def get_many(self, keys: Iterable[K]) -> dict[K, V]:
        """Return the values of those `keys` that are present. Sends one command per bucket and 256 keys."""
        distinct = list(dict.fromkeys(check_keys(keys)))
        session = await self._begun()
        raws: list[bytes | None] = [None] * len(distinct)
        for batches in batches_of(self._layout, distinct):
            calls: list[Call] = [(batch.bucket, ("MGET", *batch.names)) for batch in batches]
            for batch, reply in zip(
                batches, await session.router.many(calls, is_read=True), strict=True
            ):
                for index, raw in zip(batch.indexes, reply, strict=True):
                    raws[index] = raw
        if self._last.may_evict:
            await self._verify(session, distinct, raws)
        found = self._unusable.read_items(self._values.decode, zip(distinct, raws, strict=True))
        self._hits += len(found)
        self._misses += len(distinct) - len(found)
        return found

    async def _verify(
        self, session: Session, keys: Sequence[Key], raws: list[bytes | None]
    ) -> None:
        """Reread the tagged values with a script, because the server may have evicted their tag records."""
        tagged = [index for index, raw in enumerate(raws) if raw and raw[:1] == TAGGED]
        for batches in batches_of(self._layout, [keys[index] for index in tagged]):
            calls: list[Call] = [
                (each.bucket, ("EVALSHA", READ.digest, len(each.names), *each.names, each.base))
                for each in batches
            ]
            for batch, reply in zip(
                batches, await session.router.many(calls, is_read=True), strict=True
            ):
                for index, raw in zip(batch.indexes, reply, strict=True):
                    raws[tagged[index]] = raw

    async def set_many(
        self, items: Mapping[K, V], *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> None:
        """Store all `items`, batched by server.

        Raises:
            BatchError: some keys failed; the error lists them.
        """
        checked_tags, left = check_tags(tags), self._ttl_word(ttl)
        packed = msgpack.packb(checked_tags) if checked_tags else b""
        keys = list(items)
        encoded = [
            self._values.encode(value, checked_tags, key=key) for key, value in items.items()
        ]
        session = await self._begun()
        parts = batches_of(self._layout, keys, [len(each) for each in encoded])
        self._outdate(*keys)
        self._sets += await self._write(
            session,
            keys,
            parts,
            lambda each: each.run(STORE, "", left, packed, *[encoded[i] for i in each.indexes]),
        )

    async def delete_many(self, keys: Iterable[K]) -> int:
        """Remove `keys`; return how many were present.

        Raises:
            BatchError: some keys failed; the error lists them.
        """
        distinct = list(dict.fromkeys(check_keys(keys)))
        session = await self._begun()
        parts = batches_of(self._layout, distinct)
        self._outdate(*distinct)
        removed = await self._write(session, distinct, parts, lambda each: each.run(DELETE))
        self._deletes += removed
        return removed

    async def _write(
        self,
        session: Session,
        keys: Sequence[Key],
        parts: Sequence[Sequence[Batch]],
        command_of: Callable[[Batch], Command],
    ) -> int:
        """Run rounds of batches and return the sum of the responses. Stops if a whole round fails."""
        done = 0
        failed: dict[Key, Exception] = {}
        for number, batches in enumerate(parts):
            calls = [(batch.bucket, command_of(batch)) for batch in batches]
            outcomes = await session.router.outcomes(calls)
            errors = [outcome for outcome in outcomes if isinstance(outcome, CacheError)]
            for batch, outcome in zip(batches, outcomes, strict=True):
                if isinstance(outcome, CacheError):
                    failed |= dict.fromkeys((keys[index] for index in batch.indexes), outcome)
                else:
                    done += outcome
            if len(errors) == len(batches):
                rest = [
                    keys[i] for part in parts[number + 1 :] for each in part for i in each.indexes
                ]
                failed |= dict.fromkeys(rest, UnavailableError(f"not tried, after {errors[0]}"))
                break
        raise_failed(list(failed.items()), len(keys), "keys")
        return done

    # -- the whole cache -------------------------------------------------------------------------

    async def _pages(self, prefix: str) -> AsyncIterator[list[Key]]:
        """Yield the keys that begin with `prefix`, each once, a page at a time."""
        session = await self._begun()
        # A key of another type is another program's.
        filters = ("MATCH", self._layout.pattern(prefix), "COUNT", SCAN_COUNT, "TYPE", "string")
        seen: set[Key] = set()  # SCAN may return a key twice.
        owners, scanned = await session.router.fresh_owners(), None
        while owners != scanned:  # A cursor means nothing to a server that has taken over.
            for bucket in _one_bucket_each(owners):
                cursor = None
                while cursor != b"0":
                    command = ("SCAN", cursor or 0, *filters)
                    cursor, names = await session.router.one(bucket, command, is_read=True)
                    found = (self._layout.key_of(name) for name in names)
                    page = [key for key in found if key is not None and has_prefix(key, prefix)]
                    fresh = [key for key in dict.fromkeys(page) if key not in seen]
                    seen.update(fresh)
                    if fresh:
                        yield fresh
            owners, scanned = session.router.owners.table or owners, owners

    async def scan(self, prefix: str = "", *, match: str | None = None) -> AsyncIterator[Key]:
        """Yield each key that begins with `prefix` once, in no particular order.

        Keys that are added, removed or migrated to another server during the scan may be missed. The servers
        examine all their keys, and this process keeps the yielded keys in memory until the scan ends.
        """
        is_wanted = key_filter("", match)
        async for page in self._pages(prefix):
            for key in filter(is_wanted, page):
                yield key

    async def size(self) -> int:
        """Return the number of keys, using a scan. Also refreshes the server figures in `stats`."""
        self._entries = sum([len(page) async for page in self._pages("")])
        await self._refresh_info(self._here())
        return self._entries

    async def clear(self, *, delete_rows: bool = False) -> int:
        """Remove every key that is present now; return how many. Other prefixes are not touched."""
        return await self._clear_prefix("")

    async def _clear_prefix(self, prefix: str) -> int:
        session = await self._begun()
        for flights in self._sessions.flights():
            flights.outdate_all(prefix)
        starts = (name_of(prefix), name_of(prefix.encode()))
        calls: list[Call] = [
            (bucket, ("EVALSHA", DISCARD_LOADS.digest, 1, base + REGISTER, base, *starts))
            for bucket, base in enumerate(self._layout.bases)
        ]
        await session.router.many(calls)
        return sum([await self.delete_many(page) async for page in self._pages(prefix)])

    async def invalidate_tags(self, *tags: str) -> int:
        """Remove every key that has one of `tags`; return how many.

        The script is atomic in each bucket, so a concurrent load is either removed or not stored.
        """
        gone = check_tags(tags)
        session = await self._begun()
        for flights in self._sessions.flights():
            flights.invalidate(gone)
        removed, buckets = 0, list(range(len(self._layout.bases)))
        while buckets and gone:
            bases = [self._layout.bases[bucket] for bucket in buckets]
            calls: list[Call] = [
                (
                    bucket,
                    ("EVALSHA", INVALIDATE.digest, 1, base + REGISTER, base, TAG_NAMES_MAX, *gone),
                )
                for bucket, base in zip(buckets, bases, strict=True)
            ]
            replies = await session.router.many(calls)
            removed += sum(count for count, _ in replies)
            buckets = [each for each, (_, more) in zip(buckets, replies, strict=True) if more]
        self._deletes += removed
        return removed

    def _needs_types(self) -> bool:
        return self._values.is_plain

    def stats(self) -> CacheStats:
        """Return this object's operation counts, and the server figures from the last call of `size`.

        `entries` is the result of that call. Evictions and expiries (since this cache opened) and `bytes`
        cover the whole servers, because Redis does not count by prefix.
        """
        first = self._first or self._last
        return CacheStats(
            hits=self._hits,
            misses=self._misses,
            sets=self._sets,
            deletes=self._deletes,
            evictions=max(0, self._last.evicted - first.evicted),
            expired=max(0, self._last.expired - first.expired),
            unreadable=self._unusable.unreadable,
            unstorable=self._unusable.unstorable,
            entries=self._entries,
            bytes=self._last.data_bytes,
        )


def _one_bucket_each(owners: Table) -> list[int]:
    """Return a bucket of each primary, as the address of a command without a key."""
    return list({owner: bucket for bucket, owner in enumerate(owners)}.values())


def _default_ttl(ttl: Ttl) -> float | None:
    if isinstance(ttl, Default):
        return None
    try:
        return parse_ttl(ttl)
    except ValueError as error:
        raise ConfigError(f"ttl: {error}") from error
