"""`TableHandle`: the map of `local://`. Its operations carry references, and plain calls skip them."""

from __future__ import annotations

import math
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from cache.backends.local.backend import TableBackend
from cache.backends.local.eviction import USES_MAX, Entry
from cache.backends.local.settings import TableSettings
from cache.backends.local.store import EmptyStore, HeldCollection
from cache.errors import CodecError
from cache.features.backend import Backend
from cache.features.entries.options import check_staleness
from cache.features.handle import Codec, Handle, ReadHere
from cache.values.codec import (
    FINGERPRINT_BYTES,
    after_key_notes,
    check_value,
    decode_value,
    naming_key,
    refer,
)
from cache.values.entries import UNKNOWN, CacheEntry
from cache.values.keys import Key, check_plain_key
from cache.values.sharing import IMMUTABLE, REUSABLE, check_reusable, copier, private_copy
from cache.values.unusable import OtherCodeError

if TYPE_CHECKING:
    from cache.features.events import EntryEvents

# Any: in this module, the cache's values.

NEVER: Final = math.inf

STRICT_KEY_BYTES_MAX: Final = 64 << 10
STRICT_VALUE_BYTES_MAX: Final = 64 << 20

Copy = Callable[[Any], Any]
Lookup = Callable[[Key], Entry[Any] | None]


class _Typed(bytes):
    """A function's result in a strict table. Other readers get its plain data, as from a cluster."""


class TableHandle(Handle):
    """A map of objects. Unless its settings say otherwise, callers share them."""

    backend: TableBackend
    never_waits = True
    knows_ages = False

    def __init__(self, backend: TableBackend, settings: TableSettings) -> None:
        limit = STRICT_KEY_BYTES_MAX if settings.strict else math.inf
        super().__init__(backend, "local", serializer=settings.serializer, key_bytes_max=limit)
        self.keeps_nothing = isinstance(backend.store, EmptyStore)
        self.is_private = not settings.strict
        self.needs_types &= settings.strict
        self._store, self._now = backend.store, backend.now
        self._has_max_bytes = settings.max_bytes is not None
        self._copy: Copy | None = _deep_copy if settings.copy else None
        """Copies a value at each write and each read."""
        if settings.strict or settings.serializer == "pickle":
            self._copy = partial(_round_trip, self.item_codec)
        self.codec = _referring(self._copy, self._copy)
        self.plain_codec = _referring(self._copy, self._copy or private_copy)
        self._is_direct = self._copy is None and settings.max_idle is None
        self._lookup: Lookup = self._store.entries.get
        self._read_slowly = super().value_reader(self.codec)
        self._copying_fingerprints: set[bytes] = set()
        if self._is_direct:
            self.get_here = self._get
        if self._copy is None:
            self.set_here = self._set

    def __repr__(self) -> str:
        return f"in {self.backend!r}"

    def backend_for(self, feature: str) -> Backend:
        """Return the store in memory that has all but the entries."""
        if feature == "collections" and not isinstance(self._lookup, partial):
            # Only a cache with collections pays for keeping them from the direct path of reads.
            self._lookup = partial(_plain_entry, self._lookup)
        return self.backend.shared()

    def encode(self, key: Key | None, value: object, codec: Codec | None = None) -> bytes:
        """Return a reference to a value, or raise `CodecError`."""
        if codec is self.item_codec:
            return super().encode(key, value, codec)
        try:
            reference: Any = (codec or self.codec).encode(value)
        except CodecError as error:
            raise naming_key(key, error) from error
        if self._has_max_bytes and key is not None:
            self._store.check_size(check_plain_key(key), reference.value)
        return reference  # type: ignore[no-any-return]

    def fingerprinted(
        self, fingerprint: bytes, typed: Codec | None, key_notes: bytes = b"", *, copies: bool
    ) -> Codec:
        """Return the codec of a cached function."""
        if typed is not None:
            return _referring(
                lambda value: _Typed(typed.encode(value)), typed.decode, fingerprint, key_notes
            )
        copy = self._copy or (private_copy if copies else None)
        if copies:
            self._copying_fingerprints.add(fingerprint)
        return _referring(copy, copy, fingerprint, key_notes)

    def shortest_lifetime(self, ttl: float) -> float:
        """Return what the jitter leaves of `ttl` at least."""
        return self._store.shortest_lifetime(ttl)

    def events(self, **options: Any) -> EntryEvents:
        """Return a stream of changes. The values in its events are shared like those of `get`."""
        from cache.backends.local.changes import ChangeLog, LocalEvents  # noqa: PLC0415

        def copy(value: object) -> object:
            return (
                None
                if type(value) is HeldCollection
                else self._copy(value)
                if self._copy
                else value
            )

        with self.backend.lock:
            log = self._store.changes = self._store.changes or ChangeLog()
        return LocalEvents(log, self.backend.lock, self.backend.tick, copy, **options)

    # -- the direct paths ----------------------------------------------------------------------

    def value_reader(self, codec: Codec) -> ReadHere:
        """Return a reader that takes no lock for a hit."""
        if not self._is_direct:
            return super().value_reader(codec)
        if codec is self.codec:
            return self._get
        return self._result_reader(codec.fingerprint, super().value_reader(codec), with_ttl=False)

    def entry_reader(self, codec: Codec) -> ReadHere:
        """Return a reader that takes no lock for a hit."""
        if not self._is_direct:
            return super().entry_reader(codec)
        return self._result_reader(codec.fingerprint, lambda *_: UNKNOWN, with_ttl=True)

    def _get(self, key: Key, default: object = None, max_staleness: object = None) -> object:
        if max_staleness is not None:
            check_staleness(max_staleness)
        try:
            entry = self._lookup(key)
        except TypeError:  # It has no hash, so the slow path refuses it.
            entry = None
        # Only text takes this path: 1.0 and True would find the entry of 1, but are invalid keys.
        if entry is None or type(key) is not str or NEVER != entry[1] <= self._now():
            return self._read_slowly(key, default)
        if entry[3] != USES_MAX:
            self._record(key)
        self.hits += 1
        return entry[0]

    def _result_reader(
        self, fingerprint: bytes, read_slowly: ReadHere, *, with_ttl: bool
    ) -> ReadHere:
        lookup, now, backend = self._store.entries.get, self._now, self.backend
        copy = self._copy_of if fingerprint in self._copying_fingerprints else None

        def read_here(key: Key, default: object) -> object:
            entry = lookup(key)
            if entry is None and not backend.has_closed:
                self.misses += 1
                return default
            if entry is None or entry[4] != fingerprint or NEVER != entry[1] <= now():
                return read_slowly(key, default)
            if entry[3] != USES_MAX:
                self._record(key)
            self.hits += 1
            value = entry[0] if copy is None else copy(key, entry)
            return CacheEntry(value, entry[1] - now()) if with_ttl else value

        return read_here

    def _record(self, key: Key) -> None:
        with self.backend.lock:
            if key in self._store.entries:
                self._store.record(key)

    def _copy_of(self, key: Key, entry: Entry[Any]) -> object:
        """Keep the `copier` of a stored value, so that only its first copy examines it."""
        store, value = self._store, entry[0]
        if (known := store.copiers.get(key)) is not None and known[0] is value:
            return known[1]()
        if type(value) in IMMUTABLE or self._has_max_bytes:  # No limit would count a copier.
            return private_copy(value)
        copy = copier(value)
        with self.backend.lock:
            if (kept := store.entries.get(key)) is not None and kept[0] is value:
                store.copiers[key] = value, copy
        return copy()

    def _set(self, key: Key, value: Any, seconds: float | None, tags: tuple[str, ...]) -> None:
        if type(value) not in REUSABLE:
            check_reusable(value)
        backend, key = self.backend, key if type(key) is str else check_plain_key(key)
        with backend.lock:
            now = backend.tick()
            expiry = NEVER if seconds is None else self._store.expires_at(seconds, now)
            self._store.put(key, value, expiry, now, tags)
            self.sets += 1
            if loads := backend.rows.leases.running:
                loads.pop(key, None)
            if backend.timer is None and (expiry != NEVER or not self._is_direct):
                backend.plan_sweep(now)


def _referring(
    copy_in: Copy | None, copy_out: Copy | None, fingerprint: bytes = b"", key_notes: bytes = b""
) -> Codec:
    head = fingerprint + key_notes

    def encode(value: object) -> bytes:
        if type(value) not in REUSABLE:
            check_reusable(value)
        return refer(value if copy_in is None else copy_in(value), head)

    def decode(encoded: Any) -> object:  # Any: a `Reference`, or the head of a collection
        if fingerprint and encoded != fingerprint:
            if not encoded.startswith(fingerprint):
                raise OtherCodeError
            after_key_notes(encoded[FINGERPRINT_BYTES:])
        value = encoded.value if fingerprint else decode_value(encoded)
        return value if copy_out is None else copy_out(value)

    return Codec(encode, decode, fingerprint)


def _plain_entry(lookup: Lookup, key: Key) -> Entry[Any] | None:
    entry = lookup(key)
    return None if entry is None or type(entry[0]) is HeldCollection else entry


def _deep_copy(value: object) -> object:
    try:
        return deepcopy(value)
    except TypeError as error:
        raise CodecError(
            f"the value cannot be copied ({error}); convert it, or open the cache without copy=true"
        ) from error


def _round_trip(codec: Codec, value: object) -> object:
    encoded = value if type(value) is _Typed else codec.encode(value)
    check_value(encoded, STRICT_VALUE_BYTES_MAX)
    return codec.decode(encoded)
