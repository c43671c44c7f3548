"""The *fingerprint* that precedes each result of a cached function. An entry with another one is a miss.

It is in the entry and not in the key, so that the workers of two releases still invalidate each other.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, MutableMapping
from contextlib import suppress
from enum import EnumType
from functools import partial
from hashlib import blake2b
from logging import Logger
from re import Pattern
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType
from typing import Any, Final  # The attributes of any callable.

from cache.decorator.arguments import canonical_text
from cache.decorator.bytecode import changed_names, described, read_attributes
from cache.decorator.identity import attributes_of
from cache.decorator.options import CachedSettings
from cache.values.annotations import UNRESOLVED, annotated_function, evaluate, is_typed_dict, kinds
from cache.values.bounds import CONTAINERS
from cache.values.codec import FINGERPRINT_BYTES, FINGERPRINT_IDENTITY_BYTES, FINGERPRINTED

STATEFUL: Final = (Logger, MutableMapping)
"""Objects whose attributes each process sets for itself, such as `os.environ`."""


def fingerprint_of(namespaces: tuple[str, ...], identity: str, code: bytes) -> bytes:
    """Return a marker, a digest of whose result it is, and a longer one that also covers `code`."""
    whose = ascii((namespaces, identity)).encode()
    start = FINGERPRINTED + blake2b(whose, digest_size=FINGERPRINT_IDENTITY_BYTES - 1).digest()
    return start + blake2b(whose + code, digest_size=FINGERPRINT_BYTES - len(start)).digest()


def code_digest(function: Any, settings: CachedSettings) -> bytes:
    """Return what changes with an edit of a function, its wrappers or its key function; or its `version`.

    Comments, docstrings and the place of the file do not count. Neither do the globals that it uses.
    """
    parts: list[object] = ["version", settings.version]
    if settings.version is None:
        code, name = _Code(), getattr(function, "__qualname__", "")
        parts = [name, *code.parts(function), *code.parts(settings.key), *_declared(function)]
    return blake2b(ascii(parts).encode()).digest()


def _declared(function: Any) -> Iterator[object]:
    """Describe the types in the annotations that no stored value checks: numbers in keys, and typed dicts."""
    inner = annotated_function(function)
    for name, annotation in getattr(inner, "__annotations__", {}).items():
        with suppress(*UNRESOLVED):
            declared = evaluate(annotation, getattr(inner, "__globals__", {}))
            for kind in kinds(declared, in_fields=True):
                if name == "return" and is_typed_dict(kind):
                    yield sorted(kind.__annotations__)
                elif name != "return" and isinstance(kind, EnumType):
                    members: Any = kind.__members__
                    yield {at: one.value for at, one in members.items() if type(one.value) is int}


class _Code:
    """Describes callables and their settings by what is equal in all processes. An address is not."""

    def __init__(self) -> None:
        self._seen: dict[int, object] = {}
        """Ends recursion, and keeps each `id` in use."""

    def _is_new(self, value: object) -> bool:
        is_new = id(value) not in self._seen
        self._seen[id(value)] = value
        return is_new

    def parts(self, function: Any) -> Iterator[object]:
        """Describe a callable and those inside it."""
        if not callable(function) or not self._is_new(function):
            return
        wrapped = getattr(function, "__wrapped__", None)
        if isinstance(function, partial):
            yield self._setting((function.func, function.args, function.keywords))
        body = function if hasattr(function, "__code__") else type(function).__call__
        if isinstance(code := getattr(body, "__code__", None), CodeType):
            yield described(code)
            yield self._setting(
                [getattr(body, at, None) for at in ("__defaults__", "__kwdefaults__")]
            )
            if body is not function:
                yield self._attributes(function, ())
            for captured in _captured(body, code):
                # A wrapper captures its decorator's arguments, and without `functools.wraps` its function.
                # What another closure captures is its user's to put into the key.
                if isinstance(captured, FunctionType) or wrapped is not None:
                    yield self._setting(captured, read_attributes(code))
        yield from self.parts(wrapped)

    def _setting(self, value: Any, read: Collection[str] | None = ()) -> object:
        """Describe a default or an argument. Of an object, see `_attributes`; without `read`, none count."""
        kind = type(value)
        if issubclass(kind, (FunctionType, BuiltinFunctionType, MethodType, partial)):
            return getattr(value, "__qualname__", ""), *self.parts(value)
        if issubclass(kind, type):
            return value.__qualname__
        if kind is Pattern:
            return value.pattern, value.flags
        if kind in (range, slice):
            return self._setting((value.start, value.stop, value.step))
        with suppress(ValueError):
            return canonical_text(value)
        if not self._is_new(value):
            return None
        if kind in CONTAINERS:
            items = [self._setting(one, read) for one in (value.items() if kind is dict else value)]
            return sorted(map(ascii, items)) if kind in (set, frozenset) else items
        if read is not None and not issubclass(kind, STATEFUL):
            with suppress(Exception):  # A proxy may have nothing behind it yet.
                return kind.__qualname__, self._attributes(value, read)
        return kind.__qualname__

    def _attributes(self, value: object, read: Collection[str]) -> object:
        """Describe the attributes that a constructor has taken, or that are `read`. Others may be state."""
        code = getattr(type(value).__init__, "__code__", None)
        taken = code.co_varnames[1 : code.co_argcount + code.co_kwonlyargcount] if code else ()
        return {
            name: self._setting(one, None)
            for name, one in attributes_of(value).items()
            if name in read or name.lstrip("_") in taken
        }


def _captured(function: object, code: CodeType) -> Iterator[object]:
    """Yield the values of a closure. Those that it changes are its state, which differs by process."""
    cells = getattr(function, "__closure__", None) or ()
    state = changed_names(code) if cells else ()
    for name, cell in zip(code.co_freevars, cells, strict=False):
        if name not in state:
            with suppress(ValueError):  # The cell is still empty.
                yield cell.cell_contents
