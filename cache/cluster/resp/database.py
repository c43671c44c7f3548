"""The interface that commands on keys use, so that one handler serves inside and outside a transaction.

Outside, a handler gets the `Client` and its `DistributedMap`. Inside, it gets a `Draft` on the keys' owner.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Protocol

from cache.keys import K, Key, Ttl

# ruff: noqa: D102  (`DistributedMap` documents these methods)


class Database(Protocol):
    """The methods of `DistributedMap` that commands on keys call."""

    # Any: values of all types.
    def read_here(self, key: Key, missing: object) -> object: ...
    async def get(self, key: Key, default: object) -> object: ...
    async def get_many(self, keys: Iterable[K]) -> dict[K, Any]: ...
    async def exists(self, key: Key) -> bool: ...
    async def ttl(self, key: Key) -> float | None: ...
    async def set(self, key: Key, value: object, *, ttl: Ttl) -> object: ...
    async def set_many(self, items: Mapping[K, Any]) -> None: ...
    async def delete_many(self, keys: Iterable[K]) -> int: ...
    async def execute(self, key: Key, function: str, *arguments: Any) -> Any: ...


class KeyClient(Protocol):
    """The attributes of `Client` that commands on keys use."""

    wall: Callable[[], float]
    value_bytes_max: int

    @property
    def map(self) -> Database: ...
    def map_of(self, database: int) -> Database: ...
