"""Calls the databases behind maps from the owner of each key, in order per key.

The owner calls the store because every write of a key passes through it. So writes have one order, the duty
migrates with the partition, and callers (including clients) need not know about the store.

* *Read-through*: the owner loads an absent key once for all readers, under the same lease as `get_or_set`.
* *Write-through*: writes of a key run one at a time, and reach the store before memory. See `through.py`.
* *Write-behind*: a write and its queue entry are replicated as one change. The queue is a hidden map
  (`queue_of`) with the latest value of each key. A tombstone of the same version dequeues a flushed write, so
  a later write stays queued. See `behind.py`.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final

from cache.cluster.config.maps import QUEUE
from cache.cluster.config.stores import BEHIND, THROUGH, MapStore, StoreConfig
from cache.cluster.loads.leases import Lease, LeaseKey, Leases
from cache.cluster.loads.messages import LOAD_BUSY, LOAD_PRESENT
from cache.cluster.maps.messages import Execute, Modify
from cache.cluster.owner.operations import wire_ttl
from cache.cluster.replication.commits import Commits
from cache.cluster.replication.entries import Entry
from cache.cluster.replication.ownership import Change, Ownership
from cache.cluster.replication.service import ReplicationService
from cache.cluster.stores.retries import Place
from cache.cluster.wire.messages import NEVER
from cache.codec import decode_key, decode_value, encode_value, tags_of, untagged, with_tags
from cache.errors import OperationTimeoutError, OverloadedError, StoreError, UnavailableError
from cache.flights import Loaded
from cache.keys import Key, check_tags
from cache.metrics import Metrics

logger = logging.getLogger(__name__)

DELETED: Final = b"\x00"
WRITTEN: Final = b"\x01"
"""First byte of a queue entry. The value follows `WRITTEN`."""

ABSENT: Final = b"absent"
FAILED: Final = b"failed"
"""The results that waiters receive when a load ends without a value."""


def queue_of(map_name: str) -> str:
    """Return the name of the map with the writes that wait for a store."""
    return QUEUE + map_name


def queued(map_name: str, key: bytes, entry: Entry) -> Change:
    """Return the queue entry of a write. It has the write's version and never expires."""
    waiting = DELETED if entry.value is None else WRITTEN + entry.value
    return (queue_of(map_name), key, Entry(waiting, entry.hlc, entry.origin, math.inf))


class Store:
    """One map's store, in terms of encoded keys and values."""

    def __init__(self, map_name: str, config: StoreConfig, metrics: Metrics) -> None:
        self.map = map_name
        self.config = config
        self._calls = metrics.counter("stores.calls")
        self._failures = metrics.counter("stores.failures")

    def is_atomic(self, *, deletes: bool) -> bool:
        """Return whether a batch is one call. Otherwise `MapStore` loops, and may fail halfway."""
        method = "delete_many" if deletes else "store_many"
        return getattr(type(self.config.store), method) is not getattr(MapStore, method)

    async def write(self, entries: Mapping[bytes, tuple[bytes | None, int]]) -> None:
        """Write to the store. `entries` has each key's encoded value (None to delete) and version.

        Raises:
            StoreError: the store rejected a call. Nothing was stored if the batch `is_atomic`.
            OperationTimeoutError: the store did not respond in time.
        """
        stored: dict[Key, Any] = {}  # Any: values of the map
        versions: dict[Key, int] = {}
        gone: dict[Key, int] = {}
        for encoded, (value, version) in entries.items():
            key = decode_key(encoded)
            if value is None:
                gone[key] = version
            else:
                stored[key], versions[key] = self._decode(value), version
        if len(stored) == 1:
            ((key, item),) = stored.items()
            await self._call("store", key, item, versions[key])
        elif stored:
            await self._call("store_many", stored, versions)
        if len(gone) == 1:
            ((key, version),) = gone.items()
            await self._call("delete", key, version)
        elif gone:
            await self._call("delete_many", gone)

    async def load(self, keys: Sequence[bytes]) -> dict[bytes, tuple[bytes, float]]:
        """Return encoded value and seconds to live of the keys that the store has.

        Raises:
            StoreError: the store failed or did not respond in time.
        """
        decoded = {decode_key(key): key for key in keys}
        try:
            if len(decoded) == 1:
                (key,) = decoded
                found: Mapping[Key, Any] = {key: await self._call("load", key)}
            else:
                found = await self._call("load_many", list(decoded))
        except OperationTimeoutError as error:
            raise StoreError(str(error)) from error
        return {
            decoded[k]: self._encode(v) for k, v in found.items() if v is not None and k in decoded
        }

    def _decode(self, encoded: bytes) -> object:
        serializer = self.config.serializer
        try:
            if serializer is None:
                return decode_value(encoded)
            return serializer.decode(untagged(encoded), self.map)
        except Exception as error:  # The application's serializer may raise anything.
            self._failures.add()
            raise StoreError(
                f"a value of {self.map!r} cannot be decoded for its store ({error!r}); give the map and"
                " its StoreConfig the same serializer"
            ) from error

    def _encode(self, value: object) -> tuple[bytes, float]:
        loaded = value if isinstance(value, Loaded) else Loaded(value)
        serializer = self.config.serializer
        raw = (
            encode_value(loaded.value)
            if serializer is None
            else serializer.encode(loaded.value, self.map)
        )
        return with_tags(raw, check_tags(loaded.tags)), wire_ttl(loaded.ttl, NEVER)

    async def _call(self, what: str, *arguments: object) -> Any:  # Any: the method's result
        self._calls.add()
        name = f"{what} of the store of {self.map!r}"

        async def call() -> Any:
            return await getattr(self.config.store, what)(*arguments)

        # `gather` gives the store a task of its own, so that its cancellation differs from this task's.
        try:
            async with asyncio.timeout(self.config.timeout) as limit:
                (result,) = await asyncio.gather(call(), return_exceptions=True)
        except TimeoutError as error:
            result = error
        if not isinstance(result, BaseException):
            return result
        self._failures.add()
        kind = type(result).__name__
        logger.warning("store.failed map=%s call=%s error=%s", self.map, what, kind)
        if limit.expired():
            raise OperationTimeoutError(
                f"{name} did not respond within {self.config.timeout:g} s: it may have applied the write"
            ) from result
        raise StoreError(f"{name} raised {kind}: {result}") from result


class Stores:
    """The stores of a member. Orders the loads and writes of each key."""

    def __init__(
        self, replication: ReplicationService, commits: Commits, leases: Leases, metrics: Metrics
    ) -> None:
        self._replication = replication
        self._commits = commits
        self._leases = leases
        self._tokens = 0
        configs = replication.config.stores
        stores = {name: Store(name, config, metrics) for name, config in configs.items()}
        self.reading = {n: s for n, s in stores.items() if s.config.read}
        self.through = {n: s for n, s in stores.items() if s.config.write == THROUGH}
        self.behind = {n: s for n, s in stores.items() if s.config.write == BEHIND}
        self.writing = {**self.through, **self.behind}
        self.full = metrics.counter("stores.queue_full")
        self._turns: dict[tuple[str, bytes], tuple[asyncio.Lock, list[None]]] = {}

    # -- writes ------------------------------------------------------------------------------

    def admit(self, map_name: str, partition: int, key: bytes) -> Ownership:
        """Check that `key` may be written now; return the ownership of its partition.

        Raises:
            OverloadedError: the map's write-behind queue is full. See also `ReplicationService.admit`.
        """
        ownership = self._replication.admit(partition)
        if map_name in self.behind:
            waiting = ownership.replica.entry(queue_of(map_name), key)
            if waiting is None or waiting.value is None:  # Otherwise the key is queued already.
                self._check_room(map_name, self.behind[map_name])
        return ownership

    def _check_room(self, map_name: str, store: Store) -> None:
        waiting = self._replication.budget.usage.of(queue_of(map_name)).pending
        if waiting >= store.config.queue_max:
            self.full.add()
            raise OverloadedError(
                f"{waiting} writes of map {map_name!r} wait for its store (queue_max): is it down?"
            )

    def changes(self, map_name: str, key: bytes, entry: Entry) -> list[Change]:
        """Return the changes of one write: the entry and, with write-behind, its queue entry."""
        change = (map_name, key, entry)
        return [change, queued(map_name, key, entry)] if map_name in self.behind else [change]

    def keys(self, map_name: str, key: bytes) -> list[tuple[str, bytes]]:
        """Return (map, key) of each entry that one write changes."""
        places = [(map_name, key)]
        return [*places, (queue_of(map_name), key)] if map_name in self.behind else places

    @asynccontextmanager
    async def turn(self, map_name: str, keys: Iterable[bytes]) -> AsyncIterator[None]:
        """Lock `keys` against other write-through calls; first come, first served.

        The locks cover the time from deciding a write to committing it. They are acquired in sorted order,
        so that two batches cannot deadlock.
        """
        places = [(map_name, key) for key in sorted(dict.fromkeys(keys))]
        limit = self._replication.config.limits.pending_writes_max
        if len(self._turns) + len(places) > limit:
            raise OverloadedError(f"{limit} writes wait for stores (limits.pending_writes_max)")
        held: list[asyncio.Lock] = []
        for place in places:
            self._turns.setdefault(place, (asyncio.Lock(), []))[1].append(None)
        try:
            for place in places:
                await self._turns[place][0].acquire()
                held.append(self._turns[place][0])
            yield
        finally:
            for lock in held:
                lock.release()
            for place in places:
                self._turns[place][1].pop()
                if not self._turns[place][1]:
                    del self._turns[place]

    # -- reads -------------------------------------------------------------------------------

    async def load(self, map_name: str, places: Sequence[Place]) -> dict[Place, bytes | None]:
        """Load absent keys: from the write-behind queue if they are in it, otherwise from the store.

        Raises:
            StoreError: the store failed.
            NotOwnerError: the partition is not served here any more.
        """
        found: dict[Place, bytes | None] = {}
        mine: dict[Place, tuple[bytes, Ownership]] = {}
        others: list[Place] = []
        for place in dict.fromkeys(places):
            ownership = self._replication.serve(place[0])
            waiting = ownership.replica.entry(queue_of(map_name), place[1])
            present = ownership.replica.get(map_name, place[1], self._replication.clock.monotonic())
            if present is not None:  # A write came between the request and this task.
                found[place] = present
            elif waiting is not None and waiting.value is not None:
                found[place] = self._from_queue(map_name, place, ownership, waiting)
            elif (token := self._begin(map_name, place, ownership)) is None:
                others.append(place)
            else:
                mine[place] = (token, ownership)
        if mine:
            found.update(await self._load(map_name, mine))
            others += [place for place in mine if place not in found]
        for place in others:
            found[place] = await self._wait(map_name, place)
        return found

    def needs_load(self, request: Any) -> bool:  # Any: a request about one key
        """Return whether the key of `request` is absent and may be in the store."""
        if request.map not in self.reading:
            return False
        replica = self._replication.serve(request.partition).replica
        if isinstance(request, Modify | Execute) and replica.operations.get(request.operation):
            return False  # A retry gets the original response.
        return replica.peek(request.map, request.key, self._replication.clock.monotonic()) is None

    async def bring_in(self, request: Any) -> None:  # Any: a request about one key
        """Load the key of `request`. On return, it is absent from memory only if the store lacks it.

        Raises:
            UnavailableError: the loaded value was evicted at once; the caller retries.
        """
        place = (request.partition, request.key)
        if (await self.load(request.map, [place]))[place] is not None and self.needs_load(request):
            raise UnavailableError(
                f"a value loaded into {request.map!r} was removed before its use"
            )

    def _from_queue(
        self, map_name: str, place: Place, ownership: Ownership, waiting: Entry
    ) -> bytes | None:
        """Restore and return a queued value that expired or was evicted before its flush."""
        assert waiting.value is not None, "a queued write holds a value or a delete marker"
        if waiting.value[:1] == DELETED:
            return None
        value = waiting.value[1:]
        held = ownership.replica.entry(map_name, place[1])
        replaced = waiting if held is None or held.version < waiting.version else held
        self._keep(ownership, map_name, place[1], (value, NEVER), replaced)
        return value

    def _keep(
        self,
        ownership: Ownership,
        map_name: str,
        key: bytes,
        loaded: tuple[bytes, float],
        held: Entry | None,
    ) -> None:
        """Replace `held` with a loaded value on all replicas. A later version on any replica wins."""
        entry = self._replication.stamper(map_name).loaded(*loaded, held)
        self._commits.commit(ownership, [(map_name, key, entry)], merging=True)

    def _begin(self, map_name: str, place: Place, ownership: Ownership) -> bytes | None:
        """Acquire the lease on a key; return its token, or None if another load holds the lease."""
        replication, (partition, key) = self._replication, place
        at, now = (partition, map_name, key), replication.clock.monotonic()
        addresses = replication.partitions.table.addresses
        if self._leases.current(at, ownership, now, lambda m: m in ("", *addresses)) is not None:
            return None
        self._tokens += 1
        entry = ownership.replica.entry(map_name, key)
        lease = Lease(
            token=b"store%d" % self._tokens,
            holder=replication.member,
            term=ownership,
            version=None if entry is None else entry.version,
            tags=frozenset(),
            renewed_at=now,
        )
        self._leases.grant(at, lease)
        return lease.token

    async def _load(
        self, map_name: str, mine: Mapping[Place, tuple[bytes, Ownership]]
    ) -> dict[Place, bytes | None]:
        """Load the leased keys; return the results that no write or invalidation has outdated."""
        loaded: dict[bytes, tuple[bytes, float]] = {}
        ending = FAILED
        try:
            loaded = await self.reading[map_name].load([key for _, key in mine])
            ending = ABSENT
        finally:
            valid = [
                place
                for place, held in mine.items()
                if self._end((place[0], map_name, place[1]), *held, loaded.get(place[1]), ending)
            ]
        return {place: loaded[place[1]][0] if place[1] in loaded else None for place in valid}

    def _end(
        self,
        at: LeaseKey,
        token: bytes,
        ownership: Ownership,
        loaded: tuple[bytes, float] | None,
        ending: bytes,
    ) -> bool:
        """End the lease on a key, and cache the value if it is still valid; return whether it is."""
        partition, map_name, key = at
        serves = self._replication.owned.get(partition) is ownership and ownership.serving
        lease = self._leases.held(at, token, ownership)
        if lease is None:
            return False
        if loaded is None:
            self._leases.finish(at, LOAD_BUSY, ending)
            return True
        value = loaded[0]
        held = ownership.replica.entry(map_name, key)
        version = None if held is None else held.version
        is_invalid = any(tag in lease.invalidated for tag in tags_of(value))
        if serves and version == lease.version and not is_invalid:
            self._keep(ownership, map_name, key, loaded, held)
            self._leases.finish(at, LOAD_PRESENT, value)
            return True
        self._leases.finish(at)
        return False

    async def _wait(self, map_name: str, place: Place) -> bytes | None:
        """Wait for another caller's load. If it ends without a result, start a new one."""
        ownership = self._replication.serve(place[0])
        now = self._replication.clock.monotonic()
        lease = self._leases.current((place[0], map_name, place[1]), ownership, now, lambda _: True)
        if lease is not None:
            answer: asyncio.Future[tuple[int, bytes]] = asyncio.get_running_loop().create_future()

            def wake(turn: int, value: bytes) -> None:
                if not answer.done():
                    answer.set_result((turn, value))

            lease.waiters[wake] = None
            try:
                async with asyncio.timeout(self.reading[map_name].config.timeout):
                    turn, value = await answer
            except TimeoutError as error:
                raise UnavailableError(
                    f"another caller still loads the key of map {map_name!r}"
                ) from error
            finally:
                lease.waiters.pop(wake, None)
            if turn == LOAD_PRESENT:
                return value
            if value == FAILED:
                raise StoreError(f"the store of map {map_name!r} failed for another caller")
            if value == ABSENT:
                return None
        return (await self.load(map_name, [place]))[place]
