"""A backend for dogpile.cache. An entry point registers it as "cachegrid"."""

from __future__ import annotations

import pickle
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
from cache.integrations.stored import count_unreadable
from cache.sync import SyncCache, SyncLock


class Backend(BytesBackend):
    """Stores a region's values. If the cache has locks, one caller at a time creates the value of a key.

    The arguments are `url`, and `lease`: the seconds for which the lock of a dead creator stays (10).
    """

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        if "url" not in arguments:
            raise ConfigError(
                "the argument url is missing; give one such as cluster://siblings/shop"
            )
        self._cache = SyncCache.shared(arguments["url"], blocking="allow").namespace("dogpile")
        self._has_locks = self._cache.cache._has_locks()
        self._lease = float(arguments.get("lease", 10.0))
        self.deserializer = _unpickle

    def get_mutex(self, key: str) -> CacheMutex | None:
        return _Mutex(self._cache.lock(key, lease=self._lease)) if self._has_locks else None

    def get_serialized(self, key: str) -> SerializedReturnType:
        return self._cache.get(key, NO_VALUE)

    def get_serialized_multi(self, keys: Iterable[str]) -> list[SerializedReturnType]:
        keys = list(keys)
        found = self._cache.get_many(keys)
        return [found.get(key, NO_VALUE) for key in keys]

    def set_serialized(self, key: str, value: bytes) -> None:
        self._cache.set(key, value)

    def set_serialized_multi(self, mapping: Mapping[str, bytes]) -> None:
        self._cache.set_many(mapping)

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


class _Mutex(CacheMutex):
    def __init__(self, lock: SyncLock) -> None:
        self._lock = lock

    def acquire(self, wait: bool = True) -> bool:
        while True:  # dogpile expects a wait without a limit.
            try:
                self._lock.acquire(wait=None if wait else 0.0)
                return True
            except LockTimeoutError:
                if not wait:
                    return False

    def release(self) -> None:
        self._lock.release()

    def locked(self) -> bool:
        return self._lock.locked()
