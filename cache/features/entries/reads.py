"""Reads by key that may have to wait: for an operation, another host, or the map's database."""

from __future__ import annotations

import math
from collections.abc import Iterable
from contextlib import suppress
from itertools import compress
from typing import Any, Final

from cache.errors import CodecError, RejectedError, WrongTypeError
from cache.features.backend import Backend, KeyReader
from cache.features.drivers import is_blocking
from cache.features.entries.operations import Get, Renew
from cache.features.entries.options import check_staleness, format_version
from cache.features.handle import Codec, Handle
from cache.features.loads.rows import load_row, load_rows
from cache.features.views import View
from cache.store.addresses import At
from cache.store.rows import VERSIONS_PER_SECOND, Entry
from cache.values.codec import is_collection
from cache.values.entries import ABSENT, UNKNOWN, CacheEntry
from cache.values.keys import Key

# Any: in this module, the values of the map.

SLICE: Final = 4096
"""Keys that a call handles before other tasks get a turn."""


async def fetch(handle: Handle, key: Key, reader: KeyReader) -> bytes | None:
    """Return the encoded value of a key of the map, for which `reader.peek` has returned `UNKNOWN`."""
    (encoded,) = await reader.fetch(handle.name, [key])
    return await _value(handle, key) if encoded is UNKNOWN else encoded


async def cached(handle: Handle, key: Key, *, counts: bool = False) -> bytes | None:
    """Return the encoded value of a key of the map, and load nothing from the map's database."""
    if (encoded := handle.reader.peek(handle.name, key)) is not UNKNOWN:
        return encoded
    handle.fetched += counts
    return await fetch(handle, key, handle.reader)


async def _value(handle: Handle, key: Key) -> bytes | None:
    entry, _ = await read_entry(handle.backend, handle.at(key))
    return None if entry is None else entry.value


async def get_elsewhere(
    view: View, key: Key, default: object, reader: KeyReader | None = None
) -> Any:
    """Do what `get` does once its read without a wait has returned `UNKNOWN`."""
    handle, key = view.handle, view.outer(key)
    encoded = await fetch(handle, key, reader or handle.reader)
    if encoded is None and handle.may_have_database:
        encoded = await load_row(handle, key, view.ttl)
    handle.fetched += 1
    return handle.counted(encoded, default)


async def get_within(view: View, key: Key, default: object, max_staleness: float) -> Any:
    """Do what `get` does, with a value that lags by at most so many seconds."""
    handle = view.handle
    reader = handle.reader_within(check_staleness(max_staleness))
    encoded = reader.peek(handle.name, view.outer(key))
    if encoded is UNKNOWN or (encoded is None and handle.loads_rows):
        return await get_elsewhere(view, key, default, reader)
    return handle.counted(encoded, default)


async def value_or_row(view: View, key: Key) -> bytes | None:
    """Return a key's encoded value, which may come from the map's database."""
    handle, key = view.handle, view.outer(key)
    encoded = await cached(handle, key)
    if encoded is None and handle.may_have_database:
        return await load_row(handle, key, view.ttl)
    return encoded


async def entry_or_row(view: View, key: Key) -> tuple[Entry | None, float]:
    """Return a key's entry and the time. A row that cannot stay in the cache has the version 0."""
    handle, at = view.handle, view.at(key)
    entry, now = await read_entry(handle.backend, at)
    if entry is None and handle.loads_rows and (encoded := await value_or_row(view, key)):
        entry, now = await read_entry(handle.backend, at)
        entry = entry or Entry(0, at[1], encoded, math.inf, math.inf, 0, None)
    return entry, now


async def read_entry(backend: Backend, at: At) -> tuple[Entry | None, float]:
    """Return a key's entry and the time, and restart its idle time if that is due."""
    entry, now = await backend.run(Get(at))
    if entry is not None and entry.deadline < entry.expiry:
        if entry.deadline - now <= backend.rules(at[0]).max_idle:
            with suppress(RejectedError):  # The entry only expires sooner.
                await backend.run(Renew(at))
    return entry, now


def described(
    handle: Handle, entry: Entry | None, now: float, codec: Codec | None = None
) -> CacheEntry[Any] | None:
    """Return an entry as callers see it, or None if it is absent or unreadable. Count a hit or a miss."""
    handle.fetched += 1
    value = handle.counted(None if entry is None else entry.value, ABSENT, codec)
    if entry is None or value is ABSENT:
        return None
    ttl, version = entry.expiry - now, format_version(entry.version)
    if not handle.knows_ages:
        return CacheEntry(value, ttl, version)
    age = max(0.0, now - entry.version / VERSIONS_PER_SECOND)
    return CacheEntry(value, ttl, version, age, len(entry.value))


async def get_many(handle: Handle, keys: Iterable[Key], ttl: float | None) -> dict[Any, Any]:
    """Return the values of those keys of the map that are present. Rows that it loads get `ttl`."""
    wanted, decode = list(keys), handle.codec.decode
    found: dict[Key, Any] = {}
    others: dict[Key, bytes | None] = {}
    for first in range(0, len(wanted), SLICE):
        if first:
            await is_blocking()
        some = wanted[first : first + SLICE]
        for key, encoded in zip(some, await _read_slice(handle, some), strict=True):
            if encoded is None or encoded is UNKNOWN:
                others[key] = None if encoded is None else await _value(handle, key)
                continue
            try:
                found[key] = decode(encoded)
            except (CodecError, WrongTypeError):
                others[key] = encoded
    handle.hits += len(found)
    if others and handle.may_have_database:
        absent = [key for key, encoded in others.items() if encoded is None]
        others |= await load_rows(handle, absent, ttl)
    for key, encoded in others.items():
        plain = None if is_collection(encoded or b"") else encoded
        if (value := handle.counted(plain, ABSENT)) is not ABSENT:
            found[key] = value
    return found


async def _read_slice(handle: Handle, keys: list[Key]) -> list[bytes | None]:
    values, sample = handle.reader.peek_many(handle.name, keys), handle.sample
    for place in compress(range(len(keys)), sample.turns):
        if values[place] is not UNKNOWN:
            sample.add(handle.name, keys[place])
    if not (elsewhere := [key for key, one in zip(keys, values, strict=True) if one is UNKNOWN]):
        return values
    fetched = await handle.reader.fetch(handle.name, elsewhere)
    handle.fetched += len(fetched)
    if len(fetched) == len(values):
        return fetched
    rest = iter(fetched)
    return [next(rest) if one is UNKNOWN else one for one in values]
