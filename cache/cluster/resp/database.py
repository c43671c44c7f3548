"""The interface that commands on keys use, so that one handler serves inside and outside a transaction.

Outside, a handler gets the `Client` and its map. Inside, it gets a `Draft`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from typing import Any, Protocol

from cache.keys import K, Key, Ttl

# ruff: noqa: D102  (`SharedMap` documents these methods)


class Database(Protocol):
    """The methods of `SharedMap` that commands on keys call."""

    # Any: values of all types.
    def read_here(self, key: Key, missing: object) -> object:
        """Return a value, `ABSENT` if the key is known to be absent, or else `missing`."""

    async def get(self, key: Key, default: object) -> object: ...
    async def get_many(self, keys: Iterable[K]) -> dict[K, Any]: ...
    async def exists(self, key: Key) -> bool: ...
    async def ttl(self, key: Key) -> float | None: ...
    async def set(self, key: Key, value: object, *, ttl: Ttl) -> object: ...
    async def set_many(self, items: Mapping[K, Any]) -> None: ...
    async def delete_many(self, keys: Iterable[K]) -> int: ...
    async def execute(self, key: Key, function: str, *arguments: Any) -> Any: ...


class WholeDatabase(Database, Protocol):
    """The further methods that transactions and the commands on all keys call."""

    @property
    def name(self) -> str: ...
    def read_counts(self) -> tuple[int, int]:
        """Return the hits and the misses of the port's clients."""

    def slot_of(self, key: Key) -> int:
        """Return a number that is equal for the keys that one transaction can reach."""

    def scan(self, prefix: str) -> AsyncIterator[Key]: ...
    async def size(self) -> int: ...
    async def clear(self) -> int: ...
    async def _execute_together(
        self, keys: Sequence[Key], function: str, *arguments: Any
    ) -> Any: ...


class KeyClient(Protocol):
    """The attributes of `Client` that commands on keys use."""

    wall: Callable[[], float]
    value_bytes_max: int

    @property
    def map(self) -> Database: ...
    def map_of(self, database: int) -> Database: ...
