"""The conditions of `find`. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from cache.errors import ConfigError
from cache.store.terms import MISSING, Rank, field_of, field_start, field_term, rank_of

PATH_MAX: Final = 256
"""Maximum length of an index's path or name, in characters."""

INDEXES_MAX: Final = 16


@dataclass(frozen=True, slots=True)
class Between:
    """Matches values from `low` to `high`, both included."""

    low: Any  # Any: a value of an indexed type, here and below
    high: Any


@dataclass(frozen=True, slots=True)
class AtLeast:
    """Matches values greater than or equal to `low`."""

    low: Any


@dataclass(frozen=True, slots=True)
class MoreThan:
    """Matches values greater than `low`."""

    low: Any


@dataclass(frozen=True, slots=True)
class AtMost:
    """Matches values less than or equal to `high`."""

    high: Any


@dataclass(frozen=True, slots=True)
class LessThan:
    """Matches values less than `high`."""

    high: Any


class Range(NamedTuple):
    """The values of one type that a field may have. An end of None is open."""

    path: str
    low: Rank | None
    high: Rank | None
    is_exclusive: bool = False

    @property
    def kind(self) -> int:
        """The number of the values' type."""
        return (self.low or self.high or (0,))[0]

    def terms(self) -> tuple[bytes, bytes]:
        """Return the lowest and the highest term that a matching entry can have."""
        return (
            field_term(self.path, self.low) if self.low else field_start(self.path, self.kind),
            field_term(self.path, self.high)
            if self.high
            else field_start(self.path, self.kind + 1),
        )

    def holds(self, value: object) -> bool:
        """Return whether the field of a decoded value is in the range."""
        field = field_of(value, self.path.split("."))
        if field is MISSING or (rank := rank_of(field)) is None or rank[0] != self.kind:
            return False
        if self.is_exclusive and rank in (self.low, self.high):
            return False
        return (self.low is None or self.low <= rank) and (self.high is None or rank <= self.high)


def ranges_of(wanted: Mapping[str, Any], indexes: Mapping[str, str], map_name: str) -> list[Range]:
    """Return the ranges for a value or a condition of each index name. `indexes` has the paths by name.

    Raises:
        ConfigError: there is no condition, an index is missing, or a value's type cannot be indexed.
    """
    # Any: values and conditions.
    if not wanted:
        raise ConfigError("find: give a condition, as in find(city='Oslo')")
    for name in wanted.keys() - indexes.keys():
        there = ", ".join(sorted(indexes)) or "none"
        raise ConfigError(
            f"find({name}=…): map {map_name!r} has no index {name!r}; it has: {there}. "
            f"Make one with add_index({name!r})"
        )
    return [_range(name, indexes[name], value) for name, value in wanted.items()]


def _range(name: str, path: str, value: object) -> Range:
    match value:
        case Between(low, high):
            ends = _rank(name, low), _rank(name, high)
            if ends[0][0] != ends[1][0]:
                raise ConfigError(f"{name}={value!r}: both ends must be of one type")
            return Range(path, *ends)
        case AtLeast(low) | MoreThan(low):
            return Range(path, _rank(name, low), None, isinstance(value, MoreThan))
        case AtMost(high) | LessThan(high):
            return Range(path, None, _rank(name, high), isinstance(value, LessThan))
        case _:
            return Range(path, _rank(name, value), _rank(name, value))


def _rank(name: str, value: object) -> Rank:
    if (rank := rank_of(value)) is None:
        raise ConfigError(
            f"{name}={value!r:.80}: compare with None, a bool, a number (not NaN), text, bytes, a date, "
            "a datetime, a timedelta or a UUID, or an interval of them"
        )
    return rank


def with_index(
    indexes: Mapping[str, str], path: str, name: str | None, map_name: str
) -> dict[str, str]:
    """Return the paths by name after `add_index`.

    Raises:
        ConfigError: the path is invalid, the name belongs to another path, or there are too many indexes.
    """
    name = path.replace(".", "_") if name is None and isinstance(path, str) else name
    for text in (path, name):
        if not isinstance(text, str) or not 1 <= len(text) <= PATH_MAX:
            raise ConfigError(f"index {text!r:.80}: must be text of 1 to {PATH_MAX} characters")
    if not all(path.split(".")):
        raise ConfigError(f"index on {path!r}: the path contains an empty name")
    paths = {str.__str__(name or ""): str.__str__(path), **indexes}
    if paths[name or ""] != path:
        raise ConfigError(
            f"index {name!r} of map {map_name!r} is on {paths[name or '']!r}: give another name"
        )
    if len(paths) > INDEXES_MAX:
        raise ConfigError(f"map {map_name!r} has {INDEXES_MAX} indexes: remove one first")
    return {**indexes, **paths}
