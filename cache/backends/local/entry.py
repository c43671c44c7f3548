"""`LocalEntry`: the entry that a processor gets from an in-process cache."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from cache.features.processors import KEPT, Change, KeepTtl, MutableEntry
from cache.values.codec import encode_key, encode_value
from cache.values.keys import Key, Ttl

# Any: in this module, the cache's values.


class LocalEntry(MutableEntry):
    """A `MutableEntry` whose value is an object. It lies in a tuple, so that None is a value, too.

    Args:
        key: the key.
        held: its value, expiry, tags and version, or None if it is absent.
        now: the cache's time.
        expires_at: returns the end of a time to live.
        copy: copies the value for each read, so that only `set` changes what is stored.
    """

    def __init__(
        self,
        key: Key,
        held: tuple[Any, float, tuple[str, ...], int] | None,
        now: float,
        expires_at: Callable[[Ttl], float],
        copy: Callable[[Any], Any],
    ) -> None:
        super().__init__(encode_key(key), None, now, default_ttl=0.0)
        self._expires_at = expires_at
        self._copy = copy
        if held is not None:
            value, expiry, tags, self._version = held
            self._state = Change((value,), expiry, tags)

    @property
    def raw(self) -> bytes | None:
        """The value as a store would encode it, None if the key is absent."""
        return encode_value(self.value) if self.exists else None

    @property
    def value(self) -> Any:
        """The value, None if the key is absent: see `exists`. To change what is stored, call `set`."""
        return self._copy(self._state.value[0]) if self.exists else None

    def set(self, value: Any, ttl: Ttl | KeepTtl = KEPT) -> None:
        """Store a value, and keep the entry's tags. By default the key keeps its time to live."""
        self._state = Change((value,), self._expiry(ttl), self._state.tags)
        self._is_changed = True

    def _expiry_after(self, ttl: Ttl) -> float:
        return self._expires_at(ttl)
