"""`MapStore` puts a database behind a map, and `StoreConfig` says how the map uses it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from cache.errors import require
from cache.values.keys import Key
from cache.values.options import read_fields
from cache.values.serializers import Serializer

THROUGH: Final = "through"
BEHIND: Final = "behind"
WRITES: Final = (THROUGH, BEHIND, None)


class MapStore:
    """Base class for a database behind a map. Override the methods that the map needs.

    Each operation has a single-key and a batch method. Each defaults to calling the other, so overriding one
    is enough. They run on one event loop of the process: in a cluster, that of the keys' owner. Several
    processes may call at once for different keys, but normally only one at a time for the same key.

    `TimeoutError` and `IndeterminateError` mean that a write may have been stored. Any other exception means
    that nothing was stored. Failed calls may be retried, so make writes idempotent.

    `version` increases with every write of a key, while one of its replicas survives. A member that was
    paused during a call may finish it after later writes. A database that stores the version and rejects
    lower ones is safe from this, and from the two sides of a network split. It must keep the version of a
    deleted key, too.
    """

    async def load(self, key: Key) -> Any:
        """Return the value of a key, or None if it has none. Wrap it in `Loaded` to set a TTL or tags."""
        # Any: values of the map, here and below.
        return (await self.load_many([key])).get(key)

    async def load_many(self, keys: list[Key]) -> Mapping[Key, Any]:
        """Return the values of those keys that have one."""
        found = {key: await self.load(key) for key in keys}
        return {key: value for key, value in found.items() if value is not None}

    async def store(self, key: Key, value: Any, version: int) -> None:
        """Store the value of a key."""
        await self.store_many({key: value}, {key: version})

    async def store_many(self, items: Mapping[Key, Any], versions: Mapping[Key, int]) -> None:
        """Store all these values, or raise."""
        for key, value in items.items():
            await self.store(key, value, versions[key])

    async def delete(self, key: Key, version: int) -> None:
        """Delete a key, which may be absent."""
        await self.delete_many({key: version})

    async def delete_many(self, versions: Mapping[Key, int]) -> None:
        """Delete all these keys, or raise."""
        for key, version in versions.items():
            await self.delete(key, version)


def overrides(store: MapStore, name: str) -> bool:
    """Return whether the store has its own method of that name."""
    return getattr(type(store), name) is not getattr(MapStore, name)


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreConfig:
    """Connects a map to its store: `ClusterConfig(stores={"users": StoreConfig(store=Users())})`."""

    store: MapStore
    """The adapter for the database."""

    read: bool = True
    """Whether a read of an absent key loads it. False for a store that is only written."""

    write: str | None = THROUGH
    """When a write is stored: before it returns ("through"), afterwards ("behind") or never (None)."""

    timeout: float = 2.0
    """Seconds that a call to the store may take. A value above `operation_timeout` gains nothing."""

    delay: float = 1.0
    """Write-behind: seconds for which writes are batched. Writes of the same key are coalesced."""

    batch_max: int = 256
    """Write-behind: keys per call. A full batch is written without waiting for `delay`."""

    queue_max: int = 65_536
    """Write-behind: keys queued on one host or member. A further write raises `OverloadedError`.
    The queue holds a second copy of each value.
    """

    backoff_max: float = 30.0
    """Write-behind: maximum seconds between two retries while the store fails. Backoff starts at `delay`."""

    serializer: Serializer | None = field(default=None, repr=False)
    """The serializer that the map's handles use, if it is not MessagePack."""

    def __post_init__(self) -> None:
        read_fields(self)
        require(isinstance(self.store, MapStore), "store", self.store, "must be a MapStore")
        require(self.write in WRITES, "write", self.write, f"must be one of {WRITES}")
        require(isinstance(self.read, bool), "read", self.read, "must be True or False")
        require(
            self.read or self.write is not None,
            "write",
            None,
            "with read=False too, the store would never be used",
        )
        pairs = {"load": self.read, "store": self.write, "delete": self.write}
        for name in [name for name, is_used in pairs.items() if is_used]:
            both = (name, f"{name}_many")
            given = any(overrides(self.store, form) for form in both)
            rule = f"has neither {both[0]} nor {both[1]}"
            require(given, "store", type(self.store).__name__, rule)
