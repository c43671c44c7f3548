"""Operations on all keys of a map: scans, counts, `clear` and the invalidation of tags."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Mapping
from typing import Final

from msgspec.structs import replace

from cache.api import V
from cache.errors import ConfigError
from cache.features.backend import run_each
from cache.features.drivers import is_blocking
from cache.features.entries.operations import Get
from cache.features.entries.writes import Writes
from cache.features.loads.operations import note_invalidation
from cache.store.eviction import Purge
from cache.store.operation import Operation
from cache.store.rows import Rows, Totals
from cache.store.terms import tag_term
from cache.values.codec import decode_key, is_collection
from cache.values.globs import check_pattern, key_matcher
from cache.values.keys import Key, check_tags

BATCH: Final = 1_000
BATCH_MAX: Final = 10_000
"""The default and the largest number of keys that a scan looks at in one step."""

REMOVALS: Final = 500
"""Entries that one transaction removes, because other writers wait for it."""


class Scan(Operation[tuple[list[bytes], int | None]], frozen=True):
    """Returns a page of keys, and where the next one begins."""

    after: int
    limit: int
    prefix: bytes
    writes = False
    is_wide = True

    def apply(self, rows: Rows, now: float) -> tuple[list[bytes], int | None]:
        return rows.keys(self.at[0], self.after, self.limit, self.prefix, now)


class Size(Operation[tuple[Totals, float]], frozen=True):
    """Returns a map's totals, and the seconds until they may include expired entries."""

    writes = False
    is_wide = is_lasting = True

    def apply(self, rows: Rows, now: float) -> tuple[Totals, float]:
        totals = rows.totals_of(self.at[0])
        return totals, rows.first_due() - now if totals.entries else math.inf

    def lasts(self, result: tuple[Totals, float]) -> float:
        return result[1]


class Clear(Operation[tuple[int, int | None]], frozen=True):
    """Removes a page of keys. Returns how many were present, and where the next page begins."""

    after: int
    prefix: bytes
    removes = is_wide = sweeps = True

    def apply(self, rows: Rows, now: float) -> tuple[int, int | None]:
        name = self.at[0]
        if not self.after:
            rows.end_loads(name, self.prefix)
        return rows.remove_page(name, self.after, REMOVALS, self.prefix, now)


class Invalidate(Operation[tuple[int, bool]], frozen=True):
    """Removes some of the keys with one of `tags`. Returns how many were present, and whether more may be."""

    tags: tuple[str, ...]
    removes = is_wide = sweeps = True

    def try_alone(self, rows: Rows, now: float) -> tuple[int, bool] | None:
        # A load that begins after this look reads what the caller has changed before its call.
        for tag in self.tags:
            if rows.may_have(self.at[0], tag_term(tag)):
                return None
        return 0, False

    def apply(self, rows: Rows, now: float) -> tuple[int, bool]:
        name, count, left = self.at[0], 0, REMOVALS
        note_invalidation(rows, name, self.tags, now)
        for term in map(tag_term, self.tags):
            entries = rows.with_term(name, term, left)
            count += rows.remove_each(name, entries, "invalidated", now)
            left -= len(entries)
        return count, left == 0


class AllKeys(Writes[V]):
    """The methods of a map that involve all its keys."""

    _values_at_once = 1
    """Values that `items` and `find` read ahead. Only a round trip is worth their memory."""

    async def scan(
        self, prefix: str = "", *, match: str | None = None, batch: int = BATCH
    ) -> AsyncIterator[Key]:
        """Yield each key that begins with `prefix` once, in no particular order.

        Keys that are added or removed during the scan may be missed. All others are yielded.

        Args:
            prefix: the start of `str` and `bytes` keys. Integer keys match only the empty prefix.
            match: a pattern like those of Redis's `SCAN` (`*`, `?`, `[a-c]`, `[^a]`, backslash to escape).
                Integer keys are matched by their digits.
            batch: keys to look at in one step, 1 to 10,000.

        Raises:
            ConfigError: `match` or `batch` is invalid.
        """
        async for keys in self._pages(prefix, match, batch):
            for key in map(decode_key, keys):
                yield key

    async def _pages(
        self, prefix: str, match: str | None, batch: int
    ) -> AsyncIterator[list[bytes]]:
        matches = None if match is None else key_matcher(check_pattern(match))
        limit, start = check_batch(batch), prefix.encode()
        scans = [Scan(part, 0, limit, start) for part in self._backend.parts(self.name)]
        while scans:
            for scan, (keys, after) in await self._backend.run_parts([scans.pop()]):
                scans += [] if after is None else [replace(scan, after=after)]
                yield keys if matches is None else list(filter(matches, keys))
            await is_blocking()

    async def items(
        self, prefix: str = "", *, match: str | None = None, batch: int = BATCH
    ) -> AsyncIterator[tuple[Key, V]]:
        """Yield the keys of `scan`, each with its value."""
        async for keys in self._pages(prefix, match, batch):
            async for key, value in self._values_of(dict.fromkeys(keys), batch):
                yield decode_key(key), self._decode(value)  # type: ignore[misc]  # a value of the map

    async def _values_of(
        self, found: Mapping[bytes, bytes | None], batch: int
    ) -> AsyncIterator[tuple[bytes, bytes]]:
        """Yield the encoded keys that hold a value, each with it. Read those for which `found` has None."""
        backend, step, keys = self._backend, min(batch, self._values_at_once), []
        for key, value in found.items():
            if value is None:
                keys.append(key)
            else:
                yield key, value
        for first in range(0, len(keys), step):
            some = keys[first : first + step]
            reads = [Get(backend.locate(self.name, key), is_use=False) for key in some]
            for entry, _ in await run_each(backend, reads):
                if entry is not None and not is_collection(entry.value):
                    yield entry.key, entry.value
            if (first + step) % batch < step:
                await is_blocking()

    async def size(self) -> int:
        """Return the number of keys. It is a sum over the map's parts, not a snapshot at one instant."""
        return (await self._totals()).entries

    async def _totals(self) -> Totals:
        backend = self._backend
        sizes = await backend.run_parts([Size(part) for part in backend.parts(self.name)])
        parts = [totals for _, (totals, seconds) in sizes if seconds > 0]
        if len(parts) < len(sizes):
            doubtful = [size for size, (_, seconds) in sizes if seconds <= 0]
            purges = [Purge(size.at) for size in doubtful]
            while purges := [one for one, has_more in await backend.run_parts(purges) if has_more]:
                await is_blocking()
            parts += [totals for _, (totals, _) in await backend.run_parts(doubtful)]
        return Totals(*map(sum, zip(*parts, strict=True)))

    async def clear(self, *, delete_rows: bool = False) -> int:
        """Remove every key that is present now; return how many. Locks stay.

        Args:
            delete_rows: also delete these keys' rows from the map's database. By default the rows stay.
        """
        if delete_rows:
            return await self.delete_many([key async for key in self.scan()])
        return await self._clear_prefix("")

    async def _clear_prefix(self, prefix: str) -> int:
        count, clears = (
            0,
            [Clear(part, 0, prefix.encode()) for part in self._backend.parts(self.name)],
        )
        while clears:
            done = await self._backend.run_parts(clears)
            count += sum(removed for _, (removed, _) in done)
            clears = [replace(one, after=after) for one, (_, after) in done if after is not None]
            await is_blocking()
        self._deletes += count
        return count

    async def invalidate_tags(self, *tags: str) -> int:
        """Remove every key that has one of `tags`; return how many."""
        checked, count = check_tags(tags), 0
        steps = [Invalidate(part, checked) for part in self._backend.parts(self.name)]
        while steps:
            done = await self._backend.run_parts(steps)
            count += sum(removed for _, (removed, _) in done)
            steps = [step for step, (_, has_more) in done if has_more]
            await is_blocking()
        self._deletes += count
        return count


def check_batch(batch: int) -> int:
    """Return the size of a scan's pages, or raise `ConfigError`."""
    if not isinstance(batch, int) or not 1 <= batch <= BATCH_MAX:
        raise ConfigError(f"batch={batch!r}: must be 1 to {BATCH_MAX}")
    return int(batch)
