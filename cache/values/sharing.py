"""Makes values safe to share between callers: copies data, and rejects values that work only once.

`deepcopy` does not fit, because it also copies connections, sentinels and other objects with an identity.
"""

from __future__ import annotations

import datetime as dt
import enum
from array import array
from collections import deque
from collections.abc import AsyncIterator, Coroutine, Iterator
from copy import copy, deepcopy
from decimal import Decimal
from io import IOBase
from types import MemberDescriptorType
from typing import Any, Final
from uuid import UUID

from cache.errors import CacheError, CodecError

IMMUTABLE: Final = frozenset(
    {str, bytes, int, float, bool, type(None), dt.date, dt.datetime, Decimal, UUID}
)
REUSABLE: Final = IMMUTABLE | {dict, list, tuple, set}
"""Frequent types that need no call of `check_reusable`."""

RECORD_MARKS: Final = ("__dataclass_fields__", "__attrs_attrs__", "__pydantic_fields_set__")
HEADERS: Final = ("headers", "_headers", "cookies", "_cookies")
"""The attributes in which web frameworks keep a response's headers."""

Copies = dict[int, Any]  # Any: values of every type, in this whole module
"""The copies so far by the `id` of their original, like the memo of `deepcopy`."""


def check_reusable(value: object) -> None:
    """Raise `CodecError` for an iterator, a generator, a coroutine, a file or a streaming response."""
    kind = type(value)
    if _is_response(kind):
        is_consumed = _is_streaming(value)
    elif kind.__module__ == "tempfile":
        is_consumed = isinstance(getattr(value, "file", value), IOBase)
    else:
        is_consumed = issubclass(kind, (Iterator, AsyncIterator, Coroutine))
    if is_consumed:
        raise CodecError(
            f"{kind.__qualname__} can be used only once, so it cannot be cached; "
            "cache its content, such as a list or bytes"
        )


def private_copy(value: Any, copies: Copies | None = None) -> Any:
    """Copy the containers, arrays, dataclasses, models and web responses in `value`. Share other objects.

    Raises:
        CodecError: a part of the value can be used only once.
    """
    kind = type(value)
    if copies is None:
        if kind is dict and IMMUTABLE.issuperset(map(type, value.values())):
            return value.copy()
        copies = {}
    if kind in IMMUTABLE:
        return value
    if id(value) in copies:
        return copies[id(value)]
    if kind is dict or kind is list:
        return _copy_items(value, value.copy(), copies)
    if kind is tuple or (issubclass(kind, tuple) and hasattr(kind, "_fields")):
        items = [private_copy(item, copies) for item in value]
        is_same = all(new is old for new, old in zip(items, value, strict=True))
        return value if is_same else tuple.__new__(kind, items)
    return _copy_object(value, copies)


def private_error(error: Exception) -> Exception:
    """Copy an error for one of several callers, because web frameworks change errors and send them.

    The cache's own errors stay shared, because the decorator recognises them by identity.
    """
    if isinstance(error, CacheError):
        return error
    try:
        made: Exception = _copy_attributes(error, {})
    except Exception:  # noqa: BLE001  # A failed copy must not hide the error.
        return error
    return made


def _bare_error(error: Exception, copies: Copies) -> Exception:
    """Copy the built-in fields of an error. `copy` would call `__init__` with the wrong arguments."""
    kind = type(error)
    bases: list[Any] = [base for base in kind.__mro__ if base.__module__ == "builtins"]
    args = error.args
    if isinstance(error, ExceptionGroup):
        args = (error.message, [private_error(inner) for inner in error.exceptions])
        bases = [ExceptionGroup, BaseException]  # The fields of a group are read-only.
    made: Exception = bases[0].__new__(kind, *args)
    copies[id(error)] = made
    object.__setattr__(made, "args", private_copy(args, copies))
    for name in ("__traceback__", "__context__", "__cause__"):
        object.__setattr__(made, name, getattr(error, name))
    for base in bases:
        for field in vars(base).values():
            if isinstance(field, MemberDescriptorType) and field.__get__(error) is not None:
                field.__set__(made, field.__get__(error))
    return made


def _copy_items(value: Any, made: Any, copies: Copies) -> Any:
    copies[id(value)] = made
    # Subclasses such as multi-dicts show other items than they hold, so this uses the base class.
    base: Any = dict if isinstance(value, dict) else list if isinstance(value, list) else deque
    for place, item in dict.items(value) if base is dict else enumerate(value):
        if type(item) not in IMMUTABLE:
            base.__setitem__(made, place, private_copy(item, copies))
    return made


def _copy_object(value: Any, copies: Copies) -> Any:
    kind: Any = type(value)
    check_reusable(value)
    if issubclass(kind, enum.Enum) or hasattr(kind, "_sa_class_manager"):
        return value  # SQLAlchemy tracks its rows by identity, even if they are dataclasses.
    is_record = any(hasattr(kind, mark) for mark in RECORD_MARKS)
    if _is_response(kind) or (is_record and kind.__eq__ is not object.__eq__):
        return _copy_attributes(value, copies)
    if hasattr(kind, "__struct_fields__") and kind.__struct_config__.eq:  # msgspec
        made = copies[id(value)] = copy(value)
        for name in kind.__struct_fields__:  # The descriptor also writes to a frozen struct.
            getattr(kind, name).__set__(made, private_copy(getattr(value, name), copies))
        if hasattr(value, "__dict__"):  # `copy` omits it.
            vars(made).update(private_copy(vars(value), copies))
        return made
    if issubclass(kind, (dict, list, deque, set, bytearray, array)) or hasattr(kind, "__array__"):
        try:
            made = copies[id(value)] = copy(value)
        except (TypeError, KeyError):  # A subclass is read-only, or maps attributes to its keys.
            return value
        if made is value or not issubclass(kind, (dict, list, deque, set)):
            return made
        if kind.__dictoffset__ and type(made).__dictoffset__:  # A subclass may have attributes.
            for name, item in dict.items(vars(value)):
                if dict.get(vars(made), name) is item:
                    dict.__setitem__(vars(made), name, private_copy(item, copies))
        return made if issubclass(kind, set) else _copy_items(value, made, copies)
    return value


def _copy_attributes(value: Any, copies: Copies) -> Any:
    kind = type(value)
    try:
        state: Any = object.__getstate__(value)
        made = _bare_error(value, copies) if isinstance(value, Exception) else object.__new__(kind)
        copies[id(value)] = made
    except TypeError:  # The class extends a built-in type.
        if isinstance(value, Exception):
            return value
        if _is_response(kind):  # A compiled class, such as BlackSheep's, hides its headers.
            return deepcopy(value, copies)
        made = copies[id(value)] = copy(value)
        state = getattr(value, "__dict__", None)
    attributes, slots = state if isinstance(state, tuple) else (state, {})

    def copied(name: str, item: object) -> object:
        is_header = name in HEADERS and _is_response(kind)
        return deepcopy(item, copies) if is_header else private_copy(item, copies)

    for name, item in (attributes or {}).items():
        vars(made)[name] = copied(name, item)
    for name, item in slots.items():
        object.__setattr__(made, name, copied(name, item))
    return made


def _is_response(kind: type) -> bool:
    """Return whether instances go to a browser. Test clients and cookie jars can set cookies, too."""
    if not (hasattr(kind, "set_cookie") or hasattr(kind, "add_cookie")):
        return hasattr(kind, "streaming_fn")  # Sanic's streams have neither method.
    return any("Response" in base.__name__ or base is Exception for base in kind.__mro__)


def _is_streaming(response: Any) -> bool:
    payload = getattr(getattr(response, "_body", None), "_value", b"")  # aiohttp wraps a stream.
    body = getattr(response, "response", None)
    # Only BlackSheep's `content` is read, because Django's raises until its template is rendered.
    content = getattr(response, "content", None) if hasattr(response, "unset_cookie") else None
    return (
        hasattr(response, "body_iterator")  # Starlette
        or getattr(response, "streaming", False)  # Django
        or getattr(response, "is_streamed", False)  # Werkzeug
        or hasattr(response, "streaming_fn")  # Sanic
        or hasattr(content, "generator")  # BlackSheep
        or (hasattr(body, "__aenter__") and not hasattr(body, "data"))  # Quart
        or type(response).__name__ == "StreamResponse"  # aiohttp; its other responses extend it.
        or not isinstance(payload, (bytes, bytearray, memoryview))
    )
