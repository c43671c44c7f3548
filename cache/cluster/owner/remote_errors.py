"""Encodes the application's exceptions for other members, without code or pickles. Pure."""

from __future__ import annotations

import contextlib
import sys
from typing import Final

import msgpack

from cache.errors import CacheError

ERROR_TEXT_MAX: Final = 1000
"""Maximum number of characters sent of an exception's text."""
ERROR_BYTES_MAX: Final = 16_384
"""Size above which an exception is sent without its arguments."""


def pack_error(error: Exception) -> bytes:
    """Encode an exception: its module, class name, text and, if they are plain data, its arguments."""
    kind = type(error)
    head = [kind.__module__, kind.__qualname__, str(error)[:ERROR_TEXT_MAX]]
    try:
        packed: bytes = msgpack.packb([*head, list(error.args)])
    except (TypeError, ValueError, OverflowError, RecursionError):
        packed = b""
    if not packed or len(packed) > ERROR_BYTES_MAX:
        packed = msgpack.packb([*head, None], unicode_errors="replace")
    return packed


def unpack_error(packed: bytes, otherwise: type[CacheError], who: str) -> Exception:
    """Return the exception that `who` raised on another member, or one of type `otherwise` that describes it.

    The original is rebuilt only if its class is already imported, is an `Exception`, and takes the arguments.
    """
    try:
        module, name, text, arguments = msgpack.unpackb(packed)
    except (ValueError, TypeError, msgpack.exceptions.UnpackException):
        return otherwise(f"{who} failed")
    found: object = sys.modules.get(module) if isinstance(module, str) else None
    for part in str(name).split("."):
        found = getattr(found, part, None)
    if isinstance(found, type) and issubclass(found, Exception) and isinstance(arguments, list):
        with contextlib.suppress(Exception):  # A constructor may want other arguments.
            return found(*arguments)
    return otherwise(f"{who} raised {name}: {text}")
