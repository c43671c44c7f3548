"""`DistributedMap`: a dictionary shared by all members, with each key stored on `replica_count` of them.

A member reads the keys that it owns from its own memory. Other operations go to the key's owner through
`cache.cluster.routing.router`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import TypeVar, cast

from cache.cluster.entry_events.caller import EntryEvents, EventKind
from cache.cluster.ids import MemberId
from cache.cluster.loads.caller import Loader
from cache.cluster.locks.caller import DistributedLock
from cache.cluster.maps.keyed import KeyOperations
from cache.cluster.maps.pipeline import Pipeline
from cache.cluster.near.settings import MapStats
from cache.cluster.queries.caller import AllKeysOperations
from cache.cluster.routing.access import MapAccess
from cache.cluster.routing.batches import Batches
from cache.cluster.routing.columns import Columns, Fetched
from cache.cluster.routing.fan_out import FanOut
from cache.cluster.routing.outcomes import BATCH_SHARE, UNBATCHED_MAX
from cache.cluster.routing.router import READ_TIMEOUT
from cache.cluster.routing.slices import SLICE_BYTES, SLICE_SIZE, Slices
from cache.cluster.routing.state import CLOSED, MapState
from cache.cluster.routing.updates import Updates
from cache.codec import decode_value, total_size
from cache.durations import DEFAULT, Wait
from cache.errors import CodecError
from cache.interface import Cache
from cache.keys import K, Key, Ttl, check_keys, check_tags

V = TypeVar("V")


class DistributedMap(KeyOperations[V], AllKeysOperations[V], Cache[V]):
    """A map of the cluster; get one from `Node.map`.

    Keys are `str`, `bytes` or `int`. `docs/values.md` lists the types of values.

    Guarantees:
        Consistency: the operations on a key run one after the other on its owner, and every member reads
            all acknowledged writes. After a split, eventual: the last writer wins, by hybrid logical clock.
            A read shows a write only once the backups have it. Near caches, scans, queries and counts do not
            wait for that. `docs/guarantees.md` has two more exceptions, for a map with a store.
        An ack means: the write is in memory on every replica in the table (or on `write_quorum` of them).
        Under partition: each side with `member_quorum` members serves the data it holds. When the split
            heals, the later version of each key wins, deletes included. A side without the quorum stops
            serving only once the failure detector has noticed.
        Under pause: backups reject the old epoch of an owner that was replaced while it was paused.
        Clocks: not needed for safety. Versions from two sides of a split are ordered by the time that most
            members' clocks showed before the split.
        With a near cache: reads lag behind the owner by at most `staleness_bound`, include this member's own
            acknowledged writes, and never come from backups (docs/near_cache.md).
        With a policy: the key's owner applies times to live, idle timeouts and size limits, in the same way
            for all callers (docs/policies.md).
        With a store: the owner loads from it and writes to it. Write-through and write-behind each have
            their own guarantees (docs/stores.md).
        Loss is reported by: the counter `partitions.lost`, when every replica of a partition died.
        Tested by: tests/integration.

    All operations may raise `RejectedError` (not applied), `IndeterminateError` (may have been applied) or
    `CodecError` (the key or value cannot be stored).
    """

    copies_values = True
    """Whether each read returns a new object."""

    def __init__(self, access: MapAccess, state: MapState) -> None:
        KeyOperations.__init__(self, access, state)
        AllKeysOperations.__init__(self, access, state)
        self._state = state
        shared = None if access.shared is None else access.shared_values
        self._batches = Batches(access.name, access.router, shared, state.flights.outdate_each)

    @property
    def name(self) -> str:
        """The name of the map. All members that open this name share the same data."""
        return self._name

    def __repr__(self) -> str:
        return f"<DistributedMap {self._name!r}>"

    def partition_of(self, key: Key) -> int:
        """Return the partition that holds `key`."""
        return self._access.locate(key)[1]

    def owner_of(self, key: Key) -> MemberId | None:
        """Return the member that owns `key` according to this member's table."""
        return self._access.owner_of(key)

    def lock(  # type: ignore[override]  # the same verbs
        self, key: Key, *, lease: Wait = 10.0, wait: Wait = 5.0, renew: bool = True
    ) -> DistributedLock:
        """Return the lock of `key`. `async with` acquires it and gives its fencing token.

        The lock is independent of the key's entry, which may be absent and stays readable and writable.
        `lease` and `wait` also take a `timedelta` or text such as "30s".

        Args:
            key: the key to lock. Its owner manages the lock.
            lease: seconds after which the lock of a dead holder is released, 0.1 to 86,400.
            wait: seconds to wait for the lock; 0 to fail at once if it is held.
            renew: renew the lease while the body of `async with` runs.

        Raises:
            ConfigError: `lease` or `wait` is invalid.
            CodecError: the key is invalid.
        """
        return DistributedLock(self._access, key, lease=lease, wait=wait, renew=renew)

    # -- many keys ---------------------------------------------------------------------------

    async def get_many(self, keys: Iterable[K]) -> dict[K, V]:
        """Return the values of those `keys` that are present: one request per member, in parallel.

        Many keys take several slices, as in `set_many`.
        """
        columns = self._access.columns(check_keys(keys))
        if len(columns.keys) <= SLICE_SIZE:
            return await self._get_slice(columns)
        values: dict[K, V] = {}
        async for part in Slices(len(columns.keys)):
            values |= await self._get_slice(columns.between(part.start, part.stop))
        return values

    async def _get_slice(self, columns: Columns[K]) -> dict[K, V]:
        if (pacer := self._access.router.pacer).must_wait():
            await pacer.wait()
        keys, encoded = await self._read_many(columns)
        if total_size(encoded) <= SLICE_BYTES:
            return self._decode_all(keys, encoded)
        values: dict[K, V] = {}
        async for part in Slices(len(keys), [len(one or b"") for one in encoded]):
            values |= self._decode_all(keys[part], encoded[part])
        return values

    def _decode_all(self, read: list[K], encoded: list[bytes | None]) -> dict[K, V]:
        try:
            values = self._access.decode_items(read, encoded)
        except CodecError:
            values = self._unusable.read_items(self._access.decode, zip(read, encoded, strict=True))
        self._counts.hits += len(values)
        self._counts.misses += len(read) - len(values)
        return cast("dict[K, V]", values)

    async def _read_many(self, columns: Columns[K]) -> Fetched[K]:
        """Read the keys in batches. After a failure, single reads and batches alternate.

        The router retries the single reads, also on backups. They take a fraction of the keys, so that
        batches that keep failing cost linear time.
        """
        router = self._access.router
        deadline, now = router.deadline(), router.clock.monotonic
        read = self._batches.get if self._access.near is None else self._access.near.get_many
        keys, values = await read(columns, BATCH_SHARE)
        if len(keys) == len(columns.keys):
            return keys, values
        found, left = dict(zip(keys, values, strict=True)), columns
        while len(found) < len(columns.keys):
            left = left.at([place for place, key in enumerate(left.keys) if key not in found])
            count = max(UNBATCHED_MAX, len(left.keys) // UNBATCHED_MAX)
            owners, began_at = router.owners, now()
            found |= await self._access.read_each(left.keys[:count], deadline)
            left = left.between(count, len(left.keys))
            is_owner_unresponsive = now() - began_at >= READ_TIMEOUT and owners == router.owners
            share = BATCH_SHARE * (deadline - now()) / router.config.operation_timeout
            if share > 0 and not is_owner_unresponsive:
                found.update(zip(*await read(left, share), strict=True))
        return list(found), list(found.values())

    async def set_many(
        self, items: Mapping[K, V], *, ttl: Ttl = DEFAULT, tags: Iterable[str] = ()
    ) -> None:
        """Store all `items`, with one request per member, in parallel.

        More than 4,096 items or 4 MiB of values are stored in slices, one after the other. Each slice has its
        own `operation_timeout`. Other tasks run in between, and must not change the values during the call.

        Raises:
            RejectedError: no item was stored.
            BatchError: its `failed` names the keys that were not, or may not have been, stored.
        """
        columns = self._access.columns(items)
        encoded = await self._encode_all(items, check_tags(tags))
        seconds = self._access.seconds(ttl)
        await self._batches.set(columns, encoded, seconds)
        self._counts.sets += len(columns.keys)

    async def _encode_all(self, items: Mapping[K, V], tags: tuple[str, ...]) -> dict[K, bytes]:
        """Encode the values, and let the event loop run after each slice. Only encoding shows their sizes."""
        encoded: dict[K, bytes] = {}
        encode, count, size_bytes = self._access.encode, 0, 0
        for key, value in list(items.items()):
            if count == SLICE_SIZE or size_bytes > SLICE_BYTES:
                count = size_bytes = 0
                await asyncio.sleep(0)
            encoded[key] = data = encode(value, tags, key=key)
            count += 1
            size_bytes += len(data)
        return encoded

    async def delete_many(self, keys: Iterable[K]) -> int:
        """Remove `keys`; return how many were present. Many keys take several slices, as in `set_many`.

        Raises:
            RejectedError: no key was removed.
            BatchError: its `failed` names the keys that were not, or may not have been, removed.
        """
        columns = self._access.columns(check_keys(keys))
        count = await self._batches.delete(columns)
        self._counts.deletes += count
        return count

    def pipeline(self) -> Pipeline[V]:  # type: ignore[override]  # the same verbs
        """Return a `Pipeline`, which batches operations into one message per member.

        Use `async with users.pipeline() as batch:`, and read the results after the block.
        """
        return Pipeline(self._access, self._state)

    # -- the whole map -----------------------------------------------------------------------

    def events(  # type: ignore[override]  # the same verbs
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
        return EntryEvents(
            self._access,
            kinds=kinds,
            key=key,
            prefix=prefix,
            include_value=include_value,
            after=after,
        )

    def _as_read(self, value: object) -> object:
        return self._access.decode(self._access.encode(value))

    def _needs_types(self) -> bool:
        return self._access.decode is decode_value

    def stats(self) -> MapStats:
        """Return this member's operation counts and the size of its replicas. Visits every local key.

        `evictions` covers the partitions that this member owns. `expired` covers all its replicas.
        """
        site = self._access.router.site
        now = self._access.router.clock.monotonic()
        usage = site.usage_of(self._name)
        held = [replica.footprint(self._name, now) for replica in site.replicas.values()]
        return MapStats(
            hits=self._counts.hits,
            misses=self._counts.misses,
            sets=self._counts.sets,
            deletes=self._counts.deletes,
            unreadable=self._unusable.unreadable,
            unstorable=self._unusable.unstorable,
            evictions=usage.evicted,
            expired=usage.expired,
            entries=sum(count for count, _ in held),
            bytes=sum(size for _, size in held),
            **({} if self._access.near is None else self._access.near.readings()),
        )

    async def destroy(self) -> None:
        """Remove every key and every index on all members, and close this handle."""
        for name in await self.indexes():
            await self.remove_index(name)
        await self.clear()
        await self.close()

    async def close(self) -> None:
        """Close this handle; the data stays, and so do other handles. Idempotent."""
        self._access = cast(MapAccess, CLOSED)
        self._reads_from = cast(MapAccess, CLOSED)
        self._recent = {}
        self._loader = cast(Loader, CLOSED)
        self._updates = cast(Updates, CLOSED)
        self._fan_out = cast(FanOut, CLOSED)
        self._indexes = cast(MapAccess, CLOSED)
