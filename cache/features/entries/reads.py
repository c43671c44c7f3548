"""The methods of a map that read by key."""

from __future__ import annotations

import math
from collections.abc import Iterable
from contextlib import suppress
from itertools import compress
from typing import Any, Final

from cache.api import V
from cache.errors import CodecError, RejectedError, WrongTypeError
from cache.features.backend import Backend
from cache.features.drivers import is_blocking
from cache.features.entries.operations import Get, Renew
from cache.features.entries.options import format_version
from cache.features.handle import Handle
from cache.features.loads.loader import Loader
from cache.store.addresses import At
from cache.store.rows import VERSIONS_PER_SECOND, Entry
from cache.values.codec import is_collection
from cache.values.entries import ABSENT, UNKNOWN, CacheEntry
from cache.values.keys import K, Key, check_keys

SLICE: Final = 4096
"""Keys that a call handles before other tasks get a turn."""


class Reads(Handle[V]):
    """Reads of one key or many."""

    def read_here(self, key: Key, default: object = None) -> Any:  # Any: a value of the map
        """Return what `get` would, or `UNKNOWN` if that takes a wait. Any thread may call this."""
        encoded = self._reader.peek(self.name, key)
        if encoded is None:
            if self._loads_rows:
                return UNKNOWN
        elif encoded is UNKNOWN:
            return UNKNOWN
        else:
            try:
                value = self._decode(encoded)
            except CodecError as error:
                self._unusable.count_unreadable(error)
            else:
                self._hits += 1
                if next(self._turns):  # An owner samples the reads that reach it.
                    self._sample.add(self.name, key)
                return value
        self._misses += 1
        if next(self._turns):
            self._sample.add(self.name, key)
        return default

    async def get(  # Any: a value of the map
        self, key: Key, default: Any = None, *, max_staleness: float | None = None
    ) -> Any:
        value = self.read_here(key, default)
        return await self._get_elsewhere(key, default) if value is UNKNOWN else value

    async def _get_elsewhere(self, key: Key, default: object) -> object:
        """Do what `get` does once `read_here` has returned `UNKNOWN`."""
        (encoded,) = await self._reader.fetch(self.name, [key])
        if encoded is UNKNOWN:
            encoded = await self._value(key)
        return self._counted(await self._row(key) if encoded is None else encoded, default)

    async def _peek(self, key: Key, default: object) -> object:
        value = self.read_here(key, default)
        return self._counted(await self._cached(key), default) if value is UNKNOWN else value

    async def _peek_again(self, key: Key, default: object) -> object:
        return self._decoded(await self._cached(key), default)

    def _counted(self, encoded: bytes | None, default: object) -> object:
        if encoded is not None:
            try:
                value = self._decode(encoded)
            except CodecError as error:
                self._unusable.count_unreadable(error)
            else:
                self._hits += 1
                return value
        self._misses += 1
        return default

    async def _cached(self, key: Key) -> bytes | None:
        """Return a key's encoded value, and load nothing from the map's database."""
        if (encoded := self._reader.peek(self.name, key)) is UNKNOWN:
            (encoded,) = await self._reader.fetch(self.name, [key])
        return await self._value(key) if encoded is UNKNOWN else encoded

    async def _value(self, key: Key) -> bytes | None:
        entry, _ = await read_entry(self._backend, self._at(key))
        return None if entry is None else entry.value

    async def _read(self, key: Key) -> bytes | None:
        encoded = await self._cached(key)
        return await self._row(key) if encoded is None else encoded

    async def _row(self, key: Key) -> bytes | None:
        """Return the encoded row of a key that is not cached, if the map loads rows."""
        if (database := await self._find_database()) is None or not database.reads:
            return None
        return await Loader(self._backend, self._at(key)).row(database, self._default_ttl)

    async def _loaded_entry(self, key: Key) -> tuple[Entry | None, float]:
        """Return a key's entry and the time. A row that cannot stay in the cache has the version 0."""
        at = self._at(key)
        entry, now = await read_entry(self._backend, at)
        if entry is None and self._loads_rows and (encoded := await self._read(key)) is not None:
            entry, now = await read_entry(self._backend, at)
            entry = entry or Entry(0, at[1], encoded, math.inf, math.inf, 0, None)
        return entry, now

    async def get_entry(self, key: Key) -> CacheEntry[V] | None:
        return self._described(*await self._loaded_entry(key))

    async def _peek_entry(self, key: Key) -> CacheEntry[V] | None:
        return self._described(*await read_entry(self._backend, self._at(key)))

    def _described(self, entry: Entry | None, now: float) -> CacheEntry[Any] | None:
        value = self._counted(None if entry is None else entry.value, ABSENT)
        if entry is None or value is ABSENT:
            return None
        age = max(0.0, now - entry.version / VERSIONS_PER_SECOND)
        return CacheEntry(
            value, entry.expiry - now, format_version(entry.version), age, len(entry.value)
        )

    async def exists(self, key: Key) -> bool:
        return await self._read(key) is not None

    async def ttl(self, key: Key) -> float | None:
        entry, now = await self._backend.run(Get(self._at(key), is_use=False))
        return None if entry is None else entry.expiry - now

    async def get_many(self, keys: Iterable[K]) -> dict[K, V]:
        wanted: list[Any] = list(check_keys(keys))  # Any: keys, and then values of the map
        found: dict[K, Any] = {}
        unknown: dict[K, bytes | None] = {}
        decode = self._decode
        for first in range(0, len(wanted), SLICE):
            if first:
                await is_blocking()
            some = wanted[first : first + SLICE]
            values = self._reader.peek_many(self.name, some)
            for place in compress(range(len(some)), self._turns):
                if values[place] is not UNKNOWN:
                    self._sample.add(self.name, some[place])
            if elsewhere := [key for key, one in zip(some, values, strict=True) if one is UNKNOWN]:
                fetched = await self._reader.fetch(self.name, elsewhere)
                if len(fetched) < len(values):
                    rest = iter(fetched)
                    fetched = [next(rest) if one is UNKNOWN else one for one in values]
                values = fetched
            for key, encoded in zip(some, values, strict=True):
                if type(encoded) is not bytes:
                    unknown[key] = None if encoded is None else await self._value(key)
                    continue
                try:
                    found[key] = decode(encoded)
                except (CodecError, WrongTypeError):
                    unknown[key] = encoded
        self._hits += len(found)
        if unknown and (database := await self._find_database()) is not None and database.reads:
            absent = {self._at(key): key for key, encoded in unknown.items() if encoded is None}
            rows = await Loader.rows(self._backend, list(absent), database, self._default_ttl)
            unknown |= {absent[at]: encoded for at, encoded in rows.items()}
        for key, encoded in unknown.items():
            plain = None if is_collection(encoded or b"") else encoded
            if (value := self._counted(plain, ABSENT)) is not ABSENT:
                found[key] = value
        return found


async def read_entry(backend: Backend, at: At) -> tuple[Entry | None, float]:
    """Return a key's entry and the time, and restart its idle time if that is due."""
    entry, now = await backend.run(Get(at))
    if entry is not None and entry.deadline < entry.expiry:
        if entry.deadline - now <= backend.rules(at[0]).max_idle:
            with suppress(RejectedError):  # The entry only expires sooner.
                await backend.run(Renew(at))
    return entry, now
