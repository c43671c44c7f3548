"""The operations of `DistributedMap` on all keys: scanning, querying, counting and clearing."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any, Final, Generic, TypeVar, cast

from cache.cluster.maps.messages import ClearEntries, CountEntries, InvalidateTags
from cache.cluster.owner.builtin import ADD_INDEX, REMOVE_INDEX
from cache.cluster.queries.conditions import conditions_of
from cache.cluster.queries.messages import FindEntries, ScanEntries
from cache.cluster.queries.owner import PAGE_MAX
from cache.cluster.routing.access import MapAccess
from cache.cluster.routing.fan_out import FanOut
from cache.cluster.routing.state import MapState
from cache.cluster.routing.updates import Updates
from cache.cluster.wire.messages import NEVER
from cache.codec import decode_key, decode_value
from cache.durations import DEFAULT
from cache.errors import ConfigError
from cache.globs import check_pattern
from cache.keys import Key, check_tags
from cache.store.policies import HIDDEN

V = TypeVar("V")

INDEXES: Final = HIDDEN + "indexes"
"""The hidden map that stores {index name: path} under the name of each map."""

BATCH: Final = 1_000
"""Default number of keys per page."""

PATH_MAX: Final = 256
"""Maximum length of an index's path or name, in characters."""


class AllKeysOperations(Generic[V]):
    """The methods of `DistributedMap` that involve all partitions."""

    def __init__(self, access: MapAccess, state: MapState) -> None:
        self._name = access.name
        self._access = access
        self._flights = state.flights
        self._counts = state.counts
        self._fan_out = FanOut(access.router)
        self._indexes = MapAccess(INDEXES, access.router, ttl=DEFAULT)

    # -- listing -----------------------------------------------------------------------------

    async def scan(
        self, prefix: str = "", *, match: str | None = None, batch: int = BATCH
    ) -> AsyncIterator[Key]:
        """Yield each key that begins with `prefix` once. Keys are sorted within a partition.

        A key that exists throughout the scan is yielded exactly once, even if partitions migrate or members
        die, as long as a replica survives. A key that is added or removed during the scan may be missed.

        Args:
            prefix: the start of `str` and `bytes` keys. Integer keys match only the empty prefix.
            match: a pattern like those of Redis's `SCAN` (`*`, `?`, `[a-c]`, `[^a]`, backslash to escape).
                The owners apply it. Integer keys are matched by their digits.
            batch: keys to request from each member at a time, 1 to 10,000.

        Raises:
            ConfigError: `match` or `batch` is invalid.
            RejectedError: some partitions had no owner within the operation timeout.
        """
        async for keys, _ in self._scan(prefix, match, batch, with_values=False):
            for key in keys:
                yield decode_key(key)

    async def items(
        self, prefix: str = "", *, match: str | None = None, batch: int = BATCH
    ) -> AsyncIterator[tuple[Key, V]]:
        """Yield the keys of `scan`, each with the value that it had when the owner listed it."""
        async for keys, values in self._scan(prefix, match, batch, with_values=True):
            for key, value in zip(keys, values, strict=True):
                yield decode_key(key), cast(V, self._access.decode(value))

    async def _scan(
        self, prefix: str, match: str | None, batch: int, *, with_values: bool
    ) -> AsyncIterator[tuple[list[bytes], list[bytes]]]:
        pattern = "" if match is None else check_pattern(match)
        limit, start = _check_batch(batch), prefix.encode()

        def request(partitions: list[int], after: bytes) -> ScanEntries:
            return ScanEntries(self._name, partitions, after, start, pattern, limit, with_values)

        async for page in self._fan_out.pages(request, "scan"):
            yield page.keys, page.values

    async def keys_of(self, partitions: Sequence[int]) -> dict[int, list[bytes]]:
        """Return the encoded keys of each of `partitions`, with the guarantees of `scan`."""
        found: dict[int, list[bytes]] = {partition: [] for partition in partitions}

        def request(listed: list[int], after: bytes) -> ScanEntries:
            return ScanEntries(self._name, listed, after, b"", "", BATCH, False)

        async for page in self._fan_out.pages(request, "scan", partitions):
            for key in page.keys:
                found[self._access.partition_of(key)].append(key)
        return found

    # -- finding -----------------------------------------------------------------------------

    async def add_index(self, path: str, *, name: str | None = None) -> None:
        """Index a field of the dictionaries stored in this map, so that `find` can search it.

        The index applies to all members, including those that join later. Adding it again changes nothing.
        An owner builds the index on the first query, and maintains it while queries keep coming.

        Args:
            path: the field's name, with dots for nested dictionaries, as in "address.city".
            name: the keyword for `find`; by default the path with "_" for each dot.

        Raises:
            ConfigError: the path is invalid, the name belongs to another path, or the map has 16 indexes.
        """
        name = path.replace(".", "_") if name is None else name
        for text in (path, name):
            if not isinstance(text, str) or not 1 <= len(text) <= PATH_MAX:
                raise ConfigError(f"index {text!r:.80}: must be text of 1 to {PATH_MAX} characters")
        if not all(path.split(".")):
            raise ConfigError(f"index on {path!r}: the path contains an empty name")
        await self._update_indexes(ADD_INDEX, name, path)

    async def remove_index(self, name: str) -> bool:
        """Remove an index; return whether it existed."""
        return bool(await self._update_indexes(REMOVE_INDEX, name))

    async def _update_indexes(self, function: str, *arguments: str) -> Any:  # Any: its result
        updates = Updates(self._indexes)
        return await updates.execute(self._name, function, arguments, NEVER)

    async def indexes(self) -> Mapping[str, str]:
        """Return the path of each index, by name."""
        raw = await self._indexes.read(self._name)
        return {} if raw is None else cast("dict[str, str]", decode_value(raw))

    async def find(
        self, *, limit: int | None = None, batch: int = BATCH, **conditions: Any
    ) -> AsyncIterator[tuple[Key, V]]:
        """Yield the key and value of each entry whose indexed fields meet all conditions.

        Types do not mix: 1 equals 1.0 but not True, and a range of numbers contains no text. A query sees
        every write that was acknowledged before it began. An entry that meets the conditions throughout the
        query is yielded exactly once, with the guarantees of `scan`.

        Args:
            limit: the maximum number of entries.
            batch: entries to request from each member at a time, 1 to 10,000.
            **conditions: for each index name, a value, or one of `Between`, `AtLeast`, `MoreThan`, `AtMost`
                and `LessThan`.

        Raises:
            ConfigError: a field has no index, or a value cannot be compared.
            RejectedError: some partitions had no owner within the operation timeout.
        """
        # Any: a value or an interval.
        if limit is not None and limit < 0:
            raise ConfigError(f"limit={limit}: must be 0 or more")
        records = conditions_of(conditions, await self.indexes(), self._name)
        page_size = (
            _check_batch(batch) if limit is None else int(min(_check_batch(batch), max(1, limit)))
        )
        left = limit

        def request(partitions: list[int], after: bytes) -> FindEntries:
            return FindEntries(self._name, partitions, after, records, page_size)

        async for page in self._fan_out.pages(request, "find"):
            for key, value in zip(page.keys, page.values, strict=True):
                if left == 0:
                    return
                yield decode_key(key), cast(V, self._access.decode(value))
                left = None if left is None else left - 1

    # -- counting and clearing ---------------------------------------------------------------

    async def size(self) -> int:
        """Return the number of keys: a sum over members, not a snapshot at one instant."""
        return await self._fan_out.count(lambda owned: CountEntries(self._name, owned), "size")

    async def clear(self, *, delete_rows: bool = False) -> int:
        """Remove every key that is present now; return how many. Later writes stay, and so do locks.

        The keys keep their rows in the map's store, unless `delete_rows` is True.

        Raises:
            IndeterminateError: some keys may remain, for example in the dump of a host that has not started.
        """
        return await self._clear_prefix("", delete_rows=delete_rows)

    async def _clear_prefix(self, prefix: str, *, delete_rows: bool = False) -> int:
        self._flights.outdate_all(prefix)
        count = await self._fan_out.remove(
            lambda owned, operation, finished_below: ClearEntries(
                self._name, owned, operation, finished_below, prefix.encode(), delete_rows
            ),
            "clear",
        )
        self._counts.deletes += count
        return count

    async def invalidate_tags(self, *tags: str) -> int:
        """Remove every key that has one of `tags`, on all members; return how many.

        Raises:
            IndeterminateError: some keys may remain, for example in the dump of a host that has not started.
        """
        gone = list(check_tags(tags))
        self._flights.invalidate(gone)
        count = await self._fan_out.remove(
            lambda owned, operation, finished_below: InvalidateTags(
                self._name, owned, gone, operation, finished_below
            ),
            "invalidate_tags",
        )
        self._counts.deletes += count
        return count


def _check_batch(batch: int) -> int:
    if not isinstance(batch, int) or not 1 <= batch <= PAGE_MAX:
        raise ConfigError(f"batch={batch!r}: must be 1 to {PAGE_MAX}")
    return int(batch)
