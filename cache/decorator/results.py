"""`ResultType`: converts a function's results by its return annotation, for a cache that encodes values."""

from __future__ import annotations

import operator
import typing
from collections.abc import Awaitable, Callable, Coroutine
from functools import cached_property, reduce
from types import UnionType
from typing import Any

from cache.errors import CodecError, ConfigError
from cache.features.loads.flights import Loaded
from cache.values.codec import Unstorable, decode_value
from cache.values.entries import ABSENT, CacheEntry
from cache.values.value_types import (
    UNRESOLVED,
    ValueType,
    annotated_function,
    evaluate,
    names_class,
    omit_unset,
)

# Any: results and annotations of every kind, in this whole module.


class ResultType:
    """Converts the results of one function to storable data and back."""

    def __init__(self, function: Callable[..., Any], name: str) -> None:
        self._function = function
        self._name = name

    def is_needed(self) -> bool:
        """Return whether the annotation names a class to convert, or one that is not defined yet."""
        try:
            return self._resolve() is not None
        except UNRESOLVED:
            return True

    def to_data(self, value: object) -> object:
        """Return a result as the cache stores it, or as `Unstorable` if it does not fit the annotation."""
        if self._type is None:
            return value
        try:
            data = decode_value(self._type.encode(value))
        except CodecError as error:
            return Unstorable(value, str(error))
        omit_unset(value, data)
        return data

    def rebuild(self, data: object) -> Any:
        """Return the result that `data` stands for, or `ABSENT` if it does not fit the annotation."""
        if isinstance(data, Unstorable):
            return data.value
        try:
            return data if self._type is None or data is ABSENT else self._type.rebuild(data)
        except CodecError:
            return ABSENT

    def rebuild_entry(self, entry: CacheEntry[Any] | None) -> CacheEntry[Any] | None:
        """Return an entry with its value rebuilt, or None if that does not fit the annotation."""
        if entry is None or (value := self.rebuild(entry.value)) is ABSENT:
            return None
        return CacheEntry(value, entry.ttl)

    @cached_property
    def _type(self) -> ValueType | None:
        try:
            return self._resolve()
        except UNRESOLVED:
            return None

    def _resolve(self) -> ValueType | None:
        inner = annotated_function(self._function)
        # The annotations of parameters stay unevaluated, because they often need `TYPE_CHECKING`.
        returned = getattr(inner, "__annotations__", {}).get("return")
        annotation = _stored_type(evaluate(returned, getattr(inner, "__globals__", {})))
        try:
            return ValueType(annotation) if names_class(annotation) else None
        except ConfigError as error:
            if isinstance(error.__cause__, NameError):  # A field names a class that comes later.
                raise error.__cause__ from None
            raise ConfigError(
                f"{self._name}: its return annotation cannot be used as {error}. Change it, or open the "
                "cache with serializer=SignedPickle(key)"
            ) from error


def _stored_type(annotation: Any) -> Any:
    """Remove `Loaded` and `Awaitable` from a return annotation."""
    kind, parts = typing.get_origin(annotation) or annotation, typing.get_args(annotation)
    if kind in (Loaded, Awaitable, Coroutine):
        return _stored_type(parts[-1]) if parts else Any
    if kind in (typing.Union, UnionType):
        return reduce(operator.or_, map(_stored_type, parts))
    return annotation
