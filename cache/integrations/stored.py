"""Rules for keys and values that several backends share."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from typing import Any  # Frameworks store values of every type.

from cache.sync import SyncCache


def pack(value: object, dumps: Callable[[Any], bytes | None]) -> int | bytes | None:
    """Serialize a value. A 64-bit integer stays as it is, so that its owner can increment it."""
    return value if type(value) is int and -(2**63) <= value < 2**63 else dumps(value)


def unpack(stored: object, loads: Callable[[bytes], Any]) -> Any:
    """Reverse `pack`."""
    return loads(stored) if isinstance(stored, bytes) else stored


def store(cache: SyncCache, items: Mapping[str, object], ttl: float | None) -> None:
    """Store items, or remove their keys if `ttl` is not positive."""
    if ttl is not None and ttl <= 0:
        cache.delete_many(items)
    elif len(items) == 1:
        cache.set(*next(iter(items.items())), ttl=ttl)
    else:
        cache.set_many(items, ttl=ttl)


def add(cache: SyncCache, key: str, value: object, ttl: float | None) -> bool:
    """Store a value if `key` is absent and `ttl` is positive or None; return whether the key was absent."""
    if ttl is not None and ttl <= 0:
        return not cache.exists(key)
    return cache.add(key, value, ttl=ttl)


def digest(*parts: object) -> str:
    """Return a valid key for parts of a request, which may be secret, very long or invalid Unicode."""
    return hashlib.sha256(ascii(parts).encode()).hexdigest()
