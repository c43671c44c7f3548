"""The options of `local://` and `null://`."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any, Literal

from cache.backends.local.eviction import POLICIES, PolicyName
from cache.backends.local.store import EntryTable
from cache.errors import ConfigError
from cache.runtime.clock import Clock
from cache.values.durations import Default, parse_ttl
from cache.values.keys import Ttl
from cache.values.serializers import Serializer


@dataclass(frozen=True, kw_only=True)
class TableSettings:
    """A bounded table of Python objects in this process.

    After every call, it holds at most `max_entries` keys and `max_bytes` bytes (`store.py` defines the
    bytes). The memory of an expired key is freed within approximately one second.

    Raises:
        ConfigError: an option is out of range.
    """

    max_entries: int | None = 10_000
    """Maximum number of keys. None means no limit, and requires `max_bytes`."""
    max_bytes: int | None = None
    """Maximum total size. A larger value raises `CodecError`, and changes nothing."""
    ttl: Ttl = None
    """Default time to live."""
    max_idle: Ttl = None
    """A key expires after this time without a read or write."""
    policy: PolicyName = "s3fifo"
    """The eviction policy. "s3fifo" is cheap and adapts quickly, "wtinylfu" is better with repeated scans,
    and "lru" evicts the least recently used key."""
    jitter: float = 0.0
    """Largest fraction, from 0 to 1, by which each time to live is shortened at random, so that keys stored
    together do not expire together."""
    weigh: Callable[[Any], int] = sys.getsizeof  # Any: the cache's values
    """Returns the bytes of a value. The default ignores the contents of containers."""
    clock: Clock | None = None
    """The source of time."""
    rng: Random | None = None
    """The randomness for `jitter`."""
    copy: bool = False
    """Deep-copy values on writes and reads. Costs approximately 5 µs per small dict."""
    strict: bool = False
    """Treat values and default keys as a cluster with default limits does, for tests."""
    serializer: Serializer | Literal["pickle"] | None = None
    """The serializer of that cluster's map. Without `strict`, only "pickle" applies, and copies values."""

    def __post_init__(self) -> None:
        if self.max_entries is None and self.max_bytes is None:
            raise ConfigError("max_entries: one of max_entries and max_bytes is needed")
        for name in ("max_entries", "max_bytes"):
            if (bound := getattr(self, name)) is not None and bound < 1:
                raise ConfigError(f"{name}={bound!r}: must be 1 or more, or None")
        if self.policy not in POLICIES:
            raise ConfigError(f"policy={self.policy!r}: must be one of {', '.join(POLICIES)}")
        if not 0 <= self.jitter <= 1:
            raise ConfigError(f"jitter={self.jitter!r}: must be a share from 0 to 1")
        for name in ("ttl", "max_idle"):
            self.seconds(name)

    def seconds(self, name: str) -> float | None:
        """Return `ttl` or `max_idle` in seconds."""
        try:
            return None if isinstance(given := getattr(self, name), Default) else parse_ttl(given)
        except ValueError as error:
            raise ConfigError(f"{name}: {error}") from error

    def new_store(
        self, kind: type[EntryTable[Any]] = EntryTable
    ) -> EntryTable[Any]:  # Any: the cache's values
        """Return an empty store with these limits."""
        return kind(
            POLICIES[self.policy](),
            rng=self.rng or Random(),
            max_entries=self.max_entries,
            max_bytes=self.max_bytes,
            max_idle=self.seconds("max_idle"),
            jitter=self.jitter,
            weigh=self.weigh,
        )
