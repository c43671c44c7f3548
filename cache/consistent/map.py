"""`ConsistentMap` and `ConsistentRegister`: values that all members agree on."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Final, Generic, TypeVar, cast

from cache.consistent.access import GroupAccess, check_integer
from cache.consistent.state.commands import (
    BATCH_MAX,
    Destroy,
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
from cache.consistent.watch import ChangeWatch
from cache.errors import CodecError
from cache.values.codec import decode_key, encode_key
from cache.values.keys import Key

V = TypeVar("V")

REGISTERS: Final = b"\0registers"
"""Name of the hidden map that stores a group's registers."""


@dataclass(frozen=True, slots=True)
class Versioned(Generic[V]):
    """A value with its version."""

    value: V | None
    """The value; None if it is absent."""
    version: int
    """Rises with each change, even across deletes; 0 if the value is absent."""


class _Cell(Generic[V]):
    """One key of one map."""

    def __init__(self, access: GroupAccess, name: bytes, key: bytes) -> None:
        self._access = access
        self._name = name
        self._key = key

    async def get(self, *, lease: bool) -> Versioned[V]:
        entry = await self._access.query(MapGet(self._name, self._key), MapEntry, lease=lease)
        return self._versioned(entry)

    async def set(self, value: V, if_version: int | None) -> int:
        encoded = self._encode(value)
        command = (
            MapSet(self._name, self._key, encoded)
            if if_version is None
            else MapExchangeVersion(
                self._name, self._key, check_integer("if_version", if_version), encoded
            )
        )
        result = await self._access.apply(command, GroupResult)
        return result.number if result.done else 0

    async def delete(self, if_version: int | None) -> bool:
        command = (
            MapDelete(self._name, self._key)
            if if_version is None
            else MapExchangeVersion(
                self._name, self._key, check_integer("if_version", if_version), None
            )
        )
        return (await self._access.apply(command, GroupResult)).done

    async def add(self, value: V) -> bool:
        command = MapPutIfAbsent(self._name, self._key, self._encode(value))
        return (await self._access.apply(command, GroupResult)).done

    async def compare_and_set(self, expected: V | None, value: V | None) -> bool:
        command = MapExchange(
            self._name, self._key, self._or_absent(expected), self._or_absent(value)
        )
        return (await self._access.apply(command, GroupResult)).done

    def watch(self, known: int) -> AsyncIterator[Versioned[V]]:
        def advance(query: MapGet, entry: MapEntry) -> tuple[list[Versioned[V]], MapGet]:
            return [self._versioned(entry)], MapGet(query.name, query.key, entry.version)

        first = MapGet(self._name, self._key, check_integer("version", known))
        return ChangeWatch(self._access, first, MapEntry, advance)

    def _encode(self, value: V) -> bytes:
        # A stored None would read as absent, yet make `add` and `compare_and_set(None, …)` fail.
        if value is None:
            raise CodecError(f"{self._access.label}: None means absent; call delete() instead")
        return self._access.encode(value)

    def _or_absent(self, value: V | None) -> bytes | None:
        return None if value is None else self._access.encode(value)

    def _versioned(self, entry: MapEntry) -> Versioned[V]:
        if entry.value is None:
            return Versioned(None, 0)
        return Versioned(cast(V, self._access.decode(entry.value)), entry.version)


class ConsistentRegister(Generic[V]):
    """A single cluster-wide value; get one from `Consistent.register`.

    Guarantees:
        Consistency: linearizable.
        An ack means: a Raft majority has the write, fsynced with `data_dir`, else in memory.
            Siblings without `peers` have flushed it to the log of their host.
        Under partition: the side with a majority of the voters serves; the other raises `NoQuorumError` or
            `OperationTimeoutError` within the deadline.
        Under pause: callers resend to other members the requests that a paused member does not respond to.
        Clocks: none. Reads with `lease=True` are correct while no clock is off by more than
            `RaftConfig.clock_drift_max`.
        Loss is reported by: errors only. After `IndeterminateError` the write may be applied once.
        Tested by: tests/unit/consistent (test_structures, test_map, test_linearizability).

    It accepts the values of `Cache`, up to 256 KiB. None means "absent", so storing it raises
    `CodecError`.
    """

    def __init__(self, access: GroupAccess) -> None:
        self._access = access
        self._cell: _Cell[V] = _Cell(access, REGISTERS, access.name)

    def __repr__(self) -> str:
        return f"<ConsistentRegister {self._access.label}>"

    async def get(self, *, lease: bool = False) -> V | None:
        """Return the value, None if there is none; `lease` reads by the leader's lease."""
        return (await self._cell.get(lease=lease)).value

    async def get_entry(self, *, lease: bool = False) -> Versioned[V]:
        """Return the value with its version."""
        return await self._cell.get(lease=lease)

    async def set(self, value: V, *, if_version: int | None = None) -> int:
        """Store `value`; return its version, which is above 0.

        With `if_version`, store it only if that is the current version (0: absent); otherwise return 0.
        """
        return await self._cell.set(value, if_version)

    async def delete(self, *, if_version: int | None = None) -> bool:
        """Remove the value; return whether it was present.

        With `if_version`, remove it only if that is the current version; return whether the version matched.
        """
        return await self._cell.delete(if_version)

    async def add(self, value: V) -> bool:
        """Store a value if there is none; return whether it was stored."""
        return await self._cell.add(value)

    async def compare_and_set(self, expected: V | None, value: V | None) -> bool:
        """Store `value` if the current one is `expected`; return whether it was. None means absent in both.

        The encoded values are compared, types included: 1 is neither 1.0 nor True, and dictionaries are equal
        only in the same order.
        """
        return await self._cell.compare_and_set(expected, value)

    def watch(self, version: int = -1) -> AsyncIterator[Versioned[V]]:
        """Yield the value once its version differs from `version`, then after each change.

        The reader sees every lasting value, in order, but may miss one that is overwritten quickly.

        Raises:
            RejectedError: the group is unavailable; the next read retries.
        """
        return self._cell.watch(version)


class ConsistentMap(Generic[V]):
    """A map that all members agree on, for small data such as configuration; see `Consistent.map`.

    Guarantees:
        Consistency: linearizable, per key and across keys. `items` reads each page atomically, but different
            pages at different times.
        An ack means: a Raft majority has the write, fsynced with `data_dir`, else in memory.
            Siblings without `peers` have flushed it to the log of their host.
        Under partition, under pause, clocks, loss: see `ConsistentRegister`.
        Tested by: tests/unit/consistent (test_structures, test_map, test_linearizability).

    It accepts the keys of `Cache` up to 1 KiB, and values up to 256 KiB. None means "absent", so
    storing it raises `CodecError`. Each replica keeps its group's whole state in memory, at most 128 MiB.
    """

    def __init__(self, access: GroupAccess) -> None:
        self._access = access

    def __repr__(self) -> str:
        return f"<ConsistentMap {self._access.label}>"

    def _cell(self, key: Key) -> _Cell[V]:
        return _Cell(self._access, self._access.name, encode_key(key))

    async def get(self, key: Key, *, lease: bool = False) -> V | None:
        """Return the value of a key, None if it is absent; `lease` reads by the leader's lease."""
        return (await self._cell(key).get(lease=lease)).value

    async def get_entry(self, key: Key, *, lease: bool = False) -> Versioned[V]:
        """Return the value of a key with its version."""
        return await self._cell(key).get(lease=lease)

    async def set(self, key: Key, value: V, *, if_version: int | None = None) -> int:
        """Store `value`; return its version, which is above 0.

        With `if_version`, store it only if that is the current version (0: absent); otherwise return 0.
        """
        return await self._cell(key).set(value, if_version)

    async def delete(self, key: Key, *, if_version: int | None = None) -> bool:
        """Remove `key`; return whether it was present.

        With `if_version`, remove it only if that is the current version; return whether the version matched.
        """
        return await self._cell(key).delete(if_version)

    async def add(self, key: Key, value: V) -> bool:
        """Store a value if the key is absent; return whether it was stored."""
        return await self._cell(key).add(value)

    async def compare_and_set(self, key: Key, expected: V | None, value: V | None) -> bool:
        """Store `value` if the key holds `expected`; see `ConsistentRegister.compare_and_set`."""
        return await self._cell(key).compare_and_set(expected, value)

    def watch(self, key: Key, version: int = -1) -> AsyncIterator[Versioned[V]]:
        """Yield the value of a key, and then each change; see `ConsistentRegister.watch`."""
        return self._cell(key).watch(version)

    async def items(self) -> AsyncIterator[tuple[Key, V]]:
        """Yield all entries, page by page, in the order of their encoded keys."""
        after, more = b"", True
        while more:
            query = MapPage(self._access.name, after, BATCH_MAX)
            page = await self._access.query(query, EntriesPage)
            for key, value, _ in page.entries:
                yield decode_key(key), cast(V, self._access.decode(value))
                after = key
            more = page.more

    async def clear(self) -> bool:
        """Remove all entries at once; return whether there were any."""
        return (
            await self._access.apply(Destroy(self._access.name, StructureKind.MAP), GroupResult)
        ).done
