"""A backend for dogpile.cache. An entry point registers it as "cachegrid"."""

from __future__ import annotations

import math
import pickle
import threading
from collections.abc import Iterable, Mapping
from typing import Any  # The arguments of a region have no types.

from dogpile.cache.api import (
    NO_VALUE,
    BytesBackend,
    CacheMutex,
    CantDeserializeException,
    SerializedReturnType,
)

from cache.errors import ConfigError, LockTimeoutError
from cache.features.entries.operations import DropEntry
from cache.features.loads.operations import (
    BeginOwnLoad,
    EndLoad,
    LoadGranted,
    Running,
    StoreReserved,
)
from cache.features.views import View
from cache.integrations.stored import count_unreadable
from cache.sync import SyncCache, SyncLock


class Backend(BytesBackend):
    """Stores a region's values. If the cache has locks, one caller at a time creates the value of a key.

    A value whose key is deleted or written during its creation is not stored.
    The arguments are `url`, and `lease`: the seconds for which the lock of a dead creator stays (10).
    """

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        if "url" not in arguments:
            raise ConfigError(
                "the argument url is missing; give one such as cluster://siblings/shop"
            )
        self._cache = SyncCache.shared(arguments["url"], blocking="allow").namespace("dogpile")
        self._creations: dict[str, _Creation] = {}
        self._lease = float(arguments.get("lease", 10.0))
        self.deserializer = _unpickle

    def get_mutex(self, key: str) -> CacheMutex:
        return _Mutex(self._cache, self._creations, key, self._lease)

    def get_serialized(self, key: str) -> SerializedReturnType:
        return self._cache.get(key, NO_VALUE)

    def get_serialized_multi(self, keys: Iterable[str]) -> list[SerializedReturnType]:
        keys = list(keys)
        found = self._cache.get_many(keys)
        return [found.get(key, NO_VALUE) for key in keys]

    def set_serialized(self, key: str, value: bytes) -> None:
        if creation := self._creations.get(key):
            self._cache._run(creation.store, value)
        else:
            self._cache.set(key, value)

    def set_serialized_multi(self, mapping: Mapping[str, bytes]) -> None:
        created = {key for key in mapping if key in self._creations}
        for key in created:
            self.set_serialized(key, mapping[key])
        self._cache.set_many({key: value for key, value in mapping.items() if key not in created})

    def delete(self, key: str) -> None:
        self._cache.delete(key)

    def delete_multi(self, keys: Iterable[str]) -> None:
        self._cache.delete_many(keys)


def _unpickle(pickled: bytes) -> object:
    try:
        return pickle.loads(pickled)  # noqa: S301  # dogpile's own default does the same.
    except Exception as error:
        count_unreadable(error)
        raise CantDeserializeException from error  # The region treats this as a miss.


class _Creation:
    """The right to store a key's value. A write or a removal of the key ends it, in any process."""

    def __init__(self, view: View, key: str) -> None:
        self._view, self._key, self._at = view, key, view.at(key)
        self._attempt = view.handle.backend.random.getrandbits(63) | 1
        self._right = 0

    async def begin(self) -> bool:
        """Take the right. Return False for a map with a store, whose writes must reach the database."""
        handle, replaced = self._view.handle, 0
        if await handle.find_database() is not None:
            return False
        while not self._right:
            begin = BeginOwnLoad(self._at, self._attempt, min_ttl=math.inf, replaced=replaced)
            turn = await handle.backend.run(begin)
            if isinstance(turn, LoadGranted):
                self._right = turn.right
            elif isinstance(turn, Running):  # The mutex alone decides who waits.
                replaced = turn.attempt
        return True

    async def store(self, value: bytes) -> None:
        """Store a value. Without the right, remove the key, because either value may be the newer one."""
        handle = self._view.handle
        raw, ttl = handle.encode(self._key, value), self._view.ttl
        end = StoreReserved(self._at, self._right, self._attempt, raw, ttl, stores=True)
        if await handle.backend.run(end):
            handle.sets += 1
        else:
            await handle.backend.run(DropEntry(self._at, keeps_load=True))

    def end(self) -> None:
        """Give up the right, if no value has used it."""
        self._view.requests.send(self._view.handle.backend, EndLoad(self._at, 0, self._attempt))


class _Mutex(CacheMutex):
    """A region holds it from before it calls a creator until it has stored the value."""

    def __init__(
        self, cache: SyncCache[Any], creations: dict[str, _Creation], key: str, lease: float
    ) -> None:
        self._cache, self._creations, self._key = cache, creations, key
        self._lock: SyncLock | threading.Lock = threading.Lock()
        if self._cache.cache._handle.has("locks"):
            self._lock = self._cache.lock(key, lease=lease)

    def acquire(self, wait: bool = True) -> bool:
        if not self._take(wait=wait):
            return False
        try:
            creation = _Creation(self._cache._view, self._key)
            if self._cache._run(creation.begin):
                self._creations[self._key] = creation
        except BaseException:
            self._lock.release()
            raise
        return True

    def _take(self, *, wait: bool) -> bool:
        if not isinstance(self._lock, SyncLock):
            return self._lock.acquire(wait)
        while True:  # dogpile expects a wait without a limit.
            try:
                self._lock.acquire(wait=None if wait else 0.0)
                return True
            except LockTimeoutError:
                if not wait:
                    return False

    def release(self) -> None:
        try:
            if creation := self._creations.pop(self._key, None):
                creation.end()
        finally:
            self._lock.release()

    def locked(self) -> bool:
        return self._lock.locked()
