"""The operations of `DistributedMap` on one key."""

from __future__ import annotations

import math
from collections.abc import Coroutine, Iterable, Sequence
from datetime import datetime
from typing import Any, TypeVar, cast, overload

from cache.cluster.hlc import made_at
from cache.cluster.loads.caller import OWNER_TIMEOUT_NAME, Loader, owner_deadline
from cache.cluster.maps.messages import (
    Found,
    GetEntry,
    Modification,
    Remaining,
    TimeToLive,
)
from cache.cluster.replication.owned_reads import OwnedReads
from cache.cluster.routing.access import MapAccess
from cache.cluster.routing.state import MapState
from cache.cluster.routing.updates import Updates, condition_of, format_version, if_equal
from cache.cluster.wire.messages import NEVER
from cache.cluster.wire.registry import Reply
from cache.codec import decode_value
from cache.durations import DEFAULT
from cache.entries import ABSENT
from cache.errors import UnknownProcessorError
from cache.flights import Factory
from cache.interface import CacheEntry
from cache.keys import Key, Ttl, check_tags, plain_text

V = TypeVar("V")
D = TypeVar("D")


class KeyOperations(OwnedReads[V]):
    """The methods of `DistributedMap` that read or write one key. Pipelines run the same methods."""

    def __init__(self, access: MapAccess, state: MapState) -> None:
        OwnedReads.__init__(self, access, state.counts, state.unusable.count_unreadable)
        self._unusable = state.unusable
        self._access = access
        self._flights = state.flights
        self._loader = Loader(access, state)
        self._updates = Updates(access)

    # -- one key, read -----------------------------------------------------------------------

    async def get_entry(self, key: Key) -> CacheEntry[V] | None:
        """Return the value of `key` with its time left, version, age and size, None if it is absent."""
        return await self._entry(key, loads=True)

    async def _peek(self, key: Key, default: object) -> object:
        if (value := self.read_here(key, ABSENT)) is not ABSENT:
            return value
        if (value := await self._peek_again(key, ABSENT)) is ABSENT:
            self._counts.misses += 1
            return default
        self._counts.hits += 1
        return value

    async def _peek_again(self, key: Key, default: object) -> object:
        access = self._access
        raw = await access.peek(key, owner_deadline(access))
        return self._unusable.read(access.decode, raw, default)

    def _peek_entry(self, key: Key) -> Coroutine[None, None, CacheEntry[V] | None]:
        return self._entry(key, loads=False)

    async def _entry(self, key: Key, *, loads: bool) -> CacheEntry[V] | None:
        encoded, partition = self._access.locate(key)
        reply: Reply | None = self._access.shared_entry(partition, encoded)
        if reply is None:
            request = GetEntry(self._access.name, partition, encoded, loads)
            if loads:
                reply = await self._access.requests.call_owner(partition, request)
            else:
                reply = await self._access.router.call_owner(
                    partition,
                    request,
                    owner_deadline(self._access),
                    timeout_name=OWNER_TIMEOUT_NAME,
                )
        assert isinstance(reply, Found)
        value = self._unusable.read(self._access.decode, reply.value)
        if reply.value is None or value is ABSENT:
            self._counts.misses += 1
            return None
        self._counts.hits += 1
        return CacheEntry(
            value,
            math.inf if reply.ttl == NEVER else reply.ttl,
            format_version(reply.hlc, reply.origin),
            max(0.0, self._access.router.site.clock.wall() - made_at(reply.hlc, reply.origin)),
            len(reply.value),
        )

    async def exists(self, key: Key) -> bool:
        """Return whether `key` is present (also when its value is None)."""
        return await self._access.read(key) is not None

    async def ttl(self, key: Key) -> float | None:
        """Return the seconds `key` has left, `math.inf` if it does not expire, None if absent."""
        encoded, partition = self._access.locate(key)
        request = TimeToLive(self._access.name, partition, encoded)
        reply = await self._access.requests.call_owner(partition, request)
        assert isinstance(reply, Remaining)
        if not reply.exists:
            return None
        return math.inf if reply.ttl == NEVER else reply.ttl

    # -- one key, write ----------------------------------------------------------------------

    async def set(
        self,
        key: Key,
        value: V,
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        expire_at: float | datetime | None = None,
        keep_ttl: bool = False,
        if_absent: bool = False,
        if_present: bool = False,
        if_version: str | None = None,
    ) -> bool:
        """Store `value`, replacing the previous value, time to live and tags.

        Args:
            key: the key to write.
            value: the value to store.
            ttl: the time to live.
            tags: labels for `invalidate_tags`.
            expire_at: the expiry time, instead of `ttl`: a Unix timestamp or a `datetime` with a time zone.
                A time in the past removes the key. A delay of the write also delays the expiry.
            keep_ttl: keep the key's current time to live.
            if_absent: store only if the key is absent.
            if_present: store only if the key is present.
            if_version: store only if the entry still has this `version`, from `get_entry`.

        Returns:
            Whether the condition held; always True without one.
        """
        raw = (
            self._access.encode(value, check_tags(tags), key=key)
            if tags
            else self._access.encode(value, key=key)
        )
        if self._flights.loading:
            self._flights.outdate(key)
        if keep_ttl or if_absent or if_present or if_version is not None:
            condition = condition_of(
                if_absent=if_absent, if_present=if_present, if_version=if_version
            )
            seconds = self._updates.lifetime(ttl, expire_at, keep_ttl=keep_ttl)
            stored = await self._updates.set(key, raw, condition, seconds, keep_ttl=keep_ttl)
            self._counts.sets += stored
            return stored
        access = self._access
        encoded, partition = access.locate(key)
        seconds = access.default_ttl if ttl is DEFAULT else access.seconds(ttl)
        if expire_at is not None:
            seconds = self._updates.lifetime(ttl, expire_at, keep_ttl=False)
        await access.requests.set(access.name, partition, encoded, raw, seconds)
        self._counts.sets += 1
        return True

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
        """Store `value` only if the key holds `expected`; return whether it did.

        Values are compared as they are stored, types included: 1 is neither 1.0 nor True.
        """
        raw = self._access.encode(value, check_tags(tags), key=key)
        condition = if_equal(self._access.encode(expected, key=key))
        seconds = self._updates.lifetime(ttl, None, keep_ttl=keep_ttl)
        self._flights.outdate(key)
        stored = await self._updates.set(key, raw, condition, seconds, keep_ttl=keep_ttl)
        self._counts.sets += stored
        return stored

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
        raw = self._access.encode(value, check_tags(tags), key=key)
        seconds = self._updates.lifetime(ttl, None, keep_ttl=keep_ttl)
        self._flights.outdate(key)
        before = await self._updates.exchange(key, raw, seconds, keep_ttl=keep_ttl)
        self._counts.sets += 1
        return cast("V | None", self._unusable.read(self._access.decode, before, None))

    async def execute(self, key: Key, function: str, *arguments: Any) -> Any:
        """Run an entry processor on the member that owns `key`; return its result.

        Register `function` on every member with `Node.register_processor`. It receives a `MutableEntry` and
        the arguments, and runs atomically. A retry after a failover takes effect once, and returns the result
        of the first run. If the function raises, nothing changes. The caller gets the same exception if its
        class is known and it holds plain data, and `ProcessorError` otherwise.

        Raises:
            UnknownProcessorError: the function is not registered on the owner.
            CodecError: the arguments or the result cannot be encoded.
        """
        # Any: MessagePack values.
        if not isinstance(function, str):  # The owner would close the connection for all calls.
            raise UnknownProcessorError(
                f"processor {function!r}: pass the name that it is registered by"
            )
        function = plain_text(function)
        self._flights.outdate(key)
        return await self._updates.execute(key, function, arguments, self._access.seconds(DEFAULT))

    async def _execute_together(self, keys: Sequence[Key], function: str, *arguments: Any) -> Any:
        """Run an entry processor atomically on distinct keys of one partition; see `Execute.others`."""
        # Any: MessagePack values.
        for key in keys:
            self._flights.outdate(key)
        seconds = self._access.default_ttl
        return await self._updates.execute(keys[0], function, arguments, seconds, keys[1:])

    async def add(
        self, key: Key, value: V, *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> bool:
        """Store `value` only if `key` is absent; return whether it was."""
        raw = self._access.encode(value, check_tags(tags), key=key)
        stored = await self._access.modify(Modification.ADD, key, raw, ttl) is not None
        if stored:
            self._flights.outdate(key)
        self._counts.sets += stored
        return stored

    async def replace(
        self, key: Key, value: V, *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> bool:
        """Store `value` only if `key` is present; return whether it was."""
        raw = self._access.encode(value, check_tags(tags), key=key)
        stored = await self._access.modify(Modification.REPLACE, key, raw, ttl) is not None
        if stored:
            self._flights.outdate(key)
        self._counts.sets += stored
        return stored

    async def delete(self, key: Key) -> bool:
        """Remove `key`; return whether it was present."""
        self._flights.outdate(key)
        removed = await self._access.modify(Modification.DELETE, key) is not None
        self._counts.deletes += removed
        return removed

    async def _drop_cached(self, key: Key) -> None:
        if self._access.is_loaded and await self.ttl(key) is None:
            return  # `touch` would query the store for an absent key.
        # An expiry never reaches the store, and the shortest time to live is over at once.
        await self.touch(key, math.ulp(0.0))

    async def _invalidate_cached(self, key: Key) -> bool:
        self._flights.outdate(key)
        removed = await self._access.modify(Modification.INVALIDATE, key) is not None
        self._counts.deletes += removed
        return removed

    @overload
    async def pop(self, key: Key) -> V | None: ...
    @overload
    async def pop(self, key: Key, default: D) -> V | D: ...
    async def pop(self, key: Key, default: object = None) -> object:
        """Remove `key` and return its value, or `default`."""
        self._flights.outdate(key)
        raw = await self._access.modify(Modification.POP, key)
        if raw is None:
            return default
        self._counts.deletes += 1
        return self._unusable.read(self._access.decode, raw, default)

    async def touch(self, key: Key, ttl: Ttl = DEFAULT) -> bool:
        """Give `key` a new time to live; return whether it is present."""
        return await self._access.modify(Modification.TOUCH, key, b"", ttl) is not None

    async def persist(self, key: Key) -> bool:
        """Remove the time to live of `key`; return whether the key is present."""
        return await self._access.modify(Modification.PERSIST, key) is not None

    @overload
    async def incr(
        self, key: Key, delta: int = 1, *, initial: int | None = 0, ttl: Ttl = DEFAULT
    ) -> int: ...
    @overload
    async def incr(
        self, key: Key, delta: float, *, initial: float | None = 0, ttl: Ttl = DEFAULT
    ) -> float: ...
    async def incr(
        self, key: Key, delta: float = 1, *, initial: float | None = 0, ttl: Ttl = DEFAULT
    ) -> float:
        """Add `delta` to a number and return the sum. An absent key starts at `initial`.

        An `int` delta requires an integer and returns an `int`. A `float` delta accepts any number and
        returns a `float`. `ttl` applies only to a new key. A retry after a failover takes effect once.

        Raises:
            KeyError: the key is absent and `initial` is None. Nothing was stored.
            WrongTypeError: the key holds another type, or the sum would overflow 64 bits.
            NoQuorumError: a late host's dump may have the latest sum. If `ttl` is at most
                2 minutes, the counter restarts instead, unless the map writes to a store.
        """
        if not (isinstance(delta, int) and (initial is None or isinstance(initial, int))):
            self._flights.outdate(key)
            total = await self._updates.add_float(key, delta, initial, self._access.seconds(ttl))
            if total is None:
                raise KeyError(key)
            self._counts.sets += 1
            return total
        start = b"" if initial is None else self._access.encode(initial, key=key)
        raw = await self._access.modify(Modification.INCREMENT, key, start, ttl, number=int(delta))
        if raw is None:
            raise KeyError(key)
        if self._flights.loading:
            self._flights.outdate(key)
        self._counts.sets += 1
        return cast(int, decode_value(raw))  # The owner stores only integers here.

    @overload
    async def decr(
        self, key: Key, delta: int = 1, *, initial: int | None = 0, ttl: Ttl = DEFAULT
    ) -> int: ...
    @overload
    async def decr(
        self, key: Key, delta: float, *, initial: float | None = 0, ttl: Ttl = DEFAULT
    ) -> float: ...
    async def decr(
        self, key: Key, delta: float = 1, *, initial: float | None = 0, ttl: Ttl = DEFAULT
    ) -> float:
        """Subtract `delta` from a number and return the result; see `incr`."""
        return await self.incr(key, -delta, initial=initial, ttl=ttl)

    async def get_or_set(
        self,
        key: Key,
        factory: Factory[V],
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        min_ttl: float = 0.0,
    ) -> V:
        """Return the value of `key`. If it is absent, call `factory`, then store and return the result.

        Only one caller in the cluster runs `factory`, under a lease from the key's owner. If that caller's
        member dies, another caller takes over. If the owner changes during a load, `factory` may run again,
        because the new owner stores only loads under its own lease. If the owner does not respond for 2
        seconds, `factory` runs without a lease, and its value is returned but not stored. If `factory`
        raises, callers on other members get the same exception if its class is known and it holds plain
        data, else `LoaderError`.

        Raises:
            RejectedError: the call was rejected, for example by `member_quorum`; `factory` did not run.
            RejectedError, IndeterminateError: `min_ttl` is infinite, and storing the value failed.
            CodecError: the value works only once, or `min_ttl` is infinite and the value cannot be stored.
        """
        made = await self._loader.get_or_set(
            key, factory, self._access.seconds(ttl), check_tags(tags), float(min_ttl)
        )
        return cast(V, made)
