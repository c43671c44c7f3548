"""`Cache`: the methods of every cache, whichever backend runs their operations.

Keys are `str`, `bytes` or `int`. A stored None is a value. `ttl` is seconds, a `timedelta`, text such as
"1h30m", None for no expiry, or `DEFAULT` for the cache's default. A cache may evict any key at any time.
"""

from __future__ import annotations

import asyncio
import math
import sys
from collections.abc import AsyncIterator, Iterable, Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any, Generic, Literal, Never, Self, TypeVar, Unpack, overload

from cache.errors import ConfigError
from cache.features import all_keys
from cache.features.all_keys import BATCH
from cache.features.entries import reads
from cache.features.entries.numbers import check_numbers
from cache.features.entries.operations import Edits, Get, Increment, Put, Removals, Remove, Touch
from cache.features.entries.options import condition_of, misuse_of_set, seconds_until
from cache.features.entries.writes import edit_all, put_if
from cache.features.hints import hint_at
from cache.features.loads.factories import get_or_set
from cache.features.loads.results import Factory
from cache.features.loads.uncommitted import publish
from cache.features.opening import Opening
from cache.features.views import View
from cache.values.durations import DEFAULT, Wait
from cache.values.entries import UNKNOWN, CacheEntry, CacheStats, Processor, V
from cache.values.keys import INT64_MAX, K, Key, Ttl, check_keys, check_tags, pairs_of

if TYPE_CHECKING:
    from cache.cluster.client.client import ClusterClient
    from cache.cluster.config import ClusterConfig
    from cache.cluster.node import Node
    from cache.decorator import AsyncDecorator, CachedOptions
    from cache.features.collections.handles import Hash, List, Set, SortedSet
    from cache.features.events import EntryEvents, EventKind
    from cache.features.locks import Lock
    from cache.features.pipelines import Pipeline
    from cache.features.topics.plain import Topic, TopicCounts, TopicPattern
    from cache.features.topics.reliable import ReliableTopic

# ruff: noqa: PLC0415  (a feature is imported on its first use)

D = TypeVar("D")


@hint_at
class Cache(Generic[V]):
    """A map with keys of type `str | bytes | int`. `cache.open` and `Node.map` return one.

    Every read sees all acknowledged writes, and each call on one key is atomic. All calls may raise
    `RejectedError` (not applied), `IndeterminateError` (may have been applied) or `CodecError`. A backend
    that cannot do something raises `ConfigError`.

    `async with` opens it at once and closes it. Entering a closed cache opens it again.
    """

    def __init__(self, view: View, opening: Opening | None = None, *, owns: bool = True) -> None:
        self._view, self._handle = view, view.handle
        self._opening = opening or Opening()
        self._owns = owns
        """Whether closing it closes the opening."""
        self._read_here = view.reader(view.handle.value_reader(view.handle.codec))

    def __repr__(self) -> str:
        namespace = f"namespace {self._view.prefix!r} " * bool(self._view.prefix)
        return f"<Cache {namespace}{self._handle!r}{', closed' * self._opening.is_closed}>"

    # -- life --------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        if not self._owns:
            return self
        self._reopen()
        try:
            return await self.open()
        except asyncio.CancelledError:
            await self.close()  # A start outlives its callers, and `__aexit__` will not run.
            raise

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _reopen(self) -> None:
        if self._owns:
            self._opening.reopen()

    async def open(self) -> Self:
        """Connect or join now instead of at the first call, and return this cache. Idempotent.

        Raises:
            ClosedError: the cache was closed.
            ConfigError: the settings cannot be used here.
            UnavailableError, JoinRefusedError, OSError: see `Node.start`. The next call tries again.
        """
        await self._opening.start()
        return self

    async def close(self) -> None:
        """Cancel loads, flush queued writes, and release the cache's resources. Idempotent.

        Later calls raise `ClosedError`, until `async with` opens the cache again. Closing a namespace, or a
        map of `Node.map`, does nothing.
        """
        if self._owns:
            await self._opening.close()

    @property
    def name(self) -> str:
        """The name of the map."""
        return self._handle.name

    @property
    def config(self) -> ClusterConfig | None:
        """The settings with which `cluster://` or `client://` has opened it."""
        config: ClusterConfig | None = self._opening.config
        return config

    @property
    def node(self) -> Node:
        """The node behind a `cluster://` URL: further maps, the consistent structures, and its reports.

        Raises:
            ClosedError: the cache was closed, or its private member has not started.
            ConfigError: the cache was opened in another way.
        """
        node: Node = self._opening.node
        return node

    @property
    def client(self) -> ClusterClient:
        """The client behind a `client://` URL. It raises the errors of `node`."""
        client: ClusterClient = self._opening.client
        return client

    # -- one key, read -----------------------------------------------------------------------

    @overload
    async def get(self, key: Key, *, max_staleness: float | None = None) -> V | None: ...
    @overload
    async def get(self, key: Key, default: D, *, max_staleness: float | None = None) -> V | D: ...
    async def get(
        self, key: Key, default: object = None, *, max_staleness: float | None = None
    ) -> object:
        """Return the value of `key`, or `default`. A stored None is a value: see `exists`.

        Args:
            key: the key.
            default: the result if it is absent.
            max_staleness: seconds by which this read may lag behind the owner. It can only tighten the bound
                of a client's near cache, because no other read lags.
        """
        if max_staleness is not None:
            return await reads.get_within(self._view, key, default, max_staleness)
        value = self._read_here(key, default)
        return await reads.get_elsewhere(self._view, key, default) if value is UNKNOWN else value

    async def get_entry(self, key: Key) -> CacheEntry[V] | None:
        """Return the value of `key` with the seconds it has left, None if it is absent."""
        return reads.described(self._handle, *await reads.entry_or_row(self._view, key))

    async def exists(self, key: Key) -> bool:
        """Return whether `key` is present (also when its value is None)."""
        encoded = await reads.value_or_row(self._view, key)
        return encoded is not None and not self._handle.is_outdated(encoded)

    async def ttl(self, key: Key) -> float | None:
        """Return the seconds `key` has left, `math.inf` if it does not expire, None if absent.

        JSON has no infinity: replace it before you send it.
        """
        entry, now = await self._handle.backend.run(Get(self._view.at(key), is_use=False))
        return None if entry is None else entry.expiry - now

    # -- one key, write ----------------------------------------------------------------------

    async def set(
        self,
        /,
        key: Key,
        value: V,
        *misplaced: Never,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        expire_at: float | datetime | None = None,
        keep_ttl: bool = False,
        if_absent: bool = False,
        if_present: bool = False,
        if_version: str | None = None,
        **unknown: Never,
    ) -> bool:
        """Store `value`, replacing the previous value, time to live and tags.

        Args:
            key: the key to write.
            value: the value to store.
            ttl: the time to live.
            tags: labels for `invalidate_tags`.
            expire_at: the expiry time, instead of `ttl`: a Unix timestamp or a `datetime` with a time zone.
                A time in the past removes the key.
            keep_ttl: keep the key's current time to live.
            if_absent: store only if the key is absent.
            if_present: store only if the key is present.
            if_version: store only if the entry still has this `version`, from `get_entry`.
            *misplaced: refused, because options have names.
            **unknown: refused, with the option to write instead.

        Returns:
            Whether the condition held; always True without one.

        Raises:
            CodecError: the value cannot be stored, or is too large. Nothing has changed.
            ConfigError: two options contradict each other.
        """
        if misplaced or unknown:
            raise misuse_of_set(unknown)
        view, handle = self._view, self._handle
        seconds = view.seconds(ttl)
        if expire_at is not None or keep_ttl:
            left = seconds_until(expire_at, handle.backend.wall(), ttl=ttl, keep_ttl=keep_ttl)
            seconds = seconds if left is None else left
        if keep_ttl or if_absent or if_present or if_version is not None:
            asked = condition_of(if_absent=if_absent, if_present=if_present, if_version=if_version)
            return (await put_if(view, key, value, seconds, tags, *asked, keep_ttl=keep_ttl))[0]
        checked = check_tags(tags) if tags else ()
        if handle.set_here is not None:
            handle.set_here(view.outer(key), value, seconds, checked)
        else:
            await handle.edit(Put(view.at(key), handle.encode(key, value), seconds, checked))
            handle.sets += 1
        return True

    async def add(
        self, key: Key, value: V, *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> bool:
        """Store `value` only if `key` is absent; return whether it was."""
        return (await put_if(self._view, key, value, self._view.seconds(ttl), tags, "absent"))[0]

    async def replace(
        self, key: Key, value: V, *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> bool:
        """Store `value` only if `key` is present; return whether it was."""
        return (await put_if(self._view, key, value, self._view.seconds(ttl), tags, "present"))[0]

    async def delete(self, key: Key) -> bool:
        """Remove `key`; return whether it was present."""
        was_present = await self._handle.edit(Remove(self._view.at(key))) is not None
        self._handle.deletes += was_present
        return was_present

    @overload
    async def pop(self, key: Key) -> V | None: ...
    @overload
    async def pop(self, key: Key, default: D) -> V | D: ...
    async def pop(self, key: Key, default: object = None) -> object:
        """Remove `key` and return its value, or `default`."""
        encoded = await self._handle.edit(Remove(self._view.at(key), returns_value=True))
        self._handle.deletes += encoded is not None
        return self._handle.decoded(encoded, default)

    async def touch(self, key: Key, ttl: Ttl = DEFAULT) -> bool:
        """Give `key` a new time to live; return whether it is present."""
        run, touch = self._handle.backend.run, Touch(self._view.at(key), self._view.seconds(ttl))
        if await run(touch):
            return True
        return self._handle.loads_rows and await self.exists(key) and (await run(touch) or True)

    async def persist(self, key: Key) -> bool:
        """Remove the time to live of `key`; return whether it is present."""
        return await self.touch(key, None)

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
        returns a `float`. `ttl` applies only if this call creates the key.

        Raises:
            KeyError: the key is absent and `initial` is None. Nothing was stored.
            WrongTypeError: the key holds another type, or the sum does not fit in 64 bits.
        """
        if {type(delta), type(initial)} != {int} or abs(delta) + abs(initial or 0) > INT64_MAX:
            delta, initial = check_numbers(delta, initial)
        view = self._view
        if "django.db" in sys.modules:
            await publish(view, key)
        increment = Increment(view.at(key), delta, initial, view.seconds(ttl))
        total = await view.requests.ask(self._handle.edit(increment), is_write=True)
        if total is None:
            raise KeyError(key)
        self._handle.sets += 1
        return total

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
        """Subtract `delta` from a number and return the result. See `incr`."""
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
        """Return the value of `key`. If it is absent, call `factory` and store the result.

        Concurrent callers in all threads, loops and processes share one load. Another caller takes over if
        the loading process dies, and one more loads if a load takes over 30 seconds. If the key is written or
        one of its tags is invalidated during the load, the callers get the loaded value but it is not stored.
        Inside Django's `atomic`, the value is stored at the commit.

        An error reaches every waiting caller and is not stored. In another process it is the same exception
        if its class is known and it holds plain data, and otherwise `LoaderError`. A load that needs its own
        key, even through other loads, raises `CacheError`.

        A blocking caller runs `factory` in its own thread. An async load has its own task, which is cancelled
        only when all of its callers are. It can start after its caller was cancelled, so capture its values,
        as `partial` does. If it fails after that caller has left, another caller's factory runs.

        A cache that encodes values gives every caller the decoded value. It replaces a value that it cannot
        decode, and returns a value that it cannot store unchanged. `stats` counts both.

        Args:
            key: the key to look up.
            factory: a sync or async function that returns the value, or `Loaded` to control its storage.
            ttl: time to live of the loaded value.
            tags: tags of the loaded value, see `invalidate_tags`.
            min_ttl: a value with fewer seconds left counts as absent and is replaced. With `math.inf`, the
                result always comes from a load: one that begins after this call, which first waits for a
                running one. The call then raises if the cache fails to store that result. An absent key can
                stay absent without an error, if it is invalidated during the load or its lease expires.
        """
        value: V = await get_or_set(self._view, key, factory, ttl, tags, min_ttl)
        return value

    # -- many keys ---------------------------------------------------------------------------

    async def get_many(self, keys: Iterable[K]) -> dict[K, V]:
        """Return the values of those `keys` that are present."""
        view = self._view
        if not view.prefix:
            return await reads.get_many(self._handle, check_keys(keys), view.ttl)
        own = {view.outer(key): key for key in check_keys(keys)}
        found = await reads.get_many(self._handle, own, view.ttl)
        return {own[key]: value for key, value in found.items()}

    async def set_many(
        self, items: Mapping[K, V], *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> None:
        """Store all `items`, or none if one of them is invalid. Other callers may see some before the rest.

        Raises:
            RejectedError: no item was stored.
            BatchError: its `failed` names the keys that were not, or may not have been, stored.
        """
        view, encode = self._view, self._handle.encode
        seconds, checked = view.seconds(ttl), check_tags(tags)
        puts = [
            Put(view.at(key), encode(key, one), seconds, checked) for key, one in pairs_of(items)
        ]
        self._handle.sets += len(await edit_all(view, puts, Edits))

    async def delete_many(self, keys: Iterable[K]) -> int:
        """Remove `keys`; return how many were present."""
        removals = [Remove(at) for at in dict.fromkeys(map(self._view.at, check_keys(keys)))]
        count = sum(one is not None for one in await edit_all(self._view, removals, Removals))
        self._handle.deletes += count
        return count

    # -- the whole cache ---------------------------------------------------------------------

    async def scan(
        self, prefix: str = "", *, match: str | None = None, batch: int = BATCH
    ) -> AsyncIterator[Key]:
        """Yield each key that begins with `prefix` once, in no particular order.

        Keys that are added or removed during the scan may be missed. All others are yielded.

        Args:
            prefix: the start of `str` and `bytes` keys. Integer keys match only the empty prefix.
            match: a pattern like those of Redis's `SCAN` (`*`, `?`, `[a-c]`, `[^a]`, backslash to escape).
                Integer keys are matched by their digits.
            batch: keys to look at in one step, 1 to 10,000.
        """
        async for _, keys in all_keys.scan(self._view, prefix, match, batch):
            for key in keys:
                yield key

    async def size(self) -> int:
        """Return the number of keys, which is no snapshot at one instant. A namespace scans for it."""
        if self._view.prefix:
            return sum([len(page) async for page, _ in all_keys.scan(self._view, "", None, BATCH)])
        return await all_keys.size(self._handle)

    async def clear(self, *, delete_rows: bool = False) -> int:
        """Remove every key that is present now; return how many. Locks stay.

        Args:
            delete_rows: also delete these keys' rows from the map's database. By default the rows stay.
        """
        count = await self.delete_many([key async for key in self.scan()]) if delete_rows else 0
        return count + await all_keys.clear(self._handle, self._view.prefix)

    async def invalidate_tags(self, *tags: str) -> int:
        """Remove every key that has one of `tags`; return how many.

        Running loads of values with such a tag are not stored. All namespaces of a cache share its tags.
        """
        return await all_keys.invalidate(self._handle, tags)

    def stats(self) -> CacheStats:
        """Return the counts of this cache and its namespaces, and the size of the map on this host."""
        return self._handle.stats()

    def partition_of(self, key: Key) -> int:
        """Return the partition of a key, on several hosts."""
        return self._handle.partition_of(self._view.at(key))

    def owner_of(self, key: Key) -> str | None:
        """Return the id of the member that owns a key on several hosts, as far as this process knows."""
        return self._handle.owner_of(self._view.at(key))

    # -- further features --------------------------------------------------------------------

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
        seconds_until(None, 0.0, ttl=ttl, keep_ttl=keep_ttl)
        view, asked = self._view, self._handle.encode(key, expected)
        swap = put_if(view, key, value, view.seconds(ttl), tags, "equal", asked, keep_ttl=keep_ttl)
        return (await swap)[0]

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
        seconds_until(None, 0.0, ttl=ttl, keep_ttl=keep_ttl)
        view = self._view
        swap = put_if(view, key, value, view.seconds(ttl), tags, "exchange", keep_ttl=keep_ttl)
        earlier: V | None = self._handle.decoded((await swap)[1], None)
        return earlier

    def register_processor(self, name: str, function: Processor) -> None:
        """Let `execute` run `function`, which receives a `MutableEntry` and the arguments of `execute`.

        It must be fast, and must neither do I/O nor await. It runs again if another caller changes the entry
        meanwhile. On several hosts, register the same functions on every member.

        Raises:
            ConfigError: the name is invalid or belongs to another function, or the function is async.
        """
        self._handle.require("entry processors")
        self._handle.processors.register(name, function)

    async def execute(
        self, key: Key, function: str, *arguments: Any
    ) -> Any:  # Any: MessagePack values
        """Run an entry processor atomically on a key, and return its result. If it raises, nothing changes.

        Raises:
            UnknownProcessorError: the function is not registered.
            CodecError: the arguments or the result cannot be encoded.
        """
        from cache.features.processors import execute

        await publish(self._view, key)
        return await self._view.requests.wait(execute(self._view, key, function, arguments))

    def pipeline(self) -> Pipeline[V]:
        """Return a `Pipeline`. Use `async with users.pipeline() as batch:`, and read the results after it."""
        from cache.features.pending import CallQueue
        from cache.features.pipelines import Pipeline

        return Pipeline(CallQueue(self, self._view))

    def lock(self, key: Key, *, lease: Wait = 10.0, wait: Wait = 5.0, renew: bool = True) -> Lock:
        """Return the lock of `key`. `async with` acquires it and gives its fencing token.

        The lock is independent of the key's entry. `lease` and `wait` also take a `timedelta` or "30s".

        Args:
            key: the key to lock.
            lease: seconds after which the lock of a stalled holder is released, 0.1 to 86,400.
            wait: seconds to wait for the lock; 0 to fail at once if it is held.
            renew: renew the lease while the body of `async with` runs.

        Raises:
            ConfigError: `lease` or `wait` is invalid.
        """
        from cache.features.locks import Lock

        backend, name = self._handle.backend_for("locks"), f"lock of {key!r} in map {self.name!r}"
        at = backend.locate(*self._view.at(key)[:2])
        return Lock(backend, at, name, lease=lease, wait=wait, renew=renew)

    async def items(
        self, prefix: str = "", *, match: str | None = None, batch: int = BATCH
    ) -> AsyncIterator[tuple[Key, V]]:
        """Yield the keys of `scan`, each with its value."""
        async for page, keys in all_keys.scan(self._view, prefix, match, batch):
            inner = dict(zip(page, keys, strict=True))
            async for key, encoded in all_keys.values_of(self._handle, dict.fromkeys(page), batch):
                if (value := self._handle.decoded(encoded, UNKNOWN)) is not UNKNOWN:
                    yield inner[key], value

    async def add_index(self, path: str, *, name: str | None = None) -> None:
        """Index a field of the dictionaries in this cache for `find`. Adding it again changes nothing.

        Args:
            path: the field's name, with dots for nested dictionaries, as in "address.city".
            name: the keyword for `find`; by default the path with "_" for each dot.

        Raises:
            ConfigError: the path is invalid, the name belongs to another path, or there are 16 indexes.
        """
        from cache.features.queries.indexes import add_index

        await add_index(self._handle, path, name)

    async def remove_index(self, name: str) -> bool:
        """Remove an index; return whether it existed."""
        from cache.features.queries.indexes import remove_index

        return await remove_index(self._handle, name)

    async def indexes(self) -> Mapping[str, str]:
        """Return the path of each index, by name."""
        from cache.features.queries.indexes import indexes

        return await indexes(self._handle)

    async def find(
        self, *, limit: int | None = None, batch: int = BATCH, **conditions: Any
    ) -> AsyncIterator[tuple[Key, V]]:
        """Yield the key and value of each entry whose indexed fields meet all conditions.

        Types do not mix: 1 equals 1.0 but not True, and a range of numbers contains no text. A query sees
        every write that was acknowledged before it began, and yields each key once.

        Args:
            limit: the maximum number of entries.
            batch: entries to read in one step, 1 to 10,000.
            **conditions: for each index name, a value, or one of `Between`, `AtLeast`, `MoreThan`, `AtMost`
                and `LessThan`.

        Raises:
            ConfigError: a field has no index, or a value cannot be compared.
        """
        from cache.features.queries.indexes import find

        if limit is not None and limit < 0:
            raise ConfigError(f"limit={limit}: must be 0 or more")
        view, left = self._view, math.inf if limit is None else limit
        async for key, encoded in find(self._handle, conditions, batch, view.prefix):
            if left <= 0:
                return
            value = self._handle.decoded(encoded, UNKNOWN)
            if value is not UNKNOWN:
                left -= 1
                yield view.inner(key), value

    def events(
        self,
        *,
        kinds: Iterable[EventKind] | None = None,
        key: Key | None = None,
        prefix: str | None = None,
        include_value: bool = False,
        after: str | None = None,
    ) -> EntryEvents:
        """Return a stream of changes to entries. Use `async with users.events() as events`.

        Args:
            kinds: some of "created", "updated", "removed", "expired", "evicted", "invalidated"; None for all.
            key: report only this key.
            prefix: report only `str` and `bytes` keys with this prefix.
            include_value: include the values in the events.
            after: the `token` of an earlier stream to resume from; None to start now.

        Raises:
            ConfigError: a kind is unknown, both `key` and `prefix` are given, or `after` is not a token.
        """
        view = self._view
        if key is not None:
            key = view.outer(key)
        elif view.prefix:
            prefix = view.prefix + (prefix or "")
        return self._handle.events(
            kinds=kinds,
            key=key,
            prefix=prefix,
            include_value=include_value,
            after=after,
            rename=view.inner,
        )

    @overload
    def topic(self, name: str, *, reliable: Literal[False] = False) -> Topic: ...
    @overload
    def topic(
        self, name: str, *, reliable: Literal[True], capacity: int = ..., capacity_bytes: int = ...
    ) -> ReliableTopic: ...
    def topic(
        self,
        name: str,
        *,
        reliable: bool = False,
        capacity: int = 10_000,
        capacity_bytes: int = 64 << 20,
    ) -> Topic | ReliableTopic:
        """Return a topic. All maps and namespaces share them. Reliable and plain ones have separate names.

        Args:
            name: 1 to 256 characters.
            reliable: keep messages, so that readers can resume. Otherwise current subscribers receive each
                message at most once.
            capacity: how many messages a reliable topic keeps. It applies from this handle's next publish.
            capacity_bytes: how many bytes of values a reliable topic keeps.

        Raises:
            ConfigError: the name or a capacity is invalid.
        """
        from cache.features.topics.reliable import topic_of

        backend = self._handle.backend_for("topics")
        return topic_of(
            backend, name, reliable=reliable, capacity=capacity, capacity_bytes=capacity_bytes
        )

    def topics(self, pattern: str = "*") -> TopicPattern:
        """Return the topics that match a pattern with `*`, `?`, `[a-z]`, `[^a-z]` and backslash escapes."""
        from cache.features.topics.plain import TopicPattern

        return TopicPattern(self._handle.backend_for("topics"), pattern)

    def topic_counts(self) -> TopicCounts:
        """Return the numbers of subscribers of all topics and patterns."""
        return self._handle.topic_counts()

    def hash(self, key: Key, *, ttl: Ttl = DEFAULT, renew: bool = False) -> Hash:
        """Return the hash under `key`. This makes no call; an absent key is an empty collection.

        Args:
            key: the key. The collection expires, is evicted and is deleted as a whole.
            ttl: the time to live that it gets with its first item.
            renew: restart `ttl` with each call that stores items.
        """
        from cache.features.collections.handles import Hash

        return Hash(self._view, key, ttl, renew=renew)

    def list(self, key: Key, *, ttl: Ttl = DEFAULT, renew: bool = False) -> List:
        """Return the list under `key`. See `hash` for the options."""
        from cache.features.collections.handles import List

        return List(self._view, key, ttl, renew=renew)

    def set_of(self, key: Key, *, ttl: Ttl = DEFAULT, renew: bool = False) -> Set:
        """Return the set under `key`. See `hash` for the options."""
        from cache.features.collections.handles import Set

        return Set(self._view, key, ttl, renew=renew)

    def sorted_set(self, key: Key, *, ttl: Ttl = DEFAULT, renew: bool = False) -> SortedSet:
        """Return the sorted set under `key`. See `hash` for the options."""
        from cache.features.collections.handles import SortedSet

        return SortedSet(self._view, key, ttl, renew=renew)

    def namespace(self, prefix: str, *, ttl: Ttl = DEFAULT) -> Cache[V]:
        """Return a view of this cache whose keys begin with `prefix` and a colon.

        `scan`, `items`, `find`, `events`, `size` and `clear` cover only its keys. Tags, topics, indexes,
        processors and `stats` are those of the whole cache.

        Args:
            prefix: not empty; `namespace("a").namespace("b")` has the keys of `namespace("a:b")`.
            ttl: the view's own default.
        """
        return Cache(self._view.narrowed(prefix, ttl), self._opening, owns=False)

    def cached(self, *misplaced: Never, **options: Unpack[CachedOptions]) -> AsyncDecorator:
        """Return a decorator that stores function results in this cache. See `cache.cached`."""
        from cache.decorator import cached

        return cached(self, *misplaced, **options)
