"""Access to one map in terms of bytes: encoding, partitioning, and the choice of where to read."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from copy import copy
from typing import Any, Final, Protocol

from cache.asyncio_cleanup import time_limit
from cache.cluster.ids import MemberId
from cache.cluster.maps.messages import Found, Get, Modification, Modify, Value
from cache.cluster.owner.operations import wire_ttl
from cache.cluster.partitions.table import key_hasher, map_seed, partition_of
from cache.cluster.replication.entries import Entry, remaining
from cache.cluster.replication.operations import OperationIds
from cache.cluster.replication.owned_reads import Hit, KeyPlace
from cache.cluster.replication.recent import OVERHEAD_BYTES, VALUE_BYTES_MAX
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.routing.columns import Columns, Fetched
from cache.cluster.routing.outcomes import each
from cache.cluster.routing.router import Router
from cache.cluster.shared_reads.caller import SharedReader
from cache.cluster.shared_reads.cells import BATCH_KEYS_MAX, name_prefix
from cache.cluster.wire.messages import NEVER
from cache.cluster.wire.registry import Reply
from cache.codec import (
    check_key,
    check_value,
    decode_items,
    decode_value,
    encode_key,
    largest_size,
    naming_key,
    with_tags,
)
from cache.durations import DEFAULT
from cache.errors import CacheError, CodecError, UnavailableError
from cache.keys import K, Key, Ttl
from cache.serializers import Serializer
from cache.values import ValueCodec

ERROR_GRACE: Final = 0.005
"""Seconds after a deadline in which a read may still raise its own error, which names the cause."""


class NearReads(Protocol):
    """The near cache of one map, which `cache.cluster.near` implements."""

    get: Callable[[bytes, float, float | None], bytes | None]
    """Takes (key, now, max_staleness), and returns the cached value if it is fresh enough."""
    peek: Callable[[bytes, float], bytes | None]
    """The thread-safe variant of `get`; takes (key, now)."""
    fetch: Callable[[int, bytes, float | None], Awaitable[bytes | None]]
    """Takes (partition, key, deadline), reads the key from its owner and caches the value."""

    async def get_many(self, columns: Columns[K], share: float) -> Fetched[K]:
        """Return cached values that are fresh enough, and read the other keys from their owners."""
        ...

    def readings(self) -> dict[str, int]:
        """Return the near cache fields of `MapStats`."""
        ...


class KeyRequests(Protocol):
    """Carries requests about one key. `Router` sends them, and a pipeline records them."""

    async def call_owner(self, partition: int, request: Any) -> Reply:  # Any: a map request
        """Run a request on the partition's owner."""

    async def set(
        self, map_name: str, partition: int, key: bytes, value: bytes, ttl: float
    ) -> None:
        """Write a key unconditionally."""

    async def read(
        self, map_name: str, partition: int, key: bytes, deadline: float | None
    ) -> bytes | None:
        """Return a key's encoded value."""


class MapAccess:
    """Encodes keys and values of one map, finds their partition, reads and writes through the router."""

    def __init__(
        self,
        name: str,
        router: Router,
        *,
        ttl: Ttl,
        serializer: Serializer | None = None,
        near: NearReads | None = None,
    ) -> None:
        self.name = name
        self.router = router
        self.requests: KeyRequests = router
        self.operations: OperationIds | None = router.operations
        """Issues the ids of writes. None in a pipeline, whose block may stay open for minutes: an id in
        progress makes the owners keep the results of all later operations of this process.
        """
        self.near = near
        self.partition_count = router.config.partition_count
        codec = ValueCodec(serializer, name)
        self._encode_value, self.decode = codec.encode, codec.decode
        self._seed = map_seed(name)
        self._hasher = key_hasher(name)
        self.default_ttl = NEVER if ttl is DEFAULT else wire_ttl(ttl, NEVER)
        self.now = router.clock.monotonic
        self.site = router.site
        self.validity = router.site.validity
        self._serving = router.site.serving
        self.is_loaded = name in router.read_through
        """Whether the owner loads absent keys from a store."""
        self._reads_here = router.config.read_quorum == 1 and not self.is_loaded
        watches_reads = router.policies.of(name).watches_reads
        keeps_some = router.config.limits.recent_bytes_max > OVERHEAD_BYTES
        # All handles of the map share the decoded values, so a handle with a serializer cannot use them.
        remembers = self._reads_here and serializer is None and not watches_reads and keeps_some
        self.recent: dict[str, Any] = router.site.recent.of(name) if remembers else {}
        """Decoded values of keys that are served here (see `RecentReads`), readable until `validity`."""
        # Any: a value of the map, or a pair of a value and its expiry time.
        self.recent_bytes_max = VALUE_BYTES_MAX if remembers else -1
        """Size of the largest value that `recent` accepts."""
        may_share = self._reads_here and near is None and not watches_reads
        self.shared = router.shared if may_share and name not in router.config.stores else None
        """The entries that siblings have published, if this handle may read them."""
        self._prefix = name_prefix(name)
        self._key_limit = router.config.limits.key_bytes_max
        self._value_limit = router.config.limits.value_bytes_max

    def locate(self, key: Key) -> tuple[bytes, int]:
        """Return the encoded key and its partition.

        Raises:
            CodecError: the key is invalid or too long.
        """
        try:  # Inlines `encode_key` for text, and `partition_of`, because this is the hot path.
            encoded = b"s" + key.encode() if type(key) is str else encode_key(key)
        except UnicodeEncodeError:
            encoded = encode_key(key)  # Raises a descriptive error.
        if len(encoded) > self._key_limit:
            check_key(encoded, self._key_limit)
        hasher = self._hasher  # Calling the attribute directly would be a slower method lookup.
        return encoded, hasher(encoded, self._seed) % self.partition_count

    def columns(self, keys: Iterable[K]) -> Columns[K]:
        """Return `keys` with their encodings and partitions.

        Raises:
            CodecError: a key is invalid or too long.
        """
        columns = Columns.of(keys, self._seed, self.partition_count, self._hasher)
        limit = self._key_limit
        if largest_size(columns.encoded) > limit:
            for encoded in columns.encoded:
                check_key(encoded, limit)
        return columns

    def decode_items(self, keys: list[K], encoded: list[bytes | None]) -> dict[K, object]:
        """Decode the values of many keys, leaving out absent keys."""
        if self.decode is decode_value:
            return decode_items(keys, encoded, decode_value)
        items = zip(keys, encoded, strict=True)
        return {key: self.decode(raw) for key, raw in items if raw is not None}

    def partition_of(self, encoded: bytes) -> int:
        """Return the partition of an encoded key."""
        return partition_of(encoded, self._seed, self.partition_count, self._hasher)

    def owner_of(self, key: Key) -> MemberId | None:
        """Return the owner of a key according to this member's table."""
        return self.router.owner(self.locate(key)[1])

    def encode(self, value: object, tags: Sequence[str] = (), *, key: Key | None = None) -> bytes:
        """Encode a value together with its tags. An error names `key`.

        Raises:
            CodecError: the value cannot be encoded or is too large.
        """
        try:
            encoded = self._encode_value(value)
        except CodecError as error:
            raise naming_key(key, error) from error
        if tags:
            encoded = with_tags(encoded, tags)
        if len(encoded) > self._value_limit:
            check_value(encoded, self._value_limit)
        return encoded

    def seconds(self, ttl: Ttl) -> float:
        """Convert a time to live to its wire form, applying the handle's default."""
        return self.default_ttl if ttl is DEFAULT else wire_ttl(ttl, self.default_ttl)

    # -- one key -----------------------------------------------------------------------------

    async def read(self, key: Key, deadline: float | None = None) -> bytes | None:
        """Return the encoded value of a key, None if it is absent."""
        found = self.look_up(key)
        if isinstance(found, tuple):
            return await self.fetch(found, None, deadline)
        return found.value if isinstance(found, Entry) else found

    async def peek(self, key: Key, deadline: float) -> bytes | None:
        """Read a key like `read`, but do not load it from the map's store."""
        if not self.is_loaded:
            return await self.read(key, deadline)
        encoded, partition = self.locate(key)
        near = self.near if self._serving[partition] is None else None
        if near is None:
            raw = self._read_loaded(encoded, partition)
            return raw or await self.router.peek(self.name, partition, encoded, deadline)
        if (cached := near.get(encoded, self.now(), None)) is not None:
            return cached
        if await self.router.peek(self.name, partition, encoded, deadline) is None:
            return None  # A fetch would load the row.
        return await near.fetch(partition, encoded, deadline)

    def look_up(self, key: Key) -> Hit | KeyPlace | None:
        """Return the value if it is here, None if the key is absent, or else the place to `fetch`."""
        try:  # Inlines `locate`, because this is the hot path.
            encoded = b"s" + key.encode() if type(key) is str else encode_key(key)
        except UnicodeEncodeError:
            encoded = encode_key(key)  # Raises a descriptive error.
        if len(encoded) > self._key_limit:
            check_key(encoded, self._key_limit)
        hasher = self._hasher
        partition = hasher(encoded, self._seed) % self.partition_count
        replica = self._serving[partition]
        if replica is not None and self._reads_here and not replica.pending:
            now = self.now()
            if now <= self.validity.until:
                entries = replica.readable.get(self.name)
                if entries is None:
                    return self._used(replica, encoded, now) if replica.bookkeeping else None
                entry = entries.get(encoded)
                if entry is None or now >= entry.expires_at or entry.value is None:
                    return None
                return entry
        elif self.shared is not None and replica is None:
            if fields := self._read_shared(self.shared, partition, encoded):
                return fields[0]
        return partition, encoded

    def _read_shared(
        self, shared: SharedReader, partition: int, encoded: bytes, counts_miss: bool = True
    ) -> tuple[bytes, int, int, float] | None:
        """Return the fields of an entry that a sibling has published, or None. Thread-safe.

        A stalled member gets None, as for its own keys, so that a caller who polls lets the event loop run.
        """
        cells, now = shared.cells[partition], self.now
        if cells is None or now() > self.validity.until:
            shared.is_wanted = True
            return None
        fields = cells.read(self._prefix + encoded)
        if fields or counts_miss:
            shared.count(self.name, (encoded,), fields)
        return fields

    def shared_entry(self, partition: int, encoded: bytes) -> Found | None:
        """Return the response to `GetEntry` from shared memory, or None if the owner has to be queried."""
        if self.shared is None or self._serving[partition] is not None:
            return None
        cells = self.shared.cells[partition]
        fields = self._read_shared(self.shared, partition, encoded)
        if cells is None or fields is None:
            return None
        value, hlc, origin, expires_at = fields
        return Found(value, remaining(expires_at, cells.now()), hlc, origin)

    def shared_values(self, owner: MemberId | None, batch: Columns[K]) -> list[bytes] | None:
        """Return the encoded values of one owner's keys if all are in shared memory, or else None.

        A request reads an owner's keys at one instant. Cells mixed with a later response could show half of
        a transaction.
        """
        shared, prefix = self.shared, self._prefix
        if shared is None or len(batch.keys) > BATCH_KEYS_MAX:
            return None
        cells = shared.cells[batch.partitions[0]]
        if cells is None or self.now() > self.validity.until:
            shared.is_wanted |= owner != self.site.member
            return None
        values = cells.read_all([prefix + encoded for encoded in batch.encoded])
        shared.count(self.name, batch.encoded, values)
        return values

    def fetch(
        self, place: KeyPlace, max_staleness: float | None, deadline: float | None = None
    ) -> Awaitable[bytes | None]:
        """Read the encoded value at `place` from the near cache or the owner."""
        partition, encoded = place
        if max_staleness is None and self.near is None and not self.is_loaded:
            return self.requests.read(self.name, partition, encoded, deadline)
        return self._read_elsewhere(encoded, partition, max_staleness, deadline)

    def _used(self, replica: PartitionReplica, encoded: bytes, now: float) -> Entry | None:
        """Return the live entry of a key, or None, and record the access."""
        entry = replica.use(self.name, encoded, now)
        return None if entry is None or entry.value is None or now >= entry.expires_at else entry

    def remember(self, key: str, entry: Entry, value: object) -> None:
        """Offer `recent` the value of an entry that was read in this iteration of the event loop."""
        if self.site.recent.sample_read():
            encoded, partition = self.locate(key)
            replica = self._serving[partition]
            if replica is not None and replica.entry(self.name, encoded) is entry:
                replica.cache_read(self.site.recent, self.name, encoded, value, entry)

    async def _read_elsewhere(
        self, encoded: bytes, partition: int, max_staleness: float | None, deadline: float | None
    ) -> bytes | None:
        if self.is_loaded and (raw := self._read_loaded(encoded, partition)) is not None:
            return raw
        if self.near is not None and self._serving[partition] is None:
            cached = self.near.get(encoded, self.now(), max_staleness)
            return (
                cached
                if cached is not None
                else await self.near.fetch(partition, encoded, deadline)
            )
        if max_staleness is None:
            return await self.requests.read(self.name, partition, encoded, deadline)
        request = Get(self.name, partition, encoded, False)
        reply, _, _ = await self.router.read_on_owner(partition, request, deadline)
        assert isinstance(reply, Value)
        return reply.value

    def _read_loaded(self, encoded: bytes, partition: int) -> bytes | None:
        """Read a key of a read-through map locally. None means that the caller must query the owner."""
        replica, now = self._serving[partition], self.now()
        is_current = now <= self.validity.until
        is_enough = self.router.config.read_quorum == 1 and is_current
        if replica is None or replica.pending or not is_enough:
            return None
        return replica.get(self.name, encoded, now)

    async def read_each(self, keys: Collection[K], deadline: float) -> dict[K, bytes | None]:
        """Read keys one by one, with retries; return their encoded values. No read starts after a failure.

        Raises:
            RejectedError: some keys could not be read by `deadline`.
        """
        found: dict[K, bytes | None] = {}
        errors: list[CacheError] = []

        async def read(key: K) -> None:
            if errors:
                return
            try:
                found[key] = await self.read(key, deadline)
            except CacheError as error:
                errors.append(error)

        # The first attempt of a read ignores the deadline, and may succeed for key after key.
        with suppress(TimeoutError):
            async with time_limit(deadline + ERROR_GRACE - self.now()):
                await each(keys, read)
        if errors:
            raise errors[0]
        if len(found) < len(keys):
            timeout = self.router.config.operation_timeout
            owner = self.owner_of(next(key for key in keys if key not in found))
            raise UnavailableError(
                f"not all keys were read within operation_timeout={timeout} s: the first missing one belongs"
                f" to {owner}; if that member is healthy, read fewer keys in one call"
            )
        return found

    def recording(self, recorder: KeyRequests) -> MapAccess:
        """Return a copy of this object that passes its requests to `recorder`, for a pipeline."""
        other = copy(self)
        other.requests, other.operations = recorder, None
        other.near = other.shared = None
        other._reads_here = other.is_loaded = False  # A read may follow a write in the pipeline.
        other.recent, other.recent_bytes_max = {}, -1
        return other

    def read_here(self, key: Key) -> Hit | None:
        """Return the live entry of an owned key, or the encoded value from the near cache or shared memory.

        Another thread may read without a lock while the event loop changes the replica:

        1. A lookup is a few atomic reads of lists and of dicts with `bytes` keys. Entries are immutable.
        2. An overwrite may remove a key and insert it again. None therefore does not prove absence, and the
           caller has to use the event loop.
        3. The partition may migrate between the lookups in the table and in the replica. The entry was then
           still current when the call began, because a replica only receives newer values or rolls back
           unacknowledged ones.

        A value leaves `recent` before it is replaced, so a reader that finds it there began before the
        replacement ended. For the near cache, see `MapEntries.peek`.
        """
        near = self.near
        if near is None and not self._reads_here:
            return None
        encoded, partition = self.locate(key)
        replica = self._serving[partition]
        if replica is None and self.shared is not None:
            # The `get` that follows a miss counts it.
            fields = self._read_shared(self.shared, partition, encoded, counts_miss=False)
            return fields[0] if fields else None
        now = self.now()
        if replica is None:
            return None if near is None else near.peek(encoded, now)
        if not self._reads_here or now > self.validity.until:
            return None
        entry = self._used(replica, encoded, now)
        return None if replica.pending else entry

    async def modify(
        self,
        name: Modification,
        key: Key,
        value: bytes = b"",
        ttl: Ttl = DEFAULT,
        *,
        number: int = 0,
    ) -> bytes | None:
        """Run a modification on the key's owner; return its result."""
        encoded, partition = self.locate(key)
        seconds, ids = self.seconds(ttl), self.operations
        if ids and self.router.pacer.must_wait():
            await self.router.pacer.wait()
        operation, finished_below = (ids.begin(), ids.lowest()) if ids else (0, 0)
        try:
            request = Modify(
                self.name,
                partition,
                encoded,
                operation,
                name,
                value,
                seconds,
                number,
                finished_below,
            )
            reply = await self.requests.call_owner(partition, request)
        finally:
            if ids:
                ids.end(operation)
        assert isinstance(reply, Value)
        return reply.value
