"""Builds the cache keys and tags of decorated calls.

A template is text with fields: `{user_id}`, or `{user.id}` for an attribute. Calls, indexing and format
specifications are not supported. A text value is inserted unchanged, and any other value as in a default key.
So 7 and "7" give the same key in a template, but different default keys.

A separator inside a value could give two calls the same key: `{a}:{b}` with ("x:y", "z") and ("x", "y:z").
The first character of each separator is therefore escaped as %XX inside values.
"""

from __future__ import annotations

import inspect
import string
from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from typing import Any, Final

from cache.decorator.arguments import Arguments, canonical_text, shorten
from cache.errors import CodecError, ConfigError
from cache.keys import Key

ESCAPE: Final = "%"
MAKES_CLASS: Final = "cls"
Values = Sequence[Any]  # Any: arguments of functions of any kind


class Field:
    """One `{name.attribute}` of a template, and the text before it."""

    __slots__ = ("_before", "_escapes", "_place", "_read", "name")

    def __init__(self, before: str, name: str, place: int, escapes: Mapping[int, str]) -> None:
        self.name = name
        self._before = before
        self._place = place
        path = name.partition(".")[2]
        self._read = attrgetter(path) if path else None
        self._escapes = escapes

    def text(self, values: Values) -> str:
        """Return the text before the field, followed by the field's value.

        Raises:
            CodecError: the value has no exact text.
        """
        value = values[self._place]
        if self._read is not None:
            value = self._read(value)
        text = value if type(value) is str else canonical_text(value)
        if self._escapes:
            text = text.translate(self._escapes)
        return self._before + text


class Template:
    """Text whose fields are parameters of a function.

    Raises:
        ConfigError: a field is neither a parameter nor an attribute of one.
    """

    def __init__(self, what: str, text: str, arguments: Arguments) -> None:
        self._function_name = arguments.function_name
        self._title = f"{arguments.function_name}: {what}={text!r}"
        literals, names = [""], list[str]()
        try:
            for literal, name, form, conversion in string.Formatter().parse(text):
                literals[-1] += literal  # "{{" makes a piece of its own, without a field.
                if name is not None:
                    names.append(self._checked(name, form or conversion, arguments))
                    literals.append("")
        except ConfigError:
            raise
        except ValueError as error:
            raise ConfigError(f"{self._title}: {error}") from None
        self.names = tuple(names)
        """The field names, without braces."""
        escapes = self._escapes(literals[1:-1])
        parameters = [name.partition(".")[0] for name in names]
        self._fields = tuple(
            Field(literal, name, arguments.names.index(parameter), escapes)
            for literal, name, parameter in zip(literals, names, parameters, strict=False)
        )
        self._end = literals[-1]
        self._is_single = len(names) == 1

    def _checked(self, name: str, form: str | None, arguments: Arguments) -> str:
        if form or not all(part.isidentifier() for part in name.split(".")):
            raise ConfigError(
                f"{self._title}: {{{name}}} is not a parameter or an attribute of one; write "
                "{user} or {user.id}, or pass a function as key="
            )
        parameter = name.partition(".")[0]
        if parameter not in arguments.names:
            known = ", ".join(arguments.names) or "none"
            raise ConfigError(
                f"{self._title}: {parameter!r} is not a parameter of the function; it has: {known}"
            )
        return name

    def _escapes(self, separators: Sequence[str]) -> Mapping[int, str]:
        if not separators:
            return {}  # A single field cannot be ambiguous.
        for separator in separators:
            if not separator or separator[0].isalnum() or separator[0] == ESCAPE:
                raise ConfigError(
                    f"{self._title}: between two fields there must be a mark such as ':', or two "
                    "calls could have one key"
                )
        marks = sorted({ESCAPE, *(separator[0] for separator in separators)})
        return {ord(mark): "".join(f"%{byte:02X}" for byte in mark.encode()) for mark in marks}

    def fill(self, values: Values) -> str:
        """Return the text for the bound values of one call.

        Raises:
            CodecError: a value has no exact text.
        """
        try:
            if self._is_single:
                return self._fields[0].text(values) + self._end
            return "".join([field.text(values) for field in self._fields]) + self._end
        except (CodecError, ValueError):  # ValueError: a number of over 4,300 digits
            for field in self._fields:
                self._check(field, values)
            raise

    def _check(self, field: Field, values: Values) -> None:
        try:
            field.text(values)
        except (CodecError, ValueError) as error:
            raise unfit(self._function_name, f"{{{field.name}}}", field.name, error) from error


def unfit(function_name: str, what: str, name: str, error: Exception) -> CodecError:
    """Return the error for an argument that cannot be part of a key."""
    return CodecError(
        f"{function_name}(): {what} cannot be part of a key: it {error}; name what identifies it, "
        f"as in key='...:{{{name}.id}}', or pass a function as key="
    )


class KeyMaker:
    """Builds the keys of one function.

    Args:
        function: the decorated function.
        arguments: binds its calls.
        key: a template, a function that takes the same arguments and returns the key, or None to use the
            module, qualified name and arguments.
        skips_first: whether a default key omits the first parameter (`self` or `cls`).
    """

    def __init__(
        self,
        function: Callable[..., object],
        arguments: Arguments,
        key: str | Callable[..., Key] | None,
        *,
        skips_first: bool,
    ) -> None:
        self._arguments = arguments
        self._template: Template | None = None
        self._function: Callable[..., Key] | None = None
        self._start = 1 if skips_first else 0
        self._checks_class = skips_first and arguments.names[:1] == (MAKES_CLASS,)
        if isinstance(key, str):
            self._template = Template("key", key, arguments)
            if not self._template.names and arguments.names[self._start :]:
                raise ConfigError(
                    f"{arguments.function_name}: key={key!r} names no parameter, so every call would "
                    "get the same value; add one, or pass a function as key= if that is meant"
                )
        elif callable(key):
            self._function = key
        elif key is not None:
            raise ConfigError(f"{arguments.function_name}: key={key!r}: a template or a function")
        else:
            self._prefix = _default_prefix(function, arguments.function_name)
        self.names = (self._template or arguments).names
        """The parameters, or attributes of them, that a key may depend on."""

    def make(self, args: tuple[Any, ...], kwargs: Mapping[str, Any], values: Values) -> Key:
        """Return the key of a call whose bound arguments are `values`.

        Raises:
            CodecError: an argument cannot be part of a key.
        """
        if self._checks_class and not inspect.isclass(values[0]):
            raise TypeError(
                f"{self._arguments.function_name}(): its first argument {MAKES_CLASS!r} is not a class; "
                "put the cache's decorator above @classmethod"
            )
        if self._template is not None:
            return self._template.fill(values)
        if self._function is not None:
            return self._called(self._function, args, kwargs)
        own = values[self._start :]
        try:
            text = ",".join([canonical_text(value) for value in own])
        except (CodecError, ValueError):
            for name, value in zip(self._arguments.names[self._start :], own, strict=True):
                self._check(name, value)
            raise
        return f"{self._prefix}({shorten(text)})"

    def _check(self, name: str, value: object) -> None:
        try:
            canonical_text(value)
        except (CodecError, ValueError) as error:
            function_name = self._arguments.function_name
            raise unfit(function_name, f"argument {name!r}", name, error) from error

    def _called(
        self, function: Callable[..., Key], args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> Key:
        all_args, all_kwargs = self._arguments.spread(args, kwargs)
        key = function(*all_args, **all_kwargs)
        if not isinstance(key, (str, bytes, int)) or isinstance(key, bool):
            raise CodecError(
                f"{self._arguments.function_name}(): its key function returned "
                f"{type(key).__qualname__}; keys are str, bytes or int"
            )
        return key


def _default_prefix(function: Callable[..., object], name: str) -> str:
    """Return the function's module and qualified name.

    Raises:
        ConfigError: the name does not identify the function, as with a lambda or a closure.
    """
    module, qualname = (
        getattr(function, "__module__", None),
        getattr(function, "__qualname__", None),
    )
    if not module or not qualname or "<lambda>" in qualname:
        raise ConfigError(f"{name}: it has no name of its own to make keys from; pass key=")
    code = getattr(inspect.unwrap(function), "__code__", None)
    outer = [free for free in getattr(code, "co_freevars", ()) if free != "__class__"]
    if outer:
        # Two closures over different values would share their keys.
        raise ConfigError(
            f"{name}: it uses {', '.join(outer)} of the function around it, which would not be part "
            f"of its keys; pass key=, such as key='{function.__name__}:...'"
        )
    return f"{module}.{qualname}"
