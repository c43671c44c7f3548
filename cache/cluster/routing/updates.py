"""Writes that depend on the current entry. The key's owner runs them atomically."""

from __future__ import annotations

import math
from collections.abc import Sequence
from datetime import datetime
from typing import Any, Final, cast

from cache.cluster.maps.messages import Execute, Raised, Value
from cache.cluster.owner.builtin import (
    ADD_FLOAT,
    ALWAYS,
    EXCHANGE,
    IF_ABSENT,
    IF_EQUAL,
    IF_PRESENT,
    IF_VERSION,
    SET,
)
from cache.cluster.routing.access import MapAccess
from cache.codec import decode_value, encode_value
from cache.durations import Default
from cache.errors import ConfigError, ProcessorError, WrongTypeError
from cache.keys import Key, Ttl
from cache.msgpack_extensions import without_numpy
from cache.remote_errors import unpack_error

Condition = tuple[str, Any]
"""(one of the `IF_…` constants, its operand)."""
# Any: a version or encoded value

UNCONDITIONAL: Final[Condition] = (ALWAYS, None)


class Updates:
    """Runs functions on the owners of keys of one map."""

    def __init__(self, access: MapAccess) -> None:
        self._access = access

    async def execute(
        self,
        key: Key,
        function: str,
        arguments: Sequence[Any],
        ttl: float,
        others: Sequence[Key] = (),
    ) -> Any:  # Any: MessagePack values
        """Run a function on a key, and on `others` of the same partition; return its result."""
        access = self._access
        encoded, partition = access.locate(key)
        packed = encode_value(list(arguments))
        more = tuple(access.locate(other)[0] for other in others) if others else ()
        ids = access.operations
        if ids and access.router.pacer.must_wait():
            await access.router.pacer.wait()
        operation, finished_below = (ids.begin(), ids.lowest()) if ids else (0, 0)
        try:
            request = Execute(
                access.name,
                partition,
                encoded,
                operation,
                function,
                packed,
                ttl,
                finished_below,
                more,
            )
            reply = await access.requests.call_owner(partition, request)
        finally:
            if ids:
                ids.end(operation)
        if isinstance(reply, Raised):
            raise unpack_error(reply.error, ProcessorError, f"processor {function!r}")
        assert isinstance(reply, Value)
        assert reply.value is not None, "a function always has a result"
        return decode_value(reply.value)

    async def set(
        self, key: Key, raw: bytes, condition: Condition, seconds: float, *, keep_ttl: bool
    ) -> bool:
        """Store an encoded value if a condition holds; return whether it did."""
        arguments = (raw, *condition, keep_ttl)
        return cast(bool, await self.execute(key, SET, arguments, seconds))

    async def exchange(
        self, key: Key, raw: bytes, seconds: float, *, keep_ttl: bool
    ) -> bytes | None:
        """Store an encoded value; return the previous one."""
        return cast("bytes | None", await self.execute(key, EXCHANGE, (raw, keep_ttl), seconds))

    async def add_float(
        self, key: Key, delta: float, initial: float | None, seconds: float
    ) -> float | None:
        """Add to a number; return the sum, or None for an absent key without `initial`."""
        delta = without_numpy(delta)
        if not isinstance(delta, (int, float)):
            raise WrongTypeError(f"delta={delta!r:.80}: incr needs an int or a float")
        return cast("float | None", await self.execute(key, ADD_FLOAT, (delta, initial), seconds))

    def lifetime(self, ttl: Ttl, expire_at: float | datetime | None, *, keep_ttl: bool) -> float:
        """Return the time to live, in seconds, that the options of a write specify.

        Raises:
            ConfigError: more than one option is given, or `expire_at` is no instant or has no time zone.
        """
        _at_most_one(
            ttl=not isinstance(ttl, Default), expire_at=expire_at is not None, keep_ttl=keep_ttl
        )
        if expire_at is None:
            return self._access.seconds(ttl)
        if isinstance(expire_at, datetime):
            if expire_at.tzinfo is None:
                raise ConfigError(f"expire_at={expire_at!r}: needs a time zone")
            expire_at = expire_at.timestamp()
        try:
            is_instant = not math.isnan(expire_at)
        except (TypeError, OverflowError):
            is_instant = False
        if not is_instant:
            raise ConfigError(
                f"expire_at={expire_at!r:.80}: must be a Unix timestamp or a datetime"
            )
        return max(0.0, float(expire_at) - self._access.router.clock.wall())


def condition_of(*, if_absent: bool, if_present: bool, if_version: str | None) -> Condition:
    """Return the condition that the options of a write specify.

    Raises:
        ConfigError: more than one option is given, or `if_version` is malformed.
    """
    _at_most_one(if_absent=if_absent, if_present=if_present, if_version=if_version is not None)
    if if_version is not None:
        return (IF_VERSION, list(parse_version(if_version)))
    if if_absent:
        return (IF_ABSENT, None)
    return (IF_PRESENT, None) if if_present else UNCONDITIONAL


def _at_most_one(**options: bool) -> None:
    """Raise `ConfigError` if more than one of these options is given."""
    given = [name for name, is_given in options.items() if is_given]
    if len(given) > 1:
        raise ConfigError(f"{' and '.join(given)}: give one of them")


def if_equal(expected: bytes) -> Condition:
    """Return the condition that the key holds this encoded value."""
    return (IF_EQUAL, expected)


def format_version(hlc: int, origin: int) -> str:
    """Format a version for `CacheEntry.version`."""
    return f"{hlc:x}-{origin:x}"


def parse_version(text: str) -> tuple[int, int]:
    """Parse a `CacheEntry.version` into (hlc, origin).

    Raises:
        ConfigError: the text is malformed.
    """
    try:
        hlc, origin = text.split("-")
        return int(hlc, 16), int(origin, 16)
    except (ValueError, AttributeError) as error:
        raise ConfigError(
            f"if_version={text!r}: must be the `version` of an entry from get_entry"
        ) from error
