"""`Handle`: one map on one backend, with the encoding and the counts that all its namespaces share."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from msgspec.structs import replace

from cache.errors import CodecError, ConfigError
from cache.features.backend import Backend, KeyReader, lacking
from cache.features.drivers import drive, is_blocking
from cache.features.entries.wide import Scan
from cache.features.registry import Processors
from cache.store.addresses import TOPICS, At
from cache.store.counts import CallCounts, Functions
from cache.store.eviction import Count
from cache.store.rows import Totals
from cache.values.codec import (
    FINGERPRINT_BYTES,
    FINGERPRINTED,
    KEY_NOTES,
    SHAPED,
    after_key_notes,
    check_key,
    decode_value,
    encode_key,
    encode_value,
    is_collection,
    naming_key,
)
from cache.values.encoder import ValueCodec
from cache.values.entries import UNKNOWN, CacheStats
from cache.values.keys import Key
from cache.values.serializers import Serializer
from cache.values.unusable import OtherCodeError, Unusable

if TYPE_CHECKING:
    from cache.features.events import EntryEvents
    from cache.features.loads.results import Source
    from cache.features.topics.plain import TopicCounts

# ruff: noqa: PLC0415  (a feature is imported on its first use)
# Any: in this module, the values of the map.

ReadHere = Callable[..., Any]
"""Takes a key and a default. Returns what `get` would, or `UNKNOWN` if that takes a wait."""


class Codec(NamedTuple):
    """Turns values into what operations carry, and back. Both raise `CodecError`."""

    encode: Callable[[object], bytes]
    decode: Callable[[bytes], Any]
    fingerprint: bytes = b""
    """Precedes each value, for the results of a cached function."""


class Handle:
    """A map in a store. A backend whose maps differ from that has a subclass.

    Args:
        backend: runs the operations.
        name: the map's name.
        serializer: converts values to bytes.
        processors: those of this process.
        database: the map's store, if this process has one.
        key_bytes_max: the limit of an encoded key.
    """

    runs_in_any_thread = True
    """Whether `drive` can run its operations. Otherwise they need an event loop."""
    is_private = False
    """Whether no other process reads its keys, which may then name objects by their identity."""
    keeps_nothing = False
    """Whether every key is always absent."""
    never_waits = False
    """Whether every operation ends at once, so that none needs a timeout."""
    knows_ages = True
    """Whether versions are instants, and values have a size."""
    values_at_once = 1
    """Values that `items` and `find` read ahead. Only a round trip is worth their memory."""
    first_pause = 0.1
    """Seconds until a waiter first asks again for another process's load, unless a signal wakes it."""
    get_here: ReadHere | None = None
    """Does every `get` without a wait, and takes all its arguments."""
    set_here: Callable[[Key, Any, float | None, tuple[str, ...]], None] | None = None
    """Does a plain `set` without an operation."""
    _taken: CallCounts | None = None
    """The counts that the backend's tally has. None if the constructor has failed."""

    def __init__(
        self,
        backend: Backend,
        name: str,
        *,
        serializer: Serializer | Literal["pickle"] | None = None,
        processors: Processors | None = None,
        database: Source | None = None,
        key_bytes_max: float = 64 << 10,
    ) -> None:
        self.name = name
        self.backend = backend
        self.reader: KeyReader = backend
        self.processors = processors or Processors()
        self.own_database = database
        self.may_have_database = database is not None
        self.edit = backend.run if database is None else database.edit_one
        """Runs an operation that changes a key."""
        self._key_bytes_max = key_bytes_max
        encoding = ValueCodec(serializer, name)
        self.codec = self.item_codec = Codec(encoding.encode, encoding.decode)
        self.plain_codec = Codec(encode_value, decode_value)
        """That of processors, to which no serializer applies."""
        self.needs_types = serializer is None
        """Whether a class can be stored only with a declared type."""
        self.definitions: dict[str, Any] = {}
        """The decorator's record of each function with default keys, by their prefix."""
        self.unusable = Unusable(name)
        self.hits = self.misses = self.sets = self.deletes = 0
        self.fetched = 0
        """The reads among the hits and misses that this process could not serve by itself."""
        self.functions = Functions()
        self._taken = CallCounts()
        self.sample = backend.tally.sample
        backend.tally.follow(self)

    def __del__(self, is_exiting: Callable[[], bool] = sys.is_finalizing) -> None:
        if self._taken is not None and not is_exiting():
            self.backend.tally.add(self)

    def __repr__(self) -> str:
        return f"{self.name!r} of {self.backend!r}"

    def _take_calls(self) -> CallCounts:
        taken, self._taken = (
            self._taken,
            CallCounts(self.hits, self.misses, self.sets, self.deletes),
        )
        return self._taken.minus(taken or CallCounts())

    def backend_for(self, feature: str) -> Backend:
        """Return the backend that has a feature, such as "locks", or raise `ConfigError`."""
        self.require(feature)
        return self.backend

    def has(self, feature: str) -> bool:
        """Return whether the backend has a feature beyond entries."""
        return True

    def require(self, feature: str) -> None:
        """Raise `ConfigError` unless the backend has a feature."""
        if not self.has(feature):
            raise lacking(repr(self.backend), feature)

    # -- keys and values -----------------------------------------------------------------------

    def at(self, key: Key) -> At:
        """Return the address of a key, or raise `CodecError`."""
        encoded = encode_key(key)
        if len(encoded) > self._key_bytes_max:
            check_key(encoded, int(self._key_bytes_max))
        return self.backend.locate(self.name, encoded)

    def encode(self, key: Key | None, value: object, codec: Codec | None = None) -> bytes:
        """Return a value as operations carry it, or raise a `CodecError` that names the key."""
        try:
            encoded = (codec or self.codec).encode(value)
            self.backend.check_size(len(encoded))
        except CodecError as error:
            raise naming_key(key, error) from error
        return encoded

    def decoded(self, encoded: bytes | None, default: object, codec: Codec | None = None) -> Any:
        """Return a value, or `default` if it is absent or unreadable."""
        return self.unusable.read((codec or self.codec).decode, encoded, default)

    def is_outdated(self, encoded: bytes | None) -> bool:
        """Return whether an edit of its classes has made an entry absent. One that stands for a row stays."""
        is_checked = (encoded or b"")[:1] == SHAPED and self.database is None
        return is_checked and self.decoded(encoded, UNKNOWN) is UNKNOWN

    def counted(self, encoded: bytes | None, default: object, codec: Codec | None = None) -> Any:
        """Return `decoded`, and count a hit or a miss."""
        if (value := self.decoded(encoded, UNKNOWN, codec)) is UNKNOWN:
            self.misses += 1
            return default
        self.hits += 1
        return value

    def as_read(self, value: object) -> Any:
        """Return a value as a read would, without I/O. Raises `CodecError` like a write."""
        return self.codec.decode(self.encode(None, value))

    def fingerprinted(
        self, fingerprint: bytes, typed: Codec | None, key_notes: bytes = b"", *, copies: bool
    ) -> Codec:
        """Return the codec of a cached function.

        `typed` encodes by its return annotation. With `copies`, no two reads may share an object.
        """
        encode, decode, _ = typed or self.codec
        head = fingerprint + key_notes

        def decode_own(encoded: bytes) -> object:
            if encoded.startswith(fingerprint):
                own = encoded[FINGERPRINT_BYTES:]
                return decode(after_key_notes(own) if own[:1] == KEY_NOTES else own)
            if encoded[:1] == FINGERPRINTED or self.database is None:
                raise OtherCodeError
            return decode(encoded)  # It stands for the key's row.

        return Codec(lambda value: head + encode(value), decode_own, fingerprint)

    def shortest_lifetime(self, ttl: float) -> float:
        """Return the fewest seconds that `get_entry` may report for a value just stored with `ttl`."""
        return ttl

    # -- reads without a wait ------------------------------------------------------------------

    def value_reader(self, codec: Codec) -> ReadHere:
        """Return the function that serves a `get` which needs no wait. Any thread may call that."""
        name, decode, turns = self.name, codec.decode, self.sample.turns

        def read_here(key: Key, default: object = None) -> object:
            encoded = self.reader.peek(name, key)
            if encoded is None:
                if self.may_have_database and self.loads_rows:
                    return UNKNOWN
            elif encoded is UNKNOWN:
                return UNKNOWN
            else:
                try:
                    value = decode(encoded)
                except CodecError as error:
                    self.unusable.count_unreadable(error)
                else:
                    self.hits += 1
                    if next(turns):  # An owner samples the reads that reach it.
                        self.sample.add(name, key)
                    return value
            self.misses += 1
            if next(turns):
                self.sample.add(name, key)
            return default

        return read_here

    def entry_reader(self, codec: Codec) -> ReadHere:
        """Like `value_reader`, for a `CacheEntry` with the value and the seconds it has left."""
        return lambda key, default: UNKNOWN

    def reader_within(self, max_staleness: float) -> KeyReader:
        """Return a reader whose values lag by at most so many seconds."""
        return self.reader

    # -- the map's database --------------------------------------------------------------------

    @property
    def database(self) -> Source | None:
        """The map's store. In a cluster, an operation or `find_database` must have come first."""
        return self.own_database

    @property
    def loads_rows(self) -> bool:
        """Whether a miss may have to load the key."""
        database = self.database
        return database is not None and database.reads

    async def find_database(self) -> Source | None:
        """Return the map's store, which in a cluster may be another process's."""
        return self.database

    # -- what a cluster does in another way ----------------------------------------------------

    async def execute_elsewhere(
        self, at: At, function: str, arguments: Sequence[object], ttl: float | None
    ) -> object:
        """Have another process run a processor that this one lacks."""
        return self.processors.named(function)  # It raises, because there is no other.

    async def run_together(self, calls: Iterable[Coroutine[Any, Any, None]]) -> None:
        """Run the calls of a pipeline, which have no keys in common."""
        for call in calls:
            await call

    def partition_of(self, at: At) -> int:
        """Return the partition of a key."""
        raise ConfigError(f"map {self!r} has no partitions, because it is not on several hosts")

    def owner_of(self, at: At) -> str | None:
        """Return the member that owns a key, as far as this process knows."""
        raise ConfigError(f"map {self!r} has no owners, because it is not on several hosts")

    # -- the whole map -------------------------------------------------------------------------

    async def pages(self, prefix: str, limit: int) -> AsyncIterator[list[bytes]]:
        """Yield the encoded keys that begin with `prefix`, each once, looking at `limit` in a step."""
        scans = [Scan(part, 0, limit, prefix.encode()) for part in self.backend.parts(self.name)]
        while scans:
            for scan, (keys, after) in await self.backend.run_parts([scans.pop()]):
                scans += [] if after is None else [replace(scan, after=after)]
                yield keys
            await is_blocking()

    def events(self, **options: Any) -> EntryEvents:  # Any: the options of `EntryEvents`
        """Return a stream of the map's changes."""
        from cache.features.events import StoredEvents

        def decode(encoded: bytes) -> object:
            return None if is_collection(encoded) else self.decoded(encoded, None)

        return StoredEvents(self.backend_for("entry events"), self.name, decode, **options)

    def topic_counts(self) -> TopicCounts:
        """Return the numbers of subscribers."""
        from cache.features.topics.plain import CountListeners

        backend = self.backend_for("topics")
        return drive(backend.run(CountListeners(backend.locate(TOPICS, b""))))

    def totals(self) -> Totals:
        """Return the size and the losses of the map, without a wait for another host."""
        parts = drive(self.backend.run_parts([Count(at) for at in self.backend.parts(self.name)]))
        return Totals(*map(sum, zip(*(totals for _, totals in parts), strict=True)))

    def stats(self) -> CacheStats:
        """Return this handle's counts, and `totals`."""
        totals = self.totals()
        return CacheStats(
            hits=self.hits,
            misses=self.misses,
            sets=self.sets,
            deletes=self.deletes,
            evictions=totals.evicted,
            expired=totals.expired,
            entries=totals.entries,
            bytes=totals.bytes,
            unreadable=self.unusable.unreadable,
            unstorable=self.unusable.unstorable,
        )
