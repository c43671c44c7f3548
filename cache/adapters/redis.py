"""`RedisCache`: a cache on one Redis or Valkey server or on a cluster, opened by `cache.open("redis://…")`.

Plain reads use the server's own commands. Every write is one script, which also revokes a running load of the
key and updates its tag records. See `scripts.py` for the records, `layout.py` for their names, and `loads.py`
for `get_or_set`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, TypeVar, Unpack, cast, overload

import msgpack

from cache.adapters.batches import Batch, batches_of
from cache.adapters.connection import Command, Server, Word
from cache.adapters.info import ServerInfo, parse_info, total
from cache.adapters.layout import (
    LEASE,
    REGISTER,
    Layout,
    Values,
    milliseconds,
    name_of,
    seconds_left,
)
from cache.adapters.loads import ServerAttempt
from cache.adapters.routing import Call, Router
from cache.adapters.scripts import (
    DELETE,
    DISCARD_LOADS,
    DROP,
    ENTRY,
    INCREMENT,
    INVALIDATE,
    POP,
    READ,
    STORE,
    TOUCH,
    Script,
)
from cache.adapters.state import LoopState, Target
from cache.cached_factory import is_counted, limit_of
from cache.cluster.transport.inherited import let_go
from cache.codec import TAGGED
from cache.durations import DEFAULT, Default, parse_ttl
from cache.entries import ABSENT
from cache.errors import (
    CacheError,
    ClosedError,
    ConfigError,
    UnavailableError,
    WrongLoopError,
    WrongTypeError,
)
from cache.features.failures import raise_failed
from cache.flights import Factory, check_factory
from cache.forks import watch
from cache.interface import CacheEntry, CacheStats, Conditions, ConnectedCache, key_filter
from cache.keys import INT64_MAX, INT64_MIN, K, Key, Ttl, check_keys, check_tags, has_prefix
from cache.load_attempts import share_load
from cache.serializers import Serializer
from cache.unusable_values import LoadResult, Unusable

V = TypeVar("V")
D = TypeVar("D")

SCAN_COUNT: Final = 1000
"""Keys that a server examines for one page of a scan."""
TAG_NAMES_MAX: Final = 500
"""Keys of a tag that are removed in one step."""


class RedisCache(ConnectedCache[V]):
    """A cache on Redis (6.2 or later) or Valkey, shared by all processes that use the same prefix.

    It connects on the first awaited call and is bound to that event loop. After the loop ends, or in a forked
    child, the next call reconnects. Calls from another thread's loop raise `WrongLoopError`.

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
        Tested by: tests/contract, tests/integration/servers/test_redis.py.

    Values may be the types in `docs/values.md`, or anything that the serializer accepts. Integers are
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
        self._state: LoopState | None = None
        self._closed = False
        # A forked child keeps the inherited state, because asyncio would report its destroyed tasks.
        self._parents: list[LoopState] = []
        self._hits = self._misses = self._sets = self._deletes = 0
        watch(self, RedisCache._in_child)
        self._layout = Layout(prefix, is_spread=target.is_cluster)
        self._first: ServerInfo | None = None
        self._last = ServerInfo()
        self._entries = 0  # The last result of `size`.

    def __repr__(self) -> str:
        state = "closed" if self._closed else "not open" if self.loop is None else "open"
        return f"<{type(self).__name__} {self.name!r} at {self.target} {state}>"

    # -- opening and closing ---------------------------------------------------------------------

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The cache's event loop, or None while the cache is not open."""
        return None if self._state is None or self._state.loop.is_closed() else self._state.loop

    async def open(self) -> None:
        """Connect now instead of on the first call.

        Raises:
            UnavailableError, ConfigError: the server is unreachable, or rejects the connection.
            ClosedError, WrongLoopError: the cache is closed, or runs on another loop.
        """
        state = self._here()
        try:
            await self._begun(state)
        except (CacheError, asyncio.CancelledError):
            # Nothing closes the cache after a failed `with`. The next call starts with a new state.
            if self._state is state and not state.is_begun and not state.waiter_count:
                self._state = None
                await state.close()
            raise

    def _reopen(self) -> None:
        if self.loop is None:
            self._closed = False

    async def _begun(self, state: LoopState) -> LoopState:
        if state.is_begun:
            return state
        state.waiter_count += 1
        try:
            async with state.beginning:
                if not state.is_begun:
                    await self._begin(state)
                    state.is_begun = True
        finally:
            state.waiter_count -= 1
        return state

    def _here(self) -> LoopState:
        """Return the cache's state on the running loop, creating it if necessary.

        Raises:
            ClosedError: the cache was closed.
            WrongLoopError: the cache runs on another loop.
        """
        state = self._state
        if state is not None and state.loop is asyncio._get_running_loop() and not self._closed:
            return state
        if self._closed:
            raise ClosedError(f"{self!r}: enter it again with `async with`, or open a new cache")
        if state is not None and not state.loop.is_closed():
            raise WrongLoopError(
                f"{self!r} runs on another event loop; use `cache.SyncCache` from threads, or one "
                "cache for each loop"
            )
        state = self._state = LoopState(f"cache.{self.name}", self._router)
        return state

    def _in_child(self) -> None:
        if self._state is not None:
            let_go(self._state.router.sockets())
            self._parents.append(self._state)
            self._state = None

    async def close(self) -> None:
        """Cancel loads and close the connections. The data stays on the server. Idempotent.

        Raises:
            WrongLoopError: the cache runs on another thread's loop.
        """
        state = self._state
        if state is not None and not state.loop.is_closed():
            if state.loop is not asyncio.get_running_loop():
                raise WrongLoopError(f"{self!r} runs on another event loop; close it there")
            self._closed = True
            await state.close()
            await asyncio.sleep(0)  # Let the transports close before the loop does.
        self._closed = True
        self._state = None

    # -- the server ------------------------------------------------------------------------------

    def _router(self) -> Router:
        target = self.target
        return Router(
            target.places,
            target.access,
            slots=self._layout.slots if target.is_cluster else None,
            timeout=target.operation_timeout,
        )

    async def _begin(self, state: LoopState) -> None:
        infos: list[ServerInfo] = []
        for server in await state.router.reachable():
            try:
                infos.append(await self._fetch_info(state, server))
            except UnavailableError:
                if not self.target.is_cluster:
                    raise  # In a cluster, the other servers are enough.
        self._adopt(infos)
        self._first = self._first or self._last

    async def _refresh_info(self, state: LoopState) -> None:
        """Refresh the statistics of all primaries."""
        self._adopt(
            [await self._fetch_info(state, each) for each in await state.router.primaries()]
        )

    async def _fetch_info(self, state: LoopState, server: Server) -> ServerInfo:
        try:
            info = await state.router.query(server, (("INFO", "stats"), ("INFO", "memory")))
        except ConfigError as error:
            if "NOPERM" not in str(error):
                raise
            return ServerInfo()  # The ACL forbids INFO, so assume that the server evicts.
        return parse_info(b"".join(info).decode())

    def _adopt(self, infos: Sequence[ServerInfo]) -> None:
        # A slot migration may lose records, which has the same effect as eviction.
        info = total(infos)
        self._last = replace(info, may_evict=info.may_evict or self.target.is_cluster)

    def _place(self, key: Key) -> tuple[int, bytes, bytes]:
        """Return the bucket of a key, the bucket's prefix, and the key's full name on the server."""
        bucket, name = self._layout.locate(key)
        base = self._layout.bases[bucket]
        return bucket, base, base + name

    async def _run(self, key: Key, script: Script, *arguments: Word) -> Any:  # Any: as `Reply`
        """Run a script on a key and its lease."""
        state = self._here()
        if not state.is_begun:
            await self._begun(state)
        bucket, base, data = self._place(key)
        lease = base + LEASE + data[len(base) :]
        command = ("EVALSHA", script.digest, 2, data, lease, base, *arguments)
        return await state.router.one(bucket, command)

    def _ttl_word(self, ttl: Ttl) -> Word:
        left = milliseconds(ttl, self._ttl)
        return "" if left is None else left

    # -- one key, read ---------------------------------------------------------------------------

    async def _get(self, key: Key) -> bytes | None:
        state = self._here()
        if not state.is_begun:
            await self._begun(state)
        bucket, base, data = self._place(key)
        raw: bytes | None = await state.router.one(bucket, ("GET", data), is_read=True)
        if raw is not None and raw[:1] == TAGGED and self._last.may_evict:
            command = ("EVALSHA", READ.digest, 1, data, base)
            raw = (await state.router.one(bucket, command, is_read=True))[0]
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

    async def _peek_again(self, key: Key, default: object) -> object:
        return self._unusable.read(self._values.decode, await self._get(key), default)

    async def _entry(self, key: Key, *, with_value: bool) -> tuple[bytes, float] | None:
        state = await self._begun(self._here())
        bucket, base, data = self._place(key)
        command = ("EVALSHA", ENTRY.digest, 1, data, base, int(with_value))
        found = await state.router.one(bucket, command, is_read=True)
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
        state = self._here()
        if not condition:
            state.flights.outdate(key)
        packed = msgpack.packb(checked_tags) if checked_tags else b""
        stored = await self._run(key, STORE, condition, left, packed, encoded)
        if stored and condition:
            state.flights.outdate(key)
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
        self._here().flights.outdate(key)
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
        self._here().flights.outdate(key)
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
        self._here().flights.outdate(key)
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
        raw = await self._get(key) if min_ttl <= 0 and is_counted(factory) else None
        if (value := self._unusable.read(self._values.decode, raw)) is not ABSENT:
            self._hits += 1
            return cast(V, value)
        checked_tags, state = check_tags(tags), self._here()
        seconds = self._ttl if isinstance(ttl, Default) else parse_ttl(ttl)

        async def load() -> LoadResult:
            await limit_of(factory)(self._begun(state))
            place, needed_ttl = self._place(key), min_ttl
            with ServerAttempt(
                state, key=key, factory=factory, ttl=seconds, tags=checked_tags, place=place
            ) as attempt:
                while (raw := await attempt.acquire(needed_ttl)) is not None:
                    if (value := self._unusable.read(self._values.decode, raw)) is not ABSENT:
                        self._hits += is_counted(factory)
                        return attempt.found(value, raw, min_ttl)
                    needed_ttl = math.inf
                self._misses += is_counted(factory)
                result = await attempt.load(self._values, self._unusable)
                self._sets += attempt.is_stored
                return result

        result = await share_load(state.flights, key, load, tags=checked_tags, min_ttl=min_ttl)
        return cast(V, result.take(self._values.decode, min_ttl))

    def _as_read(self, value: object) -> object:
        return self._values.decode(self._values.encode(value))

    # -- many keys -------------------------------------------------------------------------------

    async def get_many(self, keys: Iterable[K]) -> dict[K, V]:
        """Return the values of those `keys` that are present. Sends one command per bucket and 256 keys."""
        distinct = list(dict.fromkeys(check_keys(keys)))
        state = await self._begun(self._here())
        raws: list[bytes | None] = [None] * len(distinct)
        for batches in batches_of(self._layout, distinct):
            calls: list[Call] = [(batch.bucket, ("MGET", *batch.names)) for batch in batches]
            for batch, reply in zip(
                batches, await state.router.many(calls, is_read=True), strict=True
            ):
                for index, raw in zip(batch.indexes, reply, strict=True):
                    raws[index] = raw
        if self._last.may_evict:
            await self._verify(state, distinct, raws)
        found = self._unusable.read_items(self._values.decode, zip(distinct, raws, strict=True))
        self._hits += len(found)
        self._misses += len(distinct) - len(found)
        return found

    async def _verify(
        self, state: LoopState, keys: Sequence[Key], raws: list[bytes | None]
    ) -> None:
        """Reread the tagged values with a script, because the server may have evicted their tag records."""
        tagged = [index for index, raw in enumerate(raws) if raw and raw[:1] == TAGGED]
        for batches in batches_of(self._layout, [keys[index] for index in tagged]):
            calls: list[Call] = [
                (each.bucket, ("EVALSHA", READ.digest, len(each.names), *each.names, each.base))
                for each in batches
            ]
            for batch, reply in zip(
                batches, await state.router.many(calls, is_read=True), strict=True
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
        state = await self._begun(self._here())
        parts = batches_of(self._layout, keys, [len(each) for each in encoded])
        for key in keys:
            state.flights.outdate(key)
        self._sets += await self._write(
            state,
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
        state = await self._begun(self._here())
        parts = batches_of(self._layout, distinct)
        for key in distinct:
            state.flights.outdate(key)
        removed = await self._write(state, distinct, parts, lambda each: each.run(DELETE))
        self._deletes += removed
        return removed

    async def _write(
        self,
        state: LoopState,
        keys: Sequence[Key],
        parts: Sequence[Sequence[Batch]],
        command_of: Callable[[Batch], Command],
    ) -> int:
        """Run rounds of batches and return the sum of the responses. Stops if a whole round fails."""
        done = 0
        failed: dict[Key, Exception] = {}
        for number, batches in enumerate(parts):
            calls = [(batch.bucket, command_of(batch)) for batch in batches]
            outcomes = await state.router.outcomes(calls)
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
        state = await self._begun(self._here())
        pattern = self._layout.pattern(prefix)
        seen: set[Key] = set()  # SCAN may return a key twice.
        for server in await state.router.primaries():
            cursor = b"0"
            while True:
                command = ("SCAN", cursor, "MATCH", pattern, "COUNT", SCAN_COUNT)
                cursor, names = (await state.router.query(server, (command,)))[0]
                found = (self._layout.key_of(name) for name in names)
                page = [key for key in found if key is not None and has_prefix(key, prefix)]
                fresh = [key for key in dict.fromkeys(page) if key not in seen]
                seen.update(fresh)
                if fresh:
                    yield fresh
                if cursor == b"0":
                    break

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
        state = await self._begun(self._here())
        state.flights.outdate_all(prefix)
        starts = (name_of(prefix), name_of(prefix.encode()))
        calls: list[Call] = [
            (bucket, ("EVALSHA", DISCARD_LOADS.digest, 1, base + REGISTER, base, *starts))
            for bucket, base in enumerate(self._layout.bases)
        ]
        await state.router.many(calls)
        return sum([await self.delete_many(page) async for page in self._pages(prefix)])

    async def invalidate_tags(self, *tags: str) -> int:
        """Remove every key that has one of `tags`; return how many.

        The script is atomic in each bucket, so a concurrent load is either removed or not stored.
        """
        gone = check_tags(tags)
        state = await self._begun(self._here())
        state.flights.invalidate(gone)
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
            replies = await state.router.many(calls)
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


def _default_ttl(ttl: Ttl) -> float | None:
    if isinstance(ttl, Default):
        return None
    try:
        return parse_ttl(ttl)
    except ValueError as error:
        raise ConfigError(f"ttl: {error}") from error
