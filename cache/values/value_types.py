"""`ValueType`: stores instances of an application's classes as their fields, and rebuilds them.

The reader supplies the class, so stored bytes never select code. A write rebuilds its value once and compares
the two, because a type that does not describe the value would otherwise lose data in silence.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
import inspect
import typing
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, Final

import msgspec

from cache.errors import CodecError, ConfigError
from cache.values.codec import UNDECLARED, decode_value, encode_value
from cache.values.msgpack_extensions import plain_dict
from cache.values.sharing import CONTAINERS, IMMUTABLE, RECORD_MARKS, orm_attributes

# Any: values and annotations of every kind, in this whole module.

CLASS_MARKS: Final = (*RECORD_MARKS, "__struct_fields__", "_fields", "__members__")
"""Attributes of dataclasses, attrs classes, models, structs, named tuples and enums."""
SEQUENCES: Final = (list, tuple, deque)
"""The containers that are stored as a list or tuple of their items, in order."""
UNION_REMEDY: Final = (
    "; wrap the union in a Pydantic model and use its instances, as in pydantic.RootModel[A | B]"
)
UNRESOLVED: Final = (NameError, AttributeError, TypeError, SyntaxError)
"""The errors of an annotation that only a type checker can evaluate."""


class ValueType:
    """Serializes values of one type, or None: `node.map("users", serializer=ValueType(User))`.

    `cache.open(url, value_type=User)` is the short form. Queries, entry processors and readers without the
    type see an instance as a dict of its fields.

    Args:
        annotation: a dataclass, attrs class, Pydantic model, msgspec struct, named tuple or enum, or a type
            that contains these, such as `list[User]`.

    Raises:
        ConfigError: msgspec cannot convert to the type.
    """

    def __init__(self, annotation: Any) -> None:
        self._annotation = annotation
        self._name = annotation.__qualname__ if isinstance(annotation, type) else repr(annotation)
        if isinstance(annotation, str):
            raise ConfigError(f"value_type={self._name}: pass the type itself, not its name")
        try:
            msgspec.msgpack.Decoder(annotation)
            parts = None
            with suppress(TypeError):  # msgspec 0.18 cannot describe a `Literal` of mixed types.
                parts = msgspec.inspect.type_info(annotation)
            _reject_built_in_bases(parts, set())
        except (TypeError, NameError) as error:
            remedy = UNION_REMEDY if "union" in str(error).lower() else ""
            raise ConfigError(f"value_type={self._name}: {error}{remedy}") from error

    def __repr__(self) -> str:
        return f"ValueType({self._name})"

    def encode(self, value: object, context: str = "") -> bytes:
        """Encode a value, or raise `CodecError` if it would not come back the same."""
        try:
            encoded = encode_value(_to_data(value))
            problem = _difference(value, self.decode(encoded, context), "$")
        except (TypeError, AttributeError, ArithmeticError, RecursionError) as error:
            problem = f"the value cannot be converted ({error})"
        except CodecError as error:
            cause = (
                f"cannot be stored, even as a field of {self._name}; use a plain type such as str "
                "there, or open the cache with serializer=SignedPickle(key)"
            )
            raise CodecError(str(error).replace(UNDECLARED, cause)) from error
        if problem:
            raise CodecError(
                f"{problem} with the type {self._name}; declare the value's exact type, or open the cache "
                "with serializer=SignedPickle(key)"
            )
        return encoded

    def decode(self, encoded: bytes, context: str = "") -> object:  # See `Serializer`.
        """Decode a value, or raise `CodecError` if it does not fit the type."""
        return self.rebuild(decode_value(encoded))

    def rebuild(self, data: object) -> object:
        """Convert a value that was read without the type, or raise `CodecError` if it does not fit."""
        if data is None:
            return None
        try:
            return msgspec.convert(data, self._annotation, dec_hook=_rebuild_other)
        except Exception as error:  # The validators of a class may raise anything.
            problem = type(error).__name__
            with suppress(Exception):  # So may the `__str__` of their exception.
                problem = str(error)
            raise CodecError(f"the value does not fit the type {self._name}: {problem}") from error


def annotated_function(function: Callable[..., Any]) -> Any:
    """Return the function that has the annotations of a wrapper, a `partial` or a callable object."""
    inner = inspect.unwrap(function)
    while isinstance(inner, functools.partial):
        inner = inspect.unwrap(inner.func)
    return inner if inspect.isroutine(inner) else type(inner).__call__


def evaluate(annotation: Any, namespace: dict[str, Any]) -> Any:
    """Return the type of an annotation that may be text, or raise one of `UNRESOLVED`."""
    holder = SimpleNamespace(__annotations__={"value": annotation})
    return typing.get_type_hints(holder, namespace)["value"]


def names_class(annotation: Any, seen: tuple[object, ...] = ()) -> bool:
    """Return whether a type contains a class whose instances come back only through `ValueType`."""
    if annotation in seen:
        return False
    kind = typing.get_origin(annotation) or annotation
    parts = typing.get_args(annotation)
    if typing.is_typeddict(kind) or hasattr(kind, "__required_keys__"):
        parts += tuple(typing.get_type_hints(kind).values())
    elif (
        kind is deque
        or isinstance(kind, enum.Enum)
        or any(hasattr(kind, mark) for mark in CLASS_MARKS)
    ):
        return True
    # `NewType` and the `type` statement wrap another type.
    parts += tuple(getattr(kind, at) for at in ("__supertype__", "__value__") if hasattr(kind, at))
    return any(names_class(part, (*seen, annotation)) for part in parts)


def instances(value: Any, data: Any) -> Iterator[tuple[object, dict[Any, Any], dict[Any, Any]]]:
    """Yield each instance in a value, outside its sets, with its fields and its dict in the stored `data`.

    A dict counts as an instance, because a `TypedDict` drops the keys that it does not declare.
    """
    pairs: Any = ()
    if getattr(type(value), "__pydantic_root_model__", False):
        pairs = [(value.root, data)]
    elif isinstance(data, dict):
        is_dict = isinstance(value, dict)
        fields = {_to_data(key): one for key, one in value.items()} if is_dict else _fields(value)
        if fields is not None:
            yield value, fields, data
            pairs = ((one, data.get(name)) for name, one in fields.items())
    elif isinstance(data, SEQUENCES) and isinstance(value, SEQUENCES):
        pairs = zip(value, data, strict=False)
    for inner, stored in pairs:
        if type(inner) not in IMMUTABLE:
            yield from instances(inner, stored)


def omit_unset(value: Any, data: Any) -> None:
    """Remove from `data` the unset fields of models that would get the same default again.

    They then come back unset, as `exclude_unset` needs.
    """
    for instance, own, stored in instances(value, data):
        kind: Any = type(instance)
        if _is_model(kind):
            for name in own.keys() - instance.model_fields_set:  # type: ignore[attr-defined]
                if name in kind.model_fields and _is_default(kind.model_fields[name], own[name]):
                    del stored[name]


def _is_default(field: Any, value: object) -> bool:
    default = field.default_factory() if field.default_factory in CONTAINERS else field.default
    return value is default or (type(value) is type(default) in CONTAINERS and value == default)


def _reject_built_in_bases(part: Any, seen: set[int]) -> None:
    """Raise `TypeError` for a class such as a dataclass that extends `dict`.

    msgspec builds instances without `__new__`, so using the built-in part can crash the process.
    """
    if id(part) in seen or not isinstance(part, (msgspec.Struct, tuple)):
        return
    seen.add(id(part))
    if isinstance(part, msgspec.inspect.DataclassType):  # Also an attrs class.
        kind = typing.get_origin(part.cls) or part.cls
        for base in kind.__mro__[1:-1]:
            if inspect.isbuiltin(vars(base).get("__new__")):
                raise TypeError(f"{kind.__name__} extends the built-in {base.__name__}")
    for inner in part if isinstance(part, tuple) else msgspec.structs.astuple(part):
        _reject_built_in_bases(inner, seen)


def _fields(value: Any) -> dict[str, Any] | None:
    """Return the fields of a dataclass, attrs instance, model or struct, and None for other values."""
    kind: Any = type(value)
    if (names := _field_names(kind)) is None:
        return None
    fields = {stored: getattr(value, name) for stored, name in names}
    return fields | extra if _is_model(kind) and (extra := value.model_extra) else fields


@functools.lru_cache(maxsize=1024)
def _is_model(kind: type) -> bool:
    return hasattr(kind, "__pydantic_fields_set__")


@functools.lru_cache(maxsize=1024)
def _field_names(kind: Any) -> list[tuple[str, str]] | None:
    """Return the stored name and the attribute of each field of a class, or None if it is no record."""
    if _is_model(kind):
        return [(name, name) for name in kind.model_fields]
    if issubclass(kind, msgspec.Struct):
        return [(one.encode_name, one.name) for one in msgspec.structs.fields(kind)]
    fields = dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else None
    fields = getattr(kind, "__attrs_attrs__", None) if fields is None else fields
    return None if fields is None else [(one.name, one.name) for one in fields]


def _to_data(value: Any) -> Any:
    """Replace instances by their fields. `msgspec.to_builtins` would also change sets and dict keys."""
    kind = type(value)
    if kind in IMMUTABLE:
        return value
    if kind is dict:
        return {
            key if type(key) is str else _to_data(key): item
            if type(item) in IMMUTABLE
            else _to_data(item)
            for key, item in value.items()
        }
    if isinstance(value, enum.Enum):
        return _to_data(value.value)
    has_items = isinstance(value, (dict, *SEQUENCES, set, frozenset))
    if (fields := _fields(value)) is not None:
        if has_items:
            raise TypeError(f"{kind.__name__} would lose its items")
        return _to_data(value.root if getattr(kind, "__pydantic_root_model__", False) else fields)
    if has_items:
        return _items_to_data(value)
    is_url = kind.__module__.startswith("pydantic") and hasattr(kind, "unicode_string")
    return str(value) if is_url else value


def _items_to_data(value: Any) -> Any:
    if isinstance(value, dict):
        return _to_data(plain_dict(value))
    items = [_to_data(item) for item in value]
    if isinstance(value, SEQUENCES):
        return tuple(items) if isinstance(value, tuple) else items
    try:
        return set(items) if isinstance(value, set) else frozenset(items)
    except TypeError:  # A set cannot hold the dicts of frozen instances.
        return sorted(items, key=encode_value)


def _rebuild_other(annotation: Any, data: Any) -> object:
    """Convert `data` to a type that msgspec does not know. msgspec checks the class of the result."""
    kind = typing.get_origin(annotation) or annotation
    if kind in (defaultdict, OrderedDict):
        made = kind()
        made.update(_container_type(dict, annotation).rebuild(data))
        return made
    if kind is deque or (kind is Iterable and names_class(annotation)):
        container: Any = deque if kind is deque else tuple if type(data) is tuple else list
        return container(_container_type(list, annotation).rebuild(data))
    return _rebuild_model(annotation, data) if hasattr(kind, "__pydantic_fields_set__") else data


@functools.cache
def _container_type(container: Any, annotation: Any) -> ValueType:
    """Return the type of a list or dict that has the items of `annotation`."""
    parts = typing.get_args(annotation)
    return ValueType(container[parts] if parts else container)


def _rebuild_model(kind: Any, data: object) -> object:
    try:
        with suppress(TypeError):  # SQLModel overrides the method without the last two options.
            return kind.model_validate(data, strict=False, by_alias=False, by_name=True)
        return kind.model_validate(data, strict=False)
    except ValueError as error:
        # Pydantic's own message repeats the value, which must not be logged.
        first = error.errors()[0]  # type: ignore[attr-defined]  # A `ValidationError`
        place = ".".join(map(str, first["loc"])) or kind.__name__
        raise ValueError(f"{first['type']} in {place}") from None


def _difference(given: Any, rebuilt: Any, path: str) -> str | None:
    """Describe the first part of `given` that `rebuilt` does not preserve."""
    kind: Any = type(given)
    other = type(rebuilt)
    if kind is not other and (
        any(hasattr(kind, mark) for mark in CLASS_MARKS) or _fields(rebuilt) is not None
    ):
        return f"{path}: {kind.__name__} would come back as {other.__name__}"
    if isinstance(given, (set, frozenset)) and given == rebuilt:
        twins = {item: item for item in rebuilt}  # Equal items may differ in type or in a field.
        problems = (_difference(item, twins[item], f"{path}.*") for item in given)
        return next(filter(None, problems), None)
    parts, others = _parts(given), _parts(rebuilt)
    if parts is None or others is None:
        # NaN differs from itself, and so does a time in a repeated hour from its fixed offset.
        is_same = given == rebuilt or encode_value(given) == encode_value(_to_data(rebuilt))
        return None if is_same else f"{path}: {kind.__name__} would come back changed"
    # SQLAlchemy also maps relationships. They are no fields, and would come back empty.
    for name in (*parts, *orm_attributes(kind)):
        if name not in others:
            return f"{path}.{name} would be lost"
        part, twin = parts.get(name), others[name]
        is_same = type(part) in IMMUTABLE and type(part) is type(twin) and part == twin
        if not is_same and (problem := _difference(part, twin, f"{path}.{name}")):
            return problem
    is_grown = kind is other and len(others) > len(parts)
    return f"{path}: {kind.__name__} would come back longer" if is_grown else None


def _parts(value: Any) -> dict[Any, Any] | None:
    if type(value) in IMMUTABLE:
        return None
    if (fields := _fields(value)) is not None:
        return fields | (getattr(value, "__pydantic_private__", None) or {})
    if isinstance(value, (list, tuple)):
        return dict(enumerate(value))
    if isinstance(value, deque):
        return {**dict(enumerate(value)), "maxlen": value.maxlen}
    return value if isinstance(value, dict) else None
