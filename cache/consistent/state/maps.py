"""The replicated state of maps: keys with values and versions. Pure.

A version is the index of the entry that made the change, so it always rises, even across a delete.
"""

from __future__ import annotations

from typing import Final

import msgspec
from sortedcontainers import SortedDict

from cache.consistent.state.budget import StateBudget, encode_array
from cache.consistent.state.commands import (
    BATCH_BYTES_MAX,
    BATCH_MAX,
    KEY_BYTES_MAX,
    VALUE_BYTES_MAX,
    Code,
    CommandFailure,
    EntriesPage,
    GroupResult,
    MapDelete,
    MapEntry,
    MapExchange,
    MapExchangeVersion,
    MapGet,
    MapPage,
    MapPutIfAbsent,
    MapSet,
    StructureKind,
)
from cache.values.codec import without_shape

ABSENT: Final = MapEntry(None, 0)

MapCommand = MapSet | MapDelete | MapPutIfAbsent | MapExchange | MapExchangeVersion
State = list[tuple[bytes, list[tuple[bytes, bytes, int]]]]


class MapsState:
    """All maps of a group."""

    def __init__(self, budget: StateBudget) -> None:
        self._budget = budget
        self._maps: dict[bytes, SortedDict[bytes, MapEntry]] = {}

    def apply(self, command: MapCommand, index: int) -> GroupResult | CommandFailure:
        """Apply a command. The result has the key's resulting version; for `MapDelete`, its last one."""
        if len(command.key) > KEY_BYTES_MAX:
            return CommandFailure(Code.TOO_LARGE, KEY_BYTES_MAX)
        held = self._get(command.name, command.key)
        match command:
            case MapSet():
                return self._put(command.name, command.key, command.value, index)
            case MapDelete():
                self._remove(command.name, command.key)
                return GroupResult(held.version > 0, held.version)
            case MapPutIfAbsent():
                replaces = held.version == 0
            case MapExchange(expected=expected):
                replaces = _data_of(held.value) == _data_of(expected)
            case MapExchangeVersion(expected=version):
                replaces = held.version == version
        if not replaces:
            return GroupResult(False, held.version)
        if command.value is None:
            self._remove(command.name, command.key)
            return GroupResult(True, 0)
        return self._put(command.name, command.key, command.value, index)

    def get(self, query: MapGet) -> MapEntry | None:
        """Return an entry; None while its version equals `query.unless`."""
        entry = self._get(query.name, query.key)
        return None if entry.version == query.unless else entry

    def page(self, query: MapPage) -> EntriesPage:
        """Return some entries, in the order of their keys."""
        entries = self._maps.get(query.name)
        if entries is None:
            return EntriesPage([], False)
        found: list[tuple[bytes, bytes, int]] = []
        size = 0
        limit = min(max(1, query.limit), BATCH_MAX)
        for key in entries.irange(minimum=query.after, inclusive=(False, True)):
            if len(found) >= limit or size >= BATCH_BYTES_MAX:
                return EntriesPage(found, True)
            entry = entries[key]
            found.append((key, entry.value or b"", entry.version))
            size += len(entry.value or b"")
        return EntriesPage(found, False)

    def destroy(self, name: bytes) -> bool:
        """Remove all entries of a map; return whether there were any."""
        keys = list(self._maps.get(name, ()))
        for key in keys:
            self._remove(name, key)
        return bool(keys)

    def state(self) -> State:
        """Return all maps, sorted by name and key."""
        return [
            (name, [(key, entry.value or b"", entry.version) for key, entry in entries.items()])
            for name, entries in sorted(self._maps.items())
        ]

    def encoded_state(self) -> msgspec.Raw:
        """Return the encoding of `state` without building that list."""
        maps = (
            (
                name,
                encode_array(
                    ((key, entry.value or b"", entry.version) for key, entry in entries.items()),
                    len(entries),
                ),
            )
            for name, entries in sorted(self._maps.items())
        )
        return encode_array(maps, len(self._maps))

    def restore(self, state: State) -> None:
        """Load a result of `state` into this empty instance."""
        for name, entries in state:
            for key, value, version in entries:
                self._store(name, key, MapEntry(value, version))

    def _get(self, name: bytes, key: bytes) -> MapEntry:
        entries = self._maps.get(name)
        return ABSENT if entries is None else entries.get(key, ABSENT)

    def _put(
        self, name: bytes, key: bytes, value: bytes, index: int
    ) -> GroupResult | CommandFailure:
        if len(value) > VALUE_BYTES_MAX:
            return CommandFailure(Code.TOO_LARGE, VALUE_BYTES_MAX)
        if not self._budget.has(_size(name, key, value) - self._size_of(name, key)):
            return CommandFailure(Code.FULL, self._budget.limit)
        self._store(name, key, MapEntry(value, index))
        return GroupResult(True, index)

    def _size_of(self, name: bytes, key: bytes) -> int:
        held = self._get(name, key)
        return 0 if held.value is None else _size(name, key, held.value)

    def _store(self, name: bytes, key: bytes, entry: MapEntry) -> None:
        entries = self._maps.get(name)
        if entries is None:
            entries = self._maps[name] = SortedDict()
        if (held := entries.get(key)) is not None:
            self._budget.give(_size(name, key, held.value or b""))
        entries[key] = entry
        self._budget.take(_size(name, key, entry.value or b""))
        self._budget.changed(StructureKind.MAP, name, key)

    def _remove(self, name: bytes, key: bytes) -> None:
        entries = self._maps.get(name)
        entry = None if entries is None else entries.pop(key, None)
        if entries is None or entry is None:
            return
        if not entries:
            del self._maps[name]
        self._budget.give(_size(name, key, entry.value or b""))
        self._budget.changed(StructureKind.MAP, name, key)


def _size(name: bytes, key: bytes, value: bytes) -> int:
    return len(name) + len(key) + len(value)


def _data_of(value: bytes | None) -> bytes | None:
    return None if value is None else without_shape(value)
