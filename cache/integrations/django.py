"""A backend for Django's `CACHES`."""

from __future__ import annotations

import pickle
from collections.abc import Iterable, Mapping
from typing import Any  # Django stores any value, and its default timeout is a bare object.

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

from cache.errors import ConfigError
from cache.integrations.stored import add, incr, pack, read, read_many, store, store_many
from cache.sync import SyncCache

Version = int | None


def _in_thread(name: str) -> Any:
    async def call(self: Cache, *args: object, **kwargs: object) -> object:
        return await sync_to_async(getattr(self, name))(*args, **kwargs)

    return call


class Cache(BaseCache):
    """Stores pickled values in the cache whose URL is `LOCATION`."""

    def __init__(self, location: str, params: Mapping[str, Any]) -> None:
        super().__init__(params)
        if params.get("OPTIONS"):
            raise ConfigError("OPTIONS: put options into LOCATION, as in ?max_entries=1000")
        # Django constructs a backend for each thread, and under ASGI for each request.
        self._cache = SyncCache.shared(location, blocking="allow")

    def _ttl(self, timeout: Any) -> float | None:
        timeout = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if timeout is None else float(timeout)  # Django's Redis backend accepts "60".

    def get(self, key: str, default: object = None, version: Version = None) -> Any:
        return read(self._cache, self.make_and_validate_key(key, version), pickle.loads, default)

    def get_many(self, keys: Iterable[str], version: Version = None) -> dict[str, Any]:
        names = {self.make_and_validate_key(key, version): key for key in keys}
        found = read_many(self._cache, names, pickle.loads)
        return {key: found[name] for name, key in names.items() if name in found}

    def has_key(self, key: str, version: Version = None) -> bool:
        return self._cache.exists(self.make_and_validate_key(key, version))

    def set(
        self, key: str, value: object, timeout: Any = DEFAULT_TIMEOUT, version: Version = None
    ) -> None:
        name, ttl = self.make_and_validate_key(key, version), self._ttl(timeout)
        store(self._cache, name, pack(value, pickle.dumps), ttl)

    def set_many(
        self, data: Mapping[str, object], timeout: Any = DEFAULT_TIMEOUT, version: Version = None
    ) -> list[str]:
        name = self.make_and_validate_key
        items = {name(key, version): pack(value, pickle.dumps) for key, value in data.items()}
        store_many(self._cache, items, self._ttl(timeout))
        return []

    def add(
        self, key: str, value: object, timeout: Any = DEFAULT_TIMEOUT, version: Version = None
    ) -> bool:
        name = self.make_and_validate_key(key, version)
        return add(self._cache, name, pack(value, pickle.dumps), self._ttl(timeout))

    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: Version = None) -> bool:
        name, ttl = self.make_and_validate_key(key, version), self._ttl(timeout)
        return self._cache.touch(name, ttl) if ttl is None or ttl > 0 else self._cache.delete(name)

    def incr(self, key: str, delta: int = 1, version: Version = None) -> int:
        try:
            return incr(self._cache, self.make_and_validate_key(key, version), delta, initial=None)
        except KeyError:
            raise ValueError(f"key {key!r} is absent; create it with add") from None

    def delete(self, key: str, version: Version = None) -> bool:
        return self._cache.delete(self.make_and_validate_key(key, version))

    def delete_many(self, keys: Iterable[str], version: Version = None) -> None:
        self._cache.delete_many([self.make_and_validate_key(key, version) for key in keys])

    def clear(self) -> None:
        self._cache.clear()

    # The inherited `aincr` loses concurrent updates, and the others make one call for each key.
    aincr = _in_thread("incr")
    aget_many = _in_thread("get_many")
    aset_many = _in_thread("set_many")
    adelete_many = _in_thread("delete_many")
