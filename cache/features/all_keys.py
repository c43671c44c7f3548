"""Operations on all keys of a map: scans, counts, `clear` and the invalidation of tags."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Final

from cache.codec import decode_key
from cache.errors import ConfigError
from cache.features.drivers import is_blocking
from cache.features.entries.operations import Get
from cache.features.entries.writes import Writes
from cache.features.loads.operations import note_invalidation
from cache.globs import check_pattern, key_matcher
from cache.interface import V
from cache.keys import Key, check_tags
from cache.store.addresses import At
from cache.store.eviction import Purge
from cache.store.operation import Operation
from cache.store.rows import Rows, Totals
from cache.store.terms import tag_term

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

    def apply(self, rows: Rows, now: float) -> tuple[list[bytes], int | None]:
        entries, after = rows.page(self.at[0], self.after, self.limit, self.prefix)
        return [entry.key for entry in entries if entry.deadline > now], after


class Size(Operation[tuple[Totals, bool]], frozen=True):
    """Returns a map's totals, and whether they may include expired entries."""

    writes = False

    def apply(self, rows: Rows, now: float) -> tuple[Totals, bool]:
        totals = rows.totals_of(self.at[0])
        return totals, totals.entries > 0 and rows.has_due(now)


class Clear(Operation[tuple[int, int | None]], frozen=True):
    """Removes a page of keys. Returns how many were present, and where the next page begins."""

    after: int
    prefix: bytes
    removes = True

    def apply(self, rows: Rows, now: float) -> tuple[int, int | None]:
        name = self.at[0]
        if not self.after:
            rows.end_loads(name, self.prefix)
        entries, after = rows.page(name, self.after, REMOVALS, self.prefix)
        return rows.remove_each(name, entries, "removed", now), after


class Invalidate(Operation[tuple[int, bool]], frozen=True):
    """Removes some of the keys with one of `tags`. Returns how many were present, and whether more may be."""

    tags: tuple[str, ...]
    removes = True

    def apply(self, rows: Rows, now: float) -> tuple[int, bool]:
        name, count, left = self.at[0], 0, REMOVALS
        note_invalidation(rows, name, self.tags, now)
        for term in map(tag_term, self.tags):
            entries = rows.with_terms(name, term, term, left)
            count += rows.remove_each(name, entries, "invalidated", now)
            left -= len(entries)
        return count, left == 0


class AllKeys(Writes[V]):
    """The methods of a map that involve all its keys."""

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
        matches = None if match is None else key_matcher(check_pattern(match))
        limit, start = check_batch(batch), prefix.encode()
        for part in self._backend.parts(self.name):
            after: int | None = 0
            while after is not None:
                keys, after = await self._backend.run(Scan(part, after, limit, start))
                for key in filter(matches, keys):
                    yield decode_key(key)
                await is_blocking()

    async def items(
        self, prefix: str = "", *, match: str | None = None, batch: int = BATCH
    ) -> AsyncIterator[tuple[Key, V]]:
        """Yield the keys of `scan`, each with its value."""
        async for key in self.scan(prefix, match=match, batch=batch):
            entry, _ = await self._backend.run(Get(self._at(key), is_use=False))
            if entry is not None:
                yield key, self._decode(entry.value)  # type: ignore[misc]  # a value of the map

    async def size(self) -> int:
        """Return the number of keys. It is a sum over the map's parts, not a snapshot at one instant."""
        return sum([(await self._totals(part)).entries for part in self._backend.parts(self.name)])

    async def _totals(self, part: At) -> Totals:
        totals, has_due = await self._backend.run(Size(part))
        if has_due:
            while await self._backend.run(Purge(part)):
                await is_blocking()
            totals, _ = await self._backend.run(Size(part))
        return totals

    async def clear(self, *, delete_rows: bool = False) -> int:
        """Remove every key that is present now; return how many. Locks stay.

        Args:
            delete_rows: also delete these keys' rows from the map's database. By default the rows stay.
        """
        if delete_rows:
            return await self.delete_many([key async for key in self.scan()])
        return await self._clear_prefix("")

    async def _clear_prefix(self, prefix: str) -> int:
        count = 0
        for part in self._backend.parts(self.name):
            after: int | None = 0
            while after is not None:
                if after:
                    await is_blocking()
                removed, after = await self._backend.run(Clear(part, after, prefix.encode()))
                count += removed
        self._deletes += count
        return count

    async def invalidate_tags(self, *tags: str) -> int:
        """Remove every key that has one of `tags`; return how many."""
        checked, count = check_tags(tags), 0
        for part in self._backend.parts(self.name):
            while True:
                removed, has_more = await self._backend.run(Invalidate(part, checked))
                count += removed
                if not has_more:
                    break
                await is_blocking()
        self._deletes += count
        return count


def check_batch(batch: int) -> int:
    """Return the size of a scan's pages, or raise `ConfigError`."""
    if not isinstance(batch, int) or not 1 <= batch <= BATCH_MAX:
        raise ConfigError(f"batch={batch!r}: must be 1 to {BATCH_MAX}")
    return int(batch)
