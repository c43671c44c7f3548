"""Encodes the application's exceptions for other members, without code or pickles. Pure.

The receiver compares a rebuilt exception with a digest of the original, because callers act on attributes
such as an HTTP status. An exception that differs is replaced by a description.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from hashlib import blake2b
from inspect import getattr_static
from typing import Any, Final  # Any: exceptions hold values of every type.

import msgpack

from cache.errors import CacheError
from cache.values.msgpack_extensions import pack, unpack

ERROR_TEXT_MAX: Final = 1000
"""Maximum number of characters sent of an exception's text."""
ERROR_BYTES_MAX: Final = 16_384
"""Size above which an exception is sent without its attributes, or as text alone."""


def pack_error(error: BaseException) -> bytes:
    """Encode an exception: its module, class name and text, and its state if that is plain data."""
    kind = type(error)
    text = "(str() of the exception failed)"
    with suppress(Exception):  # This runs the application's `__str__`.
        text = str(error)[:ERROR_TEXT_MAX]
    head = [kind.__module__, kind.__qualname__, text]
    # The constructor may restore attributes that are not plain data.
    for has_attributes in (True, False):
        with suppress(Exception):  # The digest runs the application's `__repr__`.
            arguments, attributes = _state(error)
            state = [arguments, attributes if has_attributes else {}, _digest(error)]
            if len(packed := pack([*head, state])) <= ERROR_BYTES_MAX:
                return packed
    described: bytes = msgpack.packb([*head, None], unicode_errors="replace")
    return described


def unpack_error(packed: bytes, otherwise: type[CacheError], who: str) -> Exception:
    """Return the exception that `who` raised on another member, or one of type `otherwise` that describes it.

    The original is rebuilt only if its class is already imported, and its text and state come back the same.
    """
    try:
        module, name, text, state = unpack(packed)
    except (ValueError, TypeError, msgpack.exceptions.UnpackException):
        return otherwise(f"{who} failed")
    found: object = sys.modules.get(module) if isinstance(module, str) else None
    for part in str(name).split("."):
        found = getattr_static(found, part, None)  # `getattr` could run a lazy import.
    if isinstance(found, type) and issubclass(found, Exception):
        for make in (_assemble, lambda kind, arguments, _: kind(*arguments)):
            with suppress(Exception):  # The state is None, or does not fit the class.
                arguments, attributes, digest = state
                error = make(found, arguments, attributes)
                if _digest(error) == digest:
                    return error
    return otherwise(f"{who} raised {name}: {text}")


def _built_in_base(kind: type[BaseException]) -> Any:
    return next(base for base in kind.__mro__ if base.__module__ == "builtins")


def _assemble(kind: type[Exception], arguments: list[Any], attributes: dict[str, Any]) -> Exception:
    """Build an exception without its own `__init__`, whose parameters may differ from its `args`."""
    base = _built_in_base(kind)
    error: Exception = base.__new__(kind, *arguments)
    base.__init__(error, *arguments)
    for name, value in attributes.items():
        object.__setattr__(error, name, value)
    return error


def _state(error: BaseException) -> tuple[list[Any], dict[str, Any]]:
    """Return the arguments of the exception's built-in base, and its attributes, including slots."""
    _, arguments, *attributes = _built_in_base(type(error)).__reduce__(error)
    pickled = object.__getstate__(error)  # It is (attributes, slots) if any slot has a value.
    slots = pickled[1] if isinstance(pickled, tuple) else {}
    return list(arguments), dict(*attributes) | slots


def _digest(error: BaseException) -> bytes:
    return blake2b(ascii((str(error), _state(error))).encode(), digest_size=16).digest()
