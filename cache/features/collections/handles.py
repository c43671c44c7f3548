"""The handles of collections: `Hash`, `List`, `Set` and `SortedSet`.

Fields and members are `str`, `bytes` or `int`, like keys. Hashes and lists hold the values of their map.
"""

from __future__ import annotations

import math
import operator
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from functools import partial
from numbers import Real
from typing import Any, ClassVar, Final, NamedTuple, Protocol

from msgspec.structs import replace

from cache.errors import ConfigError, require
from cache.features.backend import Backend
from cache.features.collections import operations as ops
from cache.features.collections.names import decode_name, encode_name
from cache.features.drivers import is_blocking
from cache.features.entries.numbers import check_numbers
from cache.features.entries.reads import read_entry
from cache.features.views import View
from cache.store.addresses import At
from cache.store.items import Item, Kind, Scores
from cache.store.operation import Operation, R
from cache.values.codec import check_key, decode_value
from cache.values.durations import Wait, seconds_of
from cache.values.keys import INT64_MAX, INT64_MIN, K, Key, Ttl, check_keys, pairs_of

# Any: in this module, the map's values.

NAME_BYTES_MAX: Final = 64 << 10

RESTARTS_MAX: Final = 3

LOOK_SECONDS: Final = 1.0
"""Seconds after which a waiting pop looks again, in case the store or the key's owner has changed."""


class CollectionRunner(Protocol):
    """Runs an operation on a collection."""

    def __call__(self, operation: Operation[R], /) -> Awaitable[R]: ...


class Site(NamedTuple):
    """The key of a collection in an open cache. A `ttl` of None stands for the map's own."""

    at: At
    ttl: float | None
    run: CollectionRunner
    backend: Backend
    encode: Callable[[object], bytes]
    decode: Callable[[bytes], Any]


def _site_of(view: View, key: Key, ttl: Ttl) -> Site:
    handle = view.handle
    backend, codec = handle.backend_for("collections"), handle.item_codec
    at, encode = backend.locate(*view.at(key)[:2]), partial(handle.encode, key, codec=codec)
    return Site(at, view.seconds(ttl), partial(_run, handle.backend), backend, encode, codec.decode)


async def _run(backend: Backend, operation: Operation[R]) -> R:
    result = await backend.run(operation)
    if not operation.writes and backend.rules(operation.at[0]).max_idle < math.inf:
        await read_entry(backend, operation.at)
    return result


class Collection:
    """Items under one key. An absent key is an empty collection, and each call is atomic.

    The cache's `delete`, `touch`, `ttl` and `exists` work on the whole. A call raises `WrongTypeError` if
    the key holds a value or another kind of collection.
    """

    _kind: ClassVar[Kind]

    def __init__(self, view: View, key: Key, ttl: Ttl, *, renew: bool) -> None:
        self.key = key
        self._view, self._ttl, self._renews = view, ttl, bool(renew)
        self._known: Site | None = None

    async def _site(self) -> Site:
        site = self._known = self._known or _site_of(self._view, self.key, self._ttl)
        if await (handle := self._view.handle).find_database() is not None:
            raise ConfigError(
                f"map {handle.name!r} has a database, which holds only values; keep collections in"
                " another map"
            )
        return site

    def __repr__(self) -> str:
        return f"<{self._kind} {self.key!r}>"

    async def size(self) -> int:
        """Return the number of items."""
        return await self._run(ops.CountItems, self._kind)

    async def scan(self) -> AsyncIterator[Any]:
        """Yield each item once, a page at a time: a value, a member, or a pair of a hash or a sorted set.

        Items that are added or removed during the scan may be missed. All others are yielded.
        """
        first: bytes | None = b""
        while first is not None:
            items, first = await self._page(first)
            for item in items:
                yield item

    async def _page(self, first: bytes) -> tuple[list[Any], bytes | None]:
        site = await self._site()
        items, rest = await site.run(ops.PageItems(site.at, self._kind, first))
        return [self._unpack(site, one) for one in items], rest

    def _unpack(self, site: Site, item: Item) -> Any:
        raise NotImplementedError

    async def _run(self, kind: Callable[..., Operation[R]], *fields: object) -> R:
        site = await self._site()
        return await site.run(kind(site.at, *fields))

    async def _add(self, kind: Callable[..., Operation[R]], *fields: object) -> R:
        site = await self._site()
        return await site.run(kind(site.at, site.ttl, self._renews, *fields))

    async def _slice(self, start: int, stop: int | None, *, reverse: bool = False) -> list[Any]:
        return await self._collect(list, list.extend, *_bounds(start, stop), bool(reverse))

    async def _collect(
        self, make: Callable[[], R], add: Callable[[R, Iterable[Any]], None], *fields: Any
    ) -> R:
        """Read the items of a `SliceItems` from one state of the collection, a page in each turn of the loop.

        A collection that keeps changing meanwhile is read in one step, which a host leaves to a thread.
        """
        site, restarts = await self._site(), 0
        step = first = ops.SliceItems(site.at, self._kind, *fields)
        found, version = make(), 0
        while True:
            run = await site.run(step)
            if step.taken and run.version != version:
                restarts += 1
                found, step = make(), replace(first, is_whole=restarts >= RESTARTS_MAX)
                continue
            if step.is_whole:
                run.items.reverse()
                while len(run.items) > ops.SLICE:  # Each page is freed in its own turn.
                    add(found, [self._unpack(site, run.items.pop()) for _ in range(ops.SLICE)])
                    await is_blocking()
                run.items.reverse()
            add(found, [self._unpack(site, one) for one in run.items])
            if run.is_last:
                return found
            version, last = run.version, run.items[-1]._replace(value=b"")
            step = replace(step, taken=step.taken + len(run.items), after=last)
            await is_blocking()

    async def _take(self, wait: Wait, pop: Callable[[Site], Awaitable[R | None]]) -> R | None:
        """Repeat a pop until it finds something, or `wait` has passed."""
        seconds = math.inf if wait == math.inf else seconds_of(wait, longest=math.inf)
        site = await self._site()
        backend = site.backend
        ends_at = backend.monotonic() + seconds
        while True:
            marks = backend.marks(site.at) if seconds else {}
            found = await pop(site)
            if found is not None or (left := ends_at - backend.monotonic()) <= 0:
                return found
            await backend.wait(marks, min(left, LOOK_SECONDS))


class Hash(Collection):
    """Values by field, under one key."""

    _kind = "hash"

    def _unpack(self, site: Site, item: Item) -> tuple[Key, Any]:
        return decode_name(item.name), site.decode(item.value)

    async def get(self, field: Key, default: Any = None) -> Any:
        """Return the value of a field, or `default`."""
        return next(iter((await self.get_many([field])).values()), default)

    async def get_many(self, fields: Iterable[K]) -> dict[K, Any]:
        """Return the values of those `fields` that are present."""
        site = await self._site()
        found = await site.run(ops.GetItems(site.at, "hash", _names(check_keys(fields))))
        pairs: list[Any] = [self._unpack(site, one) for one in found]
        return dict(pairs)

    async def get_all(self) -> dict[Key, Any]:
        """Return all fields with their values."""
        return await self._collect(dict, dict.update)

    async def exists(self, field: Key) -> bool:
        """Return whether a field is present."""
        return bool(await self._run(ops.GetItems, "hash", _names([field])))

    async def set(self, field: Key, value: Any) -> bool:
        """Store a field, and return whether it is new."""
        return bool(await self.set_many({field: value}))

    async def add(self, field: Key, value: Any) -> bool:
        """Store a field only if it is absent; return whether it was."""
        return bool(await self._put([(field, value)], if_absent=True))

    async def set_many(self, values: Mapping[K, Any]) -> int:
        """Store fields, and return how many are new."""
        return await self._put(pairs_of(values), if_absent=False)

    async def _put(self, values: Iterable[tuple[Key, Any]], *, if_absent: bool) -> int:
        encode = (await self._site()).encode
        fields = [(_name(field), encode(value)) for field, value in values]
        return await self._add(ops.PutFields, fields, if_absent)

    async def incr(self, field: Key, delta: Any = 1) -> Any:
        """Add `delta` to the number in a field, as `Cache.incr` does, and return the sum."""
        return await self._add(ops.IncrementField, _name(field), check_numbers(delta, 0)[0])

    async def delete(self, *fields: Key) -> int:
        """Remove fields, and return how many were present."""
        return await self._run(ops.DiscardItems, "hash", _names(fields))


class List(Collection):
    """A sequence of values under one key. Its ends are cheap, as those of a `deque`."""

    _kind = "list"

    def _unpack(self, site: Site, item: Item) -> Any:
        return site.decode(item.value)

    async def append(self, *values: Any, capacity: int | None = None) -> int:
        """Add values at the end, and return the new length.

        Raises:
            OverloadedError: the length would exceed `capacity`. Nothing was added.
        """
        return await self._push(values, capacity, left=False)

    async def appendleft(self, *values: Any, capacity: int | None = None) -> int:
        """Like `append`, at the start. The last of `values` becomes the first of the list."""
        return await self._push(values, capacity, left=True)

    async def _push(self, values: Iterable[Any], capacity: int | None, *, left: bool) -> int:
        encoded = list(map((await self._site()).encode, values))
        return await self._add(ops.PushValues, encoded, left, _count("capacity", capacity))

    async def pop(self, default: Any = None, *, wait: Wait = 0.0) -> Any:
        """Remove and return the last value. Return `default` if the list stays empty for `wait` seconds.

        Raises:
            CodecError: the value cannot be decoded. It stays in the list.
        """
        return await self._pop(default, wait, left=False)

    async def popleft(self, default: Any = None, *, wait: Wait = 0.0) -> Any:
        """Like `pop`, for the first value."""
        return await self._pop(default, wait, left=True)

    async def _pop(self, default: Any, wait: Wait, *, left: bool) -> Any:
        async def pop(site: Site) -> tuple[Any] | None:
            readable = None if site.decode is decode_value else b""
            while found := await site.run(ops.PopValue(site.at, left, readable)):
                readable, is_removed = found
                value = site.decode(readable)
                if is_removed:
                    return (value,)
            return None

        return (await self._take(wait, pop) or (default,))[0]

    async def get(self, index: int, default: Any = None) -> Any:
        """Return the value at an index, or `default`. A negative one counts from the end."""
        return next(iter(await self.range(index, index + 1 or None)), default)

    async def set(self, index: int, value: Any) -> bool:
        """Replace the value at an index, and return whether there was one."""
        return await self._add(ops.SetValue, _index(index), (await self._site()).encode(value))

    async def range(self, start: int = 0, stop: int | None = None) -> list[Any]:
        """Return what `values[start:stop]` would."""
        return await self._slice(start, stop)

    async def trim(self, start: int, stop: int | None = None) -> int:
        """Keep only `values[start:stop]`, and return how many values were removed."""
        return await self._run(ops.TrimValues, *_bounds(start, stop))

    async def remove(self, value: Any, count: int = 0) -> int:
        """Remove the first `count` values with the encoding of `value`, the last `-count`, or with 0 all.

        Returns:
            How many were removed.
        """
        return await self._run(ops.RemoveValue, (await self._site()).encode(value), _index(count))


class Set(Collection):
    """Distinct members under one key."""

    _kind = "set"

    def _unpack(self, site: Site, item: Item) -> Key:
        return decode_name(item.name)

    async def add(self, *members: Key) -> int:
        """Add members, and return how many are new."""
        return await self._add(ops.AddMembers, _names(members))

    async def remove(self, *members: Key) -> int:
        """Remove members, and return how many were present."""
        return await self._run(ops.DiscardItems, "set", _names(members))

    async def contains(self, member: Key) -> bool:
        """Return whether a member is present."""
        return bool(await self._run(ops.GetItems, "set", _names([member])))

    async def members(self) -> set[Key]:
        """Return all members."""
        return await self._collect(set, set.update)

    async def pop(self) -> Key | None:
        """Remove and return a random member, or None."""
        name = await self._run(ops.PopMember, (await self._site()).backend.random.getrandbits(32))
        return None if name is None else decode_name(name)


class SortedSet(Collection):
    """Members in the order of their scores, under one key. A score is a float, and not NaN."""

    _kind = "sorted set"

    def _unpack(self, site: Site, item: Item) -> tuple[Key, float]:
        return _scored(item)

    async def add(self, member: Key, score: float) -> bool:
        """Add a member or change its score, and return whether it is new."""
        return bool(await self.add_many({member: score}))

    async def add_many(self, scores: Mapping[K, float]) -> int:
        """Like `add`, for many members. Return how many are new."""
        given = [(_name(member), _score(score)) for member, score in pairs_of(scores)]
        return await self._add(ops.PutScores, given)

    async def incr(self, member: Key, delta: float = 1.0) -> float:
        """Add `delta` to a member's score, and return the sum. An absent member starts at 0."""
        return await self._add(ops.IncrementScore, _name(member), _score(delta))

    async def remove(self, *members: Key) -> int:
        """Remove members, and return how many were present."""
        return await self._run(ops.DiscardItems, "sorted set", _names(members))

    async def score(self, member: Key) -> float | None:
        """Return a member's score, or None if it is absent."""
        found = await self._run(ops.GetItems, "sorted set", _names([member]))
        return found[0].score if found else None

    async def rank(self, member: Key, *, reverse: bool = False) -> int | None:
        """Return a member's index in `range`, or None if it is absent."""
        return await self._run(ops.RankMember, _name(member), bool(reverse))

    async def range(
        self, start: int = 0, stop: int | None = None, *, reverse: bool = False
    ) -> list[tuple[Key, float]]:
        """Return a slice of the members, with their scores. With `reverse`, the highest has the index 0."""
        return await self._slice(start, stop, reverse=reverse)

    async def by_score(
        self,
        low: float = -math.inf,
        high: float = math.inf,
        *,
        reverse: bool = False,
        offset: int = 0,
        limit: int | None = None,
    ) -> list[tuple[Key, float]]:
        """Return the members with `low <= score <= high`, with their scores. It skips `offset` of them."""
        start, count = _count("offset", offset) or 0, _count("limit", limit)
        bounds = _bounds(start, None if count is None else start + count)
        return await self._collect(list, list.extend, *bounds, bool(reverse), _scores(low, high))

    async def count(self, low: float = -math.inf, high: float = math.inf) -> int:
        """Return how many members have `low <= score <= high`."""
        return await self._run(ops.CountByScore, _scores(low, high))

    async def remove_by_score(self, low: float, high: float) -> int:
        """Remove the members with `low <= score <= high`, and return how many."""
        return await self._run(ops.RemoveByScore, _scores(low, high))

    async def pop(self, *, highest: bool = False, wait: Wait = 0.0) -> tuple[Key, float] | None:
        """Remove and return the lowest member with its score, or None if none comes in `wait` seconds."""
        item = await self._take(wait, lambda site: site.run(ops.PopScored(site.at, bool(highest))))
        return None if item is None else _scored(item)


def _scored(item: Item) -> tuple[Key, float]:
    return decode_name(item.name), item.score or 0.0


def _name(key: Key) -> bytes:
    check_key(name := encode_name(key), NAME_BYTES_MAX)
    return name


def _names(keys: Iterable[Key]) -> list[bytes]:
    return list(map(_name, keys))


def _index(index: int) -> int:
    return max(INT64_MIN, min(operator.index(index), INT64_MAX))


def _bounds(start: int, stop: int | None) -> tuple[int, int | None]:
    return _index(start), None if stop is None else _index(stop)


def _count(name: str, count: int | None) -> int | None:
    require(count is None or _index(count) >= 0, name, count, "must be 0 or more")
    return None if count is None else _index(count)


def _score(score: object) -> float:
    number = float(score) if isinstance(score, Real) else math.nan
    require(not math.isnan(number), "score", score, "must be a number other than NaN")
    return number


def _scores(low: float, high: float) -> Scores:
    return _score(low), _score(high)
