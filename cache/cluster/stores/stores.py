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
import math
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import asynccontextmanager, contextmanager
from contextvars import Context
from itertools import accumulate
from traceback import format_exception_only
from typing import Any, Final, NamedTuple, TypeVar

from cache.asyncio_cleanup import FutureWaiters, mark_retrieved, shielded, time_limit
from cache.cluster.config.cluster import OPERATION_TIMEOUT_MAX
from cache.cluster.config.limits import payload_bytes_max
from cache.cluster.loads.leases import Lease, LeaseAttempt, LeaseKey, LeaseQuery, Leases
from cache.cluster.loads.messages import (
    LOAD_BUSY,
    LOAD_FAILED,
    LOAD_LOST,
    LOAD_PRESENT,
    BeginLoad,
    LoadTurn,
)
from cache.cluster.loads.owner import WAIT_SECONDS
from cache.cluster.maps.messages import Execute, Modification, Modify
from cache.cluster.owner.operations import wire_ttl
from cache.cluster.replication.commits import Commits
from cache.cluster.replication.entries import Entry, Stamper, is_loaded, weight
from cache.cluster.replication.operations import KEPT_SECONDS
from cache.cluster.replication.ownership import Change, Ownership
from cache.cluster.replication.service import ReplicationService
from cache.cluster.stores.held_rows import HeldRows
from cache.cluster.stores.intents import decided, finished, intents_of
from cache.cluster.stores.lost_records import LostRecords
from cache.cluster.stores.retries import Place
from cache.cluster.transport.inbound import AGE_MAX, WRITE_AGE_MAX
from cache.cluster.wire.messages import NEVER
from cache.codec import decode_key, tags_of, untagged, with_tags
from cache.errors import (
    CacheError,
    IndeterminateError,
    OperationTimeoutError,
    OverloadedError,
    StoreError,
    UnavailableError,
)
from cache.features.stores.config import BEHIND, THROUGH, StoreConfig, overrides
from cache.flights import Loaded
from cache.keys import Key, check_tags
from cache.logs import GuardedLogger
from cache.metrics import Metrics
from cache.remote_errors import pack_error
from cache.store.policies import QUEUE
from cache.values import ValueCodec

logger = GuardedLogger(__name__)

T = TypeVar("T")

QUEUE_RESERVE: Final = 0.125
"""Fraction of the memory limit for the partitions whose write-behind queue is over its own limit."""

DELETED: Final = b"\x00"
WRITTEN: Final = b"\x01"
"""First byte of a queue entry. The value follows `WRITTEN`."""

DELETE_INTERVAL: Final = 0.05
"""Seconds after which a caller checks again whether a queued delete has reached the store."""

RESTORED_TTL: Final = 1.0
"""Seconds to live of a value that is read from the queue. Only the store knows the row's time to live."""

CLEANUP_TIMEOUT: Final = 1.0
"""Maximum seconds to wait for a cancelled call. Its rollback may hang on a dead connection."""

PAUSE_POLL_INTERVAL: Final = 0.02
"""Seconds between two checks of `Stores.pause_writes`."""

FAILING_MIN: Final = 3
"""A store counts as failing after this many failed calls in a row."""

ABANDONED_MAX: Final = 64
"""A store gets no new call while this many abandoned calls still run."""

WAIT_MAX: Final = (KEPT_SECONDS - OPERATION_TIMEOUT_MAX - AGE_MAX) / 2
"""Maximum seconds from the start of a request to the start of its write. A caller with time left retries.

A retry must not outlive the record or the intent of its first attempt, or it would take effect twice:
retries + time in transit + this wait in a pipeline + this wait for the key <= `KEPT_SECONDS`.
"""
assert WAIT_MAX > 0, "records must outlast the retries of a request and its time in transit"

Row = tuple[bytes, float] | StoreError | None
"""The store's result for one key: (encoded value, time to live), an error, or None if it has no value."""


class StoreQuery(NamedTuple):
    """One load from a store. It has its own task, so it continues if the reader that started it gives up."""

    waiters: FutureWaiters[None]
    rows: dict[Place, Row]
    """The results that the readers may use."""


def queue_of(map_name: str) -> str:
    """Return the name of the map with the writes that wait for a store."""
    return QUEUE + map_name


def queued(map_name: str, key: bytes, entry: Entry) -> Change:
    """Return the queue entry of a write. It has the write's version and never expires."""
    waiting = DELETED if entry.value is None else WRITTEN + entry.value
    return (queue_of(map_name), key, Entry(waiting, entry.hlc, entry.origin, math.inf))


def overdue(map_name: str) -> OverloadedError:
    """Return the error of a request that has waited beyond its deadline."""
    return OverloadedError(
        f"a request of map {map_name!r} waited too long on its owner: is a store or a backup slow?"
    )


@contextmanager
def storing(ownerships: Sequence[Ownership]) -> Iterator[None]:
    """Postpone the handover of these partitions during a write to a store."""
    for ownership in ownerships:
        ownership.store_calls += 1
    try:
        yield
    finally:
        for ownership in ownerships:
            ownership.store_calls -= 1


class Store:
    """One map's store, in terms of encoded keys and values."""

    def __init__(
        self, map_name: str, config: StoreConfig, value_bytes_max: int, metrics: Metrics
    ) -> None:
        self._value_bytes_max = value_bytes_max
        self.map = map_name
        self.config = config
        self._codec = ValueCodec(config.serializer, map_name)
        self._calls = metrics.counter("stores.calls")
        self._failures = metrics.counter("stores.failures")
        self._abandoned: list[asyncio.Future[Any]] = []  # Any: results are not used
        self.failed_in_a_row = {"load": 0, "write": 0}
        """The latest calls that failed. Each kind counts apart, because a database may become read-only."""

    def is_atomic(self, *, deletes: bool) -> bool:
        """Return whether a batch is one call. Otherwise `MapStore` loops, and may fail halfway."""
        return overrides(self.config.store, "delete_many" if deletes else "store_many")

    def group_by_call(self, writes: Iterable[T], is_delete: Callable[[T], bool]) -> list[list[T]]:
        """Group writes by the calls that they need, so that each call gets its own checks and timeout."""
        batched: dict[bool, list[T]] = {}
        unbatched: list[list[T]] = []
        for one in writes:
            if self.is_atomic(deletes=is_delete(one)):
                batched.setdefault(is_delete(one), []).append(one)
            else:
                unbatched.append([one])
        return [*(batched[deletes] for deletes in sorted(batched)), *unbatched]

    async def write(self, entries: Mapping[bytes, tuple[bytes | None, int]]) -> None:
        """Store or delete rows. `entries` has each key's encoded value (None to delete) and version.

        Raises:
            StoreError: the store rejected a call. Nothing was stored if the batch `is_atomic`.
            IndeterminateError: the store did not respond in time, or does not know the outcome.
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

    async def load(self, keys: Sequence[bytes]) -> list[Row]:
        """Return the result for each key."""
        try:
            decoded = [decode_key(key) for key in keys]
            if len(keys) == 1:
                return [self._encode(decoded[0], await self._call("load", decoded[0]))]
            found = await self._call("load_many", list(decoded))
            if not isinstance(found, Mapping):
                raise StoreError(f"load_many of the store of {self.map!r} must return a mapping")
        except StoreError as error:
            return [error] * len(keys)
        except CacheError as error:
            return [StoreError(str(error))] * len(keys)
        return [self._encode(key, found.get(key)) for key in decoded]

    def _decode(self, encoded: bytes) -> object:
        try:
            return self._codec.decode(encoded)
        except CacheError as error:
            self._failures.add()
            raise StoreError(
                f"a value of {self.map!r} cannot be decoded for its store ({error!r}); give the map and"
                " its StoreConfig the same serializer, and give defaults to the new fields of a class"
            ) from error

    def _encode(self, key: Key, value: object) -> Row:
        if value is None:
            return None
        loaded = value if isinstance(value, Loaded) else Loaded(value)
        try:
            raw = with_tags(self._codec.encode(loaded.value), check_tags(loaded.tags))
            if len(raw) <= self._value_bytes_max:
                return raw, wire_ttl(loaded.ttl, NEVER)
            problem = f"has {len(raw)} bytes, over limits.value_bytes_max={self._value_bytes_max}"
        except Exception as error:  # noqa: BLE001  The store may return any tags and time to live.
            problem = f"cannot be encoded: {error!r}"
        self._failures.add()
        return StoreError(f"the row {key!r:.80} from the store of {self.map!r} {problem}")

    async def _call(self, what: str, *arguments: object) -> Any:  # Any: the method's result
        self._calls.add()
        name = f"{what} of the store of {self.map!r}"
        direction = "load" if what.startswith("load") else "write"

        if len(self._abandoned) >= ABANDONED_MAX:
            self._failures.add()
            self.failed_in_a_row[direction] += 1
            for abandoned in self._abandoned:
                abandoned.cancel()
            # The cause shows `Retries` that the store is down.
            raise StoreError(f"{name} was not called: too many calls hang") from ConnectionError()

        async def call() -> Any:
            return await getattr(self.config.store, what)(*arguments)

        # `gather` gives the store a task of its own, so that its cancellation differs from this task's.
        # Its context is empty, because this task may have inherited the transaction of an unrelated request.
        running = Context().run(lambda: asyncio.gather(call(), return_exceptions=True))
        try:
            async with time_limit(self.config.timeout) as limit:
                (result,) = await shielded(running)
        except TimeoutError as error:
            result = error
            await self._cancel(running, what)
        except asyncio.CancelledError:
            await self._cancel(running, what)
            raise
        if not isinstance(result, BaseException):
            self.failed_in_a_row[direction] = 0
            return result
        self._failures.add()
        self.failed_in_a_row[direction] += 1
        for abandoned in self._abandoned:  # They may hold all connections of a pool.
            if abandoned is not running:
                abandoned.cancel()
        kind = type(result).__name__
        logger.warning("store.failed map=%s call=%s error=%s", self.map, what, kind)
        if limit.expired():
            raise OperationTimeoutError(
                f"{name} did not respond within {self.config.timeout:g} s"
            ) from result
        # A store that uses a `TaskGroup` raises its errors in a group.
        unknown = BaseExceptionGroup(name, [result]).subgroup((TimeoutError, IndeterminateError))
        failure = StoreError if unknown is None else IndeterminateError
        text = "".join(format_exception_only(result)).strip()  # `str(result)` may raise.
        raise failure(f"{name} raised {text}") from result

    async def _cancel(self, call: asyncio.Future[Any], what: str) -> None:  # Any: not used
        """Cancel a call, and abandon it unless it ends soon."""
        call.cancel()
        call.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
        try:
            await asyncio.wait([call], timeout=min(CLEANUP_TIMEOUT, self.config.timeout))
        finally:
            if not call.done():
                self._abandoned.append(call)
                call.add_done_callback(self._abandoned.remove)
                logger.warning("store.abandoned map=%s call=%s", self.map, what)


class Stores:
    """The stores of a member. Orders the loads and writes of each key."""

    def __init__(
        self, replication: ReplicationService, commits: Commits, leases: Leases, metrics: Metrics
    ) -> None:
        self._replication = replication
        self._commits = commits
        self._leases = leases
        self._checked_at = 0.0
        self._wait_max = min(WAIT_MAX, replication.config.operation_timeout)
        configs, limit = replication.config.stores, replication.config.limits.value_bytes_max
        stores = {name: Store(name, config, limit, metrics) for name, config in configs.items()}
        self.reading = {n: s for n, s in stores.items() if s.config.read}
        self.through = {n: s for n, s in stores.items() if s.config.write == THROUGH}
        self.behind = {n: s for n, s in stores.items() if s.config.write == BEHIND}
        self.writing = {**self.through, **self.behind}
        self.held = HeldRows(replication)
        self.lost_records = LostRecords(replication, self.reading.keys() & self.writing.keys())
        self.full = metrics.counter("stores.queue_full")
        self.blocking: set[str] = set()
        """The maps whose queues have blocked a write or a factory since their last flush began."""
        self._key_locks: dict[tuple[str, bytes], tuple[asyncio.Lock, list[None]]] = {}
        self._outliving: dict[tuple[str, bytes], asyncio.Task[None]] = {}
        """The running writes of callers that were just cancelled, by key. Each keeps its caller's locks."""
        self.is_paused = False
        """Whether `pause_writes` blocks new writes to stores."""

    def failing(self) -> list[str]:
        """Return the maps whose stores keep failing. A single rejected row does not count."""
        stores = (self.reading | self.writing).values()
        return [one.map for one in stores if max(one.failed_in_a_row.values()) >= FAILING_MIN]

    def full_queues(self) -> list[str]:
        """Return the maps whose write-behind queues have reached `queue_max`."""
        return [name for name, store in self.behind.items() if self._is_queue_full(store)]

    # -- deadlines ---------------------------------------------------------------------------

    def deadline(self) -> float:
        """Return the instant after which a request that arrives now must not start a write."""
        return self._replication.clock.monotonic() + self._wait_max

    def is_overdue(self, deadline: float) -> bool:
        """Return whether the request that got this result of `deadline()` must not start a write.

        A failure during the wait shortens the deadline to `WRITE_AGE_MAX`, as for a write in transit.
        Otherwise a write could take effect twice:

        1. It waits for a store or a backup, and the other members replace this owner.
        2. The caller retries with the next owner. Later writes follow.
        3. The wait ends. This member knows no retry, and gives the write a version that wins the merge.
        """
        arrived_at = deadline - self._wait_max
        if self._replication.has_seen_failure(since=arrived_at):
            deadline = min(deadline, arrived_at + WRITE_AGE_MAX)
        return self._replication.clock.monotonic() > deadline

    def check_deadline(self, map_name: str, deadline: float) -> None:
        """Raise `OverloadedError`, which callers retry, if the request `is_overdue`."""
        if self.is_overdue(deadline):
            raise overdue(map_name)

    @asynccontextmanager
    async def _until(self, map_name: str, deadline: float) -> AsyncIterator[None]:
        """Limit a wait. It must not contain a write, whose outcome would become unknown."""
        if (seconds := deadline - self._replication.clock.monotonic()) < 0:
            raise overdue(map_name)
        try:
            async with time_limit(seconds):
                yield
        except TimeoutError:
            raise overdue(map_name) from None

    # -- writes ------------------------------------------------------------------------------

    def admit(
        self, map_name: str, partition: int, key: bytes, *, frees: bool, queues: bool
    ) -> Ownership:
        """Check that `key` may be written now; return the ownership of its partition.

        The memory limit does not apply to a write that `frees` memory. `queue_max` applies only to a write
        that `queues` a row for a write-behind store.

        Raises:
            OverloadedError: the map's write-behind queue is full. See also `ReplicationService.admit`.
            UnavailableError: earlier writes came first. The caller retries, because its load is outdated.
        """
        ownership = self._replication.admit(partition, frees=frees)
        if map_name in self.behind:
            if self.queue_intents(map_name, ownership):
                raise UnavailableError(f"map {map_name!r} first finished earlier writes")
            waiting = ownership.replica.entry(queue_of(map_name), key)
            is_queued = waiting is not None and waiting.value is not None
            if queues and not is_queued:
                self._check_capacity(self.behind[map_name])
        return ownership

    def queue_intents(self, map_name: str, ownership: Ownership) -> bool:
        """Turn the intents of a write-behind map into queued writes; return whether there were any.

        The map inherits intents from a member or a dump with write-through. The store may have their writes,
        so they precede all others, and a retry must find its result.

        Raises:
            RemoteProtocolError: an intent is damaged.
        """
        replica, name = ownership.replica, intents_of(map_name)
        if map_name not in self.behind or not _waiting_bytes(name, ownership):
            return False
        keys = list(replica.keys(name, self._replication.clock.monotonic()))
        for key in keys:
            intent = replica.entry(name, key)
            assert intent is not None, "a listed key has an entry"
            entry, operations = decided(intent)
            if not self.discard_stale(map_name, ownership, key, intent):
                changes = [
                    *self.changes(map_name, key, entry),
                    self.finished(map_name, key, intent),
                ]
                self._commits.commit(ownership, changes, operations)
                self._leases.outdate((ownership.partition, map_name, key))
        return bool(keys)

    def discard_stale(self, map_name: str, ownership: Ownership, key: bytes, intent: Entry) -> bool:
        """Remove an intent if the map or its queue has that write or a later one; return whether it did."""
        held = (ownership.replica.entry(*place) for place in self.keys(map_name, key))
        if is_stale := any(one is not None and one.version >= intent.version for one in held):
            self._commits.commit(ownership, [self.finished(map_name, key, intent)])
        return is_stale

    def finished(self, map_name: str, key: bytes, intent: Entry) -> Change:
        """Return the change that removes an intent. The entry of its write has the same version."""
        return finished(map_name, key, intent.version, self._replication.clock.monotonic())

    def check_frame(self, map_name: str, key: bytes, entry: Entry) -> None:
        """Raise `StoreError` if a write and its queue entry exceed a frame."""
        if map_name in self.behind and not is_loaded(entry):
            size = len(map_name.encode()) + len(key) + len(entry.value or b"")
            if size > (size_max := payload_bytes_max(self._replication.config.limits) // 2):
                raise StoreError(
                    f"an entry of the write-behind map {map_name!r} has {size} bytes, over the limit of"
                    f" {size_max}; raise limits.frame_bytes_max, which must hold it twice"
                )

    def check_memory(self, map_name: str, ownership: Ownership, key: bytes, entry: Entry) -> None:
        """Raise `OverloadedError` if the map's queue or intents are too full for a decided write.

        The limit is by partition, because they cannot be evicted and also fill the backups.
        """
        budget = self._replication.budget
        is_scarce = budget.usage.bytes > (budget.usage.limit or math.inf) / 2
        if not is_scarce or map_name not in self.writing or is_loaded(entry):
            return
        name = queue_of(map_name) if map_name in self.behind else intents_of(map_name)
        growth = weight(key, entry) + len(WRITTEN)
        if (held := ownership.replica.entry(name, key)) is not None and held.value is not None:
            growth -= weight(key, held)
        size, size_max = _waiting_bytes(name, ownership), budget.share / 2
        fits = growth <= 0 or size + growth <= size_max
        if not fits and self._is_reserve_full(name, size, size_max):
            self.full.add()
            self.blocking.add(map_name)
            raise OverloadedError(
                f"the writes of map {map_name!r} that wait for its store fill their share of"
                " limits.memory_bytes_max: is it down, or does it reject rows (store.set_aside)?"
            )

    def _is_reserve_full(self, name: str, size: int, size_max: float) -> bool:
        """Return whether the partitions over `size_max` leave no space for a partition that has `size`.

        They share a reserve, so that a large rejected row blocks no others. The members divide the reserve,
        because all such partitions may have the same backup.
        """
        replication = self._replication
        if size > size_max:
            limit = replication.budget.usage.limit or math.inf
            capacity = QUEUE_RESERVE * limit / len(replication.partitions.table.addresses)
        else:  # The small reserve would throttle a healthy store whose values are all that large.
            capacity = size_max * len(replication.owned)
        sizes = (_waiting_bytes(name, one) for one in replication.owned.values())
        # A running total stops early, which keeps rejections cheap while a store is down.
        return any(total > capacity for total in accumulate(one for one in sizes if one > size_max))

    def _queued(self, store: Store) -> int:
        return self._replication.budget.usage.of(queue_of(store.map)).pending

    def _is_queue_full(self, store: Store) -> bool:
        """Return whether a queue has reached `queue_max`. Held writes do not count, because they stay."""
        excess = self._queued(store) - store.config.queue_max
        return excess >= 0 and excess >= self.held.count(queue_of(store.map))

    def _check_capacity(self, store: Store) -> None:
        if self._is_queue_full(store):
            self.full.add()
            self.blocking.add(store.map)
            raise OverloadedError(
                f"{self._queued(store)} writes of map {store.map!r} wait for its store (queue_max):"
                " is it down?"
            )

    def changes(self, map_name: str, key: bytes, entry: Entry) -> list[Change]:
        """Return the changes of one write: the entry and, with write-behind, its queue entry."""
        change = (map_name, key, entry)
        if is_loaded(entry):
            return [change]
        return [change, queued(map_name, key, entry)] if map_name in self.behind else [change]

    def keys(self, map_name: str, key: bytes) -> list[tuple[str, bytes]]:
        """Return (map, key) of each entry that one write changes."""
        places = [(map_name, key)]
        return [*places, (queue_of(map_name), key)] if map_name in self.behind else places

    def may_write(self, ownership: Ownership) -> bool:
        """Return whether a write to a store may start for a partition."""
        now = self._replication.clock.monotonic()
        is_owner = self._replication.owned.get(ownership.partition) is ownership
        is_current = ownership.serving and not self._replication.awaits_entries(ownership.partition)
        return is_owner and is_current and now >= ownership.stores_resume_at and not self.is_paused

    async def pause_writes(self, timeout: float) -> float:
        """Start no further write to a store, and wait up to `timeout` for the running ones.

        They could otherwise land after the writes of the next owner.

        Returns:
            The seconds of the wait; 0 if no write was running.
        """
        now, owned = self._replication.clock.monotonic, self._replication.owned.values()
        self.is_paused, began_at, seconds = True, now(), 0.0
        while any(one.store_calls for one in owned):
            if seconds >= timeout:
                logger.warning(
                    "leaving.store_busy: a write to a store outlasts this member. It can land after a later"
                    " one, unless the store compares versions"
                )
                break
            await asyncio.sleep(PAUSE_POLL_INTERVAL)
            seconds = now() - began_at
        return seconds

    def resume_writes(self) -> None:
        """Undo `pause_writes`."""
        self.is_paused = False

    def is_locked(self, map_name: str, key: bytes) -> bool:
        """Return whether a write-through call holds or awaits the lock of a key."""
        return (map_name, key) in self._key_locks

    @asynccontextmanager
    async def locked(
        self, map_name: str, keys: Iterable[bytes], deadline: float
    ) -> AsyncIterator[None]:
        """Lock `keys` against other write-through calls; first come, first served.

        The locks cover the time from deciding a write to committing it. They are acquired in sorted order,
        so that two batches cannot deadlock.

        Raises:
            OverloadedError: too many keys are locked, or `deadline` passed during the wait.
        """
        places = [(map_name, key) for key in sorted(dict.fromkeys(keys))]
        limit = self._replication.config.limits.pending_writes_max
        # A batch may exceed the limit, because a large batch could otherwise never start.
        if len(self._key_locks) >= limit:
            raise OverloadedError(f"{limit} writes wait for stores (limits.pending_writes_max)")
        held: list[asyncio.Lock] = []
        for place in places:
            self._key_locks.setdefault(place, (asyncio.Lock(), []))[1].append(None)

        def release(*_: object) -> None:
            for lock in held:
                lock.release()
            for place in places:
                self._key_locks[place][1].pop()
                if not self._key_locks[place][1]:
                    del self._key_locks[place]

        try:
            async with self._until(map_name, deadline):
                for place in places:
                    await self._key_locks[place][0].acquire()
                    held.append(self._key_locks[place][0])
            yield
        finally:
            if inherited := self._outliving.keys() & places[: len(held)]:
                self._outliving.pop(inherited.pop()).add_done_callback(release)
            else:
                release()

    async def complete(self, map_name: str, key: bytes, write: Callable[[], Awaitable[T]]) -> T:
        """Run `write` to its end, even if the caller is cancelled. The caller has locked `key`.

        A cancellation would not stop a driver's thread or a sent statement, which could then land after the
        key's next write. So all locks of the caller's `locked` block stay until `write` has ended.

        Raises:
            IndeterminateError: this member has closed.
        """
        scope = self._replication.scope
        outcome: asyncio.Future[T] = asyncio.get_running_loop().create_future()

        async def run() -> None:
            try:
                outcome.set_result(await write())
            except Exception as error:  # noqa: BLE001  # The caller raises it.
                outcome.set_exception(error)
                mark_retrieved(outcome)

        if not scope.is_closed:
            task = scope.spawn(run(), name="store")
            try:
                await asyncio.wait([task])
            except asyncio.CancelledError:
                self._outliving[map_name, key] = task
                raise
        if not outcome.done():
            raise IndeterminateError("the key's owner closed during a write to its store")
        return outcome.result()

    # -- reads -------------------------------------------------------------------------------

    async def load(
        self, map_name: str, places: Sequence[Place], deadline: float
    ) -> dict[Place, bytes | None]:
        """Load absent keys: from the write-behind queue if they are in it, otherwise from the store.

        Raises:
            StoreError: the store failed.
            NotOwnerError: the partition is not served here any more.
            OverloadedError: `deadline` passed. The running query continues for a retry.
        """
        queries: dict[Place, StoreQuery] = {}
        if len(places) > 1 and not overrides(self.reading[map_name].config.store, "load_many"):
            for place in places:  # Each call gets its own timeout, and its row is stored at once.
                await self._load(map_name, [place], queries, deadline)
        return await self._load(map_name, places, queries, deadline)

    async def _load(
        self,
        map_name: str,
        places: Sequence[Place],
        queries: dict[Place, StoreQuery],
        deadline: float,
    ) -> dict[Place, bytes | None]:
        # Each pass checks every key, because writes and migrations go on during a query.
        while True:
            found: dict[Place, bytes | None] = {}
            missing: dict[Place, Ownership] = {}
            now = self._replication.clock.monotonic()
            for place in places:
                ownership = self._replication.serve(place[0])
                waiting = ownership.replica.entry(queue_of(map_name), place[1])
                if (present := ownership.replica.get(map_name, place[1], now)) is not None:
                    found[place] = present
                elif waiting is not None and waiting.value is not None:
                    found[place] = self._from_queue(map_name, place, ownership, waiting)
                elif place not in queries or place not in queries[place].rows:
                    missing[place] = ownership
                elif isinstance(row := queries[place].rows[place], StoreError):
                    raise StoreError(str(row)) from row.__cause__
                else:
                    found[place] = None if row is None else row[0]
            if not missing:
                return found
            async with self._until(map_name, deadline):
                for place, query in self._queries(map_name, missing).items():
                    queries[place] = query.batch
                for place in missing:
                    await queries[place].waiters.wait()
            for task in (queries[place].waiters.future for place in missing):
                if task.cancelled():
                    raise UnavailableError("the key's owner closed during a load")
                task.result()

    def needs_load(self, request: Any) -> bool:  # Any: a request about one key
        """Return whether the key of `request` is absent and may be in the store."""
        if request.map not in self.reading:
            return False
        now = self._checked_at = self._replication.clock.monotonic()
        replica = self._replication.serve(request.partition).replica
        if isinstance(request, Modify | Execute) and replica.operations.get(request.operation):
            return False  # A retry gets the original response.
        return replica.peek(request.map, request.key, now) is None

    def invalidates(self, request: object) -> bool:
        """Return whether a request discards the cached value of its key, and keeps the row."""
        return type(request) is Modify and (
            request.name == Modification.INVALIDATE
            or (request.name == Modification.DELETE and request.map not in self.writing)
        )

    def stamper(self, map_name: str) -> Stamper:
        """Return the `Stamper` for an operation that follows `needs_load` without an await.

        The operation runs at the instant of that check. If the entry expired in between, it would count as
        absent from the store, and an increment would overwrite the row with 1.
        """
        stamper = self._replication.stamper(map_name)
        stamper.has_store = map_name in self.writing
        if map_name in self.reading:
            stamper.now = self._checked_at
        return stamper

    async def bring_in(self, request: Any, deadline: float) -> None:  # Any: a request about one key
        """Load the key of `request`. Afterwards, an absent key has no row.

        An invalidation may also find the loaded value already removed, so that concurrent ones share a query.

        Raises:
            UnavailableError: the loaded value was evicted at once; the caller retries.
        """
        place = (request.partition, request.key)
        found = await self.load(request.map, [place], deadline)
        if isinstance(request, Modify | Execute):
            self.check_deadline(request.map, deadline)
        if self.needs_load(request) and found[place] is not None and not self.invalidates(request):
            raise UnavailableError(
                f"a value loaded into {request.map!r} was removed before its use"
            )

    async def check_lease(self, request: BeginLoad, granted: LoadTurn) -> LoadTurn:
        """Return `granted` if the store has no row; otherwise the row, or `LOAD_BUSY` during the query.

        The result is `LOAD_LOST` if the lease ends first.

        Raises:
            StoreError: the store failed.
        """
        at = partition, name, key = request.partition, request.map, request.key
        place, ownership = (partition, key), self._replication.serve(partition)
        if (held := self._leases.held(at, request.token, ownership)) is None:
            return LoadTurn(LOAD_LOST, b"")
        lease, attempt = held
        waiting = ownership.replica.entry(queue_of(name), key)
        if waiting is not None and waiting.value is not None:
            if waiting.value == DELETED:
                return (
                    await self._poll_delete(request, attempt) if name in self.writing else granted
                )
            self._leases.finish(at)
            return LoadTurn(LOAD_PRESENT, waiting.value[1:])
        attempt.renewed_at = self._replication.clock.monotonic()
        check = attempt.check = attempt.check or self._queries(name, {place: ownership})[place]
        await check.batch.waiters.wait(WAIT_SECONDS)
        is_held = self._leases.granted.get(at) is lease and lease.attempt is attempt
        if place not in check.batch.rows or lease.is_ended_by_invalidation:
            return LoadTurn(LOAD_BUSY if is_held else LOAD_LOST, b"")
        row = check.batch.rows[place]
        if check is attempt.inherited and (row is None or request.min_ttl == math.inf):
            # The caller repeats its request. It keeps the lease meanwhile, unless a row has ended it.
            attempt.check = None
            return LoadTurn(LOAD_BUSY, b"")
        if isinstance(row, StoreError):
            if is_held:
                self._leases.finish(at)
            raise StoreError(str(row)) from row.__cause__
        return granted if row is None else LoadTurn(LOAD_PRESENT, row[0])

    async def _poll_delete(self, request: BeginLoad, attempt: LeaseAttempt) -> LoadTurn:
        """Request a flush of the key's queued delete, because a factory could still read the row.

        Raises:
            StoreError: the attempt has waited for `operation_timeout`.
        """
        at = request.partition, request.map, request.key
        now = attempt.renewed_at = self._replication.clock.monotonic()
        attempt.blocked_since = min(attempt.blocked_since, now)
        if now - attempt.blocked_since >= self._replication.config.operation_timeout:
            error = StoreError(
                f"a key of map {request.map!r} cannot be loaded until its store has deleted the row:"
                " is the store down or behind, or does it reject the delete (store.set_aside)?"
            )
            self._leases.finish(at, LOAD_FAILED, pack_error(error))
            raise error
        self.blocking.add(request.map)
        self.held.release(request.map, request.key)
        await asyncio.sleep(DELETE_INTERVAL)
        is_held = (lease := self._leases.granted.get(at)) is not None and lease.attempt is attempt
        return LoadTurn(LOAD_BUSY if is_held else LOAD_LOST, b"")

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
        self._keep(ownership, map_name, place[1], (value, RESTORED_TTL), replaced)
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

    def _queries(
        self, map_name: str, missing: Mapping[Place, Ownership]
    ) -> dict[Place, LeaseQuery]:
        """Return the running query for each key. Start one query for all keys that have none."""
        leases = {place: self._lease(map_name, place, owned) for place, owned in missing.items()}
        queries = {place: lease.query for place, lease in leases.items() if lease.query is not None}
        if new := {p: (missing[p], lease) for p, lease in leases.items() if p not in queries}:
            rows: dict[Place, Row] = {}
            task = self._replication.scope.spawn(self._query(map_name, new, rows), name="load")
            batch = StoreQuery(FutureWaiters(task), rows)
            for place in new:
                queries[place] = leases[place].query = LeaseQuery(batch)
        return queries

    def _lease(self, map_name: str, place: Place, ownership: Ownership) -> Lease:
        """Return the key's lease. It may belong to a `get_or_set`, whose factory must not delay reads."""
        at, now = (place[0], map_name, place[1]), self._replication.clock.monotonic()
        lease = self._leases.current(at, ownership, now, lambda _: True)
        if lease is None:
            entry = ownership.replica.entry(map_name, place[1])
            lease = Lease(ownership, version=None if entry is None else entry.version)
            self._leases.grant(at, lease)
        return lease

    async def _query(
        self, map_name: str, leases: Mapping[Place, tuple[Ownership, Lease]], rows: dict[Place, Row]
    ) -> None:
        """Load the leased keys, and put the results that are still valid into `rows`."""
        loaded = await self.reading[map_name].load([key for _, key in leases])
        for (place, held), row in zip(leases.items(), loaded, strict=True):
            if self._end((place[0], map_name, place[1]), *held, row):
                rows[place] = row

    def _end(self, at: LeaseKey, ownership: Ownership, lease: Lease, row: Row) -> bool:
        """End the query of a key, and cache its result if that is still valid.

        Returns:
            Whether the query's readers may use the result.
        """
        _, map_name, key = at
        query, lease.query = lease.query, None
        assert query is not None, "only this method ends a query"
        is_stale = isinstance(row, tuple) and not query.invalidated.isdisjoint(tags_of(row[0]))
        is_usable = self._replication.serves(ownership) and not is_stale
        if self._leases.granted.get(at) is not lease:
            # These readers joined before the lease ended, so they may use the row. It is not cached.
            return is_usable and lease.is_ended_by_invalidation and isinstance(row, tuple)
        held = ownership.replica.entry(map_name, key)
        is_valid = is_usable and lease.version == (None if held is None else held.version)
        if is_valid and isinstance(row, tuple):
            raw, ttl = row
            if lease.tags:
                raw = with_tags(untagged(raw), sorted(lease.tags.union(tags_of(raw))))
            self._keep(ownership, map_name, key, (raw, lease.ttl if ttl == NEVER else ttl), held)
            self._leases.finish(at, LOAD_PRESENT, row[0])
        elif not is_valid or lease.attempt is None:
            self._leases.finish(at)
        return is_valid


def _waiting_bytes(name: str, ownership: Ownership) -> int:
    """Return the size of the live entries of a partition's queue or intents."""
    bookkeeping = ownership.replica.bookkeeping.get(name)
    return bookkeeping.size_bytes if bookkeeping is not None and bookkeeping.pending else 0
