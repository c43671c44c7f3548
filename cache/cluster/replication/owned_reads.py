"""Reads one key on a member: from the cache of decoded values, else the local replica, else the owner.

These are the most frequent calls, so a cached read runs only their first few lines.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar, cast, overload

from cache.cluster.partitions.stalls import Validity
from cache.cluster.replication.entries import Entry
from cache.cluster.replication.recent import SHARED
from cache.errors import CodecError

if TYPE_CHECKING:
    from cache.keys import Key

V = TypeVar("V")
D = TypeVar("D")

Hit = Entry | bytes
"""A value found without a request: an owned entry, or encoded bytes from a sibling or the near cache."""

KeyPlace = tuple[int, bytes]
"""The partition and the encoding of a key."""


class Counts:
    """Operations of one member on one map; see `CacheStats`."""

    __slots__ = ("deletes", "hits", "misses", "sets")

    def __init__(self) -> None:
        self.hits = 0
        self.misses = 0
        self.sets = 0
        self.deletes = 0


class ReadSource(Protocol):
    """The access to one map that `OwnedReads` needs."""

    recent: dict[str, Any]  # Any: a value, or a pair of a value and its expiry.
    recent_bytes_max: int
    validity: Validity
    now: Callable[[], float]
    decode: Callable[[bytes], object]

    def look_up(self, key: Key) -> Hit | KeyPlace | None:
        """Return the value if it is here, None if the key is absent, or else the place to `fetch`."""
        ...

    def fetch(self, place: KeyPlace, max_staleness: float | None) -> Awaitable[bytes | None]:
        """Read the encoded value of a key that `look_up` could not read, None if it is absent."""
        ...

    def read_here(self, key: Key) -> Hit | None:
        """Return the live entry of a locally served key, the bytes of a near cache entry, or None."""
        ...

    def remember(self, key: str, entry: Entry, value: object) -> None:
        """Cache the value of an entry that was read in this iteration of the event loop."""
        ...


class OwnedReads(Generic[V]):
    """Implements `get` of a map, and its synchronous counterpart for local keys."""

    def __init__(
        self, access: ReadSource, counts: Counts, on_unreadable: Callable[[CodecError], None]
    ) -> None:
        self._on_unreadable = on_unreadable
        self._counts = counts
        self._recent: dict[str, Any] = access.recent  # Any: see `ReadSource`.
        self._recent_bytes_max = access.recent_bytes_max
        self._validity = access.validity
        self._now = access.now
        self._reads_from: ReadSource = access

    @overload
    async def get(self, key: Key, *, max_staleness: float | None = None) -> V | None: ...
    @overload
    async def get(self, key: Key, default: D, *, max_staleness: float | None = None) -> V | D: ...
    async def get(
        self, key: object, default: object = None, max_staleness: object = None
    ) -> object:
        """Return the value of `key`, or `default`. A stored None is a value: see `exists`.

        `max_staleness` limits the seconds by which this read may lag behind the owner. It tightens the bound
        of the near cache, and 0 always reads from the owner. It also keeps backups from responding in place
        of an unresponsive owner.
        """
        if max_staleness is not None and not max_staleness >= 0:  # type: ignore[operator]
            raise ValueError(f"max_staleness={max_staleness!r}: must be 0 seconds or more")
        if type(key) is str and (value := self._recent.get(key)) is not None:
            now = self._now()
            if now <= self._validity.until:
                if type(value) is not tuple:
                    self._counts.hits += 1
                    return value
                if now < value[1]:
                    self._counts.hits += 1
                    return value[0]
        source = self._reads_from
        found = source.look_up(key)  # type: ignore[arg-type]
        if type(found) is tuple:
            found = await source.fetch(found, max_staleness)  # type: ignore[arg-type]
        if found is None:
            self._counts.misses += 1
            return default
        decode = source.decode  # Calling the attribute directly would be a slower method lookup.
        try:
            value = self._value_of(key, found) if type(found) is Entry else decode(found)  # type: ignore[arg-type]
        except CodecError as error:
            self._on_unreadable(error)
            self._counts.misses += 1
            return default
        self._counts.hits += 1
        return value

    @overload
    def read_here(self, key: Key, missing: None) -> V | None: ...
    @overload
    def read_here(self, key: Key, missing: D) -> V | D: ...
    def read_here(self, key: object, missing: object) -> object:
        """Return the value of `key` if this member can read it without a request, else `missing`."""
        if type(key) is str and (value := self._recent.get(key)) is not None:
            now = self._now()
            if now <= self._validity.until:
                if type(value) is not tuple:
                    self._counts.hits += 1
                    return value
                if now < value[1]:
                    self._counts.hits += 1
                    return value[0]
        found = self._reads_from.read_here(cast("Key", key))
        if found is None:
            return missing
        try:
            value = self._value_of(key, found)
        except CodecError:
            return missing  # The caller goes on to `get`, which counts it.
        self._counts.hits += 1
        return value

    def _value_of(self, key: object, found: Hit) -> object:
        """Decode an owned entry and cache its value, or decode the bytes of a near cache entry."""
        raw = found.value if isinstance(found, Entry) else found
        assert raw is not None, "an entry that was found is live"
        value: object = self._reads_from.decode(raw)
        if len(raw) <= self._recent_bytes_max and type(value) in SHARED:
            if type(key) is str and isinstance(found, Entry):
                self._reads_from.remember(key, found, value)
        return value
