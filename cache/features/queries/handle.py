"""Indexes of a map, and `find`.

One record has the map's indexes by name. Each part keeps the terms of those fields with its entries, and
notes how far it has come with the entries that it had before. A query finishes that work if it must.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from typing import Any, Final

from msgspec.msgpack import decode, encode

from cache.api import V
from cache.errors import CodecError, ConfigError
from cache.features.all_keys import BATCH, AllKeys, check_batch
from cache.features.drivers import is_blocking
from cache.features.queries.conditions import Range, ranges_of, with_index
from cache.store.addresses import At
from cache.store.operation import Operation
from cache.store.rows import Rows
from cache.values.codec import decode_key, decode_value
from cache.values.keys import Key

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
    writes = False
    is_wide = True

    def apply(self, rows: Rows, now: float) -> Candidates | None:
        name, built = self.at[0], rows.indexes(self.at[0])
        if any(built.get(path, 0) is not None for path in self.spans):
            return None
        spans = list(self.spans.values())
        if len(spans) > 1:
            spans.sort(key=lambda one: rows.count_terms(name, one[0], one[1], COUNTED_MAX))
        found = rows.values_with_terms(name, spans[0], now, FEW, SHORT_BYTES)
        return found if len(found) < FEW else rows.values_with_terms(name, spans[0], now, -1, 0)


class Queries(AllKeys[V]):
    """The methods of a map that use indexes. `Cache` documents them."""

    def _definitions_at(self) -> At:
        return self._backend.locate(self.name, b"")

    async def add_index(self, path: str, *, name: str | None = None) -> None:
        await self._backend.run(AddIndex(self._definitions_at(), path, name))
        for part in self._backend.parts(self.name):
            await self._build([Build(part, str.__str__(path))])

    async def _build(self, builds: list[Build]) -> None:
        while builds := [
            one for one, is_whole in await self._backend.run_parts(builds) if not is_whole
        ]:
            await is_blocking()

    async def remove_index(self, name: str) -> bool:
        path, others = await self._backend.run(RemoveIndex(self._definitions_at(), name))
        if path is not None and path not in others.values():
            await self._backend.run_parts(
                [Unbuild(at, path) for at in self._backend.parts(self.name)]
            )
        return path is not None

    async def indexes(self) -> Mapping[str, str]:
        return await self._backend.run(ListIndexes(self._definitions_at()))

    async def find(
        self, *, limit: int | None = None, batch: int = BATCH, **conditions: Any
    ) -> AsyncIterator[tuple[Key, V]]:
        # Any: a value or a condition.
        if limit is not None and limit < 0:
            raise ConfigError(f"limit={limit}: must be 0 or more")
        ranges, batch = ranges_of(conditions, await self.indexes(), self.name), check_batch(batch)
        found, spans = 0, {one.path: one.terms() for one in ranges}
        for part in self._backend.parts(self.name):
            async for key, value in self._values_of(
                await self._candidates(Find(part, spans)), batch
            ):
                if found == limit:
                    return
                if _matches(value, ranges):
                    found += 1
                    yield decode_key(key), self._decode(value)  # type: ignore[misc]  # a value of the map

    async def _candidates(self, find: Find) -> dict[bytes, bytes | None]:
        values: dict[bytes, bytes | None] = {}
        for narrow, found in await self._backend.run_parts([find]):
            if found is None:
                await self._build([Build(narrow.at, path) for path in find.spans])
            values.update(await self._candidates(narrow) if found is None else found)
        return values


def _matches(encoded: bytes, ranges: list[Range]) -> bool:
    try:
        value = decode_value(encoded)
    except CodecError:
        return False
    return all(one.holds(value) for one in ranges)
