"""Builds the cache keys and tags of decorated calls.

A template is text with fields: `{user_id}`, or `{user.id}` for an attribute. Calls, indexing and format
specifications are not supported. A scalar is inserted as in an f-string, because applications write the same
tag or key with one. A key inserts other values as a default key does, and a tag rejects them.
So 7 and "7" give the same key in a template, but different default keys. Only the text "None" is escaped,
because a request could otherwise store its result for the callers that omit an argument.

A separator inside a value could give two calls the same key: `user:{a}` with "7:orders", and
`user:{a}:orders` with 7. So these are escaped as %XX inside the values of a key: a colon, which also follows
each namespace, a slash if the template has one, and the first character of each text between two fields. Tags
are not escaped, because a shared tag only invalidates more.
"""

from __future__ import annotations

import inspect
import string
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, time
from enum import Enum
from functools import lru_cache, partial
from operator import attrgetter
from typing import Any, Final
from zoneinfo import ZoneInfo

from cache.decorator.arguments import (
    ATOMS,
    TEXT_LENGTH_MAX,
    Arguments,
    as_atom,
    canonical_text,
    digest,
    own_name,
)
from cache.decorator.identity import (
    PROMPT,
    Definition,
    Instances,
    import_name,
    is_frozen,
    module_name,
    random_name,
)
from cache.errors import CodecError, ConfigError
from cache.features.views import View
from cache.values.keys import Key
from cache.values.records import record_class

ESCAPE: Final = "%"
SEPARATOR: Final = ":"
SLASH: Final = "/"
NONE_AS_TEXT: Final = "%4Eone"
Values = Sequence[Any]  # Any: arguments of functions of any kind
MakeKey = Callable[[tuple[Any, ...], Mapping[str, Any]], Key]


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

    def value(self, values: Values) -> object:
        """Return what the field names."""
        value = values[self._place]
        return value if self._read is None else self._read(value)

    def text(self, values: Values, write: Callable[[object], str]) -> str:
        """Return the text before the field, followed by the field's value.

        Raises:
            CodecError: the value has no exact text.
        """
        text = write(self.value(values))
        if self._escapes and text is not NONE_AS_TEXT:
            text = text.translate(self._escapes)
        return self._before + text


class Template:
    """Text whose fields are parameters of a function.

    Raises:
        ConfigError: a field is neither a parameter nor an attribute of one.
    """

    def __init__(self, what: str, text: str, arguments: Arguments) -> None:
        self.text = text
        self._function_name = arguments.function_name
        self._title = f"{arguments.function_name}: {what}={text!r}"
        self._write = _tag_text if what == "tags" else _key_text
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
        escapes = {} if what == "tags" else self._escapes(literals[1:-1])
        parameters = [name.partition(".")[0] for name in names]
        self._fields = tuple(
            Field(literal, name, arguments.names.index(parameter), escapes)
            for literal, name, parameter in zip(literals, names, parameters, strict=False)
        )
        self._end = literals[-1]
        is_plain = len(names) == 1 and names == parameters
        self._only_place = arguments.names.index(names[0]) if is_plain else None
        self.start = literals[0]
        """The text before the first field."""

    def _checked(self, name: str, form: str | None, arguments: Arguments) -> str:
        if form:
            raise ConfigError(
                f"{self._title}: {{{name}}} cannot have a format or conversion; remove it, name an "
                "attribute, as in {day.month}, or pass a function as key="
            )
        if not all(part.isidentifier() for part in name.split(".")):
            raise ConfigError(
                f"{self._title}: {{{name}}} is not a parameter or an attribute of one; write "
                "{user} or {user.id}, or pass a function as key="
            )
        parameter = name.partition(".")[0]
        if parameter in arguments.hidden:
            raise ConfigError(
                f"{self._title}: another decorator hides {parameter!r} and may pass arguments itself; "
                "put the cache's decorator below it, pass a function as key=, or give its wrapper a "
                "__signature__"
            )
        if parameter not in arguments.names:
            known = ", ".join(arguments.names) or "none"
            raise ConfigError(
                f"{self._title}: {parameter!r} is not a parameter of the function; it has: {known}"
            )
        return name

    def _escapes(self, separators: Sequence[str]) -> Mapping[int, str]:
        for separator in separators:
            if not separator or separator[0].isalnum() or separator[0] == ESCAPE:
                raise ConfigError(
                    f"{self._title}: between two fields there must be a mark such as ':', or two "
                    "calls could have one key"
                )
        marks = {ESCAPE, SEPARATOR, *({SLASH} & set(self.text)), *(one[0] for one in separators)}
        return {ord(mark): "".join(f"%{byte:02X}" for byte in mark.encode()) for mark in marks}

    def fill(self, values: Values) -> str:
        """Return the text for the bound values of one call.

        Raises:
            CodecError: a value has no exact text.
        """
        try:
            if self._only_place is not None:  # Inlines `Field.text` for the usual template.
                value = values[self._only_place]
                if type(value) is int or (
                    type(value) is str
                    and not (
                        SEPARATOR in value or ESCAPE in value or SLASH in value or value == "None"
                    )
                ):
                    return f"{self.start}{value}{self._end}"
            if len(self._fields) == 1:
                return self._fields[0].text(values, self._write) + self._end
            return "".join([field.text(values, self._write) for field in self._fields]) + self._end
        except ValueError:  # A `CodecError`, or a number of over 4,300 digits
            for field in self._fields:
                self._check(field, values)
            raise

    def inserted(self, values: Values) -> list[object]:
        """Return what the fields name."""
        return [field.value(values) for field in self._fields]

    def _check(self, field: Field, values: Values) -> None:
        try:
            field.text(values, self._write)
        except ValueError as error:
            if self._write is _tag_text:
                raise CodecError(
                    f"{self._title}: {{{field.name}}} {error}; name an attribute, as in "
                    f"{{{field.name}.id}}, or return Loaded(value, tags=...)"
                ) from error
            raise unfit(self._function_name, f"{{{field.name}}}", field.name, error) from error


def _key_text(value: object) -> str:
    """Return a value's f-string if that identifies it, and otherwise its canonical text."""
    if type(value := as_atom(value)) is str:
        return NONE_AS_TEXT if value == "None" else value
    if type(value) in ATOMS and type(value) not in (datetime, time):
        return str(value)
    exact = canonical_text(value)
    if isinstance(value, Enum):
        return f"{value}" if _prints_as(value, own_name(value)) else exact
    has_named_zone = isinstance(value, (datetime, time)) and type(value.tzinfo) is ZoneInfo
    return f"{value}" if _is_scalar(value) and not has_named_zone else exact


def _tag_text(value: object) -> str:
    if not _is_scalar(value := as_atom(value)):
        raise CodecError(f"is {type(value).__qualname__}, which has no stable text for a tag")
    return f"{value}"


def _is_scalar(value: object) -> bool:
    """Return whether an f-string identifies `value`. An enum's own label may be ambiguous or translated."""
    if isinstance(value, Enum):
        return _prints_as(value, value.name) or _prints_as(value, own_name(value))
    return type(value) in ATOMS


def _prints_as(member: Enum, name: str | None) -> bool:
    """Return whether an f-string shows the member's value, or `name` if there is one."""
    kind, value = type(member).__name__, member.value
    by_name = (name, f"{kind}.{name}") if name else ()
    return f"{member}" in (f"{value}", f"{kind}({value})", *by_name)


def unfit(function_name: str, what: str, name: str, error: Exception) -> CodecError:
    """Return the error for an argument that cannot be part of a key."""
    return CodecError(
        f"{function_name}(): {what} cannot be part of a key: it {error}; name what identifies it, "
        f"as in key='...:{{{name}.id}}', or pass a function as key=, or give its class a "
        "__cache_key__ method"
    )


class KeyMaker:
    """Builds the keys of one function.

    Args:
        function: the decorated function.
        arguments: binds its calls.
        key: a template, a function that takes the same arguments and returns the key, or None to use the
            module, qualified name and arguments.
        is_method: whether the first parameter is `self` or `cls`.
        is_local: whether only this process uses the keys, so that they may name an instance.
    """

    def __init__(
        self,
        function: Callable[..., object],
        arguments: Arguments,
        key: str | Callable[..., Key] | None,
        *,
        is_method: bool,
        is_local: bool,
    ) -> None:
        self._arguments, self._bind = arguments, arguments.bind
        self._template: Template | None = None
        self._function: Callable[..., Key] | None = None
        self._instances, self._is_local = Instances(), is_local
        self._start = 1 if is_method else 0
        self.tags_spellings = key is None and arguments.has_spellings
        self._checks_class = is_method and arguments.names[:1] == ("cls",)
        if isinstance(key, str):
            self._template = Template("key", key, arguments)
            if not self._template.names and arguments.names[self._start :]:
                raise ConfigError(
                    f"{arguments.function_name}: key={key!r} names no parameter, so every call would "
                    "get the same value; add one, or pass a function as key= if that is meant"
                )
        elif callable(key):
            self._function = key
            self._prefix = f"{import_name(function)}.{arguments.function_name}"
        elif key is not None:
            raise ConfigError(f"{arguments.function_name}: key={key!r}: a template or a function")
        else:
            self._prefix = _default_prefix(function, arguments.function_name)
            self._receivers = _receivers(function, arguments.function_name)
            for receiver in self._receivers:
                try:
                    self._receiver_text(receiver)
                except CodecError as error:
                    raise ConfigError(str(error)) from error
        self.names = (self._template or arguments).names
        """The parameters, or attributes of them, that a key may depend on."""

    @property
    def start(self) -> str:
        """The text with which all keys begin."""
        if self._template is not None:
            return self._template.start
        return "" if self._function is not None else f"{self._prefix}("

    @property
    def identity(self) -> str:
        """The text that tells these keys from those of other functions. It outlasts an edit."""
        return self._prefix if self._template is None else self._template.text

    def claim_name(self, own: Definition, code: bytes, view: View) -> None:
        """Keep default keys apart from those of another function with the same name in `view`.

        Raises:
            ConfigError: there is such a function, and other processes may share the keys.
        """
        known, name = view.handle.definitions, view.prefix + self._prefix
        first, first_code = known.setdefault(name, (own, code))
        if own.is_same(first):
            return
        is_prompt = self._prefix.startswith(PROMPT)
        if is_prompt and code != first_code:  # An edited cell is like a deploy.
            known[name] = own, code
        elif self._is_local or is_prompt:
            self._prefix += random_name()
        elif own.is_reload_of(first):  # So is a reloaded module.
            known[name] = own, code
        else:
            raise ConfigError(
                f"{self._arguments.function_name}: this cache already has a function of this name with "
                "other code, wrappers or options, or from another file, and they would share keys; "
                "rename it, or pass key="
            )

    def maker(self) -> MakeKey:
        """Return the function that makes the key of a call, once `claim_name` has settled its start.

        That raises `CodecError` if an argument cannot be part of a key, and `TypeError` if the arguments do
        not match the signature.
        """
        if self._function is not None:
            return partial(self._called, self._function)
        bind, count, start = self._bind, self._arguments.plain_count, self._start
        if self._checks_class:
            bind, count = self._bind_with_class, None
        if self._template is not None:
            fill = self._template.fill
            return lambda args, kwargs: fill(
                args if len(args) == count and not kwargs else bind(*args, **kwargs)
            )
        prefix, has_receivers = self._prefix, bool(start or self._receivers)

        def make(args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Key:
            values = args if len(args) == count and not kwargs else bind(*args, **kwargs)
            own = values[1:] if start else values
            try:
                text = (
                    canonical_text(own[0]) if len(own) == 1 else ",".join(map(canonical_text, own))
                )
            except ValueError:
                for name, value in zip(self._arguments.names[start:], own, strict=True):
                    self._check(name, value)
                raise
            if has_receivers:
                for receiver in (*values[:start], *self._receivers):
                    text = f"{self._receiver_text(receiver)};{text}"
            return f"{prefix}({text if len(text) <= TEXT_LENGTH_MAX else digest(text)})"

        return make

    def _bind_with_class(self, /, *args: object, **kwargs: object) -> tuple[Any, ...]:
        values = self._bind(*args, **kwargs)
        if not inspect.isclass(values[0]):
            raise TypeError(
                f"{self._arguments.function_name}(): its first argument 'cls' is not a class; "
                "put the cache's decorator above @classmethod"
            )
        return values

    def members(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> list[Enum]:
        """Return the enum members that the key of a call may hold as numbers. A default key names them."""
        values: Values = ()
        if self._template is not None:
            values = self._template.inserted(self._bind(*args, **kwargs))
        elif self._function is not None:
            values = (*args, *kwargs.values())
        return [one for one in values if isinstance(one, Enum)]

    def spelling_tags(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> list[str]:
        """Return the tag that all spellings of a call share, or no tag if they share their key.

        Above a wrapper, each spelling has its own default key, because it may be another call. The tag
        assumes nothing about the wrapper. Calls that share it by chance only cost further loads.
        """
        if not self.tags_spellings:
            return []
        args, kwargs = self._arguments.spread(*args, **kwargs)
        receivers = [self._receiver_text(each) for each in (*self._receivers, *args[: self._start])]
        values = self._arguments.common_text((*args[self._start :], *kwargs.values()))
        return [digest(f"{self._prefix}{receivers}{values}")]

    def _receiver_text(self, receiver: object) -> str:
        """Return the text of a method's `self` or `cls`: its content if possible, or else its identity."""
        if known := self._instances.get(receiver):
            return known
        kind: Any = type(receiver)  # Any: mypy takes a class for unhashable.
        try:
            if _is_service(kind):
                raise CodecError(f"is {kind.__qualname__}, whose methods may change it")
            return canonical_text(receiver)
        except ValueError as error:
            if self._is_local and not hasattr(kind, "__cache_key__"):
                with suppress(TypeError):
                    return self._instances.add(receiver)
            raise unfit(self._arguments.function_name, "its instance", "self", error) from error

    def _check(self, name: str, value: object) -> None:
        try:
            canonical_text(value)
        except ValueError as error:
            function_name = self._arguments.function_name
            raise unfit(function_name, f"argument {name!r}", name, error) from error

    def _called(
        self, function: Callable[..., Key], args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> Key:
        if self._checks_class:
            self._bind_with_class(*args, **kwargs)
        all_args, all_kwargs = self._arguments.spread(*args, **kwargs)
        key = function(*all_args, **all_kwargs)
        if not isinstance(key, (str, bytes, int)) or isinstance(key, bool):
            raise CodecError(
                f"{self._arguments.function_name}(): its key function returned "
                f"{type(key).__qualname__}; keys are str, bytes or int"
            )
        return key


@lru_cache(maxsize=1024)
def _is_service(kind: Any) -> bool:  # Any: a class
    """Return whether the fields of a class do not identify the instance behind a method."""
    record = record_class(kind)
    is_value = record is None or record.is_model or is_frozen(kind)
    return not is_value and not hasattr(kind, "__cache_key__")


def _receivers(function: object, name: str) -> list[object]:
    """Return the objects to which a function, or one that it wraps, is already bound.

    Raises:
        ConfigError: one of the functions is a `partial`.
    """
    found = []
    while function is not None:
        if isinstance(function, partial):
            raise ConfigError(
                f"{name}: the arguments of a partial would not be part of its keys; pass key="
            )
        receiver = getattr(function, "__self__", None)
        if receiver is not None and not inspect.ismodule(receiver):
            found.append(receiver)
        function = getattr(function, "__wrapped__", None)
    return found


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
    inner = inspect.unwrap(function)
    code = getattr(inner, "__code__", None)
    outer = [free for free in getattr(code, "co_freevars", ()) if free != "__class__"]
    if outer:
        # Two closures over different values would share their keys.
        raise ConfigError(
            f"{name}: it uses {', '.join(outer)} of the function around it, which would not be part "
            f"of its keys; pass key=, such as key='{function.__name__}:...'"
        )
    return f"{module_name(module, getattr(inner, '__globals__', None))}.{qualname}"
