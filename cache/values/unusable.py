"""A remote cache treats an undecodable value as a miss, and returns an unencodable one without storing it."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Protocol

from cache.errors import CacheError, CodecError
from cache.runtime.logs import GuardedLogger
from cache.values.entries import ABSENT
from cache.values.keys import K, Key
from cache.values.sharing import IMMUTABLE, check_reusable

logger = GuardedLogger(__name__)

Decode = Callable[[bytes], object]


class Codec(Protocol):
    """Encodes and decodes the values of one cache."""

    def encode(self, value: object, tags: tuple[str, ...], *, key: Key | None) -> bytes:
        """Encode a value with its tags."""

    @property
    def decode(self) -> Decode:
        """The inverse of `encode`."""


class LoadResult:
    """The decoded result of a shared load. `raw` is its encoding, or None if it has none."""

    def __init__(
        self,
        value: object,
        raw: bytes | None,
        fault: CacheError | None = None,
        *,
        min_ttl: float = math.inf,
        is_unstored: bool = False,
    ) -> None:
        self.raw = raw
        self.min_ttl = min_ttl
        """The largest `min_ttl` that the value is known to satisfy. A factory's own result satisfies any."""
        self.fault = fault
        """The error that kept the value from being stored."""
        self.is_unstored = is_unstored
        """Whether the factory returned the value with `store=False`."""
        self._value = value
        self._is_taken = False

    def take(self, decode: Decode, min_ttl: float) -> object:
        """Return the value for one caller, as an object of its own if possible.

        Raises:
            CacheError: the value was not stored, and an infinite `min_ttl` demands that it is.
        """
        if self.fault is not None and min_ttl == math.inf:
            raise self.fault
        if self._is_taken and self.raw is not None and type(self._value) not in IMMUTABLE:
            with suppress(CodecError):  # The caller's handle may have another serializer.
                return decode(self.raw)
        self._is_taken = True
        return self._value


class Unusable:
    """Counts the unreadable and unstorable values of the cache `name`, and logs the first of each."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.unreadable = self.unstorable = 0

    def count_unreadable(self, error: CodecError) -> None:
        """Count a value that could not be decoded."""
        self.unreadable += 1
        if self.unreadable == 1:
            logger.warning("cache.value_unreadable cache=%s error=%s", self._name, error)

    def count_unstorable(self, error: CodecError) -> None:
        """Count a loaded value that could not be encoded."""
        self.unstorable += 1
        if self.unstorable == 1:
            logger.warning("cache.value_unstorable cache=%s error=%s", self._name, error)

    def log_not_stored(self, reason: CacheError) -> None:
        """Log why a loaded value was not stored. Unlike the other warnings, this one appears each time."""
        last = reason.__cause__ or reason  # The error of the last retry.
        text = str(last) or str(reason)  # The `TimeoutError` of asyncio has no message.
        logger.warning("cache.loaded_not_stored cache=%s error=%s", self._name, text)

    def read(
        self, decode: Decode, raw: bytes | None, default: object = ABSENT
    ) -> Any:  # Any: a value
        """Decode a value. Return `default` if it is absent or unreadable."""
        try:
            return default if raw is None else decode(raw)
        except CodecError as error:
            self.count_unreadable(error)
            return default

    def read_items(self, decode: Decode, items: Iterable[tuple[K, bytes | None]]) -> dict[K, Any]:
        """Decode the values of many keys, without the absent and unreadable ones."""
        return {key: value for key, raw in items if (value := self.read(decode, raw)) is not ABSENT}

    def loaded(
        self,
        codec: Codec,
        value: object,
        tags: tuple[str, ...],
        *,
        key: Key | None = None,
    ) -> LoadResult:
        """Return a loaded value as later reads return it, or unchanged if it cannot be stored.

        Raises:
            CodecError: the value works only once.
        """
        check_reusable(value)
        try:
            raw = codec.encode(value, tags, key=key)
            return LoadResult(codec.decode(raw), raw)
        except CodecError as error:
            self.count_unstorable(error)
            return LoadResult(value, None, error)
