"""The wire form of the conditions of `DistributedMap.find`. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from cache.cluster.queries.messages import ConditionRecord
from cache.codec import encode_value
from cache.errors import ConfigError
from cache.features.queries.conditions import AtLeast, AtMost, Between, LessThan, MoreThan
from cache.store.terms import rank_of


def conditions_of(
    wanted: Mapping[str, Any], indexes: Mapping[str, str], map_name: str
) -> list[ConditionRecord]:
    """Convert the conditions of a query to their wire form.

    Args:
        wanted: a value or a range for each index name.
        indexes: the path of each existing index, by name.
        map_name: the name of the map, for error messages.

    Raises:
        ConfigError: there is no condition, an index is missing, or a value's type cannot be indexed.
    """
    # Any: values and intervals.
    if not wanted:
        raise ConfigError("find: give a condition, as in find(city='Oslo')")
    records = []
    for name, value in wanted.items():
        if name not in indexes:
            there = ", ".join(sorted(indexes)) or "none"
            raise ConfigError(
                f"find({name}=…): map {map_name!r} has no index {name!r}; it has: {there}. "
                f"Make one with add_index({name!r})"
            )
        records.append(_record(name, indexes[name], value))
    return records


def _record(name: str, path: str, value: Any) -> ConditionRecord:  # Any: a value or a range
    match value:
        case Between(low, high):
            kinds = {kind_of(name, low): None, kind_of(name, high): None}
            if len(kinds) != 1:
                raise ConfigError(f"{name}={value!r}: both ends must be of one type")
            return ConditionRecord(path, encode_value(low), encode_value(high), (False, False))
        case AtLeast(low) | MoreThan(low):
            kind_of(name, low)
            return ConditionRecord(
                path, encode_value(low), b"", (isinstance(value, MoreThan), False)
            )
        case AtMost(high) | LessThan(high):
            kind_of(name, high)
            return ConditionRecord(
                path, b"", encode_value(high), (False, isinstance(value, LessThan))
            )
        case _:
            kind_of(name, value)
            return ConditionRecord(path, encode_value(value), encode_value(value), (False, False))


def kind_of(name: str, value: Any) -> int:  # Any: checked here
    """Return the number of a value's type.

    Raises:
        ConfigError: the type cannot be indexed.
    """
    rank = rank_of(value)
    if rank is None:
        raise ConfigError(
            f"{name}={value!r:.80}: compare with None, a bool, a number (not NaN), text, bytes, a date, "
            "a datetime, a timedelta or a UUID, or an interval of them"
        )
    return rank[0]
