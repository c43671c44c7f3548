"""Indexes of a map, and `find`.

One record has the map's indexes by name. Each part keeps the terms of those fields with its entries, and
notes how far it has come with the entries that it had before. A query finishes that work if it must.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from typing import Final

from msgspec.msgpack import decode, encode
from msgspec.structs import replace

from cache.errors import CodecError, ConfigError
from cache.features.all_keys import check_batch, values_of
from cache.features.backend import Backend
from cache.features.drivers import is_blocking
from cache.features.handle import Handle
from cache.features.queries.conditions import Range, ranges_of, with_index
from cache.store.addresses import At
from cache.store.operation import Operation
from cache.store.rows import Rows
from cache.values.codec import decode_key, decode_value
from cache.values.keys import Key, has_prefix

INDEXES: Final = "indexes"
BUILD_STEP: Final = 200
"""Entries that one transaction adds to an index."""

COUNTED_MAX: Final = 2_000
"""Matches that are counted to choose the most selective condition."""

FEW: Final = 64
SHORT_BYTES: Final = 1024
"""A part with fewer matches returns their short values at once. Other values are read one by one."""

Candidates = list[tuple[bytes, bytes | None]]
"""Encoded keys, each with its value if that has been read."""


class ListIndexes(Operation[dict[str, str]], frozen=True):
    """Returns the paths of a map's indexes by name."""

    writes = False

    def apply(self, rows: Rows, now: float) -> dict[str, str]:
        record = rows.records.get(INDEXES, self.at[0].encode(), now)
        return decode(record, type=dict[str, str]) if record else {}


class AddIndex(Operation[dict[str, str]], frozen=True):
    """Adds an index, and returns all."""

    path: str
    name: str | None

    def apply(self, rows: Rows, now: float) -> dict[str, str]:
        paths = with_index(ListIndexes(self.at).apply(rows, now), self.path, self.name, self.at[0])
        rows.records.put(INDEXES, self.at[0].encode(), encode(paths))
        return paths


class RemoveIndex(Operation[tuple[str | None, dict[str, str]]], frozen=True):
    """Removes an index. Returns its path, and the other indexes."""

    name: str

    def apply(self, rows: Rows, now: float) -> tuple[str | None, dict[str, str]]:
        paths = ListIndexes(self.at).apply(rows, now)
        path = paths.pop(self.name, None)
        rows.records.put(INDEXES, self.at[0].encode(), encode(paths))
        return path, paths


class Build(Operation[bool], frozen=True):
    """Takes a step towards a part's index of a field, and returns whether that is whole."""

    path: str
    is_wide = True

    def apply(self, rows: Rows, now: float) -> bool:
        name, built = self.at[0], rows.indexes(self.at[0])
        if (after := built.setdefault(self.path, 0)) is not None:
            rows.set_indexes(name, built)
            built[self.path] = rows.index(name, after, BUILD_STEP)
            rows.set_indexes(name, built)
        return built[self.path] is None


class Unbuild(Operation[None], frozen=True):
    """Stops indexing a field in a part. An entry loses the field's term at its next write."""

    path: str
    is_wide = True

    def apply(self, rows: Rows, now: float) -> None:
        built = rows.indexes(self.at[0])
        built.pop(self.path, None)
        rows.set_indexes(self.at[0], built)


class Find(Operation[Candidates | None], frozen=True):
    """Returns the entries of a part that may match, or None if an index is not built there."""

    spans: dict[str, tuple[bytes, bytes]]
    is_whole: bool = False
    """Whether it returns any number of keys. Otherwise it returns None in place of more than a few."""
    writes = False
    is_wide = True

    def apply(self, rows: Rows, now: float) -> Candidates | None:
        name, built = self.at[0], rows.indexes(self.at[0])
        if any(built.get(path, 0) is not None for path in self.spans):
            return None
        spans = list(self.spans.values())
        if len(spans) > 1:
            spans.sort(key=lambda one: rows.count_terms(name, one[0], one[1], COUNTED_MAX))
        if self.is_whole:
            return rows.values_with_terms(name, spans[0], now, -1, 0)
        found = rows.values_with_terms(name, spans[0], now, FEW, SHORT_BYTES)
        return found if len(found) < FEW else None


def _definitions(handle: Handle) -> tuple[Backend, At]:
    backend = handle.backend_for("indexes")
    return backend, backend.locate(handle.name, b"")


async def add_index(handle: Handle, path: str, name: str | None) -> None:
    """Define an index, and build it in each part."""
    if (name or path) in ("limit", "batch"):
        raise ConfigError(
            f"index {name or path!r}: `find` has an option of that name; pass another name="
        )
    backend, at = _definitions(handle)
    await backend.run(AddIndex(at, path, name))
    for part in handle.backend.parts(handle.name):
        await _build(handle.backend, [Build(part, str.__str__(path))])


async def _build(backend: Backend, builds: list[Build]) -> None:
    while builds := [one for one, is_whole in await backend.run_parts(builds) if not is_whole]:
        await is_blocking()


async def remove_index(handle: Handle, name: str) -> bool:
    """Remove an index, and return whether it existed."""
    backend, at = _definitions(handle)
    path, others = await backend.run(RemoveIndex(at, name))
    if path is not None and path not in others.values():
        parts = handle.backend.parts(handle.name)
        await handle.backend.run_parts([Unbuild(part, path) for part in parts])
    return path is not None


async def indexes(handle: Handle) -> dict[str, str]:
    """Return the path of each index, by name."""
    backend, at = _definitions(handle)
    return await backend.run(ListIndexes(at))


async def find(
    handle: Handle, conditions: Mapping[str, object], batch: int, prefix: str
) -> AsyncIterator[tuple[Key, bytes]]:
    """Yield the key and the encoded value of each entry with `prefix` that meets all conditions."""
    ranges, batch = ranges_of(conditions, await indexes(handle), handle.name), check_batch(batch)
    spans = {one.path: one.terms() for one in ranges}
    # All parts together, because on several hosts that is one round trip. Large results then come one by one.
    backend = handle.backend
    steps = [Find(part, spans) for part in backend.parts(handle.name)]
    few: dict[bytes, bytes | None] = {}
    large: list[Find] = []
    for step, found in await backend.run_parts(steps):
        if found is None:
            large.append(replace(step, is_whole=True))
        else:
            few.update(found)
    while few or large:
        candidates, few = few or await _candidates(backend, large.pop()), {}
        if prefix:
            candidates = {
                key: one for key, one in candidates.items() if has_prefix(decode_key(key), prefix)
            }
        async for key, value in values_of(handle, candidates, batch):
            if _matches(value, ranges):
                yield decode_key(key), value


async def _candidates(backend: Backend, query: Find) -> dict[bytes, bytes | None]:
    values: dict[bytes, bytes | None] = {}
    for narrow, found in await backend.run_parts([query]):
        if found is None:
            await _build(backend, [Build(narrow.at, path) for path in query.spans])
        values.update(await _candidates(backend, narrow) if found is None else found)
    return values


def _matches(encoded: bytes, ranges: list[Range]) -> bool:
    try:
        value = decode_value(encoded)
    except CodecError:
        return False
    return all(one.holds(value) for one in ranges)
