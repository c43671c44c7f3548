"""`MapPolicy`: expiry and eviction for one map, or for all maps whose names match a pattern."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from fnmatch import fnmatchcase
from typing import Any, Final

from cache.errors import ConfigError, require
from cache.values.durations import DEFAULT, Default, parse_ttl
from cache.values.keys import Ttl
from cache.values.options import CAPACITY, WHOLE, or_none

OLDEST: Final = "oldest"
LRU: Final = "lru"
EVICTIONS: Final = (OLDEST, LRU)
MAX_IDLE_MIN: Final = 1.0
LIFETIME_DEFAULT: Final = 86_400.0
"""Seconds for which a cache that nobody has open keeps its entries."""

PATTERN_MAX: Final = 128
RESOLVED_MAX: Final = 4096
"""Maps whose resolved rules are cached. The rules of further maps are resolved on each use."""

HIDDEN: Final = "\x00"
"""Name prefix of the library's internal maps. `Node.map` rejects it, and their values are never evicted."""
_GLOB: Final = re.compile(r"[*?\[]")

Inherited = int | Default | None
"""A limit. None means unlimited, and `DEFAULT` inherits from the next matching pattern."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MapPolicy:
    """Settings of a map: `ClusterConfig(maps={"users": MapPolicy(ttl="1h"), "session:*": …})`.

    A map uses the policy of its exact name, then those of matching patterns (`*`, `?`, `[…]`), longest first.
    A field left at `DEFAULT` inherits from the next of these policies, and is unlimited if none sets it.

    A policy is the same for every caller. On one host, that of the newest process holds. In a cluster, give
    every member the same `maps`. If they differ, an entry gets its `ttl` from the member that owned it when
    it was written, and everything else from its current owner.
    """

    ttl: Ttl = DEFAULT
    """Time to live for writes that get none from the call or the handle: seconds above 0, a timedelta, or
    text such as "1h30m". With None, entries do not expire.
    """

    max_idle: Ttl = DEFAULT
    """Time without a read or write after which an entry expires. At least 1 second, in any form that `ttl`
    accepts. With None, idle entries stay.
    """

    max_bytes: Inherited = DEFAULT
    """Memory for the whole map, with the overhead of each entry and without its backups."""

    max_entries: Inherited = DEFAULT
    """Entries of the whole map, without its backups."""

    eviction: str | Default = DEFAULT
    """Which entries to evict: the longest unused ("lru", the default) or the longest unwritten ("oldest")."""

    def __post_init__(self) -> None:
        for name in ("ttl", "max_idle"):
            value = getattr(self, name)
            if not isinstance(value, Default):
                object.__setattr__(self, name, _seconds(name, value))
        if isinstance(self.max_idle, float):
            rule = f"must be at least {MAX_IDLE_MIN:g} second"
            require(self.max_idle >= MAX_IDLE_MIN, "max_idle", self.max_idle, rule)
        for name, option in (("max_bytes", CAPACITY), ("max_entries", WHOLE)):
            value = or_none(option).read(name, getattr(self, name))
            object.__setattr__(self, name, value)
            is_count = isinstance(value, int) and not isinstance(value, bool) and value >= 1
            rule = "must be a whole number of at least 1, or None for no bound"
            require(is_count or value in (None, DEFAULT), name, value, rule)
        known = self.eviction in (*EVICTIONS, DEFAULT)
        require(known, "eviction", self.eviction, f"must be one of {', '.join(EVICTIONS)}")

    def stated(self) -> dict[str, Any]:  # Any: the types of the fields
        """Return the fields that are not inherited."""
        own = {f.name: getattr(self, f.name) for f in fields(self)}
        return {name: value for name, value in own.items() if value is not DEFAULT}

    def over(self, other: MapPolicy) -> MapPolicy:
        """Return this policy with its `DEFAULT` fields taken from `other`."""
        return replace(other, **self.stated())


@dataclass(frozen=True, slots=True, kw_only=True)
class Rules:
    """The effective policy of a map, with all inherited fields resolved."""

    ttl: float = math.inf
    max_idle: float = math.inf
    max_bytes: float = math.inf
    max_entries: float = math.inf
    eviction: str | Default = DEFAULT
    """The policy that was stated, if any."""

    @property
    def bounded(self) -> bool:
        """Whether the map has a size limit and therefore evicts."""
        return self.max_bytes < math.inf or self.max_entries < math.inf


class Policies:
    """The rules of each map, by name."""

    def __init__(self, maps: Mapping[str, MapPolicy] | None = None) -> None:
        self._maps = dict(maps or {})
        globs = [name for name in self._maps if _GLOB.search(name)]
        self._globs = sorted(globs, key=lambda pattern: (-len(pattern), pattern))
        self._resolved: dict[str, Rules] = {}

    def of(self, map_name: str) -> Rules:
        """Return the rules of a map."""
        rules = self._resolved.get(map_name)
        if rules is None:
            rules = self._resolve(map_name)
            if len(self._resolved) < RESOLVED_MAX:
                self._resolved[map_name] = rules
        return rules

    def _resolve(self, map_name: str) -> Rules:
        if map_name.startswith(HIDDEN):
            return Rules()
        policy = self._maps.get(map_name, MapPolicy())
        for pattern in self._globs:
            if pattern != map_name and fnmatchcase(map_name, pattern):
                policy = policy.over(self._maps[pattern])
        return Rules(
            ttl=_bound(policy.ttl),
            max_idle=_bound(policy.max_idle),
            max_bytes=_bound(policy.max_bytes),
            max_entries=_bound(policy.max_entries),
            eviction=policy.eviction,
        )


def check_maps(field_name: str, maps: object, kind: type, *, allows_none: bool = False) -> None:
    """Check that `maps` is a mapping from map names or patterns to instances of `kind`."""
    require(isinstance(maps, Mapping), field_name, maps, "must be a mapping by names of maps")
    assert isinstance(maps, Mapping), "just checked"
    for name, value in maps.items():
        is_name = isinstance(name, str) and 1 <= len(name) <= PATTERN_MAX and name[0] != HIDDEN
        require(is_name, field_name, name, f"names and patterns have 1 to {PATTERN_MAX} characters")
        require(
            isinstance(value, kind) or (allows_none and value is None),
            f"{field_name}[{name!r}]",
            value,
            f"must be {kind.__name__}",
        )


def _seconds(name: str, value: Ttl) -> float | None:
    assert not isinstance(value, Default), "checked by the caller"
    try:
        return parse_ttl(value)
    except ValueError as error:
        raise ConfigError(f"{name}={value!r}: {str(error).partition(': ')[2]}") from error


def _bound(value: object) -> float:
    return float(value) if isinstance(value, int | float) else math.inf
